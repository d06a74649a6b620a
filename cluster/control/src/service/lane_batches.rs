//! Commits the updates of a node's lanes in batches, so that the rate of log entries does not grow with the number of lanes.
//!
//! Every node applies every entry. Hosts wait for most kinds of update, so those are proposed as soon as a proposal may
//! start. The commits of checkpoints are far more frequent, and in a large cluster they wait briefly for each other.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_lite::future::or;

use super::handle::{OUTCOME_UNKNOWN, stopping};
use super::replica::Replica;
use ashlar_env::join::join;
use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};
use ashlar_state::{ApiError, ApiErrorKind, Change, Event, LANE_REPORTS_MAX, LaneReport, LaneUpdate, State};

/// Maximum number of batches that a node has in flight. With only one, every update would wait for an unrelated commit.
const PROPOSALS_MAX: usize = 4;

/// A batch ends once its lane records have this many runs. A run takes at most 150 bytes, and a record has at most 1024
/// runs, so a batch stays far below the limit of 1 MiB for a log entry.
const BATCH_RUNS_MAX: usize = 1024;

/// The number of nodes up to which a checkpoint never waits.
const UNPACED_NODES: usize = 8;
/// How much each further node adds to the interval between two batches of checkpoints. All nodes together thus propose
/// about 2000 such batches per second.
const INTERVAL_PER_NODE: Duration = Duration::from_micros(500);
/// The longest such interval. A lane that closes waits for its checkpoint, and so do its hosts.
const INTERVAL_MAX: Duration = Duration::from_millis(50);

/// How long a switch waits for the proof that this node is not cut off. Its lane then repeats the commit.
const PROOF_TIMEOUT: Duration = Duration::from_secs(5);

/// The state after the batch, and the events of one update.
type Committed = Result<(Arc<State>, Vec<Event>), ApiError>;

/// An update that has not been proposed yet.
struct Waiting {
    report: LaneReport,
    is_checkpoint: bool,
    reply: oneshot::Sender<Committed>,
}

/// The updates that wait, oldest first.
#[derive(Default)]
struct Queue {
    updates: VecDeque<Waiting>,
    /// The earliest time for the next batch that has only checkpoints.
    checkpoints_due: Instant,
}

impl Queue {
    /// Returns the time from which the next batch may be proposed, or `None` if no update waits.
    fn due(&self) -> Option<Instant> {
        let due = |update: &Waiting| if update.is_checkpoint { self.checkpoints_due } else { Instant(0) };
        self.updates.iter().map(due).min()
    }

    /// Removes the next batch, if that is due at `now` in a cluster of `nodes`.
    fn take(&mut self, now: Instant, nodes: usize) -> Option<Vec<Waiting>> {
        self.due().filter(|due| *due <= now)?;
        let mut batch = Vec::new();
        let mut runs = 0;
        while batch.len() < LANE_REPORTS_MAX
            && runs < BATCH_RUNS_MAX
            && let Some(update) = self.updates.pop_front()
        {
            if let LaneUpdate::Commit { record } = &update.report.update {
                runs += record.runs.len();
            }
            batch.push(update);
        }
        // The rest of a backlog follows at once, because waiting would not make its batch any fuller.
        if self.updates.is_empty() && batch.iter().any(|update| update.is_checkpoint) {
            let paced_nodes = u32::try_from(nodes.saturating_sub(UNPACED_NODES)).unwrap_or(u32::MAX);
            self.checkpoints_due = now.plus(INTERVAL_PER_NODE.saturating_mul(paced_nodes).min(INTERVAL_MAX));
        }
        Some(batch)
    }
}

/// Collects the updates of this node's lanes, and proposes them.
pub(super) struct LaneBatches<'a, E: Env> {
    replica: &'a Replica<E>,
    queue: RefCell<Queue>,
    arrived: WaitList,
}

impl<'a, E: Env> LaneBatches<'a, E> {
    pub fn new(replica: &'a Replica<E>) -> Self {
        Self { replica, queue: RefCell::default(), arrived: WaitList::default() }
    }

    /// Commits `report`. Errors name `request`. Concurrent updates may be applied in any order, and dropping the future does
    /// not cancel the update.
    pub async fn commit(&self, report: LaneReport, request: &str) -> Committed {
        if self.replica.timeout(PROOF_TIMEOUT, self.await_permission(&report)).await.is_none() {
            let cause = "full-size packets of this node do not reach a majority of the voters";
            return Err(ApiError::new(ApiErrorKind::Unavailable, request, cause)
                .impact("the log stays on its replicas, so that another node can take the group over")
                .hint("check the links and the MTU of this node"));
        }
        let is_checkpoint = is_checkpoint(&self.replica.state(), &report);
        let (reply, answer) = oneshot::channel();
        self.queue.borrow_mut().updates.push_back(Waiting { report, is_checkpoint, reply });
        self.arrived.notify();
        match answer.await {
            Ok(committed) => committed.map_err(|error| ApiError { request: request.to_owned(), ..error }),
            Err(_) => Err(stopping().into_error(request).outcome_unknown(OUTCOME_UNKNOWN)),
        }
    }

