//! Initiator-side PDU encoding and decoding, shared by several test programs.

use ashlar_codec::crc32c;
use ashlar_iscsi::wire::{BHS_BYTES, Bhs, padding};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Which digests a connection carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// HeaderDigest is CRC32C.
    pub header: bool,
    /// DataDigest is CRC32C.
    pub data: bool,
}

impl Digests {
    /// Every combination.
    pub const ALL: [Self; 4] = [
        Self { header: false, data: false },
        Self { header: true, data: false },
        Self { header: false, data: true },
        Self { header: true, data: true },
    ];
}

/// Encodes a PDU from a header, additional header segments (a multiple of 4 bytes) and data. Fills in the
/// length fields.
pub fn pdu_with(digests: Digests, header: &(impl IntoBytes + Immutable), ahs: &[u8], data: &[u8]) -> Vec<u8> {
    let mut bytes = header.as_bytes().to_vec();
    bytes[4] = (ahs.len() / 4) as u8;
    bytes[5..8].copy_from_slice(&(data.len() as u32).to_be_bytes()[1..]);
    bytes.extend(ahs);
    if digests.header {
        bytes.extend(crc32c(&bytes).to_le_bytes());
    }
    let start = bytes.len();
    bytes.extend(data);
    bytes.resize(bytes.len() + padding(data.len()), 0);
    if digests.data && !data.is_empty() {
        bytes.extend(crc32c(&bytes[start..]).to_le_bytes());
    }
    bytes
}

/// Encodes a PDU without additional header segments.
pub fn pdu(digests: Digests, header: &(impl IntoBytes + Immutable), data: &[u8]) -> Vec<u8> {
    pdu_with(digests, header, &[], data)
}

/// A PDU from the target.
#[derive(Clone, Debug)]
pub struct Received {
    /// The basic header segment.
    pub bhs: Bhs,
    /// The data segment, without padding.
    pub data: Vec<u8>,
}

impl Received {
    /// Returns the header as the opcode-specific type `T`.
    pub fn header<T: FromBytes + KnownLayout + Immutable>(&self) -> T {
        T::read_from_bytes(self.bhs.as_bytes()).expect("every BHS is 48 bytes")
    }

    /// Returns the data as text, with spaces in place of NULs.
    pub fn text(&self) -> String {
        String::from_utf8(self.data.clone()).expect("text").replace('\0', " ")
    }
}

/// Removes and returns the first PDU of `bytes`, if it is complete.
///
/// # Errors
/// Describes the defect: additional header segments (which a target never sends), a wrong digest, or non-zero
/// padding.
pub fn take(digests: Digests, bytes: &mut Vec<u8>) -> Result<Option<Received>, &'static str> {
    let Ok((bhs, _)) = Bhs::read_from_prefix(bytes) else { return Ok(None) };
    if bhs.length.ahs_bytes() > 0 {
        return Err("additional header segments");
    }
    let len = bhs.length.data_bytes() as usize;
    let data_at = BHS_BYTES + if digests.header { 4 } else { 0 };
    let data_end = data_at + len + padding(len);
    let end = data_end + if digests.data && len > 0 { 4 } else { 0 };
    if bytes.len() < end {
        return Ok(None);
    }
    if digests.header && bytes[BHS_BYTES..data_at] != crc32c(&bytes[..BHS_BYTES]).to_le_bytes() {
        return Err("wrong header digest");
    }
    if end > data_end && bytes[data_end..end] != crc32c(&bytes[data_at..data_end]).to_le_bytes() {
        return Err("wrong data digest");
    }
    if bytes[data_at + len..data_end].iter().any(|byte| *byte != 0) {
        return Err("non-zero padding");
    }
    let data = bytes[data_at..data_at + len].to_vec();
    bytes.drain(..end);
    Ok(Some(Received { bhs, data }))
}

/// Encodes whitespace-separated `key=value` pairs as iSCSI text.
pub fn text(pairs: &str) -> Vec<u8> {
    pairs.split_whitespace().flat_map(|pair| [pair.as_bytes(), b"\0"].concat()).collect()
}
