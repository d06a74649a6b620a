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
use crate::scsi::{Attribute, Completion, Data, Finish, Nexus, Status, Step};
use crate::session::{Admission, Management, SENDING_BYTES_MAX, Session, TaskId};

/// The result of a volume operation.
pub(super) type Ended = Result<Outcome, VolumeError>;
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
    owners: Vec<Option<Owner>>,
    long_owners: Vec<Option<Owner>>,
    /// Task management functions that wait for other sessions.
    pub managing: Vec<Management>,
    /// Set while writes that have not started are held back.
    pub held: Option<WritePause>,
    counts: IoCounts,
}

/// A command in execution.
struct Owner {
    id: TaskId,
    finish: Option<Finish>,
    kind: Kind,
    counter: Option<Counter>,
    began: Instant,
}

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write { bytes: u64 },
    Other,
}

/// The connection state that command execution borrows.
pub(super) struct Link<'a, 'b, 'c, F> {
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
            owners: Vec::new(),
            long_owners: Vec::new(),
            managing: Vec::new(),
            held: None,
            counts: IoCounts::default(),
        }
    }

    /// Aborts throttled operations that have not started, multi-operation commands and foreground copies, on
    /// the LUNs that match `concerns`.
    pub fn abort_pending(&self, concerns: impl Fn(u16) -> bool) {
        let issuer = Issuer { queue: Issuer::ANY_QUEUE, ..self.nexus.issuer() };
        let units = self.export.units.borrow();
        units.iter().filter(|unit| concerns(unit.lun)).for_each(|unit| self.abort_on_unit(unit, issuer));
    }

    /// Cancels the throttled operations and remaining steps of one aborted command.
    pub fn aborted(&self, id: TaskId, session: &Session) {
        // The command may have completed since, and its task number may have been reused.
        if session.halted(id).is_none() {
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
    pub fn hold(&mut self, held: bool) -> bool {
        if held == self.held.is_some() {
            return false;
        }
        let issuer = Issuer { queue: Issuer::ANY_QUEUE, ..self.nexus.issuer() };
        let unit = self.export.units.borrow().iter().next().map(|unit| unit.volume.clone());
        self.held = unit.filter(|_| held).map(|volume| WritePause::new(volume, issuer));
        true
    }

    /// Admits a newly arrived command, and schedules it if it needs no Data-Out.
    pub fn arrive<F: Future<Output = Ended>>(
        &mut self,
        id: TaskId,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let units = self.export.units.borrow();
        let request = link.session.request(id);
        let (at, wanted) = (usize::from(id.0), units.wanted_bytes(request));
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
    pub fn ready<F: Future<Output = Ended>>(
        &mut self,
        id: TaskId,
        data: Data,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        let first = link.session.request(id).attribute == Attribute::HeadOfQueue;
        let next =
            first || self.deferred.is_empty() && link.session.is_enabled(id, link.session.task_order());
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
        let held = self.reading_bytes + session.pending_bytes();
        request.in_bytes == 0 || held == 0 || held + request.in_bytes as usize <= SENDING_BYTES_MAX
    }

    /// Returns the index of the next deferred command to start. Dormant commands are skipped: one that became
    /// ready early must not block the older command that it waits for.
    fn next_deferred(&self, session: &Session) -> Option<usize> {
        let order = session.task_order();
        let at = self.deferred.iter().position(|(id, _)| session.is_enabled(*id, order))?;
        self.fits_read_budget(self.deferred[at].0, session).then_some(at)
    }

    /// Starts enabled deferred commands until the connection's time slice ends. Returns true on progress.
    pub fn start_deferred<F: Future<Output = Ended>>(
        &mut self,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        turn: &mut TimeSlice,
    ) -> bool {
        let mut any = self.drop_halted(link);
        while turn.may_receive(link.session.pending_bytes())
            && let Some(at) = self.next_deferred(link.session)
            && let Some((id, data)) = self.deferred.remove(at)
        {
            turn.charge_transfer(link.session.request(id).in_bytes as usize);
            self.start(id, data, link, execute);
            any = true;
        }
        any
    }

    /// Completes deferred commands that have been aborted. Returns true if there were any.
    fn drop_halted<F>(&mut self, link: &mut Link<'_, '_, '_, F>) -> bool {
        let before = self.deferred.len();
        self.deferred.retain(|(id, _)| match link.session.halted(*id) {
            Some(completion) => {
                link.session.complete(*id, completion, link.now);
                false
            }
            None => true,
        });
        self.deferred.len() < before
    }

    fn start<F: Future<Output = Ended>>(
        &mut self,
        id: TaskId,
        data: Data,
        link: &mut Link<'_, '_, '_, F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) {
        if let Some(completion) = link.session.halted(id) {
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
        let began = link.now;
        match step {
            Step::Done(completion) => {
                self.end(Owner { id, finish: None, kind: Kind::Other, counter, began }, completion, link);
            }
            Step::Operate { volume, operation, finish } => {
                if let Some(counter) = &counter {
                    counter.record_start(&operation);
                }
                let issuer = Issuer { queue: id.0, owner: self.owner, ..self.nexus.issuer() };
                let kind = kind(&operation);
                if let Some(outcome) = volume.try_execute(issuer, &operation) {
                    let owner = Owner { id, finish: None, kind, counter, began };
                    return self.end(owner, finish.completion(Ok(outcome)), link);
                }
                let owner = Owner { id, finish: Some(finish), kind, counter, began };
                let future = execute(&volume, issuer, operation);
                let Ok(slot) = link.slots.insert(future) else {
                    unreachable!("there is a slot for every task")
                };
                put(&mut self.owners, slot, owner);
                if let Poll::Ready(ended) = link.slots.poll_one(slot, link.cx) {
                    self.operation_ended(slot, ended, link);
                }
            }
            Step::Long(future) => {
                let Ok(slot) = link.longs.insert(future) else {
                    unreachable!("there is a slot for every task")
                };
                let owner = Owner { id, finish: None, kind: Kind::Other, counter, began };
                put(&mut self.long_owners, slot, owner);
                if let Poll::Ready(completion) = link.longs.poll_one(slot, link.cx) {
                    self.long_ended(slot, completion, link);
                }
            }
        }
    }

    /// Processes completed volume operations until the time slice ends.
    pub fn poll_ended<F: Future<Output = Ended>>(
        &mut self,
        link: &mut Link<'_, '_, '_, F>,
        turn: &mut TimeSlice,
    ) {
        while !turn.is_exhausted()
            && let Poll::Ready(Some((slot, ended))) = link.slots.poll_next(link.cx)
        {
            let before = link.session.pending_bytes();
            self.operation_ended(slot, ended, link);
            turn.charge_completion(link.session.pending_bytes().saturating_sub(before));
        }
        while !turn.is_exhausted()
            && let Poll::Ready(Some((slot, completion))) = link.longs.poll_next(link.cx)
        {
            let before = link.session.pending_bytes();
            self.long_ended(slot, completion, link);
            turn.charge_completion(link.session.pending_bytes().saturating_sub(before));
        }
    }

    fn operation_ended<F>(&mut self, slot: SlotId, ended: Ended, link: &mut Link<'_, '_, '_, F>) {
        let mut owner = take(&mut self.owners, slot);
        let finish = owner.finish.take().expect("every operation has a Finish");
        self.end(owner, finish.completion(ended), link);
    }

    fn long_ended<F>(&mut self, slot: SlotId, completion: Completion, link: &mut Link<'_, '_, '_, F>) {
        let owner = take(&mut self.long_owners, slot);
        self.end(owner, completion, link);
    }

    fn end<F>(&mut self, owner: Owner, completion: Completion, link: &mut Link<'_, '_, '_, F>) {
        self.count(&owner, &completion, link.now);
        self.reading_bytes -= link.session.request(owner.id).in_bytes as usize;
        link.session.complete(owner.id, completion, link.now);
    }

    fn count(&mut self, owner: &Owner, completion: &Completion, now: Instant) {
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
            _ if !good => volume.record_error(),
            Kind::Read => volume.record_read(read_bytes, now.since(owner.began)),
            Kind::Write { .. } => volume.record_write(now.since(owner.began)),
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

fn put(owners: &mut Vec<Option<Owner>>, slot: SlotId, owner: Owner) {
    if owners.len() <= slot.index() {
        owners.resize_with(slot.index() + 1, || None);
    }
    owners[slot.index()] = Some(owner);
}

fn take(owners: &mut [Option<Owner>], slot: SlotId) -> Owner {
    owners[slot.index()].take().expect("a completed slot has an owner")
}
