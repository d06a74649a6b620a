//! The clock and the network, as the service sees them.

use std::time::Duration;

use ashlar_control::service::LocalBoxFuture;
use ashlar_state::SecretKey;

/// The clock and the source of randomness.
pub trait Runtime {
    /// Returns the time in milliseconds since 1970 UTC. It may jump.
    fn now_ms(&self) -> u64;

    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;

    /// Returns random bytes that are suitable as a secret.
    fn random(&self) -> [u8; 32];
}

/// A node of another cluster.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// Its API address, as `HOST:PORT`.
    pub address: String,
    /// The authorities, in DER encoding. One must have certified the node before it receives anything.
    pub ca_certificates: Vec<Vec<u8>>,
    /// Authenticates this cluster to it.
    pub secret: SecretKey,
}

/// A confidential and tamper-proof transport to other clusters.
pub trait Link {
    /// Passes `request` to [`MirrorService::serve`] on the node `to`, and returns its response or the cause of the failure.
    /// The caller drops the future after `timeout` at the latest.
    fn call(
        &self,
        to: Endpoint,
        request: Vec<u8>,
        timeout: Duration,
    ) -> LocalBoxFuture<'_, Result<Vec<u8>, String>>;
}
