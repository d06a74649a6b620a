//! Host I/O: reads, writes and reflink copies of volumes, with their range locks and inline deduplication.
//!
//! A [`read`] looks its blocks up in the maps, and has [`super::fetch`] read their stored bytes. A
//! [`write`](mod@write) builds log operations, which [`append`] admits to the log.

mod allocation_query;
pub(super) mod append;
pub(super) mod dedup_client;
pub(super) mod parent;
pub(super) mod range_guard;
pub(super) mod read;
mod reflink;
pub(super) mod write;

use std::future::Future;
use std::pin::{Pin, pin};

use ashlar_env::join::join;

use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};

/// Returns true if the `len` bytes at `start` are whole blocks.
pub(super) const fn is_block_aligned(start: u64, len: usize) -> bool {
    start.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES)
}

/// Returns the half-open range of blocks that covers the bytes `start..end`.
pub(super) const fn blocks(start: u64, end: u64) -> (u64, u64) {
    (start >> BLOCK_SHIFT, end.div_ceil(BLOCK_BYTES as u64))
}

/// Runs two futures concurrently.
pub(crate) async fn join_two<A: Future, B: Future>(first: A, second: B) -> (A::Output, B::Output) {
    let mut first_output = None;
    let mut second_output = None;
    {
        let first = pin!(async { first_output = Some(first.await) });
        let second = pin!(async { second_output = Some(second.await) });
        let both: [Pin<&mut dyn Future<Output = ()>>; 2] = [first, second];
        join(both).await;
    }
    first_output.zip(second_output).expect("both have completed")
}
