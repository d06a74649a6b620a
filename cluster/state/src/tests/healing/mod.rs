//! Tests of the stores of groups, and of the planner.

mod master_keys;
mod planner;
mod shards;
mod spares;
mod stores;
