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
const LABEL: LabelLayout = LabelLayout {
    kind: 13,
    store_number: 14,
    lane_index: 44,
    key: 48,
    segment: 56,
    epoch: 64,
    creation: 80,
    secret: 88,
};
const LABEL_END: usize = LABEL.secret + TAG_BYTES;
const LENGTH_AT: usize = 72;

pub(super) const FREE: u8 = 1;
const OPEN: u8 = 2;
pub(super) const SEALED: u8 = 3;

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
            Content::Open(label) => {
                bytes[12] = OPEN;
                LABEL.encode(&mut bytes, label);
            }
            Content::Sealed(label, seal) => {
                bytes[12] = SEALED;
                LABEL.encode(&mut bytes, label);
                put(&mut bytes, LENGTH_AT, seal.length.to_le_bytes());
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
        reserved(&bytes[76..LABEL.creation])?;
        reserved(&bytes[LABEL_END..])?;
        let state = u8_at(bytes, 12);
        if state != SEALED {
            valid(u32_at(bytes, LENGTH_AT) == 0, "seal")?;
        }
        let content = match state {
            FREE => {
                let unused =
                    [&bytes[13..15], &bytes[44..46], &bytes[48..72], &bytes[LABEL.creation..LABEL_END]];
                valid(unused.iter().all(|part| part.iter().all(|&byte| byte == 0)), "chunk")?;
                Content::Free
            }
            OPEN => Content::Open(LABEL.decode(bytes)?),
            SEALED => Content::Sealed(LABEL.decode(bytes)?, seal_at(bytes, LENGTH_AT)?),
            _ => return Err(DecodeError::Field("state")),
        };
        let device = uuid_at(bytes, 16);
        let sequence = u64_at(bytes, 32);
        let slot = u32_at(bytes, 40);
        Ok(Self { device, slot, sequence, content })
    }
}

/// The offsets of the fields of a [`Label`] in a structure, in bytes.
pub(super) struct LabelLayout {
    pub kind: usize,
    pub store_number: usize,
    pub lane_index: usize,
    pub key: usize,
    pub segment: usize,
    pub epoch: usize,
    pub creation: usize,
    pub secret: usize,
}

impl LabelLayout {
    pub fn encode(&self, bytes: &mut [u8], Label { id, epoch, secret }: Label) {
        bytes[self.kind] = id.kind as u8;
        bytes[self.store_number] = id.store_number;
        put(bytes, self.lane_index, id.lane.index.to_le_bytes());
        put(bytes, self.key, id.lane.key.0.to_le_bytes());
        put(bytes, self.segment, id.segment.0.to_le_bytes());
        put(bytes, self.epoch, epoch.0.to_le_bytes());
        put(bytes, self.creation, id.creation.get().to_le_bytes());
        put(bytes, self.secret, secret.0);
    }

    pub fn decode(&self, bytes: &[u8]) -> Result<Label, DecodeError> {
        let kind = SegmentKind::from_code(u8_at(bytes, self.kind)).ok_or(DecodeError::Field("kind"))?;
        let lane = LaneId { key: LaneKey(u64_at(bytes, self.key)), index: u16_at(bytes, self.lane_index) };
        let segment = SegmentId::checked(u64_at(bytes, self.segment)).ok_or(DecodeError::Field("segment"))?;
        let secret =
            SegmentSecret(*bytes[self.secret..].first_chunk().expect("the structure has room for a secret"));
        let creation =
            CreationNumber::checked(u64_at(bytes, self.creation)).ok_or(DecodeError::Field("creation"))?;
        let id = ChunkId { lane, segment, kind, store_number: u8_at(bytes, self.store_number), creation };
        valid(id.is_valid(), "store")?;
        Ok(Label { id, epoch: Epoch(u64_at(bytes, self.epoch)), secret })
    }
}

/// Decodes the length of a sealed chunk at offset `at`.
pub(super) fn seal_at(bytes: &[u8], at: usize) -> Result<Seal, DecodeError> {
    let length = u32_at(bytes, at);
    valid(length <= CHUNK_GRANULES_MAX * GRANULE_BYTES as u32, "length")?;
    Ok(Seal { length })
}

#[cfg(test)]
pub(super) mod tests {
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
        fields.prop_map(|((key, lane, epoch, secret), segment, kind, store_number, creation)| {
            let lane = LaneId { key: LaneKey(key), index: lane };
            Label {
                id: ChunkId { lane, segment: SegmentId(segment), kind, store_number, creation },
                epoch: Epoch(epoch),
                secret: SegmentSecret(secret),
            }
        })
    }

    pub fn contents() -> impl Strategy<Value = Content> {
        let seals = (0_u32..=16 << 20).prop_map(|length| Seal { length });
        prop_oneof![
            Just(Content::Free),
            labels().prop_map(Content::Open),
            (labels(), seals).prop_map(|(label, seal)| Content::Sealed(label, seal)),
        ]
    }

    fn headers() -> impl Strategy<Value = SlotHeader> {
        (any::<(u128, u32, u64)>(), contents()).prop_map(|((device, slot, sequence), content)| SlotHeader {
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
