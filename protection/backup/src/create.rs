//! Creates a backup: takes a lease, uploads each region's packs and index, then the manifest, and commits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ashlar_state::{ApiErrorKind, Labels};
use futures_util::future::{LocalBoxFuture, try_join_all};
use futures_util::{TryStreamExt, stream};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::catalog::WRITE_LEASE_MS;
use crate::error::if_intact;
use crate::format::{
    BLOCK_BYTES, Catalog, Entry, Extent, Index, Kind, Lease, Manifest, Object, Origin, PACK_BLOCKS, Pack,
    REGIONS_MAX, Reference, Region, Summary, VOLUMES_MAX, Volume, group_path, push_block, to_json,
};
use crate::repository::Listing;
use crate::{CONCURRENCY, Error, Progress, Repository, Result, TRANSFER_BLOCKS, now_ms};

/// The cost of a request, in blocks. It makes small packs candidates for compaction.
const PACK_OVERHEAD_BLOCKS: usize = 32;

/// Ascending extents, and the offset of the next page if there is one.
pub(crate) type Page = (Vec<Extent>, Option<u64>);

/// The snapshot to back up.
pub(crate) trait Source {
    /// Returns true if the changes since `origin` are known.
    fn has_base(&self, origin: &Origin) -> bool;

    /// Returns true if snapshot `base` still contains `volume`.
    fn is_in_base(&self, volume: Uuid, base: u64) -> bool;

    /// Returns extents from `offset_bytes` on that may differ from snapshot `base`, or from zeros for `None`.
    fn changes(&self, volume: Uuid, base: Option<u64>, offset_bytes: u64)
    -> LocalBoxFuture<'_, Result<Page>>;

    /// Returns the concatenated data of `extents`, which cover at most [`TRANSFER_BLOCKS`].
    fn read(&self, volume: Uuid, extents: Vec<Extent>) -> LocalBoxFuture<'_, Result<Vec<u8>>>;
}

impl Repository {
    /// Backs up `source`, which `manifest` describes without regions. A call with the same id resumes the backup.
    pub(crate) async fn back_up(
        &self,
        mut manifest: Manifest,
        source: &dyn Source,
        progress: &Progress,
    ) -> Result<Summary> {
        let group = manifest.group.clone();
        let id = manifest.summary.id;
        if manifest.volumes.len() > VOLUMES_MAX {
            return Err(Error::Refused(
                ApiErrorKind::Limit,
                format!("a backup holds at most {VOLUMES_MAX} volumes"),
            ));
        }
        // The directory may have been copied or opened up since the repository was created.
        self.store.make_private(crate::store::Contents::Repository).await?;
        let expires_ms = now_ms() + WRITE_LEASE_MS;
        let catalog =
            self.update(&group, &mut |catalog| begin(catalog, &manifest.summary, source, expires_ms)).await?;
        if let Some(entry) = committed(&catalog, &manifest.summary)? {
            return Ok(entry.summary.clone());
        }
        let lease = catalog.leases[&id];
        let (number, _) = lease.writes.expect("begin has taken a write lease");
        let mut avoided = catalog.damage.clone();
        avoided.extend(progress.findings().damaged.into_keys());
        let parent = match lease.reads.and_then(|number| catalog.entry(number)) {
            Some(entry) if source.has_base(&entry.summary.origin) => {
                let parent = self.manifest(&group, entry.manifest).await;
                if_intact(progress.note(&avoided, Object::manifest(entry.manifest), parent))?
            }
            _ => None,
        };
        let parent = parent.filter(|parent| parent.region_blocks == manifest.region_blocks);
        progress.start(manifest.summary.size_bytes);
        for index in 0..manifest.volumes.len() {
            let slots = Semaphore::new(CONCURRENCY);
            let upload = Upload {
                repository: self,
                manifest: &manifest,
                source,
                progress,
                number,
                avoided: &avoided,
                slots,
            };
            let regions = tokio::select! {
                regions = upload.volume(&manifest.volumes[index], parent.as_ref()) => regions?,
                never = self.renew(&group, id, WRITE_LEASE_MS) => match never {},
            };
            manifest.summary.regions += regions.len() as u32;
            manifest.volumes[index].regions = regions;
        }
        let findings = progress.findings();
        if !findings.is_empty() {
            self.record(&group, &findings).await?;
        }
        avoided.extend(findings.damaged.into_keys());
        manifest.summary.uploaded_bytes = progress.get().transferred_bytes;
        let directory = group_path(&group, "manifests");
        let reference =
            self.put(&directory, Kind::Manifest, number, to_json(&manifest), &Listing::new()).await?;
        let entry = Entry::new(manifest.summary, reference);
        self.update(&group, &mut |catalog| commit(catalog, &entry, &manifest.labels, &avoided)).await?;
        Ok(entry.summary)
    }
}

