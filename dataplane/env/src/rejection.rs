//! Reports of hosts that a target rejected, for the node's operator.

use core::net::SocketAddr;
use std::cell::RefCell;
use std::rc::Rc;

/// A rejected connection attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The name that the host claimed. Untrusted: it may be false, long or unprintable.
    pub host: String,
    /// The target name that the host requested; empty if none.
    pub target: String,
    /// The host's address.
    pub peer: SocketAddr,
    /// The local address that the host connected to.
    pub local: SocketAddr,
    /// True if the host connected over RDMA.
    pub is_rdma: bool,
    /// The reason for the rejection. Never contains a secret.
    pub reason: &'static str,
}

/// A callback for each rejected host. It must not block.
pub type RejectionCallback = Rc<dyn Fn(&Rejection)>;

/// A server's callback for rejected hosts; initially unset.
#[derive(Default)]
pub struct RejectionReporter(RefCell<Option<RejectionCallback>>);

impl RejectionReporter {
    /// Sets the callback.
    pub fn set(&self, callback: RejectionCallback) {
        self.0.replace(Some(callback));
    }

    /// Reports a rejected host to the callback, if one is set.
    pub fn report(&self, rejection: &Rejection) {
        let callback = self.0.borrow().clone();
        if let Some(callback) = callback {
            callback(rejection);
        }
    }
}
