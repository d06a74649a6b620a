//! I/O queue processing: connects the transport to the volumes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::Buf;
use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::disk::Durability;
use ashlar_env::reservation::Notice;
use ashlar_env::slots::{SlotId, Slots};
use ashlar_env::time_slice::TimeSlice;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{
    InitiatorKey, Issuer, Operation, Outcome, Volume, VolumeError, VolumeInfo, WritePause,
};

use super::batch::{Batch, Members, SmallWrite};
use super::exports::Namespaces;
use super::split::QueueLiveness;
use super::stats::IoCounts;
use crate::controller_manager::{ConnectedQueue, HOST_COMMAND_TIMEOUT, IoError};
use crate::io::fused::{Arrival, Fused, Half, Ready};
use crate::io::{command, completion, operation, reservation, status, transfer};
use crate::transport::{Admission, QueueTransport, SENDING_BYTES_MAX, Slot};
use crate::wire::sqe::io;
use crate::wire::{Sqe, Status};

/// The result of a volume operation.
pub(super) type OperationResult = Result<Outcome, VolumeError>;

/// The state of an I/O queue's outstanding commands.
pub(super) struct IoQueue<V> {
    connected: Arc<ConnectedQueue>,
    issuer: Issuer,
    liveness: Rc<QueueLiveness>,
    /// Set while modifying operations that have not started are paused.
    pause: RefCell<Option<WritePause>>,
    namespaces: Rc<Namespaces<V>>,
    /// The volume that each slot's command addressed on arrival. The NSID may be reassigned before its data
    /// arrives.
    addressed: Vec<Option<VolumeId>>,
    max_transfer_bytes: u32,
    fused: Fused,
    /// `None` outside of a call that processes the transport's events, which ends with [`Self::start_batch`].
    batch: Option<Batch>,
    /// Commands to fail with the given status once their data has been received.
    pending_failures: Vec<(Slot, Status)>,
    /// Reads deferred until their data fits within the send limit, oldest first.
    deferred: VecDeque<Slot>,
    /// Total length in bytes of the reads in flight.
    reading_bytes: usize,
    /// The command and start time of each future slot; [`Instant::FAR_FUTURE`] for an unused slot.
    in_flight: Vec<(InFlight, Instant)>,
    /// Reservation notices to forward to the controller manager.
    pub notices: Vec<Notice>,
    pub errors: Vec<IoError>,
    pub counts: IoCounts,
}

#[derive(Clone)]
enum InFlight {
    Single(Slot),
    Pair(Slot, Slot),
    Batch(Members),
}

/// Returns the transfer length in bytes of a Read, or 0 for any other command.
pub(super) fn read_bytes(sqe: &Sqe) -> usize {
    if sqe.opcode == io::READ { sqe.sgl.length.get() as usize } else { 0 }
}

/// Returns the transfer length in bytes of an in-flight Read, or 0 for any other operation.
fn in_flight_read_bytes(owner: &InFlight, transport: &impl QueueTransport) -> usize {
    match *owner {
        InFlight::Single(slot) => read_bytes(transport.sqe(slot)),
        InFlight::Pair(..) | InFlight::Batch(_) => 0,
    }
}

impl<V: Volume> IoQueue<V> {
    pub fn new(
        connected: Arc<ConnectedQueue>,
        liveness: Rc<QueueLiveness>,
        namespaces: Rc<Namespaces<V>>,
        max_transfer_bytes: u32,
        owner: BufOwner,
    ) -> Self {
        let entries = usize::from(connected.queue_entries);
        let initiator = InitiatorKey::from_name(&connected.host_nqn);
        let host = connected.host;
        let session = connected.session;
        let queue = connected.qid;
        let issuer = Issuer { queue, initiator, owner, ..Issuer::new(host, session) };
        liveness.queue.get_or_init(|| Arc::clone(&connected));
        Self {
            connected,
            issuer,
            liveness,
            pause: RefCell::default(),
            namespaces,
            addressed: vec![None; entries],
            max_transfer_bytes,
            fused: Fused::default(),
            batch: None,
            pending_failures: Vec::new(),
            deferred: VecDeque::with_capacity(entries),
            reading_bytes: 0,
            in_flight: vec![(InFlight::Single(Slot(0)), Instant::FAR_FUTURE); entries],
            notices: Vec::new(),
            errors: Vec::new(),
            counts: IoCounts::default(),
        }
    }

