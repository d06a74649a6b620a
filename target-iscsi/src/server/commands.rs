//! Executes a session's commands on the volumes.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::slots::{SlotId, Slots};
use ashlar_env::time_slice::TimeSlice;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume, VolumeError, WritePause};

use super::exports::{Counter, Export};
use super::stats::{IoCounts, IoStats};
use crate::scsi::units::MappedUnit;
use crate::scsi::{Attribute, Cdb, Completion, Data, Finish, Nexus, Status, Step};
use crate::session::{Admission, Management, SENDING_BYTES_MAX, Session, TaskId};

/// The result of a volume operation.
pub(super) type OperationResult = Result<Outcome, VolumeError>;
/// A command of several operations.
pub(super) type Long = Pin<Box<dyn Future<Output = Completion>>>;

/// The execution state of a session's commands.
pub(super) struct Commands<V> {
    pub nexus: Nexus,
    pub export: Rc<Export<V>>,
    /// The buffer pool account that reads are charged to.
    owner: BufOwner,
    /// The volume that each task addressed on arrival. The LUN may be remapped before the task starts.
    addressed: Vec<Option<VolumeId>>,
    /// Commands, with their Data-Out, that are dormant or wait for read budget; in the order in which they
    /// became ready.
    deferred: VecDeque<(TaskId, Data)>,
    /// The total expected Data-In length of the executing commands, in bytes.
    reading_bytes: usize,
    /// The command in each operation slot and, in the next field, in each slot for multi-operation commands.
    in_flight: Vec<Option<InFlight>>,
    long_in_flight: Vec<Option<InFlight>>,
    /// Task management functions that wait for other sessions.
    pub pending_management: Vec<Management>,
    /// Set while writes that have not started are held back.
    pub pause: Option<WritePause>,
    counts: IoCounts,
}

/// A command in execution.
struct InFlight {
    id: TaskId,
    finish: Option<Finish>,
    kind: Kind,
    counter: Option<Counter>,
    started_at: Instant,
}

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write { bytes: u64 },
    Other,
}

/// The connection state that command execution borrows.
pub(super) struct ConnectionContext<'a, 'b, 'c, F> {
    pub session: &'a mut Session,
    pub slots: &'a mut Slots<F>,
    pub longs: &'a mut Slots<Long>,
    pub cx: &'b mut Context<'c>,
    pub now: Instant,
}

impl<V: Volume> Commands<V> {
    pub fn new(nexus: Nexus, export: Rc<Export<V>>, owner: BufOwner) -> Self {
        Self {
            nexus,
            export,
            owner,
            addressed: Vec::new(),
            deferred: VecDeque::new(),
            reading_bytes: 0,
            in_flight: Vec::new(),
            long_in_flight: Vec::new(),
            pending_management: Vec::new(),
            pause: None,
            counts: IoCounts::default(),
        }
    }

    /// Aborts throttled operations that have not started, multi-operation commands and foreground copies, on
    /// the LUNs that match `affects`.
    pub fn abort_pending(&self, affects: impl Fn(u16) -> bool) {
        let issuer = Issuer { queue: Issuer::ANY_QUEUE, ..self.nexus.issuer() };
        let units = self.export.units.borrow();
        units.iter().filter(|unit| affects(unit.lun)).for_each(|unit| self.abort_on_unit(unit, issuer));
    }

    /// Cancels the throttled operations and remaining steps of one aborted command.
    pub fn aborted(&self, id: TaskId, session: &Session) {
        // The command may have completed since, and its task number may have been reused.
        if session.aborted_completion(id).is_none() {
            return;
        }
        let issuer = Issuer { queue: id.0, ..self.nexus.issuer() };
        // A copy may be throttled by the I/O limits of a unit other than the addressed one.
        self.export.units.borrow().iter().for_each(|unit| self.abort_on_unit(unit, issuer));
    }

    fn abort_on_unit(&self, unit: &MappedUnit<V>, issuer: Issuer) {
        unit.volume.abort_queued(issuer);
        self.nexus.abort_long(unit.unit.volume.id, issuer);
        self.nexus.shared().copies.abort(unit.unit.volume.id, issuer);
    }

    /// Holds back or releases the session's writes, including background copies. Returns true if the state
    /// changed.
    pub fn set_paused(&mut self, paused: bool) -> bool {
        if paused == self.pause.is_some() {
            return false;
        }
        let issuer = Issuer { queue: Issuer::ANY_QUEUE, ..self.nexus.issuer() };
        let unit = self.export.units.borrow().iter().next().map(|unit| unit.volume.clone());
        self.pause = unit.filter(|_| paused).map(|volume| WritePause::new(volume, issuer));
        true
    }

