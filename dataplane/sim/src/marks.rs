//! Coverage marks (`sometimes!`): states that a range of seeds must reach.
//!
//! An assertion rules out a bad state; a mark proves that the test reached an interesting one. Marks are
//! stored per run, not in statics, because many nodes share the process.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// The hit count of each mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    counts: RefCell<BTreeMap<String, u64>>,
}

impl Marks {
    /// Increments the count of the mark `name`.
    pub fn hit(&self, name: &str) {
        let mut counts = self.counts.borrow_mut();
        if let Some(count) = counts.get_mut(name) {
            *count += 1;
        } else {
            counts.insert(name.to_owned(), 1);
        }
    }

    /// Returns the hit count of `name`.
    #[must_use]
    pub fn count(&self, name: &str) -> u64 {
        self.counts.borrow().get(name).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn merge(&self, other: &Self) {
        let mut counts = self.counts.borrow_mut();
        for (name, count) in other.counts.borrow().iter() {
            *counts.entry(name.clone()).or_default() += count;
        }
    }

    /// Returns the marks in `wanted` that were never reached.
    #[must_use]
    pub fn missing<'a>(&self, wanted: &[&'a str]) -> Vec<&'a str> {
        wanted.iter().copied().filter(|name| self.count(name) == 0).collect()
    }

    /// Returns all marks with their counts, sorted by name.
    #[must_use]
    pub fn all(&self) -> Vec<(String, u64)> {
        self.counts.borrow().iter().map(|(name, count)| (name.clone(), *count)).collect()
    }
}

/// Increments the mark `$name` in `$marks` (a [`Marks`](crate::marks::Marks)) if `$condition` holds or is
/// omitted.
#[macro_export]
macro_rules! sometimes {
    ($marks:expr, $name:expr) => {
        $marks.hit($name)
    };
    ($marks:expr, $condition:expr, $name:expr) => {
        if $condition {
            $marks.hit($name);
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_counted_merged_and_reported_as_missing() {
        let (a, b) = (Marks::default(), Marks::default());
        sometimes!(a, "seen");
        sometimes!(b, 1 + 1 == 2, "seen");
        sometimes!(b, 1 + 1 == 3, "impossible");
        a.merge(&b);
        assert_eq!(a.count("seen"), 2);
        assert_eq!(a.missing(&["seen", "impossible"]), ["impossible"]);
    }
}
