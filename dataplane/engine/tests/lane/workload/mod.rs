//! Randomized workloads checked against a model.

mod determinism;
mod online_verification;
mod planted_bugs;
pub mod random;
mod regression_seeds;