    /// Holds back a switch that would keep other nodes from taking its lane over, until full-size packets have reached a majority
    /// of the voters.
    ///
    /// Suppose that nodes A and B lose their large packets to C and D, and are about to resign. Small commits still pass, so
    /// the owner A could move the log from A, B and C to A and B. C could then not open the group. The switch also proceeds once A has
    /// decided against a resignation, as it does if all links lose their large packets.
    async fn await_permission(&self, report: &LaneReport) {
        let LaneReport { group: lane, lane: index, epoch, update: LaneUpdate::Commit { record } } = report
        else {
            return;
        };
        let harmless = self.replica.handle().wait_for_state(|state| {
            // The state refuses the commit of an earlier epoch.
            let is_current =
                state.catalog().group_of_lane(*lane).is_some_and(|(_, group)| group.epoch == *epoch);
            let stays = self.replica.handle().fitness().has_no_successor;
            (!is_current || stays || !state.placer().outdates_successors(*lane, *index, record)).then_some(())
        });
        or(harmless, self.replica.member().await_full_size_quorum()).await;
    }

    /// Proposes the batches. Never returns.
    pub async fn run(&self) -> Infallible {
        join([(); PROPOSALS_MAX].map(|()| self.propose_in_turn())).await.swap_remove(0)
    }

    async fn propose_in_turn(&self) -> Infallible {
        loop {
            let batch = self.next_batch().await;
            let (reports, replies): (_, Vec<_>) = batch.into_iter().map(|it| (it.report, it.reply)).unzip();
            let result =
                self.replica.propose(Change::UpdateLanes { reports }, "").await.map_err(ApiError::from);
            for (position, reply) in replies.into_iter().enumerate() {
                // The update stands even if its submitter is gone.
                let _ = reply.send(match &result {
                    Ok(applied) => {
                        applied.parts[position].clone().map(|events| (applied.state.clone(), events))
                    }
                    Err(error) => Err(error.clone()),
                });
            }
        }
    }

    async fn next_batch(&self) -> Vec<Waiting> {
        let env = self.replica.env();
        let due = || self.queue.borrow().due();
        loop {
            let nodes = self.replica.state().membership().nodes().len();
            if let Some(batch) = self.queue.borrow_mut().take(env.now(), nodes) {
                return batch;
            }
            let known = due();
            let changed = self.arrived.wait_until(|| due() != known);
            match known {
                Some(time) => or(changed, env.sleep_until(time)).await,
                None => changed.await,
            }
        }
    }
}

/// Returns true if `report` only replaces the checkpoint of a lane in `state`, and leaves the end of its log as it is.
fn is_checkpoint(state: &State, report: &LaneReport) -> bool {
    let LaneUpdate::Commit { record } = &report.update else { return false };
    state.lanes().record(report.group, report.lane).is_some_and(|committed| {
        let last_run = |runs: &[ashlar_state::LaneRun]| runs.last().map(|run| (run.epoch, run.first));
        committed.root.is_some()
            && committed.root != record.root
            && last_run(&committed.runs) == last_run(&record.runs)
    })
}

#[cfg(test)]
mod tests {
    use ashlar_state::GroupId;

    use super::*;

    fn push(queue: &mut Queue, is_checkpoint: bool) {
        let report = LaneReport { group: GroupId(1), lane: 0, epoch: 1, update: LaneUpdate::Written };
        queue.updates.push_back(Waiting { report, is_checkpoint, reply: oneshot::channel().0 });
    }

    #[test]
    fn checkpoints_share_a_batch_in_a_large_cluster() {
        // One checkpoint per millisecond, for a second.
        let batches = |nodes| {
            let mut queue = Queue::default();
            let has_batch = |ms: &u64| {
                push(&mut queue, true);
                queue.take(Instant(ms * 1_000_000), nodes).is_some()
            };
            (0..1000).filter(has_batch).count()
        };
        assert_eq!([3, 28, 108, 1000].map(batches), [1000, 100, 20, 20]);
    }

    #[test]
    fn an_update_that_hosts_wait_for_takes_the_waiting_checkpoints_along() {
        let mut queue = Queue::default();
        let sizes = [true, true, true, false].map(|is_checkpoint| {
            push(&mut queue, is_checkpoint);
            queue.take(Instant(0), 100).map(|batch| batch.len())
        });
        assert_eq!(sizes, [Some(1), None, None, Some(3)]);
    }
}
