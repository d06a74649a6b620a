//! Tests of every rule and error of the state machine, and of the invariants under random command sequences.

mod cluster;
mod codec;
mod dedup;
mod devices;
mod failover;
mod groups;
mod healing;
mod hosts;
mod imports;
mod intents;
mod layouts;
mod operations;
mod ports;
mod qos;
mod random;
mod random_cluster;
mod random_groups;
mod recovery;
mod scale;
mod site_failover;
mod snapshots;
mod targets;
mod volumes;
