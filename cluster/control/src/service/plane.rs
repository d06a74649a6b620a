//! The control task, which runs the parts of the control plane on the control reactor.

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_lite::FutureExt;
use futures_lite::future::zip;

use super::concurrency::{CONCURRENCY_MAX, for_each};
use super::dedup::maintain_block_stores;
use super::gather::gather;
use super::handle::{OUTCOME_UNKNOWN, Query, Queues};
use super::healer::Healer;
use super::lane_batches::LaneBatches;
use super::message::Request;
use super::peer::Peers;
use super::protection::scheduler::run_schedules;
use super::protection::temporaries::expire_temporaries;
use super::reassignment::finish_reassignments;
use super::reconciler::Reconciler;
use super::replica::{Replica, explain};
use super::security::certificates::{follow_rotations, renew_peer_certificate};
use super::security::join_tokens;
use super::security::master_keys::manage_master_keys;
use super::startup::{catch_up, start_member};
use super::submit::Submitter;
use super::upgrade::raise_version;
use super::{ControlHandle, ControlMetrics, DataPlane, Lifetime, NodeConfig, Startup};
use crate::machine::member_id;
use crate::state_copy::snapshot;
use crate::store::Store;
use ashlar_env::Env;
use ashlar_state::{Action, ApiError, ApiErrorKind, ErrorCode, NodeId, Reason, State};

/// Timeout for a removed node to leave, which includes the expiry of its lease.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The control task.
pub struct ControlPlane<E: Env> {
    replica: Replica<E>,
    queues: Queues,
    config: NodeConfig,
}

impl<E: Env> std::fmt::Debug for ControlPlane<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlPlane").finish_non_exhaustive()
    }
}

impl<E: Env> ControlPlane<E> {
    /// Loads the control state from `store` and starts this node's Raft member. Only joining needs a quorum,
    /// so the state may lag until [`ControlHandle::wait_until_current`] returns.
    ///
    /// # Errors
    ///
    /// Fails if the store is unusable or does not suit `startup`, the peer address cannot be bound, or the
    /// cluster refuses the node.
    pub async fn start(
        env: E,
        store: impl Into<Store>,
        mut config: NodeConfig,
        startup: Startup,
        metrics: ControlMetrics,
    ) -> Result<Self, ApiError> {
        config.member.transport.observer = Some(metrics.credentials().clone());
        let member = start_member(&env, store.into(), &config, startup).await?;
        let (handle, queues) = ControlHandle::new(metrics, config.healing, config.keys.clone());
        let control = handle.clone();
        member.set_ca_source(Box::new(move || control.cluster_ca().ok()));
        Ok(Self { replica: Replica::new(env, member, handle), queues, config })
    }

    /// Returns a handle to the task. Requests are queued until the task runs.
    pub fn handle(&self) -> ControlHandle {
        self.replica.handle().clone()
    }

    /// Returns the data reactors' share of the peer port, if the node has one.
    pub fn data_port(&self) -> Option<super::DataPort<E>> {
        self.replica.member().data_port()
    }

    /// Closes the store of a task that will not run.
    pub async fn close(self) {
        self.replica.member().stop().await;
    }

