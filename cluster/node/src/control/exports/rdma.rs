//! The NVMe/RDMA listeners. Their devices may appear late or vanish, so a failure is a finding, and is retried.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_api::{Finding, codes};
use ashlar_env::net::NetError;

/// Why each address has no listener. The listeners update it from their reactor.
#[derive(Clone, Default)]
pub(super) struct RdmaFailures(Arc<Mutex<BTreeMap<SocketAddr, String>>>);

impl RdmaFailures {
    /// Records the state of the listener at `address`, and logs it unless it is the same failure as before.
    pub fn record(&self, address: SocketAddr, error: Option<&NetError>) {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(error) = error else {
            failures.remove(&address);
            tracing::info!(%address, "listening for NVMe/RDMA");
            return;
        };
        let error = error.to_string();
        if failures.get(&address) != Some(&error) {
            tracing::warn!("NVMe/RDMA is not listening on {address}: {error}");
            failures.insert(address, error);
        }
    }

    /// Returns a finding for each address at which the node named `node` has no listener.
    pub fn findings(&self, node: &str) -> Vec<Finding> {
        let finding = |(address, error): (&SocketAddr, &String)| {
            let cause = format!("Node {node} is not listening for NVMe/RDMA on {address}.");
            Finding::new(&codes::node::RDMA_UNAVAILABLE, node, cause).detail(error)
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(finding).collect()
    }
}
