//! Controller status for operators.

use std::sync::Arc;

use ashlar_env::clock::Instant;
use ashlar_env::reservation::HostId;

use super::ControllerShared;
use super::authentication::Authentications;
use super::controller::Controller;
use crate::view::{Fabric, Targets};

/// Status of one controller.
#[derive(Clone, Debug)]
pub struct ControllerReport {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The host's NQN.
    pub host_nqn: String,
    /// The host's identifier.
    pub host: HostId,
    /// Controller ID.
    pub cntlid: u16,
    /// Current session number.
    pub session: u64,
    /// The fabric of its queues.
    pub fabric: Fabric,
    /// True for a discovery controller.
    pub discovery: bool,
    /// True if the host has authenticated with DH-HMAC-CHAP.
    pub authenticated: bool,
    /// True if a queue has not yet proved the current host key, so that the end of the rotation would terminate
    /// the controller.
    pub uses_previous_key: bool,
    /// True if the queues use TLS.
    pub tls: bool,
    /// True if they use the previous TLS key, so that the end of the rotation would terminate the controller.
    pub uses_previous_tls_key: bool,
    /// Number of connected I/O queues.
    pub io_queues: u16,
    /// Effective keep-alive timeout in milliseconds; 0 if disabled.
    pub keep_alive_ms: u32,
    /// When the host connected.
    pub connected: Instant,
    /// Ready state and I/O counters.
    pub shared: Arc<ControllerShared>,
}

impl ControllerReport {
    pub(super) fn of(controller: &Controller, authentications: &Authentications, targets: &Targets) -> Self {
        Self {
            subsystem: controller.subsystem.clone(),
            host_nqn: controller.host_nqn.clone(),
            host: controller.host,
            cntlid: controller.cntlid,
            session: controller.session,
            fabric: controller.fabric,
            discovery: controller.discovery,
            authenticated: authentications.contains(controller.admin),
            uses_previous_key: targets.dhchap(&controller.host_nqn, &controller.subsystem).is_some_and(
                |settings| {
                    authentications.proven_keys(controller).flatten().any(|key| *key != settings.current.host)
                },
            ),
            tls: controller.tls.is_some(),
            uses_previous_tls_key: (controller.tls.as_ref()).is_some_and(|peer| {
                targets.tls_keys(&peer.host_nqn, &controller.subsystem).first() != Some(&peer.key)
            }),
            io_queues: controller.io.len() as u16,
            keep_alive_ms: controller.keep_alive_ms,
            connected: controller.connected,
            shared: Arc::clone(&controller.shared),
        }
    }
}
