//! Self-describing sectors.
//!
//! Every 512-byte sector of a test write records its write and its intended address, and carries a hash of
//! its contents. A single read therefore detects corruption (hash), misdirection (address), a leak from
//! another volume, and tearing (two writes in one block). The register checker detects stale, lost and
//! phantom values.
//!
//! Layout, little-endian:
//!
//! ```text
//! byte   0      8        16   24       28       32         40      48             504    512
//!        magic  volume   lba  writer   attempt  sequence   epoch   filler ...     hash
//! ```
//!
//! `lba` counts 512-byte sectors, regardless of the volume's block size. The filler is pseudo-random, seeded
//! by sequence and address, so that it is incompressible and every byte is significant.

use super::Value;
use crate::rng::{Prng, digest};

/// The size of a stamped sector, in bytes.
pub const SECTOR_BYTES: usize = 512;

const MAGIC: u64 = u64::from_le_bytes(*b"\x89ashstmp");
const FILLER: std::ops::Range<usize> = 48..504;

/// The identity of the write that produced a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The volume.
    pub volume: u64,
    /// The writer's ID; below 2^16.
    pub writer: u32,
    /// The write's sequence number for its writer, from 1; below 2^48.
    pub sequence: u64,
    /// The attempt number. A retried command keeps its sequence number.
    pub attempt: u32,
    /// The host's epoch at submission.
    pub epoch: u64,
}

/// A block whose contents are invalid regardless of the history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corruption {
    /// The sector is neither zeros nor an intact stamped sector.
    #[error("sector {lba} is corrupt")]
    Corrupt {
        /// The sector's address.
        lba: u64,
    },
    /// The sector was written for another address.
    #[error("sector {lba} holds data written to sector {of} by {stamp:?}")]
    Misdirected {
        /// The sector's address.
        lba: u64,
        /// The address in its stamp.
        of: u64,
        /// Its stamp.
        stamp: Stamp,
    },
    /// The sector belongs to another volume.
    #[error("sector {lba} holds data of another volume: {stamp:?}")]
    Leak {
        /// The sector's address.
        lba: u64,
        /// Its stamp.
        stamp: Stamp,
    },
    /// An atomic unit holds parts of two writes.
    #[error("sector {lba} is from {other:?}, but the sectors before it are from {first:?}")]
    Torn {
        /// The first sector that differs.
        lba: u64,
        /// The value of the preceding sectors; `None` is zeros.
        first: Option<Value>,
        /// The value of this sector; `None` is zeros.
        other: Option<Value>,
    },
}

impl Stamp {
    /// Returns the register value that represents this write.
    #[must_use]
    pub const fn value(&self) -> Value {
        Value((self.writer as u64) << 48 | self.sequence)
    }

    /// Fills `data` with stamped sectors for a write starting at `lba` (in 512-byte sectors).
    ///
    /// # Panics
    /// If `data` is not a whole number of sectors, or `writer` or `sequence` is out of range.
    pub fn fill(&self, lba: u64, data: &mut [u8]) {
        assert!(data.len().is_multiple_of(SECTOR_BYTES), "a write must consist of whole sectors");
        assert!(self.writer < 1 << 16 && (1..1 << 48).contains(&self.sequence), "stamp field out of range");
        for (lba, sector) in (lba..).zip(data.chunks_mut(SECTOR_BYTES)) {
            self.fill_sector(lba, sector);
        }
    }

    fn fill_sector(&self, lba: u64, sector: &mut [u8]) {
        sector[0..8].copy_from_slice(&MAGIC.to_le_bytes());
        sector[8..16].copy_from_slice(&self.volume.to_le_bytes());
        sector[16..24].copy_from_slice(&lba.to_le_bytes());
        sector[24..28].copy_from_slice(&self.writer.to_le_bytes());
        sector[28..32].copy_from_slice(&self.attempt.to_le_bytes());
        sector[32..40].copy_from_slice(&self.sequence.to_le_bytes());
        sector[40..48].copy_from_slice(&self.epoch.to_le_bytes());
        Prng::new(self.value().0 ^ lba.rotate_left(32)).fill(&mut sector[FILLER]);
        let hash = digest(&sector[..FILLER.end]);
        sector[FILLER.end..].copy_from_slice(&hash.to_le_bytes());
    }

