//! Schedules, backups, mirrors and imports, and the entries of the event log.

pub(crate) mod backup;
pub(crate) mod event_log;
pub(crate) mod export_copy;
pub(crate) mod import;
pub(crate) mod mirror;
pub(crate) mod remote;
pub(crate) mod retention;
pub(crate) mod schedule;
pub(crate) mod temporaries;
pub(crate) mod time;
