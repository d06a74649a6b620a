//! The state machine: its commands and events, the dispatch to the rules, and the invariants.

pub(super) mod admission;
pub(super) mod apply;
pub(super) mod command;
mod describe;
pub(super) mod event;
pub(super) mod invariants;
pub(super) mod storage_invariants;
