//! The tail of a takeover that has postponed its switch.
//!
//! Suppose that a write has reached node A but not node B, and that the takeover sees only A. The write may have been
//! acknowledged, so the lane applies it where it is. But the write is *provisional*: the committed floor is before it, and
//! B can still open the lane if A is lost. Either of two commits makes the tail *binding*:
//!
//! * a floor after the tail, which must precede any answer that depends on the tail;
//! * the switch, which writes the tail to the new run, and applies it again at the new addresses.
//!
//! A tail is provisional only if applying it twice changes nothing, so it has no control operation.

use std::ops::Range;

use ashlar_env::Env;

use super::op::{LogError, Op, Sink};
use super::writer::Log;
use crate::chunks::Chunks;
use crate::format::lane_record::LaneRecord;
use crate::ids::SegmentId;

/// Operations that the sink has seen, although they lie beyond the position of the log. Empty once the log has switched.
#[derive(Default)]
pub(super) struct PostponedTail {
    pub ops: Vec<Op>,
    /// The segments after that of the position which the sink has seen opened.
    pub segments: Vec<SegmentId>,
    /// The lane record whose floor includes `ops`, until it is committed. Its version is lower than that of any switch, so
    /// that its commit can never replace one.
    pub binding: Option<LaneRecord>,
    /// True if the lane has garbage that it may delete only after the switch.
    pub frees_slots: bool,
}

impl PostponedTail {
    fn changes(&self, volume: u32, blocks: &Range<u64>) -> bool {
        let overlaps = |run: Range<u64>| run.start < blocks.end && blocks.start < run.end;
        self.ops.iter().any(|op| match *op {
            Op::Data { volume: of, ref blocks, ref checksums, .. } => {
                of == volume && blocks.runs(checksums.len()).any(overlaps)
            }
            Op::Zero { volume: of, first, count } | Op::Unmap { volume: of, first, count } => {
                of == volume && overlaps(first..first + u64::from(count))
            }
            Op::Control(_) => true,
        })
    }
}

impl<E: Env, C: Chunks, S: Sink> Log<E, C, S> {
    /// Returns true if the contents of one of the `blocks` of `volume` come from a tail that a later takeover may lack.
    #[inline]
    pub fn is_provisional(&self, volume: u32, blocks: &Range<u64>) -> bool {
        let shared = self.shared();
        let tail = &shared.state.borrow().postponed;
        tail.binding.is_some()
            && tail.changes(volume, blocks)
            && !shared.config.planted.read_provisional_tail()
    }

    /// Ensures that no block [is provisional](Self::is_provisional) any more.
    ///
    /// # Errors
    /// [`LogError::Commit`] and [`LogError::Fenced`]. The log does not fail, and the call may be repeated.
    pub async fn bind_tail(&self) -> Result<(), LogError> {
        let shared = self.shared();
        let binding = shared.state.borrow().postponed.binding.clone();
        if let Some(record) = binding {
            shared.commit(record).await?;
            shared.state.borrow_mut().postponed.binding = None;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::Buf;

    use super::*;
    use crate::log::{BlockChecksum, BlockNumbers};

    #[test]
    fn an_operation_changes_exactly_its_own_blocks() {
        let data = Op::Data {
            volume: 1,
            blocks: BlockNumbers::From(10),
            payload: Buf::from_heap([0; 3 * 64].into()),
            checksums: [BlockChecksum { value: 0, granules: 1 }; 3].into_iter().collect(),
            control: None,
        };
        for op in
            [data, Op::Zero { volume: 1, first: 10, count: 3 }, Op::Unmap { volume: 1, first: 10, count: 3 }]
        {
            let tail = PostponedTail { ops: vec![op], ..PostponedTail::default() };
            let changed = |volume| {
                (0..40).filter(|block| tail.changes(volume, &(*block..block + 1))).collect::<Vec<_>>()
            };
            assert_eq!([1, 2].map(changed), [vec![10, 11, 12], vec![]]);
        }
    }
}
