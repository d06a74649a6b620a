//! The addresses at which a node accepts connections.

use std::net::SocketAddr;

use ashlar_api::{Finding, codes};

use crate::settings::Protocol;

/// A target cannot listen at a configured address.
#[derive(Debug)]
pub struct CannotListen {
    /// The target's protocol.
    pub protocol: Protocol,
    /// The configured address.
    pub address: SocketAddr,
    /// The platform's error message.
    pub cause: String,
}

/// The addresses of both targets, in the order of the configuration, with the ports that were bound.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The NVMe/TCP addresses for I/O, followed by those for discovery only.
    pub nvme: Vec<SocketAddr>,
    /// The iSCSI portals.
    pub iscsi: Vec<SocketAddr>,
}

/// A configured address that no interface has yet, as when the node starts before the network is up.
pub(super) struct PendingAddress {
    /// `None` for the API, whose socket is already bound.
    pub protocol: Option<Protocol>,
    pub address: SocketAddr,
    pub cause: String,
}

impl PendingAddress {
    /// Creates the record of an unassigned address, and logs it.
    pub fn new(protocol: Option<Protocol>, address: SocketAddr) -> Self {
        let pending = Self { protocol, address, cause: "the machine has no such address".to_owned() };
        tracing::warn!("{} is not listening on {address} until an interface has it", pending.service());
        pending
    }

    /// Returns the finding about this address of the node named `node`.
    pub fn finding(&self, node: &str) -> Finding {
        let cause = format!("Node {node} is not listening for {} on {}.", self.service(), self.address);
        Finding::new(&codes::node::LISTEN_ADDRESS_UNAVAILABLE, node, cause).detail(&self.cause)
    }

    fn service(&self) -> String {
        self.protocol.map_or_else(|| "the API".to_owned(), |protocol| protocol.to_string())
    }
}
