//! Control operations: the log entries that change volumes and snapshots. The log treats each as opaque
//! bytes, which are a code followed by little-endian fields.

use std::rc::Rc;

use ashlar_env::units::VolumeId;

use crate::format::compression::Compression;
use crate::format::map_entry::{ENTRY_BYTES, Entry, STORE_BLOCK_END};
use crate::format::record::is_range;
use crate::format::wire::{Reader, Writer};
use crate::ids::{BLOCK_GRANULES, CHUNK_GRANULES_MAX, SnapshotNumber};

/// A control operation on a lane's volumes and snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// Code 1: creates an empty volume.
    Create {
        /// The volume's number in the lane.
        volume: u32,
        /// The volume's UUID.
        id: VolumeId,
        /// Size in bytes.
        size_bytes: u64,
        /// True if space is reserved for the full size. The code is then 11.
        thick: bool,
    },
    /// Code 2: creates a volume as a clone of a volume in a snapshot.
    Clone {
        /// The new volume's number in the lane.
        volume: u32,
        /// The new volume's UUID.
        id: VolumeId,
        /// The source snapshot.
        snapshot: SnapshotNumber,
        /// The source volume in that snapshot.
        of: u32,
        /// True for a base volume, which later snapshots do not contain. The code is then 15.
        is_base: bool,
    },
    /// Code 14: creates a thin volume whose blocks are all inherited from a parent in another lane.
    CreateInherited {
        /// The volume's number in the lane.
        volume: u32,
        /// The volume's UUID.
        id: VolumeId,
        /// Size in bytes.
        size_bytes: u64,
        /// The parent's UUID.
        parent: VolumeId,
    },
    /// Code 17: records that a clone no longer shares anything with its source snapshot.
    Detach {
        /// The clone's number.
        volume: u32,
    },
    /// Code 3: resizes a volume.
    Resize {
        /// The volume's number.
        volume: u32,
        /// The new size in bytes.
        size_bytes: u64,
    },
    /// Code 4: deletes a volume, also from all snapshots. Its clones retain the blocks that they share.
    Delete {
        /// The volume's number.
        volume: u32,
    },
    /// Code 5: takes a snapshot of all volumes.
    Snapshot {
        /// The snapshot's number, which equals the birth of the last writes before it.
        number: SnapshotNumber,
    },
    /// Code 6: deletes a snapshot, unless it has clones.
    DeleteSnapshot {
        /// The snapshot's number.
        number: SnapshotNumber,
    },
    /// Code 16: deletes a snapshot, and retains its blocks while it has clones.
    RetireSnapshot {
        /// The snapshot's number.
        number: SnapshotNumber,
    },
    /// Code 7: rolls the volumes back to a snapshot.
    Restore {
        /// The snapshot's number.
        number: SnapshotNumber,
    },
    /// Code 8: sets the compression method for future writes.
    Compress {
        /// Encoded as [`Compression::code`].
        method: Compression,
    },
    /// Code 9: maps blocks to existing data by reference (reflink).
    Reflink {
        /// The destination volume.
        volume: u32,
        /// The first destination block.
        first: u64,
        /// The source's map entry for each block; empty where the source has a hole.
        entries: Rc<[Entry]>,
    },
    /// Code 10: a no-op, logged to wait until all earlier operations are applied.
    Noop,
    /// Code 13: all lanes of the group are about to be restored to their latest snapshot. Logged by the first
    /// lane, which is restored last, so that recovery can resume the restore ([`crate::lane::multi_lane`]).
    RestoreIntent,
    /// Code 18: like [`Self::RestoreIntent`], for a snapshot that is not the latest.
    RestoreIntentFor {
        /// The snapshot's number.
        number: SnapshotNumber,
    },
    /// Code 19: like [`Self::Restore`], for one volume.
    RestoreVolume {
        /// The snapshot's number.
        number: SnapshotNumber,
        /// The volume's number.
        volume: u32,
    },
    /// Code 21: like [`Self::RestoreIntentFor`], for one volume.
    RestoreVolumeIntent {
        /// The snapshot's number.
        number: SnapshotNumber,
        /// The volume's number in the first lane.
        volume: u32,
    },
    /// Code 20: maps blocks to blocks of the dedup domain's block store.
    Deduplicate {
        /// The volume's number.
        volume: u32,
        /// The blocks and their new contents.
        references: Rc<[StoreReference]>,
    },
    /// Code 22: makes a clone share blocks with its origin or parent again. Their contents do not change.
    Reshare {
        /// The clone's number.
        volume: u32,
        /// The first block.
        first: u64,
        /// For each block: the origin's map entry, an inherited entry, or an empty one.
        entries: Rc<[Entry]>,
    },
}

