//! Frames: a 24-byte header, up to 128 bytes of arguments, and up to 4 MiB of payload.

use std::fmt;
use std::ops::Deref;

use ashlar_codec::crc32c;
use ashlar_env::BufMut;
use ashlar_env::buf::MAX_BYTES;
use smallvec::SmallVec;
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::error::ConnectionError;
use crate::ids::ServiceId;

/// The maximum size of a message's arguments, in bytes.
pub const ARGS_BYTES_MAX: usize = 128;
/// The maximum size of a message's payload, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 4 << 20;
pub(crate) const HEADER_BYTES: usize = size_of::<RawHeader>();
/// The least credit that a request occupies, in bytes. It makes the window limit their number too.
const COST_BYTES_MIN: u32 = 4096;

/// A received payload: 4 KiB aligned buffers, of which all but the last hold 1 MiB.
pub type Payload = SmallVec<BufMut, { PAYLOAD_BYTES_MAX / MAX_BYTES }>;

/// A received request or reply.
#[derive(Debug, Default)]
pub struct Message {
    /// The service's own header. It is separate so that the payload stays aligned.
    pub args: Args,
    /// The bulk data. The sender's buffer boundaries are not preserved.
    pub payload: Payload,
}

/// Up to [`ARGS_BYTES_MAX`] bytes, stored inline.
#[derive(Clone, Copy)]
pub struct Args {
    bytes: [u8; ARGS_BYTES_MAX],
    len: usize,
}

impl Args {
    pub(crate) fn new(bytes: &[u8]) -> Option<Self> {
        let mut args = Self { len: bytes.len(), ..Self::default() };
        // architecture: allows copy_from_slice, because arguments are not payload
        args.bytes.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(args)
    }

    /// Sets the length to `len` bytes and returns them.
    pub(crate) fn resize(&mut self, len: usize) -> &mut [u8] {
        self.len = len;
        &mut self.bytes[..len]
    }
}

impl Default for Args {
    fn default() -> Self {
        Self { bytes: [0; ARGS_BYTES_MAX], len: 0 }
    }
}

impl Deref for Args {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl fmt::Debug for Args {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self[..].fmt(f)
    }
}

/// Identifies a request on its connection, from the request until its one `Reply` or `Unanswered`.
pub(crate) type Tag = u16;

/// The type of a frame, with the header fields that it uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Either direction.
    Keepalive,
    /// Client to server.
    Request { tag: Tag, service: ServiceId, reply_bytes_max: u32 },
    /// Client to server: the caller no longer waits.
    Cancel(Tag),
    /// Server to client.
    Reply(Tag),
    /// Server to client: the service dropped the request.
    Unanswered(Tag),
}

/// A frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub kind: Kind,
    pub args_bytes: u32,
    pub payload_bytes: u32,
    /// The CRC32C of the payload followed by the arguments, which differ between replicas. It omits an encrypted
    /// payload, which TLS authenticates.
    pub body_crc: u32,
}

