//! Reads a backup, to restore or to verify it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ashlar_state::{ApiErrorKind, SnapshotName, name_in_group};
use futures_util::future::{LocalBoxFuture, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::catalog::READ_LEASE_MS;
use crate::format::{BLOCK_BYTES, Catalog, Extent, Kind, Lease, Manifest, Pack, Reference, Region};
use crate::{CONCURRENCY, Error, Progress, Repository, Result, TRANSFER_BLOCKS, now_ms};

/// The destination of a restore. It initially reads as zeros.
pub(crate) trait Sink {
    /// Prepares for the volumes of `manifest`, and removes those from it that are not wanted.
    fn prepare<'a>(&'a self, manifest: &'a mut Manifest) -> LocalBoxFuture<'a, Result<()>>;

    /// Writes the concatenated `data` of `extents`, which cover at most [`TRANSFER_BLOCKS`].
    fn write(&self, volume: Uuid, extents: Vec<Extent>, data: Vec<u8>) -> LocalBoxFuture<'_, Result<()>>;
}

impl Repository {
    /// Downloads and checks every object of a backup. If one is corrupt, the next backup is a full one.
    pub async fn verify(&self, backup: &SnapshotName, progress: &Progress) -> Result<()> {
        self.read(backup, None, Uuid::new_v4(), None, progress).await
    }

    /// Restores a volume to a new sparse file, which appears at `path` only once it is complete and durable.
    /// `volume` is optional if the backup has only one.
    pub async fn restore_image(
        &self,
        backup: &SnapshotName,
        volume: Option<&str>,
        path: &Path,
        progress: &Progress,
    ) -> Result<()> {
        if path.symlink_metadata().is_ok() {
            return Err(Error::Refused(ApiErrorKind::Exists, format!("{} already exists", path.display())));
        }
        let directory = path.with_file_name(".");
        let staged =
            tempfile::NamedTempFile::with_prefix_in("ashlar-partial-", &directory).map_err(image_error)?;
        self.read(backup, None, Uuid::new_v4(), Some(&Image { file: staged.as_file(), volume }), progress)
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
        let (group, entry) = (&backup.group, self.entry(backup, id).await?);
        let number = entry.manifest.number;
        let expires_ms = now_ms() + READ_LEASE_MS;
        let mut pin = |catalog: &mut Catalog| {
            catalog.leases.insert(lease, Lease { expires_ms, reads: Some(number), writes: None });
            Ok(())
        };
        // A restore must also work from a store that is full or read-only.
        if let Err(error) = self.update(group, &mut pin).await {
            tracing::warn!(%backup, %error, "cannot protect the backup from pruning while it is read");
        }
        let download = Download { repository: self, sink, progress, slots: Semaphore::new(CONCURRENCY) };
        let result = tokio::select! {
            result = async { download.backup(self.manifest(group, entry.manifest).await?).await } => result,
            never = self.renew(group, lease, READ_LEASE_MS) => match never {},
        };
        if matches!(result, Err(Error::Unavailable(_))) {
            // The lease must cover the time until the next attempt.
            return result;
        }
        let is_corrupt = matches!(result, Err(Error::Corrupt(_)));
        let mut conclude = |catalog: &mut Catalog| {
            catalog.leases.remove(&lease);
            if let Some(entry) = catalog.backups.iter_mut().find(|entry| entry.manifest.number == number) {
                if is_corrupt && !entry.corrupt {
                    (entry.corrupt, catalog.trusted_from) = (true, catalog.next);
                } else if result.is_ok() && sink.is_none() {
                    entry.corrupt = false;
                }
            }
            Ok(())
        };
        let recorded = self.update(group, &mut conclude).await;
        match result {
            Err(Error::Corrupt(mut cause)) => {
                // Without a lease, the backup may have been pruned instead.
                self.entry(backup, Some(entry.summary.id)).await?;
                cause.extend(
                    recorded.is_err().then_some("; this was not recorded, so run a backup with --full"),
                );
                Err(Error::Corrupt(cause))
            }
            other => other,
        }
    }
}

struct Download<'a> {
    repository: &'a Repository,
    sink: Option<&'a dyn Sink>,
    progress: &'a Progress,
    /// Bounds the packs in memory.
    slots: Semaphore,
}

impl Download<'_> {
    async fn backup(&self, mut manifest: Manifest) -> Result<()> {
        if let Some(sink) = self.sink {
            sink.prepare(&mut manifest).await?;
        }
        let manifest = &manifest;
        let regions = manifest.volumes.iter().flat_map(|volume| {
            volume.regions.iter().map(move |(number, index)| (manifest.region(volume, *number), *index))
        });
        let sizes = regions.clone().map(|(region, _)| region.size_bytes);
        let complete = self.progress.get().steps as usize;
        self.progress.start(sizes.clone().sum());
        self.progress.add(sizes.take(complete).sum(), 0);
        let work = regions.skip(complete).map(|(region, index)| self.region(region, index));
        // The results arrive in order, so their count is a point from which to resume.
        let mut work = stream::iter(work).buffered(CONCURRENCY);
        while work.try_next().await?.is_some() {
            self.progress.count_region();
        }
        Ok(())
    }

    async fn region(&self, region: Region, reference: Reference) -> Result<()> {
        let packs = self.repository.index(&region.directory, reference, region.blocks()).await?.packs;
        let share_bytes = region.size_bytes / packs.len().max(1) as u64;
        for packs in packs.chunks(256) {
            try_join_all(packs.iter().map(|pack| self.pack(&region, pack, share_bytes))).await?;
        }
        self.progress.add(region.size_bytes - share_bytes * packs.len() as u64, reference.size_bytes.into());
        Ok(())
    }

    async fn pack(&self, region: &Region, pack: &Pack, share_bytes: u64) -> Result<()> {
        let _slot = self.slots.acquire().await;
        let content = self.repository.get(&region.directory, Kind::Pack, pack.object).await?;
        if content.len() != usize::from(pack.blocks) * BLOCK_BYTES {
            return Err(Error::corrupt(
                &pack.object.path(&region.directory, Kind::Pack),
                "contradicts its index",
            ));
        }
        if let Some(sink) = self.sink {
            let (blocks, positions): (Vec<usize>, Vec<usize>) =
                pack.runs.iter().flat_map(|run| run.blocks().zip(usize::from(run.position)..)).unzip();
            for (blocks, positions) in blocks.chunks(TRANSFER_BLOCKS).zip(positions.chunks(TRANSFER_BLOCKS)) {
                let (extents, mut data) =
                    (region.extents(blocks), Vec::with_capacity(blocks.len() * BLOCK_BYTES));
                for position in positions {
                    data.extend_from_slice(&content[position * BLOCK_BYTES..][..BLOCK_BYTES]);
                }
                data.truncate(extents.iter().map(|extent| (extent.end - extent.start) as usize).sum());
                sink.write(region.volume, extents, data).await?;
            }
        }
        self.progress.add(share_bytes, pack.object.size_bytes.into());
        Ok(())
    }
}

/// A raw image of one volume.
struct Image<'a> {
    file: &'a File,
    volume: Option<&'a str>,
}

impl Sink for Image<'_> {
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
