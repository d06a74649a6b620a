//! Identify data structures (Base 2.0, 5.17; NVM 1.0, 4.1.5), parsed into bounded values.

mod limits;

use limits::Limits;

use crate::{PAGE_BYTES, TRANSFER_MAX_BYTES};

/// Maximum number of namespaces used per controller. Any others are ignored.
pub(crate) const NAMESPACES_MAX: usize = 64;

/// The reason a controller or namespace is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentifyError {
    /// The controller requires unsupported queue entry sizes.
    #[error("the controller requires queue entry sizes other than 64 and 16 bytes")]
    EntrySizes,
    /// The namespace has no blocks.
    #[error("the namespace is empty")]
    Empty,
    /// The LBA format in use is not in the namespace's list of formats.
    #[error("the namespace uses an LBA format that it does not list")]
    NoFormat,
    /// The block size is outside 512 to 4096 bytes. Holds its base-2 logarithm.
    #[error("its block size is 2^{0} bytes; `nvme format` can set 512 or 4096 bytes, which erases all data")]
    BlockSize(u8),
    /// The format has per-block metadata, which would need separate buffers.
    #[error("each block has {metadata_bytes} bytes of metadata; {}", advice(*suggested_format))]
    Metadata {
        /// Bytes of metadata per block.
        metadata_bytes: u16,
        /// The index of the best LBA format without metadata, if there is one.
        suggested_format: Option<u8>,
    },
    /// The namespace's size in bytes does not fit in 63 bits.
    #[error("the namespace reports {0} blocks, more than can be addressed")]
    TooLarge(u64),
}

/// Returns the advice for a namespace with metadata.
fn advice(suggested_format: Option<u8>) -> String {
    match suggested_format {
        Some(format) => format!("`nvme format --lbaf={format}` removes the metadata and erases all data"),
        None => "it has no LBA format without metadata".into(),
    }
}

fn u16_at(page: &[u8; PAGE_BYTES], at: usize) -> u16 {
    u16::from_le_bytes([page[at], page[at + 1]])
}

fn u32_at(page: &[u8; PAGE_BYTES], at: usize) -> u32 {
    u32::from(u16_at(page, at)) | u32::from(u16_at(page, at + 2)) << 16
}

fn u64_at(page: &[u8; PAGE_BYTES], at: usize) -> u64 {
    u64::from(u32_at(page, at)) | u64::from(u32_at(page, at + 4)) << 32
}

/// Decodes a string field: replaces anything but printable ASCII with `?` and trims spaces.
fn text(bytes: &[u8]) -> String {
    let shown = bytes.iter().map(|&byte| if (0x20..0x7F).contains(&byte) { char::from(byte) } else { '?' });
    shown.collect::<String>().trim().to_owned()
}

/// A controller's identity and capabilities, from Identify Controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControllerInfo {
    /// The PCI vendor ID.
    pub vendor: u16,
    /// The serial number.
    pub serial: String,
    /// The model.
    pub model: String,
    /// The firmware revision.
    pub firmware: String,
    /// The specification version, encoded as in the VS register: major 31:16, minor 15:8.
    pub version: u32,
    /// Maximum transfer size of a command in bytes (MDTS), capped at [`TRANSFER_MAX_BYTES`].
    pub transfer_max_bytes: usize,
    /// The retry delays in milliseconds for CRD values 1 to 3.
    pub retry_delays_ms: [u32; 3],
    /// Maximum number of Abort commands in flight (ACL): 1 to 256.
    pub aborts_max: u16,
    /// Maximum number of namespaces (NN).
    pub namespaces: u32,
    /// Whether a volatile write cache is present.
    pub volatile_cache: bool,
    /// Whether Compare is supported.
    pub compare: bool,
    /// Whether Dataset Management (deallocate) is supported.
    pub deallocate: bool,
    /// Whether Write Zeroes is supported.
    pub write_zeroes: bool,
    /// Whether Verify is supported.
    pub verify: bool,
    /// Whether shadow doorbells (Doorbell Buffer Config) are supported.
    pub doorbell_buffer: bool,
    /// The alignment that SGLs require, or `None` if they are unsupported.
    pub sgl: Option<SglAlign>,
    /// The power-fail atomic write size in blocks (AWUPF); at least 1.
    pub atomic_blocks: u32,
    /// The optional asynchronous events supported (OAES).
    pub events: u32,
    /// Size limits of commands that transfer no data.
    pub(crate) limits: Limits,
}

/// The alignment required of SGL data blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SglAlign {
    /// No alignment.
    Byte,
    /// 4-byte alignment.
    Dword,
}