/// Returns the entry of the backup if it is complete. Fails if another backup has its name.
fn committed<'a>(catalog: &'a Catalog, summary: &Summary) -> Result<Option<&'a Entry>> {
    match catalog.backups.iter().find(|entry| entry.summary.name == summary.name) {
        Some(other) if other.summary.id != summary.id => Err(Error::Refused(
            ApiErrorKind::Exists,
            format!("backup {}@{} already exists", catalog.group, summary.name),
        )),
        own => Ok(own),
    }
}

/// Returns true if the lease builds on no backup that may be corrupt.
fn is_trusted(catalog: &Catalog, lease: &Lease) -> bool {
    lease.reads.is_none_or(|parent| parent >= catalog.trusted_from)
}

/// Takes or renews the lease of a backup, which fixes its number and its parent.
fn begin(catalog: &mut Catalog, summary: &Summary, source: &dyn Source, expires_ms: u64) -> Result<()> {
    if committed(catalog, summary)?.is_some() {
        return Ok(());
    }
    let lease = match catalog.leases.get(&summary.id) {
        Some(lease)
            if lease.writes.is_some_and(|(_, it)| it == summary.origin) && is_trusted(catalog, lease) =>
        {
            Lease { expires_ms, ..*lease }
        }
        _ => {
            let trusted = catalog.backups.iter().filter(|it| it.manifest.number >= catalog.trusted_from);
            let parent = trusted
                .filter(|it| source.has_base(&it.summary.origin))
                .max_by_key(|it| it.summary.origin.snapshot);
            let writes = Some((catalog.next, summary.origin));
            catalog.next += 1;
            Lease { expires_ms, reads: parent.map(|entry| entry.manifest.number), writes }
        }
    };
    catalog.leases.insert(summary.id, lease);
    Ok(())
}

/// Replaces the lease by `entry`. A lease that is still listed proves that no pruner has touched its objects. The
/// backup refers to none of the `avoided` objects.
fn commit(catalog: &mut Catalog, entry: &Entry, labels: &Labels, avoided: &BTreeSet<Object>) -> Result<()> {
    if committed(catalog, &entry.summary)?.is_some() {
        return Ok(());
    }
    let writes = Some((entry.manifest.number, entry.summary.origin));
    let cause = match catalog.leases.remove(&entry.summary.id).filter(|lease| lease.writes == writes) {
        None => "the backup's lease has expired, so it must start again",
        Some(lease) if !is_trusted(catalog, &lease) => {
            "an earlier backup is corrupt, so this one must start again"
        }
        Some(lease)
            if lease.reads.is_some() && catalog.damage.difference(avoided).any(|it| it.region.is_some()) =>
        {
            "another job has found a damaged object that this backup may need, so it must check its regions again"
        }
        Some(_) => {
            catalog.backups.push(entry.clone());
            catalog.labels = labels.clone();
            return Ok(());
        }
    };
    Err(Error::Unavailable(cause.into()))
}

/// A cursor over the changes of a volume, which holds one page at a time.
struct Changes<'a> {
    source: &'a dyn Source,
    volume: Uuid,
    base: Option<u64>,
    page: VecDeque<Extent>,
    next_page: Option<u64>,
}

impl<'a> Changes<'a> {
    fn new(source: &'a dyn Source, volume: Uuid, base: Option<u64>, offset_bytes: u64) -> Self {
        Self { source, volume, base, page: VecDeque::new(), next_page: Some(offset_bytes) }
    }

    /// Returns the next change, if it starts before `end`.
    async fn peek(&mut self, end: u64) -> Result<Option<Extent>> {
        while self.page.is_empty()
            && let Some(offset) = self.next_page.filter(|offset| *offset < end)
        {
            let (extents, next_page) = self.source.changes(self.volume, self.base, offset).await?;
            (self.page, self.next_page) = (extents.into(), next_page);
        }
        Ok(self.page.front().filter(|extent| extent.start < end).cloned())
    }

    /// Consumes the changes in `region`, and returns a flag for each of its blocks.
    async fn take(&mut self, region: &Region) -> Result<Vec<bool>> {
        let mut dirty = vec![false; region.blocks()];
        let end = region.offset_bytes + region.size_bytes;
        let within = |offset: u64| offset.min(end).saturating_sub(region.offset_bytes) as usize;
        while let Some(extent) = self.peek(end).await? {
            dirty[within(extent.start) / BLOCK_BYTES..within(extent.end).div_ceil(BLOCK_BYTES)].fill(true);
            self.page.pop_front();
            if extent.end > end {
                self.page.push_front(end..extent.end);
            }
        }
        Ok(dirty)
    }
}