    /// Returns a sector's stamp and the address in it, or `None` if the sector is not an intact stamped one.
    #[must_use]
    pub fn parse(sector: &[u8]) -> Option<(Self, u64)> {
        let word =
            |at: usize| -> Option<u64> { Some(u64::from_le_bytes(sector.get(at..at + 8)?.try_into().ok()?)) };
        let intact = sector.len() == SECTOR_BYTES
            && word(0)? == MAGIC
            && word(FILLER.end)? == digest(&sector[..FILLER.end]);
        if !intact {
            return None;
        }
        let writer_and_attempt = word(24)?;
        let stamp = Self {
            volume: word(8)?,
            writer: writer_and_attempt as u32,
            attempt: (writer_and_attempt >> 32) as u32,
            sequence: word(32)?,
            epoch: word(40)?,
        };
        Some((stamp, word(16)?))
    }
}

/// Returns the value of the unit at sector `lba` of `volume`. `unit` holds its bytes: one block, or as many
/// as are written atomically.
///
/// # Errors
/// A [`Corruption`] if the unit is corrupt, misdirected, leaked from another volume or torn.
pub fn value_of(volume: u64, lba: u64, unit: &[u8]) -> Result<Value, Corruption> {
    let mut first = None;
    for (lba, sector) in (lba..).zip(unit.chunks(SECTOR_BYTES)) {
        let value = value_of_sector(volume, lba, sector)?;
        match first {
            None => first = Some(value),
            Some(seen) if seen != value => {
                let name = |value: Value| (value != Value::ZERO).then_some(value);
                return Err(Corruption::Torn { lba, first: name(seen), other: name(value) });
            }
            Some(_) => {}
        }
    }
    Ok(first.unwrap_or(Value::ZERO))
}

fn value_of_sector(volume: u64, lba: u64, sector: &[u8]) -> Result<Value, Corruption> {
    let Some((stamp, of)) = Stamp::parse(sector) else {
        let zeros = sector.iter().all(|&byte| byte == 0);
        return if zeros { Ok(Value::ZERO) } else { Err(Corruption::Corrupt { lba }) };
    };
    if stamp.volume != volume {
        return Err(Corruption::Leak { lba, stamp });
    }
    if of != lba {
        return Err(Corruption::Misdirected { lba, of, stamp });
    }
    Ok(stamp.value())
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp { volume: 3, writer: 5, sequence: 77, attempt: 2, epoch: 9 };

    fn block() -> Vec<u8> {
        let mut data = vec![0; 4096];
        STAMP.fill(64, &mut data);
        data
    }

    #[test]
    fn a_stamp_round_trips() {
        let data = block();
        assert_eq!(Stamp::parse(&data[512..1024]), Some((STAMP, 65)));
        assert_eq!(value_of(3, 64, &data), Ok(STAMP.value()));
        assert_eq!(value_of(3, 64, &[0; 4096]), Ok(Value::ZERO));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let data = block();
        for at in 0..512 {
            let mut bad = data.clone();
            bad[at] ^= 1 << (at % 8);
            assert_eq!(value_of(3, 64, &bad), Err(Corruption::Corrupt { lba: 64 }), "byte {at}");
        }
    }

    #[test]
    fn each_kind_of_corruption_is_identified() {
        let data = block();
        let elsewhere = value_of(3, 65, &data);
        assert_eq!(elsewhere, Err(Corruption::Misdirected { lba: 65, of: 64, stamp: STAMP }));
        assert_eq!(value_of(4, 64, &data), Err(Corruption::Leak { lba: 64, stamp: STAMP }));
        let mut torn = data.clone();
        let other = Stamp { sequence: 78, ..STAMP };
        other.fill(66, &mut torn[1024..1536]);
        let corruption = Corruption::Torn { lba: 66, first: Some(STAMP.value()), other: Some(other.value()) };
        assert_eq!(value_of(3, 64, &torn), Err(corruption));
        let mut half = data;
        half[2048..].fill(0);
        assert!(matches!(value_of(3, 64, &half), Err(Corruption::Torn { lba: 68, other: None, .. })));
    }
}
