//! Carries a [`Request`] to the node that must answer it, and answers those for this node.
//!
//! A call is a [`Call`] in JSON. A reply is a ticket of 8 bytes, followed by a page of the JSON of the
//! result. If the ticket is not 0, [`Call::NextPage`] fetches more.
//!
//! Block data is not encoded. It follows the JSON of a call directly, and replaces that of a result after
//! [`DATA_MARK`].
//!
//! The result of a [`Call::Relay`] has an entry for each node: a byte that is 1 if the node has replied, a length of 4 bytes,
//! and then the node's result or the reason for its silence. The voter thus passes the results on without decoding them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_lite::FutureExt;
use futures_lite::future::zip;
use serde::{Deserialize, Serialize};

use super::healer::Healer;
use super::message::{Request, Response, Transfer, unexpected_response};
use super::ownership::as_clause;
use super::protection::transfer::{self, TRANSFER_BYTES_MAX};
use super::replica::{REACHABILITY_DELAY, Replica, unreachable};
use super::security::certificates;
use super::security::master_keys::wrap;
use super::startup::random_uuid;
use super::{CommittedSteps, ControlHandle, DataPlane, Live, LiveStorage, devices};
use crate::machine::{member_id, node_id};
use ashlar_api::Phase;
use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_state::{ApiError, ApiErrorKind, NODES_MAX, NodeId, Reason};

/// Maximum size of a request that a voter passes on. A node sends a larger one by itself.
const RELAYED_BYTES_MAX: usize = 64 << 10;

/// Timeout for a data plane's report, after which a response is built without it.
const LIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command waits for the devices to record it.
const RECORD_TIMEOUT: Duration = Duration::from_millis(500);
/// Extra time that a caller waits, so that it receives the remote node's own timeout error.
const NETWORK_MARGIN: Duration = Duration::from_millis(400);
/// Size of a page of a reply, in bytes. Block data and its mark fit in one.
const PAGE_BYTES: usize = TRANSFER_BYTES_MAX + 1;
/// The first byte of a result that consists of block data. No JSON starts with it.
const DATA_MARK: u8 = 0;
/// Maximum size of a reply, in bytes.
const REPLY_BYTES_MAX: usize = 512 << 20;
/// Maximum number of replies with pages that have not been fetched. A further one evicts the oldest.
const PAGED_REPLIES_MAX: usize = 16;

impl Request {
    /// Returns true if the request fails while a data reactor hangs, instead of waiting for it.
    fn ends_with_hang(&self) -> bool {
        // The others need no reactor, report the hang, or could still take effect.
        matches!(
            self,
            Self::Reconcile
                | Self::PoolSpace { .. }
                | Self::AwaitGroup { .. }
                | Self::SurveyDevice { .. }
                | Self::Diff(_)
                | Self::SnapshotSpace { .. }
        )
    }

