//! Offline verification of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::overlay::Overlaid;
use ashlar_env::units::VolumeId;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::scan::{ScanResult, scan};
use crate::chunks::{Chunk, ChunkStat, Chunks};
use crate::ids::{ChunkId, GRANULE_BYTES, LaneKey, SegmentId, SegmentKind};
use crate::lane::{CheckReport, CorruptBlock, LaneConfig, LaneError};
use crate::lane_set::LaneSet;
use crate::log::{CheckpointMin, Decision, LocalCoordinator};
use crate::store::{ChunkStore, OpenReport};

/// A finding of the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The device name that was passed to [`check`].
    pub device: Option<String>,
    /// The group.
    pub key: Option<LaneKey>,
    /// The volume.
    pub volume: Option<VolumeId>,
    /// The earliest snapshot that holds the block; `None` for the live volume.
    pub snapshot: Option<u32>,
    /// The block number in the volume, in units of 4 KiB.
    pub block: Option<u64>,
    /// The segment.
    pub segment: Option<u32>,
    /// The offset in the segment, in bytes.
    pub byte: Option<u32>,
    /// A human-readable description.
    pub what: String,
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
    pub whole: u64,
}

/// The check statistics of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneCheck {
    /// The group.
    pub key: LaneKey,
    /// True if the group can be recovered.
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
    /// Statistics for each group.
    pub lanes: Vec<LaneCheck>,
    /// The corruption found.
    pub damages: Vec<Found>,
    /// Harmless findings that a crash can explain.
    pub notes: Vec<Found>,
}

impl StoreCheck {
    /// Returns true if no corruption was found.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damages.is_empty()
    }

    fn damage(&mut self, device: &str, what: String) {
        self.damages.push(Found { device: Some(device.to_owned()), what, ..Found::default() });
    }
}

/// The control state of groups, which is stored outside their devices.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The replica count of each group. For an unlisted group it is inferred from the chunks.
    pub copies: BTreeMap<LaneKey, usize>,
    /// The coordinator's decisions on log segments with excluded replicas.
    pub decisions: Vec<Decision>,
    /// The oldest valid checkpoint of each lane.
    pub checkpoints: Vec<CheckpointMin>,
}

/// A chunk with corruption.
struct Flawed {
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
    check_with(env, disks, Known::default()).await
}

/// Verifies the store on `disks` using the control state in `known`. Replicated groups need that state if a
/// device was ever missing.
pub async fn check_with<E: Env, D: Overlaid>(env: &E, disks: Vec<(String, D)>, known: Known) -> StoreCheck {
    let mut report = StoreCheck::default();
    let mut stores: Stores<E, D> = Vec::new();
    for (path, disk) in disks {
        match ChunkStore::open(env.clone(), disk.overlaid()).await {
            Ok(store) => {
                structures(&path, store.report(), &mut report);
                stores.push((path, store));
            }
            Err(error) => report.damage(&path, error.to_string()),
        }
    }
    let mut flawed = Vec::new();
    for (path, store) in &stores {
        chunks(path, store, &mut report, &mut flawed).await;
    }
    let found = groups(env, &stores, &mut report, &flawed, known).await;
    flaws(flawed, &found, &mut report);
    report
}

/// Reports the defects found while opening a store.
fn structures(path: &str, found: &OpenReport, report: &mut StoreCheck) {
    if let Some(why) = &found.superblock {
        report.damage(
            path,
            format!("one of the two superblocks cannot be read: {why}; the other one is whole"),
        );
    }
    for page in &found.fences_impaired {
        report.damage(path, format!("one copy of fence page {page} cannot be read; the other one is whole"));
    }
    for page in &found.fences_lost {
        report.damage(path, format!("both copies of fence page {page} cannot be read"));
    }
    for slot in &found.slots_impaired {
        report.damage(path, format!("one header of slot {slot} cannot be read; the other one is whole"));
    }
    for (slot, why) in &found.slots_lost {
        report.damage(path, format!("slot {slot} is lost: {why}"));
    }
}

