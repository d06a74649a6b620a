//! Tests of the members of groups, and of the planner.

mod members;
mod planner;
mod shards;
