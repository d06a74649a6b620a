//! Partial failures.

mod erasure;
mod links;
mod owners;
mod random;
mod redundancy;
mod saturation;
mod state_disks;
mod status;
