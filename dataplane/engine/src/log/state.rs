//! The in-memory state of the log.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::sync::{CallId, WaitList};

use crate::chunks::{Chunk, Reserve, timeout_error};
use crate::encryption::CiphertextChecksum;
use crate::ids::{SegmentId, StoreSet, TagKey};
use crate::segment::{ReplicaError, Replicas};

use super::assemble::Assembler;
use super::latency::Latencies;
use super::op::{LogError, Op, OpSize};
use super::postponed::PostponedTail;
use crate::format::applied::Position;
use crate::format::lane_record::{LaneRecord, Root};

/// An entry of the log's queue.
pub(super) enum Item {
    Op(Op, OpSize),
    /// A request to start a new segment.
    Roll,
    /// The marker of a checkpoint.
    Marker(Root),
}

pub(super) struct Queued {
    pub item: Item,
    pub waiter: CallId,
}

impl Queued {
    /// Returns the operation, unless this is a request to the log itself.
    pub const fn op(&self) -> Option<&Op> {
        match &self.item {
            Item::Op(op, _) => Some(op),
            Item::Roll | Item::Marker(_) => None,
        }
    }

    /// Returns the size of the operation, or zero for a request to the log itself.
    pub fn size(&self) -> OpSize {
        if let Item::Op(_, size) = self.item { size } else { OpSize::default() }
    }
}

/// A record that is not applied yet.
pub(super) struct InFlight {
    pub sequence: u64,
    pub segment: SegmentId,
    /// Segment offsets of the start of the record, of its payload and of its end, in bytes.
    pub start: u32,
    pub payload_at: u32,
    pub end: u32,
    /// The link by which the next record names this one.
    pub link: u32,
    /// The [`CiphertextChecksum`] of its segment up to `end`.
    pub checksum: Option<u32>,
    pub ops: Vec<Queued>,
    /// The next segment, if this is a *next* record.
    pub next: Option<SegmentId>,
    /// The lane record, if this is a marker.
    pub marker: Option<Box<LaneRecord>>,
    /// The replicas that have confirmed the record (`durable`), and those that the log still waits for (`pending`).
    pub durable: StoreSet,
    pub pending: StoreSet,
    /// The start of the record's timeout.
    pub started: Instant,
    /// The number of times that its timeout has expired while no replica could be dropped.
    pub restarts: u32,
}

/// The encoded headers of the records in flight and of the last applied one. Each record has a copy of the header before
/// it, and so has the first record of a switch.
pub(super) struct Headers(Box<[Vec<u8>]>);

impl Headers {
    /// Creates the headers of a log with a `window` of records, in which `header` precedes the record `sequence`.
    pub fn new(window: usize, sequence: u64, header: Vec<u8>) -> Self {
        let mut headers = Self(vec![Vec::new(); (window + 1).next_power_of_two()].into());
        *headers.before_mut(sequence) = header;
        headers
    }

    /// Returns the header of the record before the one with `sequence`. It is empty if a checkpoint covers that record.
    #[inline]
    pub fn before(&self, sequence: u64) -> &[u8] {
        &self.0[sequence as usize & (self.0.len() - 1)]
    }

    #[inline]
    pub fn before_mut(&mut self, sequence: u64) -> &mut Vec<u8> {
        &mut self.0[sequence as usize & (self.0.len() - 1)]
    }
}

/// The current or a preallocated segment.
pub(super) struct OpenSegment<K> {
    pub segment: SegmentId,
    pub replicas: Replicas<K>,
    pub end: u32,
    pub checksum: CiphertextChecksum,
}

impl<K> OpenSegment<K> {
    /// Returns a segment whose next record goes to byte `end`.
    pub fn new(segment: SegmentId, replicas: Replicas<K>, end: u32) -> Self {
        Self { segment, replicas, end, checksum: CiphertextChecksum::default() }
    }

    pub fn store_set(&self) -> StoreSet {
        self.replicas.iter().map(|replica| replica.store_number).collect()
    }
}

impl<K: Chunk> OpenSegment<K> {
    /// Returns the key of the record that is appended next.
    pub fn next_key(&self) -> TagKey {
        self.replicas.first().expect("a record is sent to at least one replica").chunk.secret().at(self.end)
    }

    /// Returns the replicas whose devices have failed.
    pub fn failing(&self) -> StoreSet {
        let failing = self.replicas.iter().filter(|replica| replica.chunk.is_failing());
        failing.map(|replica| replica.store_number).collect()
    }
}

/// The state of the preallocated segment.
pub(super) enum Preallocated<K> {
    /// No segment exists or is being created: the last attempt failed, or the log has given the segment up.
    Missing,
    /// A segment is being created; holds the attempt number.
    Creating(u64),
    Ready(OpenSegment<K>),
}

impl<K> Preallocated<K> {
    /// Returns the segment, if it exists.
    pub fn ready(self) -> Option<OpenSegment<K>> {
        match self {
            Self::Ready(open) => Some(open),
            Self::Missing | Self::Creating(_) => None,
        }
    }
}

/// Whether a recovery could tell that the last applied operation was acknowledged. See `idle.rs`.
pub(super) enum Proof {
    /// A later record, a seal or the end of a run shows that, or is on its way.
    Complete,
    /// Nothing follows the last record, which was applied at this time.
    Missing { since: Instant },
    /// The empty record is to be sent now.
    Due,
    /// The empty record is the only one in flight, and no operation waits. Holds the errors of its appends.
    InFlight { failures: Vec<ReplicaError> },
}

