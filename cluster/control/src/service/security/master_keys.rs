//! Wrapping the secrets of actions, and the task that reports this node's master keys and drives rotations.
//!
//! The task persists nothing. Any node that has the keys continues a rotation from the state.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::time::Duration;

use futures_lite::FutureExt;

use crate::service::replica::Replica;
use crate::service::{Applied, ControlHandle};
use ashlar_env::Env;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, DataKey, KeyAction, KeyId, NodeId, REWRAPS_MAX, Reason, SecretHolder,
    State,
};

/// The pause after a pass, and its upper limit while a rotation cannot finish.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

impl ControlHandle {
    /// Makes `to`, or else the newest key of the nodes' sources, the master key. The secrets are rewrapped in the
    /// background, while [`MasterKeys::is_rewrapping`](ashlar_state::MasterKeys::is_rewrapping).
    ///
    /// # Errors
    /// Without `force`, if a node that needs the key lacks it.
    pub async fn rotate_master_key(&self, to: Option<KeyId>, force: bool) -> Result<Applied, ApiError> {
        let state = self.state();
        let request = "rotate the master key";
        let from = state.master_keys().current();
        let newest = state.newest_master_key().filter(|key| !state.master_keys().used().contains(key));
        let to = to.or(newest).ok_or_else(|| {
            ApiError::new(ApiErrorKind::Conflict, request, "no node has reported a new key").hint(
                "append one to the key source of each node, and wait until `ashlar master-key status` lists it",
            )
        })?;
        self.submit(Action::MasterKey(KeyAction::Rotate { from, to, force })).await
    }
}

/// Returns `action` with a data key if it needs one, and with its secrets wrapped by this node's master key.
pub(in crate::service) async fn wrap<E: Env>(
    replica: &Replica<E>,
    mut action: Action,
) -> Result<Action, Reason> {
    let state = replica.state();
    let keys = replica.handle().keys();
    let env = replica.env();
    let Some(key) = state.master_keys().current() else { return Ok(action) };
    if let Action::CreateVolume(new) = action.without_session_mut() {
        let mut bytes = [0; 32];
        bytes.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&env.random_u64().to_le_bytes()));
        new.data_key = Some(DataKey::new(bytes).into());
    } else if !action.wrapping_keys().is_empty() {
        state.check_plain(&action, keys, env.wall_ms())?;
        // After a failure, the state refuses the action.
        let _ = rewrap(replica, &action.compared_holders(), key).await;
    }
    action.wrap_secrets(keys, key)?;
    Ok(action)
}

/// Commits `step` unless it changes nothing.
async fn commit<E: Env>(replica: &Replica<E>, step: KeyAction) -> Result<(), ApiError> {
    let action = Action::MasterKey(step);
    let request = action.describe();
    let change = replica.submission(action, None);
    if !replica.preview(&change)?.1.is_empty() {
        replica.propose(change, &request).await?;
    }
    Ok(())
}

/// Rewraps those of `holders` whose present key this node has.
async fn rewrap<E: Env>(replica: &Replica<E>, holders: &[SecretHolder], to: KeyId) -> Result<(), ApiError> {
    let state = replica.state();
    let keys = replica.handle().keys();
    let batch = holders.iter().filter_map(|holder| state.prepare_rewrap(holder, keys, to).ok()).collect();
    commit(replica, KeyAction::Rewrap(batch)).await
}

/// Records this node's keys, and gives the cluster its first master key once every node that needs it has it.
pub(in crate::service) async fn report_keys<E: Env>(replica: &Replica<E>) -> Result<(), ApiError> {
    let state = replica.state();
    let keys = replica.handle().keys();
    keys.forget_unused(&state.master_keys().used());
    let report = keys.report();
    let first = report.listed.last().copied().filter(|_| state.master_keys().current().is_none());
    if state.master_keys().keys_of(replica.id()).cloned().unwrap_or_default() != report {
        commit(replica, KeyAction::Report(report)).await?;
    }
    let Some(to) = first else { return Ok(()) };
    match commit(replica, KeyAction::Rotate { from: None, to, force: false }).await {
        Err(error) if error.kind == ApiErrorKind::Conflict => Ok(()),
        result => result,
    }
}

/// Returns the node that rewraps: a live one with the `current` key and the most earlier ones.
fn rewrapping_node(state: &State, current: KeyId) -> Option<NodeId> {
    let used = state.master_keys().used();
    let is_live =
        |node: NodeId| node == state.local_node() || state.membership().incarnation_of(node).is_some();
    let count =
        |node: NodeId| used.iter().filter(|key| state.master_keys().has_key(node, Some(**key))).count();
    let nodes = state.membership().nodes().keys().copied();
    nodes
        .filter(|node| is_live(*node) && state.master_keys().has_key(*node, Some(current)))
        .min_by_key(|node| Reverse(count(*node)))
}

/// Does the work that is due. Returns false if this node has a rotation that it could not finish.
async fn pass<E: Env>(replica: &Replica<E>) -> Result<bool, ApiError> {
    report_keys(replica).await?;
    let state = replica.state();
    let is_due = |key: &KeyId| {
        state.master_keys().is_rewrapping() && rewrapping_node(&state, *key) == Some(replica.id())
    };
    let Some(current) = state.master_keys().current().filter(is_due) else { return Ok(true) };
    let mut holders = state.secret_holders();
    holders.retain(|(_, key)| *key != Some(current) && state.master_keys().has_key(replica.id(), *key));
    let holders: Vec<_> = holders.into_iter().map(|(holder, _)| holder).collect();
    for batch in holders.chunks(REWRAPS_MAX) {
        rewrap(replica, batch, current).await?;
        // An outdated batch commits nothing, and must not keep the reactor from renewing the lease.
        futures_lite::future::yield_now().await;
    }
    commit(replica, KeyAction::Finish).await?;
    Ok(!replica.state().master_keys().is_rewrapping())
}

/// Keeps the state's record of this node's keys up to date, and does this node's part of rotations.
pub(in crate::service) async fn manage_master_keys<E: Env>(replica: &Replica<E>) -> Infallible {
    let handle = replica.handle();
    let keys = replica.handle().keys();
    let relay = async {
        loop {
            let seen = keys.generation();
            handle.notify();
            keys.changed(seen).await;
        }
    };
    let work = async {
        let version = || (keys.generation(), replica.state().applied());
        let has_keys =
            || keys.generation() > 0 || replica.state().master_keys().keys_of(replica.id()).is_some();
        let mut done = None;
        let mut pause = PAUSE_MIN;
        loop {
            let seen =
                handle.wait_for(|| Some(version()).filter(|now| has_keys() && done != Some(*now))).await;
            let result = pass(replica).await;
            if let Err(error) = &result {
                tracing::debug!("cannot {}, will retry: {}", error.request, error.cause);
            }
            done = result.is_ok().then_some(seen);
            pause = if matches!(result, Ok(false)) { PAUSE_MAX.min(2 * pause) } else { PAUSE_MIN };
            replica.sleep(pause).await;
        }
    };
    relay.or(work).await
}