struct Upload<'a> {
    repository: &'a Repository,
    manifest: &'a Manifest,
    source: &'a dyn Source,
    progress: &'a Progress,
    number: u64,
    /// The objects that are known to be damaged.
    avoided: &'a BTreeSet<Object>,
    /// Bounds the packs in memory.
    slots: Semaphore,
}

impl Upload<'_> {
    /// Visits the regions that have changes or an index in `parent`, and returns their new indexes.
    async fn volume(&self, volume: &Volume, parent: Option<&Manifest>) -> Result<BTreeMap<u64, Reference>> {
        // A deleted volume leaves its snapshots, and a mirror may then create it again with the same UUID.
        let parent = parent.filter(|it| self.source.is_in_base(volume.id, it.summary.origin.snapshot));
        let old = parent.and_then(|parent| parent.volumes.iter().find(|old| old.id == volume.id));
        // The indexes of a larger volume have blocks beyond the end.
        let old = old.filter(|old| old.size_bytes <= volume.size_bytes);
        let base = old.and(parent).map(|parent| parent.summary.origin.snapshot);
        let region_bytes = self.manifest.region_bytes();
        let start = (Changes::new(self.source, volume.id, base, 0), 0_u64);
        let work = stream::try_unfold(start, |(mut changes, from)| async move {
            let changed = changes.peek(volume.size_bytes).await?.map(|extent| extent.start / region_bytes);
            let inherited = old.and_then(|old| old.regions.range(from..).next()).map(|(number, _)| *number);
            let Some(number) = changed.into_iter().chain(inherited).min() else {
                self.progress.add(volume.size_bytes.saturating_sub(from * region_bytes), 0);
                return Ok::<_, Error>(None);
            };
            assert!(number >= from, "the changes are not in order");
            self.progress.add((number - from) * region_bytes, 0);
            let region = self.manifest.region(volume, number);
            let dirty = changes.take(&region).await?;
            let inherited = old.and_then(|old| old.regions.get(&number).copied());
            let upload =
                async move { self.region(&region, dirty, inherited).await.map(|index| (number, index)) };
            Ok(Some((upload, (changes, number + 1))))
        });
        let mut work = Box::pin(work.try_buffered(CONCURRENCY));
        let mut regions = BTreeMap::new();
        while let Some((number, index)) = work.try_next().await? {
            regions.extend(index.map(|index| (number, index)));
            if self.manifest.summary.regions as usize + regions.len() > REGIONS_MAX {
                return Err(Error::Refused(ApiErrorKind::Limit, "a backup holds at most 128 TiB".into()));
            }
        }
        Ok(regions)
    }

    /// Uploads the `dirty` blocks of a region, and returns its index unless it has only zeros.
    async fn region(
        &self,
        region: &Region,
        mut dirty: Vec<bool>,
        inherited: Option<Reference>,
    ) -> Result<Option<Reference>> {
        let mut listing = self.repository.listing(&region.directory).await?;
        listing.retain(|object, _| !self.avoided.contains(&region.object(*object)));
        if let Some(index) = self.completed(region, &listing).await? {
            return Ok(Some(index));
        }
        let mut packs = Vec::new();
        if let Some(reference) = inherited {
            match self.inherit(region, reference, &listing, &mut dirty).await? {
                Some(_) if !dirty.contains(&true) => {
                    self.progress.add(region.size_bytes, 0);
                    return Ok(inherited);
                }
                Some(old) => packs = compact(old, &mut dirty),
                None => {
                    dirty = Changes::new(self.source, region.volume, None, region.offset_bytes)
                        .take(region)
                        .await?
                }
            }
        }
        let blocks: Vec<usize> = (0..dirty.len()).filter(|block| dirty[*block]).collect();
        let count = blocks.len().div_ceil(PACK_BLOCKS) as u64;
        let share_bytes = region.size_bytes / count.max(1);
        let uploads =
            blocks.chunks(PACK_BLOCKS).map(|blocks| self.pack(region, blocks, &listing, share_bytes));
        packs.extend(try_join_all(uploads).await?.into_iter().flatten());
        self.progress.add(region.size_bytes - count * share_bytes, 0);
        if packs.is_empty() {
            return Ok(None);
        }
        let index =
            Index { writer: self.manifest.summary.id, volume: region.volume, region: region.number, packs };
        let index = self
            .repository
            .put(&region.directory, Kind::Index, self.number, index.encode(), &Listing::new())
            .await?;
        self.progress.add(0, index.size_bytes.into());
        Ok(Some(index))
    }

    /// Returns the index with which an earlier attempt has completed the region.
    async fn completed(&self, region: &Region, listing: &Listing) -> Result<Option<Reference>> {
        let own = || listing.iter().filter(|(object, _)| object.number == self.number);
        for (reference, _) in own().filter(|(_, kind)| **kind == Kind::Index) {
            if let Some(index) =
                if_intact(self.repository.index(&region.directory, *reference, region.blocks()).await)?
                && (index.writer, index.volume, index.region)
                    == (self.manifest.summary.id, region.volume, region.number)
                && index.packs.iter().all(|pack| listing.contains_key(&pack.object))
            {
                self.progress
                    .add(region.size_bytes, own().map(|(object, _)| u64::from(object.size_bytes)).sum());
                return Ok(Some(*reference));
            }
        }
        Ok(None)
    }

    /// Returns the packs of the parent's index, or `None` if that is damaged. Marks the blocks of damaged packs as
    /// dirty.
    async fn inherit(
        &self,
        region: &Region,
        reference: Reference,
        listing: &Listing,
        dirty: &mut [bool],
    ) -> Result<Option<Vec<Pack>>> {
        if self.avoided.contains(&region.object(reference)) {
            return Ok(None);
        }
        let index = self.repository.index(&region.directory, reference, region.blocks()).await;
        let index = self.progress.note(self.avoided, region.object(reference), index);
        let Some(Index { packs, .. }) = if_intact(index)? else { return Ok(None) };
        for pack in packs.iter().filter(|pack| !listing.contains_key(&pack.object)) {
            // A listing may omit an object, so only a download proves the damage.
            if !self.avoided.contains(&region.object(pack.object)) {
                let content = self.repository.get(&region.directory, Kind::Pack, pack.object).await;
                if if_intact(self.progress.note(self.avoided, region.object(pack.object), content))?.is_some()
                {
                    continue;
                }
            }
            pack.runs.iter().for_each(|run| dirty[run.blocks()].fill(true));
        }
        Ok(Some(packs))
    }

    /// Uploads the non-zero ones of `blocks`, which account for `share_bytes` of the progress.
    async fn pack(
        &self,
        region: &Region,
        blocks: &[usize],
        listing: &Listing,
        share_bytes: u64,
    ) -> Result<Option<Pack>> {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let _slot = self.slots.acquire().await;
        let mut content = Vec::with_capacity(blocks.len() * BLOCK_BYTES);
        let mut runs = Vec::new();
        let mut count = 0;
        for blocks in blocks.chunks(TRANSFER_BLOCKS) {
            let extents = region.extents(blocks);
            let expected_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
            let mut data = self.source.read(region.volume, extents).await?;
            assert_eq!(data.len() as u64, expected_bytes);
            data.resize(blocks.len() * BLOCK_BYTES, 0);
            for (block, data) in blocks.iter().zip(data.chunks(BLOCK_BYTES)) {
                if data != ZEROS.as_slice() {
                    push_block(&mut runs, *block, count);
                    content.extend_from_slice(data);
                    count += 1;
                }
            }
        }
        if count == 0 {
            self.progress.add(share_bytes, 0);
            return Ok(None);
        }
        let object =
            self.repository.put(&region.directory, Kind::Pack, self.number, content, listing).await?;
        self.progress.add(share_bytes, object.size_bytes.into());
        Ok(Some(Pack { object, blocks: count, runs }))
    }
}

/// Returns `packs` without the `dirty` blocks. Also marks the remaining blocks of packs that are less than half
/// used, so that those can be pruned eventually. That adds at most 50 % to the upload, or 1/2048 of the region.
fn compact(mut packs: Vec<Pack>, dirty: &mut [bool]) -> Vec<Pack> {
    let mut budget = (dirty.iter().filter(|dirty| **dirty).count() / 2).max(dirty.len() / 2048);
    let used_percent =
        |pack: &Pack| pack.live_blocks() * 100 / (usize::from(pack.blocks) + PACK_OVERHEAD_BLOCKS);
    packs.iter_mut().for_each(|pack| pack.remove(dirty));
    packs.sort_by_cached_key(used_percent);
    for pack in &mut packs {
        if budget == 0 || used_percent(pack) >= 50 {
            break;
        }
        pack.runs.iter().flat_map(|run| run.blocks()).take(budget).for_each(|block| dirty[block] = true);
        budget = budget.saturating_sub(pack.live_blocks());
        pack.remove(dirty);
    }
    packs.retain(|pack| !pack.runs.is_empty());
    packs
}
