//! The on-disk format of a map page: the entries of one node, in dense or sparse form. `FORMATS.md` specifies
//! both.
//!
//! A page contains no checksum; that is in the entry that refers to it. The sparse form stores only the
//! entries that differ from its default, which keeps the map of a sparse volume or of a clone small.

use crate::ids::GRANULE_BYTES;

use super::map_entry::{ENTRY_BYTES, Entry};

const HEADER_BYTES: usize = 8;
const FORM_DENSE: u16 = 0;
const FORM_SPARSE: u16 = 1;
const FORM_SPARSE_INHERITED: u16 = 2;

/// Returns the maximum size in bytes of a page with `fanout` entries, rounded up to granules.
#[must_use]
pub fn page_bytes_max(fanout: usize) -> usize {
    (HEADER_BYTES + fanout * ENTRY_BYTES).next_multiple_of(GRANULE_BYTES)
}

fn sparse_bytes(used: usize) -> usize {
    HEADER_BYTES + (used * 2).next_multiple_of(ENTRY_BYTES) + used * ENTRY_BYTES
}

/// Appends `count` entries.
fn append(entries: impl Iterator<Item = Entry>, count: usize, out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + count * ENTRY_BYTES, 0);
    for (bytes, entry) in out[start..].as_chunks_mut().0.iter_mut().zip(entries) {
        *bytes = entry.encode();
    }
}

