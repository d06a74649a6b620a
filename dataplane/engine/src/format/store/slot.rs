//! The slot header, which identifies the contents of a slot.
//!
//! Fields that a state does not use are zero: all chunk fields in a free slot, and the length
//! in an unsealed slot. The *sequence* number increases with every header that the store writes,
//! across all slots; 64 bits do not overflow. The slot number detects misdirected reads and writes.

use uuid::Uuid;

use super::DecodeError;
use super::bytes::{check, put, reserved, seal, u8_at, u16_at, u32_at, u64_at, uuid_at, valid};
use crate::chunks::Seal;
use crate::ids::{
    CHUNK_GRANULES_MAX, ChunkId, CreationNumber, Epoch, GRANULE_BYTES, LaneId, LaneKey, SegmentId,
    SegmentKind, SegmentSecret, TAG_BYTES,
};

/// The encoded length, in bytes: one sector of any device.
pub const HEADER_BYTES: usize = 512;

const MAGIC: [u8; 8] = *b"ASHLSLOT";
const CREATION_AT: usize = 80;
const SECRET: std::ops::Range<usize> = 88..88 + TAG_BYTES;

const FREE: u8 = 1;
const OPEN: u8 = 2;
const SEALED: u8 = 3;

/// The owner of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    /// The chunk.
    pub id: ChunkId,
    /// The epoch of the chunk's writer.
    pub epoch: Epoch,
    /// The secret of the segment.
    pub secret: SegmentSecret,
}

/// The contents of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The slot is free.
    Free,
    /// A chunk that is being written, or was when the store stopped.
    Open(Label),
    /// A sealed chunk.
    Sealed(Label, Seal),
}

/// A slot's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotHeader {
    /// The device.
    pub device: Uuid,
    /// The slot's number.
    pub slot: u32,
    /// Orders the header writes of the store.
    pub sequence: u64,
    /// The contents of the slot.
    pub content: Content,
}

impl SlotHeader {
    /// Encodes the header in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 16, self.device.into_bytes());
        put(&mut bytes, 32, self.sequence.to_le_bytes());
        put(&mut bytes, 40, self.slot.to_le_bytes());
        match self.content {
            Content::Free => bytes[12] = FREE,
            Content::Open(label) => put_label(&mut bytes, OPEN, label),
            Content::Sealed(label, seal) => {
                put_label(&mut bytes, SEALED, label);
                put(&mut bytes, 72, seal.length.to_le_bytes());
            }
        }
        seal(&mut bytes);
        bytes
    }

    /// Decodes a header from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, DecodeError> {
        check(bytes, MAGIC)?;
        reserved(&bytes[15..16])?;
        reserved(&bytes[46..48])?;
        reserved(&bytes[76..CREATION_AT])?;
        reserved(&bytes[SECRET.end..])?;
        let state = u8_at(bytes, 12);
        if state != SEALED {
            valid(u32_at(bytes, 72) == 0, "seal")?;
        }
        let content = match state {
            FREE => {
                let unused =
                    [&bytes[13..15], &bytes[44..46], &bytes[48..72], &bytes[CREATION_AT..SECRET.end]];
                valid(unused.iter().all(|part| part.iter().all(|&byte| byte == 0)), "chunk")?;
                Content::Free
            }
            OPEN => Content::Open(label(bytes)?),
            SEALED => Content::Sealed(label(bytes)?, seal_of(bytes)?),
            _ => return Err(DecodeError::Field("state")),
        };
        let (device, sequence, slot) = (uuid_at(bytes, 16), u64_at(bytes, 32), u32_at(bytes, 40));
        Ok(Self { device, slot, sequence, content })
    }
}

