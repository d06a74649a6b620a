//! An open simulated disk, whose operations take simulated time.

use std::cell::RefCell;
use std::future::{Future, ready};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::disk::{Disk, DiskError, DiskInfo, DiskProbe, Durability};
use ashlar_env::overlay::{Overlaid, Overlay};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut};

use crate::env::SimEnv;
use crate::event::Kind;
use crate::faults::DiskFaults;
use crate::rng::{Rate, digest};
use crate::world::World;
use crate::world::disk::media::{Content, InFlight, SilentFaults};
use crate::world::disk::{DiskId, FileSystem, schedule};

/// A disk opened by a node. Clones refer to the same handle.
#[derive(Clone)]
pub struct SimDisk {
    env: SimEnv,
    id: DiskId,
    epoch: u32,
    /// The disk's number of hot removals when it was opened.
    removals: u32,
    /// The failure that makes the handle reject writes and flushes.
    latched: Rc<RefCell<Option<String>>>,
    /// If set, receives the writes instead of the medium.
    overlay: Option<Rc<Overlay>>,
}

/// Holds an operation's result until its future is polled.
struct Slot<T> {
    result: Option<Result<T, DiskError>>,
    waker: Option<Waker>,
}

type Shared<T> = Rc<RefCell<Slot<T>>>;

struct Operation<T>(Shared<T>);

impl<T> Future for Operation<T> {
    type Output = Result<T, DiskError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut slot = self.0.borrow_mut();
        if let Some(result) = slot.result.take() {
            return Poll::Ready(result);
        }
        slot.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// An operation's timing, chosen randomly when it is issued.
struct Timing {
    operation: u64,
    /// Nanoseconds from issue to effect, and from effect to completion.
    effect_ns: u64,
    rest_ns: u64,
}

/// A write, a discard or zeroes, as contents of sectors.
struct Change {
    first: u64,
    contents: Vec<Content>,
    fua: bool,
    digest: u64,
}

impl SimDisk {
    pub(crate) fn open(env: &SimEnv, id: DiskId) -> Self {
        let mut disks = env.world().disks.borrow_mut();
        let media = disks.media(id);
        media.holder = Some(env.node());
        let latched = Rc::new(RefCell::new(media.broken.clone()));
        let (epoch, removals) = (media.epoch, media.removals);
        Self { env: env.clone(), id, epoch, removals, latched, overlay: None }
    }

    fn world(&self) -> &Rc<World> {
        self.env.world()
    }

    /// Returns this disk's fault profile.
    fn faults(&self) -> DiskFaults {
        self.world().disks.borrow_mut().media(self.id).faults.unwrap_or(self.world().profile.disk)
    }

    fn check_present(&self) -> Result<(), DiskError> {
        let is_present = self.world().disks.borrow_mut().media(self.id).removals == self.removals;
        if is_present { Ok(()) } else { Err(DiskError::Gone) }
    }

    /// Checks for errors that are known when a write is issued.
    fn reject_write(&self, start: u64, len: u64) -> Result<(), DiskError> {
        self.check_present()?;
        let mut disks = self.world().disks.borrow_mut();
        let media = disks.media(self.id);
        if media.info().read_only {
            return Err(DiskError::ReadOnly);
        }
        media.check(start, len)?;
        match &*self.latched.borrow() {
            Some(why) => Err(DiskError::Latched(why.clone())),
            None => Ok(()),
        }
    }

    fn timing(&self) -> Timing {
        let faults = self.faults();
        let mut disks = self.world().disks.borrow_mut();
        let media = disks.media(self.id);
        let mut total = media.rng.tail(faults.latency_mean.as_nanos() as u64);
        if media.rng.hits(faults.slow) {
            total = total.saturating_add(media.rng.below(faults.slow_max.as_nanos() as u64));
        }
        let effect_ns = media.rng.between(0, total);
        Timing { operation: media.next_operation_id(), effect_ns, rest_ns: total - effect_ns }
    }

