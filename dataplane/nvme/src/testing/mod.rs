//! A seeded, deterministic controller model with fault injection, and a harness that checks the driver's
//! guarantees against it.
//!
//! The fault model: commands complete after any delay and in any order, fail, or never complete. An abort may
//! have no effect. A controller that is being disabled keeps accessing its buffers until it reports that it
//! has stopped. The controller may fail, lose power and any part of its volatile cache, be hot-removed, or
//! post spurious completions.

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