    /// Returns the time limit on a remote node.
    fn timeout(&self) -> Duration {
        match self {
            Request::Reconcile
            | Request::Probe
            | Request::IsFit
            | Request::Outages
            | Request::FullestPool
            | Request::LoadSeries(_)
            | Request::PoolSpace { .. }
            | Request::Record { .. }
            | Request::Certify { .. }
            | Request::Live(_) => LIVE_TIMEOUT,
            // These may wait for a checkpoint of several TiB.
            Request::PersistSnapshot { .. } | Request::PrepareRestore { .. } => Duration::from_secs(15 * 60),
            _ => Duration::from_secs(28),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Call {
    Request {
        /// The callee first waits until its state has this [`State::applied`](ashlar_state::State::applied).
        applied: u64,
        request: Request,
    },
    /// Asks a voter to send a [`Call::Request`] to each of `nodes`.
    Relay {
        nodes: Vec<NodeId>,
        applied: u64,
        request: Request,
    },
    NextPage {
        ticket: u64,
    },
}

impl Call {
    fn data_mut(&mut self) -> Option<&mut Vec<u8>> {
        let Self::Request { request: Request::Transfer { transfer, .. }, .. } = self else { return None };
        let Transfer::Write(write) = transfer else { return None };
        Some(&mut write.data)
    }

    fn encode(mut self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(&self).expect("a call has no fallible values");
        if let Some(data) = self.data_mut() {
            bytes.append(data);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Self>();
        let mut call = values.next().ok_or("it is empty")?.map_err(|error| error.to_string())?;
        let rest = &bytes[values.byte_offset()..];
        match call.data_mut() {
            Some(data) => data.extend_from_slice(rest),
            None if rest.is_empty() => {}
            None => return Err("it has trailing bytes".to_owned()),
        }
        Ok(call)
    }
}

/// Decodes `bytes` as a call and as a reply, for fuzzing.
#[doc(hidden)]
pub fn decode_peer_message(bytes: &[u8]) {
    let _ = (Call::decode(bytes), decode_reply(bytes), decode_relayed(bytes));
}

/// Returns true if a voter passes `request` on to `nodes`. It makes a copy for each node, so the request must be small.
fn may_relay(nodes: &[NodeId], request: &Request) -> bool {
    let is_small = || serde_json::to_vec(request).is_ok_and(|bytes| bytes.len() <= RELAYED_BYTES_MAX);
    nodes.len() <= NODES_MAX
        && nodes.iter().collect::<BTreeSet<_>>().len() == nodes.len()
        && matches!(request, Request::Reconcile | Request::Live(_))
        && is_small()
}

/// The encoded result of a node, or the reason why that node has not replied.
type RawReply = Result<Vec<u8>, String>;

fn encode_relayed(replies: Vec<RawReply>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for reply in replies {
        bytes.push(reply.is_ok().into());
        let body = reply.unwrap_or_else(String::into_bytes);
        bytes.extend(u32::try_from(body.len()).expect("a reply has a limited size").to_le_bytes());
        bytes.extend(body);
    }
    bytes
}

fn decode_relayed(mut bytes: &[u8]) -> Option<Vec<RawReply>> {
    let mut replies = Vec::new();
    while let [has_replied, rest @ ..] = bytes {
        let (length, rest) = rest.split_first_chunk().filter(|_| replies.len() < NODES_MAX)?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        replies.push(if *has_replied == 1 {
            Ok(body.into())
        } else {
            Err(String::from_utf8_lossy(body).into())
        });
        bytes = rest;
    }
    Some(replies)
}

fn decode_reply(bytes: &[u8]) -> Result<Response, Reason> {
    if let [DATA_MARK, data @ ..] = bytes {
        return Ok(Response::Data(data.to_vec()));
    }
    let result: Result<Response, ApiError> =
        serde_json::from_slice(bytes).map_err(|_| unexpected_response())?;
    result.map_err(ApiError::into_reason)
}

/// The unsent pages of a reply.
struct PagedReply {
    caller: NodeId,
    bytes: Vec<u8>,
    offset: usize,
}

/// The client and the server of [`Request`]s.
pub(super) struct Peers<'a, E: Env> {
    replica: &'a Replica<E>,
    data_plane: &'a dyn DataPlane,
    healer: &'a Healer<'a, E>,
    paged: RefCell<BTreeMap<u64, PagedReply>>,
    last_ticket: Cell<u64>,
}

impl<'a, E: Env> Peers<'a, E> {
    pub fn new(replica: &'a Replica<E>, data_plane: &'a dyn DataPlane, healer: &'a Healer<'a, E>) -> Self {
        // A caller must not continue a reply of an earlier process.
        let last_ticket = Cell::new(replica.env().random_u64() >> 1);
        Self { replica, data_plane, healer, paged: RefCell::default(), last_ticket }
    }

    /// Returns the time in milliseconds since 1970 UTC.
    pub fn wall_ms(&self) -> u64 {
        self.replica.env().wall_ms()
    }

    /// Has `node`, which may be this one, answer `request`.
    pub async fn ask(&self, node: NodeId, request: Request) -> Result<Response, Reason> {
        self.ask_as(self.replica.handle(), node, request).await
    }

    /// Like [`Peers::ask`]. If `node` is this one, it submits actions through `control`.
    pub async fn ask_as(
        &self,
        control: &ControlHandle,
        node: NodeId,
        request: Request,
    ) -> Result<Response, Reason> {
        if node == self.replica.id() {
            return self.unless_hung(request.ends_with_hang(), self.execute(control, request)).await;
        }
        let is_report = matches!(request, Request::Live(_));
        let timeout = request.timeout();
        let call = Call::Request { applied: self.replica.state().applied(), request };
        self.interpret(node, is_report, self.call(node, call, timeout).await)
    }

    /// Has each of `nodes` answer `request`, which must be harmless to repeat.
    ///
    /// A voter passes the request on to the nodes to which this node has no standing connection. A command would otherwise
    /// connect its node to the whole cluster.
    pub async fn ask_all(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        request: Request,
    ) -> BTreeMap<NodeId, Result<Response, Reason>> {
        let is_unprobed = |node: &NodeId| self.replica.member().is_unprobed(member_id(*node));
        let (unprobed, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(is_unprobed);
        let ask_each =
            async |nodes: &[NodeId]| join(nodes.iter().map(|it| self.ask(*it, request.clone()))).await;
        let relayed = async {
            match self.ask_through_voter(&unprobed, &request).await {
                Some(answers) => answers,
                None => ask_each(&unprobed).await,
            }
        };
        let (relayed, direct) = zip(relayed, ask_each(&others)).await;
        unprobed.into_iter().zip(relayed).chain(others.into_iter().zip(direct)).collect()
    }

    /// Returns the answers of `nodes` in their order, or `None` if there are no `nodes` or the voter fails.
    async fn ask_through_voter(
        &self,
        nodes: &[NodeId],
        request: &Request,
    ) -> Option<Vec<Result<Response, Reason>>> {
        nodes.first().filter(|_| may_relay(nodes, request))?;
        let member = self.replica.member();
        let voters: Vec<_> = member.members().voters().filter(|voter| member.is_reachable(*voter)).collect();
        // Each connection carries only a few calls at a time, so the voters share the work.
        let voter = voters.get(self.replica.env().random_below(voters.len().max(1) as u64) as usize)?;
        let applied = self.replica.state().applied();
        let call = Call::Relay { nodes: nodes.to_vec(), applied, request: request.clone() };
        let bytes = self.call(node_id(*voter), call, request.timeout() + NETWORK_MARGIN).await.ok()?;
        let replies = decode_relayed(&bytes).filter(|replies| replies.len() == nodes.len())?;
        let is_report = matches!(request, Request::Live(_));
        Some(nodes.iter().zip(replies).map(|(node, reply)| self.interpret(*node, is_report, reply)).collect())
    }

    fn interpret(&self, node: NodeId, is_report: bool, reply: RawReply) -> Result<Response, Reason> {
        let reply = reply.map_err(|cause| {
            let state = self.replica.state();
            let mut reason = unreachable(&state, node, &cause);
            // Every object of the node repeats this cause. The node's own view has the transport's error.
            if is_report {
                reason.cause = format!("node {} is unreachable", state.membership().node_name(node));
            }
            reason
        });
        decode_reply(&reply?)
    }

    /// Sends `call` to another node, which answers within `timeout`. Fails early if that node becomes unreachable.
    async fn call(&self, node: NodeId, call: Call, timeout: Duration) -> RawReply {
        let lost = async {
            loop {
                self.replica.sleep(REACHABILITY_DELAY).await;
                self.replica.reachability(node)?;
            }
        };
        lost.or(self.fetch_pages(node, call, timeout)).await
    }

    /// Sends `call`, and returns all pages of the reply.
    async fn fetch_pages(&self, node: NodeId, mut call: Call, timeout: Duration) -> RawReply {
        let deadline = self.replica.env().now().plus(timeout + NETWORK_MARGIN);
        let mut reply = Vec::new();
        loop {
            let payload = call.encode();
            let page = self.replica.member().call(member_id(node), &payload, deadline).await;
            let page = page.map_err(|error| error.to_string())?;
            let (ticket, bytes) = page.split_first_chunk().ok_or("its reply is truncated")?;
            if reply.len() + bytes.len() > REPLY_BYTES_MAX {
                return Err("its reply is too large".to_owned());
            }
            reply.extend_from_slice(bytes);
            match u64::from_le_bytes(*ticket) {
                0 => return Ok(reply),
                ticket => call = Call::NextPage { ticket },
            }
        }
    }

    /// Answers a call of another node. An invalid call is dropped, which fails it.
    pub async fn serve(&self, incoming: ashlar_member::Request) {
        let caller = node_id(incoming.from());
        let reply = match Call::decode(&incoming.payload()) {
            Ok(Call::Request { applied, request }) => {
                let result = self.execute_for_peer(applied, request).await;
                let mut result = result.map_err(|reason| reason.into_error(""));
                if let Ok(Response::Live(live)) = &mut result {
                    live.remote_io = live.io.iter().map(|(id, counts)| (*id, counts.into())).collect();
                }
                let bytes = match &result {
                    Ok(Response::Data(data)) => [&[DATA_MARK][..], data.as_slice()].concat(),
                    _ => serde_json::to_vec(&result).expect("a response has no fallible values"),
                };
                Some(PagedReply { caller, bytes, offset: 0 })
            }
            Ok(Call::Relay { nodes, request, .. }) if !may_relay(&nodes, &request) => None,
            Ok(Call::Relay { nodes, applied, request }) => {
                let call = || Call::Request { applied, request: request.clone() };
                let replies = join(nodes.into_iter().map(|node| self.call(node, call(), request.timeout())));
                Some(PagedReply { caller, bytes: encode_relayed(replies.await), offset: 0 })
            }
            Ok(Call::NextPage { ticket }) => {
                self.paged.borrow_mut().remove(&ticket).filter(|reply| reply.caller == caller)
            }
            Err(error) => {
                tracing::debug!(node = caller.0, %error, "invalid request from another node");
                None
            }
        };
        if let Some(reply) = reply {
            incoming.reply(&self.next_page(reply));
        }
    }

    fn next_page(&self, mut reply: PagedReply) -> Vec<u8> {
        let end = reply.bytes.len().min(reply.offset + PAGE_BYTES);
        let has_more = end < reply.bytes.len();
        let ticket = if has_more { self.last_ticket.get() + 1 } else { 0 };
        let page = [&ticket.to_le_bytes(), &reply.bytes[reply.offset..end]].concat();
        if has_more {
            reply.offset = end;
            self.last_ticket.set(ticket);
            let mut paged = self.paged.borrow_mut();
            paged.insert(ticket, reply);
            if paged.len() > PAGED_REPLIES_MAX {
                paged.pop_first();
            }
        }
        page
    }

    async fn execute_for_peer(&self, applied: u64, request: Request) -> Result<Response, Reason> {
        let control = self.replica.handle();
        let timeout = request.timeout();
        let name = || control.state().membership().node_name(self.replica.id());
        // Storage that is not open would be reported as empty. A node stores chunks before it is ready.
        if control.phase() != Phase::Ready && !matches!(request, Request::Record { .. }) {
            let cause = format!("node {} is {}", name(), control.phase().as_str());
            return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the node is ready"));
        }
        let ends_with_hang = request.ends_with_hang();
        let executed = async {
            match request {
                Request::Reconcile => self.replica.reconciled(applied).await,
                _ => control.wait_for(|| (control.state().applied() >= applied).then_some(())).await,
            }
            self.execute(control, request).await
        };
        self.replica.timeout(timeout, self.unless_hung(ends_with_hang, executed)).await.unwrap_or_else(|| {
            let mut cause = format!("node {} did not answer within {} s", name(), timeout.as_secs());
            cause.extend(
                self.replica.store_finding().map(|finding| format!("; {}", as_clause(&finding.cause))),
            );
            Err(Reason::new(ApiErrorKind::Unavailable, cause))
        })
    }

    /// Runs `work`. If `ends_with_hang`, fails as soon as a data reactor hangs.
    async fn unless_hung(
        &self,
        ends_with_hang: bool,
        work: impl Future<Output = Result<Response, Reason>>,
    ) -> Result<Response, Reason> {
        let hung = async {
            if !ends_with_hang {
                std::future::pending::<()>().await;
            }
            Err(self.replica.handle().hung().await)
        };
        hung.or(work).await
    }

    async fn execute(&self, control: &ControlHandle, request: Request) -> Result<Response, Reason> {
        let storage = self.data_plane.storage();
        let problem = || {
            let error = self
                .replica
                .member()
                .status()
                .storage_error
                .map(|error| control.local_problem(&error.to_string()));
            error.or_else(|| {
                Some(Reason::new(ApiErrorKind::Unavailable, as_clause(&control.fitness().problem?.cause)))
            })
        };
        Ok(match request {
            Request::Reconcile => {
                self.replica.timeout(RECORD_TIMEOUT, storage.record_state()).await;
                Response::Done
            }
            Request::Record { revision } => Response::Recorded(storage.await_recorded(revision).await),
            Request::LoadSeries(query) => Response::LoadSeries(self.data_plane.load_series(query)),
            Request::PoolSpace { class, devices } => {
                Response::PoolSpace(storage.pool_space(class, devices).await)
            }
            Request::FullestPool => Response::PoolSpace(control.measured_fullest_pool()),
            Request::Outages => Response::Outages(self.healer.outages()),
            Request::Wrap(action) => Response::Wrapped(Box::new(wrap(self.replica, *action).await?)),
            Request::Probe => match problem() {
                Some(problem) => return Err(problem),
                None => Response::Done,
            },
            Request::IsFit => Response::IsFit(problem().is_none() && !control.ownership().is_shutting_down()),
            Request::Live(scope) => {
                let state = control.state();
                let owned = scope.clone().restricted_to(&state, self.replica.id());
                // A node with a hung reactor must still deliver its findings, or it would pass for down.
                let hung = async {
                    let unknown = [(self.replica.id(), control.hung().await.cause)].into();
                    let storage = LiveStorage { is_incomplete: true, ..LiveStorage::default() };
                    Live { unknown, storage, ..Live::default() }
                };
                let live =
                    self.replica.timeout(LIVE_TIMEOUT, hung.or(self.data_plane.live(&state, &owned))).await;
                let mut live = live.ok_or_else(|| {
                    let cause = format!("the data path did not answer within {} s", LIVE_TIMEOUT.as_secs());
                    Reason::new(ApiErrorKind::Unavailable, cause)
                })?;
                live.io.retain(|volume, _| scope.has_volume(*volume));
                live.findings.extend(control.metrics().credentials().findings());
                live.findings.extend(self.replica.store_finding());
                live.hung_stores.extend(self.replica.is_store_hung().then(|| self.replica.id()));
                control
                    .fitness()
                    .add_findings(&state.membership().node_name(self.replica.id()), &mut live.findings);
                live.healing = self.healer.report();
                Response::Live(Box::new(live))
            }
            Request::AwaitGroup { group, epoch } => {
                self.replica.await_group(storage, group, epoch).await.map(|()| Response::Done)?
            }
            Request::Certify { subject, lifetime } => {
                let chain = certificates::issue(control, &subject, lifetime, self.replica.env().wall_ms())?;
                Response::Chain(chain.into_iter().map(|certificate| certificate.0).collect())
            }
            Request::FileExists { path } => Response::FileExists(control.probe_file(path).await?),
            Request::Diff(query) => Response::Diff(storage.diff(query).await?),
            Request::Transfer { group, transfer } => {
                transfer::execute(self.replica, storage, group, transfer).await?
            }
            Request::SnapshotSpace { group, snapshots } => {
                Response::SnapshotSpace(storage.snapshot_space(group, snapshots).await)
            }
            Request::PersistSnapshot { group, snapshot } => {
                storage.persist_snapshot(group, snapshot).await.map(|()| Response::Done)?
            }
            Request::PrepareRestore { group, snapshot } => {
                storage.prepare_restore(group, snapshot).await.map(|()| Response::Done)?
            }
            Request::CheckResult { operation } => {
                Response::CheckResult(storage.check_result(operation).await)
            }
            Request::AddDevice { path, size_bytes, class, force } => {
                let id = random_uuid(self.replica.env());
                // The record of the caller's request may be on another node.
                let steps = CommittedSteps::default();
                let added = devices::add(
                    &control.recording(steps.clone()),
                    storage,
                    id,
                    path,
                    size_bytes,
                    class,
                    force,
                )
                .await;
                Response::Device(added.map(Some).map_err(|error| steps.amend(error)))
            }
            Request::SurveyDevice { device } => Response::DeviceSurvey(storage.survey_device(device).await?),
            Request::SurveyDisk { path } => {
                let (survey, contents) = storage.survey_disk(&path).await;
                Response::DiskSurvey(survey, contents)
            }
            Request::FailMissingDevice { device } => {
                let steps = CommittedSteps::default();
                let failed =
                    devices::fail_if_missing(&control.recording(steps.clone()), storage, device).await;
                Response::Device(failed.map_err(|error| steps.amend(error)))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_relays_only_some_requests_and_only_once_to_each_node() {
        let [one, other] = [NodeId(1), NodeId(2)];
        assert!(may_relay(&[one, other], &Request::Reconcile));
        assert!(!may_relay(&[one, other, one], &Request::Reconcile) && !may_relay(&[one], &Request::IsFit));
    }

    #[test]
    fn relayed_replies_keep_their_order_and_a_truncation_is_noticed() {
        let replies = vec![Ok(b"{}".to_vec()), Err("it has no lease".to_owned()), Ok(vec![DATA_MARK])];
        let bytes = encode_relayed(replies.clone());
        assert_eq!(decode_relayed(&bytes), Some(replies));
        assert_eq!(decode_relayed(&bytes[..bytes.len() - 1]), None);
    }

    #[test]
    fn the_schema_of_calls_and_replies_is_stable() {
        use ashlar_sim::schema::{assert_schema, schema_of};
        let schema = [schema_of::<Call>(), schema_of::<Result<Response, ApiError>>()].concat();
        assert_schema(&schema, include_str!("tests/calls.schema"));
    }
}
