//! The NVMe/RDMA listeners. Their devices may appear late or vanish, so a failure is a warning, and is retried.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_env::net::NetError;

/// Why each address has no listener. The listeners update it from their reactor.
#[derive(Clone, Default)]
pub(super) struct RdmaFailures(Arc<Mutex<BTreeMap<SocketAddr, String>>>);

impl RdmaFailures {
    /// Records the state of the listener at `address`, and logs it unless it is the same failure as before.
    pub fn record(&self, address: SocketAddr, error: Option<&NetError>) {
        let mut warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(error) = error else {
            warnings.remove(&address);
            tracing::info!(%address, "listening for NVMe/RDMA");
            return;
        };
        let warning = format!("NVMe/RDMA is not listening on {address}: {error}");
        if warnings.get(&address) != Some(&warning) {
            tracing::warn!("{warning}");
            warnings.insert(address, warning);
        }
    }

    /// Returns the warnings for `ashlar status`.
    pub fn warnings(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }
}
