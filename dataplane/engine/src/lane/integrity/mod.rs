//! Detection and repair of corruption and of missing replicas.
//!
//! From the bottom up: `findings` records what is wrong, `segment_reader` verifies a replica, `repair`
//! replaces one, and `rebuild` replaces all that are missing. `scrub`, `verify` and `offline_check` search
//! for corruption. `stores` and `minimum` react to stores that return or stay absent, and `health` reports
//! the result.

pub(super) mod budget;
pub(super) mod census;
pub(super) mod damage;
pub(super) mod findings;
pub(super) mod health;
pub(super) mod minimum;
pub(super) mod offline_check;
mod pace;
pub(super) mod rebuild;
pub(super) mod remaining;
pub(super) mod repair;
pub(super) mod scrub;
mod segment_items;
pub(super) mod segment_reader;
mod stale;
pub(super) mod stores;
pub(super) mod verify;
