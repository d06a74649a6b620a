//! The NVMe-oF fuzz targets as functions, so that tests and examples can call them too.
//!
//! An input is a script of records (see [`script`]): bytes from the host, interleaved with other events.
//! `examples/nvmeof_seeds` writes the corpora.

pub mod authentication;
#[path = "../../tests/common/bytes.rs"]
pub mod bytes;
pub mod connection;
pub mod disk;
pub mod env;
pub mod io_command;
pub mod manager;
pub mod output;
pub mod queue_pair;
pub mod rdma;
pub mod script;
pub mod tls;
pub mod transport;
#[path = "../../tests/common/tunnel.rs"]
pub mod tunnel;
