//! Offline verification of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::overlay::Overlaid;
use ashlar_env::units::VolumeId;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use crate::chunks::{Chunk, ChunkStat, Chunks, heap_buffer};
use crate::encryption::{LaneCipher, XtsKey, has_other_key};
use crate::format::scan::{ScanResult, scan};
use crate::ids::{ChunkId, GRANULE_BYTES, LaneId, LaneKey, SegmentId, SegmentKind, SnapshotNumber, StoreSet};
use crate::lane::{CheckReport, CorruptBlock, LaneConfig, LaneError};
use crate::lane_set::{LanePlacement, LaneSet, lane_of};
use crate::log::{Coordinator, LaneRecord, LocalCoordinator};
use crate::store::{ChunkStore, OpenError, OpenReport};

/// A finding of the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// The device name that was passed to [`check`].
    pub device: Option<String>,
    /// The lane.
    pub key: Option<LaneKey>,
    /// The volume.
    pub volume: Option<VolumeId>,
    /// The earliest snapshot that holds the block; `None` for the live volume.
    pub snapshot: Option<SnapshotNumber>,
    /// The block number in the volume, in units of 4 KiB.
    pub block: Option<u64>,
    /// The segment.
    pub segment: Option<u64>,
    /// The offset in the segment, in bytes.
    pub byte: Option<u32>,
    /// A human-readable description.
    pub description: String,
}

/// The check statistics of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceCheck {
    /// The device name that was passed to [`check`].
    pub path: String,
    /// The device's UUID.
    pub device: Uuid,
    /// Number of slots.
    pub slots: u32,
    /// Number of chunks.
    pub chunks: u64,
    /// Bytes of chunks that were read and verified.
    pub bytes: u64,
    /// Number of intact records, batches and checkpoints.
    pub intact: u64,
}

/// The check statistics of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneCheck {
    /// The lane.
    pub key: LaneKey,
    /// True if the lane can be recovered.
    pub opened: bool,
    /// Number of volumes.
    pub volumes: u64,
    /// Number of snapshots.
    pub snapshots: u64,
    /// Number of distinct blocks that the volumes and snapshots hold.
    pub blocks: u64,
    /// Number of map pages.
    pub pages: u64,
    /// Operations in the log since the last checkpoint.
    pub replayed: u64,
}

/// The result of checking a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreCheck {
    /// Statistics for each device.
    pub devices: Vec<DeviceCheck>,
    /// Statistics for each lane.
    pub lanes: Vec<LaneCheck>,
    /// The corruption found.
    pub corruptions: Vec<Finding>,
    /// Harmless findings that a crash can explain.
    pub notes: Vec<Finding>,
    /// The encrypted lanes that were not checked, because their keys are unknown.
    pub locked: BTreeSet<LaneKey>,
    /// The devices that were not checked, because this release does not read their format.
    pub unsupported: Vec<Finding>,
}

impl StoreCheck {
    /// Returns true if every device and lane was checked and no corruption was found.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.corruptions.is_empty() && self.locked.is_empty() && self.unsupported.is_empty()
    }

    fn add_corruption(&mut self, device: &str, description: String) {
        self.corruptions.push(Finding { device: Some(device.to_owned()), description, ..Finding::default() });
    }
}

/// The control state of lanes, which is stored outside their devices.
#[derive(Clone, Debug, Default)]
pub struct ControlState {
    /// The stores of each lane. Those of any other lane are the stores that have a chunk.
    pub stores: BTreeMap<LaneKey, StoreSet>,
    /// The committed record of each lane. For an unlisted lane it is taken from the markers.
    pub records: BTreeMap<LaneId, LaneRecord>,
    /// The keys of the encrypted lanes.
    pub keys: BTreeMap<LaneKey, XtsKey>,
}

/// A chunk with corruption.
struct CorruptChunk {
    device: String,
    id: ChunkId,
    scanned: ScanResult,
}

