//! Reads a backup, to restore or to verify it.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ashlar_state::{ApiErrorKind, Name, SnapshotName, name_in_group};
use futures_util::future::{LocalBoxFuture, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::catalog::READ_LEASE_MS;
use crate::error::if_intact;
use crate::format::{
    BLOCK_BYTES, Catalog, Entry, Extent, Kind, Lease, Manifest, Object, Pack, Reference, Region,
};
use crate::store::SHORT_RETRY_WINDOW;
use crate::{CONCURRENCY, Error, Progress, Repository, Result, TRANSFER_BLOCKS, now_ms};

/// The destination of a restore. It initially reads as zeros.
pub(crate) trait Sink {
    /// Returns true if the data of damaged objects may remain zeros.
    fn skips_damage(&self) -> bool;

    /// Prepares for the volumes of `manifest`, and removes those from it that are not wanted.
    fn prepare<'a>(&'a self, manifest: &'a mut Manifest) -> LocalBoxFuture<'a, Result<()>>;

    /// Checks that `data_bytes` fit into the thin volumes, before the first write.
    fn admit(&self, _data_bytes: u64) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Writes the concatenated `data` of `extents`, which cover at most [`TRANSFER_BLOCKS`].
    fn write(&self, volume: Uuid, extents: Vec<Extent>, data: Vec<u8>) -> LocalBoxFuture<'_, Result<()>>;
}

impl Repository {
    /// Downloads and checks every object of a backup. Marks all backups that need a damaged one.
    pub async fn verify(&self, backup: &SnapshotName, progress: &Progress) -> Result<()> {
        self.read(backup, None, Uuid::new_v4(), None, progress).await
    }

    /// Verifies the backup of `group` that has gone unchecked for the longest time, and returns its name. A call with the
    /// same `lease` resumes that.
    pub(crate) async fn verify_oldest(
        &self,
        group: &Name,
        lease: Uuid,
        progress: &Progress,
    ) -> Result<Option<SnapshotName>> {
        let expires_ms = now_ms() + READ_LEASE_MS;
        let mut choose = |catalog: &mut Catalog| {
            let oldest = catalog
                .backups
                .iter()
                .min_by_key(|it| it.verified_ms.unwrap_or(it.summary.origin.created_ms));
            if let Some(number) = oldest.map(|entry| entry.manifest.number) {
                catalog.leases.entry(lease).or_insert(Lease {
                    expires_ms,
                    reads: Some(number),
                    writes: None,
                });
            }
            Ok(())
        };
        let catalog = self.update(group, &mut choose).await?;
        let Some(entry) = catalog.leases.get(&lease).and_then(|lease| catalog.entry(lease.reads?)) else {
            return Ok(None);
        };
        let backup = SnapshotName { group: group.clone(), snapshot: entry.summary.name.clone() };
        self.read(&backup, Some(entry.summary.id), lease, None, progress).await?;
        Ok(Some(backup))
    }

    /// Restores a volume to a new sparse file, which appears at `path` only once it is complete and durable.
    /// `volume` is optional if the backup has only one. With `skip_damaged`, `progress` lists the lost data.
    pub async fn restore_image(
        &self,
        backup: &SnapshotName,
        volume: Option<&str>,
        path: &Path,
        skip_damaged: bool,
        progress: &Progress,
    ) -> Result<()> {
        if path.symlink_metadata().is_ok() {
            return Err(Error::Refused(ApiErrorKind::Exists, format!("{} already exists", path.display())));
        }
        let directory = path.with_file_name(".");
        let staged =
            tempfile::NamedTempFile::with_prefix_in("ashlar-partial-", &directory).map_err(image_error)?;
        self.read(
            backup,
            None,
            Uuid::new_v4(),
            Some(&Image { file: staged.as_file(), volume, skip_damaged }),
            progress,
        )
        .await?;
        staged.as_file().sync_all().map_err(image_error)?;
        staged.persist_noclobber(path).map_err(|error| image_error(error.error))?;
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(image_error)
    }

    /// Reads a backup under the lease `lease`, except for the regions that `progress` counts as complete.
    pub(crate) async fn read(
        &self,
        backup: &SnapshotName,
        id: Option<Uuid>,
        lease: Uuid,
        sink: Option<&dyn Sink>,
        progress: &Progress,
    ) -> Result<()> {
        let (group, (entry, known)) = (&backup.group, self.entry(backup, id).await?);
        let number = entry.manifest.number;
        let expires_ms = now_ms() + READ_LEASE_MS;
        let mut pin = |catalog: &mut Catalog| {
            catalog.leases.insert(lease, Lease { expires_ms, reads: Some(number), writes: None });
            Ok(())
        };
        // A restore must also work from a store that is full or read-only.
        let hasty = self.with_retry_window(self.store.retry_window.min(SHORT_RETRY_WINDOW));
        let pinned = hasty.update(group, &mut pin).await;
        if let Err(error) = &pinned {
            tracing::warn!(%backup, %error, "cannot protect the backup from pruning while it is read");
        }
        let download =
            Download { repository: self, sink, progress, known, slots: Semaphore::new(CONCURRENCY) };
        let result = tokio::select! {
            result = download.backup(group, &entry) => result,
            never = self.renew(group, lease, READ_LEASE_MS) => match never {},
        };
        if matches!(result, Err(Error::Unavailable(_))) {
            // The lease must cover the time until the next attempt.
            return result;
        }
        let mut findings = progress.findings();
        let result = match findings.damaged.values().next() {
            Some(first) if result.is_ok() && sink.is_none() => {
                let count = findings.damaged.len();
                let or_more = if findings.is_truncated() { " or more" } else { "" };
                Err(Error::Corrupt(format!("{first}; damaged objects: {count}{or_more}")))
            }
            _ => result,
        };
        findings.passed = (result.is_ok() && sink.is_none()).then_some(number);
        let recorded = match !findings.is_empty() || (entry.corrupt && findings.passed.is_some()) {
            true => self
                .record(group, &findings)
                .await
                .map(|it| it.backups.iter().filter(|it| it.corrupt).count()),
            false => Ok(0),
        };
        if let Err(error) = &recorded {
            tracing::warn!(%backup, %error, "cannot record which backups are damaged");
            // The next backup would build on the damage, so the job of a verification must try again.
            if let (None, Err(damage)) = (sink, &result)
                && !self.is_format_1
            {
                let cause = format!(
                    "backup {backup} is damaged: {damage}. That is not recorded, so run a backup with --full: {error}"
                );
                return Err(match error {
                    Error::Refused(kind, _) => Error::Refused(*kind, cause),
                    _ => Error::Unavailable(cause),
                });
            }
        }
        let verified_ms = (sink.is_none() && !matches!(result, Err(Error::Refused(..)))).then(now_ms);
        let has_failed = result.is_err();
        let mut conclude = |catalog: &mut Catalog| {
            catalog.leases.remove(&lease);
            if verified_ms.is_some()
                && let Some(entry) = catalog.backups.iter_mut().find(|it| it.manifest.number == number)
            {
                entry.verified_ms = verified_ms;
                entry.verification_failed = has_failed;
            }
            Ok(())
        };
        let is_writable = pinned.is_ok() || recorded.as_ref().is_ok_and(|marked| *marked > 0);
        let writer = if is_writable { self } else { &hasty };
        // If this fails, the lease expires.
        let _ = writer.update(group, &mut conclude).await;
        if !findings.damaged.is_empty() {
            // Without a lease, the backup may have been pruned instead.
            self.entry(backup, Some(entry.summary.id)).await?;
        }
        let Err(Error::Corrupt(cause)) = result else { return result };
        let marked = match recorded {
            Ok(count) => format!("backups of group {group} that are marked as damaged: {count}"),
            Err(_) => "this was not recorded, so run a backup with --full".to_owned(),
        };
        let remedy = match findings.damaged.contains_key(&Object::manifest(entry.manifest)) {
            true => "Without its manifest, nothing of this backup can be restored",
            false => "A restore with --skip-damaged recovers the remaining data",
        };
        Err(Error::Corrupt(format!("backup {backup} is damaged: {cause}; {marked}. {remedy}")))
    }
}

struct Download<'a> {
    repository: &'a Repository,
    sink: Option<&'a dyn Sink>,
    progress: &'a Progress,
    /// The damage that the catalog lists.
    known: BTreeSet<Object>,
    /// Bounds the packs in memory.
    slots: Semaphore,
}

