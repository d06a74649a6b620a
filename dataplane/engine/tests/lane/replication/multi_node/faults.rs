//! Faults and counters between the real client of the chunk protocol and its real transports.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{CopyError, Verification};
use ashlar_engine::ids::{ChunkId, Epoch, SegmentId};
use ashlar_engine::protocol::{
    BoxedFuture, Detail, GONE, GatherRequest, IoCompletion, IoOperation, IoReply, IoRequest, NoReply,
    PoolCompletion, PoolReply, PoolRequest, PullRequest, Reachability, Transport, one_shot,
};
use ashlar_env::disk::DiskError;
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::conformance::sleep;
use ashlar_sim::{NodeId, SimEnv};

use super::auditor::Auditor;

/// The deadline of a request to another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The faults and counters of all links.
#[derive(Default)]
pub struct Wire {
    /// The epoch that first tried to create each segment.
    pub creators: RefCell<BTreeMap<SegmentId, Epoch>>,
    /// The longest delay of a fence request.
    pub fence_delay_max: Cell<Duration>,
    /// While set, fence requests are held back. It counts them.
    pub held_fences: Cell<Option<u32>>,
    /// While set, announcements of repairs get no answer. It counts them.
    pub lost_announcements: Cell<Option<u32>>,
    /// The number of reads so far, and the reads, by that count, that find their store unreachable.
    pub reads: Cell<u32>,
    pub lost_reads: RefCell<Range<u32>>,
    /// The reads of the first node from the second get no answer.
    pub unanswered_reads: Cell<Option<(NodeId, NodeId)>>,
    /// The number of reads from another node's store so far.
    pub remote_reads: Cell<u32>,
    /// The bytes that each node has asked for in its reads from each node.
    pub read_bytes: RefCell<BTreeMap<(NodeId, NodeId), u64>>,
    /// The bytes that were sent to each node in appends, or that it was asked to pull.
    pub appended: RefCell<BTreeMap<NodeId, u64>>,
    /// The bytes that each node has appended from its own chunks.
    pub gathered: RefCell<BTreeMap<NodeId, u64>>,
    /// The gathered appends for this node get no answer, as if it was slow to read.
    pub unanswered_gathers: Cell<Option<NodeId>>,
    /// True if the nodes that start from now on pull as fast as they can.
    pub is_unpaced: Cell<bool>,
    /// The nodes that fence and list, but on which no operation on a chunk ever completes.
    pub hung: RefCell<BTreeSet<NodeId>>,
    /// The chunks that can be neither sealed nor deleted, as if one of their node's devices had failed.
    pub read_only: RefCell<BTreeSet<ChunkId>>,
    /// The segments reserved on each node, and the most that a node grants unless it is forced to.
    pub reserved: RefCell<BTreeMap<NodeId, u32>>,
    pub reservable: RefCell<BTreeMap<NodeId, u32>>,
}

/// The transport of the node `from` to the pool of `node`, with the faults of `wire`.
#[derive(Clone)]
pub struct Faulty {
    pub env: SimEnv,
    pub wire: Rc<Wire>,
    pub auditor: Rc<Auditor>,
    pub from: NodeId,
    pub node: NodeId,
    pub inner: Rc<dyn Transport>,
}

impl Faulty {
    fn is_local(&self) -> bool {
        self.inner.reachability() == Reachability::Local
    }

    fn is_hung(&self) -> bool {
        self.wire.hung.borrow().contains(&self.node)
    }

    /// Calls `fail` when the node no longer hangs, or at the deadline of the request.
    fn stall(&self, fail: impl FnOnce() + 'static) {
        let (this, deadline) = (self.clone(), self.env.now().plus(REQUEST_TIMEOUT));
        self.env.spawn(async move {
            while this.is_hung() && (this.is_local() || this.env.now() < deadline) {
                sleep(&this.env, Duration::from_millis(100)).await;
            }
            fail();
        });
    }

    async fn delay_fence(self, request: PoolRequest, completion: PoolCompletion) {
        let delay_max = self.wire.fence_delay_max.get().as_nanos() as u64;
        sleep(&self.env, Duration::from_nanos(self.env.random_below(delay_max + 1))).await;
        let held = &self.wire.held_fences;
        held.set(held.get().map(|count| count + 1));
        while held.get().is_some() {
            sleep(&self.env, Duration::from_millis(1)).await;
        }
        self.inner.send(request, completion);
    }

    /// Sends `request`, and passes the reply through `change`.
    fn alter(
        &self,
        request: PoolRequest,
        completion: PoolCompletion,
        change: impl FnOnce(&mut PoolReply) + 'static,
    ) {
        let altered = move |mut reply: Result<PoolReply, NoReply>| {
            if let Ok(reply) = &mut reply {
                change(reply);
            }
            completion(reply);
        };
        self.inner.send(request, Box::new(altered));
    }
}

impl Transport for Faulty {
    fn reachability(&self) -> Reachability {
        self.inner.reachability()
    }

