//! Persistent ordered collections. A clone takes constant time and shares its entries with the original; a
//! change copies only the path to the changed entry.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{AddAssign, Index, RangeBounds, SubAssign};

use ashlar_env::spawn::count_visit;
use rpds::RedBlackTreeMapSync;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An ordered map with the read methods and the serialized form of a `BTreeMap`.
///
/// The tree does not know the type of the values. Its code is large, and would otherwise be compiled for each of the
/// 80 kinds of map in the state, instead of once for each type of key.
#[derive(Clone)]
pub struct Map<K: Ord, V>(RedBlackTreeMapSync<K, Erased>, PhantomData<V>);

/// A type that a [`Map`] can have as its values.
pub trait Value: Any + Send + Sync {
    /// Returns a clone of the value in a box.
    fn boxed_clone(&self) -> Box<dyn Value>;
}

impl<V: Any + Clone + Send + Sync> Value for V {
    fn boxed_clone(&self) -> Box<dyn Value> {
        Box::new(self.clone())
    }
}

/// A value in the tree of a `Map<K, V>`. Its type is `V`, because only [`Map::insert`] adds values.
struct Erased(Box<dyn Value>);

impl Erased {
    fn get<V: Any>(&self) -> &V {
        <dyn Any>::downcast_ref(&*self.0).expect("all values of a map have one type")
    }

    fn get_mut<V: Any>(&mut self) -> &mut V {
        <dyn Any>::downcast_mut(&mut *self.0).expect("all values of a map have one type")
    }
}

impl Clone for Erased {
    fn clone(&self) -> Self {
        Self((*self.0).boxed_clone())
    }
}

fn typed<'a, K, V: Any>((key, value): (&'a K, &'a Erased)) -> (&'a K, &'a V) {
    (key, value.get())
}

/// Passes on an item of an iteration. Tests allocate here, so that an allocation count also detects scans.
fn step<T>(item: T) -> T {
    #[cfg(test)]
    std::hint::black_box(Box::new(0_u8));
    count_visit();
    item
}

impl<K: Ord, V: Value> Map<K, V> {
    /// Returns true if `other` is an unmodified clone of this map. Takes constant time.
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.size()
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        count_visit();
        self.0.get(key).map(Erased::get)
    }

    /// Returns the entry of `key`.
    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        self.0.get_key_value(key).map(typed)
    }

    /// Returns true if `key` has an entry.
    pub fn contains_key(&self, key: &K) -> bool {
        count_visit();
        self.0.contains_key(key)
    }

    /// Returns the entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.0.first().map(typed)
    }

    /// Returns the entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.0.last().map(typed)
    }

    /// Returns the entries, ordered by key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + ExactSizeIterator {
        self.0.iter().map(|entry| step(typed(entry)))
    }

    /// Returns the keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + ExactSizeIterator {
        self.0.keys().map(step)
    }

    /// Returns the values, ordered by key.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + ExactSizeIterator {
        self.0.iter().map(|(_, value)| step(value.get()))
    }

    /// Returns the entries with keys in `range`, in order. Panics if the range starts after its end.
    pub fn range<R: RangeBounds<K>>(&self, range: R) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0.range(range).map(|entry| step(typed(entry)))
    }

    /// Returns the keys that only one of the two maps has, in order. Takes linear time, unless they are clones.
    pub(crate) fn differing_keys<'a>(&'a self, other: &'a Self) -> Vec<&'a K> {
        let mut differing = Vec::new();
        if !self.is_clone_of(other) {
            let mut others = other.keys().peekable();
            for key in self.keys() {
                differing.extend(std::iter::from_fn(|| others.next_if(|it| *it < key)));
                differing.extend(others.next_if_eq(&key).is_none().then_some(key));
            }
            differing.extend(others);
        }
        differing
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.0.insert_mut(key, Erased(Box::new(value)));
    }
}

impl<K: Ord + Clone, V: Value + Clone> Map<K, V> {
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key).map(Erased::get_mut)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.get(key)?.clone();
        self.0.remove_mut(key);
        Some(value)
    }

    pub(crate) fn map_values(&self, change: impl Fn(V) -> V) -> Self {
        self.iter().map(|(key, value)| (key.clone(), change(value.clone()))).collect()
    }

    /// Inserts the entry if `present`, and removes it otherwise.
    pub(crate) fn set(&mut self, key: K, value: V, present: bool) {
        if present {
            self.insert(key, value);
        } else {
            self.0.remove_mut(&key);
        }
    }

    /// Changes the value of `key`. The default value stands for an absent entry, and is not stored.
    pub(crate) fn update(&mut self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default + PartialEq,
    {
        // A change of a copy would also copy a path of each collection within the value.
        if let Some(value) = self.get_mut(&key) {
            change(value);
            if *value == V::default() {
                self.0.remove_mut(&key);
            }
        } else {
            let mut value = V::default();
            change(&mut value);
            if value != V::default() {
                self.insert(key, value);
            }
        }
    }
}

impl<K: Ord, V> Default for Map<K, V> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync(), PhantomData)
    }
}

impl<K: Ord, V: Value + PartialEq> PartialEq for Map<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|map| map.0.iter().map(typed::<K, V>));
        self.is_clone_of(other) || (self.len() == other.len() && ours.eq(theirs))
    }
}

impl<K: Ord, V: Value + Eq> Eq for Map<K, V> {}

impl<K: Ord + fmt::Debug, V: Value + fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord, V: Value> Index<&K> for Map<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has an entry")
    }
}

