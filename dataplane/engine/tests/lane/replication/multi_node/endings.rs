//! Checks invariants 6 to 8 of `docs/design/log.md` at the end of each randomized simulation.
//!
//! Each check destroys something that the others need, so a seed has one of three endings. The auditor supplies the committed
//! lists, and the ledgers of the hosts tell whether the data is complete.

use std::collections::BTreeSet;

use ashlar_env::timeout::with_deadline;

use super::auditor::NodesOfList;
use super::*;

/// The time within which writes must resume. It covers a timeout of the lost nodes, the retry of their successors, and a takeover.
const RESUME_TIME_MAX: Duration = Duration::from_secs(20);

/// The longest time between two faults of an ending. The writers of [`Cluster::work`] take about twice as long.
const FAULT_INTERVAL_MAX: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug)]
pub enum Ending {
    /// Invariant 6: all nodes lose power, and as many nodes are destroyed as the weakest list can lose.
    LoseNodes,
    /// Invariant 7: all nodes lose power, and the coordinator loses the lane record or gets an older one.
    LoseRecord,
    /// Invariant 8: blank nodes replace as many as possible, while each segment retains one, and each stripe k.
    ReplaceNodes,
}

/// The stores of a lane.
pub struct Members {
    /// The nodes that have a store.
    pub nodes: Vec<usize>,
    /// The number of replicas.
    pub replicas: usize,
}

impl Members {
    /// Returns one store on each of the first `count` nodes.
    pub fn first(count: usize) -> Self {
        Self { nodes: (0..count).collect(), replicas: count }
    }

    /// Returns the stores that `planner` has now.
    pub fn of(planner: &Planner) -> Self {
        Self { nodes: planner.nodes(), replicas: planner.layout().replicas() }
    }
}

impl Cluster {
    /// Ends a seed with a random ending. All nodes must be up, and the hosts idle.
    pub async fn end_seed(&mut self, lane: SimLane, members: &Members) {
        let endings = [Ending::LoseNodes, Ending::LoseRecord, Ending::ReplaceNodes];
        self.end_with(endings[self.env.random_below(3) as usize], lane, members).await;
    }

    pub async fn end_with(&mut self, ending: Ending, lane: SimLane, members: &Members) {
        self.mark(&format!("ending: {ending:?}"));
        match ending {
            Ending::LoseNodes => self.lose_nodes(lane, members).await,
            Ending::LoseRecord => self.lose_record(lane, members).await,
            Ending::ReplaceNodes => self.replace_nodes(lane, members).await,
        }
    }

    fn auditor(&self) -> &Auditor {
        &self.control_state.auditor
    }

    fn one_in(&self, count: u64) -> bool {
        self.env.random_below(count) == 0
    }

    fn shuffled(&self, nodes: &[usize]) -> Vec<usize> {
        let mut nodes = nodes.to_vec();
        nodes.sort_by_cached_key(|_| self.env.random_below(u64::MAX));
        nodes
    }

    /// Returns `lists` without the nodes that are no `members`.
    fn restrict(mut lists: Vec<NodesOfList>, members: &Members) -> Vec<NodesOfList> {
        lists.iter_mut().for_each(|list| list.nodes.retain(|at| members.nodes.contains(at)));
        lists
    }

    /// Cuts the power of all nodes during writes, and often during a switch, a checkpoint or a commit.
    async fn cut_power(&self, lane: SimLane) {
        self.tolerate(true);
        self.control_state.is_faulty.set(self.one_in(3));
        let _interrupted = self.work(&lane);
        self.pause(FAULT_INTERVAL_MAX).await;
        if self.one_in(2) {
            let peer = self.random_node_except(Some(self.owner));
            self.world.control.crash(self.nodes[peer], Crash::Process);
        }
        if self.one_in(2) {
            self.world.control.spawn_on(
                self.world.node,
                0,
                |_| async move { drop(lane.reclaim_space().await) },
            );
        }
        self.pause(FAULT_INTERVAL_MAX).await;
        for node in self.nodes.iter().filter(|node| self.world.control.is_up(**node)) {
            self.world.control.crash(*node, Crash::Power);
        }
        self.control_state.end_faults();
        self.reset_ledgers();
        self.tolerate(false);
    }

    /// Starts the nodes that are down, except for the `absent` ones, and waits until the owner has reached them.
    async fn start_nodes(&mut self, absent: &[usize]) {
        let is_up = |at: &usize| self.world.control.is_up(self.nodes[*at]);
        let present: Vec<_> = (0..self.nodes.len()).filter(|at| !absent.contains(at)).collect();
        let is_owner_up = is_up(&self.owner);
        present.iter().filter(|at| !is_up(at)).for_each(|at| self.restart(*at));
        if !is_owner_up {
            self.set_owner(self.shuffled(&present)[0]);
        }
        self.notice_crashes().await;
    }

    async fn lose_nodes(&mut self, lane: SimLane, members: &Members) {
        self.cut_power(lane).await;
        let lists = Self::restrict(self.auditor().nodes_of_lists(), members);
        let can_lose = lists.iter().map(|list| list.nodes.len().checked_sub(list.needed));
        let Some(count) = can_lose.min().expect("the root is in a list") else {
            return self.auditor().fail(6, "a list has too few intact chunks");
        };
        let lost = &self.shuffled(&members.nodes)[..count];
        self.mark(&format!("ending: {count} nodes were destroyed"));
        // A blank node answers, and claims to have nothing. The lane needs such nodes if too few others remain.
        let is_replaced = members.replicas < count + self.auditor().minimum.get() || self.one_in(2);
        for at in lost.iter().filter(|_| is_replaced) {
            self.replace_node(*at).await;
        }
        self.start_nodes(if is_replaced { &[] } else { lost }).await;
        match self.open_now().await {
            Ok(lane) => self.audit(&lane).await,
            Err(error) => self.auditor().fail(6, format!("the lane does not open without {lost:?}: {error}")),
        }
    }

