//! Size limits of commands that transfer no data (NVM 1.0, 4.1.5: CNS 06h with CSI 00h). Controllers older
//! than NVMe 1.4 do not report them.
//!
//! Two limits are ignored: the number of ranges (DMRL), because the driver deallocates one range at a time,
//! and the Write Uncorrectable size (WUSL), because it never sends that command.

use crate::PAGE_BYTES;
use crate::identify::ControllerInfo;
use crate::operation::Operation;

/// The first specification version whose controllers may report these limits.
const REPORTED_SINCE: u32 = 0x0001_0400;

/// Maximum number of blocks in a command without data: the range of the 16-bit NLB field. A deallocation
/// could be longer, but every disk accepts this size and completes it quickly.
const BLOCKS_MAX: u64 = 1 << 16;

/// Limits of commands that transfer no data. [`u64::MAX`] means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    verify_bytes: u64,
    zeroes_bytes: u64,
    deallocate_blocks: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { verify_bytes: u64::MAX, zeroes_bytes: u64::MAX, deallocate_blocks: u64::MAX }
    }
}

/// Converts a limit to bytes. It is reported as a power of two of the minimum page size, which is 4 KiB on
/// all supported controllers; 0 means no limit is reported.
fn size(power: u8) -> Option<u64> {
    (1..=32).contains(&power).then(|| (PAGE_BYTES as u64) << power)
}

impl Limits {
    /// Returns the limits for a controller that reports none, derived from its transfer limit (MDTS).
    pub(crate) fn from_mdts(mdts: u8) -> Self {
        let bytes = size(mdts).unwrap_or(u64::MAX);
        Self { verify_bytes: bytes, zeroes_bytes: bytes, ..Self::default() }
    }
}

impl ControllerInfo {
    /// Returns true if the controller can be queried for its limits. An older one would only log an error.
    #[must_use]
    pub const fn reports_limits(&self) -> bool {
        self.version >= REPORTED_SINCE
    }

    /// Applies the limits in an Identify CNS 06h page. Limits that the page omits keep their fallback values.
    pub fn apply_limits(&mut self, page: &[u8; PAGE_BYTES]) {
        let range = u32::from_le_bytes(page[4..8].try_into().expect("4 bytes"));
        let all_ranges = u64::from_le_bytes(page[8..16].try_into().expect("8 bytes"));
        let reported = [u64::from(range), all_ranges].into_iter().filter(|blocks| *blocks > 0);
        self.limits = Limits {
            verify_bytes: size(page[0]).unwrap_or(self.limits.verify_bytes),
            zeroes_bytes: size(page[1]).unwrap_or(self.limits.zeroes_bytes),
            deallocate_blocks: reported.min().unwrap_or(u64::MAX),
        };
    }

    /// Returns the maximum number of blocks of 2^`block_shift` bytes in one command; at least 1.
    #[must_use]
    pub fn blocks_max(&self, operation: Operation, block_shift: u8) -> u32 {
        let max = match operation {
            Operation::Deallocate => self.limits.deallocate_blocks,
            Operation::WriteZeroes { .. } => self.limits.zeroes_bytes >> block_shift,
            Operation::Verify => self.limits.verify_bytes >> block_shift,
            _ => self.transfer_max_bytes as u64 >> block_shift,
        };
        max.clamp(1, BLOCKS_MAX) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZEROES: Operation = Operation::WriteZeroes { fua: false, deallocate: true };

    fn controller(mdts: u8) -> ControllerInfo {
        let mut page = [0; PAGE_BYTES];
        (page[512], page[513], page[77]) = (0x66, 0x44, mdts);
        ControllerInfo::parse(&page).unwrap()
    }

    fn blocks(info: &ControllerInfo) -> [u32; 4] {
        [Operation::Read, Operation::Verify, ZEROES, Operation::Deallocate].map(|op| info.blocks_max(op, 9))
    }

    #[test]
    fn unreported_limits_default_to_mdts() {
        assert_eq!(blocks(&controller(2)), [32, 32, 32, 1 << 16]);
        assert_eq!(blocks(&controller(0)), [2048, 1 << 16, 1 << 16, 1 << 16]);
        assert!(!controller(2).reports_limits());
    }

    #[test]
    fn limits_are_parsed_with_their_offsets_and_units() {
        let mut page = [0; PAGE_BYTES];
        let mut info = controller(5);
        info.apply_limits(&page);
        assert_eq!(info, controller(5), "an empty page changes nothing");
        // VSL 3, WZSL 1, WUSL 9, DMRL 1, DMRSL 1000, DMSL 700.
        page[..10].copy_from_slice(&[3, 1, 9, 1, 0xE8, 3, 0, 0, 0xBC, 2]);
        info.apply_limits(&page);
        assert_eq!(blocks(&info), [256, 64, 16, 700]);
        page[8..10].fill(0);
        info.apply_limits(&page);
        assert_eq!(blocks(&info), [256, 64, 16, 1000]);
        page.fill(0xFF);
        info.apply_limits(&page);
        assert!(blocks(&info).iter().all(|blocks| (1..=1 << 16).contains(blocks)));
        assert_eq!(info.blocks_max(ZEROES, 12), 2, "the previous limit of 8 KiB remains");
    }
}
