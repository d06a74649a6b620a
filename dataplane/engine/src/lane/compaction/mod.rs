//! Compaction, the garbage collection of segments.
//!
//! `victims` and `stripe_victims` choose the segments, and `garbage_collection` relocates their live items.
//! `address_rewrite` keeps the resulting address translations from growing without bound.
//! [`super::relocations`] has the state that both share with checkpoints. [`super::space::watermarks`] decides
//! when to compact.

pub(super) mod address_rewrite;
pub(super) mod garbage_collection;
mod stripe_victims;
pub(super) mod victims;
