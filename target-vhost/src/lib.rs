//! The vhost-user-blk target: virtio block devices for the virtual machines on a node's own machine.
//!
//! The *front end*, such as QEMU, connects to a Unix socket and shares the guest's memory. The guest then puts its
//! requests into queues in that memory, from which a reactor takes them. Neither is trusted.
//!
//! * [`server`] owns the sockets of one reactor, which [`view`] describes. Start there.
//! * `device` is the task of one connection: it answers the messages of [`wire`], and serves the queues.
//! * `ring` is a split virtqueue, `used` its used ring with the record of requests in flight, and `memory` the guest's
//!   memory with its dirty log.
//! * [`block`] has the formats of virtio-blk, and `request` executes one request on the volume.
//! * [`driver`] is the other side of all that, for tests and the load generator.
//!
//! `docs/design/vhost.md` has the reasons and the bounds.
//!
//! **Architecture invariant:** this crate makes no system calls; sockets, memory and time come from `ashlar-env`.

pub mod block;
mod connection;
mod device;
pub mod driver;
mod memory;
mod request;
mod ring;
pub mod server;
mod used;
pub mod view;
pub mod wire;
