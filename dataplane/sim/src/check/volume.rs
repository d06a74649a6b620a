//! The consistency checker of one volume. It combines the register checker, crash oracle and stamps behind an
//! interface of multi-block commands, for use by host models.
//!
//! A host records the start of a command, issues it, and reports its outcome. A multi-block command is a set
//! of independent register operations that share the command's interval. Retries count as one command, from
//! the first submission to the final reply. One checker serves all hosts and paths of a volume, and its
//! methods must be called in event order.

use std::collections::BTreeSet;
use std::ops::Range;

use super::atomic::AtomicWrites;
use super::crash::{FlushId, Oracle, WriteId};
use super::register::{Checker, OperationId};
use super::stamp::{Corruption, SECTOR_BYTES, Stamp, value_of};
use super::{Time, Value, Violation};

/// The consistency checker of one volume.
#[derive(Clone, Debug)]
pub struct VolumeChecker {
    volume: u64,
    /// Number of 512-byte sectors per block.
    block_sectors: u64,
    checker: Checker,
    oracle: Oracle,
    now: Time,
    sequence: u64,
    /// Number of power failures so far.
    power_failures: u64,
    /// Copied blocks, as (destination, source named in the stamp, value).
    copies: BTreeSet<(u64, u64, Value)>,
    /// The atomicity checker, if the volume guarantees atomic writes.
    atomic_writes: Option<AtomicWrites>,
}

/// A write, write-zeroes, deallocate or copy in flight.
#[derive(Debug)]
#[must_use = "report the write's outcome to the checker"]
pub struct WriteTicket {
    fua: bool,
    ids: Vec<(OperationId, WriteId)>,
    /// The write's number in the atomicity checker.
    atomic: Option<u64>,
}

/// A read or compare in flight.
#[derive(Debug)]
#[must_use = "report the read's outcome to the checker"]
pub struct ReadTicket {
    lba: u64,
    began: Time,
    power_failures: u64,
    ids: Vec<OperationId>,
}

/// A snapshot whose contents have not been checked yet.
#[derive(Debug)]
#[must_use = "report the snapshot's contents to the checker"]
pub struct SnapshotTicket {
    /// The read that the snapshot amounts to, for each block.
    reads: Vec<(u64, OperationId)>,
    /// When the snapshot was known to exist.
    ended: Option<Time>,
}

/// A flush in flight.
#[derive(Clone, Copy, Debug)]
#[must_use = "report the flush's outcome to the checker"]
pub struct FlushTicket {
    flush: FlushId,
    power_failures: u64,
}

/// The outcome of a write, as far as its host knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteEnd {
    /// Acknowledged.
    Done,
    /// Failed, aborted, or its controller is known to be gone: it has taken effect by now or never will.
    Fenced,
    /// Like [`Self::Fenced`], for a write that must still be atomic if the volume's writes are.
    Failed,
    /// Rejected before anything was written, such as for a conflict, a miscompare or an invalid range.
    Rejected,
    /// Unanswered, and never to be fenced. If a fence will follow, keep the ticket until then instead.
    Unknown,
}

/// A read that returned invalid data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("lba={lba}: {cause}")]
pub struct ReadError {
    /// The first invalid block.
    pub lba: u64,
    /// The reason the block is invalid.
    pub cause: Cause,
}

