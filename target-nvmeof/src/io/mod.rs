//! I/O commands: translates SQEs into volume operations, and their outcomes into completions.

pub mod command;
pub mod fused;
pub mod outcome;
pub mod reservation;

pub use command::{operation, transfer};
pub use outcome::{completion, status};
