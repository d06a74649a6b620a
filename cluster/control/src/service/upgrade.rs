//! Rolling upgrades: raises the cluster version once every member supports the next one.
//!
//! The version of the peer protocol equals the cluster version, so the transport keeps older nodes out from then on.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::replica::Replica;
use ashlar_env::Env;
use ashlar_state::{Action, ApiError, ApiErrorKind, CLUSTER_VERSIONS, State};

/// The interval between attempts, and at which a follower checks whether it has become the leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Fails if a node that supports `versions` cannot be a member of the cluster of `state`.
pub(super) fn check_version(state: &State, versions: &RangeInclusive<u16>) -> Result<(), ApiError> {
    let version = state.membership().cluster_version();
    let min = versions.start();
    let max = versions.end();
    if state.membership().cluster().is_none() || versions.contains(&version) {
        return Ok(());
    }
    let cause = format!("the cluster has version {version}, but this node supports versions {min} to {max}");
    let hint = match version > *max {
        true => "upgrade the node, or raise cluster.max_version in its configuration",
        false => "first upgrade all nodes to a release that supports both versions",
    };
    // The same kind as the refusal by a peer, which can come first.
    Err(ApiError::new(ApiErrorKind::Failed, "start the node", cause).hint(hint))
}

/// Raises the cluster version whenever that is possible and this node is the leader.
pub(super) async fn raise_version<E: Env>(replica: &Replica<E>) -> Infallible {
    let next_version = |state: &State| {
        let next =
            Some(state.membership().cluster_version() + 1).filter(|next| CLUSTER_VERSIONS.contains(next))?;
        (state.membership().cluster().is_some()
            && state.membership().nodes_without_version(next).next().is_none())
        .then_some(next)
    };
    loop {
        let to = replica.handle().wait_for_state(|state| next_version(state)).await;
        if replica.member().status().leader == Some(replica.member().id()) {
            let action = Action::RaiseClusterVersion { to };
            let request = action.describe();
            match replica.propose(replica.submission(action, None), &request).await {
                Ok(_) => tracing::info!(version = to, "raised the cluster version"),
                Err(error) => tracing::debug!(?error, "cannot raise the cluster version"),
            }
        }
        replica.sleep(RETRY_INTERVAL).await;
    }
}
