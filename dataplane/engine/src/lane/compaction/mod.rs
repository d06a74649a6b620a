//! Compaction, the garbage collection of segments.

pub(super) mod address_rewrite;
pub(super) mod garbage_collection;
pub(super) mod gc_requests;
pub(super) mod segment_scan;