type Stores<E, D> = Vec<(String, ChunkStore<E, D>)>;

/// Verifies the store on `disks`, each given with a display name, without modifying them.
///
/// Pass all devices of the node: data on an omitted device is reported as missing. Recovery's writes are
/// buffered in memory, which takes roughly the size of the map pages changed since the last checkpoint.
pub async fn check<E: Env, D: Overlaid>(env: &E, disks: Vec<(String, D)>) -> StoreCheck {
    check_with(env, disks, ControlState::default()).await
}

/// Verifies the store on `disks` using the control state in `known`. Replicated lanes need that state if a
/// device was ever missing.
pub async fn check_with<E: Env, D: Overlaid>(
    env: &E,
    disks: Vec<(String, D)>,
    known: ControlState,
) -> StoreCheck {
    check_overlays(env, disks.into_iter().map(|(path, disk)| (path, disk.overlaid())).collect(), known).await
}

/// Verifies the store on `overlays` using the control state in `known`. Recovery writes to them, so each must be
/// a result of [`Overlaid::overlaid`] or wrap one.
pub async fn check_overlays<E: Env, D: Disk>(
    env: &E,
    overlays: Vec<(String, D)>,
    known: ControlState,
) -> StoreCheck {
    let mut report = StoreCheck::default();
    let mut stores: Stores<E, D> = Vec::new();
    for (path, disk) in overlays {
        match ChunkStore::open(env.clone(), disk).await {
            Ok(store) => {
                add_open_findings(&path, store.report(), &mut report);
                stores.push((path, store));
            }
            Err(
                error @ (OpenError::Older { .. }
                | OpenError::Newer { .. }
                | OpenError::UnknownFeatures { .. }),
            ) => {
                let description = error.to_string();
                report.unsupported.push(Finding { device: Some(path), description, ..Finding::default() });
            }
            Err(error) => report.add_corruption(&path, error.to_string()),
        }
    }
    for (_, store) in &stores {
        find_locked(store, &known, &mut report.locked).await;
    }
    let mut corrupt_chunks = Vec::new();
    for (path, store) in &stores {
        check_chunks(path, store, &known, &mut report, &mut corrupt_chunks).await;
    }
    let found = check_lanes(env, &stores, &mut report, &corrupt_chunks, known).await;
    add_scan_findings(corrupt_chunks, &found, &mut report);
    report
}

/// Reports the defects found while opening a store.
fn add_open_findings(path: &str, found: &OpenReport, report: &mut StoreCheck) {
    if let Some(why) = &found.superblock {
        report.add_corruption(
            path,
            format!("one of the two superblocks is unreadable ({why}); the other is intact"),
        );
    }
    for page in &found.fences_degraded {
        report.add_corruption(
            path,
            format!("one copy of fence page {page} is unreadable; the other is intact"),
        );
    }
    for page in &found.fences_lost {
        report.add_corruption(path, format!("both copies of fence page {page} are unreadable"));
    }
    for slot in &found.slots_degraded {
        report.add_corruption(path, format!("one header of slot {slot} is unreadable; the other is intact"));
    }
    for (slot, why) in &found.slots_lost {
        report.add_corruption(path, format!("slot {slot} is lost: {why}"));
    }
}

/// Adds the lanes to `locked` that have encrypted checkpoints on `store`, and no key.
async fn find_locked(store: &impl Chunks, known: &ControlState, locked: &mut BTreeSet<LaneKey>) {
    for ChunkStat { id, secret, .. } in store.list(None) {
        if id.kind == SegmentKind::Checkpoint
            && !known.keys.contains_key(&id.lane.key)
            && let Some(chunk) = store.open(id)
            && let Ok(start) = chunk.read(0, heap_buffer(store.info().align_bytes as usize).await).await
            && has_other_key(secret, &start)
        {
            locked.insert(id.lane.key);
        }
    }
}