pub(super) struct State<K> {
    pub queue: VecDeque<Queued>,
    pub in_flight: VecDeque<InFlight>,
    /// The operations of the records that were withdrawn from `in_flight`, in log order, while a recovery could still
    /// replay those records. See `failure.rs`.
    pub in_doubt: Vec<Queued>,
    /// True while the driver writes a new run, or commits the end of the old one.
    pub is_switching: bool,
    /// The newest lane record that may be committed. The end of each run in it is committed, and the marker of its root
    /// is acknowledged.
    pub record: LaneRecord,
    /// The segments that only the tail has entered. A recovery may read them until the next switch is committed.
    pub abandoned: Vec<SegmentId>,
    pub postponed: PostponedTail,
    /// The minimum of replicas that applied when the log last chose its stores.
    pub min_replicas: usize,
    pub current: OpenSegment<K>,
    pub preallocated: Preallocated<K>,
    /// A segment on better stores than the current one, which the log is to switch to.
    pub wider: Option<OpenSegment<K>>,
    /// True if no record may be sent in the last run: its replicas do not suffice, or another owner has written it.
    pub must_switch: bool,
    /// True while the log is changing its replica set.
    pub is_reconfiguring: bool,
    pub preallocations: u64,
    /// True if the last attempt to create a segment found no space for data.
    pub full: bool,
    /// The part of the stores' reserve in which the last attempt found no space either.
    pub exhausted: Option<Reserve>,
    /// The sequence number of the next record.
    pub sequence: u64,
    /// The link of the last record.
    pub previous: u32,
    /// The position of the first unapplied record.
    pub applied: Position,
    /// The [`CiphertextChecksum`] of the segment of `applied`, up to that position. A switch ends the segment there.
    pub applied_checksum: Option<u32>,
    pub proof: Proof,
    /// The latched error. Once it is set, every operation fails.
    pub failed: Option<LogError>,
    /// The failed or slow replicas (`broken`), and the error of the most recent one (`last_error`).
    pub broken: StoreSet,
    pub last_error: Option<ReplicaError>,
    /// For how long the log has waited for a replica that it needs, before it has marked that replica as broken.
    pub timed_out_after: Duration,
    /// The number of unsealed segments before that of `applied`, and the tasks waiting for it to reach 0.
    pub unsealed: usize,
    pub seal_waiters: WaitList,
    /// The segments from the stores' reserve that a recovery would still replay, or that the log has yet to enter.
    pub from_reserve: Vec<SegmentId>,
    /// True if the driver should exit once it is idle.
    pub closed: bool,
    pub latency: Latencies,
    pub assembler: Assembler,
    pub headers: Headers,
    /// Reusable allocations.
    pub batches: Vec<Vec<Queued>>,
}

impl<K> State<K> {
    /// Returns the replicas of the current segment that have not failed.
    pub fn healthy(&self) -> StoreSet {
        self.current.store_set().without(self.broken)
    }

    /// Returns true while a segment before the current one has records in flight or is not sealed yet.
    pub fn is_rolling(&self) -> bool {
        self.unsealed > 0 || self.applied.segment != self.current.segment
    }

    /// Returns true if only the empty record of an idle log is in flight.
    pub fn is_proving(&self) -> bool {
        matches!(self.proof, Proof::InFlight { .. })
    }

    /// Returns true if the log must switch to a segment on other stores, to drop a broken replica or to add a
    /// returning one.
    pub fn must_reconfigure(&self) -> bool {
        let has_broken = !self.current.store_set().and(self.broken).is_empty();
        self.failed.is_none()
            && (has_broken || self.must_switch || self.wider.is_some() || self.is_reconfiguring)
    }

    /// Marks replica `failed.store_number` as broken.
    pub fn mark_broken(&mut self, failed: ReplicaError) {
        let wider = self.wider.as_ref().map_or(StoreSet::EMPTY, OpenSegment::store_set);
        // Ignore errors from a replica that has already been dropped.
        let is_member = self.current.store_set().with(wider).contains(failed.store_number);
        // The last healthy replica never times out.
        let is_last = self.healthy().without(StoreSet::single(failed.store_number)).is_empty();
        if is_member && !(is_last && failed.error == timeout_error()) {
            self.broken = self.broken.with(StoreSet::single(failed.store_number));
            self.last_error = Some(failed);
        }
    }

    /// Gives up the records in flight, and moves their operations to [`Self::in_doubt`].
    pub fn withdraw_in_flight(&mut self) {
        self.in_doubt.extend(self.in_flight.drain(..).flat_map(|record| record.ops));
    }

    /// Returns the operations in doubt to the front of the queue. An end of the log before their records must have
    /// been committed.
    pub fn requeue_in_doubt(&mut self) {
        while let Some(queued) = self.in_doubt.pop() {
            self.queue.push_front(queued);
        }
    }

    /// Returns the operations that are not in flight: those in doubt, and those in the queue.
    pub fn waiting(&self) -> impl Iterator<Item = &Queued> {
        self.in_doubt.iter().chain(&self.queue)
    }

    /// Returns true if an operation waits to be sent, or to be sent again. A marker is no operation.
    pub fn has_waiting_operation(&self) -> bool {
        self.waiting().any(|queued| !matches!(queued.item, Item::Marker(_)))
    }

    /// Returns true if the lane frees slots as soon as the log has switched. The commit of a checkpoint frees slots too.
    pub fn switch_frees_slots(&self) -> bool {
        self.postponed.frees_slots || self.waiting().any(|queued| matches!(queued.item, Item::Marker(_)))
    }

    pub fn batch(&mut self) -> Vec<Queued> {
        self.batches.pop().unwrap_or_default()
    }
}