/// Returns true if controllers of this model accept the FUA bit but ignore it, so that a durable write needs
/// a flush after it. QEMU's do (`hw/nvme/ctrl.c` in 7.2 and 9.2).
#[must_use]
pub fn ignores_fua(model: &str) -> bool {
    model.contains("QEMU NVMe Ctrl")
}

impl ControllerInfo {
    /// Returns true if buffers may start at any byte, and false if they need 4-byte alignment.
    #[must_use]
    pub fn supports_byte_alignment(&self) -> bool {
        self.sgl == Some(SglAlign::Byte)
    }

    /// Parses Identify Controller (CNS 01h).
    ///
    /// # Errors
    /// [`IdentifyError::EntrySizes`] if 64-byte submission or 16-byte completion entries are unsupported.
    pub fn parse(page: &[u8; PAGE_BYTES]) -> Result<Self, IdentifyError> {
        let sizes = |byte: u8, size: u8| byte & 0xF <= size && byte >> 4 >= size;
        if !sizes(page[512], 6) || !sizes(page[513], 4) {
            return Err(IdentifyError::EntrySizes);
        }
        let commands = u16_at(page, 520);
        let transfer = match page[77] {
            // MDTS counts minimum-size pages, 4 KiB here. The driver sends at most 2^8 pages.
            mdts @ 1..=8 => PAGE_BYTES << mdts,
            _ => TRANSFER_MAX_BYTES,
        };
        Ok(Self {
            vendor: u16_at(page, 0),
            serial: text(&page[4..24]),
            model: text(&page[24..64]),
            firmware: text(&page[64..72]),
            version: u32_at(page, 80),
            transfer_max_bytes: transfer.min(TRANSFER_MAX_BYTES),
            retry_delays_ms: [128, 130, 132].map(|at| u32::from(u16_at(page, at)) * 100),
            aborts_max: u16::from(page[258]) + 1,
            namespaces: u32_at(page, 516),
            volatile_cache: page[525] & 1 != 0,
            compare: commands & 1 != 0,
            deallocate: commands & (1 << 2) != 0,
            write_zeroes: commands & (1 << 3) != 0,
            verify: commands & (1 << 7) != 0,
            doorbell_buffer: u16_at(page, 256) & (1 << 8) != 0,
            sgl: match u32_at(page, 536) & 3 {
                1 => Some(SglAlign::Byte),
                2 => Some(SglAlign::Dword),
                _ => None,
            },
            atomic_blocks: u32::from(u16_at(page, 528)) + 1,
            events: u32_at(page, 92),
            limits: Limits::from_mdts(page[77]),
        })
    }
}

/// A namespace's geometry and capabilities, from Identify Namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespaceInfo {
    /// The size in blocks. The size in bytes fits in 63 bits.
    pub blocks: u64,
    /// The base-2 logarithm of the block size in bytes: 9 to 12.
    pub block_shift: u8,
    /// Whether the controller generates and strips per-block protection information.
    pub protected: bool,
    /// The optimal I/O boundary in blocks (NOIOB), or 0 for none. Commands that cross it are slower.
    pub boundary_blocks: u32,
    /// The preferred write granularity in bytes: a power of two from the block size to 4096.
    pub physical_bytes: u32,
    /// The preferred deallocation granularity in blocks.
    pub deallocate_blocks: u32,
    /// Whether deallocated blocks read as zeros.
    pub deallocated_zeroes: bool,
    /// Whether Write Zeroes may deallocate.
    pub zeroes_deallocate: bool,
    /// The power-fail atomic write size in blocks (NAWUPF), or 0 if the controller's value applies.
    pub atomic_blocks: u32,
    /// Whether writes are atomic only within atomic boundaries (NABSPF).
    pub atomic_boundary: bool,
    /// Whether the namespace is currently write protected (NSATTR bit 0).
    pub read_only: bool,
    /// The namespace's globally unique identifier, or zeros if it has none.
    pub nguid: [u8; 16],
    /// The namespace's EUI-64, or zeros if it has none.
    pub eui64: [u8; 8],
}

/// Returns an LBA format's metadata size in bytes, block shift and relative performance (0 is best).
fn format_at(page: &[u8; PAGE_BYTES], index: usize) -> (u16, u8, u8) {
    let at = 128 + 4 * index;
    (u16_at(page, at), page[at + 2], page[at + 3] & 3)
}

