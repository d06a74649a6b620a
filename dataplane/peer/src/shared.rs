//! What all connections of an endpoint use.

use std::cell::{Cell, Ref, RefCell};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ashlar_env::{BufPool, Env};

use crate::config::{Config, Planted};
use crate::error::ConnectionError;
use crate::identity::{Identity, NodeId, PublicKey};
use crate::join::{JoinFuture, JoinRequest};
use crate::tls::Tls;

/// The decisions that the control state makes for the transport.
pub trait Membership: 'static {
    /// Returns true if `node` may communicate with this node now. Must be cheap, because it is called before
    /// every batch of I/O and for every request. From the moment that it returns false, nothing is exchanged
    /// with the node, and its connections close within one keepalive interval.
    fn is_member(&self, node: NodeId) -> bool;

    /// Returns true if `key`, which the CA has certified for `node`, is that node's. A former member may have the
    /// CA's key, so a certificate alone proves little. Called as often as [`Self::is_member`].
    fn is_key_of(&self, node: NodeId, key: &PublicKey) -> bool;

    /// Returns true if `node`, which may be this one, has replaced `key`, and [`Self::is_key_of`] will soon refuse it.
    /// Clients then replace the connections that use it, without failing a call. Must be cheap.
    fn is_key_retiring(&self, _node: NodeId, _key: &PublicKey) -> bool {
        false
    }

    /// Returns evidence of this node's key for servers that have missed its join: at most
    /// [`DETAILS_BYTES_MAX`] bytes, which the transport does not interpret.
    fn endorsements(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Receives the unverified [`Self::endorsements`] of a client, before [`Self::is_key_of`] decides on it.
    fn receive_endorsements(&self, _endorsements: &[u8]) {}

    /// Returns the oldest protocol version that the cluster still admits. Must be cheap. When it rises, this node's
    /// clients close their connections of older versions.
    fn version_min(&self) -> u16 {
        0
    }

    /// Decides a join, typically by committing [`TokenRecord::redeem`](crate::TokenRecord::redeem). Anyone
    /// who can reach the port can cause this call. The future is dropped if the handshake times out or is
    /// evicted. A node whose state may be stale answers [`Refusal::Unavailable`], not `UnknownToken`.
    /// A grant is refused unless [`Self::is_member`] returns true for its node when the future completes.
    fn join(&self, request: JoinRequest) -> JoinFuture<'_>;
}

/// What all connections of an endpoint use.
pub(crate) struct Shared<E> {
    pub env: E,
    pub config: Config,
    pub node: NodeId,
    identity: Identity,
    tls: RefCell<Tls>,
    pub pool: BufPool,
    /// See [`Endpoint::sent_bytes`](crate::Endpoint::sent_bytes).
    pub sent_bytes: Arc<AtomicU64>,
    pub planted: Cell<Option<Planted>>,
    pub membership: Rc<dyn Membership>,
    is_closed: Cell<bool>,
}

impl<E: Env> Shared<E> {
    pub fn new(env: E, identity: &Identity, membership: Rc<dyn Membership>, config: Config) -> Self {
        Self {
            node: identity.credentials().node,
            identity: identity.clone(),
            tls: RefCell::new(Tls::new(&config.crypto, identity.parts())),
            pool: env.pool(config.receive_pool),
            sent_bytes: Arc::default(),
            planted: Cell::new(None),
            is_closed: Cell::new(false),
            membership,
            env,
            config,
        }
    }
}

impl<E> Shared<E> {
    pub fn close(&self) {
        self.is_closed.set(true);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Returns the TLS settings for the latest state of the node's identity.
    pub fn tls(&self) -> Ref<'_, Tls> {
        let parts = self.identity.parts();
        if !Arc::ptr_eq(&self.tls.borrow().parts, &parts) {
            self.tls.replace(Tls::new(&self.config.crypto, parts));
        }
        self.tls.borrow()
    }

    pub fn authorize(&self, peer: NodeId) -> Result<(), ConnectionError> {
        if self.is_closed.get() {
            return Err(ConnectionError::Closed);
        }
        if self.membership.is_member(peer) { Ok(()) } else { Err(ConnectionError::NotMember(peer)) }
    }

    /// Returns the protocol versions that are both supported and admitted.
    pub fn versions(&self) -> RangeInclusive<u16> {
        let (min, max) = self.config.versions.clone().into_inner();
        self.membership.version_min().clamp(min, max)..=max
    }

    pub fn has_bug(&self, bug: Planted) -> bool {
        cfg!(feature = "testing") && self.planted.get() == Some(bug)
    }
}
