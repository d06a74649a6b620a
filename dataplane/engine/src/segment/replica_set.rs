//! Sets of replica indexes.

/// Maximum number of replicas of a segment.
pub const SHARDS_MAX: usize = 4;

/// A set of replica indexes below [`SHARDS_MAX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardSet(pub u8);

impl ShardSet {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Returns the set `0..count`.
    #[must_use]
    pub const fn first(count: usize) -> Self {
        assert!(count <= SHARDS_MAX);
        Self(((1u16 << count) - 1) as u8)
    }

    /// Returns the set that contains only `shard`.
    #[must_use]
    pub const fn of(shard: u8) -> Self {
        assert!((shard as usize) < SHARDS_MAX);
        Self(1 << shard)
    }

    /// Returns true if the set contains `shard`.
    #[must_use]
    pub const fn contains(self, shard: u8) -> bool {
        self.0 >> shard & 1 == 1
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
        (0..SHARDS_MAX as u8).filter(move |&shard| self.contains(shard))
    }
}

impl FromIterator<u8> for ShardSet {
    fn from_iter<I: IntoIterator<Item = u8>>(shards: I) -> Self {
        shards.into_iter().fold(Self::EMPTY, |set, shard| set.with(Self::of(shard)))
    }
}