    /// Aborts operations that are waiting for rate limits. Long operations stop after their current part.
    pub fn abort_pending(&self) {
        self.liveness.aborted.set(true);
        self.namespaces.for_each(|volume| volume.abort_queued(self.issuer));
        self.set_paused(false);
    }

    /// Pauses, resumes or aborts the queue's operations according to the host's liveness. Call it before any
    /// of them can start. A throttled operation, or the next part of a long one, must not start if the host
    /// may have retried it on another path and written newer data since.
    pub fn check_liveness(&self, now: Instant) {
        if self.liveness.aborted.get() {
            return;
        }
        if self.connected.has_ended() {
            // The controller manager's close request is on its way, but may take some time.
            return self.abort_pending();
        }
        let oldest = || self.in_flight.iter().map(|(_, started_at)| *started_at).min().unwrap_or(now);
        self.set_paused(self.connected.shared.is_unresponsive(now, oldest));
    }

    fn set_paused(&self, paused: bool) {
        if paused != self.is_paused() {
            let volume = self.namespaces.any().filter(|_| paused);
            self.pause.replace(volume.map(|volume| WritePause::new(volume, self.issuer)));
        }
    }

    /// Returns true if modifying operations are paused until the host sends traffic again.
    pub fn is_paused(&self) -> bool {
        self.pause.borrow().is_some()
    }

    /// Handles a newly arrived command.
    pub fn arrive<F: Future<Output = OperationResult>>(
        &mut self,
        slot: Slot,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let sqe = *link.transport.sqe(slot);
        if let Some(first) = self.fused.orphan(&sqe) {
            self.fail_fused_half(first, Status::ABORTED_MISSING_FUSED, link);
        }
        let ready = self.connected.shared.ready.load(Ordering::Acquire);
        // The controller has ended and this connection is about to close. Without a completion the host
        // retries, on another path or later; an error status would fail the command permanently.
        if self.connected.has_ended() {
            return;
        }
        if !ready {
            return self.complete(slot, Status::COMMAND_SEQUENCE_ERROR, link);
        }
        match self.fused.arrive(slot, &sqe, |first| link.transport.sqe(first)) {
            Arrival::Rejected { status, first } => {
                if let Some(first) = first {
                    self.fail_fused_half(first, status, link);
                }
                return self.complete(slot, status, link);
            }
            Arrival::Single | Arrival::Held => {}
        }
        let info = self.namespaces.with(sqe.nsid.get(), |export| export.info());
        self.addressed[usize::from(slot.0)] = info.as_ref().ok().map(|info| info.id);
        if let Ok(info) = &info
            && let Some(write) = SmallWrite::parse(&sqe, info)
            && !info.read_only
            && !self.fused.contains(slot)
            && self.add_to_batch(slot, write, link, execute)
        {
            return;
        }
        if self.batch.as_ref().is_some_and(|batch| !batch.is_independent_of(&sqe)) {
            self.start_batch(link, execute);
        }
        let direction = info.and_then(|info| {
            let direction = transfer(&sqe, &info, self.max_transfer_bytes)?;
            let is_protected =
                info.read_only && (command::is_write(sqe.opcode) || self.affects_writers(&sqe));
            if is_protected { Err(Status::WRITE_PROTECTED) } else { Ok(direction) }
        });
        let admission = match direction {
            Ok(direction) => link.transport.admit(slot, direction, link.now),
            Err(status) => Admission::Rejected(status),
        };
        match admission {
            Admission::Ready(_)
                if sqe.opcode == io::READ && (self.has_deferred() || !self.fits_read_budget(&sqe, link)) =>
            {
                self.deferred.push_back(slot);
            }
            Admission::Ready(data) => self.start_command(slot, data, link, execute),
            Admission::Waiting => {}
            Admission::Rejected(status) => self.fail(slot, status, link),
        }
    }

