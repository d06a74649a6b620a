//! Tests of repositories against a model of a volume and a store with faults. Time is virtual.

mod backups;
mod damage;
mod jobs;
mod policy;
mod pruning;
mod store;
mod weak_stores;

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use ashlar_state::testing::{name, snapshot_name, volume_name};
use ashlar_state::{Compression, GroupId, Labels, QosLimits, Retention, SecretKey, SnapshotName};
use futures_util::future::LocalBoxFuture;
use object_store::ObjectStoreExt;
use uuid::Uuid;

use crate::create::{Page, Source};
use crate::format::{BLOCK_BYTES, Extent, Manifest, Origin, Summary, Volume};
use crate::prune::{Pruned, Selection};
use crate::restore::Sink;
use crate::store::Store;
use crate::{Error, Progress, Repository, Result};
use store::{Faults, FaultyStore};

const BLOCK: u64 = BLOCK_BYTES as u64;

fn random(seed: u64) -> u64 {
    u64::from_le_bytes(*blake3::hash(&seed.to_le_bytes()).as_bytes().first_chunk().unwrap())
}

/// A snapshot of one volume, whose last block has only 512 bytes.
#[derive(Clone)]
struct Snapshot {
    id: u64,
    data: Vec<u8>,
    /// The first snapshot that has each block, or 0 for a block that was never written.
    births: Vec<u64>,
    region_blocks: usize,
    read_bytes: Cell<usize>,
}

impl Snapshot {
    fn filled(blocks: usize, region_blocks: usize) -> Self {
        let empty =
            Self { id: 0, data: Vec::new(), births: Vec::new(), region_blocks, read_bytes: Cell::new(0) };
        empty.resized(blocks).written(0..blocks)
    }

    fn resized(mut self, blocks: usize) -> Self {
        self.data.extend_from_slice(&vec![0; blocks * BLOCK_BYTES]);
        self.data.truncate((blocks - 1) * BLOCK_BYTES + 512);
        self.births.resize(blocks, 0);
        self
    }

    /// Returns the next snapshot, with new incompressible data in `blocks`.
    fn written(&self, blocks: impl IntoIterator<Item = usize>) -> Self {
        let mut next = Self { id: self.id + 1, read_bytes: Cell::new(0), ..self.clone() };
        let mut noise = blake3::Hasher::new().update(&next.id.to_le_bytes()).finalize_xof();
        for block in blocks {
            noise.fill(next.data.chunks_mut(BLOCK_BYTES).nth(block).unwrap());
            next.births[block] = next.id;
        }
        next
    }

    fn name(&self) -> SnapshotName {
        snapshot_name(&format!("vm@s{}", self.id))
    }

    fn manifest(&self) -> Manifest {
        let (id, size_bytes) = (Uuid::from_u128(self.id.into()), self.data.len() as u64);
        let origin = Origin { group: GroupId(1), snapshot: self.id, created_ms: self.id };
        let summary = Summary {
            id,
            name: self.name().snapshot,
            origin,
            scheduled: false,
            schedules: Vec::new(),
            size_bytes,
            uploaded_bytes: 0,
            regions: 0,
        };
        let volume = Volume {
            id: Uuid::nil(),
            name: volume_name("vm/a"),
            size_bytes,
            block_size_bytes: 512,
            thick: false,
            limits: QosLimits::default(),
            regions: [].into(),
        };
        Manifest {
            summary,
            group: name("vm"),
            compression: Compression::None,
            encrypted: false,
            layout: None,
            labels: Labels::default(),
            region_blocks: self.region_blocks,
            volumes: vec![volume],
        }
    }
}

impl Source for Snapshot {
    fn has_base(&self, origin: &Origin) -> bool {
        origin.snapshot < self.id
    }

    fn is_in_base(&self, _: Uuid, _: u64) -> bool {
        true
    }

    fn changes(&self, _: Uuid, base: Option<u64>, offset_bytes: u64) -> LocalBoxFuture<'_, Result<Page>> {
        // Pages may be empty, and neither they nor their extents align with regions.
        let (first, size_bytes) = (offset_bytes / BLOCK, self.data.len() as u64);
        let end = (first + 21).min(self.births.len() as u64);
        let blocks: Vec<u64> =
            (first..end).filter(|it| self.births[*it as usize] > base.unwrap_or(0)).collect();
        let runs = blocks.chunk_by(|a, b| a + 1 == *b);
        let extents: Vec<Extent> =
            runs.map(|run| run[0] * BLOCK..size_bytes.min((run[0] + run.len() as u64) * BLOCK)).collect();
        Box::pin(async move { Ok((extents, (end * BLOCK < size_bytes).then_some(end * BLOCK))) })
    }

    fn read(&self, _: Uuid, extents: Vec<Extent>) -> LocalBoxFuture<'_, Result<Vec<u8>>> {
        let data = extents
            .iter()
            .map(|it| &self.data[it.start as usize..it.end as usize])
            .collect::<Vec<_>>()
            .concat();
        self.read_bytes.update(|bytes| bytes + data.len());
        Box::pin(async move { Ok(data) })
    }
}

