//! Detection and repair of corruption and of missing replicas.
//!
//! `repair` replaces one replica, and `rebuild` replaces all that are missing. `scrub`, `verify` and
//! `offline_check` search for corruption. `stores` reacts to stores that return, and
//! `health` reports the result. The known damage is in [`super::findings`].

pub(super) mod census;
pub(super) mod health;

pub(super) mod offline_check;
pub(super) mod rebuild;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod stores;
pub(super) mod verify;
