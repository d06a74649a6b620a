//! Shares: volumes whose file system several machines mount at once.
//!
//! The machines that were given a share are its *members*. One of them holds the share's *lease*, and is its *server*: it
//! mounts the volume, and runs NFS-Ganesha on it. The kernel of each member mounts a proxy on its own loopback interface,
//! which forwards the connection over TLS to the current server. `docs/design/shares.md` has the design.
//!
//! Start with [`Shares`]. `member` runs one share on one machine, `election` decides about its lease, `server` and `ganesha`
//! serve it, and `proxy` and `tunnel` carry its traffic.

mod context;
mod election;
mod ganesha;
mod member;
mod proxy;
mod server;
mod settings;
mod shares;
mod status;
mod tunnel;

pub use settings::Settings;
pub use shares::Shares;
