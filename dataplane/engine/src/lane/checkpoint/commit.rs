//! The last steps of every checkpoint: write the record, commit it, and free the segments that only older
//! checkpoints need.

use ashlar_env::buf::{CLASS_BYTES, MAX_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use ashlar_env::{DiskError, Env};

use super::CheckpointSegments;
use crate::chunks::{Chunks, StoreError};
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{SegmentId, SegmentKind, SegmentSecret};
use crate::lane::LaneError;
use crate::lane::checkpoint::Checkpointer;
use crate::log::Root;
use crate::segment::SegmentWriter;

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Durably writes `record` under the next sequence number. Returns its address and its size in bytes.
    pub(super) async fn write_record(
        &self,
        record: &mut Checkpoint,
    ) -> Result<(CheckpointAddress, usize), LaneError> {
        // Live counts are unreliable now. Refusing the checkpoint ensures that no segment is deleted.
        if let Some(what) = self.base.state().table().corruption() {
            return Err(LaneError::Corrupt(what.to_owned()));
        }
        if !self.base.segments.below_minimum().is_empty() {
            // The commit of this checkpoint would delete the older copies of that data.
            return Err(StoreError::NoDevice.into());
        }
        let mut segments =
            self.records.borrow_mut().take().expect("only one checkpoint is written at a time");
        // Never reuse a sequence number: a failed write may still have reached a device intact.
        segments.sequence += 1;
        record.sequence = segments.sequence;
        let written = self.append_record(&mut segments, record).await;
        let Checkpoint { sequence, segment, offset, position, .. } = *record;
        let root = Root { sequence, segment, offset, replay_start: position.segment };
        segments.root = (written.is_ok() && !record.is_part).then_some(root);
        *self.records.borrow_mut() = Some(segments);
        written
    }

    /// Appends `record` to the checkpoint segment, starting a new segment if it does not fit.
    async fn append_record(
        &self,
        segments: &mut CheckpointSegments<C>,
        record: &mut Checkpoint,
    ) -> Result<(CheckpointAddress, usize), LaneError> {
        (record.segment, record.offset) =
            segments.writer.as_ref().map_or((SegmentId(0), 0), |writer| (writer.segment(), writer.len()));
        // Without a writer, this encoding only tells the length.
        let mut bytes =
            record.encode(segments.writer.as_ref().map_or(SegmentSecret::NONE, SegmentWriter::secret));
        // Encoding a metadata delta takes milliseconds.
        yield_now().await;
        let len = bytes.len().next_multiple_of(self.base.segments.align_bytes() as usize);
        if len > self.base.segments.segment_bytes() as usize {
            return Err(LaneError::Corrupt(format!(
                "the checkpoint record takes {len} bytes without its lists, which exceeds the segment size"
            )));
        }
        // With 1 replica the record is written twice, to survive corruption of one copy: see
        // `loading::records`.
        let has_duplicate =
            !self.base.segments.is_replicated() && 2 * len <= self.base.segments.segment_bytes() as usize;
        let is_encoded = std::mem::replace(&mut record.has_duplicate, has_duplicate) == has_duplicate;
        let needed_bytes = len * (1 + usize::from(has_duplicate));
        let fits =
            segments.writer.as_ref().is_some_and(|writer| writer.remaining_bytes() as usize >= needed_bytes);
        if !fits {
            let next =
                SegmentWriter::create(&self.base.segments, SegmentKind::Checkpoint, self.base.epoch).await?;
            (record.segment, record.offset) = (next.segment(), 0);
            if let Some(full) = segments.writer.replace(next) {
                segments.old.push(full.segment());
            }
        }
        let writer = segments.writer.as_mut().expect("a checkpoint segment is open");
        if !fits || !is_encoded {
            bytes = record.encode(writer.secret());
        }
        // Use a dedicated pool: all buffers are needed at once, however many there are.
        let pool = self.base.env.pool(PoolPlan { limits: [len.div_ceil(MAX_BYTES); CLASS_BYTES.len()] });
        let mut pieces = Vec::new();
        for start in (0..len).step_by(MAX_BYTES) {
            let piece_len = (len - start).min(MAX_BYTES);
            let mut piece = pool.alloc(piece_len).await;
            let encoded = &bytes[start.min(bytes.len())..(start + piece_len).min(bytes.len())];
            piece[..encoded.len()].copy_from_slice(encoded);
            piece[encoded.len()..].fill(0);
            pieces.push(piece.freeze());
            yield_now().await;
        }
        if has_duplicate {
            pieces.extend_from_within(..);
        }
        let appended = writer.append(&pieces).await;
        let lacks_space = appended.as_ref().is_err_and(|failed| failed.error == DiskError::NoSpace.into());
        if !lacks_space && !self.base.segments.suffices(writer.store_set()) {
            // The record must not be committed. The next one starts a new segment.
            segments.old.push(writer.segment());
            segments.writer = None;
            return Err(StoreError::NoDevice.into());
        }
        assert_eq!(appended?, record.offset, "a checkpoint is valid only at its own offset");
        Ok(((record.segment, record.offset), len))
    }

    /// Commits the last checkpoint and deletes the segments that only older checkpoints need.
    pub(super) async fn commit_and_free_segments(&self) -> Result<(), LaneError> {
        // A running checkpoint may refer to segments that are dead by now.
        assert!(!self.base.state().is_checkpoint_running(), "segments are freed during a full checkpoint");
        let root @ Root { replay_start, .. } = self.root();
        if !self.committer.commit_checkpoint(root).await? {
            // Recovery could still choose an older checkpoint, so retain the segments and the chunks that it needs.
            return if self.base.config.planted.lists_without_commit() {
                self.free_unlisted().await
            } else {
                Ok(())
            };
        }
        self.base.state_mut().checkpoint_committed();
        self.relocations.checkpoint_committed();
        let mut unneeded = self.take_obsolete_segments();
        let frees_log = !self.base.state().is_reclaiming_snapshots();
        let dead = self.base.state_mut().take_dead_segments();
        let reclaimed_bytes = dead.len() as i64 * i64::from(self.base.segments.segment_bytes());
        let is_replayed =
            |id: &SegmentId| *id >= replay_start && self.base.segments.kind(*id) == Some(SegmentKind::Log);
        assert!(!dead.iter().any(is_replayed), "a segment is deleted that a recovery would replay");
        unneeded.extend(&dead);
        // A crash may leave any of them behind, which is harmless: no valid checkpoint refers to them.
        self.base.segments.delete_all(unneeded, self.base.epoch).await?;
        self.free_unlisted().await?;
        // The marker has taken log space, with its share of a segment's unused end. Freeing that later is no progress.
        self.space.add_reclaimed(reclaimed_bytes - 2 * self.base.align_bytes as i64);
        if frees_log {
            self.base.log().set_replay_start(replay_start);
        }
        self.encoder.free_encoded(&dead).await
    }

    /// Deletes the chunks that only the lists of older checkpoints have. The last checkpoint must be committed.
    async fn free_unlisted(&self) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        let numbers = segments.uncommitted().commit(self.recorded_lists.get());
        segments.delete_unlisted(&numbers).await?;
        Ok(segments.stripes().delete_unlisted(&numbers, self.base.epoch, || segments.delete_timer()).await?)
    }
}
