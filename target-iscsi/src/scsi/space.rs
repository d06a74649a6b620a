//! Thin provisioning thresholds (SBC-3, section 4.7.3.7). Units that share their space report how much is
//! free, and raise a unit attention when it becomes low. ESXi and Windows then warn their administrators.

use ashlar_env::Volume;
use ashlar_env::units::BlockSize;
use ashlar_env::volume::VolumeInfo;

use super::units::{Context, MappedUnit};

/// Log2 of the threshold set size in bytes. Resources are counted in sets; a 32-bit count covers 64 PiB.
const SET_SHIFT: u8 = 24;

/// The space that thin units share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Total capacity in bytes.
    pub total_bytes: u64,
    /// Capacity still available for host writes, in bytes.
    pub free_bytes: u64,
    /// Space is low if fewer bytes than this are free. 0 disables the threshold.
    pub threshold_bytes: u64,
    /// True if space is low, consistent with what the node reports elsewhere.
    pub is_low: bool,
}

/// Returns the usage of the space that this unit shares, or `None` if it shares none or the usage is unknown.
pub(super) fn for_unit<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
) -> Option<Space> {
    let shares = unit.unit.shares_space && info.thin;
    if shares { command.units.shared().space() } else { None }
}

/// Returns THRESHOLD EXPONENT: log2 of the number of logical blocks per threshold set.
pub(super) fn exponent(size: BlockSize) -> u8 {
    SET_SHIFT - size.shift()
}

fn sets(bytes: u64) -> [u8; 4] {
    u32::try_from(bytes >> SET_SHIFT).unwrap_or(u32::MAX).to_be_bytes()
}

impl Space {
    /// Builds the Logical Block Provisioning log page: available and used resources, neither dedicated to the
    /// unit.
    pub(super) fn log_page(self) -> Vec<u8> {
        let used = self.total_bytes.saturating_sub(self.free_bytes);
        let parameter =
            |code: u8, bytes: u64| [&[0, code, 0x03, 8][..], &sets(bytes), &[0x02, 0, 0, 0]].concat();
        [parameter(1, self.free_bytes), parameter(2, used)].concat()
    }

    /// Builds the body of the Logical Block Provisioning mode page: all initiators are notified, and there is
    /// one soft threshold, armed for decreasing available resources.
    pub(super) fn mode_page(self) -> [u8; 20] {
        let mut page = [0; 20];
        (page[12], page[13]) = (0x80, 0x01);
        page[16..].copy_from_slice(&sets(self.threshold_bytes));
        page
    }
}
