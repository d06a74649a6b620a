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

use super::exports::Namespaces;
use super::parts::Life;
use super::stats::IoCounts;
use crate::controller_manager::{Granted, IoError};
use crate::io::fused::{Arrival, Fused, Half, Ready};
use crate::io::{command, completion, operation, reservation, status, transfer};
use crate::transport::{Admission, SENDING_BYTES_MAX, Slot, Transport};
use crate::wire::sqe::io;
use crate::wire::{Sqe, Status};

/// The result of a volume operation.
pub(super) type Ended = Result<Outcome, VolumeError>;

/// The state of an I/O queue's outstanding commands.
pub(super) struct IoQueue<V> {
    granted: Arc<Granted>,
    issuer: Issuer,
    life: Rc<Life>,
    /// Set while modifying operations that have not started are paused.
    held: RefCell<Option<WritePause>>,
    namespaces: Rc<Namespaces<V>>,
    /// The volume that each slot's command addressed on arrival. The NSID may be reassigned before its data
    /// arrives.
    addressed: Vec<Option<VolumeId>>,
    max_transfer_bytes: u32,
    fused: Fused,
    /// Commands to fail with the given status once their data has been received.
    doomed: Vec<(Slot, Status)>,
    /// Reads deferred until their data fits within the send limit, oldest first.
    deferred: VecDeque<Slot>,
    /// Total length in bytes of the reads in flight.
    reading_bytes: usize,
    /// The command and start time of each future slot; [`Instant::FAR_FUTURE`] for an unused slot.
    owners: Vec<(Owner, Instant)>,
    /// Reservation notices to forward to the controller manager.
    pub notices: Vec<Notice>,
    pub errors: Vec<IoError>,
    pub counts: IoCounts,
}

#[derive(Clone, Copy)]
enum Owner {
    Single(Slot),
    Pair(Slot, Slot),
}

/// A started operation: either already complete or in flight.
enum Begun<F> {
    Ended(Outcome),
    Runs(F),
}

/// Returns the transfer length in bytes of a Read, or 0 for any other command.
pub(super) fn read_bytes(sqe: &Sqe) -> usize {
    if sqe.opcode == io::READ { sqe.sgl.length.get() as usize } else { 0 }
}

/// Returns the transfer length in bytes of an in-flight Read, or 0 for any other operation.
fn owner_bytes(owner: Owner, transport: &Transport) -> usize {
    match owner {
        Owner::Single(slot) => read_bytes(transport.sqe(slot)),
        Owner::Pair(..) => 0,
    }
}

impl<V: Volume> IoQueue<V> {
    pub fn new(
        granted: Arc<Granted>,
        life: Rc<Life>,
        namespaces: Rc<Namespaces<V>>,
        max_transfer_bytes: u32,
        owner: BufOwner,
    ) -> Self {
        let entries = usize::from(granted.queue_entries);
        let initiator = InitiatorKey::of(&granted.host_nqn);
        let (host, session, queue) = (granted.host, granted.session, granted.qid);
        let issuer = Issuer { host, session, queue, initiator, owner };
        life.queue.get_or_init(|| Arc::clone(&granted));
        Self {
            granted,
            issuer,
            life,
            held: RefCell::default(),
            namespaces,
            addressed: vec![None; entries],
            max_transfer_bytes,
            fused: Fused::default(),
            doomed: Vec::new(),
            deferred: VecDeque::with_capacity(entries),
            reading_bytes: 0,
            owners: vec![(Owner::Single(Slot(0)), Instant::FAR_FUTURE); entries],
            notices: Vec::new(),
            errors: Vec::new(),
            counts: IoCounts::default(),
        }
    }

    /// Aborts operations that are waiting for rate limits. Long operations stop after their current part.
    pub fn give_up(&self) {
        self.life.given_up.set(true);
        self.namespaces.for_each(|volume| volume.abort_queued(self.issuer));
        self.hold(false);
    }

    /// Pauses, resumes or aborts the queue's operations according to the host's liveness. Call it before any
    /// of them can start. A throttled operation, or the next part of a long one, must not start if the host
    /// may have retried it on another path and written newer data since.
    pub fn follow_host(&self, now: Instant) {
        if self.life.given_up.get() {
            return;
        }
        if self.granted.has_ended() {
            // The controller manager's close request is on its way, but may take some time.
            return self.give_up();
        }
        let oldest = || self.owners.iter().map(|(_, began)| *began).min().unwrap_or(now);
        self.hold(self.granted.shared.is_silent(now, oldest));
    }

