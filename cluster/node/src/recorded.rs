//! The wait until the devices of a group's nodes have a copy of the control state.

use std::cell::Cell;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_state::{Group, NodeId, State};
use futures_lite::future::or;

/// How long a group waits for as many nodes as its writes need, before it makes do with one.
const QUORUM_TIME: Duration = Duration::from_millis(500);

/// How long a group waits for that one.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the live nodes that must record a change of `group`, and how many of them suffice.
pub(crate) fn recording_nodes(state: &State, group: &Group) -> (Vec<NodeId>, usize) {
    let mut nodes: Vec<_> =
        group.layout.stores.iter().filter(|it| !it.is_leaving()).map(|it| it.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.retain(|node| state.membership().incarnation_of(*node).is_some());
    let needed = nodes.len().min(group.policy.usual_min_replicas().into());
    (nodes, needed)
}

/// Waits until `needed` of `nodes` have recorded a change. `ask` waits for one node. It returns false if that node cannot
/// store a copy at all, and `None` if it does not answer.
///
/// # Errors
/// If none of the nodes answers.
pub(crate) async fn await_recorded(
    clock: &impl Clock,
    (nodes, needed): (Vec<NodeId>, usize),
    ask: impl AsyncFn(NodeId) -> Option<bool>,
) -> Result<(), String> {
    let count = Cell::new(0);
    let has_answer = Cell::new(false);
    let changed = WaitList::default();
    let ask = async |node| {
        let answer = ask(node).await;
        has_answer.set(has_answer.get() || answer.is_some());
        count.update(|count| count + usize::from(answer == Some(true)));
        changed.notify();
    };
    let asked = async { _ = join(nodes.into_iter().map(&ask)).await };
    let suffices = async {
        within(clock, QUORUM_TIME, changed.wait_until(|| count.get() >= needed)).await;
        within(clock, RECORD_TIMEOUT, changed.wait_until(|| count.get() > 0)).await;
    };
    or(asked, suffices).await;
    match has_answer.get() {
        true => Ok(()),
        false => Err("none of its nodes has stored the latest control state on a device yet".to_owned()),
    }
}
