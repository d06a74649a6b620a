//! The leader's task that repairs and balances the cluster.
//!
//! Once a second it runs the planner of the control state and submits its moves. It also decides which nodes may
//! vote. Apart from the times of outages, all that it remembers may be lost with the leadership: the work itself is in
//! the state.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_lite::FutureExt;

use super::HealingReport;
use super::concurrency::for_each;
use super::config::millis;
use super::message::Response;
use super::outages::{Outage, Outages};
use super::replica::Replica;
use super::startup::voter_profile;
use crate::machine::node_id;
use ashlar_api::Phase;
use ashlar_env::join::join;
use ashlar_env::{Env, Instant};
use ashlar_member::Profile;
use ashlar_state::{GroupId, Move, Name, NodeId, Observations, Observer, Reason, State};

/// Interval between two passes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of groups whose moves are being submitted. They share the queue of actions with the operators.
const SUBMISSIONS_MAX: usize = 128;

/// The delay after the first failed move of a group. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The upper limit of that delay.
const BACKOFF_MAX: Duration = Duration::from_secs(32);

/// Maximum number of groups whose failure is remembered.
const FAILURES_MAX: usize = 1024;

/// Moves that follow each other within this time count as one rebuild.
const LINGER: Duration = Duration::from_secs(3);

/// A period in which replicas move without a pause. The progress of healing is reported relative to its
/// start.
struct Activity {
    began: Instant,
    last_seen: Instant,
    started_bytes: u64,
    /// The bytes of each moving group that `started_bytes` includes.
    counted: BTreeMap<GroupId, u64>,
}

/// The last failed move of a group, and the delay before the group is planned again.
struct Failure {
    cause: String,
    delay: Duration,
    retry_at: Instant,
}

/// The memory of one term of leadership.
#[derive(Default)]
struct Term {
    number: u64,
    observer: Observer,
    lost_in_ms: BTreeMap<NodeId, u64>,
    is_balance_due: bool,
    activity: Option<Activity>,
    failures: BTreeMap<Name, Failure>,
}

pub(super) struct Healer<'a, E: Env> {
    replica: &'a Replica<E>,
    /// `None` unless this node is the leader.
    term: RefCell<Option<Term>>,
    outages: RefCell<Outages>,
    /// The groups whose moves are being submitted. `None` stands for the moves that concern no group.
    submitting: RefCell<BTreeSet<Option<Name>>>,
}

impl<'a, E: Env> Healer<'a, E> {
    pub fn new(replica: &'a Replica<E>) -> Self {
        let (term, outages, submitting) = Default::default();
        Self { replica, term, outages, submitting }
    }

    /// Runs the task. `ask_outages` asks another node for the result of its [`Healer::outages`].
    pub async fn run(&self, ask_outages: impl AsyncFn(NodeId) -> Result<Response, Reason>) -> Infallible {
        let (to_submitter, moves) = async_channel::bounded(SUBMISSIONS_MAX);
        // The four loops run concurrently, so that a slow commit or an unreachable voter does not delay the
        // passes.
        let plan = async {
            loop {
                self.next_pass().await;
                for planned in self.plan().await {
                    to_submitter.try_send(planned).expect("`submitting` bounds the queue");
                }
            }
        };
        let submit = async {
            for_each(async || moves.recv().await.ok(), |planned| self.submit_in_order(planned).boxed_local())
                .await;
            unreachable!("the sender outlives this future")
        };
        let voters = async {
            loop {
                self.next_pass().await;
                self.update_voters().await;
            }
        };
        let outages = async {
            loop {
                self.next_pass().await;
                self.compare_outages(&ask_outages).await;
            }
        };
        plan.or(submit).or(voters).or(outages).await
    }

    /// Returns this node's measurements of the current outages.
    pub fn outages(&self) -> Vec<(NodeId, Outage)> {
        self.outages.borrow().report(self.replica.env().now())
    }

    /// Learns from the other voters since when nodes have not been working.
    async fn compare_outages(&self, ask_outages: &impl AsyncFn(NodeId) -> Result<Response, Reason>) {
        if self.outages.borrow().is_empty() {
            return;
        }
        let mut voters: BTreeSet<_> = self.replica.member().members().voters().map(node_id).collect();
        if !voters.remove(&self.replica.id()) {
            return;
        }
        voters.retain(|node| self.replica.reachability(*node).is_ok());
        let compare = async |node: NodeId| {
            if let Ok(Response::Outages(report)) = ask_outages(node).await {
                self.outages.borrow_mut().adopt(&report, self.replica.env().now());
            }
        };
        join(voters.into_iter().map(compare)).await;
    }