/// Returns the best usable format without metadata: by relative performance, then 4 KiB before 512 bytes.
fn best_format(page: &[u8; PAGE_BYTES], count: usize) -> Option<u8> {
    let usable = (0..count).filter(|&index| {
        let (metadata, shift, _) = format_at(page, index);
        metadata == 0 && matches!(shift, 9 | 12)
    });
    let best = usable.min_by_key(|&index| {
        let (_, shift, rating) = format_at(page, index);
        (rating, std::cmp::Reverse(shift))
    });
    best.map(|index| index as u8)
}

impl NamespaceInfo {
    /// Returns an empty placeholder for a namespace that has not been identified yet.
    pub(crate) fn unknown() -> Self {
        Self::from_page(&[0; PAGE_BYTES], 0, 9, false)
    }

    /// Parses Identify Namespace (CNS 00h).
    ///
    /// # Errors
    /// Any [`IdentifyError`] except [`IdentifyError::EntrySizes`], if the namespace is unusable.
    pub fn parse(page: &[u8; PAGE_BYTES]) -> Result<Self, IdentifyError> {
        let blocks = u64_at(page, 0);
        if blocks == 0 {
            return Err(IdentifyError::Empty);
        }
        let count = (usize::from(page[25]) + 1).min(64);
        let in_use =
            usize::from(page[26] & 0xF) | if count > 16 { usize::from(page[26] >> 5 & 3) << 4 } else { 0 };
        if in_use >= count {
            return Err(IdentifyError::NoFormat);
        }
        let (metadata_bytes, block_shift, _) = format_at(page, in_use);
        if !(9..=12).contains(&block_shift) {
            return Err(IdentifyError::BlockSize(block_shift));
        }
        // If the only metadata is 8 bytes of protection information, PRACT hides it from the host.
        let protected = page[29] & 7 != 0 && metadata_bytes == 8;
        if metadata_bytes != 0 && !protected {
            return Err(IdentifyError::Metadata {
                metadata_bytes,
                suggested_format: best_format(page, count),
            });
        }
        if blocks > u64::MAX >> (block_shift + 1) {
            return Err(IdentifyError::TooLarge(blocks));
        }
        Ok(Self::from_page(page, blocks, block_shift, protected))
    }

    fn from_page(page: &[u8; PAGE_BYTES], blocks: u64, block_shift: u8, protected: bool) -> Self {
        let features = page[24];
        let block = 1_u32 << block_shift;
        let hints = features & (1 << 4) != 0;
        let preferred = if hints { (u32::from(u16_at(page, 64)) + 1).saturating_mul(block) } else { block };
        let physical_bytes = if preferred.is_power_of_two() { preferred.clamp(block, 4096) } else { block };
        Self {
            blocks,
            block_shift,
            protected,
            boundary_blocks: u32::from(u16_at(page, 46)),
            physical_bytes,
            deallocate_blocks: if hints { u32::from(u16_at(page, 68)) + 1 } else { 1 },
            deallocated_zeroes: page[33] & 7 == 1,
            zeroes_deallocate: page[33] & (1 << 3) != 0,
            atomic_blocks: if features & 2 != 0 { u32::from(u16_at(page, 36)) + 1 } else { 0 },
            atomic_boundary: features & 2 != 0 && u16_at(page, 44) != 0,
            read_only: page[99] & 1 != 0,
            nguid: page[104..120].try_into().expect("16 bytes"),
            eui64: page[120..128].try_into().expect("8 bytes"),
        }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.blocks << self.block_shift
    }

    /// Returns the largest write, in bytes, that is power-fail atomic on `controller` at any offset, or 0 if
    /// only single blocks are. `whole_bytes` is the largest write that is never split into several commands.
    #[must_use]
    pub fn atomic_bytes(&self, controller: &ControllerInfo, whole_bytes: usize) -> u32 {
        let blocks = if self.atomic_blocks == 0 { controller.atomic_blocks } else { self.atomic_blocks };
        // A write that crosses a boundary is split.
        if self.atomic_boundary || self.boundary_blocks != 0 || blocks <= 1 {
            return 0;
        }
        let bytes = (u64::from(blocks) << self.block_shift).min(whole_bytes as u64);
        (bytes >> self.block_shift << self.block_shift) as u32
    }
}

