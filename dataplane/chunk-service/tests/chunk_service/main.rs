//! The chunk service over simulated connections and disks.

mod cluster;
mod lanes;
mod pulls;
mod service;
mod space;
