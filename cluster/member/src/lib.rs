//! A member of the cluster, as tasks on one reactor.
//!
//! A [`Member`] replicates a [`Machine`] with `ashlar-consensus`, over the connections of `ashlar-peer`. It
//! owns the node's identity, both sides of joining, and recovery from failed writes, so that its user deals
//! with neither frames nor certificates. `docs/design/member.md` has the design.
//!
//! **Architecture invariant:** this crate reaches the network, the time and tasks only through `ashlar-env`,
//! and its store only through an [`Executor`]. Only [`ThreadExecutor`] starts a thread.

mod admission;
mod data_port;
mod driver;
mod echo;
mod error;
mod executor;
mod machine;
mod member;
mod peers;
mod probed;
mod records;
mod removals;
mod rotation;
mod start;
#[cfg(feature = "testing")]
pub mod testing;

pub use ashlar_consensus::storage::{RedbStorage, Storage, StorageError, StorageErrorKind};
pub use ashlar_consensus::{
    COMMAND_BYTES_MAX, ClusterId, Committed, Incarnation, Input, Lease, LeaseState, Membership,
    MembershipError, NodeId, Notice, Profile, Rejection, StateMachine, StoreDelay,
};
pub use ashlar_peer::{
    ApiIssuer, CallError, Certificate, ClusterCa, ClusterId as PeerClusterId, ConnectionError, JoinToken,
    NodeId as PeerId, Observer, PAYLOAD_BYTES_MAX, PrivateKey, PublicKey, Refusal,
};
pub use bytes::Bytes;

pub use self::admission::CaSource;
pub use self::data_port::DataPort;
pub use self::driver::{Changed, Status};
pub use self::error::{Error, Halt, StartError};
pub use self::executor::{Computation, Executor, Job, ThreadExecutor};
pub use self::machine::{Authority, KeyRotation, Machine, NewNode, RotationStep, Succession, Token};
pub use self::member::Member;
pub use self::peers::{Request, Seeds};
pub use self::records::DETAILS_BYTES_MAX;
pub use self::removals::ReportedRemovals;
pub use self::rotation::Certify;
pub use self::start::{Config, Start, read_machine};
