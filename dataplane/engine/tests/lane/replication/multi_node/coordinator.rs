//! A stand-in for the cluster's control state. It answers late, fails before or after it has applied a
//! request, and cannot be reached from some nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{Epoch, LaneId, SegmentId};
use ashlar_engine::log::{CheckpointMin, Commit, CommitError, Coordinator, Decision, LocalCoordinator};
use ashlar_engine::segment::Sites;
use ashlar_env::{Clock, Rng};
use ashlar_sim::SimEnv;

/// The longest delay of a request or a response, without and with faults.
const DELAY_MAX: Duration = Duration::from_millis(2);
const LATE_DELAY_MAX: Duration = Duration::from_millis(200);

/// The state that all nodes share. Nodes are identified by their index.
pub struct ControlState {
    pub commits: LocalCoordinator,
    /// The only node that is issued epochs.
    pub owner: Cell<usize>,
    /// The nodes that cannot reach the control state.
    pub cut_off: RefCell<BTreeSet<usize>>,
    /// While true, some requests are late or fail.
    pub is_faulty: Cell<bool>,
    /// While true, commits of checkpoints fail.
    pub refuses_checkpoints: Cell<bool>,
    /// The segment numbers reserved for each epoch.
    pub reserved: RefCell<Vec<(Epoch, Range<u64>)>>,
    pub sites: Cell<Option<Sites>>,
}

impl ControlState {
    pub fn new() -> Self {
        Self {
            commits: LocalCoordinator::default(),
            owner: Cell::new(0),
            cut_off: RefCell::default(),
            is_faulty: Cell::new(false),
            refuses_checkpoints: Cell::new(false),
            reserved: RefCell::default(),
            sites: Cell::new(None),
        }
    }
}

/// One node's access to the control state.
#[derive(Clone)]
pub struct Client {
    pub env: SimEnv,
    pub node: usize,
    pub state: Rc<ControlState>,
    pub key: Option<XtsKey>,
}

impl Client {
    /// Simulates the delivery of a request or a response.
    async fn deliver(&self) -> Result<(), CommitError> {
        let (env, state) = (&self.env, &self.state);
        let fault = |one_in| state.is_faulty.get() && env.random_below(one_in) == 0;
        let is_lost = state.cut_off.borrow().contains(&self.node) || fault(12);
        let delay_max = if is_lost || fault(4) { LATE_DELAY_MAX } else { DELAY_MAX };
        env.sleep_until(env.now().plus(Duration::from_nanos(env.random_below(delay_max.as_nanos() as u64))))
            .await;
        if is_lost { Err(CommitError("the control state did not answer".into())) } else { Ok(()) }
    }

    fn request<T: 'static>(&self, apply: impl FnOnce(&Rc<ControlState>) -> Commit<T> + 'static) -> Commit<T> {
        let client = self.clone();
        Box::pin(async move {
            client.deliver().await?;
            let result = apply(&client.state).await;
            client.deliver().await.and(result)
        })
    }
}

fn refuse<T: 'static>(why: &str) -> Commit<T> {
    Box::pin(std::future::ready(Err(CommitError(why.into()))))
}

impl Coordinator for Client {
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        let node = self.node;
        self.request(move |state| match state.owner.get() == node {
            true => state.commits.issue_epoch(lane, above),
            false => refuse("another node owns the lane"),
        })
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.request(move |state| {
            let state = Rc::clone(state);
            Box::pin(async move {
                let range = state.commits.reserve_segments(lane, epoch, first).await?;
                state.reserved.borrow_mut().push((epoch, range.clone()));
                Ok(range)
            })
        })
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        self.state.commits.newest_epoch(lane).filter(|_| !self.state.cut_off.borrow().contains(&self.node))
    }

    fn commit_seal(&self, decision: Decision) -> Commit<()> {
        self.request(move |state| state.commits.commit_seal(decision))
    }

    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision> {
        self.state.commits.decision(lane, segment)
    }

    fn commit_checkpoint(&self, checkpoint: CheckpointMin) -> Commit<()> {
        self.request(move |state| match state.refuses_checkpoints.get() {
            true => refuse("the control state is full"),
            false => state.commits.commit_checkpoint(checkpoint),
        })
    }

    fn checkpoint(&self, lane: LaneId) -> Option<CheckpointMin> {
        self.state.commits.checkpoint(lane)
    }

    fn sites(&self, _: LaneId) -> Option<Sites> {
        self.state.sites.get()
    }

    fn data_key(&self, _: LaneId) -> Result<Option<XtsKey>, String> {
        Ok(self.key.clone())
    }
}
