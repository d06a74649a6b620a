//! Tests of the stores of groups, and of the planner.

mod classes;
mod master_keys;
mod planner;
mod shards;
mod spares;
mod stores;
