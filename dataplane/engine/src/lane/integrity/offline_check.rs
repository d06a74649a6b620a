//! The full consistency check of an idle lane. Reads every page and block that any version references,
//! verifies its checksum, and compares the segment table's live counts with the references found.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use ashlar_env::Env;
use rustc_hash::{FxHashMap, FxHasher};

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::{Birth, GRANULE_BYTES, SegmentId, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::fetch::Fetcher;
use crate::lane::io::append::Appender;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::Difference;
use crate::lane::requests::{Request, Requests};
use crate::lane::state::versions::Usage;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::{Address, Entry, Tree};

/// A corrupt block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CorruptBlock {
    /// The volume's number in the lane.
    pub volume: VolumeNumber,
    /// The earliest snapshot that references the block; `None` if only the current volume does.
    pub snapshot: Option<SnapshotNumber>,
    /// The block number.
    pub block: u64,
    /// The physical segment and byte offset of the block; `None` if its address does not resolve.
    pub location: Option<(SegmentId, u32)>,
}

/// Maximum checkpoints to wait for pending deletions. They suffice unless the lane cannot checkpoint at all.
const CHECKPOINTS_MAX: usize = 4;

/// The references to a stored block: (originals, reflinks).
pub type ReferenceCounts = (i64, i64);

/// The findings of a consistency check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// Blocks read, each counted once however many versions reference it.
    pub blocks: u64,
    /// Map pages read.
    pub pages: u64,
    /// A human-readable description of each corruption in the maps or the segment table.
    pub corruptions: Vec<String>,
    /// The data blocks that are corrupt or unreadable.
    pub corrupt_blocks: Vec<CorruptBlock>,
    /// True if a map was partly unreadable. The blocks under the unreadable pages are unverified, and the
    /// count comparisons are meaningless.
    pub is_partial: bool,
    /// Segments with a wrong live count: (segment, granules recorded, granules found).
    pub miscounted: Vec<(SegmentId, i64, i64)>,
    /// Stored blocks with wrong reference counts: (address, recorded, found).
    pub miscounted_reflinks: Vec<(Address, ReferenceCounts, ReferenceCounts)>,
}

impl CheckReport {
    /// Returns true if the check found no corruption and no wrong count.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.corruptions.is_empty()
            && self.corrupt_blocks.is_empty()
            && self.miscounted.is_empty()
            && self.miscounted_reflinks.is_empty()
    }
}

/// The result of scanning the maps of all versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapReport {
    /// Versions with wrong space usage counters: (name, recorded, found).
    pub miscounted: Vec<(String, Usage, Usage)>,
    /// The name and content hash of each version. The hash ignores block locations, so only writes change it.
    pub hashes: Vec<(String, u64)>,
}

/// A version and its predecessor. Blocks that they share are verified with the predecessor.
struct Version {
    volume: VolumeNumber,
    snapshot: Option<SnapshotNumber>,
    name: String,
    tree: Tree,
    before: Tree,
    /// Blocks and pages up to this birth are verified with an earlier version, even if the predecessor, which may
    /// be on another branch, lacks them.
    floor: Birth,
}

/// The references found in all versions.
#[derive(Default)]
struct References {
    /// Granules by segment, counting each stored block once.
    granules: FxHashMap<SegmentId, i64>,
    /// The references to each reflinked block: (originals, reflinks).
    shared: BTreeMap<Address, ReferenceCounts>,
}

impl References {
    fn add(&mut self, entry: Entry, state: &LaneState) {
        if entry.is_reflink() || state.table().reflinks.contains(entry.address()) {
            let (original, reflinks) = self.shared.entry(entry.address()).or_default();
            *(if entry.is_reflink() { &mut *reflinks } else { &mut *original }) += 1;
            if *original + *reflinks > 1 {
                return;
            }
        }
        *self.granules.entry(entry.address().segment).or_default() += i64::from(entry.granules());
    }

    /// Compares the recorded reflink reference counts with the references found.
    fn compare_shared(&mut self, state: &LaneState, report: &mut CheckReport) {
        for (address, original, reflinks) in state.table().reflinks.all() {
            let found = self.shared.remove(&address).unwrap_or_default();
            if found != (original, reflinks) {
                report.miscounted_reflinks.push((address, (original, reflinks), found));
            }
        }
        let unknown = std::mem::take(&mut self.shared).into_iter();
        report.miscounted_reflinks.extend(unknown.map(|(address, found)| (address, (0, 0), found)));
    }
}

/// Checks all data, maps and counts of an idle lane.
pub(crate) struct OfflineChecker<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,
    maps: Rc<Maps<E, C>>,
    appender: Rc<Appender<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
}