    /// Returns the timing of an operation that transfers `bytes` once the earlier transfers have ended.
    fn transfer_timing(&self, bytes: u64) -> Timing {
        let mut timing = self.timing();
        if let Some(transfer_ns) = (bytes * 1_000_000_000).checked_div(self.faults().bytes_per_second) {
            let (now, mut disks) = (self.world().now.get(), self.world().disks.borrow_mut());
            let media = disks.media(self.id);
            media.busy_until = media.busy_until.max(now) + transfer_ns;
            timing.effect_ns += media.busy_until - now;
        }
        timing
    }

    fn log(&self, kind: Kind, operation: u64, what: u64) {
        self.world().log(kind, u64::from(self.id.0), operation, what);
    }

    /// Runs `effect` when the operation takes effect. At completion, runs `complete` and then delivers the
    /// result. Neither runs after a crash.
    fn run<T: 'static>(
        &self,
        timing: Timing,
        effect: impl FnOnce(&Self) -> Result<T, DiskError> + 'static,
        complete: impl FnOnce(&Self) + 'static,
    ) -> Operation<T> {
        let slot: Shared<T> = Rc::new(RefCell::new(Slot { result: None, waker: None }));
        let (disk, shared) = (self.clone(), Rc::clone(&slot));
        schedule(self.world(), self.id, timing.effect_ns, move |world| {
            if disk.has_crashed() {
                return;
            }
            let result = disk.check_present().and_then(|()| effect(&disk));
            world.after(timing.rest_ns, move |_| {
                if disk.has_crashed() {
                    return;
                }
                let result = disk.check_present().and(result);
                if result.is_ok() {
                    complete(&disk);
                }
                disk.log(Kind::DiskComplete, timing.operation, u64::from(result.is_err()));
                let waker = {
                    let mut slot = shared.borrow_mut();
                    slot.result = Some(result);
                    slot.waker.take()
                };
                if let Some(waker) = waker {
                    waker.wake();
                }
            });
        });
        Operation(slot)
    }

