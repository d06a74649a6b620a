//! The scenario's protocol: fixed headers, little-endian.

use crate::rng::digest;

/// Size of a request header in bytes. A write's data follows it.
pub const REQUEST_BYTES: usize = 32;
/// Size of a reply header in bytes. A read's data follows it.
pub const REPLY_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    Read,
    Write { fua: bool },
    Flush,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub opcode: Opcode,
    pub lba: u64,
    pub sectors: u64,
}

impl Request {
    pub fn encode(&self) -> [u8; REQUEST_BYTES] {
        let mut bytes = [0; REQUEST_BYTES];
        bytes[0] = match self.opcode {
            Opcode::Read => 1,
            Opcode::Write { fua: false } => 2,
            Opcode::Write { fua: true } => 3,
            Opcode::Flush => 4,
        };
        bytes[8..16].copy_from_slice(&self.lba.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sectors.to_le_bytes());
        let checksum = digest(&bytes[..24]);
        bytes[24..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Option<Self> {
        let word =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("a word has eight bytes"));
        if word(24) != digest(&bytes[..24]) {
            return None;
        }
        let opcode = match bytes[0] {
            1 => Opcode::Read,
            2 => Opcode::Write { fua: false },
            3 => Opcode::Write { fua: true },
            4 => Opcode::Flush,
            _ => return None,
        };
        Some(Self { opcode, lba: word(8), sectors: word(16) })
    }
}

pub fn reply(ok: bool) -> [u8; REPLY_BYTES] {
    let mut bytes = [0; REPLY_BYTES];
    bytes[..8].copy_from_slice(b"ashreply");
    bytes[8] = u8::from(ok);
    bytes
}

/// Returns whether a reply reports success, or `None` if it is malformed.
pub fn parse_reply(bytes: &[u8; REPLY_BYTES]) -> Option<bool> {
    (*bytes == reply(true)).then_some(true).or_else(|| (*bytes == reply(false)).then_some(false))
}
