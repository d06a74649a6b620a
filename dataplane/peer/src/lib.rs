//! The transport between the nodes of a cluster: identity, joining, and multiplexed calls over mutual TLS.
//!
//! * A [`ClusterCa`] certifies each node's key; key and certificates form the node's [`Identity`].
//! * A new node obtains its certificate with [`join`] and a [`JoinToken`].
//! * Each reactor has an [`Endpoint`]. It accepts connections and queues their [`Request`]s by service, and
//!   it creates [`Client`]s, which connect to one node, reconnect, and make [`Call`]s.
//! * A node's [`LinkMonitor`] finds bad links, and its clients then connect through another member.
//! * The control state decides who is a member and who may join, through [`Membership`].
//!
//! `docs/design/peer-transport.md` describes the protocol and its guarantees.
//!
//! **Architecture invariant:** this crate reaches the network, the time and tasks only through `ashlar-env`.
//! The one exception is the randomness of a TLS handshake, which changes no message size and no decision.

mod calls;
mod client;
mod config;
mod connection;
mod cursor;
mod destination;
mod endpoint;
mod error;
mod frame;
mod handshake;
mod hello;
mod identity;
mod ids;
mod join;
mod link;
mod routes;
mod routing;
mod session;
mod shared;
mod succession;
#[cfg(feature = "testing")]
pub mod testing;
mod timer;
mod tls;
mod token;
mod tunnel;

pub use calls::{Call, Outgoing, ReplySpace};
pub use client::{Client, ConnectionInfo};
pub use config::{Config, Encryption, Observer, Service};
pub use destination::Destination;
pub use endpoint::{Endpoint, Stats};
pub use error::{CallError, Cause, ConnectionError, Refusal};
pub use frame::{ARGS_BYTES_MAX, Args, Message, PAYLOAD_BYTES_MAX, Payload};
pub use hello::DETAILS_BYTES_MAX;
pub use identity::crypto::Crypto;
pub use identity::{
    ApiIssuer, Certificate, ClusterCa, ClusterId, Credentials, Identity, IdentityError, NO_EXPIRY_MS, NodeId,
    PrivateKey, PublicKey,
};
pub use ids::ServiceId;
pub use join::{JoinFuture, JoinGrant, JoinRequest, Joined, join};
pub use routes::{BadLink, Routes, Symptom};
pub use routing::LinkMonitor;
pub use session::Request;
pub use shared::Membership;
pub use succession::{ConnectionToken, LatestConnections};
pub use token::{JoinToken, SERVERS_MAX, TokenError, TokenHash, TokenRecord};
