//! Tests of the members of groups, and of the planner.

mod master_keys;
mod members;
mod planner;
mod shards;
mod stand_ins;
