//! The Container Storage Interface (CSI) driver.
//!
//! The driver persists nothing but the identity of a machine. The [`Controller`] derives each answer from the cluster, and the [`Node`] from the
//! cluster and the kernel, so a repeated call completes an interrupted one. Both are blocking; [`serve`] exposes them
//! over gRPC. Only the controller changes the cluster.

mod controller;
mod error;
mod grouping;
mod ids;
mod node;
pub mod proto;
mod request;
mod server;
mod topology;

pub use controller::{Controller, DEFAULT_PREFIX};
pub use node::{Machine, Node, NodeSettings};
pub use server::{DRIVER_NAME, serve};
