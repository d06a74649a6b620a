//! Data verification: a shadow map of acknowledged writes, and self-describing sector contents.
//!
//! The namespace is divided into units of the I/O size. A unit has at most one modifying command in flight,
//! and no concurrent reads, so a read must return exactly the last acknowledged data. Each 512-byte sector
//! holds its offset, its write's sequence number and the run ID, under a checksum. This distinguishes lost,
//! stale, torn, misdirected and corrupt writes.

use std::fmt;

use ashlar_codec::crc32c;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::pattern::mix;

/// Verification granularity in bytes. No namespace has smaller blocks.
pub(super) const SECTOR_BYTES: usize = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"ASHLOAD1");
const FILL_WORDS: usize = 59;

/// A sector as `--verify` writes it.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Sector {
    magic: U64,
    /// Offset in the namespace, in units of 512 bytes.
    number: U64,
    /// Sequence number of the write within the run, starting at 1.
    sequence: U64,
    /// Run ID.
    run: U64,
    /// Pseudo-random words derived from the three fields above, so that every sector is distinct.
    fill: [U64; FILL_WORDS],
    reserved: U32,
    /// CRC32C of all preceding bytes.
    crc: U32,
}

const _: () = assert!(size_of::<Sector>() == SECTOR_BYTES);

/// The expected contents of a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Known {
    /// Unknown: this run has not written the unit.
    #[default]
    Nothing,
    /// Zeros.
    Zeros,
    /// The data of the write with this sequence number.
    Written(u64),
}

/// A sector that does not match the last acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Offset in the namespace, in units of 512 bytes.
    pub sector: u64,
    /// The expected contents.
    pub expected: Known,
    /// A description of the actual contents.
    pub found: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "byte {} of the namespace: ", self.sector * SECTOR_BYTES as u64)?;
        match self.expected {
            Known::Nothing => f.write_str("anything")?,
            Known::Zeros => f.write_str("zeros")?,
            Known::Written(sequence) => write!(f, "write {sequence}")?,
        }
        write!(f, " acknowledged, but found {}", self.found)
    }
}

/// Fills `payload` for write `sequence` of `run` at sector `first`.
pub fn fill_sectors(payload: &mut [u8], first: u64, sequence: u64, run: u64) {
    for (number, bytes) in (first..).zip(payload.as_chunks_mut::<SECTOR_BYTES>().0) {
        let mut sector = Sector::new_zeroed();
        sector.magic = U64::new(MAGIC);
        sector.number = U64::new(number);
        sector.sequence = U64::new(sequence);
        sector.run = U64::new(run);
        let start = mix(number ^ mix(sequence ^ mix(run)));
        for (word, fill) in (0u64..).zip(&mut sector.fill) {
            *fill = U64::new(start.wrapping_mul(2 * word + 1));
        }
        let covered = SECTOR_BYTES - size_of::<U32>();
        sector.crc = U32::new(crc32c(&sector.as_bytes()[..covered]));
        bytes.copy_from_slice(sector.as_bytes());
    }
}

/// Verifies `payload`, read from sector `first`, against `expected`.
///
/// # Errors
/// The first mismatching sector.
pub fn check_sectors(payload: &[u8], first: u64, expected: Known, run: u64) -> Result<(), Fault> {
    for (number, bytes) in (first..).zip(payload.as_chunks::<SECTOR_BYTES>().0) {
        let found = match expected {
            Known::Nothing => return Ok(()),
            Known::Zeros if *bytes == [0; SECTOR_BYTES] => continue,
            Known::Zeros => describe(bytes, number, run),
            Known::Written(sequence) if holds(bytes, number, sequence, run) => continue,
            Known::Written(_) => describe(bytes, number, run),
        };
        return Err(Fault { sector: number, expected, found });
    }
    Ok(())
}

fn parse(bytes: &[u8; SECTOR_BYTES]) -> Option<&Sector> {
    let sector = Sector::ref_from_bytes(bytes).ok()?;
    let covered = SECTOR_BYTES - size_of::<U32>();
    (sector.magic.get() == MAGIC && sector.crc.get() == crc32c(&bytes[..covered])).then_some(sector)
}

fn holds(bytes: &[u8; SECTOR_BYTES], number: u64, sequence: u64, run: u64) -> bool {
    parse(bytes).is_some_and(|sector| {
        sector.number.get() == number && sector.sequence.get() == sequence && sector.run.get() == run
    })
}

fn describe(bytes: &[u8; SECTOR_BYTES], number: u64, run: u64) -> String {
    if *bytes == [0; SECTOR_BYTES] {
        return "zeros".into();
    }
    let Some(sector) = parse(bytes) else {
        let ours = bytes.starts_with(&MAGIC.to_le_bytes());
        return if ours { "a corrupt sector (checksum mismatch)".into() } else { "foreign data".into() };
    };
    if sector.run.get() != run {
        return format!("write {} of an earlier run", sector.sequence);
    }
    if sector.number.get() != number {
        return format!("write {} of byte {}", sector.sequence, sector.number.get() * SECTOR_BYTES as u64);
    }
    format!("write {}", sector.sequence)
}

