//! The CSI driver over gRPC, with a real node. Devices and mounts are simulated, because they need a kernel initiator.

mod controller;
pub mod fixture;
mod groups;
mod node;
mod privileges;
mod protection;