/// Verifies the chunks of a store.
async fn check_chunks<E: Env, D: Disk>(
    path: &str,
    store: &ChunkStore<E, D>,
    known: &ControlState,
    report: &mut StoreCheck,
    corrupt_chunks: &mut Vec<CorruptChunk>,
) {
    let info = store.info();
    let mut device = DeviceCheck {
        path: path.to_owned(),
        device: info.device,
        slots: info.slots,
        chunks: 0,
        bytes: 0,
        intact: 0,
    };
    for stat in store.list(None) {
        device.chunks += 1;
        if report.locked.contains(&stat.id.lane.key) {
            continue;
        }
        let (mut bytes, unreadable) = read(store, &stat).await;
        if let Some(key) = known.keys.get(&stat.id.lane.key).filter(|_| stat.id.kind != SegmentKind::Shard) {
            LaneCipher::on_heap(stat.id.lane, key).decrypt(stat.id.segment, 0, &mut bytes);
        }
        device.bytes += bytes.len() as u64;
        let scanned =
            scan(stat.id.kind, stat.secret, stat.sealed.is_some(), info.align_bytes as usize, &bytes);
        device.intact += scanned.intact;
        let place = |byte: u32, description: String| Finding {
            device: Some(path.to_owned()),
            key: Some(stat.id.lane.key),
            segment: Some(stat.id.segment.0),
            byte: Some(byte),
            description,
            ..Finding::default()
        };
        report.corruptions.extend(unreadable.into_iter().map(|(at, why)| place(at, why)));
        if let Some(byte) = scanned.torn {
            let description = "the last checkpoint is incomplete: either torn by a crash, or corrupt";
            report.notes.push(place(byte, description.into()));
        }
        if !scanned.corrupt.is_empty() {
            corrupt_chunks.push(CorruptChunk { device: path.to_owned(), id: stat.id, scanned });
        }
    }
    report.devices.push(device);
}

/// Reads a whole chunk, substituting zeros for unreadable ranges. Also returns the offset and error of each
/// such range.
async fn read<E: Env, D: Disk>(store: &ChunkStore<E, D>, stat: &ChunkStat) -> (Vec<u8>, Vec<(u32, String)>) {
    let info = store.info();
    let len = stat.sealed.map_or(info.chunk_bytes, |seal| seal.length) as usize;
    let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
    let mut bytes = Vec::with_capacity(len);
    let mut unreadable = Vec::new();
    let Some(chunk) = store.open(stat.id) else { return (bytes, unreadable) };
    while bytes.len() < len {
        let want = (len - bytes.len()).min(MAX_BYTES);
        match chunk.read(bytes.len() as u32, pool.alloc(want).await).await {
            Ok(piece) => bytes.extend_from_slice(&piece),
            Err(error) => {
                unreadable.push((bytes.len() as u32, format!("{want} bytes cannot be read: {error}")));
                bytes.resize(bytes.len() + want, 0);
            }
        }
    }
    (bytes, unreadable)
}

/// The results of recovering a lane and walking its maps.
struct LaneWalk {
    /// The corrupt blocks that a volume or snapshot refers to, by segment and byte offset.
    corrupt_locations: BTreeSet<(SegmentId, u32)>,
    /// True if the walk was complete, so that any corrupt block not in `corrupt_locations` is unreferenced.
    complete: bool,
    volumes: BTreeMap<u32, VolumeId>,
}