impl Download<'_> {
    async fn backup(&self, group: &Name, entry: &Entry) -> Result<()> {
        let manifest = self.repository.manifest(group, entry.manifest).await;
        let mut manifest = self.progress.note(&self.known, Object::manifest(entry.manifest), manifest)?;
        if let Some(sink) = self.sink {
            sink.prepare(&mut manifest).await?;
            self.admit(sink, &manifest).await?;
        }
        let manifest = &manifest;
        let regions = manifest.volumes.iter().flat_map(|volume| {
            volume
                .regions
                .iter()
                .map(move |(number, index)| (volume, manifest.region(volume, *number), *index))
        });
        let sizes = regions.clone().map(|(_, region, _)| region.size_bytes);
        let complete = self.progress.resume(entry.summary.id) as usize;
        self.progress.start(sizes.clone().sum());
        self.progress.add(sizes.take(complete).sum(), 0);
        let work = regions.skip(complete).map(|(volume, region, index)| async move {
            self.region(region, index).await.map(|lost| (volume, lost))
        });
        // The results arrive in order, so their count is a point from which to resume.
        let mut work = stream::iter(work).buffered(CONCURRENCY);
        while let Some((volume, lost)) = work.try_next().await? {
            self.progress.complete_region(volume, lost);
        }
        Ok(())
    }

    /// Checks that the backup fits into `sink`. Reads the indexes only if full regions would not fit.
    async fn admit(&self, sink: &dyn Sink, manifest: &Manifest) -> Result<()> {
        let regions = manifest.volumes.iter().filter(|volume| !volume.thick).flat_map(|volume| {
            volume.regions.iter().map(move |(number, index)| (manifest.region(volume, *number), *index))
        });
        if sink.admit(regions.clone().map(|(region, _)| region.size_bytes).sum()).await.is_ok() {
            return Ok(());
        }
        let counts = regions.map(|(region, reference)| async move {
            // The download reports an index that cannot be read.
            let index = self.repository.index(&region.directory, reference, region.blocks()).await;
            let runs = index.iter().flat_map(|index| &index.packs).flat_map(|pack| &pack.runs);
            runs.map(|run| (run.blocks().len() * BLOCK_BYTES) as u64).sum::<u64>()
        });
        let region_bytes: Vec<_> = stream::iter(counts).buffered(CONCURRENCY).collect().await;
        sink.admit(region_bytes.into_iter().sum()).await
    }

    /// Returns `None` for a damaged object that may be skipped. A verification skips all, to find the others.
    fn check<T>(&self, region: &Region, reference: Reference, result: Result<T>) -> Result<Option<T>> {
        let result = self.progress.note(&self.known, region.object(reference), result);
        if self.sink.is_none_or(|sink| sink.skips_damage()) { if_intact(result) } else { result.map(Some) }
    }

    /// Reads a region, and returns its lost extents in ascending order.
    async fn region(&self, region: Region, reference: Reference) -> Result<Vec<Extent>> {
        let index = self.repository.index(&region.directory, reference, region.blocks()).await;
        let Some(packs) = self.check(&region, reference, index)?.map(|index| index.packs) else {
            // Only the index says which blocks have data, and where they are.
            self.progress.add(region.size_bytes, 0);
            return Ok(region.extents(&Vec::from_iter(0..region.blocks())));
        };
        let share_bytes = region.size_bytes / packs.len().max(1) as u64;
        let mut lost = Vec::new();
        for packs in packs.chunks(256) {
            let intact = try_join_all(packs.iter().map(|pack| self.pack(&region, pack, share_bytes))).await?;
            let damaged = packs.iter().zip(intact).filter(|(_, is_intact)| !is_intact);
            lost.extend(damaged.flat_map(|(pack, _)| &pack.runs).flat_map(|run| run.blocks()));
        }
        self.progress.add(region.size_bytes - share_bytes * packs.len() as u64, reference.size_bytes.into());
        lost.sort_unstable();
        Ok(region.extents(&lost))
    }

    /// Copies the used blocks of a pack to the sink. Returns false if it was skipped.
    async fn pack(&self, region: &Region, pack: &Pack, share_bytes: u64) -> Result<bool> {
        let _slot = self.slots.acquire().await;
        let content = match self.repository.get(&region.directory, Kind::Pack, pack.object).await {
            Ok(content) if content.len() != usize::from(pack.blocks) * BLOCK_BYTES => {
                Err(Error::corrupt(&pack.object.path(&region.directory, Kind::Pack), "contradicts its index"))
            }
            other => other,
        };
        let Some(content) = self.check(region, pack.object, content)? else {
            self.progress.add(share_bytes, 0);
            return Ok(false);
        };
        if let Some(sink) = self.sink {
            let (blocks, positions): (Vec<usize>, Vec<usize>) =
                pack.runs.iter().flat_map(|run| run.blocks().zip(usize::from(run.position)..)).unzip();
            for (blocks, positions) in blocks.chunks(TRANSFER_BLOCKS).zip(positions.chunks(TRANSFER_BLOCKS)) {
                let extents = region.extents(blocks);
                let mut data = Vec::with_capacity(blocks.len() * BLOCK_BYTES);
                for position in positions {
                    data.extend_from_slice(&content[position * BLOCK_BYTES..][..BLOCK_BYTES]);
                }
                data.truncate(extents.iter().map(|extent| (extent.end - extent.start) as usize).sum());
                sink.write(region.volume, extents, data).await?;
            }
        }
        self.progress.add(share_bytes, pack.object.size_bytes.into());
        Ok(true)
    }
}