    /// Admits a newly arrived command, and schedules it if it needs no Data-Out.
    pub fn arrive<F: Future<Output = OperationResult>>(
        &mut self,
        id: TaskId,
        link: &mut ConnectionContext<'_, '_, '_, F>,
        execute: &impl Fn(V, Issuer, Operation) -> F,
    ) {
        let units = self.export.units.borrow();
        let request = link.session.request(id);
        let at = usize::from(id.0);
        let wanted = units.wanted_bytes(request);
        if self.addressed.len() <= at {
            self.addressed.resize(at + 1, None);
        }
        self.addressed[at] = units.volume_at(request.lun);
        drop(units);
        if matches!(link.session.admit(id, wanted, link.now), Admission::Ready) {
            self.ready(id, Data::None, link, execute);
        }
    }

    /// Starts or defers a command whose Data-Out is complete.
    pub fn ready<F: Future<Output = OperationResult>>(
        &mut self,
        id: TaskId,
        data: Data,
        link: &mut ConnectionContext<'_, '_, '_, F>,
        execute: &impl Fn(V, Issuer, Operation) -> F,
    ) {
        let request = link.session.request(id);
        let first = request.attribute == Attribute::HeadOfQueue;
        // A write must not hold its buffers behind deferred reads, because the executing ones may wait for those.
        let is_its_turn = self.deferred.is_empty() || request.in_bytes == 0;
        let next = first || is_its_turn && link.session.is_enabled(id, link.session.task_order());
        if next && self.fits_read_budget(id, link.session) {
            self.start(id, data, link, execute);
        } else if first {
            self.deferred.push_front((id, data));
        } else {
            self.deferred.push_back((id, data));
        }
    }

    /// Returns true if the command's Data-In fits the session's budget. The data occupies the reactor's
    /// shared buffers until the initiator has read it, so a slow initiator must be limited to its share.
    fn fits_read_budget(&self, id: TaskId, session: &Session) -> bool {
        let request = session.request(id);
        let buffered = self.reading_bytes + session.pending_bytes();
        request.in_bytes == 0 || buffered == 0 || buffered + request.in_bytes as usize <= SENDING_BYTES_MAX
    }

    /// Returns the index of the next deferred command to start. Dormant commands are skipped: one that became
    /// ready early must not block the older command that it waits for.
    fn next_deferred(&self, session: &Session) -> Option<usize> {
        let order = session.task_order();
        let at = self.deferred.iter().position(|(id, _)| session.is_enabled(*id, order))?;
        self.fits_read_budget(self.deferred[at].0, session).then_some(at)
    }

    /// Starts enabled deferred commands until the connection's time slice ends. Returns true on progress.
    pub fn start_deferred<F: Future<Output = OperationResult>>(
        &mut self,
        link: &mut ConnectionContext<'_, '_, '_, F>,
        execute: &impl Fn(V, Issuer, Operation) -> F,
        slice: &mut TimeSlice,
    ) -> bool {
        let mut any = self.complete_aborted(link);
        while slice.may_receive(link.session.pending_bytes())
            && let Some(at) = self.next_deferred(link.session)
            && let Some((id, data)) = self.deferred.remove(at)
        {
            slice.charge_transfer(link.session.request(id).in_bytes as usize);
            self.start(id, data, link, execute);
            any = true;
        }
        any
    }

    /// Completes deferred commands that have been aborted. Returns true if there were any.
    fn complete_aborted<F>(&mut self, link: &mut ConnectionContext<'_, '_, '_, F>) -> bool {
        let before = self.deferred.len();
        self.deferred.retain(|(id, _)| match link.session.aborted_completion(*id) {
            Some(completion) => {
                link.session.complete(*id, completion, link.now);
                false
            }
            None => true,
        });
        self.deferred.len() < before
    }

    fn start<F: Future<Output = OperationResult>>(
        &mut self,
        id: TaskId,
        data: Data,
        link: &mut ConnectionContext<'_, '_, '_, F>,
        execute: &impl Fn(V, Issuer, Operation) -> F,
    ) {
        if let Some(completion) = link.session.aborted_completion(id) {
            return link.session.complete(id, completion, link.now);
        }
        link.session.begin(id);
        let request = link.session.request(id);
        let units = self.export.units.borrow();
        let is_same = units.volume_at(request.lun) == self.addressed[usize::from(id.0)];
        let step = if is_same { units.start(&self.nexus, request, data) } else { units.no_unit(request) };
        drop(units);
        let counter = self.export.counter(request.lun);
        self.reading_bytes += request.in_bytes as usize;
        let started_at = link.now;
        match step {
            Step::Done(completion) => {
                self.end(
                    InFlight { id, finish: None, kind: Kind::Other, counter, started_at },
                    completion,
                    link,
                );
            }
            Step::Operate { volume, operation, finish } => {
                if let Some(counter) = &counter {
                    counter.record_start(&operation);
                }
                let issuer = Issuer { queue: id.0, owner: self.owner, ..self.nexus.issuer() };
                let kind = kind(&operation);
                if let Some(outcome) = volume.try_execute(issuer, &operation) {
                    let owner = InFlight { id, finish: None, kind, counter, started_at };
                    return self.end(owner, finish.completion(Ok(outcome)), link);
                }
                let owner = InFlight { id, finish: Some(finish), kind, counter, started_at };
                // There is a slot for every task.
                let slot = link.slots.insert_with(|| execute(volume, issuer, operation));
                put(&mut self.in_flight, slot, owner);
                if let Poll::Ready(result) = link.slots.poll_one(slot, link.cx) {
                    self.operation_completed(slot, result, link);
                }
            }
            Step::Long(future) => {
                let Ok(slot) = link.longs.insert(future) else {
                    unreachable!("there is a slot for every task")
                };
                let owner = InFlight { id, finish: None, kind: Kind::Other, counter, started_at };
                put(&mut self.long_in_flight, slot, owner);
                if let Poll::Ready(completion) = link.longs.poll_one(slot, link.cx) {
                    self.long_completed(slot, completion, link);
                }
            }
        }
    }

