//! Space accounting, reservations and out-of-space handling.

mod accounting;
mod capacity;
mod cross_lane_gc;
mod full_file_system;
mod full_lane;
mod headroom;
mod log_reserve;
mod many_lanes;
pub mod thick;