    fn connected(&self) -> BoxedFuture<()> {
        self.inner.connected()
    }

    fn send_io(&self, request: IoRequest, completion: IoCompletion) {
        let (wire, mut is_lost) = (&self.wire, false);
        if let IoOperation::Append(_, data) = &request.operation {
            *wire.appended.borrow_mut().entry(self.node).or_default() +=
                data.iter().map(|buf| buf.len() as u64).sum::<u64>();
        } else {
            is_lost = wire.lost_reads.borrow().contains(&wire.reads.replace(wire.reads.get() + 1));
            wire.remote_reads.update(|reads| reads + u32::from(!self.is_local()));
        }
        if let IoOperation::Read(buf) = &request.operation {
            *wire.read_bytes.borrow_mut().entry((self.from, self.node)).or_default() += buf.len() as u64;
            if wire.unanswered_reads.get() == Some((self.from, self.node)) {
                return;
            }
        }
        if self.is_hung() || is_lost {
            self.stall(move || completion.complete(IoReply::error(GONE)));
        } else {
            self.inner.send_io(request, completion);
        }
    }

    fn pull(&self, request: PullRequest) -> BoxedFuture<Result<(), CopyError>> {
        *self.wire.appended.borrow_mut().entry(self.node).or_default() += u64::from(request.pull.spec.length);
        if self.is_hung() {
            let (complete, result) = one_shot();
            self.stall(move || complete(Err(GONE.into())));
            return Box::pin(result);
        }
        let (pulled, env) = (self.inner.pull(request), self.env.clone());
        Box::pin(async move {
            let result = pulled.await;
            env.marks().hit(match (&result, request.pull.spec.verification) {
                (Ok(()), Verification::Checksum { .. }) => "pull: its checksum was verified",
                (Ok(()), Verification::Structures { .. }) => "pull: its structures were verified",
                (Err(CopyError::SourceUnreachable), _) => "pull: its source was unreachable",
                (Err(CopyError::NotIntact), _) => "pull: its source was not intact",
                (Err(CopyError::Target(_)), _) => "pull: its target failed",
            });
            result
        })
    }

    fn gather(&self, request: GatherRequest) -> BoxedFuture<Result<(), CopyError>> {
        if self.is_hung() || self.wire.unanswered_gathers.get() == Some(self.node) {
            return Box::pin(pending());
        }
        let (length, this) = (request.gather.length, self.clone());
        let gathered = self.inner.gather(request);
        Box::pin(async move {
            let result = gathered.await;
            this.env.marks().hit(match result {
                Ok(()) => "gather: it was appended",
                Err(CopyError::NotIntact) => "gather: its source was not intact",
                Err(_) => "gather: its target failed",
            });
            *this.wire.gathered.borrow_mut().entry(this.node).or_default() +=
                u64::from(length * u32::from(result.is_ok()));
            result
        })
    }

    fn send(&self, request: PoolRequest, completion: PoolCompletion) {
        let (wire, node) = (Rc::clone(&self.wire), self.node);
        if let PoolRequest::Create { id, epoch, .. } = request {
            wire.creators.borrow_mut().entry(id.segment).or_insert(epoch);
        }
        let limit = wire.reservable.borrow().get(&node).copied().unwrap_or(u32::MAX);
        match (request, request.changed_chunk()) {
            (_, Some(_)) if self.is_hung() => self.stall(move || completion(Err(NoReply::OutcomeUnknown))),
            (_, Some(id)) if wire.read_only.borrow().contains(&id) => {
                let error = DiskError::Medium("injected".into()).into();
                self.alter(PoolRequest::Locate { id }, completion, |reply| reply.error = Some(error));
            }
            (PoolRequest::AnnounceRepair { .. }, _) if wire.lost_announcements.get().is_some() => {
                wire.lost_announcements.update(|count| count.map(|count| count + 1));
                let env = self.env.clone();
                self.env.spawn(async move {
                    sleep(&env, REQUEST_TIMEOUT).await;
                    completion(Err(NoReply::OutcomeUnknown));
                });
            }
            (PoolRequest::Fence { .. }, _) => self.env.spawn(self.clone().delay_fence(request, completion)),
            (PoolRequest::Reserve { segments, force: false, .. }, _) if segments > limit => {
                let detail = Detail::Refused { segments: limit };
                self.alter(PoolRequest::Status, completion, move |reply| reply.detail = detail);
            }
            (PoolRequest::Reserve { segments, .. }, _) => self.alter(request, completion, move |reply| {
                if reply.error.is_none() && reply.detail == Detail::None {
                    wire.reserved.borrow_mut().insert(node, segments);
                }
            }),
            (PoolRequest::Delete { id, .. }, _) => {
                let auditor = Rc::clone(&self.auditor);
                auditor.before_deletion(id);
                self.alter(request, completion, move |reply| {
                    if reply.error.is_none() {
                        auditor.check_deletion(id);
                    }
                });
            }
            _ => self.inner.send(request, completion),
        }
    }
}
