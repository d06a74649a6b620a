//! Tests of every rule and error of the state machine, and of the invariants under random command sequences.

mod codec;
mod devices;
mod groups;
mod hosts;
mod ports;
mod qos;
mod random;
mod snapshots;
mod targets;
mod volumes;
