//! Volume tests: on one reactor, across reactors, and under faults.

mod allocations;
mod beside;
mod common;
mod pass_through;
mod qos;
mod remote;
mod replaceable;
mod reservation_model;
mod reservation_rules;
mod simulated;
mod striped;
mod together;