#[derive(Clone, Default)]
struct Unit {
    known: Known,
    readers: u16,
    writing: bool,
}

/// The expected contents of every unit.
pub struct Shadow {
    units: Vec<Unit>,
}

impl Shadow {
    /// Creates a shadow map of `units` units with unknown contents.
    #[must_use]
    pub fn new(units: u64) -> Self {
        Self { units: vec![Unit::default(); units as usize] }
    }

    /// Claims the first available unit at or after `from`, wrapping around: exclusively if `change` is set,
    /// otherwise for reading. Returns `None` if none is available.
    pub fn claim(&mut self, from: u64, change: bool) -> Option<u64> {
        let count = self.units.len() as u64;
        let found = (from..count).chain(0..from).find(|&unit| self.is_free(unit, change))?;
        let unit = &mut self.units[found as usize];
        if change {
            unit.writing = true
        } else {
            unit.readers += 1
        }
        Some(found)
    }

    fn is_free(&self, unit: u64, change: bool) -> bool {
        let unit = &self.units[unit as usize];
        !unit.writing && (!change || unit.readers == 0)
    }

    /// Returns the expected contents of `unit`.
    #[must_use]
    pub fn known(&self, unit: u64) -> Known {
        self.units[unit as usize].known
    }

    /// Records that a write to `unit` was acknowledged with contents `now`, and releases the unit.
    ///
    /// # Panics
    /// If the unit was not claimed for writing.
    pub fn changed(&mut self, unit: u64, now: Known) {
        let unit = &mut self.units[unit as usize];
        assert!(unit.writing && unit.readers == 0, "a unit is claimed before it is changed");
        (unit.known, unit.writing) = (now, false);
    }

    /// Releases `unit` after a read.
    ///
    /// # Panics
    /// If the unit was not claimed for reading.
    pub fn was_read(&mut self, unit: u64) {
        let unit = &mut self.units[unit as usize];
        assert!(unit.readers > 0 && !unit.writing, "a unit is claimed before it is released");
        unit.readers -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: u64 = 99;

    fn block(first: u64, sequence: u64) -> Vec<u8> {
        let mut payload = vec![0; 4096];
        fill_sectors(&mut payload, first, sequence, RUN);
        payload
    }

    fn found(payload: &[u8], first: u64, expected: Known) -> String {
        check_sectors(payload, first, expected, RUN).unwrap_err().found
    }

    #[test]
    fn written_data_verifies() {
        assert_eq!(check_sectors(&block(8, 5), 8, Known::Written(5), RUN), Ok(()));
        assert_eq!(check_sectors(&[0; 4096], 8, Known::Zeros, RUN), Ok(()));
        assert_eq!(check_sectors(&[7; 4096], 8, Known::Nothing, RUN), Ok(()));
    }

    #[test]
    fn each_kind_of_fault_is_described() {
        let good = block(8, 5);
        assert_eq!(found(&block(8, 4), 8, Known::Written(5)), "write 4");
        assert_eq!(found(&block(16, 5), 8, Known::Written(5)), "write 5 of byte 8192");
        assert_eq!(found(&[0; 4096], 8, Known::Written(5)), "zeros");
        assert_eq!(found(&[7; 4096], 8, Known::Written(5)), "foreign data");
        assert_eq!(found(&good, 8, Known::Zeros), "write 5");
        assert_eq!(
            check_sectors(&good, 8, Known::Written(5), RUN + 1).unwrap_err().found,
            "write 5 of an earlier run"
        );
    }

    #[test]
    fn a_torn_write_is_found_at_its_sector() {
        let mut torn = block(8, 5);
        torn[1024..].copy_from_slice(&block(8, 4)[1024..]);
        let fault = check_sectors(&torn, 8, Known::Written(5), RUN).unwrap_err();
        assert_eq!((fault.sector, fault.found.as_str()), (10, "write 4"));
        assert_eq!(fault.to_string(), "byte 5120 of the namespace: write 5 acknowledged, but found write 4");
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let good = block(8, 5);
        for bit in 0..SECTOR_BYTES * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(check_sectors(&bad, 8, Known::Written(5), RUN).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn writes_to_a_unit_are_exclusive() {
        let mut shadow = Shadow::new(3);
        assert_eq!(shadow.claim(1, true), Some(1));
        assert_eq!(shadow.claim(1, false), Some(2));
        assert_eq!(shadow.claim(2, false), Some(2), "concurrent reads are allowed");
        assert_eq!(shadow.claim(1, true), Some(0));
        assert_eq!((shadow.claim(0, true), shadow.claim(0, false)), (None, Some(2)));
        shadow.changed(1, Known::Written(1));
        assert_eq!(shadow.known(1), Known::Written(1));
        assert_eq!(shadow.claim(0, true), Some(1));
        for _ in 0..3 {
            shadow.was_read(2);
        }
        assert_eq!(shadow.claim(2, true), Some(2));
    }
}
