//! The methods of a lane that report, verify and restore the redundancy of its data.

use std::cell::RefCell;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::integrity::health::ReplicationStatus;
use crate::lane::integrity::offline_check::{CheckReport, MapReport};
use crate::lane::integrity::scrub::ScrubProgress;
use crate::lane::integrity::verify::VerifyReport;
use crate::lane::pacing::rebuild_budget::RebuildBudget;
use crate::lane::{Lane, LaneError};
use crate::layout::StoreKind;
use crate::stripe::Code;

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Sets the erasure code of the lane's sealed data, or `None` for replicas. Existing data is converted in the
    /// background. The setting is not persisted. Stripes are written only while the layout has a copyset with a store for each
    /// shard.
    pub fn set_erasure_code(&self, code: Option<Code>) {
        self.0.encoder.set_erasure_code(code);
    }

    /// Encodes and converts now what the background task would later. Fewer than k segments remain replicated, as do
    /// the open ones and those that are mostly garbage.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if a store for shards is unavailable, [`LaneError::Full`], or any error from a store
    /// or a checkpoint. Completed stripes are kept.
    pub async fn encode_all(&self) -> Result<(), LaneError> {
        self.loaded().await?;
        self.0.encoder.encode_all().await
    }

    /// Verifies all data, maps and counts of the lane. Concurrent writes may cause spurious count mismatches.
    ///
    /// # Errors
    /// Any error from a checkpoint or a store. Corruption is not an error; it is listed in the report.
    pub async fn check(&self) -> Result<CheckReport, LaneError> {
        self.loaded().await?;
        let _paused = self.pause_defragmentation();
        self.0.checker.check().await
    }

    /// Scans the entire map of each volume and of its snapshots. There must be no concurrent writes.
    ///
    /// # Errors
    /// Any error from a checkpoint or a read.
    pub async fn maps(&self) -> Result<MapReport, LaneError> {
        self.loaded().await?;
        let _paused = self.pause_defragmentation();
        self.0.checker.scan_maps().await
    }

    /// Rebuilds like [`Self::rebuild_within`], without a limit on the bandwidth.
    ///
    /// # Errors
    /// As [`Self::rebuild_within`].
    pub async fn rebuild(&self, progress: impl FnMut(u64, u64)) -> Result<u64, LaneError> {
        self.rebuild_within(&RebuildBudget::default(), progress).await
    }

    /// Rebuilds every replica and shard that is missing, has failed or must move, if a device is available for it, and
    /// drops the surplus replicas. Starts with the data that survives the fewest failures. Calls `progress` with the
    /// bytes copied and their expected total, which shrinks when a replica is skipped. Returns the number of
    /// replicas rebuilt. The future may be dropped at any time.
    ///
    /// # Errors
    /// [`LaneError::Full`], or any error from a store. Completed replicas are kept, and the next call
    /// continues.
    pub async fn rebuild_within(
        &self,
        budget: &RebuildBudget,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<u64, LaneError> {
        self.loaded().await?;
        self.0.rebuilder.rebuild_within(budget, &mut progress).await
    }

    /// Has the lane adopt the layout of its coordinator in the background, if that layout has changed.
    pub fn notice_layout(&self) {
        if self.0.base.log().has_outdated_layout() {
            self.0.base.segments.notify_change();
        }
    }

    /// Waits until the lane has adopted the layout that its coordinator has now, or has stopped.
    pub async fn await_layout(&self) {
        let base = &self.0.base;
        self.notice_layout();
        base.unless_stopped(base.segments.wait_until(|| !base.log().has_outdated_layout())).await;
    }

    /// Returns the number of segments or stripes that belong on each copyset of one `kind`, as far as that is known. The result
    /// is empty unless the lane has several such copysets.
    #[must_use]
    pub fn copyset_counts(&self, kind: StoreKind) -> Vec<u64> {
        let summary = self.0.census.current();
        let layout = self.0.base.segments.layout();
        let (mut counts, copysets) = match (summary, kind) {
            (None, _) => return Vec::new(),
            (Some(summary), StoreKind::Replicas) => (summary.copyset_segments, layout.copysets.len()),
            (Some(summary), StoreKind::Shards) => (summary.copyset_stripes, layout.shard_copysets.len()),
        };
        counts.resize(if copysets > 1 { copysets } else { 0 }, 0);
        counts
    }

    /// Catches up with the changes of the segments and stores, while other tasks run. After an opening or a failure,
    /// [`Self::replication_status`] and [`Self::lost_segments`] would otherwise be unknown.
    pub async fn update_status(&self) {
        self.notice_layout();
        self.0.stores.follow_changes().await;
        self.0.stores.plan_spread().await;
        self.0.census.update().await;
    }

    /// Makes the next status visit all segments, so that tests can compare it with the previous one.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn forget_status(&self) {
        self.0.census.forget();
    }

    /// Returns the stores that each unsealed map or relocation segment lists.
    #[cfg(feature = "testing")]
    #[must_use]
    #[doc(hidden)]
    pub fn open_stream_stores(&self) -> Vec<crate::ids::StoreSet> {
        let state = self.0.base.state();
        let segments = &self.0.base.segments;
        let entries = state.table().after(None);
        let open = entries.filter(|(_, it)| it.kind != crate::ids::SegmentKind::Log && it.sealed.is_none());
        open.map(|(id, _)| segments.chunk_list(id).store_set()).collect()
    }

    /// Returns the replication status, as far as it is known without device I/O. See [`Self::update_status`].
    #[must_use]
    pub fn replication_status(&self) -> ReplicationStatus {
        self.0.health.replication_status()
    }

    /// Returns the number of segments with live data that only a node or a device has which may return, or 0 while the
    /// [status is unknown](ReplicationStatus::is_unknown). Their reads fail with a path error.
    #[must_use]
    pub fn unreachable_segments(&self) -> usize {
        self.0.census.current().map_or(0, |summary| summary.unreachable_segments)
    }

    /// Returns the number of segments with live data that no node or device has any more, or 0 while the
    /// [status is unknown](ReplicationStatus::is_unknown).
    #[must_use]
    pub fn lost_segments(&self) -> usize {
        self.0.census.current().map_or(0, |summary| summary.lost_segments)
    }

    /// Verifies every segment once, reading at most `bytes_per_second`. Stops early if the lane is closed.
    /// [`Self::report`] has the findings.
    pub async fn scrub(&self, bytes_per_second: u64) {
        if self.loaded().await.is_ok() {
            self.0.scrubber.scrub(bytes_per_second).await;
        }
    }

    /// Scrubs like [`Self::scrub`], but continues a pass that this or an earlier owner has left unfinished.
    pub(crate) async fn resume_scrub(&self, bytes_per_second: u64) {
        if self.loaded().await.is_ok() {
            self.0.scrubber.resume(bytes_per_second).await;
        }
    }

    /// Returns the position and the times of scrubbing.
    pub(crate) fn scrub_cursor(&self) -> crate::format::checkpoint::ScrubCursor {
        self.0.scrubber.cursor()
    }

    /// Returns the progress of scrubbing.
    #[must_use]
    pub fn scrub_progress(&self) -> ScrubProgress {
        self.0.scrubber.progress()
    }

    /// Returns the bytes scrubbed since the lane was opened, and the number of known corruptions.
    #[must_use]
    pub fn scrub_totals(&self) -> (u64, u64) {
        self.0.scrubber.totals()
    }

    /// Returns the recorded length of `segment` in bytes, or `None` if the segment is open or not in the table.
    ///
    /// The chunks of the segment can be longer. If an owner seals a map or relocation segment and crashes before its next
    /// checkpoint, the takeover ends the segment at the length in the committed checkpoint. Nothing reads the rest.
    #[must_use]
    pub fn sealed_bytes(&self, segment: crate::ids::SegmentId) -> Option<u32> {
        self.0.base.state().table().get(segment)?.sealed
    }

    /// Plants a bug: adds `granules` to the live count of a sealed segment. Returns that segment, or `None`
    /// if no segment is sealed.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    #[must_use]
    pub fn miscount(&self, granules: i64) -> Option<crate::ids::SegmentId> {
        self.0.base.state_mut().miscount(granules)
    }

    /// Verifies the data of all volumes and snapshots while they are in use, and repairs corruption from
    /// other replicas where possible.
    ///
    /// Runs at a low duty cycle and reads at most `bytes_per_second`. `report` is updated continuously. The
    /// future can safely be dropped.
    ///
    /// # Errors
    /// [`LaneError::Closed`], [`LaneError::Unavailable`] if no replica of a segment is reachable, or the error
    /// with which the lane failed. Corruption is listed in the report.
    pub async fn verify(
        &self,
        bytes_per_second: u64,
        report: &RefCell<VerifyReport>,
    ) -> Result<(), LaneError> {
        self.loaded().await?;
        self.0.verifier.verify(bytes_per_second, report).await
    }

    /// Closes all open segments and continues in new ones.
    ///
    /// # Errors
    /// Any error from the log or from a checkpoint.
    pub async fn roll(&self) -> Result<(), LaneError> {
        self.loaded().await?;
        self.0.rebuilder.roll().await
    }

    /// Lists the chunks on the stores again, so that [`Self::replication_status`] reflects
    /// the devices that their nodes have lost or regained.
    pub async fn refresh_replicas(&self) {
        if self.loaded().await.is_ok() {
            self.0.stores.refresh_replicas().await;
        }
    }
}