fn put_label(bytes: &mut [u8], state: u8, Label { id, epoch, secret }: Label) {
    bytes[12] = state;
    bytes[13] = id.kind as u8;
    bytes[14] = id.replica_index;
    put(bytes, 44, id.lane.index.to_le_bytes());
    put(bytes, 48, id.lane.key.0.to_le_bytes());
    put(bytes, 56, id.segment.0.to_le_bytes());
    put(bytes, 64, epoch.0.to_le_bytes());
    put(bytes, CREATION_AT, id.creation.get().to_le_bytes());
    put(bytes, SECRET.start, secret.0);
}

fn label(bytes: &[u8]) -> Result<Label, DecodeError> {
    let kind = SegmentKind::from_code(u8_at(bytes, 13)).ok_or(DecodeError::Field("kind"))?;
    let lane = LaneId { key: LaneKey(u64_at(bytes, 48)), index: u16_at(bytes, 44) };
    let segment = SegmentId::checked(u64_at(bytes, 56)).ok_or(DecodeError::Field("segment"))?;
    let secret = SegmentSecret(bytes[SECRET].try_into().expect("the range has the size of a secret"));
    let creation =
        CreationNumber::checked(u64_at(bytes, CREATION_AT)).ok_or(DecodeError::Field("creation"))?;
    let id = ChunkId { lane, segment, kind, replica_index: u8_at(bytes, 14), creation };
    valid(id.is_valid(), "replica")?;
    Ok(Label { id, epoch: Epoch(u64_at(bytes, 64)), secret })
}

fn seal_of(bytes: &[u8]) -> Result<Seal, DecodeError> {
    let length = u32_at(bytes, 72);
    valid(length <= CHUNK_GRANULES_MAX * GRANULE_BYTES as u32, "length")?;
    Ok(Seal { length })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn labels() -> impl Strategy<Value = Label> {
        let kind = (1_u8..=4).prop_map(|code| SegmentKind::from_code(code).unwrap());
        let creation = (1..100_u64, 0..100_u32).prop_map(|(epoch, count)| {
            CreationNumber::of_copy(Epoch(epoch), count).unwrap_or(CreationNumber::ORIGINAL)
        });
        let fields = (
            any::<(u64, u16, u64, [u8; TAG_BYTES])>(),
            0..=SegmentId::MAX.0,
            kind,
            0..crate::ids::STORES_MAX as u8,
            creation,
        );
        fields.prop_map(|((key, lane, epoch, secret), segment, kind, replica_index, creation)| {
            let lane = LaneId { key: LaneKey(key), index: lane };
            Label {
                id: ChunkId { lane, segment: SegmentId(segment), kind, replica_index, creation },
                epoch: Epoch(epoch),
                secret: SegmentSecret(secret),
            }
        })
    }

    fn headers() -> impl Strategy<Value = SlotHeader> {
        let seals = (0_u32..=16 << 20).prop_map(|length| Seal { length });
        let contents = prop_oneof![
            Just(Content::Free),
            labels().prop_map(Content::Open),
            (labels(), seals).prop_map(|(label, seal)| Content::Sealed(label, seal)),
        ];
        (any::<(u128, u32, u64)>(), contents).prop_map(|((device, slot, sequence), content)| SlotHeader {
            device: Uuid::from_u128(device),
            slot,
            sequence,
            content,
        })
    }

    proptest! {
        #[test]
        fn encoding_round_trips(header in headers()) {
            prop_assert_eq!(SlotHeader::decode(&header.encode()), Ok(header));
        }

        #[test]
        fn every_corrupt_byte_is_detected(header in headers(), flip in 1_u8..) {
            let bytes = header.encode();
            for at in 0..HEADER_BYTES {
                let mut changed = bytes;
                changed[at] ^= flip;
                prop_assert!(SlotHeader::decode(&changed).is_err(), "byte {}", at);
            }
        }

        #[test]
        fn encoding_is_canonical(header in headers(), at in 12_usize..110, value: u8) {
            let mut bytes = header.encode();
            bytes[at] = value;
            seal(&mut bytes);
            if let Ok(read) = SlotHeader::decode(&bytes) {
                prop_assert_eq!(read.encode(), bytes);
            }
        }
    }
}
