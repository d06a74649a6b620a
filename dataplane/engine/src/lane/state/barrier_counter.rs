//! Counters whose value at a checkpoint barrier stays available while they continue to change.

/// A counter in two parts: the base value, which the running checkpoint (or the next one, if none is running)
/// includes, and the changes after its barrier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    before_barrier: i64,
    after_barrier: i64,
}

impl Counter {
    /// Creates a counter from a checkpointed value.
    #[must_use]
    pub const fn new(value: i64) -> Self {
        Self { before_barrier: value, after_barrier: 0 }
    }

    /// Adds `by`, before the barrier if `before_barrier` is true and after it otherwise.
    pub const fn add(&mut self, by: i64, before_barrier: bool) {
        if before_barrier {
            self.before_barrier += by;
        } else {
            self.after_barrier += by;
        }
    }

    /// Returns the current value.
    #[must_use]
    pub const fn now(self) -> i64 {
        self.before_barrier + self.after_barrier
    }

    /// Returns the value at the barrier. It is exact once all changes before the barrier have been accounted
    /// for.
    #[must_use]
    pub const fn at_barrier(self) -> i64 {
        self.before_barrier
    }

    /// Folds the changes after the barrier into the base value, for the next checkpoint.
    pub const fn fold(&mut self) {
        *self = Self::new(self.before_barrier + self.after_barrier);
    }
}