/// Verifies the chunks of a store.
async fn chunks<E: Env, D: Disk>(
    path: &str,
    store: &ChunkStore<E, D>,
    report: &mut StoreCheck,
    flawed: &mut Vec<Flawed>,
) {
    let info = store.info();
    let mut device = DeviceCheck {
        path: path.to_owned(),
        device: info.device,
        slots: info.slots,
        chunks: 0,
        bytes: 0,
        whole: 0,
    };
    for stat in store.list(None) {
        device.chunks += 1;
        let (bytes, unreadable) = read(store, &stat).await;
        device.bytes += bytes.len() as u64;
        let scanned = scan(stat.id, stat.sealed.is_some(), info.align_bytes as usize, &bytes);
        device.whole += scanned.intact;
        let place = |byte: u32, what: String| Found {
            device: Some(path.to_owned()),
            key: Some(stat.id.lane.key),
            segment: Some(stat.id.segment.0),
            byte: Some(byte),
            what,
            ..Found::default()
        };
        report.damages.extend(unreadable.into_iter().map(|(at, why)| place(at, why)));
        if let Some(byte) = scanned.torn {
            let what = "the last checkpoint is not whole: a crash while it was written, or damage";
            report.notes.push(place(byte, what.into()));
        }
        if !scanned.corrupt.is_empty() {
            flawed.push(Flawed { device: path.to_owned(), id: stat.id, scanned });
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
    let (mut bytes, mut unreadable) = (Vec::with_capacity(len), Vec::new());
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

/// The results of recovering a group and walking its maps.
struct Told {
    /// The corrupt blocks that a volume or snapshot refers to, by segment and byte offset.
    places: BTreeSet<(SegmentId, u32)>,
    /// True if the walk was complete, so that any corrupt block not in `places` is unreferenced.
    complete: bool,
    volumes: BTreeMap<u32, VolumeId>,
}

/// Recovers every group on the device overlays and verifies the data that its maps refer to.
async fn groups<E: Env, D: Disk>(
    env: &E,
    stores: &Stores<E, D>,
    report: &mut StoreCheck,
    flawed: &[Flawed],
    known: Known,
) -> BTreeMap<LaneKey, Told> {
    let mut told = BTreeMap::new();
    let Some(cluster) = stores.first().map(|(_, store)| store.cluster()) else { return told };
    // Disable compaction, which would only fill the in-memory overlay.
    let config = LaneConfig { free_share_min: 0, ..LaneConfig::default() };
    let groups = LaneSet::new(env.clone(), cluster, config);
    let Known { copies, decisions, checkpoints } = known;
    groups.set_coordinator(Rc::new(LocalCoordinator::with_commits(decisions, checkpoints)));
    for (path, store) in stores {
        match groups.add(store.clone()).await {
            Ok(added) => {
                for id in added.differing {
                    let what = format!("segment {} is on another device, too, and differs", id.segment.0);
                    report.damage(path, what);
                }
            }
            Err(error) => report.damage(path, error.to_string()),
        }
    }
    for key in groups.stored_lanes() {
        if is_leftover(&groups, key, report, flawed) {
            let what =
                "it has no checkpoint: what is left of a group that was deleted or never finished".into();
            report.notes.push(Found { key: Some(key), what, ..Found::default() });
            continue;
        }
        let known = one_group(&groups, key, copies.get(&key).copied(), report).await;
        told.insert(key, known);
    }
    told
}

/// Returns true if the group was being created or deleted: it has no checkpoint, and none can have been lost.
fn is_leftover<E: Env, D: Disk>(
    groups: &LaneSet<E, D>,
    key: LaneKey,
    report: &StoreCheck,
    flawed: &[Flawed],
) -> bool {
    let chunks = groups.pool().list(Some(key));
    let has_one = chunks.iter().any(|stat| stat.id.kind == SegmentKind::Checkpoint);
    let all_there = groups.pool().stores().iter().all(|store| store.lost().is_empty());
    let flawless = flawed.iter().all(|flawed| flawed.id.lane.key != key);
    !has_one && all_there && flawless && report.devices.len() == groups.pool().stores().len()
}

async fn one_group<E: Env, D: Disk>(
    groups: &LaneSet<E, D>,
    key: LaneKey,
    copies: Option<usize>,
    report: &mut StoreCheck,
) -> Told {
    let mut told = Told { places: BTreeSet::new(), complete: false, volumes: BTreeMap::new() };
    let mut checked =
        LaneCheck { key, opened: false, volumes: 0, snapshots: 0, blocks: 0, pages: 0, replayed: 0 };
    let damage = |what: String| Found { key: Some(key), what, ..Found::default() };
    match recovered(groups, key, copies, &mut checked).await {
        Ok((volumes, found)) => {
            told.volumes = volumes;
            told.complete = !found.is_partial;
            told.places = found.corrupt_blocks.iter().filter_map(|block| block.place).collect();
            add_check(key, &told, &found, report);
        }
        Err(error) => report.damages.push(damage(format!("the group cannot be recovered: {error}"))),
    }
    report.lanes.push(checked);
    told
}

async fn recovered<E: Env, D: Disk>(
    groups: &LaneSet<E, D>,
    key: LaneKey,
    copies: Option<usize>,
    checked: &mut LaneCheck,
) -> Result<(BTreeMap<u32, VolumeId>, CheckReport), LaneError> {
    let recovery = match copies {
        Some(copies) => groups.open_replicated(key, copies).await?,
        None => groups.open(key).await?,
    };
    checked.replayed = recovery.replayed;
    let lane = groups.lane(key).ok_or(LaneError::Closed)?;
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

/// Adds the findings from a group's maps to `report`.
fn add_check(key: LaneKey, told: &Told, found: &CheckReport, report: &mut StoreCheck) {
    let blank = || Found { key: Some(key), ..Found::default() };
    for &CorruptBlock { volume, snapshot, block, place } in &found.corrupt_blocks {
        let (volume_id, block) = (told.volumes.get(&volume).copied(), Some(block));
        let (segment, byte) = (place.map(|(segment, _)| segment.0), place.map(|(_, byte)| byte));
        let what = match place {
            Some(_) => format!("a block of volume {volume} has a wrong checksum or cannot be read"),
            None => format!("a block of volume {volume} is in no segment"),
        };
        report.damages.push(Found { volume: volume_id, snapshot, block, segment, byte, what, ..blank() });
    }
    let texts = found.corruptions.iter().filter(|text| !text.contains(", block "));
    report.damages.extend(texts.map(|text| Found { what: text.clone(), ..blank() }));
    if found.is_partial || !found.corruptions.is_empty() {
        return;
    }
    for (segment, counted, found) in &found.miscounted {
        let what = format!("{counted} granules of 64 bytes are counted as live, and {found} are");
        report.damages.push(Found { segment: Some(segment.0), what, ..blank() });
    }
    for (address, counted, found) in &found.miscounted_reflinks {
        let (segment, byte) = (Some(address.segment.0), Some(address.position * GRANULE_BYTES as u32));
        let what = format!("{counted:?} holders (original, copies) are counted, and {found:?} are");
        report.damages.push(Found { segment, byte, what, ..blank() });
    }
}

/// Adds the findings from the chunk scans to `report`, except those already found through the maps.
fn flaws(flawed: Vec<Flawed>, told: &BTreeMap<LaneKey, Told>, report: &mut StoreCheck) {
    for Flawed { device, id, scanned } in flawed {
        let key = id.lane.key;
        let known = told.get(&key);
        for flaw in scanned.corrupt {
            let place = (id.segment, flaw.byte);
            if known.is_some_and(|known| known.places.contains(&place)) {
                let same = |found: &&mut Found| {
                    found.key == Some(key) && (found.segment, found.byte) == (Some(place.0.0), Some(place.1))
                };
                report.damages.iter_mut().filter(same).for_each(|found| found.device = Some(device.clone()));
                continue;
            }
            let needed = match known {
                Some(known) if known.complete => "; no volume and no snapshot holds it any more",
                _ => "",
            };
            let volume =
                known.zip(flaw.volume).and_then(|(known, volume)| known.volumes.get(&volume).copied());
            let what = match flaw.volume {
                Some(volume) => format!("{} (volume {volume}){needed}", flaw.what),
                None => flaw.what,
            };
            report.damages.push(Found {
                device: Some(device.clone()),
                key: Some(key),
                volume,
                snapshot: None,
                block: flaw.block,
                segment: Some(id.segment.0),
                byte: Some(flaw.byte),
                what,
            });
        }
    }
}