/// The wire layout. Fields that a kind does not use are 0.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawHeader {
    kind: u8,
    service: u8,
    tag: U16,
    args_bytes: U32,
    payload_bytes: U32,
    reply_bytes_max: U32,
    body_crc: U32,
    /// The CRC32C of the preceding fields.
    header_crc: U32,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let (kind, service, tag, reply_bytes_max) = match self.kind {
            Kind::Keepalive => (1, 0, 0, 0),
            Kind::Request { tag, service, reply_bytes_max } => {
                (2, service.index() as u8, tag, reply_bytes_max)
            }
            Kind::Cancel(tag) => (3, 0, tag, 0),
            Kind::Reply(tag) => (4, 0, tag, 0),
            Kind::Unanswered(tag) => (5, 0, tag, 0),
        };
        let mut raw = RawHeader {
            kind,
            service,
            tag: tag.into(),
            args_bytes: self.args_bytes.into(),
            payload_bytes: self.payload_bytes.into(),
            reply_bytes_max: reply_bytes_max.into(),
            body_crc: self.body_crc.into(),
            header_crc: 0.into(),
        };
        raw.header_crc = crc32c(&raw.as_bytes()[..HEADER_BYTES - 4]).into();
        zerocopy::transmute!(raw)
    }

    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, ConnectionError> {
        const MALFORMED: ConnectionError = ConnectionError::Protocol("malformed frame header");
        let raw: RawHeader = zerocopy::transmute!(*bytes);
        if raw.header_crc.get() != crc32c(&bytes[..HEADER_BYTES - 4]) {
            return Err(ConnectionError::Protocol("corrupt frame header"));
        }
        let tag = raw.tag.get();
        let reply_bytes_max = raw.reply_bytes_max.get();
        let args_bytes = raw.args_bytes.get();
        let payload_bytes = raw.payload_bytes.get();
        if args_bytes as usize > ARGS_BYTES_MAX
            || payload_bytes.max(reply_bytes_max) as usize > PAYLOAD_BYTES_MAX
        {
            return Err(ConnectionError::Protocol("oversized frame"));
        }
        let is_empty = args_bytes == 0 && payload_bytes == 0;
        let kind = match raw.kind {
            1 if is_empty => Kind::Keepalive,
            2 => {
                Kind::Request { tag, service: ServiceId::new(raw.service).ok_or(MALFORMED)?, reply_bytes_max }
            }
            3 if is_empty => Kind::Cancel(tag),
            4 => Kind::Reply(tag),
            5 if is_empty => Kind::Unanswered(tag),
            _ => return Err(MALFORMED),
        };
        let unused_are_zero = match kind {
            Kind::Request { .. } => true,
            _ => raw.service == 0 && reply_bytes_max == 0 && (kind != Kind::Keepalive || tag == 0),
        };
        let header = Self { kind, args_bytes, payload_bytes, body_crc: raw.body_crc.get() };
        if unused_are_zero { Ok(header) } else { Err(MALFORMED) }
    }
}

/// The flow control account of one service on one connection. Both sides keep one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Credit {
    window_bytes: u32,
    used_bytes: u32,
}

impl Credit {
    pub fn new(window_bytes: u32) -> Self {
        Self { window_bytes, used_bytes: 0 }
    }

    pub fn is_offered(self) -> bool {
        self.window_bytes > 0
    }

    /// Takes the credit for a request and returns its cost in bytes, or `None` if it does not fit now. The
    /// cost never exceeds the window, so every request fits eventually.
    pub fn take(&mut self, payload_bytes: u32, reply_bytes_max: u32) -> Option<u32> {
        let cost = (payload_bytes + reply_bytes_max).max(COST_BYTES_MIN).min(self.window_bytes);
        let fits = self.is_offered() && cost <= self.window_bytes - self.used_bytes;
        fits.then(|| {
            self.used_bytes += cost;
            cost
        })
    }

    pub fn release(&mut self, cost: u32) {
        self.used_bytes = self.used_bytes.checked_sub(cost).expect("credit is released once");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stable_and_every_flipped_bit_is_detected() {
        let kind = Kind::Request { tag: 0x0201, service: ServiceId::new(9).unwrap(), reply_bytes_max: 7 };
        let header = Header { kind, args_bytes: 3, payload_bytes: 0x1000, body_crc: 0x0D0C_0B0A };
        let bytes = header.encode();
        assert_eq!(bytes[..20], [2, 9, 1, 2, 3, 0, 0, 0, 0, 16, 0, 0, 7, 0, 0, 0, 10, 11, 12, 13]);
        assert_eq!(Header::decode(&bytes), Ok(header));
        for bit in 0..8 * HEADER_BYTES {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&flipped).is_err());
        }
    }

    #[test]
    fn a_request_larger_than_the_window_goes_alone() {
        let mut credit = Credit::new(10_000);
        assert_eq!([credit.take(0, 0), credit.take(1 << 20, 0)], [Some(4096), None]);
        credit.release(4096);
        assert_eq!([credit.take(1 << 20, 0), credit.take(0, 0)], [Some(10_000), None]);
        assert_eq!(Credit::new(0).take(0, 0), None);
    }
}