    /// Returns an operation that completes with `result` and has no effect.
    fn end<T: 'static>(&self, result: Result<T, DiskError>) -> Operation<T> {
        let timing = self.timing();
        self.run(timing, move |_| result, |_| ())
    }

    fn fail<T: 'static>(&self, error: DiskError) -> Operation<T> {
        self.end(Err(error))
    }

    /// Whether the node that opened the disk has crashed since.
    fn has_crashed(&self) -> bool {
        self.world().disks.borrow_mut().media(self.id).epoch != self.epoch || !self.env.is_alive()
    }

    fn latch(&self, why: &str) -> DiskError {
        self.latched.borrow_mut().get_or_insert_with(|| why.to_owned());
        if self.faults().write_error_persists {
            self.world().disks.borrow_mut().media(self.id).broken = Some(why.to_owned());
        }
        DiskError::Medium(why.to_owned())
    }

    fn change(&self, change: Change) -> Operation<()> {
        let world = Rc::clone(self.world());
        let faults = self.faults();
        let timing = self.transfer_timing(change.contents.iter().flatten().map(|it| it.len() as u64).sum());
        let operation = timing.operation;
        let (first, count) = (change.first, change.contents.len() as u64);
        let planted = world.planted;
        let (fails, silent_faults, cut) = {
            let mut disks = world.disks.borrow_mut();
            let media = disks.media(self.id);
            if let Err(error) = media.reserve(first, count) {
                drop(disks);
                return self.fail(error);
            }
            let fails = media.rng.hits(faults.write_error);
            let mut silent_faults = media.silent_faults(&faults);
            silent_faults.lost |= planted.disk_reads_stale && media.rng.hits(Rate(2000));
            let lies = media.rng.hits(faults.lying_flush) || planted.fua_stays_cached;
            let fua = change.fua && !lies;
            let cut = media.rng.hits(Rate::percent(20)).then(|| media.rng.index(count as usize + 1));
            media.start_write(operation, InFlight { first, contents: change.contents.clone(), fua });
            (fails, silent_faults, cut)
        };
        self.log(Kind::DiskIssue, operation, first);
        if let Some(cut) = cut {
            self.land_part_early(operation, cut, timing.effect_ns);
        }
        if planted.disk_repeats_write {
            self.repeat_later(&change, &timing);
        }
        let digest = change.digest;
        self.run(
            timing,
            move |disk| disk.land(operation, digest, fails, silent_faults),
            move |disk| disk.world().disks.borrow_mut().media(disk.id).complete(operation, first, count),
        )
    }

    /// Makes a prefix of a write take effect before the rest.
    fn land_part_early(&self, operation: u64, count: usize, before_ns: u64) {
        let disk = self.clone();
        let wait = self.world().disks.borrow_mut().media(self.id).rng.between(0, before_ns);
        self.world().after(wait, move |world| {
            if !disk.has_crashed() {
                world.marks.hit("disk: write landed in two parts");
                world.disks.borrow_mut().media(disk.id).land_part(operation, count);
            }
        });
    }

    fn land(
        &self,
        operation: u64,
        digest: u64,
        fails: bool,
        silent_faults: SilentFaults,
    ) -> Result<(), DiskError> {
        let world = self.world();
        let mut disks = world.disks.borrow_mut();
        let media = disks.media(self.id);
        if silent_faults != SilentFaults::default() {
            world.log(Kind::Fault, u64::from(self.id.0), operation, 0);
        }
        if fails {
            media.land_some(operation);
            let why = format!("{}: write failed", media.name);
            drop(disks);
            world.marks.hit("disk: write error");
            return Err(self.latch(&why));
        }
        media.land(operation, silent_faults);
        drop(disks);
        self.log(Kind::DiskLand, operation, digest);
        Ok(())
    }

    /// Planted bug: repeats the write long after its completion.
    fn repeat_later(&self, change: &Change, timing: &Timing) {
        let mut disks = self.world().disks.borrow_mut();
        let media = disks.media(self.id);
        if !media.rng.hits(Rate(5000)) {
            return;
        }
        let again = media.next_operation_id();
        let wait = timing.effect_ns + timing.rest_ns + media.rng.between(1_000_000, 50_000_000);
        let write = InFlight { first: change.first, contents: change.contents.clone(), fua: change.fua };
        drop(disks);
        let disk = self.clone();
        self.world().after(wait, move |world| {
            if !disk.has_crashed() {
                let mut disks = world.disks.borrow_mut();
                disks.media(disk.id).start_write(again, write);
                disks.media(disk.id).land(again, SilentFaults::default());
            }
        });
    }

    /// Applies `act` to the file system below the disk; `None` if there is none.
    fn in_file_system<T>(&self, act: impl FnOnce(&mut FileSystem) -> T) -> Option<T> {
        self.world().disks.borrow_mut().media(self.id).file_system.as_mut().map(act)
    }

    /// Fails a write for lack of space. Any of its sectors may have been written.
    fn run_out_of_space(&self, change: Change) -> Operation<()> {
        let timing = self.timing();
        let operation = timing.operation;
        let write = InFlight { first: change.first, contents: change.contents, fua: change.fua };
        self.world().disks.borrow_mut().media(self.id).start_write(operation, write);
        let land = move |disk: &Self| {
            disk.world().disks.borrow_mut().media(disk.id).land_some(operation);
            Err(DiskError::NoSpace)
        };
        self.run(timing, land, |_| ())
    }

    fn sectors(&self, start: u64, len: u64) -> (u64, u64) {
        let size = self.world().disks.borrow_mut().media(self.id).sector_bytes();
        (start / size, len / size)
    }
}

