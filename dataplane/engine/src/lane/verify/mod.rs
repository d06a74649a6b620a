//! Verifying a lane beside its writers: every block and every page that a volume or a snapshot holds is read from every
//! replica and held against the checksum of who refers to it.
//!
//! Volume by volume, first the snapshots in the order of their making, then the volume as it is; what a version shares
//! with the one before is read once. Maps are walked a *stretch* at a time, and each stretch begins with the version as
//! it is then: so neither memory nor space of what was overwritten meanwhile is kept. What cannot be read may have been
//! overwritten, moved or let go of since the stretch was cut, so the map is asked again before it counts as damage
//! (`read`). Counts of live blocks are judged where nothing has changed them (`counts`).
//!
//! [`Lane::check`] does the same for a lane that is at rest, and judges all counts.

mod counts;
mod read;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::units::VolumeId;
use uuid::Uuid;

use crate::chunks::Chunks;
use crate::ids::SegmentId;
use crate::map::{Entry, Tree};

use self::counts::Counted;
use super::background::Want;
use super::core::{Core, SnapshotNumber, VolumeNumber};
use super::walk::Seen;
use super::{Inner, Lane, LaneError};

/// Blocks and pages that are gathered before they are read.
const STRETCH: usize = 4096;

/// How often something that keeps changing is looked at before it is taken for what it seems.
const TRIES: usize = 8;

/// How long to wait before something that changes is looked at again.
const PAUSE: Duration = Duration::from_millis(1);

/// The most damages that are told one by one.
const DAMAGES_MAX: usize = 1000;

/// Something that is not what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The volume; `None` where only snapshots are left of it.
    pub volume: Option<VolumeId>,
    /// Its number in the lane.
    pub number: VolumeNumber,
    /// The earliest snapshot that holds it; `None` where only the volume itself does.
    pub snapshot: Option<SnapshotNumber>,
    /// Whether the volume itself holds it.
    pub in_volume: bool,
    /// The blocks of 4 KiB that cannot be read: one, or all behind a page of the map.
    pub blocks: RangeInclusive<u64>,
    /// Whether it is a page of the map.
    pub is_page: bool,
    /// Where it lies, if anywhere.
    pub place: Option<DamagedPlace>,
    /// It was made again from another replica.
    pub mended: bool,
    /// What is wrong.
    pub what: String,
}

/// Where something damaged lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedPlace {
    /// The device and its slot, where the store has such.
    pub slot: Option<(Uuid, u32)>,
    /// The segment.
    pub segment: SegmentId,
    /// Which of its replicas, from 0.
    pub replica: u8,
    /// Where in it, in bytes.
    pub byte: u32,
}

/// How far a verification is, and what it found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Blocks that were read, each once however many versions and replicas hold it.
    pub blocks: u64,
    /// Pages of maps that were read.
    pub pages: u64,
    /// Bytes that were read, of all replicas.
    pub bytes: u64,
    /// What is damaged, as far as it is told one by one.
    pub damages: Vec<Damage>,
    /// How much more is.
    pub more_damages: u64,
    /// Segments whose counts of what lives in them could be judged.
    pub counted: u64,
    /// Those whose count is wrong: segment, granules counted, and found.
    pub miscounted: Vec<(SegmentId, i64, i64)>,
}

impl Verified {
    /// Whether nothing is wrong, or nothing any more.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damages.iter().all(|damage| damage.mended)
            && self.more_damages == 0
            && self.miscounted.is_empty()
    }
}

/// A volume, as it is or as a snapshot holds it.
#[derive(Clone, Copy)]
struct Version {
    volume: VolumeNumber,
    snapshot: Option<SnapshotNumber>,
}

/// Something that a version refers to.
#[derive(Clone, Copy)]
struct Held {
    entry: Entry,
    first: u64,
    /// The level of the node that it holds; `None` for a block.
    level: Option<u32>,
    /// `false` for a page whose node has changed since.
    saved: bool,
}

/// A verification under way.
struct Pass<'a, E: Env, C: Chunks> {
    inner: &'a Inner<E, C>,
    report: &'a RefCell<Verified>,
    bytes_per_second: u64,
    /// Time that is still to be rested.
    owed: Duration,
    /// Versions that were verified to their end.
    done: BTreeSet<(VolumeNumber, SnapshotNumber)>,
    counted: Counted,
    /// Replicas and bytes in them that were found damaged.
    places: BTreeSet<(SegmentId, u8, u32)>,
    /// Replicas that could not be mended: that would be tried for each block of them.
    unmendable: BTreeSet<(SegmentId, u8)>,
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Verifies what volumes and snapshots hold, while they are used. Takes a small part of the time, and reads
    /// `bytes_per_second` at most; `report` tells at any time how far it is. A future that is dropped leaves nothing behind.
    /// Damage that another replica can mend is mended.
    ///
    /// # Errors
    /// [`LaneError::Closed`], or what the lane failed with; damage is in the report.
    pub async fn verify(&self, bytes_per_second: u64, report: &RefCell<Verified>) -> Result<(), LaneError> {
        let inner = &*self.0;
        let known = inner.known_damages();
        let counted = inner.begin_to_count().await?;
        let mut pass = Pass {
            inner,
            report,
            bytes_per_second: bytes_per_second.max(1),
            owed: Duration::ZERO,
            done: BTreeSet::new(),
            counted,
            places: BTreeSet::new(),
            unmendable: BTreeSet::new(),
        };
        // What is made from now on is left out, or there might be no end.
        let (volumes, newest) = {
            let core = inner.core();
            (core.all_volumes(), core.snapshots.last_key_value().map_or(0, |(number, _)| *number))
        };
        for volume in volumes {
            pass.volume(volume, newest).await?;
        }
        pass.judge_counts();
        inner.forget_damages(&known, &pass.places);
        Ok(())
    }
}

