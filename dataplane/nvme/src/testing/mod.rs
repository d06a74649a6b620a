//! A controller to test the driver with: deterministic by seed, hostile where asked, and a harness that checks what
//! the driver promises.
//!
//! The fault model: a command takes any time, in any order, fails, or never ends; an abort may do nothing; a controller
//! that is told to stop goes on using the memory of its commands until it says that it has stopped; it may fail, lose
//! its power and with it any part of its volatile cache, vanish, or send completions that fit nothing.

mod harness;
mod mock;
mod model;
mod oracle;
mod random;

pub use harness::{Failure, MARKS, Report, run, run_fault_free};
pub use mock::MockPlatform;
pub use model::{Faults, Model};
pub use oracle::Oracle;
pub use random::Random;