    /// Returns `None` unless this node is the leader.
    pub fn report(&self) -> Option<HealingReport> {
        let term = self.term.borrow();
        let term = term.as_ref().filter(|term| Some(term.number) == self.leading_term())?;
        let state = self.replica.state();
        let now = self.replica.env().now();
        let voters: Vec<_> = self.replica.member().members().voters().map(node_id).collect();
        // Nothing depends on such a node any more: it is lost, does not vote, and has no data.
        let is_replaced = |node: &NodeId| {
            term.lost_in_ms[node] == 0
                && state.membership().incarnation_of(*node).is_none()
                && !voters.contains(node)
                && state.catalog().stored_group_count(*node) + state.catalog().usage_of(*node).volumes == 0
        };
        Some(HealingReport {
            lost_in_ms: term.lost_in_ms.clone(),
            replaced: term.lost_in_ms.keys().copied().filter(is_replaced).collect(),
            started_bytes: term.activity.as_ref().map_or(0, |activity| activity.started_bytes),
            elapsed_ms: term.activity.as_ref().map(|activity| millis(now.since(activity.began))),
            is_balance_due: term.is_balance_due,
            failures: term.failures.iter().map(|(group, it)| (group.clone(), it.cause.clone())).collect(),
        })
    }

    async fn next_pass(&self) {
        // A single node has nothing to decide, and should not wake up while it is idle.
        let handle = self.replica.handle();
        handle.wait_for(|| (!handle.is_alone()).then_some(())).await;
        self.replica.sleep(INTERVAL).await;
    }

    fn leading_term(&self) -> Option<u64> {
        let member = self.replica.member();
        let status = member.status();
        (status.leader == Some(member.id())).then_some(status.term)
    }

    /// Observes the cluster, and returns the moves to submit now, by group.
    async fn plan(&self) -> Vec<Vec<Move>> {
        let state = self.replica.state();
        let term = self.leading_term();
        let Some(seen) = self.observe(&state) else { return Vec::new() };
        let settings = self.replica.handle().healing_config().planner_settings();
        // A submission that ends during the pass is missing from `state`, so the pass may plan the same move
        // again. The groups that are being submitted now are therefore skipped afterwards.
        let earlier = self.submitting.borrow().clone();
        // The pass runs on another thread. In a large cluster it takes longer than a lease, which this
        // reactor must keep renewing.
        let moves = self.replica.member().compute(move || state.plan(&seen, &settings)).await;
        // If the leadership has changed meanwhile, another node may already have planned other moves.
        let moves = moves.ok().filter(|_| self.leading_term() == term).unwrap_or_default();
        let mut submitting = self.submitting.borrow_mut();
        let may_submit = |moves: &&[Move]| {
            let group = &moves[0].group;
            !earlier.contains(group) && submitting.len() < SUBMISSIONS_MAX && submitting.insert(group.clone())
        };
        moves.chunk_by(|one, next| one.group == next.group).filter(may_submit).map(Vec::from).collect()
    }

    /// Records `state`. Returns the observations for the planner, if this node may plan.
    fn observe(&self, state: &State) -> Option<Observations> {
        let env = self.replica.env();
        let now = env.now();
        let mut outages = self.outages.borrow_mut();
        // Followers time the outages too, so that a new leader does not restart the grace periods.
        outages.observe(state, &self.replica.member().members(), now);
        let mut term = self.term.borrow_mut();
        let leading = self.leading_term();
        term.take_if(|term| Some(term.number) != leading);
        let number = leading?;
        let term = term.get_or_insert_with(|| Term { number, ..Term::default() });

        let mut seen = term.observer.observe(state, millis(now.since(Instant(0))), env.wall_ms());
        outages.correct(&mut seen, now);
        let reachable = self.replica.reachable_nodes();
        // A node that has just failed keeps its incarnation until its lease expires, and must get no work.
        seen.excluded.extend(state.membership().nodes().keys().filter(|node| !reachable.contains(node)));
        term.lost_in_ms = self.lost_in_ms(state, &seen);
        let config = self.replica.handle().healing_config();
        let settled_ms = config.planner_settings().settle_ms + millis(LINGER);
        // A node that has just started gets no work yet, so the absence of moves does not show a balanced
        // cluster.
        term.is_balance_due = config.rebalance && seen.up_ms.values().any(|up_ms| *up_ms < settled_ms);
        term.track_activity(state, now);
        // A failure is remembered beyond its delay, so that the delay doubles if the next attempt fails too.
        term.failures.retain(|_, failure| now < failure.retry_at.plus(BACKOFF_MAX));
        if self.replica.handle().phase() != Phase::Ready {
            return None;
        }

        let failed = term.failures.iter().filter(|(_, failure)| now < failure.retry_at);
        seen.postponed.extend(failed.map(|(group, _)| group.clone()));
        Some(seen)
    }

