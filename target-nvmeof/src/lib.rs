//! The NVMe over Fabrics target, for TCP and RDMA. Everything is sans-IO except the small `server` module.
pub mod authentication;
pub mod controller_manager;
pub mod io;
pub mod limits;
pub mod server;
pub mod transport;
pub mod view;
pub mod wire;

// Test helpers shared with the integration tests refer to this crate by its external name.
#[cfg(test)]
extern crate self as ashlar_nvmeof;
