//! The metadata delta: the operations logged since the last full checkpoint, without their data.
//!
//! A write takes about 30 bytes in a delta, whereas saving the map pages that it dirties takes up to 8 KiB.
//! Most checkpoints are therefore incremental (`incremental`) and carry only a delta, which recovery applies
//! before it replays the log.
//!
//! `FORMATS.md` specifies the codes and their fields.

use smallvec::SmallVec;

use super::applied::{Applied, AppliedOp, BlockLocation, Event};
use super::control::Control;
use super::record::{BlockChecksum, DATA_BLOCKS_MAX, is_range};
use super::wire::{Reader, Writer};
use crate::ids::{BLOCK_GRANULES, CHUNK_GRANULES_MAX, SegmentId};

/// Bytes per block in a delta: its granule count and checksum.
const CHECKSUM_BYTES: usize = 5;

/// An owned log event, which outlives the log's buffers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeltaEvent {
    /// A log segment was opened.
    Opened(SegmentId),
    /// A log segment was sealed at the given length in bytes.
    Sealed(SegmentId, u32),
    /// Blocks were written.
    Data {
        /// The volume's number in the lane.
        volume: u32,
        /// The first block.
        first: u64,
        /// The stored size and checksum of each block.
        checksums: SmallVec<BlockChecksum, 1>,
        /// The location of the data in the log.
        place: BlockLocation,
    },
    /// Blocks were zeroed or unmapped.
    Clear {
        /// The volume's number in the lane.
        volume: u32,
        /// The first block.
        first: u64,
        /// The number of blocks.
        count: u32,
    },
    /// A control operation on volumes or snapshots.
    Control(Control),
    /// A control operation that is invalid or unknown to this release.
    Unknown,
}

impl DeltaEvent {
    /// Converts an event from log recovery into its owned form.
    pub fn from_event(event: Event<'_>) -> Self {
        match event {
            Event::Opened(segment) => Self::Opened(segment),
            Event::Sealed(segment, length) => Self::Sealed(segment, length),
            Event::Applied(AppliedOp { op, .. }) => match op {
                Applied::Data { volume, first, checksums, place } => {
                    Self::Data { volume, first, checksums: checksums.into(), place }
                }
                Applied::Zero { volume, first, count } | Applied::Unmap { volume, first, count } => {
                    Self::Clear { volume, first, count }
                }
                Applied::Control(bytes) => Self::control(bytes),
            },
        }
    }

    fn control(bytes: &[u8]) -> Self {
        Control::decode(bytes).map_or(Self::Unknown, Self::Control)
    }
}

/// Accumulates a metadata delta. Records nothing before the first [`DeltaBuilder::begin`].
#[derive(Default)]
pub(crate) struct DeltaBuilder {
    out: Writer,
    is_recording: bool,
}

impl DeltaBuilder {
    /// Enables recording, and takes the delta recorded so far.
    pub fn begin(&mut self) -> Vec<u8> {
        self.is_recording = true;
        self.take()
    }

    /// Discards the delta and disables recording until the next [`Self::begin`].
    pub fn end(&mut self) {
        *self = Self::default();
    }

    /// Returns the size of the recorded delta, in bytes.
    pub fn len(&self) -> usize {
        self.out.0.len()
    }

    /// Takes the delta recorded so far. Recording continues.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out.0)
    }

    /// Appends `event` to the delta, if recording is enabled.
    pub fn add(&mut self, event: Event<'_>) {
        if !self.is_recording {
            return;
        }
        let out = &mut self.out;
        match event {
            Event::Opened(segment) => out.u8(1).segment(segment),
            Event::Sealed(segment, length) => out.u8(2).segment(segment).u32(length),
            Event::Applied(AppliedOp { op, .. }) => match op {
                Applied::Data { volume, first, checksums, place } => {
                    out.u8(3).u32(volume).u64(first).segment(place.segment).u32(place.granule);
                    out.u32(checksums.len() as u32);
                    checksums.iter().fold(out, |out, sum| out.u8(sum.granules).u32(sum.value))
                }
                Applied::Zero { volume, first, count } | Applied::Unmap { volume, first, count } => {
                    out.u8(4).u32(volume).u64(first).u32(count)
                }
                Applied::Control(bytes) => out.u8(5).u32(bytes.len() as u32).bytes(bytes),
            },
        };
    }
}

/// Decodes a metadata delta into its events, in log order. Returns `None` if `bytes` is malformed.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<Vec<DeltaEvent>> {
    let mut fields = Reader(bytes);
    let mut all = Vec::new();
    while !fields.is_empty() {
        all.push(event(&mut fields)?);
    }
    Some(all)
}

