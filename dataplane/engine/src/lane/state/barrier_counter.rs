//! Counters whose value at a checkpoint barrier stays available while they continue to change.

/// A counter in two parts: the base value, which the running checkpoint (or the next one, if none is running)
/// includes, and the changes after its barrier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    within: i64,
    after: i64,
}

impl Counter {
    /// Creates a counter from a checkpointed value.
    #[must_use]
    pub const fn of(value: i64) -> Self {
        Self { within: value, after: 0 }
    }

    /// Adds `by`, before the barrier if `within` is true and after it otherwise.
    pub const fn add(&mut self, by: i64, within: bool) {
        if within {
            self.within += by;
        } else {
            self.after += by;
        }
    }

    /// Returns the current value.
    #[must_use]
    pub const fn now(self) -> i64 {
        self.within + self.after
    }

    /// Returns the value at the barrier. It is exact once all changes before the barrier have been accounted
    /// for.
    #[must_use]
    pub const fn at_barrier(self) -> i64 {
        self.within
    }

    /// Folds the changes after the barrier into the base value, for the next checkpoint.
    pub const fn settle(&mut self) {
        *self = Self::of(self.within + self.after);
    }
}
