//! A stand-in for the cluster's control state. It answers late, fails before or after it has applied a
//! request, receives duplicates of commits late, and cannot be reached from some nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{Epoch, LaneId, SegmentId, StoreSet};
use ashlar_engine::layout::Layout;
use ashlar_engine::log::{
    Commit, CommitError, Coordinator, Doubt, LaneRecord, LocalCoordinator, SpareAnswer, SpareRequest,
};
use ashlar_engine::protocol::BoxedFuture;
use ashlar_engine::segment::{Cut, Sites};
use ashlar_env::{Clock, Rng};
use ashlar_sim::SimEnv;

use super::auditor::Auditor;
use super::planner::Planner;

/// The longest delay of a request or a response, without and with faults.
const DELAY_MAX: Duration = Duration::from_millis(2);
const LATE_DELAY_MAX: Duration = Duration::from_millis(200);

/// The state that all nodes share. Nodes are identified by their index.
pub struct ControlState {
    pub commits: LocalCoordinator,
    pub auditor: Rc<Auditor>,
    /// The only node that is issued epochs.
    pub owner: Cell<usize>,
    /// The nodes that cannot reach the control state.
    pub cut_off: RefCell<BTreeSet<usize>>,
    /// While true, some requests are late, repeated or fail.
    pub is_faulty: Cell<bool>,
    /// While true, commits of a new root fail.
    pub refuses_checkpoints: Cell<bool>,
    /// While true, commits of lane records take effect, but report a failure.
    pub loses_responses: Cell<bool>,
    /// Set by a recovery of the control state, until a takeover ends it.
    doubt: Cell<Option<Doubt>>,
    /// The record that the control state has during that doubt.
    outdated: RefCell<Option<LaneRecord>>,
    /// The segment numbers reserved for each epoch.
    pub reserved: RefCell<Vec<(Epoch, Range<u64>)>>,
    pub sites: RefCell<Option<Sites>>,
    pub planner: Planner,
    /// The nodes on which a lane can get a spare, in this order.
    pub spare_nodes: RefCell<Vec<usize>>,
    /// The last cut, and the stores that must be compared with it.
    pub cut: Cell<Option<(Cut, StoreSet)>>,
    /// The duplicates of commits that are still on their way. They outlive their senders.
    duplicates: RefCell<Vec<(LaneId, LaneRecord)>>,
}

impl ControlState {
    pub fn new(auditor: Rc<Auditor>) -> Self {
        Self {
            auditor,
            commits: LocalCoordinator::default(),
            owner: Cell::new(0),
            cut_off: RefCell::default(),
            is_faulty: Cell::new(false),
            refuses_checkpoints: Cell::new(false),
            loses_responses: Cell::new(false),
            doubt: Cell::new(None),
            outdated: RefCell::default(),
            reserved: RefCell::default(),
            sites: RefCell::default(),
            planner: Planner::new(),
            spare_nodes: RefCell::default(),
            cut: Cell::new(None),
            duplicates: RefCell::default(),
        }
    }

    /// Ends the faults of requests, and loses the duplicates that are on their way.
    pub fn end_faults(&self) {
        self.is_faulty.set(false);
        self.duplicates.take();
    }

    /// Recovers the control state from a copy that has `record`, and a policy with `min_replicas`.
    pub fn recover(&self, record: Option<LaneRecord>, min_replicas: usize) {
        self.doubt.set(Some(Doubt::Outdated { min_replicas, lost: StoreSet::EMPTY }));
        self.outdated.replace(record);
    }

    /// Removes the spares for good, as the forced removal of their nodes does after a [recovery](Self::recover).
    pub fn abandon_spares(&self) {
        let Some(Doubt::Outdated { min_replicas, .. }) = self.doubt.get() else {
            panic!("there is no doubt")
        };
        let lost = self.planner.layout().spares();
        lost.iter().for_each(|number| self.planner.remove(number));
        self.doubt.set(Some(Doubt::Outdated { min_replicas, lost }));
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        let root = self.commits.record(lane).and_then(|known| known.root);
        if self.refuses_checkpoints.get() && record.root != root {
            return refuse("the control state is full");
        }
        let (commits, auditor) = (self.commits.clone(), Rc::clone(&self.auditor));
        let loses_response = self.loses_responses.get();
        Box::pin(async move {
            commits.commit(lane, record).await?;
            auditor.check_commit(commits.record(lane).expect("it was committed"));
            if loses_response { refuse("the response was lost").await } else { Ok(()) }
        })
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

    /// Delivers some of the duplicates, whose originals may have been applied, overtaken or lost.
    async fn deliver_duplicates(&self) {
        let arrived: Vec<_> =
            self.state.duplicates.borrow_mut().extract_if(.., |_| self.env.random_below(6) == 0).collect();
        for (lane, record) in arrived {
            // Nobody waits for the response.
            let _ = self.state.commit(lane, record).await;
        }
    }

    fn request<T: 'static>(&self, apply: impl FnOnce(&Rc<ControlState>) -> Commit<T> + 'static) -> Commit<T> {
        let client = self.clone();
        Box::pin(async move {
            client.deliver().await?;
            client.deliver_duplicates().await;
            let result = apply(&client.state).await;
            client.deliver_duplicates().await;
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

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        if self.state.is_faulty.get() && self.env.random_below(2) == 0 {
            self.state.duplicates.borrow_mut().push((lane, record.clone()));
        }
        self.request(move |state| state.commit(lane, record))
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        match self.state.doubt.get() {
            Some(_) => self.state.outdated.borrow().clone(),
            None => self.state.commits.record(lane),
        }
    }

    fn doubt(&self, _: LaneId) -> Option<Doubt> {
        self.state.doubt.get()
    }

    fn end_doubt(&self, lane: LaneId, epoch: Epoch) -> Commit<()> {
        self.request(move |state| {
            state.doubt.set(None);
            state.commits.end_doubt(lane, epoch)
        })
    }

    fn commit_cut(&self, _: LaneId, cut: Cut, unseen: StoreSet, _: StoreSet) -> Commit<()> {
        self.state.cut.set(Some((cut, unseen)));
        Box::pin(std::future::ready(Ok(())))
    }

    fn sites(&self, _: LaneId) -> Option<Sites> {
        self.state.sites.borrow().clone()
    }

    fn layout_version(&self, _: LaneId) -> u64 {
        self.state.planner.version()
    }

    fn layout(&self, _: LaneId) -> Commit<Layout> {
        let node = self.node;
        self.request(move |state| match state.owner.get() == node {
            true => Box::pin(std::future::ready(Ok(state.planner.layout()))),
            false => refuse("another node owns the lane"),
        })
    }

    fn request_spare(&self, _: LaneId, request: SpareRequest) -> BoxedFuture<SpareAnswer> {
        let used = request.working.with(request.failed).with(request.full);
        let is_unused = |node: &usize| self.state.planner.stores_on(*node).and(used).is_empty();
        let Some(node) = self.state.spare_nodes.borrow().iter().copied().find(is_unused) else {
            return Box::pin(std::future::ready(SpareAnswer::Unavailable));
        };
        let committed = self.request(move |state| {
            state.planner.join(node);
            Box::pin(std::future::ready(Ok(())))
        });
        Box::pin(async move { committed.await.map_or(SpareAnswer::Later, |()| SpareAnswer::Granted) })
    }

    fn data_key(&self, _: LaneId) -> Result<Option<XtsKey>, String> {
        Ok(self.key.clone())
    }
}