    /// Adds the write that has just arrived in `slot` to the open batch, or else to a new one. Returns false if the write
    /// must run alone.
    fn add_to_batch<F: Future<Output = OperationResult>>(
        &mut self,
        slot: Slot,
        write: SmallWrite,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) -> bool {
        if self.batch.as_mut().is_some_and(|batch| batch.try_add(slot, write, link.transport)) {
            return true;
        }
        self.start_batch(link, execute);
        if self.namespaces.with(write.nsid, |export| export.volume.prefers_batches()) == Ok(true) {
            self.batch = Batch::open(slot, write, link.transport);
        }
        self.batch.is_some()
    }

    /// Starts the writes that have arrived since the last call, and have been put into a batch.
    pub fn start_batch<F: Future<Output = OperationResult>>(
        &mut self,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let Some(batch) = self.batch.take() else { return };
        // Another reactor may have ended the controller meanwhile, and then none of its commands may take effect.
        if self.connected.has_ended() {
            return;
        }
        let nsid = batch.nsid;
        let (members, operation) = batch.into_operation();
        let operation = self.force_fua_if_uncached(operation);
        // The namespace is still the same, because this task has not yielded since the writes arrived.
        let started = self.namespaces.with(nsid, |export| {
            export.counter.record_start(&operation);
            link.slots.insert_with(|| execute(&export.volume, self.issuer, operation))
        });
        match started {
            Ok(id) => self.start(InFlight::Batch(members), id, link, execute),
            Err(status) => members.slots().iter().for_each(|slot| self.complete(*slot, status, link)),
        }
    }

    /// Returns true if the command changes the reservations of a volume that other subsystems can write.
    fn affects_writers(&self, sqe: &Sqe) -> bool {
        matches!(sqe.opcode, io::RESERVATION_REGISTER | io::RESERVATION_ACQUIRE | io::RESERVATION_RELEASE)
            && self.namespaces.with(sqe.nsid.get(), |export| !export.volume.info().read_only).unwrap_or(false)
    }

    /// Returns true if a read may start. Read data occupies the reactor's shared buffers until the host has
    /// received it, so the limit keeps a slow host from starving other hosts.
    fn fits_read_budget<F>(
        &self,
        read: &Sqe,
        link: &ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) -> bool {
        let buffered = self.reading_bytes + link.transport.pending_bytes();
        buffered == 0 || buffered + read.sgl.length.get() as usize <= SENDING_BYTES_MAX
    }

    /// Starts deferred reads, within the send limit and the time slice. Returns true if any were started.
    pub fn start_deferred<F: Future<Output = OperationResult>>(
        &mut self,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        slice: &mut TimeSlice,
    ) -> bool {
        let mut any = false;
        while slice.may_receive(link.transport.pending_bytes())
            && let Some(&slot) = self.deferred.front()
            && self.fits_read_budget(link.transport.sqe(slot), link)
        {
            self.deferred.pop_front();
            slice.charge_transfer(read_bytes(link.transport.sqe(slot)));
            self.start_command(slot, None, link, execute);
            any = true;
        }
        any
    }

    /// Returns true if any reads are deferred.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Fails a command whose data digest was wrong.
    pub fn fail_data_digest<F>(
        &mut self,
        slot: Slot,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        let failure = self.take_pending_failure(slot);
        self.fail(slot, failure.unwrap_or(Status::TRANSIENT_TRANSPORT), link);
    }

