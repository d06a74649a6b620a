//! The chunk service over simulated connections and disks.

mod cluster;
mod gathers;
mod lanes;
mod pulls;
mod service;
mod space;
