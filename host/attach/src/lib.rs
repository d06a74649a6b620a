//! Provisions volumes and attaches them to a Linux host.
//!
//! [`Cluster`] creates volumes and *publishes* them, which grants one host access and fences off the previous
//! one. A [`Host`] connects to a published volume, formats it and mounts it. All calls block and are idempotent:
//! their state is in the cluster and in the kernel, so a caller recovers from an interruption by repeating the call.

mod cluster;
mod connection;
mod error;
mod fake;
mod host;
mod identity;
mod keys;
mod linux;
mod locks;
mod names;
mod options;

pub use ashlar_api::VolumeView;
pub use cluster::Cluster;
pub use cluster::owner::{OWNER_LABEL, Owner};
pub use cluster::policy::is_automatic_snapshot;
pub use cluster::publish::{Publication, Takeover};
pub use connection::{Connection, GATEWAYS_DEFAULT};
pub use error::{Error, ErrorKind, Result};
pub use fake::FakeHost;
pub use host::{Host, Mount, Usage};
pub use identity::{KeyKind, KeySeed, NodeId};
pub use keys::{CONTROLLER_KEY_FILE, HOST_KEY_FILE, HostKeys, KeyDirectory, TLS_KEY_FILE, read_key};
pub use linux::{LinuxHost, system_command};
pub use locks::{VolumeGuard, VolumeLocks};
pub use names::{Access, HostId, object_name};
pub use options::{FileSystem, SHARE_LABEL, Transport, VolumeOptions};
pub use uuid::Uuid;
