//! Online verification: while writers continue, reads every block and page that a volume or snapshot
//! references from every replica, and compares it with the checksum in the referencing entry.
//!
//! Volumes are verified one at a time: first their snapshots in creation order, then the current version.
//! Blocks shared with the previous version are read once. Maps are walked one *window* at a time, each from
//! the then-current version, so that verification pins neither memory nor overwritten space. Unreadable data
//! may have been overwritten, relocated or reclaimed since its window was collected, so the map is consulted
//! again before corruption is reported (`read`). Live counts are checked for the segments in which they did
//! not change (`counts`). Finally, data and parity shards are compared with their checksums (`shards`).
//!
//! [`crate::lane::Lane::check`] verifies an idle lane and checks all counts.

mod counts;
mod deduplicated;
mod read;
mod shards;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::units::VolumeId;
use uuid::Uuid;

use self::counts::CountCheck;
use crate::chunks::Chunks;
use crate::ids::{Birth, SegmentId, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::fetch::Fetcher;
use crate::lane::findings::Findings;
use crate::lane::integrity::repair::Repair;
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::{Holes, Visit};
use crate::lane::pools::Pools;
use crate::lane::requests::{Request, Requests};
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::{Entry, Tree};

/// Blocks and pages collected before they are read.
const WINDOW_ITEMS: usize = 4096;

/// Maximum attempts on an item that keeps changing, after which the last result is accepted.
const ATTEMPTS_MAX: usize = 8;

/// Delay before a changing item is read again.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Maximum number of corruptions reported individually.
const CORRUPTIONS_MAX: usize = 1000;

/// A corruption that verification found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The volume's UUID; `None` if the volume exists only in snapshots.
    pub volume: Option<VolumeId>,
    /// The volume's number in the lane.
    pub number: VolumeNumber,
    /// The earliest snapshot that references the data; `None` if only the current volume does.
    pub snapshot: Option<SnapshotNumber>,
    /// True if the current volume references the data.
    pub in_volume: bool,
    /// The affected 4 KiB blocks: a single block, or all blocks under a map page.
    pub blocks: RangeInclusive<u64>,
    /// True if the corrupt item is a map page.
    pub is_page: bool,
    /// The physical location, if there is one.
    pub location: Option<CorruptionLocation>,
    /// True if the replica was rebuilt from another one.
    pub repaired: bool,
    /// True if the replica was not rebuilt, but another one has the data intact.
    pub has_intact_replica: bool,
    /// A description of the corruption.
    pub what: String,
}

/// The physical location of corrupt data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptionLocation {
    /// The device and slot, if the store has them.
    pub slot: Option<(Uuid, u32)>,
    /// The segment.
    pub segment: SegmentId,
    /// The number of the store that has the replica.
    pub replica: u8,
    /// The offset in the segment, in bytes.
    pub byte: u32,
}

/// The progress and findings of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Blocks read, each counted once however many versions and replicas have it.
    pub blocks: u64,
    /// Map pages read.
    pub pages: u64,
    /// Bytes read, over all replicas.
    pub bytes: u64,
    /// The corruptions reported individually.
    pub corruptions: Vec<Corruption>,
    /// The corrupt shards: (location, true if it was rebuilt). The location's segment is the stripe's number, and
    /// its replica is the shard's index.
    pub corrupt_shards: Vec<(CorruptionLocation, bool)>,
    /// The number of further unrepaired corruptions.
    pub more_corruptions: u64,
    /// The number of segments whose live count could be checked.
    pub counted: u64,
    /// Segments with a wrong live count: (segment, granules recorded, granules found).
    pub miscounted: Vec<(SegmentId, i64, i64)>,
    /// The first inherited block of each volume that has one, in any of its versions. The lane cannot tell if it
    /// is lost; see [`Self::check_parents`].
    pub inherited: Vec<Corruption>,
}

impl VerifyReport {
    /// Reports the inherited blocks of the volumes that have no parent as corruption.
    pub fn check_parents(&mut self, has_no_parent: impl Fn(VolumeId) -> bool) {
        self.corruptions
            .extend(self.inherited.extract_if(.., |found| found.volume.is_some_and(&has_no_parent)));
    }

    /// Returns true if all counts are correct and every corruption found has been repaired.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.corruptions.iter().all(|corruption| corruption.repaired)
            && self.corrupt_shards.iter().all(|(_, repaired)| *repaired)
            && self.more_corruptions == 0
            && self.miscounted.is_empty()
    }
}

/// A version of a volume: the current one, or the one in a snapshot.
#[derive(Clone, Copy)]
struct Version {
    volume: VolumeNumber,
    snapshot: Option<SnapshotNumber>,
}

/// A block or map page that a version references.
#[derive(Clone, Copy)]
struct Reference {
    entry: Entry,
    first: u64,
    /// The level of a map page; `None` for a block.
    level: Option<u32>,
    /// `false` for a page whose node has changed since.
    saved: bool,
}