    /// Runs until `stop` completes and the queued actions are answered, and then closes the store.
    ///
    /// # Errors
    ///
    /// Ends early if the configuration cannot be recorded, or if the node must not continue: it was removed
    /// from the cluster, or its data directory is a copy of another node's. The process should exit.
    pub async fn run(
        self,
        data_plane: Rc<dyn DataPlane>,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ApiError> {
        let result = self.serve(&*data_plane, stop).await;
        self.replica.handle().set_ended(result.clone().err());
        self.close().await;
        result
    }

    async fn serve(
        &self,
        data_plane: &dyn DataPlane,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ApiError> {
        let Self { replica, queues, config } = self;
        let (to_reconciler, reports) = async_channel::bounded(CONCURRENCY_MAX);
        let healer = Healer::new(replica);
        let peers = Peers::new(replica, data_plane, &healer);
        let lanes = LaneBatches::new(replica);
        let submitter = Submitter::new(replica, &peers, &lanes, to_reconciler);
        let submit = |job| submitter.start(job).boxed_local();
        let actions = async {
            let close = async {
                stop.await;
                queues.jobs.close();
            };
            zip(close, for_each(async || queues.jobs.recv().await.ok(), submit)).await;
            // Closed last, because the data plane may wait for a save while it performs an action.
            queues.saves.close();
        };
        let submissions = async {
            zip(actions, for_each(async || queues.saves.recv().await.ok(), submit)).await;
            Ok(())
        };
        let reconciler = async {
            catch_up(replica, config, data_plane.storage()).await?;
            let reconciler = Reconciler::new(replica, data_plane, reports);
            replica.handle().set_current();
            match reconciler
                .run()
                .or(raise_version(replica))
                .or(manage_master_keys(replica))
                .or(renew_peer_certificate(replica, Lifetime(config.member.certificate_lifetime)))
                .or(follow_rotations(replica, Lifetime(config.member.certificate_lifetime)))
                .or(run_schedules(replica, data_plane.storage()))
                .or(maintain_block_stores(replica))
                .or(expire_temporaries(replica))
                .await {}
        };
        let services = async {
            let queries = for_each(
                async || queues.queries.recv().await.ok(),
                |query| self.answer(&peers, data_plane, query).boxed_local(),
            );
            let calls = for_each(
                async || Some(replica.member().next_request().await),
                |call| peers.serve(call).boxed_local(),
            );
            let healing = healer.run(async |node| peers.ask(node, Request::Outages).await);
            match zip(zip(queries, calls), healing).await.1 {}
        };
        let halted = async {
            let halt = replica.member().halted().await;
            Err(ApiError::new(ApiErrorKind::Failed, "continue as a member of the cluster", halt.to_string())
                .impact("the data on the devices is unchanged"))
        };
        let changes = async { match replica.publish_changes().await {} };
        let lease = async { match replica.publish_lease().await {} };
        // These also run during the startup, which waits for the groups of the node.
        let commits = async { match lanes.run().or(finish_reassignments(replica)).await {} };
        halted.or(changes).or(lease).or(submissions).or(commits).or(reconciler).or(services).await
    }

    async fn answer(&self, peers: &Peers<'_, E>, data_plane: &dyn DataPlane, query: Query) {
        let replica = &self.replica;
        match query {
            Query::ReadBarrier(reply) => {
                respond(reply, async { replica.read_barrier().await.map(drop) }).await
            }
            Query::Live { state, scope, reply } => respond(reply, gather(peers, &state, &scope)).await,
            Query::LocalLive { state, scope, reply } => respond(reply, data_plane.live(&state, &scope)).await,
            Query::Ask { control, node, request, reply } => {
                respond(reply, peers.ask_as(&control, node, request)).await;
            }
            Query::Status(reply) => respond(reply, async { replica.status() }).await,
            Query::RemoveNode { node, force, reply } => respond(reply, self.remove_node(node, force)).await,
            Query::StateSnapshot(reply) => {
                let (state, cursor) = replica.handle().state_with_cursor();
                respond(reply, async {
                    replica.member().compute(move || snapshot(&state, cursor)).await.ok()
                })
                .await;
            }
            Query::Backup(reply) => {
                let backup = async {
                    let bytes = replica.member().backup().await;
                    bytes.map(Vec::from).map_err(|error| explain(&error, "back up the control state"))
                };
                respond(reply, backup).await;
            }
            Query::JoinToken { control, valid_for, reusable, reply } => {
                respond(reply, join_tokens::create(replica, &control, valid_for, reusable)).await;
            }
        }
    }

    async fn remove_node(&self, node: NodeId, force: bool) -> Result<(), ApiError> {
        let replica = &self.replica;
        let request = format!("remove node {}", replica.state().membership().node_name(node));
        let state = replica.read_barrier().await.map_err(|reason| reason.into_error(&request))?;
        if state.history().is_recovering() {
            return Err(ApiError::new(ApiErrorKind::Conflict, request, "the cluster is being recovered")
                .hint("first end the recovery with `ashlar cluster resume`"));
        }
        let has_left =
            || replica.state().membership().nodes().get(&node).is_none_or(|node| node.removed).then_some(());
        let replace = async || replica.handle().submit(Action::ReplaceNode { node }).await.map(drop);
        if force && state.membership().nodes().get(&node).is_some_and(|node| node.removed && !node.abandoned)
        {
            return replace().await;
        }
        if has_left().is_some() {
            return Err(ApiError::new(ApiErrorKind::NotFound, request, "it is not a member of the cluster"));
        }
        if node == replica.id() {
            return Err(ApiError::new(ApiErrorKind::Conflict, request, "a node cannot remove itself")
                .hint("send the request to another node"));
        }
        if !force {
            check_is_empty(&state, node).map_err(|reason| reason.into_error(&request))?;
        }
        replica.member().remove(member_id(node)).await.map_err(|error| explain(&error, &request))?;
        replica.timeout(REMOVAL_TIMEOUT, replica.handle().wait_for(has_left)).await.ok_or_else(|| {
            ApiError::new(ApiErrorKind::Unavailable, request, "it has not left yet")
                .outcome_unknown(OUTCOME_UNKNOWN)
                .hint("the removal continues once a majority of the remaining voters is reachable; repeat the command then")
        })?;
        if force {
            replace()
                .await
                .map_err(|error| error.partial("the node was removed").hint("repeat the command"))?;
        }
        Ok(())
    }
}

/// Checks that `node` has no data. The error is [`ErrorCode::NodeNotDrained`] if a drain would change that.
fn check_is_empty(state: &State, node: NodeId) -> Result<(), Reason> {
    if let Some((name, _)) = state.immovable_groups(node).next() {
        return Err(Reason::new(
            ApiErrorKind::Conflict,
            format!("no other node has the data of group {name}"),
        )
        .hint("replicate or delete such groups first, or use --force if the node is lost for good"));
    }
    // The devices of a drained node are known to be empty, and leave with it.
    let is_drained = state.membership().nodes()[&node].draining;
    let devices = state.devices().of_node(node).filter(|device| device.is_open() && !is_drained).count();
    match state.catalog().stored_group_count(node) {
        0 if devices == 0 => Ok(()),
        replicas => {
            let cause = format!("it is not drained (replicas: {replicas}, devices: {devices})");
            Err(Reason::new(ErrorCode::NodeNotDrained, cause)
                .hint("drain it first, or use --force if it is lost for good"))
        }
    }
}

/// Sends the output of `work` to `reply`. Cancels `work` if the receiver is dropped.
async fn respond<T>(mut reply: oneshot::Sender<T>, work: impl Future<Output = T>) {
    let cancelled = async {
        reply.cancellation().await;
        None
    };
    if let Some(output) = cancelled.or(async { Some(work.await) }).await {
        let _ = reply.send(output);
    }
}