fn event(fields: &mut Reader<'_>) -> Option<DeltaEvent> {
    Some(match fields.u8()? {
        1 => DeltaEvent::Opened(fields.segment()?),
        2 => DeltaEvent::Sealed(fields.segment()?, fields.u32()?),
        3 => {
            let volume = fields.u32()?;
            let first = fields.u64()?;
            let place = BlockLocation { segment: fields.segment()?, granule: fields.u32()? };
            let count = fields.count(CHECKSUM_BYTES).filter(|count| *count <= DATA_BLOCKS_MAX)?;
            let sum = |_| Some(BlockChecksum { granules: fields.u8()?, value: fields.u32()? });
            let checksums = (0..count).map(sum).collect::<Option<SmallVec<_, _>>>()?;
            if !is_range(first, count as u64) || !is_valid_location(place, &checksums) {
                return None;
            }
            DeltaEvent::Data { volume, first, checksums, place }
        }
        4 => {
            let volume = fields.u32()?;
            let first = fields.u64()?;
            let count = fields.u32()?;
            is_range(first, count.into()).then_some(DeltaEvent::Clear { volume, first, count })?
        }
        5 => {
            let len = fields.count(1)?;
            let (control, rest) = fields.0.split_at(len);
            fields.0 = rest;
            DeltaEvent::control(control)
        }
        _ => return None,
    })
}

/// Returns true if blocks of the sizes in `checksums` can be stored at `place`.
fn is_valid_location(place: BlockLocation, checksums: &[BlockChecksum]) -> bool {
    let end = checksums.iter().fold(u64::from(place.granule), |end, sum| end + u64::from(sum.granules));
    let are_blocks = checksums.iter().all(|sum| (1..=BLOCK_GRANULES).contains(&sum.granules));
    place.segment.0 != 0 && are_blocks && end <= u64::from(CHUNK_GRANULES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::BLOCK_END_MAX;
    use crate::ids::SnapshotNumber;
    use proptest::prelude::*;

    fn applied(op: Applied<'_>) -> Event<'_> {
        Event::Applied(AppliedOp { sequence: 7, op })
    }

    #[test]
    fn a_delta_round_trips_log_events() {
        let place = BlockLocation { segment: SegmentId(9), granule: 128 };
        let checksums =
            [BlockChecksum { granules: 64, value: 5 }, BlockChecksum { granules: 3, value: u32::MAX }];
        let control = Control::Snapshot { number: SnapshotNumber(4) }.encode();
        let events = [
            Event::Opened(SegmentId(9)),
            applied(Applied::Data { volume: 1, first: 1 << 40, checksums: &checksums, place }),
            applied(Applied::Control(&control)),
            applied(Applied::Zero { volume: 2, first: 7, count: 9 }),
            applied(Applied::Unmap { volume: 2, first: 8, count: 1 }),
            Event::Sealed(SegmentId(9), 4096),
        ];
        let mut delta = DeltaBuilder::default();
        delta.add(events[0]);
        assert_eq!(delta.len(), 0, "nothing is recorded before begin()");
        delta.begin();
        events.iter().for_each(|event| delta.add(*event));
        let bytes = delta.take();
        let event: Vec<_> = events.into_iter().map(|event| DeltaEvent::from_event(event)).collect();
        assert_eq!(decode(&bytes), Some(event));
        assert_eq!((delta.len(), decode(&[])), (0, Some(Vec::new())));
        assert!((1..bytes.len()).any(|end| decode(&bytes[..end]).is_none()));
    }

    #[test]
    fn a_delta_with_out_of_range_blocks_is_rejected() {
        let place = BlockLocation { segment: SegmentId(9), granule: 0 };
        let checksums = [BlockChecksum { granules: 1, value: 5 }; 2];
        let many = [checksums[0]; DATA_BLOCKS_MAX + 1];
        let data = |first, checksums| applied(Applied::Data { volume: 1, first, checksums, place });
        let clear = |first, count| applied(Applied::Unmap { volume: 1, first, count });
        for (event, is_valid) in [
            (data(BLOCK_END_MAX - 2, &checksums), true),
            (data(BLOCK_END_MAX - 1, &checksums), false),
            (data(u64::MAX, &checksums), false),
            (data(0, &[]), false),
            (data(0, &many), false),
            (clear(BLOCK_END_MAX - 2, 2), true),
            (clear(BLOCK_END_MAX - 1, 2), false),
            (clear(u64::MAX, 2), false),
            (clear(0, 0), false),
        ] {
            let mut delta = DeltaBuilder::default();
            delta.begin();
            delta.add(event);
            assert_eq!(decode(&delta.take()).is_some(), is_valid, "{event:?}");
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes);
        }
    }
}