/// Returns the IDs above `after` in an active namespace list (CNS 02h), up to the first one out of order.
pub(crate) fn active_namespaces(page: &[u8; PAGE_BYTES], after: u32) -> Vec<u32> {
    let mut found = Vec::new();
    let mut last = after;
    for at in (0..PAGE_BYTES).step_by(4) {
        let nsid = u32_at(page, at);
        if nsid <= last || nsid >= 0xFFFF_FFFE || found.len() == NAMESPACES_MAX {
            break;
        }
        found.push(nsid);
        last = nsid;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace() -> [u8; PAGE_BYTES] {
        let mut page = [0; PAGE_BYTES];
        page[..8].copy_from_slice(&1000_u64.to_le_bytes());
        page[25] = 2;
        page[128..140].copy_from_slice(&[0, 0, 9, 2, 8, 0, 12, 0, 0, 0, 12, 1]);
        page
    }

    #[test]
    fn namespace_geometry_follows_the_lba_format() {
        let info = NamespaceInfo::parse(&namespace()).unwrap();
        assert_eq!((info.blocks, info.block_shift, info.size_bytes()), (1000, 9, 512_000));
        assert_eq!((info.physical_bytes, info.deallocate_blocks, info.atomic_blocks), (512, 1, 0));
    }

    #[test]
    fn atomic_write_size_respects_every_limit() {
        let mut controller = [0; PAGE_BYTES];
        (controller[512], controller[513], controller[528]) = (0x66, 0x44, 15);
        let controller = ControllerInfo::parse(&controller).unwrap();
        let atomic = |change: fn(&mut [u8; PAGE_BYTES]), whole_bytes| {
            let mut page = namespace();
            change(&mut page);
            NamespaceInfo::parse(&page).unwrap().atomic_bytes(&controller, whole_bytes)
        };
        assert_eq!((atomic(|_| {}, 1 << 20), atomic(|_| {}, 1300)), (16 * 512, 1024));
        // The namespace's value overrides the controller's, unless it has an atomic boundary.
        assert_eq!(atomic(|page| (page[24], page[36]) = (2, 7), 1 << 20), 8 * 512);
        assert_eq!(atomic(|page| (page[24], page[36]) = (2, 0), 1 << 20), 0);
        assert_eq!(atomic(|page| (page[24], page[36], page[44]) = (2, 7, 1), 1 << 20), 0);
        // Writes are split at the optimal I/O boundary.
        assert_eq!(atomic(|page| page[46] = 64, 1 << 20), 0);
    }

    #[test]
    fn metadata_is_rejected_unless_it_is_protection_information() {
        let mut page = namespace();
        page[26] = 1;
        let result = NamespaceInfo::parse(&page);
        assert_eq!(result, Err(IdentifyError::Metadata { metadata_bytes: 8, suggested_format: Some(2) }));
        assert!(result.unwrap_err().to_string().contains("`nvme format --lbaf=2`"));
        page[29] = 1;
        assert!(NamespaceInfo::parse(&page).unwrap().protected);
    }

    #[test]
    fn invalid_namespaces_are_rejected() {
        let mut page = namespace();
        page[26] = 5;
        assert_eq!(NamespaceInfo::parse(&page), Err(IdentifyError::NoFormat));
        page[26] = 0;
        page[130] = 16;
        assert_eq!(NamespaceInfo::parse(&page), Err(IdentifyError::BlockSize(16)));
        page[130] = 12;
        page[..8].fill(0xFF);
        assert_eq!(NamespaceInfo::parse(&page), Err(IdentifyError::TooLarge(u64::MAX)));
        page[..8].fill(0);
        assert_eq!(NamespaceInfo::parse(&page), Err(IdentifyError::Empty));
    }

    #[test]
    fn a_namespace_list_ends_at_the_first_unordered_id() {
        let mut page = [0; PAGE_BYTES];
        for (at, nsid) in [3_u32, 7, 7, 9].into_iter().enumerate() {
            page[at * 4..at * 4 + 4].copy_from_slice(&nsid.to_le_bytes());
        }
        assert_eq!(active_namespaces(&page, 0), [3, 7]);
        assert_eq!(active_namespaces(&page, 3), Vec::<u32>::new());
        page.fill(0xFF);
        assert_eq!(active_namespaces(&page, 0), Vec::<u32>::new());
    }

    #[test]
    fn controller_values_are_clamped() {
        assert_eq!(ControllerInfo::parse(&[0; PAGE_BYTES]), Err(IdentifyError::EntrySizes));
        let mut page = [0xFF; PAGE_BYTES];
        page[512] = 0x66;
        page[513] = 0x44;
        let info = ControllerInfo::parse(&page).unwrap();
        assert_eq!((info.transfer_max_bytes, info.aborts_max), (TRANSFER_MAX_BYTES, 256));
        assert_eq!(info.model, "?".repeat(40));
        page[77] = 2;
        assert_eq!(ControllerInfo::parse(&page).unwrap().transfer_max_bytes, 16 << 10);
    }
}
