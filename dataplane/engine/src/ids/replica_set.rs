//! Sets of replica indexes.

/// Maximum number of replicas of a segment.
pub const REPLICAS_MAX: usize = 4;

/// Maximum number of stores of a lane. The replica indexes from [`REPLICAS_MAX`] on are those of its spares.
pub const STORES_MAX: usize = 8;

/// A set of replica indexes below [`STORES_MAX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaSet(pub u8);

impl ReplicaSet {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// The indexes that spares can have.
    pub const SPARES: Self = Self::first(STORES_MAX).without(Self::first(REPLICAS_MAX));

    /// Returns the set `0..count`.
    #[must_use]
    pub const fn first(count: usize) -> Self {
        assert!(count <= STORES_MAX);
        Self(((1u16 << count) - 1) as u8)
    }

    /// Returns the set that contains only `replica_index`.
    #[must_use]
    pub const fn single(replica_index: u8) -> Self {
        assert!((replica_index as usize) < STORES_MAX);
        Self(1 << replica_index)
    }

    /// Returns true if the set contains `replica_index`.
    #[must_use]
    pub const fn contains(self, replica_index: u8) -> bool {
        self.0 >> replica_index & 1 == 1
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
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..STORES_MAX as u8).filter(move |&replica_index| self.contains(replica_index))
    }
}

impl FromIterator<u8> for ReplicaSet {
    fn from_iter<I: IntoIterator<Item = u8>>(replica_set: I) -> Self {
        replica_set.into_iter().fold(Self::EMPTY, |set, replica_index| set.with(Self::single(replica_index)))
    }
}