/// A verification in progress.
struct Pass<'a, E: Env, C: Chunks> {
    verifier: &'a Verifier<E, C>,
    report: &'a RefCell<VerifyReport>,
    bytes_per_second: u64,
    /// Accumulated rate-limit delay that has not been slept yet.
    pending_delay: Duration,
    /// Versions that have been fully verified.
    done: BTreeSet<(VolumeNumber, SnapshotNumber)>,
    counted: CountCheck,
    /// The locations of the corruption found: (segment, replica, byte offset).
    locations: BTreeSet<(SegmentId, u8, u32)>,
    /// Replicas whose repair failed, so that it is not retried for each of their blocks.
    unrepairable: BTreeSet<(SegmentId, u8)>,
    /// Replicas that a read found unreachable. A chunk on another reactor reports that only later.
    unreachable: BTreeSet<(SegmentId, u8)>,
}

/// Verifies the data that the versions of a lane's volumes reference, while they are in use.
pub(crate) struct Verifier<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,
    maps: Rc<Maps<E, C>>,
    dedup: Rc<DedupClient<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    repair: Rc<Repair<E, C>>,
}

impl<E: Env, C: Chunks> Verifier<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        dedup: &Rc<DedupClient<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        repair: &Rc<Repair<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            dedup: Rc::clone(dedup),
            shards: Rc::clone(shards),
            repair: Rc::clone(repair),
        }
    }

    /// Verifies the data of all volumes and snapshots while they are in use, and repairs corruption from
    /// other replicas where possible. See [`crate::lane::Lane::verify`].
    pub(crate) async fn verify(
        &self,
        bytes_per_second: u64,
        report: &RefCell<VerifyReport>,
    ) -> Result<(), LaneError> {
        let known = self.findings.known_corruptions();
        let counted = self.begin_count_check().await?;
        let mut pass = Pass {
            verifier: self,
            report,
            bytes_per_second: bytes_per_second.max(1),
            pending_delay: Duration::ZERO,
            done: BTreeSet::new(),
            counted,
            locations: BTreeSet::new(),
            unrepairable: BTreeSet::new(),
            unreachable: BTreeSet::new(),
        };
        // Ignore volumes and snapshots created from now on, so that the pass terminates.
        let (volumes, newest) = {
            let state = self.base.state();
            (
                state.all_volumes(),
                state.snapshots().last_key_value().map_or(SnapshotNumber::NONE, |(number, _)| *number),
            )
        };
        for volume in volumes {
            pass.volume(volume, newest).await?;
        }
        pass.compare_counts();
        self.findings.clear_corruptions(&known, &pass.locations);
        let verified = pass.verify_shards().await;
        if self.findings.corruption_count() > 0 {
            // The checkpoint tells the next owner. After a failure, a later checkpoint does.
            let _ = self.requests.execute_optional(Request::Log).await;
        }
        verified
    }
}

impl LaneState {
    /// Returns the map of `version`, or `None` if it has been deleted.
    fn tree_of(&self, version: Version) -> Option<&Tree> {
        match version.snapshot {
            Some(number) => {
                let snapshot = self.snapshots().get(&number).filter(|snapshot| !snapshot.is_released())?;
                Some(&snapshot.volumes.get(&version.volume)?.tree)
            }
            None => Some(&self.volumes().get(&version.volume)?.tree),
        }
    }

