//! A deterministic simulator that implements the environment.
//!
//! [`Sim`] runs nodes, their reactors and the links between them, models of TCP, RDMA and disks in virtual
//! time, on one thread and from one seed. Each task receives a [`SimEnv`], which implements the traits of
//! `ashlar-env`. Two runs of one seed are identical.
//!
//! ```
//! use ashlar_env::{Clock, Instant, Listener, Net};
//! use ashlar_sim::{Profile, Sim};
//!
//! let sim = Sim::new(7, Profile::swarm(7));
//! let server = sim.node("server", 2);
//! let host = sim.node("host", 1);
//! let address = (server.ip(0), 4420).into();
//! sim.spawn_on(server, 0, move |env| async move {
//!     let listener = env.listen(address).unwrap();
//!     while let Ok((accepted, _)) = listener.accept().await {
//!         drop(env.adopt(accepted));
//!     }
//! });
//! sim.goal_on(host, 0, move |env| async move {
//!     let _ = env.connect(address).await;
//! });
//! let report = sim.run().unwrap_or_else(|failure| panic!("{failure}"));
//! assert!(report.steps > 0);
//! ```
//!
//! **Architecture invariant:** this crate never uses the machine's clock, random device, environment
//! variables or network, and no ordering depends on addresses or hashing.

pub mod check;
pub mod conformance;
mod env;
mod event;
mod executor;
pub mod faults;
pub mod marks;
pub mod planted;
pub mod rng;
pub mod scenario;
pub mod schema;
pub mod script;
pub mod selection;
mod world;

pub use env::SimEnv;
pub use env::disk::SimDisk;
pub use env::ipc::{SimLocalListener, SimLocalStream, SimPassedEvent};
pub use env::listen::{SimAccepted, SimListener};
pub use env::mesh::SimMesh;
pub use env::rdma;
pub use env::stream::SimStream;
pub use event::{Event, EventLog, Kind};
pub use executor::{Control, Failure, Report, Sim, run_to_end};
pub use faults::{DiskFaults, Profile};
pub use marks::Marks;
pub use planted::Planted;
pub use rng::{Prng, Rate, parse_seed};
pub use world::disk::{Allocator, Damage, DiskGeometry, DiskId, DiskImage};
pub use world::local::{SimDescriptor, SimEvent, SimMemory};
pub use world::net::LinkFault;
pub use world::node::Crash;
pub use world::node::NodeId;
