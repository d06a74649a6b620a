//! I/O buffer memory: two slabs per reactor (host data and internal use), from hugepages if available.

pub(crate) mod mapping;

use std::io;

use ashlar_env::buf::{ALIGN_BYTES, Page};

use crate::sys;
use crate::uring::SlabRange;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A mapping that lives as long as the process.
pub(crate) struct Slab {
    /// The memory.
    pub(crate) pages: &'static mut [Page],
    /// Whether it lies in hugepages.
    pub(crate) huge: bool,
}

impl Slab {
    /// Returns the slab's address range.
    pub(crate) fn range(&self) -> SlabRange {
        SlabRange { address: self.pages.as_ptr().expose_provenance(), bytes: size_of_val(self.pages) }
    }
}

/// The address ranges of all reactors' slabs, each with a flag for hugepages.
#[derive(Debug, Default)]
pub(crate) struct BufferMemory {
    /// The slabs for host data.
    pub(crate) hosts: Vec<(SlabRange, bool)>,
    /// The slabs for the node's internal use, which may never be fully used.
    pub(crate) internal: Vec<(SlabRange, bool)>,
}

/// Maps `bytes` (rounded up) from reserved hugepages if there are enough, otherwise on demand with
/// transparent hugepages preferred. A large transfer then needs one descriptor in the disk's queue instead of
/// one per 4 KiB page, which would let a few transfers fill the queue.
pub(crate) fn map(bytes: usize) -> io::Result<Slab> {
    let huge_bytes = bytes.next_multiple_of(HUGE_PAGE_BYTES);
    if let Ok(pages) = sys::map_pages(huge_bytes / ALIGN_BYTES, true) {
        return Ok(Slab { pages, huge: true });
    }
    let pages = sys::map_pages(bytes.div_ceil(ALIGN_BYTES), false)?;
    sys::prefer_hugepages(pages);
    Ok(Slab { pages, huge: false })
}

/// Maps `bytes` like [`map`], preferring the NUMA node `node`.
///
/// First-touch placement would not suffice: the first reactor that registers the buffers with the kernel or
/// maps them for a controller touches those of all reactors.
pub(crate) fn map_on(bytes: usize, node: Option<u32>) -> io::Result<Slab> {
    let slab = map(bytes)?;
    if let Some(Err(error)) = node.map(|node| sys::prefer_node(slab.pages, node)) {
        tracing::debug!(%error, "cannot set the NUMA policy of the I/O buffers; using first-touch placement");
    }
    Ok(slab)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slab_prefers_its_numa_node() {
        let slab = map_on(1 << 20, Some(0)).unwrap();
        let Ok(maps) = std::fs::read_to_string("/proc/self/numa_maps") else {
            return eprintln!("skipped: this kernel has no NUMA support");
        };
        // The kernel may merge it with adjacent mappings that have the same policy.
        let start = |line: &&str| usize::from_str_radix(line.split(' ').next().unwrap(), 16).unwrap();
        let line = maps.lines().take_while(|line| start(line) <= slab.range().address).last().unwrap();
        assert!(line.contains(" prefer"), "{line}");
    }

    #[test]
    fn a_slab_prefers_transparent_hugepages() {
        let slab = map(HUGE_PAGE_BYTES).unwrap();
        if slab.huge || !std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
            return eprintln!("skipped: the slab uses reserved hugepages, or the kernel lacks THP");
        }
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let address = slab.range().address;
        let contains_slab = |line: &&str| {
            let range = line.split(' ').next().and_then(|range| range.split_once('-'));
            let number = |text| usize::from_str_radix(text, 16).ok();
            range.is_some_and(|(start, end)| number(start) <= Some(address) && number(end) > Some(address))
        };
        let mut lines = maps.lines().skip_while(|line| !contains_slab(line));
        let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
        assert!(flags.contains(" hg"), "{flags}");
    }

    #[test]
    fn a_slab_backs_a_buffer_pool() {
        let plan = ashlar_env::buf::PoolPlan::for_bytes(1 << 20);
        let slab = map(plan.total_bytes()).unwrap();
        assert!(slab.pages.len() * ALIGN_BYTES >= plan.total_bytes());
        let pool = ashlar_env::BufPool::on_slab(plan, slab.pages, 3);
        let buf = pool.try_alloc(1 << 20).unwrap();
        assert_eq!(buf.slab(), Some(3));
        assert!(buf.iter().all(|&byte| byte == 0));
    }
}