    /// Starts a command whose data, if any, has been received.
    pub fn start_command<F: Future<Output = OperationResult>>(
        &mut self,
        slot: Slot,
        data: Option<Buf>,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        if let Some(status) = self.take_pending_failure(slot) {
            return self.complete(slot, status, link);
        }
        // The data arrived too late: no command of a terminated or reset controller may take effect.
        if self.connected.has_ended() {
            return;
        }
        if self.fused.contains(slot) {
            let Some(data) = data else { return self.fail(slot, Status::INVALID_FIELD, link) };
            if let Some(pair) = self.fused.data(slot, data) {
                self.start_pair(pair, link, execute);
            }
            return;
        }
        // The outcome is large, so it is not returned through the closure and its results.
        let sqe = link.transport.sqe(slot);
        let mut outcome = None;
        let result = self.namespaces.with(sqe.nsid.get(), |export| {
            let info = self.info_for(slot, &export.volume)?;
            let operation = self.force_fua_if_uncached(operation(sqe, &info, data)?);
            export.counter.record_start(&operation);
            outcome = export.volume.try_execute(self.issuer, &operation);
            Ok(outcome
                .is_none()
                .then(|| link.slots.insert_with(|| execute(&export.volume, self.issuer, operation))))
        });
        match result.flatten() {
            Ok(Some(id)) => self.start(InFlight::Single(slot), id, link, execute),
            Ok(None) => {
                self.finish(slot, Ok(outcome.expect("the operation has completed")), Duration::ZERO, link)
            }
            Err(status) => self.complete(slot, status, link),
        }
    }

    /// Returns the volume's properties. Fails if the NSID was reassigned after the command arrived.
    fn info_for(&self, slot: Slot, volume: &V) -> Result<VolumeInfo, Status> {
        let info = volume.info();
        let is_same = self.addressed[usize::from(slot.0)] == Some(info.id);
        if is_same { Ok(info) } else { Err(Status::INVALID_NAMESPACE) }
    }

    /// Forces FUA if no volatile write cache was reported to the host, because such a host never flushes.
    fn force_fua_if_uncached(&self, mut operation: Operation) -> Operation {
        if let Operation::Write { durability, .. }
        | Operation::WriteBatch { durability, .. }
        | Operation::WriteZeroes { durability, .. }
        | Operation::CompareAndWrite { durability, .. }
        | Operation::Copy { durability, .. } = &mut operation
            && !self.connected.shared.volatile_cache_reported.load(Ordering::Relaxed)
        {
            *durability = Durability::Fua;
        }
        operation
    }

    fn start_pair<F: Future<Output = OperationResult>>(
        &mut self,
        pair: Ready,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let sqe = *link.transport.sqe(pair.second);
        let Ready { first, second, expected, data } = pair;
        let result = self.namespaces.with(sqe.nsid.get(), |export| {
            self.info_for(first, &export.volume)?;
            let write = operation(&sqe, &self.info_for(second, &export.volume)?, Some(data))?;
            let Operation::Write { range, data, durability } = write else {
                return Err(Status::INVALID_FIELD);
            };
            let fused = Operation::CompareAndWrite { range, expected, data, durability };
            export.counter.record_start(&fused);
            Ok(link
                .slots
                .insert_with(|| execute(&export.volume, self.issuer, self.force_fua_if_uncached(fused))))
        });
        match result.flatten() {
            Ok(id) => self.start(InFlight::Pair(first, second), id, link, execute),
            Err(status) => {
                self.complete(first, status, link);
                self.complete(second, Status::ABORTED_FAILED_FUSED, link);
            }
        }
    }

    /// Polls the new operation in slot `id` for the first time. There are as many slots as queue entries.
    fn start<F: Future<Output = OperationResult>>(
        &mut self,
        owner: InFlight,
        id: SlotId,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        self.reading_bytes += in_flight_read_bytes(&owner, link.transport);
        self.in_flight[id.index()] = (owner, link.now);
        if let Poll::Ready(result) = link.slots.poll_one(id, link.cx) {
            self.operation_completed(id, result, link, execute);
        }
    }

    /// Completes finished volume operations until the time slice is used up.
    pub fn poll_completions<F: Future<Output = OperationResult>>(
        &mut self,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        slice: &mut TimeSlice,
    ) {
        while !slice.is_exhausted()
            && let Poll::Ready(Some((id, result))) = link.slots.poll_next(link.cx)
        {
            let before = link.transport.pending_bytes();
            self.operation_completed(id, result, link, execute);
            slice.charge_completion(link.transport.pending_bytes().saturating_sub(before));
        }
    }

