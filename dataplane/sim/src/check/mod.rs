//! History checkers.
//!
//! The checkers are pure code, independent of the executor, so the simulator, load generators for real
//! processes and property tests all share them.
//!
//! * [`register`]: checks each unit as a linearizable register. Streaming, for runs of any length.
//! * [`history`]: the same rule applied offline to one register, and an exhaustive search for small histories
//!   against which both forms of the rule are tested.
//! * [`stamp`]: self-describing sectors.
//! * [`crash`]: the values that a unit may hold after a crash.
//! * [`atomic`]: atomicity of multi-block writes.
//! * [`volume`]: all of the above for multi-block commands. Host models and load generators use this.
//! * [`updates`]: writes that take effect after their host has abandoned them.
//! * [`reservation`]: a persistent reservation together with the block that it protects.

pub mod atomic;
pub mod crash;
pub mod history;
pub mod register;
pub mod reservation;
pub mod stamp;
pub mod updates;
pub mod volume;

/// A logical timestamp. Any monotonic clock shared by all users of a checker works; a counter incremented for
/// each event is the most precise. Starts at 1, because 0 precedes everything.
pub type Time = u64;

/// The value of a unit, unique per register among all writes of a run. See [`stamp::Stamp::value`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(pub u64);

impl Value {
    /// All zeros: the initial value, and the value of write-zeroes and deallocate. It is the only value that
    /// may be written more than once.
    pub const ZERO: Self = Self(0);
}

/// A behaviour that no correct disk shows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A read returned a value that was never written to this unit, or whose write had not begun.
    #[error("read {value:?}, which was never written here")]
    Phantom {
        /// The value read.
        value: Value,
    },
    /// A read returned a value that was overwritten, or fenced off, before the read began.
    #[error("read {value:?}, which was overwritten or fenced off before the read began")]
    Stale {
        /// The value read.
        value: Value,
    },
    /// No order of two values is consistent with the history.
    #[error("{value:?} and {other:?} were each observed after the other")]
    NoOrder {
        /// The value just read.
        value: Value,
        /// The conflicting value.
        other: Value,
    },
    /// A unit holds an illegal value after a crash.
    #[error("found {value:?} after the crash, expected one of {allowed:?}")]
    NotAllowedAfterCrash {
        /// The value read.
        value: Value,
        /// The legal values.
        allowed: Vec<Value>,
    },
}
