//! Combines the small writes of one receive into one volume operation.
//!
//! Most of the work for a 4 KiB write does not depend on its length: the future, the checks, the locks and the log operation
//! of every layer. A *batch* does that work once for up to 15 writes. Their data is copied from the receive buffer into one
//! buffer, which the log can pass to the device as it is.
//!
//! A write never waits for a batch to fill. A batch starts when the received bytes are used up, and before any command that
//! could depend on one of its writes.

use ashlar_env::buf::ALIGN_BYTES;
use ashlar_env::disk::Durability;
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{BATCH_WRITES_MAX, Operation, VolumeInfo};
use ashlar_env::{Buf, BufMut};

use crate::io::command;
use crate::transport::{QueueTransport, Slot};
use crate::wire::Sqe;
use crate::wire::sqe::io;

/// Maximum size in bytes of the data of a batch. A forwarded batch and its ranges then fit a buffer of 64 KiB.
pub(super) const BATCH_BYTES_MAX: usize = 60 << 10;

const _: () = assert!(BATCH_BYTES_MAX / ALIGN_BYTES <= BATCH_WRITES_MAX);

/// A write that may join a batch: one of whole, aligned blocks of 4 KiB.
#[derive(Clone, Copy)]
pub(super) struct SmallWrite {
    pub nsid: u32,
    range: BlockRange,
    bytes: usize,
    durability: Durability,
}

impl SmallWrite {
    /// Returns `None` if `sqe` is no such write to `volume`.
    #[inline]
    pub fn parse(sqe: &Sqe, volume: &VolumeInfo) -> Option<Self> {
        let range = (sqe.opcode == io::WRITE).then(|| command::range(sqe, volume).ok())??;
        let [start, bytes] =
            [range.first().0, range.blocks()].map(|blocks| blocks << volume.block_size.shift());
        let is_small = (start | bytes).is_multiple_of(ALIGN_BYTES as u64) && bytes <= BATCH_BYTES_MAX as u64;
        let durability = command::durability(sqe);
        is_small.then_some(Self { nsid: sqe.nsid.get(), range, bytes: bytes as usize, durability })
    }
}

/// The commands of a batch that has started.
#[derive(Clone)]
pub(super) struct Members {
    slots: [Slot; BATCH_WRITES_MAX],
    len: u8,
    data: Buf,
}

impl Members {
    /// Returns the commands, in the order of their arrival.
    pub fn slots(&self) -> &[Slot] {
        &self.slots[..usize::from(self.len)]
    }

    /// Returns the data of the commands, in that order.
    pub const fn data(&self) -> &Buf {
        &self.data
    }
}

/// The writes to one namespace that have been admitted, and have not started.
pub(super) struct Batch {
    pub nsid: u32,
    /// The number of writes, and the slot and the range of each.
    len: u8,
    slots: [Slot; BATCH_WRITES_MAX],
    ranges: [BlockRange; BATCH_WRITES_MAX],
    data: BufMut,
    filled_bytes: usize,
    /// The strongest that a member asks for.
    durability: Durability,
}

impl Batch {
    /// Starts a batch with `write`, the command that has just arrived in `slot`. Returns `None` if no other write can have
    /// arrived with it, or if the command needs the checks and waits of [`QueueTransport::admit`].
    pub fn open(slot: Slot, write: SmallWrite, transport: &mut impl QueueTransport) -> Option<Self> {
        let mut batch = Self {
            nsid: write.nsid,
            data: transport.batch_buffer(BATCH_BYTES_MAX)?,
            len: 0,
            slots: [slot; _],
            ranges: [write.range; _],
            filled_bytes: 0,
            durability: write.durability,
        };
        batch.try_add(slot, write, transport).then_some(batch)
    }

    /// Admits `write`, the command that has just arrived in `slot`, into the batch. Returns false if it cannot join.
    #[inline]
    pub fn try_add(&mut self, slot: Slot, write: SmallWrite, transport: &mut impl QueueTransport) -> bool {
        let end = self.filled_bytes + write.bytes;
        let fits = write.nsid == self.nsid && end <= self.data.len() && !self.overlaps(write.range);
        if !fits || !transport.admit_into(slot, &mut self.data[self.filled_bytes..end]) {
            return false;
        }
        let nth = usize::from(self.len);
        (self.slots[nth], self.ranges[nth]) = (slot, write.range);
        self.len += 1;
        self.filled_bytes = end;
        if write.durability == Durability::Fua {
            self.durability = Durability::Fua;
        }
        true
    }

    /// Returns true if the command `sqe` may start before the batch, because it only reads other blocks.
    pub fn is_independent_of(&self, sqe: &Sqe) -> bool {
        let range = || BlockRange::new(Lba(sqe.cdw10_11()), u64::from(sqe.cdw12.get() & 0xFFFF) + 1);
        sqe.opcode == io::READ && range().is_some_and(|range| !self.overlaps(range))
    }

    fn ranges(&self) -> &[BlockRange] {
        &self.ranges[..usize::from(self.len)]
    }

    fn overlaps(&self, range: BlockRange) -> bool {
        self.ranges().iter().any(|member| member.overlaps(range))
    }

    /// Returns the commands, and the operation that executes them all.
    pub fn into_operation(self) -> (Members, Operation) {
        let Self { len, slots, ranges, mut data, filled_bytes, durability, .. } = self;
        data.truncate(filled_bytes);
        let data = data.freeze();
        let members = Members { slots, len, data: data.clone() };
        let operation = match &ranges[..usize::from(len)] {
            &[range] => Operation::Write { range, data, durability },
            ranges => Operation::WriteBatch { ranges: ranges.into(), data, durability },
        };
        (members, operation)
    }
}
