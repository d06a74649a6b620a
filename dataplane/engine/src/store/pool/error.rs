//! User-facing errors from pool operations.

use uuid::Uuid;

use crate::chunks::StoreError;

/// An error from a pool operation. Unless stated otherwise, nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The device is already in the pool.
    #[error("the device {device} is in the pool already")]
    Present {
        /// The device's UUID.
        device: Uuid,
    },
    /// The device is not in the pool.
    #[error("the pool has no device {device}")]
    Unknown {
        /// The device's UUID.
        device: Uuid,
    },
    /// The device's chunk size differs from the pool's.
    #[error(
        "the device {device} was formatted for chunks of {chunk_bytes} bytes, those of the pool have {pool}; format it \
         for the same, if what it holds may be lost"
    )]
    ChunkSize {
        /// The device's UUID.
        device: Uuid,
        /// The device's chunk size.
        chunk_bytes: u32,
        /// The pool's chunk size, in bytes.
        pool: u32,
    },
    /// The device's alignment is larger than the pool's.
    #[error(
        "the device {device} writes pieces of {align_bytes} bytes, the pool pieces of {pool}. Begin the pool with \
         the device of the largest, or format the others for pieces of {align_bytes}, too"
    )]
    Alignment {
        /// The device's UUID.
        device: Uuid,
        /// The device's alignment.
        align_bytes: u32,
        /// The pool's alignment, in bytes.
        pool: u32,
    },
    /// The fences could not be raised on every store.
    #[error("the device {device} was not added, because not all fences could be raised everywhere: {error}")]
    Fences {
        /// The device's UUID.
        device: Uuid,
        /// The store's error.
        error: StoreError,
    },
    /// The device still holds chunks.
    #[error(
        "{chunks} chunks are on the device {device}; it stays in the pool. Drain it first, or say explicitly that \
         they are given up"
    )]
    NotEmpty {
        /// The device's UUID.
        device: Uuid,
        /// The number of chunks.
        chunks: usize,
    },
    /// No other store accepts the device's chunks.
    #[error(
        "{left} chunks of the device {device} have no place on the other devices ({error}). Those that were moved \
         before stay there, nothing is lost; add a device or free some space, and drain again"
    )]
    NoTarget {
        /// The device's UUID.
        device: Uuid,
        /// The number of sealed chunks still on the device.
        left: usize,
        /// The error from the last store tried.
        error: StoreError,
    },
}
