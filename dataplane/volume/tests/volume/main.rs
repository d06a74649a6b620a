//! Volume tests: on one reactor, across reactors, and under faults.

mod allocations;
mod block;
mod common;
mod concurrent;
mod guards;
mod qos;
mod reflink;
mod remote;
mod replaceable;
mod reservation_model;
mod reservation_rules;
mod simulated;
mod striped;
