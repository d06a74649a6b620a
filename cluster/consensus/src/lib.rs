//! Raft, membership and node leases, as a sans-IO state machine.
//!
//! A [`Node`] replicates a [`StateMachine`] with the `raft` crate. The caller passes in frames, time and
//! completed writes, and polls for frames to send, writes and computations to perform, and events.
//! `docs/design/consensus.md` has the design and the safety arguments.
//!
//! | Step | Call |
//! |---|---|
//! | prepare a store, once | [`bootstrap`], or [`prepare_join`] after a [`Request::Join`] |
//! | start | [`Stored::load`], [`Node::new`] |
//! | input | [`Node::receive`], [`Node::tick`], [`Node::persisted`], [`Node::write_failed`], [`Node::finish_job`], [`Node::propose`], [`Node::read`] |
//! | output, after every input | [`Node::poll_transmit`], [`Node::poll_write`], [`Node::poll_job`], [`Node::poll_event`] |
//! | after the loss of a quorum | [`rebuild_from_survivor`], [`rebuild_from_backup`] |
//!
//! **Architecture invariant:** only `storage::file` performs I/O. No other module uses a clock, a thread or
//! a random number that the caller did not pass in.

pub mod codec;
mod config;
mod entry;
mod ids;
mod journal;
mod lease;
mod log;
mod membership;
mod node;
mod policy;
mod profile;
mod recovery;
mod replica;
mod requests;
pub mod storage;
mod stored;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod wire;

pub use codec::DecodeError;
#[cfg(feature = "testing")]
pub use config::Bug;
pub use config::{Config, ConfigError};
pub use entry::PENDING_MAX;
pub use entry::{ADMISSION_BYTES_MAX, COMMAND_BYTES_MAX, Request};
pub use ids::{ClusterId, Incarnation, NodeId, ProposalId, ReadId};
pub use journal::{FailedWrite, Persisted, StoreDelay, Write};
pub use lease::Lease;
pub use membership::{LeaseState, MEMBERS_MAX, Member, Membership, MembershipError, Notice};
pub use node::{Event, Job, JobOutput, Node, ReceiveError, Status};
pub use profile::DOMAIN_BYTES_MAX;
pub use profile::Profile;
pub use recovery::{bootstrap, prepare_join, rebuild_from_backup, rebuild_from_survivor};
pub use replica::{Committed, Input, Reply, StateMachine, UndecodableEntry};
pub use requests::{Outcome, Rejection};
pub use stored::{StoreError, Stored, local_record, put_local_record};
pub use wire::FRAME_BYTES_MAX;
pub use wire::Transmit;