    fn hold(&self, held: bool) {
        if held != self.is_held() {
            let volume = self.namespaces.any().filter(|_| held);
            self.held.replace(volume.map(|volume| WritePause::new(volume, self.issuer)));
        }
    }

    /// Returns true if modifying operations are paused until the host sends traffic again.
    pub fn is_held(&self) -> bool {
        self.held.borrow().is_some()
    }

    /// Handles a newly arrived command.
    pub fn arrive<F: Future<Output = Ended>>(
        &mut self,
        slot: Slot,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let sqe = *link.transport.sqe(slot);
        if let Some(first) = self.fused.orphan(&sqe) {
            self.end_half(first, Status::ABORTED_MISSING_FUSED, link);
        }
        let ready = self.granted.shared.ready.load(Ordering::Acquire);
        // The controller has ended and this connection is about to close. Without a completion the host
        // retries, on another path or later; an error status would fail the command permanently.
        if self.granted.has_ended() {
            return;
        }
        if !ready {
            return self.end(slot, Status::COMMAND_SEQUENCE_ERROR, link);
        }
        match self.fused.arrive(slot, &sqe, |first| link.transport.sqe(first)) {
            Arrival::Refused { status, first } => {
                if let Some(first) = first {
                    self.end_half(first, status, link);
                }
                return self.end(slot, status, link);
            }
            Arrival::Single | Arrival::Held => {}
        }
        let info = self.namespaces.with(sqe.nsid.get(), |export| export.volume.info());
        self.addressed[usize::from(slot.0)] = info.as_ref().ok().map(|info| info.id);
        let planned = info.and_then(|info| {
            let planned = transfer(&sqe, &info, self.max_transfer_bytes)?;
            let refused = info.read_only && command::is_write(sqe.opcode);
            if refused { Err(Status::WRITE_PROTECTED) } else { Ok(planned) }
        });
        let admission = match planned {
            Ok(planned) => link.transport.admit(slot, planned, link.now),
            Err(status) => Admission::Refused(status),
        };
        match admission {
            Admission::Ready(_)
                if sqe.opcode == io::READ && (self.has_deferred() || !self.has_room(&sqe, link)) =>
            {
                self.deferred.push_back(slot);
            }
            Admission::Ready(data) => self.ready(slot, data, link, execute),
            Admission::Waiting => {}
            Admission::Refused(status) => self.fail(slot, status, link),
        }
    }

    /// Returns true if a read may start. Read data occupies the reactor's shared buffers until the host has
    /// received it, so the limit keeps a slow host from starving other hosts.
    fn has_room<F>(&self, read: &Sqe, link: &Link<'_, '_, '_, F>) -> bool {
        let held = self.reading_bytes + link.transport.pending_bytes();
        held == 0 || held + read.sgl.length.get() as usize <= SENDING_BYTES_MAX
    }

    /// Starts deferred reads, within the send limit and the time slice. Returns true if any were started.
    pub fn start_deferred<F: Future<Output = Ended>>(
        &mut self,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        turn: &mut TimeSlice,
    ) -> bool {
        let mut any = false;
        while turn.may_receive(link.transport.pending_bytes())
            && let Some(&slot) = self.deferred.front()
            && self.has_room(link.transport.sqe(slot), link)
        {
            self.deferred.pop_front();
            turn.charge_transfer(read_bytes(link.transport.sqe(slot)));
            self.ready(slot, None, link, execute);
            any = true;
        }
        any
    }

    /// Returns true if any reads are deferred.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Fails a command whose data digest was wrong.
    pub fn bad_data<F>(&mut self, slot: Slot, link: &mut Link<'_, '_, '_, F>) {
        let doom = self.take_doom(slot);
        self.fail(slot, doom.unwrap_or(Status::TRANSIENT_TRANSPORT), link);
    }

    /// Starts a command whose data, if any, has been received.
    pub fn ready<F: Future<Output = Ended>>(
        &mut self,
        slot: Slot,
        data: Option<Buf>,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        if let Some(status) = self.take_doom(slot) {
            return self.end(slot, status, link);
        }
        // The data arrived too late: no command of a terminated or reset controller may take effect.
        if self.granted.has_ended() {
            return;
        }
        if self.fused.holds(slot) {
            let Some(data) = data else { return self.fail(slot, Status::INVALID_FIELD, link) };
            if let Some(pair) = self.fused.data(slot, data) {
                self.start_pair(pair, link, execute);
            }
            return;
        }
        let sqe = *link.transport.sqe(slot);
        let made = self.namespaces.with(sqe.nsid.get(), |export| {
            let info = self.info_for(slot, &export.volume)?;
            let operation = self.harden(operation(&sqe, &info, data)?);
            export.counter.record_start(&operation);
            Ok(match export.volume.try_execute(self.issuer, &operation) {
                Some(outcome) => Begun::Ended(outcome),
                None => Begun::Runs(execute(&export.volume, self.issuer, operation)),
            })
        });
        match made.and_then(|made| made) {
            Ok(Begun::Ended(outcome)) => self.finish(slot, Ok(outcome), Duration::ZERO, link),
            Ok(Begun::Runs(future)) => self.start(Owner::Single(slot), future, link),
            Err(status) => self.end(slot, status, link),
        }
    }

