//! User-facing errors from pool operations.

use uuid::Uuid;

use crate::chunks::StoreError;

/// An error from a pool operation. Unless stated otherwise, nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The device is already in the pool.
    #[error("the device {device} is already in the pool")]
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
        "the device {device} has a chunk size of {chunk_bytes} bytes, but the pool uses {pool}; reformat it \
         with that size, which erases its data"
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
        "the device {device} needs an alignment of {align_bytes} bytes, but the pool uses {pool}. Create the \
         pool with this device first, or format the others with an alignment of {align_bytes}"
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
    #[error(
        "the device {device} was not added, because the pool's fences could not be synchronized: {error}"
    )]
    Fences {
        /// The device's UUID.
        device: Uuid,
        /// The store's error.
        error: StoreError,
    },
    /// The device still holds chunks.
    #[error(
        "the device {device} still holds {chunks} chunks and stays in the pool. Drain it first, or force the \
         removal to abandon them"
    )]
    NotEmpty {
        /// The device's UUID.
        device: Uuid,
        /// The number of chunks.
        chunks: usize,
    },
}