/// A block of a volume whose data is in the block store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct StoreReference {
    /// The block of the volume.
    pub block: u64,
    /// The block of the store.
    pub store_block: u64,
    /// The checksum of the uncompressed data.
    pub checksum: u32,
}

/// Omits the checksum, because `ashlar debug dump` prints this.
impl std::fmt::Debug for StoreReference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "block {} -> store block {}", self.block, self.store_block)
    }
}

/// Encoded size of a [`StoreReference`], in bytes.
const REFERENCE_BYTES: usize = 20;

impl Control {
    /// Encodes the operation.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        match *self {
            Self::Reflink { volume, first, ref entries } | Self::Reshare { volume, first, ref entries } => {
                let code = if matches!(self, Self::Reflink { .. }) { 9 } else { 22 };
                out.u8(code).u32(volume).u64(first).u32(entries.len() as u32);
                entries.iter().fold(&mut out, |out, entry| out.bytes(&entry.encode()))
            }
            Self::Create { volume, id, size_bytes, thick } => {
                out.u8(if thick { 11 } else { 1 }).u32(volume).bytes(id.0.as_bytes()).u64(size_bytes)
            }
            Self::Clone { volume, id, snapshot, of, is_base } => out
                .u8(if is_base { 15 } else { 2 })
                .u32(volume)
                .bytes(id.0.as_bytes())
                .u32(snapshot.0)
                .u32(of),
            Self::CreateInherited { volume, id, size_bytes, parent } => {
                out.u8(14).u32(volume).bytes(id.0.as_bytes()).u64(size_bytes).bytes(parent.0.as_bytes())
            }
            Self::RetireSnapshot { number } => out.u8(16).u32(number.0),
            Self::Detach { volume } => out.u8(17).u32(volume),
            Self::RestoreIntentFor { number } => out.u8(18).u32(number.0),
            Self::RestoreVolume { number, volume } => out.u8(19).u32(number.0).u32(volume),
            Self::RestoreVolumeIntent { number, volume } => out.u8(21).u32(number.0).u32(volume),
            Self::Resize { volume, size_bytes } => out.u8(3).u32(volume).u64(size_bytes),
            Self::Delete { volume } => out.u8(4).u32(volume),
            Self::Snapshot { number } => out.u8(5).u32(number.0),
            Self::DeleteSnapshot { number } => out.u8(6).u32(number.0),
            Self::Restore { number } => out.u8(7).u32(number.0),
            Self::Compress { method } => out.u8(8).u8(method.code()),
            Self::Deduplicate { volume, ref references } => {
                out.u8(20).u32(volume).u32(references.len() as u32);
                references
                    .iter()
                    .fold(&mut out, |out, it| out.u64(it.block).u64(it.store_block).u32(it.checksum))
            }
            Self::Noop => out.u8(10),
            Self::RestoreIntent => out.u8(13),
        };
        out.0
    }

    /// Decodes the operation at the start of `bytes`, ignoring trailing padding. Returns `None` if it is
    /// invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Reader(bytes);
        let id = |fields: &mut Reader<'_>| Some(VolumeId(uuid::Uuid::from_bytes(fields.array()?)));
        Some(match fields.u8()? {
            code @ (1 | 11) => Self::Create {
                volume: fields.u32()?,
                id: id(&mut fields)?,
                size_bytes: fields.u64()?,
                thick: code == 11,
            },
            code @ (2 | 15) => Self::Clone {
                volume: fields.u32()?,
                id: id(&mut fields)?,
                snapshot: SnapshotNumber(fields.u32()?),
                of: fields.u32()?,
                is_base: code == 15,
            },
            14 => Self::CreateInherited {
                volume: fields.u32()?,
                id: id(&mut fields)?,
                size_bytes: fields.u64()?,
                parent: id(&mut fields)?,
            },
            16 => Self::RetireSnapshot { number: SnapshotNumber(fields.u32()?) },
            17 => Self::Detach { volume: fields.u32()? },
            18 => Self::RestoreIntentFor { number: SnapshotNumber(fields.u32()?) },
            19 => Self::RestoreVolume { number: SnapshotNumber(fields.u32()?), volume: fields.u32()? },
            21 => Self::RestoreVolumeIntent { number: SnapshotNumber(fields.u32()?), volume: fields.u32()? },
            3 => Self::Resize { volume: fields.u32()?, size_bytes: fields.u64()? },
            4 => Self::Delete { volume: fields.u32()? },
            5 => Self::Snapshot { number: SnapshotNumber(fields.u32()?) },
            6 => Self::DeleteSnapshot { number: SnapshotNumber(fields.u32()?) },
            7 => Self::Restore { number: SnapshotNumber(fields.u32()?) },
            8 => Self::Compress { method: Compression::from_code(fields.u8()?)? },
            9 => {
                let volume = fields.u32()?;
                let first = fields.u64()?;
                let count = fields.count(ENTRY_BYTES).filter(|count| is_range(first, *count as u64))?;
                let entries = (0..count).map(|_| Entry::decode(&fields.array()?).filter(is_block));
                Self::Reflink { volume, first, entries: entries.collect::<Option<_>>()? }
            }
            10 => Self::Noop,
            13 => Self::RestoreIntent,
            20 => {
                let volume = fields.u32()?;
                let count = fields.count(REFERENCE_BYTES)?;
                let references = (0..count).map(|_| {
                    let block = fields.u64()?;
                    let store_block = fields.u64()?;
                    let checksum = fields.u32()?;
                    let is_valid = is_range(block, 1) && store_block < STORE_BLOCK_END;
                    is_valid.then_some(StoreReference { block, store_block, checksum })
                });
                Self::Deduplicate { volume, references: references.collect::<Option<_>>()? }
            }
            22 => {
                let volume = fields.u32()?;
                let first = fields.u64()?;
                let count = fields.count(ENTRY_BYTES).filter(|count| is_range(first, *count as u64))?;
                let is_valid = |entry: &Entry| !entry.is_local() || is_block(entry);
                let entries = (0..count).map(|_| Entry::decode(&fields.array()?).filter(is_valid));
                Self::Reshare { volume, first, entries: entries.collect::<Option<_>>()? }
            }
            _ => return None,
        })
    }
}