    /// Returns the volume's properties. Fails if the NSID was reassigned after the command arrived.
    fn info_for(&self, slot: Slot, volume: &V) -> Result<VolumeInfo, Status> {
        let info = volume.info();
        let is_it = self.addressed[usize::from(slot.0)] == Some(info.id);
        if is_it { Ok(info) } else { Err(Status::INVALID_NAMESPACE) }
    }

    /// Forces FUA if no volatile write cache was reported to the host, because such a host never flushes.
    fn harden(&self, mut operation: Operation) -> Operation {
        if let Operation::Write { durability, .. }
        | Operation::WriteZeroes { durability, .. }
        | Operation::CompareAndWrite { durability, .. }
        | Operation::Copy { durability, .. } = &mut operation
            && !self.granted.shared.volatile_cache_announced.load(Ordering::Relaxed)
        {
            *durability = Durability::Fua;
        }
        operation
    }

    fn start_pair<F: Future<Output = Ended>>(
        &mut self,
        pair: Ready,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let sqe = *link.transport.sqe(pair.second);
        let Ready { first, second, expected, data } = pair;
        let made = self.namespaces.with(sqe.nsid.get(), |export| {
            self.info_for(first, &export.volume)?;
            let write = operation(&sqe, &self.info_for(second, &export.volume)?, Some(data))?;
            let Operation::Write { range, data, durability } = write else {
                return Err(Status::INVALID_FIELD);
            };
            let fused = Operation::CompareAndWrite { range, expected, data, durability };
            export.counter.record_start(&fused);
            Ok(execute(&export.volume, self.issuer, self.harden(fused)))
        });
        match made.and_then(|made| made) {
            Ok(future) => self.start(Owner::Pair(first, second), future, link),
            Err(status) => {
                self.end(first, status, link);
                self.end(second, Status::ABORTED_FAILED_FUSED, link);
            }
        }
    }

    fn start<F: Future<Output = Ended>>(&mut self, owner: Owner, future: F, link: &mut Link<'_, '_, '_, F>) {
        let Ok(id) = link.slots.insert(future) else {
            unreachable!("there are as many slots as queue entries")
        };
        self.owners[id.index()] = (owner, link.now);
        self.reading_bytes += owner_bytes(owner, link.transport);
        if let Poll::Ready(ended) = link.slots.poll_one(id, link.cx) {
            self.ended(id, ended, link);
        }
    }

    /// Completes finished volume operations until the time slice is used up.
    pub fn poll_ended<F: Future<Output = Ended>>(
        &mut self,
        link: &mut Link<'_, '_, '_, F>,
        turn: &mut TimeSlice,
    ) {
        while !turn.is_exhausted()
            && let Poll::Ready(Some((id, ended))) = link.slots.poll_next(link.cx)
        {
            let before = link.transport.pending_bytes();
            self.ended(id, ended, link);
            turn.charge_completion(link.transport.pending_bytes().saturating_sub(before));
        }
    }

    fn ended<F>(&mut self, id: SlotId, ended: Ended, link: &mut Link<'_, '_, '_, F>) {
        let (owner, began) =
            std::mem::replace(&mut self.owners[id.index()], (Owner::Single(Slot(0)), Instant::FAR_FUTURE));
        self.reading_bytes -= owner_bytes(owner, link.transport);
        // The queue is closing. Without a completion the host retries; a status would report a failure.
        if self.life.is_over() && matches!(ended, Err(VolumeError::Aborted)) {
            return;
        }
        match owner {
            Owner::Single(slot) => self.finish(slot, ended, link.now.since(began), link),
            Owner::Pair(first, second) => match ended {
                Ok(_) => {
                    self.end(first, Status::SUCCESS, link);
                    self.end(second, Status::SUCCESS, link);
                }
                Err(error) => {
                    self.end(first, status(&error), link);
                    self.end(second, Status::ABORTED_FAILED_FUSED, link);
                }
            },
        }
    }

