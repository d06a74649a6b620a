//! The vocabulary of the state: its records, the commands that change them, and the events that describe a change.
//!
//! These are plain values. Their methods look at one record only, and the rules that involve others are in the domains.

pub(crate) mod cluster;
pub(crate) mod codec;
pub(crate) mod command;
mod describe;
pub(crate) mod event;
pub(crate) mod export;
pub(crate) mod intent;
pub(crate) mod layout;
pub(crate) mod operation;
pub(crate) mod protection;
pub(crate) mod qos;
pub(crate) mod report;
pub(crate) mod security;
pub(crate) mod storage;
