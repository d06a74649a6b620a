//! The leader's task that completes the reassignment of a node's groups, which takes one log entry per slice.

use std::convert::Infallible;
use std::time::Duration;

use super::replica::Replica;
use ashlar_env::Env;
use ashlar_state::Change;

/// The interval between attempts, and at which a follower checks whether it has become the leader. Hosts are waiting.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes one slice after another while a reassignment is unfinished and this node is the leader.
pub(super) async fn finish_reassignments<E: Env>(replica: &Replica<E>) -> Infallible {
    let request = Change::ReassignGroups.describe();
    loop {
        replica
            .handle()
            .wait_for_state(|state| (!state.membership().reassignments().is_empty()).then_some(()))
            .await;
        let is_leader = replica.member().status().leader == Some(replica.member().id());
        if !is_leader || replica.propose(Change::ReassignGroups, &request).await.is_err() {
            replica.sleep(RETRY_INTERVAL).await;
        }
    }
}
