//! Data pointers: PRP entries and lists (Base 2.0, 4.1.1), or one SGL data block where it avoids a list.

use crate::PAGE_BYTES;
use crate::command::Entry;
use crate::identify::SglAlign;
use crate::platform::{DmaRun, Platform};

/// Number of entries in a one-page PRP list. A 1 MiB transfer that starts mid-page needs 256.
const LIST_MAX: usize = PAGE_BYTES / 8;

/// The controller cannot address a buffer: its start is not 4-byte aligned, or an inner run does not start
/// and end on a page boundary. Use an aligned bounce buffer instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the buffer is not aligned as the controller requires")]
pub struct Misaligned;

/// Sets the data pointer of `entry` to `runs`. `list_at` is the command's own page of control memory.
///
/// # Errors
/// [`Misaligned`] if neither PRPs nor a single SGL data block can describe `runs`.
pub(crate) fn set_data_pointer<P: Platform>(
    entry: Entry,
    platform: &mut P,
    list_at: usize,
    runs: &[DmaRun],
    sgl: Option<SglAlign>,
) -> Result<Entry, Misaligned> {
    let (Some(first), Some(last)) = (runs.first(), runs.len().checked_sub(1)) else { return Err(Misaligned) };
    let total: usize = runs.iter().map(|run| run.len).sum();
    if total == 0 || total > crate::TRANSFER_MAX_BYTES {
        return Err(Misaligned);
    }
    let aligned = first.bus.is_multiple_of(4);
    let fits_two_prps = first.bus as usize % PAGE_BYTES + total <= 2 * PAGE_BYTES;
    let use_sgl = last == 0
        && sgl.is_some_and(|align| aligned || align == SglAlign::Byte)
        && (!fits_two_prps || !aligned);
    if use_sgl {
        return Ok(entry.data_block(first.bus, total as u32));
    }
    for (at, run) in runs.iter().enumerate() {
        let begins = at == 0 || (run.bus as usize).is_multiple_of(PAGE_BYTES);
        let ends = at == last || (run.bus as usize + run.len).is_multiple_of(PAGE_BYTES);
        if !begins || !ends || run.len == 0 {
            return Err(Misaligned);
        }
    }
    if !aligned {
        return Err(Misaligned);
    }
    set_prps(entry, platform, list_at, runs)
}

/// Returns the bus address of each page of `runs` after the first.
fn remaining_pages(runs: &[DmaRun]) -> impl Iterator<Item = u64> {
    let pages = runs.iter().flat_map(|run| {
        let first_page = run.bus - run.bus % PAGE_BYTES as u64;
        (first_page..run.bus + run.len as u64).step_by(PAGE_BYTES)
    });
    pages.skip(1)
}

fn set_prps<P: Platform>(
    entry: Entry,
    platform: &mut P,
    list_at: usize,
    runs: &[DmaRun],
) -> Result<Entry, Misaligned> {
    let mut later = remaining_pages(runs);
    let second = later.next();
    let third = later.next();
    let (Some(second), Some(third)) = (second, third) else {
        return Ok(entry.prps(runs[0].bus, second.unwrap_or(0)));
    };
    let mut list = [0; PAGE_BYTES];
    let mut count = 0;
    for bus in [second, third].into_iter().chain(later) {
        if count == LIST_MAX {
            return Err(Misaligned);
        }
        list[count * 8..count * 8 + 8].copy_from_slice(&bus.to_le_bytes());
        count += 1;
    }
    platform.store(list_at, &list[..count * 8]);
    Ok(entry.prps(runs[0].bus, platform.control_bus(list_at)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::nvm;
    use crate::testing::MockPlatform;

    fn point_at(runs: &[DmaRun], sgl: Option<SglAlign>) -> (Result<Entry, Misaligned>, Vec<u64>) {
        let mut platform = MockPlatform::new(16);
        let entry = set_data_pointer(Entry::new(nvm::READ), &mut platform, 4096, runs, sgl);
        let mut list = [0; PAGE_BYTES];
        platform.load(4096, &mut list);
        let list = list.chunks(8).map(|entry| u64::from_le_bytes(entry.try_into().unwrap()));
        (entry, list.take_while(|&bus| bus != 0).collect())
    }

    fn prps(entry: Entry) -> (u64, u64) {
        let word = |at: usize| u64::from_le_bytes(entry.0[at..at + 8].try_into().unwrap());
        (word(24), word(32))
    }

    #[test]
    fn one_and_two_pages_need_no_list() {
        let (entry, list) = point_at(&[DmaRun { bus: 0x10_0200, len: 512 }], None);
        assert_eq!((prps(entry.unwrap()), list), ((0x10_0200, 0), vec![]));
        let (entry, list) = point_at(&[DmaRun { bus: 0x10_0200, len: 4096 }], None);
        assert_eq!((prps(entry.unwrap()), list), ((0x10_0200, 0x10_1000), vec![]));
        let runs = [DmaRun { bus: 0x10_0000, len: 4096 }, DmaRun { bus: 0x50_0000, len: 4096 }];
        let (entry, list) = point_at(&runs, None);
        assert_eq!((prps(entry.unwrap()), list), ((0x10_0000, 0x50_0000), vec![]));
    }

    #[test]
    fn three_or_more_pages_use_a_prp_list() {
        let runs = [DmaRun { bus: 0x10_0E00, len: 512 + 4096 }, DmaRun { bus: 0x50_0000, len: 4096 + 100 }];
        let (entry, list) = point_at(&runs, None);
        let at = MockPlatform::new(16).control_bus(4096);
        assert_eq!(prps(entry.unwrap()), (0x10_0E00, at));
        assert_eq!(list, [0x10_1000, 0x50_0000, 0x50_1000]);
        let (entry, list) = point_at(&[DmaRun { bus: 0x10_0004, len: 1 << 20 }], None);
        assert!(entry.is_ok());
        assert_eq!(list.len(), 256);
    }

    #[test]
    fn a_long_contiguous_buffer_uses_an_sgl_if_supported() {
        let (entry, list) = point_at(&[DmaRun { bus: 0x10_0003, len: 65_536 }], Some(SglAlign::Byte));
        let entry = entry.unwrap();
        assert_eq!((prps(entry), entry.0[1], list), ((0x10_0003, 65_536), 0x40, vec![]));
        assert_eq!(
            point_at(&[DmaRun { bus: 0x10_0003, len: 65_536 }], Some(SglAlign::Dword)).0,
            Err(Misaligned)
        );
        let (entry, _) = point_at(&[DmaRun { bus: 0x10_0000, len: 4096 }], Some(SglAlign::Byte));
        assert_eq!(entry.unwrap().0[1], 0, "two PRP entries suffice");
    }

    #[test]
    fn unaddressable_buffers_are_rejected() {
        assert_eq!(point_at(&[], None).0, Err(Misaligned));
        assert_eq!(point_at(&[DmaRun { bus: 2, len: 512 }], None).0, Err(Misaligned));
        let gap = [DmaRun { bus: 0x10_0000, len: 512 }, DmaRun { bus: 0x50_0000, len: 512 }];
        assert_eq!(point_at(&gap, None).0, Err(Misaligned));
        assert_eq!(point_at(&[DmaRun { bus: 0, len: (1 << 20) + 1 }], None).0, Err(Misaligned));
    }
}