/// Appends the page for `entries` to `out`. Returns its length in bytes, a multiple of the granule size.
pub fn encode(entries: impl ExactSizeIterator<Item = Entry> + Clone, out: &mut Vec<u8>) -> usize {
    let start = out.len();
    let fanout = entries.len();
    let zeros = entries.clone().filter(|entry| entry.is_zero()).count();
    let inherited = entries.clone().filter(|entry| entry.is_inherited()).count();
    let (form, is_default): (_, fn(Entry) -> bool) = match inherited > zeros {
        true => (FORM_SPARSE_INHERITED, Entry::is_inherited),
        false => (FORM_SPARSE, Entry::is_zero),
    };
    let used = fanout - zeros.max(inherited);
    let all = HEADER_BYTES + fanout * ENTRY_BYTES;
    if sparse_bytes(used) < all {
        out.extend_from_slice(&(used as u16).to_le_bytes());
        out.extend_from_slice(&form.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        let filled = || entries.clone().enumerate().filter(|(_, entry)| !is_default(*entry));
        for (at, _) in filled() {
            out.extend_from_slice(&(at as u16).to_le_bytes());
        }
        out.resize(start + HEADER_BYTES + (used * 2).next_multiple_of(ENTRY_BYTES), 0);
        append(filled().map(|(_, entry)| entry), used, out);
    } else {
        out.extend_from_slice(&(fanout as u16).to_le_bytes());
        out.extend_from_slice(&FORM_DENSE.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        append(entries, fanout, out);
    }
    let len = (out.len() - start).next_multiple_of(GRANULE_BYTES);
    out.resize(start + len, 0);
    len
}

/// Decodes the page of a node with `fanout` entries. Returns `None` if `bytes` is not such a page.
#[must_use]
pub fn decode(bytes: &[u8], fanout: usize) -> Option<Box<[Entry]>> {
    let (header, body) = bytes.split_at_checked(HEADER_BYTES)?;
    let count = usize::from(u16::from_le_bytes([header[0], header[1]]));
    let form = u16::from_le_bytes([header[2], header[3]]);
    if header[4..] != [0; 4] || count > fanout {
        return None;
    }
    let default = if form == FORM_SPARSE_INHERITED { Entry::INHERITED } else { Entry::EMPTY };
    let mut entries = vec![default; fanout].into_boxed_slice();
    match form {
        FORM_DENSE if count == fanout => {
            for (entry, bytes) in entries.iter_mut().zip(body.get(..fanout * ENTRY_BYTES)?.as_chunks().0) {
                *entry = Entry::decode(bytes)?;
            }
        }
        FORM_SPARSE | FORM_SPARSE_INHERITED => {
            let (indexes, rest) = body.split_at_checked((count * 2).next_multiple_of(ENTRY_BYTES))?;
            let stored = rest.get(..count * ENTRY_BYTES)?.as_chunks().0;
            let mut next = 0;
            for (index, bytes) in indexes.as_chunks().0.iter().zip(stored) {
                let at = usize::from(u16::from_le_bytes(*index));
                if at < next || at >= fanout {
                    return None;
                }
                next = at + 1;
                entries[at] = Entry::decode(bytes).filter(|entry| *entry != default)?;
            }
        }
        _ => return None,
    }
    Some(entries)
}

/// Decodes a page of unknown fan-out. A dense page gives its own; for a sparse page the maximum is assumed.
#[must_use]
pub fn decode_any(bytes: &[u8]) -> Option<Box<[Entry]>> {
    let [count, form] = bytes.first_chunk::<4>()?.as_chunks().0 else { return None };
    let all = u16::from_le_bytes(*form) == FORM_DENSE;
    decode(bytes, if all { u16::from_le_bytes(*count).into() } else { Shape::DEFAULT.fanout() })
}

/// The shape of all trees of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    bits: u32,
}

impl Shape {
    /// Fan-out 512: a leaf maps 2 MiB.
    pub const DEFAULT: Self = Self { bits: 9 };

    /// Returns the shape with fan-out `2^bits`, or `None` unless `bits` is 1 to 9.
    #[must_use]
    pub const fn new(bits: u32) -> Option<Self> {
        if bits >= 1 && bits <= 9 { Some(Self { bits }) } else { None }
    }

    /// Returns the binary logarithm of the fan-out.
    #[must_use]
    pub const fn bits(self) -> u32 {
        self.bits
    }

    /// Returns the number of children per node.
    #[must_use]
    pub const fn fanout(self) -> usize {
        1 << self.bits
    }

    /// Returns the index of the child that covers `block` in a node at `level`.
    #[must_use]
    pub const fn index(self, level: u32, block: u64) -> usize {
        (block >> (self.bits * level)) as usize & (self.fanout() - 1)
    }

    /// Returns the number of blocks that a node at `level` covers, saturating at 2^64 - 1.
    #[must_use]
    pub const fn span(self, level: u32) -> u64 {
        let shift = self.bits * (level + 1);
        if shift >= 64 { u64::MAX } else { 1 << shift }
    }

    /// Returns the root level of a tree for `blocks` blocks.
    #[must_use]
    pub const fn root_level(self, blocks: u64) -> u32 {
        let mut level = 0;
        while self.span(level) < blocks {
            level += 1;
        }
        level
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::map_entry::Address;
    use crate::ids::Birth;
    use crate::ids::SegmentId;
    use proptest::prelude::*;

    fn entries(fanout: usize) -> impl Strategy<Value = Vec<Entry>> {
        let some = (1..=SegmentId::MAX.0, 0u32..1 << 18, 1u8..=64, any::<u32>(), 0..=Birth::MAX.0);
        let entry = (proptest::option::of(some), any::<bool>()).prop_map(|(some, is_inherited)| match some {
            Some((segment, position, granules, checksum, birth)) => Entry::new(
                Address { segment: SegmentId(segment), position },
                granules,
                checksum,
                Birth(birth),
            ),
            None if is_inherited => Entry::INHERITED,
            None => Entry::EMPTY,
        });
        proptest::collection::vec(entry, fanout)
    }

    proptest! {
        #[test]
        fn encoding_round_trips(entries in prop_oneof![entries(4), entries(512)]) {
            let mut out = vec![7; 3];
            let len = encode(entries.iter().copied(), &mut out);
            prop_assert_eq!(out.len(), 3 + len);
            prop_assert!(len.is_multiple_of(GRANULE_BYTES) && len <= page_bytes_max(entries.len()));
            let decoded = decode(&out[3..], entries.len());
            prop_assert_eq!(decoded.as_deref(), Some(&entries[..]));
            let any = decode_any(&out[3..]).expect("the page is valid");
            prop_assert!(any.starts_with(&entries) && any[entries.len()..].iter().all(|entry| entry.is_empty()));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = (decode(&bytes, 4), decode_any(&bytes));
        }
    }

    #[test]
    fn sparse_pages_are_small() {
        for default in [Entry::EMPTY, Entry::INHERITED] {
            let mut entries = vec![default; 512];
            entries[17] = Entry::new(Address { segment: SegmentId(1), position: 5 }, 64, 9, Birth(1));
            let mut out = Vec::new();
            assert_eq!(encode(entries.iter().copied(), &mut out), 64);
        }
    }
}