impl<E: Env, C: Chunks> OfflineChecker<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        appender: &Rc<Appender<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            appender: Rc::clone(appender),
            shards: Rc::clone(shards),
        }
    }

    /// Verifies all data, maps and counts of the lane. See [`crate::lane::Lane::check`].
    pub(crate) async fn check(&self) -> Result<CheckReport, LaneError> {
        // Counts are exact only once all changes are merged and no reclamation is pending.
        self.merge_all().await?;
        let mut rounds = 0;
        while self.base.state().has_pending_deletions() {
            rounds += 1;
            if rounds > CHECKPOINTS_MAX {
                return Err(LaneError::Full);
            }
            self.requests.execute(Request::Checkpoint).await?;
        }
        let mut report = CheckReport::default();
        let mut counts = References::default();
        for version in self.versions() {
            self.check_version(&version, &mut report, &mut counts).await;
        }
        report.corruptions.extend(self.shards.find_corrupt_shards().await);
        let state = self.base.state();
        counts.compare_shared(&state, &mut report);
        let mut counts = counts.granules;
        for (id, segment) in state.table().after(None) {
            let counted = segment.live;
            let found = counts.remove(&id).unwrap_or(0);
            if counted != found {
                report.miscounted.push((id, counted, found));
            }
        }
        for (id, found) in counts {
            report.corruptions.push(format!(
                "maps refer to {found} granules in segment {}, which is not in the segment table",
                id.0
            ));
        }
        report.corruptions.sort();
        Ok(report)
    }

    /// Scans the entire map of each volume and of its snapshots. See [`crate::lane::Lane::maps`].
    pub(crate) async fn scan_maps(&self) -> Result<MapReport, LaneError> {
        self.merge_all().await?;
        let mut maps = MapReport::default();
        for version in self.versions() {
            let recorded = self.base.state().space_of(version.volume, version.snapshot);
            let empty = Tree::at_level(version.tree.shape(), 0, Entry::EMPTY);
            let mut found = (0, 0, 0);
            let mut hasher = FxHasher::default();
            let on_difference = |difference| match difference {
                Difference::Block { block, this } if !this.is_empty() => {
                    let deduplicated = i64::from(!this.is_local());
                    found = (found.0 + 1, found.1 + i64::from(this.granules()), found.2 + deduplicated);
                    (block, this.granules(), this.checksum(), this.birth()).hash(&mut hasher);
                }
                _ => {}
            };
            self.maps.walk(version.volume, &version.tree, &empty, Birth::NONE, on_difference).await?;
            if recorded.is_some_and(|recorded| recorded != found) {
                maps.miscounted.push((version.name.clone(), recorded.unwrap_or_default(), found));
            }
            maps.hashes.push((version.name, hasher.finish()));
        }
        Ok(maps)
    }

    /// Writes a full checkpoint of all submitted operations, including writes whose futures were dropped.
    async fn merge_all(&self) -> Result<(), LaneError> {
        self.appender.log_control(Control::Noop).await?;
        self.requests.execute(Request::Checkpoint).await
    }

    /// Returns all versions, with those of each volume in creation order.
    fn versions(&self) -> Vec<Version> {
        let state = self.base.state();
        let mut last: FxHashMap<VolumeNumber, Tree> = FxHashMap::default();
        for (number, volume) in state.volumes() {
            let origin =
                volume.origin.and_then(|(snapshot, of)| state.snapshots().get(&snapshot)?.volumes.get(&of));
            if let Some(origin) = origin {
                last.insert(*number, origin.tree.clone());
            }
        }
        let member = state.snapshots().values().flat_map(|snapshot| &snapshot.volumes);
        for (number, member) in member {
            let origin =
                member.origin.and_then(|(snapshot, of)| state.snapshots().get(&snapshot)?.volumes.get(&of));
            if let Some(origin) = origin {
                last.insert(*number, origin.tree.clone());
            }
        }
        let mut versions = Vec::new();
        let mut floors: FxHashMap<VolumeNumber, Birth> = FxHashMap::default();
        let mut add = |volume: VolumeNumber,
                       snapshot: Option<SnapshotNumber>,
                       tree: &Tree,
                       origin: Option<(SnapshotNumber, VolumeNumber)>| {
            let empty = || Tree::at_level(state.shape(), 0, Entry::EMPTY);
            let before = last.insert(volume, tree.clone()).unwrap_or_else(empty);
            let name = match snapshot {
                Some(snapshot) => format!("volume {volume} in snapshot {snapshot}"),
                None => format!("volume {volume}"),
            };
            let floor = floors.insert(volume, snapshot.map_or(Birth::MAX, SnapshotNumber::birth));
            let floor = floor.filter(|_| state.has_branches()).unwrap_or(Birth::NONE);
            // The origin counts a reshared block, which the version before this one may lack.
            let floor = origin.map_or(floor, |(origin, _)| floor.max(origin.birth()));
            versions.push(Version { volume, snapshot, name, tree: tree.clone(), before, floor });
        };
        for (number, snapshot) in state.snapshots() {
            for (volume, member) in &snapshot.volumes {
                add(*volume, Some(*number), &member.tree, member.origin);
            }
        }
        for (number, volume) in state.volumes() {
            add(*number, None, &volume.tree, volume.origin);
        }
        versions
    }

    async fn check_version(&self, version: &Version, report: &mut CheckReport, counts: &mut References) {
        let mut blocks = Vec::new();
        let Version { volume, name, tree, before, snapshot, floor } = version;
        let mut count = |entry: Entry| counts.add(entry, &self.base.state());
        let on_difference = |difference| match difference {
            Difference::Page(page) => {
                report.pages += 1;
                count(page);
            }
            Difference::Block { block, this } if this.is_local() && this.birth() > *floor => {
                blocks.push((block, this));
                count(this);
            }
            Difference::Block { .. } => {}
        };
        let walked = self.maps.walk(*volume, tree, before, *floor, on_difference).await;
        if let Err(error) = walked {
            report.is_partial = true;
            report.corruptions.push(format!("{name}: part of the map is unreadable: {error}"));
        }
        for (block, entry) in blocks {
            report.blocks += 1;
            // `page` reads and verifies any stored bytes, including data blocks.
            if self.fetcher.read_page(entry).await.is_err() {
                let location = self.fetcher.locate(entry).await;
                let location = location.map(|at| (at.segment, at.position * GRANULE_BYTES as u32));
                let volume = *volume;
                let snapshot = *snapshot;
                report.corrupt_blocks.push(CorruptBlock { volume, snapshot, block, location });
            }
        }
    }
}