impl<'a, K: Ord + Send + Sync, V: Value> IntoIterator for &'a Map<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl<K: Ord, V: Value> FromIterator<(K, V)> for Map<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Serialize, V: Value + Serialize> Serialize for Map<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Value + Deserialize<'de>> Deserialize<'de> for Map<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries(Self::default()))
    }
}

/// Adds the entries of a serialized map to a [`Map`].
struct Entries<K: Ord, V>(Map<K, V>);

impl<'de, K: Ord + Deserialize<'de>, V: Value + Deserialize<'de>> Visitor<'de> for Entries<K, V> {
    type Value = Map<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Map<K, V>, A::Error> {
        while let Some((key, value)) = entries.next_entry()? {
            self.0.insert(key, value);
        }
        Ok(self.0)
    }
}

/// An ordered set, serialized as a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Set<T: Ord>(Map<T, ()>);

impl<T: Ord + Clone> Set<T> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn contains(&self, item: &T) -> bool {
        self.0.contains_key(item)
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.keys()
    }

    /// Inserts `item` if `present`, and removes it otherwise.
    pub fn set(&mut self, item: T, present: bool) {
        self.0.set(item, (), present);
    }
}

impl<T: Ord> Default for Set<T> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<T: Ord + Serialize> Serialize for Set<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.keys())
    }
}

impl<'de, T: Ord + Deserialize<'de>> Deserialize<'de> for Set<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Vec::deserialize(deserializer)?.into_iter().map(|item| (item, ())).collect()))
    }
}

/// A set of items per key. Keys without items are not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct MultiMap<K: Ord, T: Ord + Clone + Value>(Map<K, Set<T>>);

impl<K: Ord + Clone, T: Ord + Clone + Value> MultiMap<K, T> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub fn get<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a T> + use<'a, K, T> {
        self.0.get(key).into_iter().flat_map(Set::iter)
    }

    /// Returns the keys from `first` on.
    pub fn keys_from(&self, first: K) -> impl Iterator<Item = &K> {
        self.0.range(first..).map(|(key, _)| key)
    }

    /// Returns the items of `key` from `first` on.
    pub fn get_from<'a>(&'a self, key: &K, first: T) -> impl Iterator<Item = &'a T> + use<'a, K, T> {
        self.0.get(key).map(|items| items.0.range(first..)).into_iter().flatten().map(|(item, ())| item)
    }

    pub fn count(&self, key: &K) -> usize {
        self.0.get(key).map_or(0, Set::len)
    }

    pub fn contains(&self, key: &K, item: &T) -> bool {
        self.0.get(key).is_some_and(|items| items.contains(item))
    }

    /// Inserts `item` under `key` if `present`, and removes it otherwise.
    pub fn set(&mut self, key: K, item: T, present: bool) {
        self.0.update(key, |items| items.set(item, present));
    }
}

impl<K: Ord, T: Ord + Clone + Value> Default for MultiMap<K, T> {
    fn default() -> Self {
        Self(Map::default())
    }
}

/// A set of positive numbers that finds the lowest absent one without a scan.
///
/// Maps the first number of each maximal run of consecutive numbers to its last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Numbers(Map<u64, u64>);

impl Numbers {
    pub fn lowest_free(&self) -> u32 {
        let free = self.0.get(&1).map_or(1, |last| last + 1);
        free.try_into().expect("fewer objects than numbers")
    }

    /// Inserts `number` if `present`, and removes it otherwise.
    pub fn set(&mut self, number: u32, present: bool) {
        let number = u64::from(number);
        let before = self.0.range(..=number).next_back().map(|(first, last)| (*first, *last));
        match (before.filter(|(_, last)| *last >= number), present) {
            (Some((first, last)), false) => {
                self.0.set(first, number.saturating_sub(1), first < number);
                if number < last {
                    self.0.insert(number + 1, last);
                }
            }
            (None, true) => {
                let first = before.filter(|(_, last)| last + 1 == number).map_or(number, |(first, _)| first);
                let last = self.0.remove(&(number + 1)).unwrap_or(number);
                self.0.insert(first, last);
            }
            (Some(_), true) | (None, false) => {}
        }
    }
}

/// Adds `part` to the `total` of an index if its record is `present`, and otherwise subtracts it.
pub(crate) fn count<T: AddAssign + SubAssign>(total: &mut T, part: T, present: bool) {
    if present { *total += part } else { *total -= part }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn differing_keys_are_the_symmetric_difference(
            sets in prop::array::uniform2(prop::collection::btree_set(0..9_u8, 0..7)),
        ) {
            let maps = sets.each_ref().map(|set| set.iter().map(|key| (*key, ())).collect::<Map<_, _>>());
            prop_assert_eq!(maps[0].differing_keys(&maps[1]), Vec::from_iter(sets[0].symmetric_difference(&sets[1])));
        }

        #[test]
        fn numbers_behave_like_a_set(steps in prop::collection::vec((1..9_u32, any::<bool>()), 0..60)) {
            let (mut numbers, mut model) = (Numbers::default(), BTreeSet::new());
            for (number, present) in steps {
                numbers.set(number, present);
                let _ = if present { model.insert(number) } else { model.remove(&number) };
                prop_assert_eq!(Some(numbers.lowest_free()), (1..).find(|number| !model.contains(number)));
                let mut rebuilt = Numbers::default();
                model.iter().for_each(|number| rebuilt.set(*number, true));
                prop_assert_eq!(&numbers, &rebuilt);
            }
        }
    }
}