    fn operation_completed<F: Future<Output = OperationResult>>(
        &mut self,
        id: SlotId,
        result: OperationResult,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let (owner, started_at) = std::mem::replace(
            &mut self.in_flight[id.index()],
            (InFlight::Single(Slot(0)), Instant::FAR_FUTURE),
        );
        self.reading_bytes -= in_flight_read_bytes(&owner, link.transport);
        // The queue is closing. Without a completion the host retries; a status would report a failure.
        if self.liveness.has_ended() && matches!(result, Err(VolumeError::Aborted | VolumeError::NotServed)) {
            return;
        }
        match owner {
            InFlight::Single(slot) => self.finish(slot, result, link.now.since(started_at), link),
            InFlight::Batch(members) => {
                self.finish_batch(&members, result, link.now.since(started_at), link, execute);
            }
            InFlight::Pair(first, second) => match result {
                Ok(_) => {
                    self.complete(first, Status::SUCCESS, link);
                    self.complete(second, Status::SUCCESS, link);
                }
                // The write may have taken effect, which Failed Fused Command would deny.
                Err(error @ (VolumeError::NotServed | VolumeError::WriteFault | VolumeError::NoSpace)) => {
                    self.complete(first, status(&error), link);
                    self.complete(second, status(&error), link);
                }
                Err(error) => {
                    self.complete(first, status(&error), link);
                    self.complete(second, Status::ABORTED_FAILED_FUSED, link);
                }
            },
        }
    }

    /// Completes the writes of a batch, or starts them again one by one.
    fn finish_batch<F: Future<Output = OperationResult>>(
        &mut self,
        members: &Members,
        result: OperationResult,
        latency: Duration,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let slots = members.slots();
        let status = match result {
            Ok(_) => {
                let nsid = link.transport.sqe(slots[0]).nsid.get();
                let _ = self.namespaces.with(nsid, |export| {
                    slots.iter().for_each(|_| export.counter.record_write(latency));
                });
                Status::SUCCESS
            }
            Err(error)
                if slots.len() == 1 || matches!(error, VolumeError::NotServed | VolumeError::Aborted) =>
            {
                status(&error)
            }
            // Without a completion, the host repeats the writes on another queue.
            Err(_) if self.liveness.has_ended() => return,
            // A restarted write would pass for a recent one, although its host may have given up on it.
            Err(_) if self.is_paused() || latency >= HOST_COMMAND_TIMEOUT => status(&VolumeError::NotServed),
            // The error may be true of only one write, such as one whose part of the map is unreadable.
            Err(_) => {
                let mut offset = 0;
                for &slot in slots {
                    let len = link.transport.sqe(slot).sgl.length.get() as usize;
                    self.start_command(slot, Some(members.data().slice(offset, len)), link, execute);
                    offset += len;
                }
                return;
            }
        };
        slots.iter().for_each(|slot| self.complete(*slot, status, link));
    }

    fn finish<F>(
        &mut self,
        slot: Slot,
        result: OperationResult,
        latency: Duration,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        match result {
            // No I/O command asks for extents or usage.
            Ok(Outcome::Done | Outcome::Extents(_) | Outcome::Usage { .. }) => {
                let sqe = link.transport.sqe(slot);
                if sqe.opcode == io::WRITE {
                    let _ =
                        self.namespaces.with(sqe.nsid.get(), |export| export.counter.record_write(latency));
                }
                self.complete(slot, Status::SUCCESS, link);
            }
            Ok(Outcome::Data(data)) => {
                self.counts.reads += 1;
                self.counts.read_bytes += data.len() as u64;
                let nsid = link.transport.sqe(slot).nsid.get();
                // I/O to a namespace that has since been detached is not counted.
                let _ = self
                    .namespaces
                    .with(nsid, |export| export.counter.record_read(data.len() as u64, latency));
                link.transport.complete(slot, completion(Status::SUCCESS), Some(data), link.now);
            }
            Ok(Outcome::Reservation { report, notices }) => {
                // architecture: allows extend_from_slice, because these are notices
                self.notices.extend_from_slice(&notices);
                let len = link.transport.sqe(slot).sgl.length.get() as usize;
                let data =
                    report.map(|report| Buf::from_heap(reservation::report_bytes(&report, len).into()));
                self.counts.others += 1;
                link.transport.complete(slot, completion(Status::SUCCESS), data, link.now);
            }
            Err(error) => self.complete(slot, status(&error), link),
        }
    }