    /// Returns the map of the latest predecessor of `version` that is in `done`.
    fn tree_before(
        &self,
        version: Version,
        done: &BTreeSet<(VolumeNumber, SnapshotNumber)>,
    ) -> Option<&Tree> {
        let Version { volume, snapshot } = version;
        let earlier = done
            .range((volume, SnapshotNumber::NONE)..(volume, snapshot.unwrap_or(SnapshotNumber::MAX)))
            .rev();
        let mut trees = earlier
            .filter_map(|&(volume, snapshot)| self.tree_of(Version { volume, snapshot: Some(snapshot) }));
        trees.next().or_else(|| {
            let origin = match snapshot {
                Some(number) => self.snapshots().get(&number)?.volumes.get(&volume)?.origin,
                None => self.volumes().get(&volume)?.origin,
            };
            let (snapshot, volume) = origin.filter(|(snapshot, of)| done.contains(&(*of, *snapshot)))?;
            self.tree_of(Version { volume, snapshot: Some(snapshot) })
        })
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Verifies `volume` in its snapshots up to `newest`, then its current version.
    async fn volume(&mut self, volume: VolumeNumber, newest: SnapshotNumber) -> Result<(), LaneError> {
        let mut last = SnapshotNumber::NONE;
        loop {
            let next = {
                let state = self.verifier.base.state();
                let has = |number: &SnapshotNumber| {
                    state.tree_of(Version { volume, snapshot: Some(*number) }).is_some()
                };
                state
                    .snapshots()
                    .range(last.next()..newest.max(last).next())
                    .map(|(number, _)| *number)
                    .find(has)
            };
            let Some(number) = next else { break };
            if self.version(Version { volume, snapshot: Some(number) }).await? {
                self.done.insert((volume, number));
            }
            last = number;
        }
        self.version(Version { volume, snapshot: None }).await.map(drop)
    }

    /// Verifies one version. Returns false if it was deleted during the verification.
    async fn version(&mut self, version: Version) -> Result<bool, LaneError> {
        let mut from = 0;
        let mut attempts = 0;
        let mut ignore_predecessor = false;
        loop {
            self.verifier.base.check()?;
            let trees = {
                let state = self.verifier.base.state();
                let before = state.tree_before(version, &self.done).filter(|_| !ignore_predecessor).cloned();
                let empty = || Tree::at_level(state.shape(), 0, Entry::EMPTY);
                state.tree_of(version).map(|tree| (tree.clone(), before.unwrap_or_else(empty)))
            };
            let Some((this, before)) = trees else { return Ok(false) };
            let mut items = Vec::new();
            let mut inherited = None;
            let holes = self.holes_to_visit(version);
            let mut visit = |visited: Visit<'_>| {
                if let (Holes::Inherited, Visit::Leaf { first, this, .. }) = (holes, &visited) {
                    inherited =
                        (*first..).zip(*this).find(|(_, it)| it.is_inherited()).map(|(block, _)| block);
                }
                self.counted.visit(visited, from, &mut items)?;
                if inherited.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let trees = (&this, &before);
            let walked = self
                .verifier
                .maps
                .walk_with(from, version.volume, trees, Birth::NONE, holes, &mut visit)
                .await;
            self.report.borrow_mut().inherited.extend(inherited.map(|block| Corruption {
                blocks: block..=block,
                what: "it is inherited from an origin that has been released".into(),
                ..self.verifier.corruption_of(version)
            }));
            // Drop the references, so that writers need not preserve these versions.
            drop((this, before));
            let next = match walked {
                Ok(next) => next,
                // The page may have been rewritten or reclaimed.
                Err(_) if attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                    if attempts > ATTEMPTS_MAX / 2 {
                        // The corruption may be in the predecessor, and already reported. Walk without it,
                        // which visits the shared blocks again.
                        ignore_predecessor = true;
                        self.counted.abort();
                    }
                    self.wait_before_retry().await?;
                    continue;
                }
                Err(unreadable) => {
                    self.counted.abort();
                    let reported = self.locations.len();
                    self.verify_items(version, &items).await?;
                    items.clear();
                    if self.locations.len() == reported {
                        self.report_unreadable(
                            version,
                            unreadable.first.max(from)..=unreadable.end - 1,
                            &unreadable.error,
                        );
                    }
                    Some(unreadable.end)
                }
            };
            self.verify_items(version, &items).await?;
            // The origin counts a reshared block, which the version before this one may lack.
            let floor = self.verifier.base.state().origin_floor(version.volume);
            items.retain(|item| item.entry.birth() > floor);
            self.counted.add(&items);
            match next {
                Some(next) if next < u64::MAX => (from, attempts, ignore_predecessor) = (next, 0, false),
                _ => return Ok(true),
            }
        }
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Returns the holes to search in `version`. One inherited block shows that its volume needs a parent, unless
    /// it is in a snapshot that is only retained for other volumes.
    fn holes_to_visit(&self, version: Version) -> Holes {
        let state = self.verifier.base.state();
        let is_retained =
            version.snapshot.and_then(|it| state.snapshots().get(&it)).is_some_and(|it| it.is_deleted());
        let is_known = self.report.borrow().inherited.last().is_some_and(|it| it.number == version.volume);
        if is_retained || is_known { Holes::None } else { Holes::Inherited }
    }

    /// Waits before a retry, to let an unreadable item be relocated or become readable.
    async fn wait_before_retry(&self) -> Result<(), LaneError> {
        if self.verifier.base.state().volatile_from().is_some() {
            // A checkpoint is writing pages, which are not readable until it completes.
            return self.verifier.requests.execute(Request::Checkpoint).await;
        }
        self.verifier.base.sleep(RETRY_DELAY).await;
        Ok(())
    }
}

impl CountCheck {
    /// Collects in `items` the items to read for the window that starts at block `from`.
    fn visit(&mut self, visited: Visit<'_>, from: u64, items: &mut Vec<Reference>) -> ControlFlow<()> {
        match visited {
            // Earlier windows have already visited these ancestors.
            Visit::Page { first, .. } if first < from => {}
            Visit::Page { level, first, page, saved } => {
                if !saved {
                    self.exclude(page);
                }
                items.push(Reference { entry: page, first, level: Some(level), saved });
            }
            Visit::Leaf { first, this, other } => {
                let differing = (first..).zip(this.iter().zip(other));
                let has_data = |entry: &Entry| entry.is_local() || entry.store_block().is_some();
                let differing = differing.filter(|(_, (this, other))| this != other && has_data(this));
                items.extend(differing.map(|(first, (&entry, _))| Reference {
                    entry,
                    first,
                    level: None,
                    saved: true,
                }));
                if items.len() >= WINDOW_ITEMS {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }
}