    /// Returns, for each node that is down, the time until both its grace period and its maintenance have
    /// ended.
    fn lost_in_ms(&self, state: &State, seen: &Observations) -> BTreeMap<NodeId, u64> {
        let Some(grace) = self.replica.handle().healing_config().grace else { return BTreeMap::new() };
        let down = seen.down_ms.iter().filter_map(|(node, down_ms)| {
            let maintenance = state.membership().nodes().get(node)?.maintenance_until_ms;
            let maintenance_ms = maintenance.map_or(0, |until_ms| until_ms.saturating_sub(seen.now_ms));
            Some((*node, millis(grace).saturating_sub(*down_ms).max(maintenance_ms)))
        });
        down.collect()
    }

    /// Submits the moves of one group, up to the first that fails.
    async fn submit_in_order(&self, moves: Vec<Move>) {
        let group = moves[0].group.clone();
        for planned in moves {
            if !self.submit(planned).await {
                break;
            }
        }
        self.submitting.borrow_mut().remove(&group);
    }

    /// Returns true if the move was applied, and this node still leads.
    async fn submit(&self, Move { action, cause, group, bytes, reason, .. }: Move) -> bool {
        tracing::info!(cause = cause.as_str(), bytes, "{}: {reason}", action.describe());
        let handle = self.replica.handle();
        let result = handle.submit(action).await;
        let mut term = self.term.borrow_mut();
        let is_applied = result.is_ok();
        let Some(group) = group else { return is_applied };
        handle.metrics().count_move(cause.as_str(), result.as_ref().err().map(|error| error.kind));
        let Some(term) = term.as_mut() else { return false };
        let previous = term.failures.remove(&group);
        if let Err(error) = result
            && term.failures.len() < FAILURES_MAX
        {
            let delay = previous.map_or(BACKOFF_MIN, |failure| BACKOFF_MAX.min(failure.delay * 2));
            let retry_at = self.replica.env().now().plus(delay);
            term.failures.insert(group, Failure { cause: error.cause, delay, retry_at });
        }
        is_applied
    }

    /// Copies the nodes' roles and labels to the Raft membership, so that the choice of voters follows them even
    /// for a node that is down. Makes lost and draining nodes ineligible while others can take their place.
    async fn update_voters(&self) {
        if self.leading_term().is_none() {
            return;
        }
        let state = self.replica.state();
        let member = self.replica.member();
        let members = member.members();
        let mut wanted = Vec::new();
        let mut successors = 0;
        for (id, current) in members.iter() {
            let Some(node) = state.membership().nodes().get(&node_id(id)) else { continue };
            let profile = voter_profile(&node.profile);
            let is_up = state.membership().incarnation_of(node.node_id).is_some();
            let lost_in_ms =
                self.term.borrow().as_ref().and_then(|it| it.lost_in_ms.get(&node.node_id).copied());
            // After a restart of all voters, the time of the outage is unknown, and the earlier decision stands.
            let is_lost = !is_up && (lost_in_ms == Some(0) || !current.profile.eligible);
            successors += usize::from(profile.eligible && is_up && !node.draining && !current.leaving);
            wanted.push((id, current, node, profile, is_lost || node.draining));
        }
        // With fewer than 3 other candidates, retiring a voter would leave the control state on a single
        // voter. 2 working voters of 3 are safer. A cluster that has a single voter needs only one successor.
        let may_retire = successors >= if members.voters().count() >= 3 { 3 } else { 1 };
        for (id, current, node, profile, is_retiring) in wanted {
            let profile = Profile { eligible: profile.eligible && !(is_retiring && may_retire), ..profile };
            if profile != current.profile
                && let Err(error) = member.set_profile(id, profile).await
            {
                tracing::debug!(node = %node.name, %error, "cannot update the node's eligibility as a voter");
            }
        }
    }
}

impl Term {
    /// Starts, continues or ends the current [`Activity`], and adds the bytes of new moves to it.
    fn track_activity(&mut self, state: &State, now: Instant) {
        let mut moving = state.catalog().moving_groups().map(|(_, group)| group).peekable();
        if moving.peek().is_none() {
            self.activity.take_if(|activity| now.since(activity.last_seen) > LINGER);
            return self.activity.iter_mut().for_each(|activity| activity.counted.clear());
        }
        let new = || Activity { began: now, last_seen: now, started_bytes: 0, counted: BTreeMap::new() };
        let activity = self.activity.get_or_insert_with(new);
        let before = std::mem::take(&mut activity.counted);
        for group in moving {
            // `rebuild_bytes` falls as the data is copied. Only a rise above its highest value is new work.
            let counted = before.get(&group.id).copied().unwrap_or(0);
            let added = group.usage.rebuild_bytes.saturating_sub(counted);
            activity.started_bytes = activity.started_bytes.saturating_add(added);
            activity.counted.insert(group.id, counted + added);
        }
        activity.last_seen = now;
    }
}