impl Disk for SimDisk {
    fn info(&self) -> DiskInfo {
        match &self.overlay {
            Some(overlay) => overlay.info(),
            None => self.world().disks.borrow_mut().media(self.id).info(),
        }
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let len = buf.len() as u64;
        let fits = self.world().disks.borrow_mut().media(self.id).check(start, len);
        if let Err(error) = fits {
            return self.fail(error);
        }
        let timing = self.transfer_timing(len);
        self.log(Kind::DiskIssue, timing.operation, start);
        let faults = self.faults();
        let read = move |disk: &Self| {
            let world = disk.world();
            let mut disks = world.disks.borrow_mut();
            let media = disks.media(disk.id);
            if media.decay(start, len, faults.latent_read_error) {
                world.marks.hit("disk: latent sector error");
            }
            let from = media.misdirect(start, len, faults.misdirected_read);
            if from != start {
                world.marks.hit("disk: misdirected read");
            }
            media.read(from, &mut buf)?;
            if let Some(overlay) = &disk.overlay {
                overlay.apply(start, &mut buf);
            }
            Ok(buf)
        };
        self.run(timing, read, |_| ())
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if let Some(overlay) = &self.overlay {
            return self.end(overlay.write(start, &data));
        }
        if let Err(error) = self.reject_write(start, data.len() as u64) {
            return self.fail(error);
        }
        let (first, _) = self.sectors(start, 0);
        let contents = self.world().disks.borrow_mut().media(self.id).contents(&data);
        let fua = durability == Durability::Fua;
        let change = Change { first, contents, fua, digest: digest(&data) };
        match self.in_file_system(|below| below.write(&(start..start + data.len() as u64))) {
            Some(Err(_)) => self.run_out_of_space(change),
            _ => self.change(change),
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if self.overlay.is_some() {
            return self.end(Ok(()));
        }
        if let Err(error) = self.reject_write(0, 0) {
            // A device that cannot be written has nothing to flush.
            let done = if error == DiskError::ReadOnly { Ok(()) } else { Err(error) };
            return self.end(done);
        }
        let timing = self.timing();
        let faults = self.faults();
        let (mark, fails, lies) = {
            let mut disks = self.world().disks.borrow_mut();
            let media = disks.media(self.id);
            (media.completions(), media.rng.hits(faults.flush_error), media.rng.hits(faults.lying_flush))
        };
        let lies = lies || self.world().planted.flush_does_nothing;
        self.log(Kind::DiskIssue, timing.operation, u64::MAX);
        let flush = move |disk: &Self| {
            if fails {
                disk.world().marks.hit("disk: flush error");
                return Err(disk.latch("flush failed"));
            }
            if !lies {
                disk.world().disks.borrow_mut().media(disk.id).flush(mark);
            }
            Ok(())
        };
        self.run(timing, flush, |_| ())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if self.overlay.is_some() {
            return self.fail(DiskError::Unsupported);
        }
        if let Err(error) = self.reject_write(range.start, range.len) {
            return self.fail(error);
        }
        let (first, count) = self.sectors(range.start, range.len);
        self.in_file_system(|below| below.discard(&(range.start..range.end())));
        let contents = self.world().disks.borrow_mut().media(self.id).discarded(first, count);
        self.change(Change { first, contents, fua: false, digest: 0 })
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if let Some(overlay) = &self.overlay {
            return self.end(overlay.write_zeroes(range));
        }
        if let Err(error) = self.reject_write(range.start, range.len) {
            return self.fail(error);
        }
        let (first, count) = self.sectors(range.start, range.len);
        let contents = vec![None; count as usize];
        self.change(Change { first, contents, fua: durability == Durability::Fua, digest: 0 })
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let allocated = self.in_file_system(|below| below.preallocate(&(range.start..range.end())));
        let operation = allocated.map(|allocated| self.end(allocated));
        async move {
            match operation {
                Some(operation) => operation.await,
                None => Ok(()),
            }
        }
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        ready(self.check_present().map(|()| DiskProbe {
            size_bytes: self.info().size_bytes,
            file: self.in_file_system(|below| below.space()),
        }))
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if self.overlay.is_some() {
            return self.fail(DiskError::Unsupported);
        }
        let block = u64::from(self.info().block_bytes);
        if self.info().read_only {
            return self.fail(DiskError::ReadOnly);
        }
        if !size_bytes.is_multiple_of(block) {
            return self.fail(DiskError::OutOfRange);
        }
        let timing = self.timing();
        let resize = move |disk: &Self| {
            disk.world().disks.borrow_mut().media(disk.id).resize(size_bytes);
            Ok(())
        };
        self.run(timing, resize, |_| ())
    }
}

impl Overlaid for SimDisk {
    fn overlaid(&self) -> Self {
        assert!(self.overlay.is_none(), "nested overlays are not supported");
        Self { overlay: Some(Rc::new(Overlay::new(self.info()))), ..self.clone() }
    }
}
