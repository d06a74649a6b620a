//! The targets or the hosts of a configuration, by name.

use std::cmp::Ordering;
use std::ops::Index;
use std::sync::Arc;

use ashlar_env::spawn::count_visit;

/// A name and its value.
type Entry<T> = Arc<(String, Arc<T>)>;

/// An ordered map whose clones share their entries, so that the changes between two configurations are found by comparing
/// pointers. The first change of a clone, an insertion and a comparison take a few nanoseconds per entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetMap<T>(Arc<Vec<Entry<T>>>);

/// The number of volumes that a reactor opens in one step of an update. Each takes up to some tens of microseconds.
pub const SLICE_VOLUMES: usize = 64;

/// An entry that was added, removed or replaced. Its two values may be equal.
#[derive(Debug)]
pub struct Change<'a, T> {
    /// The name of the target.
    pub name: &'a str,
    /// `None` if it is new.
    pub before: Option<&'a T>,
    /// `None` if it was removed.
    pub after: Option<&'a T>,
}

impl<T: Clone> TargetMap<T> {
    fn position(&self, name: &str) -> Result<usize, usize> {
        count_visit();
        self.0.binary_search_by(|entry| entry.0.as_str().cmp(name))
    }

    fn entries_mut(&mut self) -> &mut Vec<Entry<T>> {
        Arc::make_mut(&mut self.0)
    }

    /// Returns true if there are no targets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the target `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.get_key_value(name).map(|(_, target)| target)
    }

    /// Returns the entry of `name`.
    #[must_use]
    pub fn get_key_value(&self, name: &str) -> Option<(&String, &T)> {
        let (name, target) = &*self.0[self.position(name).ok()?];
        Some((name, target))
    }

    /// Returns the target `name` without copying it.
    #[must_use]
    pub fn get_shared(&self, name: &str) -> Option<Arc<T>> {
        Some(Arc::clone(&self.0[self.position(name).ok()?].1))
    }

    /// Shares the entry `name` with `other`, if both maps have the same value for it.
    pub fn share_if_equal(&mut self, name: &str, other: &Self)
    where
        T: PartialEq,
    {
        if let (Ok(own), Ok(theirs)) = (self.position(name), other.position(name))
            && self.0[own] == other.0[theirs]
        {
            self.entries_mut()[own] = Arc::clone(&other.0[theirs]);
        }
    }

    /// Returns the target `name`, which is no longer shared then.
    pub fn get_mut(&mut self, name: &str) -> Option<&mut T> {
        let at = self.position(name).ok()?;
        Some(Arc::make_mut(&mut Arc::make_mut(&mut self.entries_mut()[at]).1))
    }

    /// Returns the entries in order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        self.iter_after(None)
    }

    /// Returns the entries that follow the name `last`, or all.
    pub fn iter_after<'a>(
        &'a self,
        last: Option<&str>,
    ) -> impl Iterator<Item = (&'a String, &'a T)> + use<'a, T> {
        let first = self.0.partition_point(|entry| Some(entry.0.as_str()) <= last);
        self.0[first..].iter().inspect(|_| count_visit()).map(|entry| (&entry.0, &*entry.1))
    }

    /// Returns the names in order.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.iter().map(|(name, _)| name)
    }

    /// Returns the targets, ordered by name.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, target)| target)
    }

    /// Returns the targets, which are no longer shared then.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries_mut().iter_mut().map(|entry| Arc::make_mut(&mut Arc::make_mut(entry).1))
    }

    /// Adds or replaces a target.
    pub fn insert(&mut self, name: String, target: T) {
        let position = self.position(&name);
        let entry = Arc::new((name, Arc::new(target)));
        match position {
            Ok(at) => self.entries_mut()[at] = entry,
            Err(at) => self.entries_mut().insert(at, entry),
        }
    }

    /// Removes and returns the target `name`.
    pub fn remove(&mut self, name: &str) -> Option<T> {
        let at = self.position(name).ok()?;
        Some(Arc::unwrap_or_clone(Arc::unwrap_or_clone(self.entries_mut().remove(at)).1))
    }

    /// Removes all targets.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the entries that this map and `earlier` do not share, ordered by name.
    pub fn changes_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = Change<'a, T>> {
        let mut old = earlier.0.as_slice();
        let mut new = self.0.as_slice();
        if Arc::ptr_eq(&self.0, &earlier.0) {
            (old, new) = (&[], &[]);
        }
        std::iter::from_fn(move || {
            let shared = old.iter().zip(new).take_while(|(old, new)| Arc::ptr_eq(old, new)).count();
            (old, new) = (&old[shared..], &new[shared..]);
            let order = old.first().zip(new.first()).map_or(Ordering::Equal, |(old, new)| old.0.cmp(&new.0));
            let before = if order.is_le() { old.split_off_first() } else { None };
            let after = if order.is_ge() { new.split_off_first() } else { None };
            Some(Change {
                name: &before.or(after)?.0,
                before: before.map(|it| &*it.1),
                after: after.map(|it| &*it.1),
            })
        })
    }
}

impl<T> Default for TargetMap<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone> Index<&str> for TargetMap<T> {
    type Output = T;

    fn index(&self, name: &str) -> &T {
        self.get(name).expect("the target exists")
    }
}

impl<T: Clone> Extend<(String, T)> for TargetMap<T> {
    fn extend<I: IntoIterator<Item = (String, T)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(name, target)| self.insert(name, target));
    }
}

impl<T: Clone> FromIterator<(String, T)> for TargetMap<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl<T: Clone, const N: usize> From<[(String, T); N]> for TargetMap<T> {
    fn from(entries: [(String, T); N]) -> Self {
        entries.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_that_were_touched_are_changes() {
        let before = TargetMap::from(["f", "b", "c", "d", "e"].map(|name| (name.to_owned(), 0)));
        let mut after = before.clone();
        after.extend([("g".to_owned(), 3), ("a".to_owned(), 1)]);
        *after.get_mut("e").unwrap() = 2;
        assert_eq!(after.remove("c"), Some(0));
        let expected =
            [("a", None, Some(&1)), ("c", Some(&0), None), ("e", Some(&0), Some(&2)), ("g", None, Some(&3))];
        assert!(after.changes_since(&before).map(|it| (it.name, it.before, it.after)).eq(expected));
        assert!(before.changes_since(&after).map(|it| (it.name, it.after, it.before)).eq(expected));
        assert!(after.iter_after(Some("e")).map(|(name, _)| name).eq(["f", "g"]));
    }
}
