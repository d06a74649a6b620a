//! Tests of the holders of groups, and of the planner.

mod holders;
mod master_keys;
mod planner;
mod shards;
mod spares;
