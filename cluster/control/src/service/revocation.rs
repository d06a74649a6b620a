//! Confirms that a revocation of access has taken effect on every gateway.
//!
//! A gateway without an incarnation reaches neither log-structured volumes nor other nodes, and applies the log before it
//! gets the next one. It needs no lease for its pass-through, memory and null volumes, so it must confirm a change of those.

use std::collections::BTreeSet;
use std::time::Duration;

use super::message::Request;
use super::peer::Peers;
use super::reconciler::RETRY_INTERVAL;
use super::replica::Replica;
use ashlar_env::Env;
use ashlar_state::{Action, ApiError, ApiErrorKind, NodeId, NvmeSecurityAction, ShareStep, State, Target};

/// How long a gateway may take to confirm a revocation or to lose its incarnation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// An action that may take access away from a host.
pub(super) struct Revocation {
    /// The owners of the affected volumes that are served without a lease.
    bound_nodes: BTreeSet<NodeId>,
}

impl Revocation {
    /// Returns `None` if `action` revokes nothing. `state` is current, and does not have the action yet.
    pub fn of(state: &State, action: &Action) -> Option<Self> {
        let volumes_of = |target: &Target| target.namespaces.values().copied().collect::<Vec<_>>();
        let volumes: Vec<_> = match action {
            Action::DetachVolume { volume, .. } | Action::Share { volume, step: ShareStep::Deny, .. } => {
                state.catalog().volume(volume).map(|it| it.id).into_iter().collect()
            }
            // The attachment of a snapshot is log-structured.
            Action::DetachSnapshot { .. } => Vec::new(),
            Action::DeleteGroup { group, force: true } => {
                state.catalog().volumes_of(group).map(|it| it.id).collect()
            }
            Action::DeleteTarget { target, .. }
            | Action::DenyHost { target, .. }
            | Action::SetAnyHost { target, any_host: false } => {
                state.exports().targets().get(target).map(volumes_of).unwrap_or_default()
            }
            Action::SetChap { host, .. } | Action::SetHostNames { host, .. } => {
                state.exports().targets_allowing(host).flat_map(volumes_of).collect()
            }
            Action::NvmeSecurity { step } => {
                state.exports().targets_affected_by(step).into_iter().flat_map(volumes_of).collect()
            }
            // No allow list names the host, but its key opens the targets that admit any host over TLS.
            Action::DeleteHost { host }
                if state.exports().hosts().get(host).is_some_and(|it| it.tls.is_some()) =>
            {
                let step = NvmeSecurityAction::ClearTls(host.clone());
                return Self::of(state, &Action::NvmeSecurity { step });
            }
            _ => return None,
        };
        let groups =
            volumes.iter().map(|id| &state.catalog().groups()[&state.catalog().volumes()[id].group()]);
        Some(Self { bound_nodes: groups.filter(|it| !it.has_lanes()).map(|it| it.owner).collect() })
    }

    /// Waits until no other gateway can admit a host by an earlier state than this node's.
    ///
    /// # Errors
    /// Names the gateways for which that is not known.
    pub async fn confirm<E: Env>(
        &self,
        replica: &Replica<E>,
        peers: &Peers<'_, E>,
        request: &str,
    ) -> Result<(), ApiError> {
        let deadline = replica.env().now().plus(CONFIRMATION_TIMEOUT);
        let mut pending: Vec<_> = replica.state().membership().gateways().map(|node| node.node_id).collect();
        pending.retain(|node| *node != replica.id());
        let may_serve = |node: &NodeId| {
            self.bound_nodes.contains(node) || replica.state().membership().incarnation_of(*node).is_some()
        };
        loop {
            // The change is applied here, so a gateway that gets an incarnation later has it too.
            pending.retain(may_serve);
            let answers = peers.ask_all(pending, Request::Reconcile).await;
            let failed = answers.into_iter().filter(|(_, answer)| answer.is_err());
            pending = failed.map(|(node, _)| node).filter(may_serve).collect();
            if pending.is_empty() {
                return Ok(());
            }
            if replica.env().now() >= deadline {
                return Err(unconfirmed(&replica.state(), &pending, request));
            }
            replica.sleep(RETRY_INTERVAL).await;
        }
    }
}

fn unconfirmed(state: &State, nodes: &[NodeId], request: &str) -> ApiError {
    let names: Vec<_> = nodes.iter().map(|node| state.membership().node_name(*node)).collect();
    let cause = format!("these nodes have not confirmed the change: {}", names.join(", "));
    ApiError::new(ApiErrorKind::Unavailable, request, cause)
        .partial("the change was committed, but those nodes may still admit hosts as before")
        .hint("reconnect or stop those nodes; a node applies the change when it reaches the cluster again")
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{name, new_host, run};
    use ashlar_state::{NvmeKey, NvmeKeyChange, TlsSecret};

    use super::*;

    #[test]
    fn removing_a_host_with_a_tls_key_is_a_revocation() {
        let (mut state, remove) = (State::default(), Action::DeleteHost { host: name("h") });
        run(&mut state, [Action::CreateHost(new_host("h"))]);
        assert!(Revocation::of(&state, &remove).is_none());
        let tls = Some(TlsSecret::from_random(&[1; 32]).into());
        let change = NvmeKeyChange { tls, ..NvmeKeyChange::default() };
        let step = NvmeSecurityAction::SetKeys(name("h"), change.into());
        run(&mut state, [Action::NvmeSecurity { step }]);
        assert!(Revocation::of(&state, &remove).is_some());
    }
}
