//! The Identify data of the controller model.

use super::{BLOCKS, Model};
use crate::PAGE_BYTES;

impl Model {
    pub(super) fn identify(&self, cns: u32, nsid: u32) -> [u8; PAGE_BYTES] {
        let mut page = [0; PAGE_BYTES];
        match (cns, nsid) {
            (0, 1) => {
                page[..8].copy_from_slice(&BLOCKS.to_le_bytes());
                page[33] = 9;
                page[130] = 9;
                // Two LBA formats: the current one, and one with 4 KiB blocks.
                (page[25], page[128], page[134]) = (1, self.metadata_bytes, 12);
                page[46] = 16;
            }
            (1, _) => {
                page[4..10].copy_from_slice(b"SERIAL");
                page[24..29].copy_from_slice(b"MODEL");
                page[77] = 2;
                let version: u32 = if self.limits.is_some() { 0x0001_0400 } else { 0x0001_0300 };
                page[80..84].copy_from_slice(&version.to_le_bytes());
                page[257] = u8::from(self.offers_shadow);
                page[258] = 3;
                page[512] = 0x66;
                page[513] = 0x44;
                page[516] = 1;
                page[520] = 0x8D;
                page[525] = u8::from(self.has_cache);
                page[536] = u8::from(self.offers_sgl);
            }
            (2, 0) => page[0] = 1,
            (6, _) => {
                let limits = self.limits.expect("only a controller that reports limits is queried");
                page[..2].fill(limits.bytes_power);
                page[4..8].copy_from_slice(&limits.range_blocks.to_le_bytes());
            }
            _ => {}
        }
        page
    }
}