impl Core {
    /// The volumes, those that are only in snapshots as well.
    fn all_volumes(&self) -> BTreeSet<VolumeNumber> {
        let held = self.snapshots.values().flat_map(|snapshot| snapshot.volumes.keys());
        held.chain(self.volumes.keys()).copied().collect()
    }

    /// A version's map, unless it is gone or going.
    fn tree_of(&self, version: Version) -> Option<&Tree> {
        match version.snapshot {
            Some(number) => {
                let snapshot = self.snapshots.get(&number).filter(|snapshot| !snapshot.is_deleted())?;
                Some(&snapshot.volumes.get(&version.volume)?.tree)
            }
            None => Some(&self.volumes.get(&version.volume)?.tree),
        }
    }

    /// The map of the latest version before this one, of those that are `done`.
    fn tree_before(
        &self,
        version: Version,
        done: &BTreeSet<(VolumeNumber, SnapshotNumber)>,
    ) -> Option<&Tree> {
        let Version { volume, snapshot } = version;
        let earlier = done.range((volume, 0)..(volume, snapshot.unwrap_or(SnapshotNumber::MAX))).rev();
        let mut trees = earlier
            .filter_map(|&(volume, snapshot)| self.tree_of(Version { volume, snapshot: Some(snapshot) }));
        trees.next().or_else(|| {
            let origin = match snapshot {
                Some(number) => self.snapshots.get(&number)?.volumes.get(&volume)?.origin,
                None => self.volumes.get(&volume)?.origin,
            };
            let (snapshot, volume) = origin.filter(|(snapshot, of)| done.contains(&(*of, *snapshot)))?;
            self.tree_of(Version { volume, snapshot: Some(snapshot) })
        })
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Verifies a volume in its snapshots up to `newest`, and as it is.
    async fn volume(&mut self, volume: VolumeNumber, newest: SnapshotNumber) -> Result<(), LaneError> {
        let mut last = 0;
        loop {
            let next = {
                let core = self.inner.core();
                let has = |number: &SnapshotNumber| {
                    core.tree_of(Version { volume, snapshot: Some(*number) }).is_some()
                };
                core.snapshots.range(last + 1..newest.max(last) + 1).map(|(number, _)| *number).find(has)
            };
            let Some(number) = next else { break };
            if self.version(Version { volume, snapshot: Some(number) }).await? {
                self.done.insert((volume, number));
            }
            last = number;
        }
        self.version(Version { volume, snapshot: None }).await.map(drop)
    }

    /// Verifies a version. `false` where it went away meanwhile.
    async fn version(&mut self, version: Version) -> Result<bool, LaneError> {
        let (mut from, mut tries, mut alone) = (0, 0, false);
        loop {
            self.inner.check()?;
            let trees = {
                let core = self.inner.core();
                let before = core.tree_before(version, &self.done).filter(|_| !alone).cloned();
                let nothing = || Tree::at_level(core.shape, 0, Entry::EMPTY);
                core.tree_of(version).map(|tree| (tree.clone(), before.unwrap_or_else(nothing)))
            };
            let Some((this, before)) = trees else { return Ok(false) };
            let mut held = Vec::new();
            let see = |seen: Seen<'_>| self.counted.see(seen, from, &mut held);
            let walked = self.inner.walk_from(from, version.volume, &this, &before, 0, see).await;
            // Writers need not keep it any longer.
            drop((this, before));
            let next = match walked {
                Ok(next) => next,
                // It may have been saved anew, or let go of.
                Err(_) if tries < TRIES => {
                    tries += 1;
                    if tries > TRIES / 2 {
                        // The version before may be the damaged one, which was told already. What both hold is met again.
                        alone = true;
                        self.counted.give_up();
                    }
                    self.let_change().await?;
                    continue;
                }
                Err(broken) => {
                    self.counted.give_up();
                    let told = self.places.len();
                    self.verify_held(version, &held).await?;
                    held.clear();
                    if self.places.len() == told {
                        self.tell_unreadable(version, broken.first.max(from)..=broken.end - 1, &broken.error);
                    }
                    Some(broken.end)
                }
            };
            self.verify_held(version, &held).await?;
            self.counted.take(&held);
            match next {
                Some(next) if next < u64::MAX => (from, tries, alone) = (next, 0, false),
                _ => return Ok(true),
            }
        }
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Waits until something that could not be read may be elsewhere, or there.
    async fn let_change(&self) -> Result<(), LaneError> {
        if self.inner.core().volatile_from.is_some() {
            // A checkpoint is writing pages, which cannot be read before its end.
            return self.inner.turn(Want::Checkpoint).await;
        }
        self.inner.env.sleep_until(self.inner.env.now().plus(PAUSE)).await;
        Ok(())
    }
}

impl Counted {
    /// Gathers what is to be read of a stretch that begins at block `from`.
    fn see(&mut self, seen: Seen<'_>, from: u64, held: &mut Vec<Held>) -> ControlFlow<()> {
        match seen {
            // Nodes above were met with the stretches before.
            Seen::Page { first, .. } if first < from => {}
            Seen::Page { level, first, page, saved } => {
                if !saved {
                    self.leave_out(page);
                }
                held.push(Held { entry: page, first, level: Some(level), saved });
            }
            Seen::Leaf { first, this, other } => {
                let differing = (first..).zip(this.iter().zip(other));
                let differing = differing.filter(|(_, (this, other))| this != other && !this.is_empty());
                held.extend(differing.map(|(first, (&entry, _))| Held {
                    entry,
                    first,
                    level: None,
                    saved: true,
                }));
                if held.len() >= STRETCH {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }
}