/// The cause of a [`ReadError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The block does not hold data that any write put there.
    #[error("{0}")]
    Corruption(#[from] Corruption),
    /// The block holds a value that is not legal at this point in the history.
    #[error("{0}")]
    Violation(#[from] Violation),
    /// An atomic write was applied to only some of its blocks.
    #[error("the write of {0:?}, in flight at the crash, was torn")]
    Torn(Value),
    /// The read returned the wrong number of bytes.
    #[error("a read of {wanted_bytes} bytes returned {got_bytes}")]
    Length {
        /// Bytes requested.
        wanted_bytes: usize,
        /// Bytes returned.
        got_bytes: usize,
    },
}

impl VolumeChecker {
    /// Creates the checker for a zeroed volume with blocks of `block_bytes`. `volume` is the ID stamped into
    /// its sectors, and `volatile_cache` is the value that it reports to hosts.
    ///
    /// # Panics
    /// If `block_bytes` is not a positive multiple of 512.
    #[must_use]
    pub fn new(volume: u64, block_bytes: u32, volatile_cache: bool) -> Self {
        let block_sectors = u64::from(block_bytes) / SECTOR_BYTES as u64;
        assert!(block_sectors * SECTOR_BYTES as u64 == u64::from(block_bytes) && block_sectors > 0);
        Self {
            volume,
            block_sectors,
            checker: Checker::new(),
            oracle: Oracle::new(volatile_cache),
            now: 0,
            sequence: 0,
            power_failures: 0,
            copies: BTreeSet::new(),
            atomic_writes: None,
        }
    }

    /// Also checks that a multi-block write is applied entirely or not at all, even across a crash.
    #[must_use]
    pub fn with_atomic_writes(self) -> Self {
        Self { atomic_writes: Some(AtomicWrites::default()), ..self }
    }

    fn tick(&mut self) -> Time {
        self.now += 1;
        self.now
    }

    fn block_bytes(&self) -> usize {
        self.block_sectors as usize * SECTOR_BYTES
    }

    /// Begins a write by `writer` (below 2^16) of `data.len()` bytes at block `lba`, and fills `data` with
    /// the stamped payload.
    pub fn begin_write(&mut self, writer: u32, lba: u64, data: &mut [u8], fua: bool) -> WriteTicket {
        self.begin_sparse_write(writer, lba, data, 0..0, fua)
    }

    /// Begins a write like [`Self::begin_write`], but with zeros in the blocks `holes`, which must not cover
    /// the whole write.
    pub fn begin_sparse_write(
        &mut self,
        writer: u32,
        lba: u64,
        data: &mut [u8],
        holes: Range<u64>,
        fua: bool,
    ) -> WriteTicket {
        assert!(data.len().is_multiple_of(self.block_bytes()), "a write must consist of whole blocks");
        self.sequence += 1;
        let stamp = Stamp {
            volume: self.volume,
            writer,
            sequence: self.sequence,
            attempt: 0,
            epoch: self.power_failures,
        };
        stamp.fill(lba * self.block_sectors, data);
        let mut values = vec![stamp.value(); data.len() / self.block_bytes()];
        let block_bytes = self.block_bytes();
        for ((unit, block), value) in (lba..).zip(data.chunks_mut(block_bytes)).zip(&mut values) {
            if holes.contains(&unit) {
                block.fill(0);
                *value = Value::ZERO;
            }
        }
        self.begin(fua, lba, values.into_iter(), Some(stamp.value()), holes)
    }

    /// Begins a write-zeroes or deallocate of `blocks` blocks starting at `lba`.
    pub fn begin_zeroes(&mut self, lba: u64, blocks: u64, fua: bool) -> WriteTicket {
        self.begin(fua, lba, std::iter::repeat_n(Value::ZERO, blocks as usize), None, 0..0)
    }

    /// Begins a copy to the blocks starting at `to`. `values` lists each source block with its value, so the
    /// sources must not be written concurrently. Copies of copies are not tracked.
    pub fn begin_copy(&mut self, values: &[(u64, Value)], to: u64, fua: bool) -> WriteTicket {
        let placed = (to..).zip(values).filter(|(_, (_, value))| *value != Value::ZERO);
        self.copies.extend(placed.map(|(unit, &(from, value))| (unit, from, value)));
        self.begin(fua, to, values.iter().map(|&(_, value)| value), None, 0..0)
    }

    /// Begins a modification of the units starting at `first`. `stamp` is the value, unique to this command,
    /// that all units outside `holes` receive.
    fn begin(
        &mut self,
        fua: bool,
        first: u64,
        values: impl ExactSizeIterator<Item = Value>,
        stamp: Option<Value>,
        holes: Range<u64>,
    ) -> WriteTicket {
        let at = self.tick();
        let end = first + values.len() as u64;
        let atomic =
            self.atomic_writes.as_mut().map(|atomic_writes| atomic_writes.begin(first..end, stamp, holes));
        let ids = (first..end)
            .zip(values)
            .map(|(unit, value)| {
                (self.checker.begin_write(unit, value, at), self.oracle.begin_write(unit, value, at))
            })
            .collect();
        WriteTicket { fua, ids, atomic }
    }

    /// Lets a write take effect several times until it ends. If it stays unanswered, it may do so once more.
    pub fn allow_resending(&mut self, ticket: &WriteTicket) {
        ticket.ids.iter().for_each(|(write, _)| self.checker.allow_resending(*write));
    }

    /// Records the outcome of a write.
    ///
    /// # Errors
    /// If the write was refused but a read has already returned its data.
    pub fn end_write(&mut self, ticket: WriteTicket, end: WriteEnd) -> Result<(), Violation> {
        let at = self.tick();
        if let (Some(atomic_writes), Some(atomic)) = (&mut self.atomic_writes, ticket.atomic)
            && !matches!(end, WriteEnd::Unknown | WriteEnd::Failed)
        {
            atomic_writes.end(atomic);
        }
        let mut result = Ok(());
        for (write, oracle) in ticket.ids {
            match end {
                WriteEnd::Done => {
                    self.checker.end_write(write, at);
                    self.oracle.end_write(oracle, ticket.fua, at);
                }
                WriteEnd::Fenced | WriteEnd::Failed => {
                    self.checker.fence_write(write, at);
                    self.oracle.fence_write(oracle, at);
                }
                WriteEnd::Rejected => {
                    result = result.and(self.checker.reject_write(write, at));
                    self.oracle.reject_write(oracle);
                }
                WriteEnd::Unknown => self.checker.stop_resending(write, at),
            }
        }
        result
    }

    /// Begins a read or compare of `blocks` blocks starting at `lba`.
    pub fn begin_read(&mut self, lba: u64, blocks: u64) -> ReadTicket {
        let at = self.tick();
        let ids = (lba..lba + blocks).map(|unit| self.checker.begin_read(unit, at)).collect();
        ReadTicket { lba, began: at, power_failures: self.power_failures, ids }
    }

    /// Checks a read that returned `data`, or a compare that matched `data`. Returns each block's value.
    ///
    /// # Errors
    /// Returns the first invalid block.
    pub fn end_read(&mut self, ticket: ReadTicket, data: &[u8]) -> Result<Vec<Value>, ReadError> {
        let at = self.tick();
        let wanted_bytes = ticket.ids.len() * self.block_bytes();
        if data.len() != wanted_bytes {
            let cause = Cause::Length { wanted_bytes, got_bytes: data.len() };
            return Err(ReadError { lba: ticket.lba, cause });
        }
        let units = (ticket.lba..).zip(ticket.ids).zip(data.chunks(self.block_bytes()));
        units
            .map(|((lba, id), block)| {
                let error = |cause| ReadError { lba, cause };
                let value = self.value_of(lba, block).map_err(|corruption| error(corruption.into()))?;
                if self.power_failures == ticket.power_failures {
                    self.oracle.settle(lba, value);
                    self.oracle.rule_out_failed(lba, value, ticket.began);
                }
                self.checker.end_read(id, value, at).map_err(|violation| error(violation.into()))?;
                if let Some(torn) =
                    self.atomic_writes.as_mut().and_then(|atomic_writes| atomic_writes.observe(lba, value))
                {
                    return Err(error(Cause::Torn(torn)));
                }
                Ok(value)
            })
            .collect()
    }

    fn value_of(&self, lba: u64, block: &[u8]) -> Result<Value, Corruption> {
        let result = value_of(self.volume, lba * self.block_sectors, block);
        if let Err(Corruption::Misdirected { of, stamp, .. }) = &result {
            let from = of / self.block_sectors;
            if self.copies.contains(&(lba, from, stamp.value())) {
                return value_of(self.volume, from * self.block_sectors, block);
            }
        }
        result
    }

    /// Records that a read ended without data.
    pub fn drop_read(&mut self, ticket: ReadTicket) {
        let at = self.tick();
        ticket.ids.into_iter().for_each(|id| self.checker.drop_read(id, at));
    }

    /// Begins a snapshot, which is an atomic read of `blocks` whose result becomes known later. Until then,
    /// the checker retains the history of these blocks. Not supported across [`Self::power_failed`].
    pub fn begin_snapshot(&mut self, blocks: impl IntoIterator<Item = u64>) -> SnapshotTicket {
        let at = self.tick();
        let reads = blocks.into_iter().map(|lba| (lba, self.checker.begin_read(lba, at))).collect();
        SnapshotTicket { reads, ended: None }
    }

    /// Records that the snapshot exists, so that it cannot contain any write that begins later.
    pub fn end_snapshot(&mut self, ticket: &mut SnapshotTicket) {
        ticket.ended = Some(self.tick());
    }

    /// Checks that `data`, the snapshot's blocks in the order given to [`Self::begin_snapshot`], is the state
    /// of the volume at one instant during the snapshot. Returns each block with its value.
    ///
    /// # Errors
    /// Returns the first invalid block.
    ///
    /// # Panics
    /// If the snapshot has not ended, or `data` has the wrong length.
    pub fn check_snapshot(
        &mut self,
        ticket: SnapshotTicket,
        data: &[u8],
    ) -> Result<Vec<(u64, Value)>, ReadError> {
        let ended = ticket.ended.expect("the snapshot has ended");
        assert_eq!(data.len(), ticket.reads.len() * self.block_bytes());
        let mut contents = Vec::new();
        for (&(lba, _), block) in ticket.reads.iter().zip(data.chunks(self.block_bytes())) {
            let value = self.value_of(lba, block).map_err(|cause| ReadError { lba, cause: cause.into() })?;
            contents.push((lba, value));
        }
        // The instant is no earlier than the start of the newest write that the snapshot contains, so all
        // blocks must reflect the writes that had completed by then.
        let starts = contents.iter().filter_map(|&(lba, value)| self.checker.write_began(lba, value));
        let earliest = starts.filter(|&began| began < ended).max().unwrap_or(0);
        for (&(lba, read), &(_, value)) in ticket.reads.iter().zip(&contents) {
            self.checker.postpone_read(read, earliest);
            self.checker
                .end_read(read, value, ended)
                .map_err(|cause| ReadError { lba, cause: cause.into() })?;
        }
        Ok(contents)
    }

    /// Creates the checker for a clone of a snapshot of this volume, from the `contents` that
    /// [`Self::check_snapshot`] returned. A clone has no volatile cache. Its writers must differ from those of
    /// all related volumes, because these share the ID in their stamps.
    #[must_use]
    pub fn for_clone(&self, contents: &[(u64, Value)]) -> Self {
        let mut clone = Self::new(self.volume, self.block_bytes() as u32, false);
        for &(lba, value) in contents.iter().filter(|(_, value)| *value != Value::ZERO) {
            let ticket = clone.begin(true, lba, std::iter::once(value), None, 0..0);
            clone.end_write(ticket, WriteEnd::Done).expect("only a rejected write can be a violation");
        }
        clone
    }

    /// Begins a flush.
    pub fn begin_flush(&mut self) -> FlushTicket {
        FlushTicket { flush: self.oracle.begin_flush(), power_failures: self.power_failures }
    }

    /// Records a successful flush. Do not call this for a failed flush, which covers nothing.
    pub fn end_flush(&mut self, ticket: FlushTicket) {
        if ticket.power_failures == self.power_failures {
            self.oracle.end_flush(ticket.flush);
        }
    }

    /// Records a crash of the process that executes commands. The device keeps its cache.
    pub fn process_died(&mut self) {
        let at = self.tick();
        self.atomic_writes.iter_mut().for_each(AtomicWrites::node_crashed);
        self.oracle.process_died(at);
        self.checker.fence_all(at);
    }

    /// Records a power failure of the device.
    pub fn power_failed(&mut self) {
        let at = self.tick();
        self.power_failures += 1;
        self.atomic_writes.iter_mut().for_each(AtomicWrites::node_crashed);
        self.checker.fence_all(at);
        for (unit, allowed) in self.oracle.power_failed(at) {
            self.checker.restart(unit, &allowed, at);
        }
    }

    /// Returns how many blocks of writes interrupted by a crash were compared with another block of the same
    /// write.
    #[must_use]
    pub fn atomicity_checks(&self) -> u64 {
        self.atomic_writes.as_ref().map_or(0, AtomicWrites::compared)
    }

    /// Returns the register checker, for its counters.
    #[must_use]
    pub fn checker(&self) -> &Checker {
        &self.checker
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(checker: &mut VolumeChecker, lba: u64, data: &[u8]) -> Result<Vec<Value>, ReadError> {
        let ticket = checker.begin_read(lba, data.len() as u64 / 4096);
        checker.end_read(ticket, data)
    }

    fn write(checker: &mut VolumeChecker, lba: u64, blocks: usize, end: WriteEnd) -> Vec<u8> {
        let mut data = vec![0; blocks * 4096];
        let ticket = checker.begin_write(1, lba, &mut data, false);
        checker.end_write(ticket, end).expect("no read has returned it");
        data
    }

    #[test]
    fn a_block_holds_its_last_write() {
        let mut checker = VolumeChecker::new(7, 4096, true);
        let old = write(&mut checker, 10, 2, WriteEnd::Done);
        assert!(read(&mut checker, 10, &old).is_ok());
        let new = write(&mut checker, 10, 2, WriteEnd::Done);
        assert!(read(&mut checker, 10, &new).is_ok());
        let error = read(&mut checker, 10, &old).expect_err("a stale read");
        assert_eq!(error.lba, 10);
        assert!(error.to_string().starts_with("lba=10: read Value"), "{error}");
        let error = read(&mut checker, 11, &new[..4096]).expect_err("a misdirected read");
        assert!(matches!(error.cause, Cause::Corruption(Corruption::Misdirected { .. })));
        let ticket = checker.begin_read(0, 1);
        assert!(matches!(checker.end_read(ticket, &[]), Err(ReadError { cause: Cause::Length { .. }, .. })));
    }

    #[test]
    fn a_snapshot_is_the_volume_at_one_instant() {
        // Blocks 0 and 1 are each written before, during and after the snapshot, in this order.
        let check = |versions: [usize; 2]| {
            let mut checker = VolumeChecker::new(7, 4096, false);
            let write_both =
                |checker: &mut VolumeChecker| [0, 1].map(|lba| write(checker, lba, 1, WriteEnd::Done));
            let mut written = vec![[vec![0; 4096], vec![0; 4096]], write_both(&mut checker)];
            let mut ticket = checker.begin_snapshot(0..2);
            written.push(write_both(&mut checker));
            checker.end_snapshot(&mut ticket);
            written.push(write_both(&mut checker));
            let data = [0, 1].map(|lba| &written[versions[lba]][lba][..]).concat();
            let contents = checker.check_snapshot(ticket, &data).ok()?;
            let mut clone = checker.for_clone(&contents);
            assert!(read(&mut clone, 0, &data).is_ok());
            assert!(read(&mut clone, 0, &written[3][0]).is_err());
            Some(versions)
        };
        let legal: Vec<_> = (0..16).filter_map(|both| check([both / 4, both % 4])).collect();
        assert_eq!(legal, [[1, 1], [2, 1], [2, 2]]);
    }

    #[test]
    fn an_atomic_write_is_not_torn_by_a_crash() {
        let mut checker = VolumeChecker::new(7, 4096, false).with_atomic_writes();
        let old = write(&mut checker, 0, 4, WriteEnd::Done);
        let new = write(&mut checker, 0, 4, WriteEnd::Unknown);
        let other = write(&mut checker, 3, 1, WriteEnd::Done);
        checker.power_failed();
        assert!(read(&mut checker.clone(), 0, &old[..2 * 4096]).is_ok());
        assert!(read(&mut checker.clone(), 0, &[&new[..3 * 4096], &other[..]].concat()).is_ok());
        let half = [&new[..4096], &old[4096..3 * 4096]].concat();
        let error = read(&mut checker.clone(), 0, &half).expect_err("half a write");
        assert!(matches!(error, ReadError { lba: 1, cause: Cause::Torn(_) }), "{error}");
        // A block overwritten since the crash reveals nothing about the interrupted write.
        let later = write(&mut checker, 0, 1, WriteEnd::Done);
        assert!(read(&mut checker, 0, &[&later[..], &old[4096..3 * 4096]].concat()).is_ok());
        let mut parts = VolumeChecker::new(7, 4096, false);
        write(&mut parts, 0, 4, WriteEnd::Done);
        write(&mut parts, 0, 4, WriteEnd::Unknown);
        parts.power_failed();
        assert!(read(&mut parts, 0, &half).is_ok(), "without an atomicity guarantee");
    }

    #[test]
    fn a_failed_write_does_not_appear_after_a_read_has_missed_it() {
        let mut checker = VolumeChecker::new(7, 4096, false);
        let old = write(&mut checker, 0, 2, WriteEnd::Done);
        let failed = write(&mut checker, 0, 2, WriteEnd::Failed);
        assert!(read(&mut checker, 0, &old[..4096]).is_ok());
        assert!(read(&mut checker.clone(), 0, &failed[..4096]).is_err());
        checker.power_failed();
        assert!(read(&mut checker.clone(), 0, &failed[..4096]).is_err(), "not even after a crash");
        assert!(read(&mut checker, 0, &old[..4096]).is_ok());
        assert!(read(&mut checker, 1, &failed[4096..]).is_ok(), "no read has missed it in this block");
    }

    #[test]
    fn zeroes_and_rejected_writes() {
        let mut checker = VolumeChecker::new(7, 4096, true);
        let data = write(&mut checker, 0, 1, WriteEnd::Done);
        let refused = write(&mut checker, 0, 1, WriteEnd::Rejected);
        assert!(read(&mut checker.clone(), 0, &refused).is_err());
        assert!(read(&mut checker, 0, &data).is_ok());
        let ticket = checker.begin_zeroes(0, 1, false);
        checker.end_write(ticket, WriteEnd::Done).expect("zeroes");
        assert!(read(&mut checker, 0, &[0; 4096]).is_ok());
        assert!(read(&mut checker, 0, &data).is_err());
    }

    #[test]
    fn a_copy_carries_its_stamp() {
        let mut checker = VolumeChecker::new(7, 4096, true);
        let data = write(&mut checker, 0, 1, WriteEnd::Done);
        let values = read(&mut checker, 0, &data).expect("a read");
        assert!(read(&mut checker.clone(), 5, &data).is_err(), "the block was never copied");
        let ticket = checker.begin_copy(&[(0, values[0])], 5, false);
        checker.end_write(ticket, WriteEnd::Done).expect("a copy");
        assert_eq!(read(&mut checker, 5, &data), Ok(values));
        assert!(read(&mut checker, 6, &data).is_err());
    }

    #[test]
    fn a_power_failure_may_lose_unflushed_writes() {
        let mut checker = VolumeChecker::new(7, 4096, true);
        let first = write(&mut checker, 0, 1, WriteEnd::Done);
        let flush = checker.begin_flush();
        checker.end_flush(flush);
        let second = write(&mut checker, 0, 1, WriteEnd::Done);
        let mut died = checker.clone();
        died.process_died();
        assert!(read(&mut died.clone(), 0, &first).is_err(), "a process crash loses no completed write");
        checker.power_failed();
        assert!(read(&mut checker.clone(), 0, &[0; 4096]).is_err(), "the first write was flushed");
        assert!(read(&mut checker.clone(), 0, &second).is_ok());
        assert!(read(&mut checker, 0, &first).is_ok());
        assert!(read(&mut checker.clone(), 0, &second).is_err(), "the first read fixes the value");
        checker.power_failed();
        assert!(read(&mut checker, 0, &second).is_err(), "also across a later crash");
    }
}