/// Returns true if `entry` is valid for a reflinked block. Only map pages can be larger than a block.
fn is_block(entry: &Entry) -> bool {
    let end = entry.address().position + u32::from(entry.granules());
    let is_stored = entry.store_block().is_none() && !entry.is_inherited();
    is_stored && entry.granules() <= BLOCK_GRANULES && end <= CHUNK_GRANULES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Birth;
    use proptest::prelude::*;

    #[test]
    fn encoding_round_trips() {
        let id = VolumeId(uuid::Uuid::from_u128(0x1234_5678_9ABC));
        let address = crate::map::Address { segment: crate::ids::SegmentId(5), position: 9 };
        let entry = Entry::new(address, 64, 0x5EED, Birth(3)).reflinked(Birth::NONE);
        for control in [
            Control::Create { volume: 1, id, size_bytes: 1 << 40, thick: false },
            Control::Create { volume: 1, id, size_bytes: 1 << 40, thick: true },
            Control::Clone { volume: 2, id, snapshot: SnapshotNumber(3), of: 1, is_base: false },
            Control::Clone { volume: 2, id, snapshot: SnapshotNumber(3), of: 1, is_base: true },
            Control::CreateInherited { volume: 1, id, size_bytes: 1 << 40, parent: id },
            Control::RetireSnapshot { number: SnapshotNumber(4) },
            Control::Detach { volume: 2 },
            Control::RestoreIntentFor { number: SnapshotNumber(4) },
            Control::RestoreVolume { number: SnapshotNumber(4), volume: 2 },
            Control::RestoreVolumeIntent { number: SnapshotNumber(4), volume: 2 },
            Control::Resize { volume: 1, size_bytes: 4096 },
            Control::Delete { volume: 9 },
            Control::Snapshot { number: SnapshotNumber(4) },
            Control::DeleteSnapshot { number: SnapshotNumber(4) },
            Control::Restore { number: SnapshotNumber(5) },
            Control::Compress { method: Compression::Lz4 },
            Control::Compress { method: Compression::Zstd },
            Control::Noop,
            Control::Reshare { volume: 3, first: 7, entries: [entry, Entry::INHERITED].into() },
            Control::RestoreIntent,
            Control::Reflink { volume: 3, first: 7, entries: [entry, Entry::EMPTY].into() },
        ] {
            let mut bytes = control.encode();
            assert_eq!(Control::decode(&bytes), Some(control.clone()));
            bytes.extend_from_slice(&[0; 64]);
            assert_eq!(Control::decode(&bytes), Some(control));
        }
    }

    #[test]
    fn a_copy_with_invalid_entries_is_rejected() {
        let address = |position| crate::map::Address { segment: crate::ids::SegmentId(5), position };
        let copy = |first, entries: &[Entry]| {
            Control::decode(&Control::Reflink { volume: 3, first, entries: entries.into() }.encode())
                .is_some()
        };
        let last = Entry::new(address(CHUNK_GRANULES_MAX - 64), 64, 1, Birth(0));
        assert!(copy(7, &[last, Entry::EMPTY]));
        assert!(!copy(u64::MAX, &[last, last]) && !copy(7, &[]));
        assert!(!copy(7, &[Entry::new(address(CHUNK_GRANULES_MAX - 63), 64, 1, Birth(0))]));
        assert!(!copy(7, &[Entry::new(address(0), 65, 1, Birth(0))]));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Control::decode(&bytes);
        }
    }
}