/// A raw image of one volume.
struct Image<'a> {
    file: &'a File,
    volume: Option<&'a str>,
    skip_damaged: bool,
}

impl Sink for Image<'_> {
    fn skips_damage(&self) -> bool {
        self.skip_damaged
    }

    fn prepare<'a>(&'a self, manifest: &'a mut Manifest) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let names: Vec<String> = manifest.volumes.iter().map(|volume| volume.name.to_string()).collect();
            if let Some(name) = self.volume {
                let is_full_name = names.iter().any(|it| it == name);
                manifest.volumes.retain(|it| {
                    name == if is_full_name { it.name.as_str() } else { name_in_group(&it.name) }
                });
            }
            match &manifest.volumes[..] {
                [volume] => self.file.set_len(volume.size_bytes).map_err(image_error),
                _ => Err(Error::invalid(format!("--volume must be one of {}", names.join(", ")))),
            }
        })
    }

    fn write(&self, _: Uuid, extents: Vec<Extent>, data: Vec<u8>) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut rest = &data[..];
            for extent in extents {
                let part;
                (part, rest) = rest.split_at((extent.end - extent.start) as usize);
                self.file.write_all_at(part, extent.start).map_err(image_error)?;
            }
            Ok(())
        })
    }
}

fn image_error(error: std::io::Error) -> Error {
    Error::Refused(ApiErrorKind::Failed, format!("cannot write the image: {error}"))
}