    fn finish<F>(&mut self, slot: Slot, ended: Ended, took: Duration, link: &mut Link<'_, '_, '_, F>) {
        match ended {
            // No I/O command asks for extents or usage.
            Ok(Outcome::Done | Outcome::Extents(_) | Outcome::Usage { .. }) => {
                let sqe = link.transport.sqe(slot);
                if sqe.opcode == io::WRITE {
                    let _ = self.namespaces.with(sqe.nsid.get(), |export| export.counter.record_write(took));
                }
                self.end(slot, Status::SUCCESS, link);
            }
            Ok(Outcome::Data(data)) => {
                self.counts.reads += 1;
                self.counts.read_bytes += data.len() as u64;
                let nsid = link.transport.sqe(slot).nsid.get();
                // I/O to a namespace that has since been detached is not counted.
                let _ =
                    self.namespaces.with(nsid, |export| export.counter.record_read(data.len() as u64, took));
                link.transport.complete(slot, completion(Status::SUCCESS), Some(data), link.now);
            }
            Ok(Outcome::Reservation { report, notices }) => {
                // law: allows extend_from_slice, because these are notices
                self.notices.extend_from_slice(&notices);
                let len = link.transport.sqe(slot).sgl.length.get() as usize;
                let data =
                    report.map(|report| Buf::from_heap(reservation::report_bytes(&report, len).into()));
                self.counts.others += 1;
                link.transport.complete(slot, completion(Status::SUCCESS), data, link.now);
            }
            Err(error) => self.end(slot, status(&error), link),
        }
    }

    /// Completes a command that returns no data.
    fn end<F>(&mut self, slot: Slot, status: Status, link: &mut Link<'_, '_, '_, F>) {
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
            let _ = self.namespaces.with(sqe.nsid.get(), |export| export.counter.record_error());
            self.counts.failed += 1;
            self.note_error(slot, status, link);
        }
        link.transport.complete(slot, completion(status), None, link.now);
    }

    fn note_error<F>(&mut self, slot: Slot, status: Status, link: &Link<'_, '_, '_, F>) {
        // Miscompares and reservation conflicts are part of normal locking between hosts, not faults.
        let ordinary = matches!(
            status,
            Status::COMPARE_FAILURE | Status::ABORTED_FAILED_FUSED | Status::RESERVATION_CONFLICT
        );
        if !ordinary && self.errors.len() < ERRORS_PER_TURN {
            let sqe = link.transport.sqe(slot);
            self.errors.push(IoError {
                cid: sqe.cid.get(),
                status,
                lba: sqe.cdw10_11(),
                nsid: sqe.nsid.get(),
                sqid: self.granted.qid,
            });
        }
    }

    /// Fails a command before execution, and aborts the other command of its fused pair, if any.
    fn fail<F>(&mut self, slot: Slot, status: Status, link: &mut Link<'_, '_, '_, F>) {
        if self.fused.holds(slot)
            && let Some(other) = self.fused.fail(slot)
        {
            self.end_half(other, Status::ABORTED_FAILED_FUSED, link);
        }
        self.end(slot, status, link);
    }

    /// Completes a fused command with `status`, immediately or once its data has been received.
    fn end_half<F>(&mut self, half: Half, status: Status, link: &mut Link<'_, '_, '_, F>) {
        if half.data.is_some() {
            self.end(half.slot, status, link);
        } else {
            self.doomed.push((half.slot, status));
        }
    }

    fn take_doom(&mut self, slot: Slot) -> Option<Status> {
        let at = self.doomed.iter().position(|(doomed, _)| *doomed == slot)?;
        Some(self.doomed.swap_remove(at).1)
    }

    /// Adds the counts of this time slice to the reactor's and the controller's totals.
    pub fn flush_counts(&mut self, stats: &super::stats::IoStats) {
        let counts = std::mem::take(&mut self.counts);
        if counts == IoCounts::default() {
            return;
        }
        stats.add(&counts);
        let shared = &self.granted.shared;
        let add = |counter: &AtomicU64, n| counter.fetch_add(n, Ordering::Relaxed);
        add(&shared.read_commands, counts.reads);
        add(&shared.write_commands, counts.writes);
        add(&shared.bytes_read, counts.read_bytes);
        add(&shared.bytes_written, counts.written_bytes);
    }
}

/// Maximum number of errors reported to the controller manager per time slice; enough for the error log.
const ERRORS_PER_TURN: usize = 8;

/// The parts of the connection that an I/O queue borrows to process commands.
pub(super) struct Link<'a, 'b, 'c, F> {
    pub transport: &'a mut Transport,
    pub slots: &'a mut Slots<F>,
    pub cx: &'b mut Context<'c>,
    pub now: Instant,
}
