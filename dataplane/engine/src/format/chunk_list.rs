//! The list of the chunks that store a segment or a stripe. `FORMATS.md` specifies the fields.

use super::wire::{Reader, Writer};
use crate::ids::{CreationNumber, ReplicaSet};

/// Encoded size of a list without copies, in bytes.
pub const FIXED_BYTES: usize = 8;
/// Encoded size of the entry of one copy, in bytes.
const COPY_BYTES: usize = 9;

/// Names at most one chunk for each replica index of a segment, or for each shard index of a stripe.
///
/// Every listed chunk has received all bytes of its segment or shard. A chunk that is not listed is garbage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkList {
    /// The bit mask of the indexes that have a chunk.
    indexes: u32,
    /// The listed chunks that are not [originals](CreationNumber::ORIGINAL), by ascending index.
    copies: Vec<(u8, CreationNumber)>,
}

impl ChunkList {
    /// Returns the list of the original chunks with the indexes in the bit mask `indexes`.
    #[must_use]
    pub const fn originals(indexes: u32) -> Self {
        Self { indexes, copies: Vec::new() }
    }

    /// Returns the creation of the chunk that is listed for `index`, if there is one.
    #[must_use]
    pub fn get(&self, index: u8) -> Option<CreationNumber> {
        (self.indexes.checked_shr(index.into())? & 1 == 1).then(|| {
            let copy = self.copies.iter().find(|(other, _)| *other == index);
            copy.map_or(CreationNumber::ORIGINAL, |(_, creation)| *creation)
        })
    }

    /// Returns the listed chunks, each as its index and its creation, by ascending index.
    pub fn iter(&self) -> impl Iterator<Item = (u8, CreationNumber)> {
        (0..(u32::BITS - self.indexes.leading_zeros()) as u8)
            .filter_map(|index| Some((index, self.get(index)?)))
    }

    /// Returns the replica indexes that have a chunk.
    #[must_use]
    pub const fn replica_set(&self) -> ReplicaSet {
        ReplicaSet(self.indexes as u8)
    }

    /// Lists `creation` for `index`, in place of any other chunk.
    ///
    /// # Panics
    /// If `index` is 32 or more.
    pub fn insert(&mut self, index: u8, creation: CreationNumber) {
        let bit = 1_u32.checked_shl(index.into()).expect("a list has 32 places");
        self.remove(bit);
        self.indexes |= bit;
        if creation != CreationNumber::ORIGINAL {
            self.copies.insert(self.copies.partition_point(|(other, _)| *other < index), (index, creation));
        }
    }

    /// Removes the chunks with the indexes in the bit mask `indexes`.
    pub fn remove(&mut self, indexes: u32) {
        self.indexes &= !indexes;
        self.copies.retain(|(index, _)| indexes >> index & 1 == 0);
    }

    /// Returns the encoded size, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        FIXED_BYTES + COPY_BYTES * self.copies.len()
    }

    pub(super) fn encode(&self, out: &mut Writer) {
        out.u32(self.indexes).u32(self.copies.len() as u32);
        for (index, creation) in &self.copies {
            out.u8(*index).u64(creation.get());
        }
    }

    /// Returns `None` unless the copies have listed indexes, in ascending order.
    pub(super) fn decode(fields: &mut Reader<'_>) -> Option<Self> {
        let mut list = Self::originals(fields.u32()?);
        for _ in 0..fields.count(COPY_BYTES)? {
            let index = fields.u8().filter(|index| list.get(*index).is_some())?;
            let creation =
                CreationNumber::checked(fields.u64()?).filter(|it| *it != CreationNumber::ORIGINAL)?;
            list.copies.last().is_none_or(|(last, _)| *last < index).then_some(())?;
            list.copies.push((index, creation));
        }
        Some(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(number: u64) -> CreationNumber {
        CreationNumber::checked(number).unwrap()
    }

    fn encoded(list: &ChunkList) -> Vec<u8> {
        let mut out = Writer::default();
        list.encode(&mut out);
        out.0
    }

    #[test]
    fn a_copy_takes_the_place_of_the_chunk_with_its_index() {
        let mut list = ChunkList::originals(0b011);
        for (index, creation) in [(19, 7), (1, 5), (1, 9)] {
            list.insert(index, copy(creation));
        }
        list.remove(0b001);
        assert_eq!(list.iter().collect::<Vec<_>>(), [(1, copy(9)), (19, copy(7))]);
        assert_eq!([0, 2, 32, 255].map(|index| list.get(index)), [None; 4]);
    }

    #[test]
    fn a_changed_byte_is_rejected_or_round_trips() {
        let mut list = ChunkList::originals(0b101);
        list.insert(1, copy(1));
        list.insert(2, copy(1 << 32));
        let good = encoded(&list);
        assert_eq!((good.len(), ChunkList::decode(&mut Reader(&good))), (list.bytes(), Some(list)));
        for (at, value) in (0..good.len()).flat_map(|at| (0..=u8::MAX).map(move |value| (at, value))) {
            let mut bytes = good.clone();
            bytes[at] = value;
            let Some(decoded) = ChunkList::decode(&mut Reader(&bytes)) else { continue };
            let mut rebuilt = ChunkList::default();
            decoded.iter().for_each(|(index, creation)| rebuilt.insert(index, creation));
            assert!(bytes.starts_with(&encoded(&rebuilt)), "{value} at {at}");
        }
    }
}
