//! Replicated lanes whose devices or nodes fail or are missing.

mod damage;
pub mod device_loss;
pub mod drain;
mod failed_device;
mod headers;
mod missing_devices;
mod multi_node;
pub mod replicas;