    /// Completes a command that returns no data.
    fn complete<F>(
        &mut self,
        slot: Slot,
        status: Status,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        let sqe = link.transport.sqe(slot);
        match sqe.opcode {
            io::WRITE if status.is_success() => {
                self.counts.writes += 1;
                self.counts.written_bytes += u64::from(sqe.sgl.length.get());
            }
            io::READ => self.counts.reads += 1,
            io::WRITE => self.counts.writes += 1,
            _ => self.counts.others += 1,
        }
        if !status.is_success() {
            if status.is_io_error() {
                let _ = self.namespaces.with(sqe.nsid.get(), |export| export.counter.record_error());
            }
            self.counts.failed += 1;
            self.record_error(slot, status, link);
        }
        link.transport.complete(slot, completion(status), None, link.now);
    }

    fn record_error<F>(
        &mut self,
        slot: Slot,
        status: Status,
        link: &ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        // Miscompares and reservation conflicts are part of normal locking between hosts, not faults.
        let is_expected = matches!(
            status,
            Status::COMPARE_FAILURE | Status::ABORTED_FAILED_FUSED | Status::RESERVATION_CONFLICT
        );
        if !is_expected && self.errors.len() < ERRORS_PER_SLICE_MAX {
            let sqe = link.transport.sqe(slot);
            self.errors.push(IoError {
                cid: sqe.cid.get(),
                status,
                lba: sqe.cdw10_11(),
                nsid: sqe.nsid.get(),
                sqid: self.connected.qid,
            });
        }
    }

    /// Fails a command before execution, and aborts the other command of its fused pair, if any.
    fn fail<F>(
        &mut self,
        slot: Slot,
        status: Status,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        if self.fused.contains(slot)
            && let Some(other) = self.fused.fail(slot)
        {
            self.fail_fused_half(other, Status::ABORTED_FAILED_FUSED, link);
        }
        self.complete(slot, status, link);
    }

    /// Completes a fused command with `status`, immediately or once its data has been received.
    fn fail_fused_half<F>(
        &mut self,
        half: Half,
        status: Status,
        link: &mut ConnectionContext<'_, '_, '_, F, impl QueueTransport>,
    ) {
        if half.data.is_some() {
            self.complete(half.slot, status, link);
        } else {
            self.pending_failures.push((half.slot, status));
        }
    }

    fn take_pending_failure(&mut self, slot: Slot) -> Option<Status> {
        let at = self.pending_failures.iter().position(|(pending_failures, _)| *pending_failures == slot)?;
        Some(self.pending_failures.swap_remove(at).1)
    }

    /// Adds the counts of this time slice to the reactor's and the controller's totals.
    pub fn flush_counts(&mut self, stats: &super::stats::IoStats) {
        let counts = std::mem::take(&mut self.counts);
        if counts == IoCounts::default() {
            return;
        }
        stats.add(&counts);
        let shared = &self.connected.shared;
        let add = |counter: &AtomicU64, n| counter.fetch_add(n, Ordering::Relaxed);
        add(&shared.read_commands, counts.reads);
        add(&shared.write_commands, counts.writes);
        add(&shared.bytes_read, counts.read_bytes);
        add(&shared.bytes_written, counts.written_bytes);
    }
}

/// Maximum number of errors reported to the controller manager per time slice; enough for the error log.
const ERRORS_PER_SLICE_MAX: usize = 8;

/// The parts of the connection that an I/O queue borrows to process commands.
pub(super) struct ConnectionContext<'a, 'b, 'c, F, T> {
    pub transport: &'a mut T,
    pub slots: &'a mut Slots<F>,
    pub cx: &'b mut Context<'c>,
    pub now: Instant,
}
