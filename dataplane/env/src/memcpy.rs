//! Accounting of payload memcpy.
//!
//! Host data normally stays in one buffer between socket and device. Where a copy is unavoidable it must go
//! through [`copy`], so that `/metrics` reports the volume and tests can assert zero-copy. An architecture
//! test searches the data path for other copies.
//!
//! Counters are per thread, so counting never writes to memory that another thread writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Where payload is copied, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPath {
    /// Received from an NVMe/TCP host in the same system call as the preceding bytes, or in an NVMe/RDMA capsule.
    NvmeReceive,
    /// Received from an iSCSI initiator in the same system call as the preceding bytes, or in fragments that
    /// must be contiguous.
    IscsiReceive,
    /// Starts or ends within a block of the underlying disk.
    PartialBlock,
    /// Assembled from several parts of a striped volume.
    Stripes,
    /// Staged in a bounce buffer because the device cannot access the original memory.
    Bounce,
    /// Coalesced with concurrent writes into one log write.
    LogWrite,
    /// Fragmented in the log, or stored there together with other data.
    LogRead,
    /// Received from another node in the same system call as the preceding bytes, or without its padding.
    PeerReceive,
    /// Moved into or out of the TLS records of a connection to another node.
    PeerTls,
    /// Moved into or out of the memory of a vhost-user guest, which may change it at any time.
    GuestMemory,
    /// Read from the disk in parts, so as not to delay the small reads of another volume.
    ReadParts,
}

impl CopyPath {
    /// All variants, in discriminant order.
    pub const ALL: [Self; 11] = [
        Self::NvmeReceive,
        Self::IscsiReceive,
        Self::PartialBlock,
        Self::Stripes,
        Self::Bounce,
        Self::LogWrite,
        Self::LogRead,
        Self::PeerReceive,
        Self::PeerTls,
        Self::GuestMemory,
        Self::ReadParts,
    ];

    /// Returns the name used in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NvmeReceive => "nvme_receive",
            Self::IscsiReceive => "iscsi_receive",
            Self::PartialBlock => "partial_block",
            Self::Stripes => "stripes",
            Self::Bounce => "bounce",
            Self::LogWrite => "log_write",
            Self::LogRead => "log_read",
            Self::PeerReceive => "peer_receive",
            Self::PeerTls => "peer_tls",
            Self::GuestMemory => "guest_memory",
            Self::ReadParts => "read_parts",
        }
    }
}

/// One thread's copied bytes, by path.
type Counts = [AtomicU64; CopyPath::ALL.len()];

/// The counters of every thread that has copied payload.
static THREADS: Mutex<Vec<Arc<Counts>>> = Mutex::new(Vec::new());

// architecture: allows thread_local, because nothing is decided by what was counted
thread_local! {
    static LOCAL: Arc<Counts> = {
        let counts = Arc::<Counts>::default();
        THREADS.lock().expect("no panic while held").push(Arc::clone(&counts));
        counts
    };
}

/// Copies payload and counts it. Both slices must have the same length.
pub fn copy(path: CopyPath, to: &mut [u8], from: &[u8]) {
    // architecture: allows copy_from_slice, because it is counted here
    to.copy_from_slice(from);
    count(path, from.len());
}

/// Counts payload that was copied in another way.
pub fn count(path: CopyPath, bytes: usize) {
    LOCAL.with(|counts| {
        let counter = &counts[path as usize];
        // No other thread writes it.
        counter.store(counter.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
    });
}

fn sum<'a>(counts: impl Iterator<Item = &'a Arc<Counts>>, path: CopyPath) -> u64 {
    counts.map(|counts| counts[path as usize].load(Ordering::Relaxed)).sum()
}

/// Returns the bytes that this process has copied on `path`.
///
/// # Panics
/// Never: no code panics while holding the lock on the thread list.
#[must_use]
pub fn total_copied_bytes(path: CopyPath) -> u64 {
    sum(THREADS.lock().expect("no panic while held").iter(), path)
}

/// Returns the bytes that this thread has copied on `path`. For tests, which run concurrently.
#[must_use]
pub fn thread_copied_bytes(path: CopyPath) -> u64 {
    LOCAL.with(|counts| sum(std::iter::once(counts), path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_counted_by_path_over_all_threads() {
        let before = total_copied_bytes(CopyPath::Bounce);
        let work = || {
            let mut to = [0; 5];
            copy(CopyPath::Bounce, &mut to, &[7; 5]);
            count(CopyPath::Bounce, 100);
            assert_eq!((to, thread_copied_bytes(CopyPath::Bounce)), ([7; 5], 105));
            assert_eq!(thread_copied_bytes(CopyPath::LogRead), 0);
        };
        std::thread::spawn(work).join().unwrap();
        std::thread::spawn(work).join().unwrap();
        assert_eq!(total_copied_bytes(CopyPath::Bounce) - before, 210);
    }

    #[test]
    fn all_is_in_discriminant_order() {
        assert!(CopyPath::ALL.iter().enumerate().all(|(number, path)| *path as usize == number));
    }
}
