//! Sets of the stores of a lane.

/// Maximum number of replicas of a segment.
pub const REPLICAS_MAX: usize = 4;

/// Maximum number of stores of a lane. Their numbers are below this value.
pub const STORES_MAX: usize = 64;

/// A set of store numbers, as a bit mask.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreSet(pub u64);

impl StoreSet {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Returns the set `0..count`.
    #[must_use]
    pub const fn first(count: usize) -> Self {
        assert!(count <= STORES_MAX);
        Self(((1u128 << count) - 1) as u64)
    }

    /// Returns the set that contains only `store_number`.
    #[must_use]
    pub const fn single(store_number: u8) -> Self {
        assert!((store_number as usize) < STORES_MAX);
        Self(1 << store_number)
    }

    /// Returns true if the set contains `store_number`.
    #[must_use]
    pub const fn contains(self, store_number: u8) -> bool {
        self.0 >> store_number & 1 == 1
    }

    /// Returns true if the set contains every element of `other`.
    #[must_use]
    pub const fn includes(self, other: Self) -> bool {
        other.without(self).is_empty()
    }

    /// Returns true if the set is empty.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the number of elements.
    #[must_use]
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns the union with `other`.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the elements that are not in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the intersection with `other`.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Iterates over the elements in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> + Clone {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let lowest = (rest != 0).then(|| rest.trailing_zeros() as u8)?;
            rest &= rest - 1;
            Some(lowest)
        })
    }
}

impl FromIterator<u8> for StoreSet {
    fn from_iter<I: IntoIterator<Item = u8>>(numbers: I) -> Self {
        numbers.into_iter().fold(Self::EMPTY, |set, store_number| set.with(Self::single(store_number)))
    }
}

impl std::fmt::Debug for StoreSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