/// Recovers every lane on the device overlays and verifies the data that its maps refer to.
async fn check_lanes<E: Env, D: Disk>(
    env: &E,
    stores: &Stores<E, D>,
    report: &mut StoreCheck,
    corrupt_chunks: &[CorruptChunk],
    known: ControlState,
) -> BTreeMap<LaneKey, LaneWalk> {
    let mut walk = BTreeMap::new();
    let Some(cluster) = stores.first().map(|(_, store)| store.cluster()) else { return walk };
    // Disable compaction, which would only fill the in-memory overlay.
    let config = LaneConfig { free_share_min: 0, ..LaneConfig::default() };
    let lane_set = LaneSet::new(env.clone(), cluster, config);
    let ControlState { stores: known_stores, records, keys } = known;
    let coordinator = LocalCoordinator::with_records(records);
    coordinator.set_keys(keys);
    let coordinator: Rc<dyn Coordinator> = Rc::new(coordinator);
    for (path, store) in stores {
        match lane_set.add(store.clone()).await {
            Ok(duplicates) => {
                for id in duplicates {
                    let description =
                        format!("segment {} conflicts with a duplicate on another device", id.segment.0);
                    report.add_corruption(path, description);
                }
            }
            Err(error) => report.add_corruption(path, error.to_string()),
        }
    }
    for key in &lane_set.stored_lanes() - &report.locked {
        if is_leftover(&lane_set, key, report, corrupt_chunks) {
            let description = "no checkpoint: leftovers of an interrupted lane creation or deletion".into();
            report.notes.push(Finding { key: Some(key), description, ..Finding::default() });
            continue;
        }
        let stores =
            known_stores.get(&key).copied().unwrap_or_else(|| lane_set.pool().stores_of(lane_of(key)));
        // A node may have only shards of the lane.
        let stores = if stores.is_empty() { StoreSet::first(1) } else { stores };
        // The stripes of a lane that has other nodes too are out of reach.
        let shard_stores = lane_set.pool().stores_of(lane_of(key).shards());
        let shard_stores = if stores.len() > 1 { shard_stores } else { StoreSet::EMPTY };
        lane_set.declare(key, LanePlacement::on_stores(stores, shard_stores, Rc::clone(&coordinator)));
        let known = check_lane(&lane_set, key, report).await;
        walk.insert(key, known);
    }
    walk
}

/// Returns true if the lane was being created or deleted: it has no checkpoint, and none can have been lost.
fn is_leftover<E: Env, D: Disk>(
    lane_set: &LaneSet<E, D>,
    key: LaneKey,
    report: &StoreCheck,
    corrupt_chunks: &[CorruptChunk],
) -> bool {
    let chunks = lane_set.pool().list(Some(key));
    let has_checkpoint = chunks.iter().any(|stat| stat.id.kind == SegmentKind::Checkpoint);
    let has_no_lost_slots = lane_set.pool().stores().iter().all(|store| store.lost().is_empty());
    let is_intact = corrupt_chunks.iter().all(|chunk| chunk.id.lane.key != key);
    !has_checkpoint
        && has_no_lost_slots
        && is_intact
        && report.devices.len() == lane_set.pool().stores().len()
}

async fn check_lane<E: Env, D: Disk>(
    lane_set: &LaneSet<E, D>,
    key: LaneKey,
    report: &mut StoreCheck,
) -> LaneWalk {
    let mut walk = LaneWalk { corrupt_locations: BTreeSet::new(), complete: false, volumes: BTreeMap::new() };
    let mut checked =
        LaneCheck { key, opened: false, volumes: 0, snapshots: 0, blocks: 0, pages: 0, replayed: 0 };
    let corruption = |description: String| Finding { key: Some(key), description, ..Finding::default() };
    match recover_and_walk(lane_set, key, &mut checked).await {
        Ok((volumes, found)) => {
            walk.volumes = volumes;
            walk.complete = !found.is_partial;
            walk.corrupt_locations = found.corrupt_blocks.iter().filter_map(|block| block.location).collect();
            add_check(key, &walk, &found, report);
        }
        Err(error) => report.corruptions.push(corruption(format!("the lane cannot be recovered: {error}"))),
    }
    report.lanes.push(checked);
    walk
}

