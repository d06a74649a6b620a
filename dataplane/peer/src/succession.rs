//! The order of a client's connections, across all endpoints of a node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::identity::NodeId;

/// Tells any thread whether the client of a connection has connected again.
#[derive(Clone, Debug, Default)]
pub struct ConnectionToken(Arc<AtomicBool>);

impl ConnectionToken {
    /// Returns true if a later connection of the same client has been accepted. That happens before any
    /// request of the later connection is received.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Returns the flag behind [`Self::is_superseded`], for code that does not know the transport.
    #[must_use]
    pub fn into_flag(self) -> Arc<AtomicBool> {
        self.0
    }
}

/// A node, and the id of one of its clients.
type ClientKey = (NodeId, u64);

/// The latest connection of each client, for as long as it has a token. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct LatestConnections(Arc<Mutex<BTreeMap<ClientKey, Weak<AtomicBool>>>>);

impl LatestConnections {
    /// Supersedes the previous connection of `client`, and returns the token of its new one.
    pub(crate) fn replace(&self, client: ClientKey) -> ConnectionToken {
        let token = ConnectionToken::default();
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latest.retain(|_, flag| flag.strong_count() > 0);
        if let Some(previous) = latest.insert(client, Arc::downgrade(&token.0)).and_then(|it| it.upgrade()) {
            previous.store(true, Ordering::Release);
        }
        token
    }
}
