//! The TOML file of a node: schema, defaults and validation.
//!
//! One file describes one node. Every key is optional, so an empty file is valid and means
//! [`Config::default`]. Any error rejects the whole file. Unknown keys, wrong types and invalid values are
//! reported together, each with its line and column, the source line, and the closest valid key.
//!
//! ```
//! let config = ashlar_config::Config::parse("node.toml", "[memory]\nbuffers = \"1GiB\"\n").unwrap();
//! assert_eq!(config.memory.buffers.unwrap().get(), 1 << 30);
//!
//! let refused = ashlar_config::Config::parse("node.toml", "[memory]\nbufers = \"1GiB\"\n").unwrap_err();
//! assert!(refused.to_string().contains("did you mean `buffers`?"));
//! ```
//!
//! The crate also parses sizes ([`Bytes`]) and durations ([`duration`]), so that the file and the command
//! line accept the same syntax.

mod cores;
mod decimal;
mod device;
mod diagnostic;
pub mod duration;
mod errors;
mod keys;
mod load;
mod nearest;
mod read;
mod reload;
mod schema;
mod size;
mod validate;

pub use cores::{Cores, CoresError};
pub use diagnostic::{ConfigError, Diagnostic};
pub use load::LoadError;
pub use nearest::nearest;
pub use schema::{
    Api, Cluster, Config, Iscsi, IscsiLimits, Limits, Log, LogFormat, LogLevel, Memory, Node, NumaNode,
    Nvmeof, Placement, Reactors, Repair, Role, Scrub, Security, Space, Spin, Targets, Vhost,
};
pub use schema::{Backend, Device};
pub use size::{Bytes, ParseBytesError};

/// The whole schema as a commented TOML file, as `ashlar config defaults` prints it.
///
/// It parses to [`Config::default`]. Keys without a default are commented out.
pub const DEFAULTS: &str = include_str!("defaults.toml");
