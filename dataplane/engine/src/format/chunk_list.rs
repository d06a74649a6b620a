//! The list of the chunks that store a segment or a stripe. `FORMATS.md` specifies the fields.

use super::wire::{Reader, Writer};
use crate::ids::{CreationNumber, StoreSet};

/// Encoded size of a list without copies, in bytes.
pub const FIXED_BYTES: usize = 12;
/// Encoded size of the entry of one copy, in bytes.
const COPY_BYTES: usize = 9;

/// Names at most one chunk for each store of a segment, or for each shard index of a stripe.
///
/// Every listed chunk has received all bytes of its segment or shard. A chunk that is not listed is garbage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkList {
    /// The bit mask of the store numbers that have a chunk.
    store_numbers: u64,
    /// The listed chunks that are not [originals](CreationNumber::ORIGINAL), by ascending store number.
    copies: Vec<(u8, CreationNumber)>,
}

impl ChunkList {
    /// Returns the list of the original chunks with the store numbers in the bit mask `store_numbers`.
    #[must_use]
    pub const fn originals(store_numbers: u64) -> Self {
        Self { store_numbers, copies: Vec::new() }
    }

    /// Returns the creation of the chunk that is listed for `store_number`, if there is one.
    #[must_use]
    pub fn get(&self, store_number: u8) -> Option<CreationNumber> {
        (self.store_numbers.checked_shr(store_number.into())? & 1 == 1).then(|| {
            let copy = self.copies.iter().find(|(other, _)| *other == store_number);
            copy.map_or(CreationNumber::ORIGINAL, |(_, creation)| *creation)
        })
    }

    /// Returns the listed chunks, each as its store number and its creation, by ascending store number.
    pub fn iter(&self) -> impl Iterator<Item = (u8, CreationNumber)> {
        (0..(u64::BITS - self.store_numbers.leading_zeros()) as u8)
            .filter_map(|store_number| Some((store_number, self.get(store_number)?)))
    }

    /// Returns the stores that have a chunk.
    #[must_use]
    pub const fn store_set(&self) -> StoreSet {
        StoreSet(self.store_numbers)
    }

    /// Lists `creation` for `store_number`, in place of any other chunk.
    ///
    /// # Panics
    /// If `store_number` is 64 or more.
    pub fn insert(&mut self, store_number: u8, creation: CreationNumber) {
        let bit = 1_u64.checked_shl(store_number.into()).expect("a list has 64 places");
        self.remove(bit);
        self.store_numbers |= bit;
        if creation != CreationNumber::ORIGINAL {
            self.copies.insert(
                self.copies.partition_point(|(other, _)| *other < store_number),
                (store_number, creation),
            );
        }
    }

    /// Removes the chunks with the store numbers in the bit mask `store_numbers`.
    pub fn remove(&mut self, store_numbers: u64) {
        self.store_numbers &= !store_numbers;
        self.copies.retain(|(store_number, _)| store_numbers >> store_number & 1 == 0);
    }

    /// Returns the encoded size, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        FIXED_BYTES + COPY_BYTES * self.copies.len()
    }

    pub(super) fn encode(&self, out: &mut Writer) {
        out.u64(self.store_numbers).u32(self.copies.len() as u32);
        for (store_number, creation) in &self.copies {
            out.u8(*store_number).u64(creation.get());
        }
    }

    /// Returns `None` unless the copies have listed store numbers, in ascending order.
    pub(super) fn decode(fields: &mut Reader<'_>) -> Option<Self> {
        let mut list = Self::originals(fields.u64()?);
        for _ in 0..fields.count(COPY_BYTES)? {
            let store_number = fields.u8().filter(|store_number| list.get(*store_number).is_some())?;
            let creation =
                CreationNumber::checked(fields.u64()?).filter(|it| *it != CreationNumber::ORIGINAL)?;
            list.copies.last().is_none_or(|(last, _)| *last < store_number).then_some(())?;
            list.copies.push((store_number, creation));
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
        for (store_number, creation) in [(19, 7), (1, 5), (1, 9)] {
            list.insert(store_number, copy(creation));
        }
        list.remove(0b001);
        assert_eq!(list.iter().collect::<Vec<_>>(), [(1, copy(9)), (19, copy(7))]);
        assert_eq!([0, 2, 32, 255].map(|store_number| list.get(store_number)), [None; 4]);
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
            decoded.iter().for_each(|(store_number, creation)| rebuilt.insert(store_number, creation));
            assert!(bytes.starts_with(&encoded(&rebuilt)), "{value} at {at}");
        }
    }
}
