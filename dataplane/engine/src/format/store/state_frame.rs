//! The header of a frame in the state area.

use uuid::Uuid;

use super::bytes::{check, put, reserved, seal, u32_at, u64_at, uuid_at};
use super::{DecodeError, PAGE_BYTES};

/// The encoded length of a header, in bytes. The payload follows it directly.
pub const STATE_HEADER_BYTES: usize = 64;

const MAGIC: [u8; 8] = *b"ASHLSTAT";

/// Describes one payload in a half of the state area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateFrame {
    /// The device's UUID.
    pub device: Uuid,
    /// Increases with each frame that the device receives. Within a half, the numbers are consecutive.
    pub sequence: u64,
    /// The `payload_crc` of the preceding frame; 0 in the first.
    pub previous: u32,
    /// The length of the payload, in bytes.
    pub payload_bytes: u32,
    /// The CRC32C of the payload.
    pub payload_crc: u32,
}

impl StateFrame {
    /// Returns the space that a frame with a payload of `payload_bytes` takes, in bytes.
    #[must_use]
    pub fn space_bytes(payload_bytes: u64) -> u64 {
        (STATE_HEADER_BYTES as u64 + payload_bytes).next_multiple_of(PAGE_BYTES.into())
    }

    /// Encodes the header in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> [u8; STATE_HEADER_BYTES] {
        let mut bytes = [0; STATE_HEADER_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 12, self.previous.to_le_bytes());
        put(&mut bytes, 16, self.device.into_bytes());
        put(&mut bytes, 32, self.sequence.to_le_bytes());
        put(&mut bytes, 40, self.payload_bytes.to_le_bytes());
        put(&mut bytes, 44, self.payload_crc.to_le_bytes());
        seal(&mut bytes);
        bytes
    }

    /// Decodes a header from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`.
    pub fn decode(bytes: &[u8; STATE_HEADER_BYTES]) -> Result<Self, DecodeError> {
        check(bytes, MAGIC)?;
        reserved(&bytes[48..])?;
        Ok(Self {
            device: uuid_at(bytes, 16),
            sequence: u64_at(bytes, 32),
            previous: u32_at(bytes, 12),
            payload_bytes: u32_at(bytes, 40),
            payload_crc: u32_at(bytes, 44),
        })
    }
}
