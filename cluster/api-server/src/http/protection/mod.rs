//! The routes of data protection: snapshot schedules, backup and asynchronous mirroring.

pub(super) mod backup;
pub(super) mod events;
pub(super) mod mirror;
pub(super) mod safeguards;
pub(super) mod schedules;
pub(super) mod temporaries;
