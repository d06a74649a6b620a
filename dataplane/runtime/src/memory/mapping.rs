//! Anonymous memory mappings of the size of one hugepage.

use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::ptr::{self, NonNull};

/// The size and alignment of a mapping, in bytes.
pub(crate) const MAPPING_BYTES: usize = 2 << 20;

/// A zeroed mapping. Memory is committed on write.
pub(crate) struct Mapping {
    memory: NonNull<u8>,
}

impl Mapping {
    /// Creates a mapping. If `allow_hugepage` is set, the kernel may back it with one transparent hugepage.
    pub(crate) fn map(allow_hugepage: bool) -> io::Result<Self> {
        let bytes = 2 * MAPPING_BYTES;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a fresh anonymous mapping touches no memory that exists.
        let memory = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) };
        if memory == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let memory = memory.cast::<u8>();
        let before = memory.addr().next_multiple_of(MAPPING_BYTES) - memory.addr();
        // SAFETY: the aligned range lies within the memory just mapped, which is twice its size.
        let mapping = unsafe { memory.add(before) };
        let after = MAPPING_BYTES - before;
        // SAFETY: the memory before and after the aligned range was just mapped and is not referenced.
        unsafe {
            if before > 0 {
                libc::munmap(memory.cast(), before);
            }
            if after > 0 {
                libc::munmap(mapping.add(MAPPING_BYTES).cast(), after);
            }
        }
        if allow_hugepage {
            // SAFETY: this advice does not change the contents. A kernel without hugepages rejects it.
            unsafe { libc::madvise(mapping.cast(), MAPPING_BYTES, libc::MADV_HUGEPAGE) };
        }
        Ok(Self { memory: NonNull::new(mapping).expect("mmap does not return null") })
    }

    /// Releases the whole pages in `range` to the kernel. They read as zeros afterwards.
    pub(crate) fn decommit(&mut self, range: Range<usize>) {
        let part = &mut self[range];
        let len = part.len();
        // SAFETY: the memory is exclusively borrowed, anonymous and private: it reads as zeros from now on.
        let result = unsafe { libc::madvise(part.as_mut_ptr().cast(), len, libc::MADV_DONTNEED) };
        if result != 0 {
            part.fill(0);
        }
    }
}

// SAFETY: the mapping owns its memory exclusively, like a `Box`.
unsafe impl Send for Mapping {}

impl Deref for Mapping {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the mapping has this length, is always initialised, and lives as long as the borrowed
        // `self`.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), MAPPING_BYTES) }
    }
}

impl DerefMut for Mapping {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `deref`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), MAPPING_BYTES) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and no borrow of it is left.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), MAPPING_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_is_aligned_and_reads_as_zeros_after_decommit() {
        for allow_hugepage in [false, true] {
            let mut mapping = Mapping::map(allow_hugepage).unwrap();
            assert!(mapping.as_ptr().addr().is_multiple_of(MAPPING_BYTES));
            assert!(mapping.iter().all(|&byte| byte == 0));
            mapping.fill(7);
            mapping.decommit(65536..131_072);
            assert!(mapping[..65536].iter().chain(&mapping[131_072..]).all(|&byte| byte == 7));
            assert!(mapping[65536..131_072].iter().all(|&byte| byte == 0));
        }
    }
}
