//! Copies the changed extents of a transfer, in windows of concurrent batches.

use std::collections::VecDeque;

use ashlar_api::ExtentView;
use ashlar_control::service::{Diff, TRANSFER_EXTENTS_MAX, TRANSFER_ZERO_BYTES_MAX};
use ashlar_state::{IncomingPoint, MirroredVolume, Reason, TransferCursor, VolumeId};
use futures_util::future::join_all;

use super::Worker;
use crate::service::PlantedBug;
use crate::wire::{Request, Response, invalid_response, is_valid_page};

/// The number of concurrent requests of one transfer.
const WINDOW_BATCHES: usize = 4;
/// The interval at which the cursor is committed. A crash repeats at most this much of a transfer.
const CURSOR_INTERVAL_MS: u64 = 2000;

impl Worker<'_> {
    /// Checks that the transfer of `incoming` may start.
    pub(super) async fn admit(&mut self, incoming: &IncomingPoint) -> Result<(), Reason> {
        let spare_bytes = self.service.control.spare_bytes(self.group_id()?).await;
        let is_optimistic = self.shortage.permits_try(spare_bytes, self.service.runtime.now_ms());
        self.admit_changes(incoming, is_optimistic).await?;
        self.shortage.admitted_spare_bytes = spare_bytes;
        Ok(())
    }

    /// Checks that the changes of `incoming` fit. Lists the changes only if the whole volumes would not fit.
    async fn admit_changes(&self, incoming: &IncomingPoint, is_optimistic: bool) -> Result<(), Reason> {
        // The changes of an incremental copy may be discards, which take no space.
        let is_counted = |volume: &&MirroredVolume| !(volume.is_incremental && is_optimistic);
        let volumes: Vec<_> = incoming.layout.volumes.iter().filter(is_counted).collect();
        let size_bytes = volumes.iter().map(|it| it.size_bytes).fold(0, u64::saturating_add);
        if self.admit_bytes(size_bytes, is_optimistic).await.is_ok() {
            return Ok(());
        }
        let mut changed_bytes = 0;
        for volume in volumes {
            let mut offset_bytes = 0;
            while offset_bytes < volume.size_bytes {
                let page = self.changes(incoming, volume, offset_bytes).await?;
                offset_bytes = page.next_offset_bytes.unwrap_or(volume.size_bytes);
                changed_bytes =
                    page.extents.iter().map(|it| it.length_bytes).fold(changed_bytes, u64::saturating_add);
            }
        }
        if changed_bytes == 0 { Ok(()) } else { self.admit_bytes(changed_bytes, is_optimistic).await }
    }

    async fn admit_bytes(&self, bytes: u64, is_optimistic: bool) -> Result<(), Reason> {
        let group = self.group_id()?;
        if is_optimistic {
            return self.service.control.admit_copy(group, bytes).await;
        }
        // An estimate that stayed too low would have the same data sent and discarded for ever.
        let margin_bytes = (bytes / 4).saturating_mul(self.shortage.failures);
        self.service.control.check_space(group, bytes.saturating_add(margin_bytes)).await.map(drop)
    }

    /// Copies the rest of `incoming`, and records how far it got.
    pub(super) async fn copy(&mut self, incoming: &IncomingPoint) -> Result<(), Reason> {
        let mut cursor = incoming.cursor.unwrap_or_default();
        while let Some(volume) = incoming.layout.volumes.get(cursor.volumes) {
            self.copy_volume(incoming, volume, &mut cursor).await?;
            (cursor.volumes, cursor.offset_bytes) = (cursor.volumes + 1, 0);
        }
        self.record_cursor(cursor).await
    }

    async fn copy_volume(
        &mut self,
        incoming: &IncomingPoint,
        volume: &MirroredVolume,
        cursor: &mut TransferCursor,
    ) -> Result<(), Reason> {
        let mut recorded_ms = self.service.runtime.now_ms();
        let mut extents = VecDeque::new();
        let mut page_end = cursor.offset_bytes;
        while cursor.offset_bytes < volume.size_bytes {
            let step = if extents.is_empty() {
                self.changes(incoming, volume, cursor.offset_bytes).await.map(|page| {
                    page_end = page.next_offset_bytes.unwrap_or(volume.size_bytes);
                    extents = VecDeque::from(page.extents);
                    0
                })
            } else {
                self.copy_window(incoming, volume, &mut extents).await
            };
            if step.is_ok() || self.service.has_bug(PlantedBug::ResumeSkipsData) {
                cursor.offset_bytes = extents.front().map_or(page_end, |next| next.offset_bytes);
            }
            let copied_bytes = *step.as_ref().unwrap_or(&0);
            cursor.received_bytes += copied_bytes;
            let now_ms = self.service.runtime.now_ms();
            if step.is_err() || now_ms.abs_diff(recorded_ms) >= CURSOR_INTERVAL_MS {
                recorded_ms = now_ms;
                step.and(self.record_cursor(*cursor).await)?;
            }
            if copied_bytes > 0 {
                self.report_progress().await?;
            }
        }
        Ok(())
    }

    pub(super) async fn record_cursor(&mut self, cursor: TransferCursor) -> Result<(), Reason> {
        self.record(|progress| progress.incoming.iter_mut().for_each(|it| it.cursor = Some(cursor))).await
    }

    async fn changes(
        &self,
        incoming: &IncomingPoint,
        volume: &MirroredVolume,
        offset_bytes: u64,
    ) -> Result<Diff, Reason> {
        let point = incoming.name.clone();
        let base = incoming.base.clone().filter(|_| volume.is_incremental);
        let request = Request::Changes { id: self.own.id, point, base, volume: volume.key, offset_bytes };
        let _permit = self.service.windows.acquire().await;
        match self.service.remotes.call(&self.own.remote, request).await? {
            Response::Changes(page) if is_valid_page(&page, offset_bytes, volume.size_bytes) => Ok(page),
            _ => Err(invalid_response()),
        }
    }

    /// Copies and removes the first of `extents`, and returns their length in bytes.
    async fn copy_window(
        &self,
        incoming: &IncomingPoint,
        volume: &MirroredVolume,
        extents: &mut VecDeque<ExtentView>,
    ) -> Result<u64, Reason> {
        let _permit = self.service.windows.acquire().await;
        let batches = (0..WINDOW_BATCHES).map(|_| take_batch(extents, self.service.batch_bytes));
        let copies = batches.filter(|it| !it.is_empty()).map(|it| self.copy_batch(incoming, volume, it));
        join_all(copies).await.into_iter().sum()
    }

    async fn copy_batch(
        &self,
        incoming: &IncomingPoint,
        volume: &MirroredVolume,
        extents: Vec<ExtentView>,
    ) -> Result<u64, Reason> {
        let length_bytes: u64 = extents.iter().map(|extent| extent.length_bytes).sum();
        let point = incoming.name.clone();
        let request = Request::Read { id: self.own.id, point, volume: volume.key, extents: extents.clone() };
        match self.service.remotes.call(&self.own.remote, request).await? {
            Response::Data(data) if data.len() as u64 == length_bytes => {
                self.write(self.own.volume_id(volume.key), extents, data, Vec::new()).await?;
                Ok(length_bytes)
            }
            _ => Err(invalid_response()),
        }
    }

    /// Deallocates all blocks of a volume.
    pub(super) async fn clear(&self, volume: VolumeId, size_bytes: u64) -> Result<(), Reason> {
        let mut rest = VecDeque::from([ExtentView { offset_bytes: 0, length_bytes: size_bytes }]);
        while !rest.is_empty() {
            self.write(volume, Vec::new(), Vec::new(), take_batch(&mut rest, TRANSFER_ZERO_BYTES_MAX))
                .await?;
        }
        Ok(())
    }

    async fn write(
        &self,
        volume: VolumeId,
        extents: Vec<ExtentView>,
        data: Vec<u8>,
        zeros: Vec<ExtentView>,
    ) -> Result<(), Reason> {
        // No import has session 0.
        let group = self.group_id()?;
        let session = self.session.unwrap_or(0);
        self.service.control.write_import(group, session, volume, extents, data, zeros).await
    }
}

/// Removes as much from the front of `extents` as one request of at most `bytes_max` can carry.
fn take_batch(extents: &mut VecDeque<ExtentView>, mut bytes_max: u64) -> Vec<ExtentView> {
    let mut batch = Vec::new();
    while bytes_max > 0
        && batch.len() < TRANSFER_EXTENTS_MAX
        && let Some(next) = extents.front_mut()
    {
        let length_bytes = next.length_bytes.min(bytes_max);
        batch.push(ExtentView { offset_bytes: next.offset_bytes, length_bytes });
        bytes_max -= length_bytes;
        next.offset_bytes += length_bytes;
        next.length_bytes -= length_bytes;
        if next.length_bytes == 0 {
            extents.pop_front();
        }
    }
    batch
}
