//! Parts that work only by halves, and the progress that hosts make meanwhile.

pub mod erasure;
pub mod links;
pub mod outages;
pub mod owners;
pub mod random;
pub mod redundancy;
pub mod saturation;
pub mod single_node;
pub mod state_disks;
pub mod status;