async fn recover_and_walk<E: Env, D: Disk>(
    lane_set: &LaneSet<E, D>,
    key: LaneKey,
    checked: &mut LaneCheck,
) -> Result<(BTreeMap<u32, VolumeId>, CheckReport), LaneError> {
    let recovery = lane_set.open(key).await?;
    checked.replayed = recovery.replayed;
    let lane = lane_set.lane(key).ok_or(LaneError::Closed)?;
    checked.opened = true;
    let before = lane.report();
    checked.volumes = before.volumes.len() as u64;
    checked.snapshots = before.snapshots.len() as u64;
    let found = lane.check().await;
    lane.abandon().await;
    let found = found?;
    (checked.blocks, checked.pages) = (found.blocks, found.pages);
    Ok((before.volumes.iter().map(|volume| (volume.number, volume.id)).collect(), found))
}

/// Adds the findings from a lane's maps to `report`.
fn add_check(key: LaneKey, walk: &LaneWalk, found: &CheckReport, report: &mut StoreCheck) {
    let blank = || Finding { key: Some(key), ..Finding::default() };
    for &CorruptBlock { volume, snapshot, block, location: place } in &found.corrupt_blocks {
        let volume_id = walk.volumes.get(&volume).copied();
        let block = Some(block);
        let segment = place.map(|(segment, _)| segment.0);
        let byte = place.map(|(_, byte)| byte);
        let description = match place {
            Some(_) => format!("a block of volume {volume} is unreadable or has a checksum mismatch"),
            None => format!("a block of volume {volume} refers to a missing segment"),
        };
        report.corruptions.push(Finding {
            volume: volume_id,
            snapshot,
            block,
            segment,
            byte,
            description,
            ..blank()
        });
    }
    let finding = |text: &String| Finding { description: text.clone(), ..blank() };
    report.corruptions.extend(found.corruptions.iter().map(finding));
    if found.is_partial || !found.corruptions.is_empty() || !found.corrupt_blocks.is_empty() {
        return;
    }
    for (segment, counted, found) in &found.miscounted {
        let description =
            format!("live count mismatch: {counted} granules (64 bytes each) recorded, {found} found");
        report.corruptions.push(Finding { segment: Some(segment.0), description, ..blank() });
    }
    for (address, counted, found) in &found.miscounted_reflinks {
        let segment = Some(address.segment.0);
        let byte = Some(address.position * GRANULE_BYTES as u32);
        let description =
            format!("reference count mismatch (original, reflinks): {counted:?} recorded, {found:?} found");
        report.corruptions.push(Finding { segment, byte, description, ..blank() });
    }
}

/// Adds the findings from the chunk scans to `report`, except those already found through the maps.
fn add_scan_findings(
    corrupt_chunks: Vec<CorruptChunk>,
    walk: &BTreeMap<LaneKey, LaneWalk>,
    report: &mut StoreCheck,
) {
    for CorruptChunk { device, id, scanned } in corrupt_chunks {
        let key = id.lane.key;
        let known = walk.get(&key);
        for range in scanned.corrupt {
            let place = (id.segment, range.byte);
            if known.is_some_and(|known| known.corrupt_locations.contains(&place)) {
                let same = |found: &&mut Finding| {
                    found.key == Some(key) && (found.segment, found.byte) == (Some(place.0.0), Some(place.1))
                };
                report
                    .corruptions
                    .iter_mut()
                    .filter(same)
                    .for_each(|found| found.device = Some(device.clone()));
                continue;
            }
            let needed = match known {
                Some(known) if known.complete => "; no volume or snapshot references it",
                _ => "",
            };
            let volume =
                known.zip(range.volume).and_then(|(known, volume)| known.volumes.get(&volume).copied());
            let description = match range.volume {
                Some(volume) => format!("{} (volume {volume}){needed}", range.what),
                None => range.what,
            };
            report.corruptions.push(Finding {
                device: Some(device.clone()),
                key: Some(key),
                volume,
                snapshot: None,
                block: range.block,
                segment: Some(id.segment.0),
                byte: Some(range.byte),
                description,
            });
        }
    }
}