    /// Processes completed volume operations until the time slice ends.
    pub fn poll_completions<F: Future<Output = OperationResult>>(
        &mut self,
        link: &mut ConnectionContext<'_, '_, '_, F>,
        slice: &mut TimeSlice,
    ) {
        while !slice.is_exhausted()
            && let Poll::Ready(Some((slot, result))) = link.slots.poll_next(link.cx)
        {
            let before = link.session.pending_bytes();
            self.operation_completed(slot, result, link);
            slice.charge_completion(link.session.pending_bytes().saturating_sub(before));
        }
        while !slice.is_exhausted()
            && let Poll::Ready(Some((slot, completion))) = link.longs.poll_next(link.cx)
        {
            let before = link.session.pending_bytes();
            self.long_completed(slot, completion, link);
            slice.charge_completion(link.session.pending_bytes().saturating_sub(before));
        }
    }

    fn operation_completed<F>(
        &mut self,
        slot: SlotId,
        result: OperationResult,
        link: &mut ConnectionContext<'_, '_, '_, F>,
    ) {
        let mut owner = take(&mut self.in_flight, slot);
        let finish = owner.finish.take().expect("every operation has a Finish");
        self.end(owner, finish.completion(result), link);
    }

    fn long_completed<F>(
        &mut self,
        slot: SlotId,
        completion: Completion,
        link: &mut ConnectionContext<'_, '_, '_, F>,
    ) {
        let owner = take(&mut self.long_in_flight, slot);
        self.end(owner, completion, link);
    }

    fn end<F>(
        &mut self,
        owner: InFlight,
        completion: Completion,
        link: &mut ConnectionContext<'_, '_, '_, F>,
    ) {
        self.count(&owner, &link.session.request(owner.id).cdb, &completion, link.now);
        self.reading_bytes -= link.session.request(owner.id).in_bytes as usize;
        link.session.complete(owner.id, completion, link.now);
    }

    fn count(&mut self, owner: &InFlight, cdb: &Cdb, completion: &Completion, now: Instant) {
        let good = completion.status == Status::Good;
        let read_bytes = completion.data.bytes() as u64;
        match owner.kind {
            Kind::Read => {
                self.counts.reads += 1;
                self.counts.read_bytes += read_bytes;
            }
            Kind::Write { bytes } => {
                self.counts.writes += 1;
                self.counts.written_bytes += if good { bytes } else { 0 };
            }
            Kind::Other => self.counts.others += 1,
        }
        self.counts.failed += u64::from(!good);
        let Some(volume) = &owner.counter else { return };
        match owner.kind {
            _ if completion.is_io_error(cdb.is_read_or_write()) => volume.record_error(),
            _ if !good => {}
            Kind::Read => volume.record_read(read_bytes, now.since(owner.started_at)),
            Kind::Write { .. } => volume.record_write(now.since(owner.started_at)),
            Kind::Other => {}
        }
    }

    /// Adds the counts of this time slice to the reactor's statistics.
    pub fn flush_counts(&mut self, stats: &IoStats) {
        let counts = std::mem::take(&mut self.counts);
        if counts != IoCounts::default() {
            stats.add(&counts);
        }
    }
}

fn kind(operation: &Operation) -> Kind {
    match operation {
        Operation::Read { .. } => Kind::Read,
        Operation::Write { data, .. } => Kind::Write { bytes: data.len() as u64 },
        _ => Kind::Other,
    }
}

fn put(in_flight: &mut Vec<Option<InFlight>>, slot: SlotId, owner: InFlight) {
    if in_flight.len() <= slot.index() {
        in_flight.resize_with(slot.index() + 1, || None);
    }
    in_flight[slot.index()] = Some(owner);
}

fn take(in_flight: &mut [Option<InFlight>], slot: SlotId) -> InFlight {
    in_flight[slot.index()].take().expect("a completed slot has an owner")
}
