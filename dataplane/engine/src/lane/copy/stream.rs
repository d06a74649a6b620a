//! The one loop that copies a chunk and verifies it on the way. It runs on the node of the new chunk, or else on the owner.

use ashlar_codec::DataChecksum;
use ashlar_env::Env;
use ashlar_env::buf::{Buf, BufMut, CLASS_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use uuid::Uuid;

use crate::chunks::{CopyError, CopySpec, StoreError, Verification};
use crate::format::unit::{Alignment, UnitStream};
use crate::ids::SegmentKind;
use crate::lane::io::join_two;
use crate::lane::pacing::rebuild_budget::{Direction, Queue, RebuildBudget};

/// The access to the two chunks of a copy. Each operation has a timeout, and starts with its first poll.
pub(crate) trait Ends {
    /// Returns the kind of both chunks, and the alignment of their lane in bytes.
    fn format(&self) -> (SegmentKind, u32);

    /// Returns the devices of the source and of the new chunk.
    fn devices(&self) -> (Option<Uuid>, Option<Uuid>);

    async fn read_source(&self, offset: u32, buf: BufMut) -> Result<BufMut, CopyError>;

    async fn append(&self, offset: u32, piece: Buf) -> Result<(), StoreError>;

    async fn read_back(&self, offset: u32, buf: BufMut) -> Result<BufMut, StoreError>;
}

/// Copies a chunk in pieces, and reads each piece while the previous one is written. It takes its turn among the copies of
/// `budget`, and then holds 2 pieces and at most one record or batch in memory.
pub(crate) async fn copy_chunk(
    env: &impl Env,
    budget: &RebuildBudget,
    ends: &impl Ends,
    CopySpec { length, verification, reads_back, rank }: CopySpec,
) -> Result<(), CopyError> {
    let _permit = budget.admit(Queue::Stream, rank).await;
    let ((kind, align_bytes), (source_device, target_device)) = (ends.format(), ends.devices());
    // A slow target must not hold buffers that anything else needs.
    let buffers = env.pool(PoolPlan { limits: [2; CLASS_BYTES.len()] });
    let pieces = || {
        let starts = (0..length).step_by(budget.piece_bytes());
        starts.map(|offset| (offset, budget.piece_bytes().min((length - offset) as usize)))
    };
    let allocate = |bytes: usize| buffers.alloc(bytes.next_multiple_of(align_bytes as usize));
    let read = async |offset, bytes: usize| {
        budget.acquire(env, bytes as u32).await;
        let buf = allocate(bytes).await;
        budget.paced(env, (source_device, Direction::Read), bytes, ends.read_source(offset, buf)).await
    };
    let append = async |piece: Option<(u32, Buf)>| {
        let Some((offset, piece)) = piece else { return Ok(()) };
        budget.paced(env, (target_device, Direction::Write), piece.len(), ends.append(offset, piece)).await
    };

    let (mut units, recorded) = match verification {
        Verification::Structures { secret } => {
            (Some(UnitStream::new(Alignment(align_bytes), secret, kind, length)), None)
        }
        Verification::Checksum { value } => (None, Some(value)),
    };
    let mut checksum = (reads_back || recorded.is_some()).then(DataChecksum::default);
    let mut previous = None;
    for (offset, bytes) in pieces() {
        let (appended, piece) = join_two(append(previous.take()), read(offset, bytes)).await;
        appended?;
        let piece = piece?;
        if units.as_mut().is_some_and(|units| !units.verify(&piece)) {
            return Err(CopyError::NotIntact);
        }
        checksum.iter_mut().for_each(|checksum| checksum.update(&piece[..bytes]));
        previous = Some((offset, piece.freeze()));
        yield_now().await;
    }
    append(previous).await?;
    let written = checksum.map(|checksum| checksum.value());
    if units.is_some_and(|units| !units.is_complete()) || (recorded.is_some() && written != recorded) {
        return Err(CopyError::NotIntact);
    }

    if reads_back {
        let mut stored = DataChecksum::default();
        for (offset, bytes) in pieces() {
            let read = ends.read_back(offset, allocate(bytes).await);
            stored.update(&budget.paced(env, (target_device, Direction::Read), bytes, read).await?[..bytes]);
            yield_now().await;
        }
        if Some(stored.value()) != written {
            return Err(CopyError::NotIntact);
        }
    }
    Ok(())
}