    async fn lose_record(&mut self, lane: SimLane, members: &Members) {
        self.cut_power(lane).await;
        let mut history = self.auditor().history.borrow().clone();
        // The most recent records are the likeliest to pass for the current one.
        let age = self.env.random_below(if self.one_in(2) { 2 } else { history.len() as u64 }) as usize;
        history.truncate(history.len() - age);
        let copy = history.pop().filter(|_| !self.one_in(3));
        self.control_state.recover(copy, self.auditor().minimum.get());

        let count = self.env.random_below(members.nodes.len() as u64) as usize;
        let absent = &self.shuffled(&members.nodes)[..count];
        self.start_nodes(absent).await;
        let mut opened = self.open_now().await;
        if count > 0 {
            if let Ok(lane) = &opened {
                self.mark("ending: a recovery did without a node");
                // Only an absent node may have an older segment.
                self.tolerate(true);
                for host in &self.hosts {
                    host.read_all(lane).await;
                }
                self.tolerate(false);
            }
            self.start_nodes(&[]).await;
            match &opened {
                Ok(lane) => lane.refresh_replicas().await,
                Err(_) => opened = self.open_now().await,
            }
        }
        match opened {
            Ok(lane) => self.audit(&lane).await,
            Err(error) => self.auditor().fail(7, format!("the recovery refuses with all nodes: {error}")),
        }
    }

    async fn replace_nodes(&mut self, lane: SimLane, members: &Members) {
        self.tolerate(true);
        let busy = self.work(&lane);
        self.pause(FAULT_INTERVAL_MAX).await;
        // A commit may be in flight, so its lists must retain their nodes too.
        let lists = [self.auditor().nodes_of_lists(), self.auditor().nodes_of_new_segments()].concat();
        let lists = Self::restrict(lists, members);
        let mut lost = BTreeSet::new();
        for at in self.shuffled(&members.nodes) {
            lost.insert(at);
            if lists.iter().any(|list| list.nodes.difference(&lost).count() < list.needed) {
                lost.remove(&at);
            }
        }
        self.mark(&format!("ending: {} nodes were replaced", lost.len()));
        lost.iter().for_each(|at| self.crash(*at));
        let mut lane = (!lost.contains(&self.owner)).then_some(lane);
        if lane.is_none() {
            busy.set(0);
            self.reset_ledgers();
        }
        self.pause(FAULT_DURATION_MAX).await;
        for at in &lost {
            self.replace_node(*at).await;
        }
        if lane.is_none() {
            self.set_owner(self.random_node_except(None));
        }

        let deadline = self.env.sleep_until(self.env.now().plus(RESUME_TIME_MAX));
        let Some(lane) = with_deadline(deadline, self.resume_writes(lane.take(), &busy)).await else {
            return self.auditor().fail(8, format!("writes do not resume after the replacement of {lost:?}"));
        };
        // That write may have fitted into the open segment. The next segment can need a blank node, to which the owner
        // connects only after its old connection has timed out.
        self.notice_crashes().await;
        self.tolerate(false);
        self.wait_idle(&self.work(&lane)).await;
        self.audit(&lane).await;
    }

    /// Returns the lane once it has acknowledged a write. Opens the lane again if it has failed, as a node does.
    async fn resume_writes(&self, mut lane: Option<SimLane>, busy: &Cell<u32>) -> SimLane {
        let host = &self.hosts[1];
        self.wait_idle(busy).await;
        loop {
            if lane.as_ref().is_none_or(|lane| lane.failure().is_some()) {
                lane = self.open_now().await.ok();
            }
            if let Some(lane) = &lane {
                let errors = host.errors.get();
                host.write(lane, 0, 0, 1, 0..0).await;
                if host.errors.get() == errors {
                    return lane.clone();
                }
            }
            self.sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the first failure of one of the `checks` during `ending`, after a short history on 3 nodes, if the lane has the
/// `planted` bug. Passes over the seeds in which the bug trips another check first.
fn first_failure(ending: Ending, planted: Planted, checks: &[&str]) -> Failure {
    let run = |seed, planted| {
        let configure = |config: &mut Setup| {
            as_on_a_node(config);
            config.log.planted = planted;
        };
        simulate(
            seed,
            Profile::fault_free(),
            &mut Marks::default(),
            configure,
            move |mut cluster| async move {
                let lane = cluster.create().await;
                cluster.wait_idle(&cluster.work(&lane)).await;
                cluster.end_with(ending, lane, &Members::first(3)).await;
            },
        )
    };
    let mut failures = (0..30).filter_map(|seed| Some((seed, run(seed, planted).err()?)));
    let found = failures.find(|(_, failure)| checks.contains(&&*failure.check));
    let (seed, failure) = found.expect("the planted bug is detected");
    println!("seed {seed} detects the bug: {}", failure.message);
    run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    failure
}

#[test]
fn blank_node_that_ends_the_log_is_detected() {
    let planted = Planted { absent_chunk_is_end: true, ..Planted::default() };
    first_failure(Ending::LoseNodes, planted, &["invariant 6", "lane"]);
}

#[test]
fn root_without_a_marker_is_detected() {
    let planted = Planted { checkpoint_without_marker: true, ..Planted::default() };
    first_failure(Ending::LoseRecord, planted, &["invariant 7", "lane"]);
}

#[test]
fn writer_that_ignores_new_stores_is_detected() {
    let planted = Planted { switch_within_old_run: true, ..Planted::default() };
    assert_violates(&first_failure(Ending::ReplaceNodes, planted, &["invariant 8"]), 8, "do not resume");
}