/// A restored volume, and whether damage is skipped.
#[derive(Default)]
struct Memory(RefCell<Vec<u8>>, bool);

impl Sink for Memory {
    fn skips_damage(&self) -> bool {
        self.1
    }

    fn prepare<'a>(&'a self, manifest: &'a mut Manifest) -> LocalBoxFuture<'a, Result<()>> {
        if self.0.borrow().is_empty() {
            self.0.replace(vec![0; manifest.volumes[0].size_bytes as usize]);
        }
        Box::pin(async { Ok(()) })
    }

    fn write(&self, _: Uuid, extents: Vec<Extent>, data: Vec<u8>) -> LocalBoxFuture<'_, Result<()>> {
        let mut rest = &data[..];
        for extent in extents {
            std::io::Read::read_exact(
                &mut rest,
                &mut self.0.borrow_mut()[extent.start as usize..extent.end as usize],
            )
            .unwrap();
        }
        assert!(rest.is_empty());
        Box::pin(async { Ok(()) })
    }
}

struct Fixture {
    store: Arc<FaultyStore>,
    repository: Repository,
}

impl Fixture {
    /// Returns an encrypted repository with backups of `snapshots`.
    async fn with(snapshots: &[&Snapshot]) -> Self {
        let (store, key) = (Arc::new(FaultyStore::default()), SecretKey::new([7; 32]));
        let repository =
            Repository::in_store(Store::new(store.clone(), None), Some(&key), true).await.unwrap();
        let fixture = Self { store, repository };
        for snapshot in snapshots {
            fixture.back_up(snapshot).await.unwrap();
        }
        fixture
    }

    async fn back_up(&self, snapshot: &Snapshot) -> Result<Progress> {
        let progress = Progress::default();
        self.repository.back_up(snapshot.manifest(), snapshot, &progress).await?;
        assert_eq!(progress.get().done_bytes, progress.get().total_bytes);
        Ok(progress)
    }

    /// Restores the backup of `snapshot`. Panics if that succeeds with other data.
    async fn restore(&self, snapshot: &Snapshot) -> Result<()> {
        let memory = Memory::default();
        self.repository
            .read(&snapshot.name(), None, Uuid::new_v4(), Some(&memory), &Progress::default())
            .await?;
        assert!(memory.0.into_inner() == snapshot.data, "snapshot {} differs", snapshot.id);
        Ok(())
    }

    async fn keep_last(&self, last: u32) -> Result<Pruned> {
        self.repository.delete_expired(&name("vm"), Retention { last, ..Retention::default() }).await
    }

    async fn names(&self) -> Vec<String> {
        self.repository.list(None, None, None).await.unwrap().backups.into_iter().map(|it| it.name).collect()
    }

    /// Returns the names of the backups that are marked as damaged.
    async fn marked(&self) -> Vec<String> {
        let backups = self.repository.list(None, None, None).await.unwrap().backups;
        backups.into_iter().filter(|it| it.corrupt).map(|it| it.name).collect()
    }

    async fn verify(&self, snapshot: &Snapshot) -> Result<()> {
        self.repository.verify(&snapshot.name(), &Progress::default()).await
    }

    /// Corrupts the newest version of the catalog.
    async fn corrupt_catalog(&self, how: Corruption) {
        let newest = self.store.objects(".version").await.pop().unwrap();
        self.corrupt(newest.location.filename().unwrap(), how).await;
    }

    /// Corrupts the first object whose name ends with `suffix`.
    async fn corrupt(&self, suffix: &str, how: Corruption) {
        let (objects, inner) = (self.store.objects(suffix).await, &self.store.inner);
        let source = &objects[usize::from(how == Corruption::Replace)].location;
        let mut bytes = inner.get(source).await.unwrap().bytes().await.unwrap().to_vec();
        match how {
            Corruption::Delete => return inner.delete(source).await.unwrap(),
            Corruption::Truncate => bytes.truncate(bytes.len() - 1),
            Corruption::Alter => bytes[50] ^= 1,
            Corruption::Replace => {}
        }
        inner.put(&objects[0].location, bytes.into()).await.unwrap();
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Corruption {
    Delete,
    Truncate,
    Alter,
    Replace,
}
