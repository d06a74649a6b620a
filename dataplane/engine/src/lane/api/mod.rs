//! The public methods of [`Lane`](super::Lane), by topic. They delegate to a component, or combine several.

mod dedup;
mod integrity;
mod lifecycle;
pub mod multi_lane;
mod snapshots;
pub(super) mod space;
mod volumes;
