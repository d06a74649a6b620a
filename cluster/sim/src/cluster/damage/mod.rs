//! Bit rot, bad sectors, and lost and misdirected writes, within the redundancy.
//!
//! A segment or stripe is damaged only while all its chunks are complete and valid, and only in one of them. The
//! [`Ledger`] keeps the damage until that chunk is gone from its disk. Both facts come from the disks, and not from
//! what the nodes report. Only the recorded length of a map or relocation segment comes from its owner.
//! Call [`prepare_loss`] before destroying a disk or a node.

pub mod scripts;
pub(super) mod survey;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use ashlar_engine::ids::{ChunkId, LaneKey, SegmentKind};
use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, Damage, DiskId};
use ashlar_state::{Group, GroupId};

use super::Scenario;
use super::testbed::{SERVICE_TIMEOUT, Testbed};
use crate::nodes::disks::DiskEvent;
use crate::nodes::machine::Machine;
use crate::nodes::tenant::Tenant;
use survey::{SECTOR_BYTES, Stored, Survey, compare_replicas, redundancy, survey};

/// Coverage marks of every random scenario with several seeds.
pub const MARKS: &[&str] = &[
    "damage: BadSector read and repaired",
    "damage: BitRot read and repaired",
    "damage: LostWrite read and repaired",
    "damage: MisdirectedWrite read and repaired",
    "damage: Log chunk rebuilt",
    "damage: before a power failure",
    "damage: during other faults",
    "damage: in a slot header",
    "damage: in an open chunk",
];

/// Number of faults that are injected while the nemesis runs.
const FAULTS_MAX: usize = 8;
const SCRUB_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    BitRot,
    BadSector,
    LostWrite,
    MisdirectedWrite,
}

const FAULTS: [Fault; 4] = [Fault::BitRot, Fault::BadSector, Fault::LostWrite, Fault::MisdirectedWrite];

/// The damage that has not been repaired.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    entries: RefCell<Vec<Entry>>,
    /// The slots in which one copy of the header has been damaged. Their other copy is never touched.
    headers: RefCell<BTreeSet<(DiskId, u64)>>,
    is_suspended: Cell<bool>,
}

#[derive(Debug)]
struct Entry {
    fault: Fault,
    chunk: Stored,
    /// The affected bytes of the chunk.
    bytes: Range<u64>,
    /// The number of the write that was damaged.
    write: Option<u64>,
    /// The number of further chunks that the segment or stripe can lose.
    spare: u8,
    /// True if a takeover has ended the segment before `bytes`, although the previous owner had sealed the chunk after them.
    is_beyond_end: bool,
}

impl Entry {
    /// Returns the affected bytes of the disk.
    fn on_disk(&self) -> Range<u64> {
        self.chunk.start() + self.bytes.start..self.chunk.start() + self.bytes.end
    }
}

/// Prevents new damage until it is dropped.
#[must_use]
pub(super) struct Suspension<'a>(&'a Ledger);

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        self.0.is_suspended.set(false);
    }
}

/// Selects the chunks that may be damaged.
type Filter<'a> = &'a dyn Fn(&Group, &Stored) -> bool;

/// Injects `fault` into a chunk that passes `filter`. Returns that chunk, unless none can be spared.
fn inject(bed: &Testbed, fault: Fault, filter: Filter<'_>) -> Option<Stored> {
    let survey = review(bed);
    let damage = match fault {
        Fault::BitRot => Damage::BitRot,
        Fault::BadSector => Damage::BadSector,
        Fault::LostWrite | Fault::MisdirectedWrite => Damage::LostWrite,
    };
    let (chunk, offset) = place(bed, &survey, fault, damage, filter)?;
    if fault == Fault::MisdirectedWrite {
        let is_near = |group: &Group, other: &Stored| other.disk == chunk.disk && filter(group, other);
        place(bed, &survey, fault, Damage::StrayWrite(offset), &is_near);
    }
    Some(chunk)
}

/// Damages one chunk, and returns it with the offset on its disk.
fn place(
    bed: &Testbed,
    survey: &Survey,
    fault: Fault,
    damage: Damage,
    filter: Filter<'_>,
) -> Option<(Stored, u64)> {
    let (state, mut entries) = (bed.state()?, bed.damage.entries.borrow_mut());
    let group_of =
        |chunk: &Stored| state.catalog().group_of_lane(GroupId(chunk.id.lane.key.0)).map(|(_, group)| group);
    let mut candidates: Vec<_> = survey.values().flatten().collect();
    candidates.retain(|it| {
        group_of(it).is_some_and(|group| filter(group, it))
            && entries.iter().all(|entry| entry.chunk.key() != it.key())
    });
    loop {
        let chunk = candidates.swap_remove(bed.choose(0..candidates.len())?);
        let Some(redundancy) = redundancy(&state, &survey[&chunk.key()]) else { continue };
        let sector = chunk.start() + bed.env.random_below(chunk.length / SECTOR_BYTES) * SECTOR_BYTES;
        // No checksum covers padding, so nothing would repair it. It is zero before encryption, and starts no sector.
        let (data, bytes) = (chunk.sector(sector), if bed.has_master_keys() { 1 } else { SECTOR_BYTES });
        let Some(byte) = bed.choose((0..bytes).filter(|at| data[*at as usize] != 0)) else { continue };
        let Some(hit) = bed.control.damage(chunk.disk, sector + byte, damage) else { continue };
        let (bytes, write) =
            (hit.start - chunk.start()..hit.end - chunk.start(), bed.control.last_write(chunk.disk, sector));
        tracing::info!("damage: {damage:?} at byte {byte} of a sector in {bytes:?} of {chunk:?}");
        ashlar_sim::sometimes!(bed.env.marks(), chunk.seal.is_none(), "damage: in an open chunk");
        entries.push(Entry {
            fault,
            chunk: chunk.clone(),
            bytes,
            write,
            spare: redundancy - 1,
            is_beyond_end: false,
        });
        return Some((chunk.clone(), sector));
    }
}

/// Damages one of the two copies of a slot header.
fn damage_header(bed: &Testbed) -> Option<()> {
    let chunk = bed.choose(survey(bed).into_values().flatten())?;
    let copies = [chunk.slot, chunk.slot + SECTOR_BYTES];
    if chunk.sector(copies[0]) == chunk.sector(copies[1])
        && bed.damage.headers.borrow_mut().insert((chunk.disk, chunk.slot))
    {
        let damage = bed.choose([
            Damage::BitRot,
            Damage::BadSector,
            Damage::LostWrite,
            Damage::StrayWrite(chunk.start()),
        ])?;
        bed.control.damage(chunk.disk, bed.choose(copies)? + bed.env.random_below(64), damage)?;
        tracing::info!("damage: {damage:?} in a header of {chunk:?}");
        bed.env.marks().hit("damage: in a slot header");
    }
    Some(())
}

/// Surveys the disks, checks that no damage has been copied, and removes what has been repaired from the ledger.
fn review(bed: &Testbed) -> Survey {
    let (survey, marks) = (survey(bed), bed.env.marks());
    let chunks_of = |entry: &Entry| survey.get(&entry.chunk.key()).map_or(&[][..], Vec::as_slice);
    bed.damage.entries.borrow().iter().for_each(|entry| compare_replicas(bed, chunks_of(entry)));
    bed.damage.entries.borrow_mut().retain(|entry| {
        let (Entry { fault, chunk, .. }, chunks, bytes) = (entry, chunks_of(entry), entry.on_disk());
        let in_same_slot = chunks.iter().find(|it| (it.disk, it.slot) == (chunk.disk, chunk.slot));
        // A switch seals the log before its tail, which moves to a new segment. Nothing reads beyond a seal, so
        // nothing repairs damage there. If the takeover had dropped an acknowledged write, the hosts' audit would fail.
        let is_beyond_seal = entry.is_beyond_end
            || in_same_slot.is_some_and(|it| it.seal.is_some() && it.length <= entry.bytes.start);
        if bed.control.last_write(chunk.disk, bytes.start) == entry.write
            && in_same_slot.is_some()
            && !is_beyond_seal
        {
            return true;
        }
        // The next chunk in this slot may have no redundancy.
        let was_read = bed.control.remove_damage(chunk.disk, bytes);
        tracing::info!(was_read, "damage: {chunk:?} is gone");
        if is_beyond_seal {
            marks.hit("damage: left beyond a seal");
        } else if was_read && chunks.iter().any(|it| it.position() == chunk.position() && it.seal.is_some()) {
            marks.hit("damage: read and repaired");
            marks.hit(&format!("damage: {fault:?} read and repaired"));
            marks.hit(&format!("damage: {:?} chunk rebuilt", chunk.id.kind));
        } else {
            marks.hit("damage: discarded with its chunk");
        }
        false
    });
    survey
}

/// Scrubs the lanes with damage that `is_due`, until it is gone.
async fn repair(bed: &Testbed, is_due: fn(&Entry) -> bool) -> Suspension<'_> {
    bed.damage.is_suspended.set(true);
    let (suspension, mut pause) = (Suspension(&bed.damage), Duration::ZERO);
    loop {
        review(bed);
        let lanes: BTreeSet<_> = bed
            .damage
            .entries
            .borrow()
            .iter()
            .filter(|it| is_due(it))
            .map(|it| it.chunk.id.lane.key)
            .collect();
        if lanes.is_empty() {
            return suspension;
        }
        bed.sleep(pause).await;
        pause += SCRUB_INTERVAL;
        for lane in lanes {
            let owner = bed
                .state()
                .and_then(|state| bed.machine_of(state.catalog().group_of_lane(GroupId(lane.0))?.1.owner));
            if let Some(owner) = owner {
                owner.scrub(lane).await;
                note_recorded_ends(bed, &owner, lane).await;
            }
        }
    }
}

/// Finds the damage in `lane` that lies beyond the recorded end of a map or relocation segment. The hosts' audit and the
/// integrity check would fail if the lane needed those bytes.
async fn note_recorded_ends(bed: &Testbed, owner: &Machine, lane: LaneKey) {
    let has_batches =
        |id: &ChunkId| id.lane.key == lane && matches!(id.kind, SegmentKind::Map | SegmentKind::Relocated);
    let chunks: Vec<_> =
        bed.damage.entries.borrow().iter().map(|it| it.chunk.id).filter(has_batches).collect();
    for chunk in chunks {
        let Some(end) = owner.sealed_bytes(chunk).await else { continue };
        for entry in bed.damage.entries.borrow_mut().iter_mut().filter(|it| it.chunk.id == chunk) {
            entry.is_beyond_end = u64::from(end) <= entry.bytes.start;
        }
    }
}

/// Has all damage repaired.
async fn repair_all(bed: &Testbed) -> Suspension<'_> {
    repair(bed, |_| true).await
}

/// Has the damage repaired that `event` need not cope with. A drain must cope with bad sectors.
/// A check must find nothing.
pub(super) async fn prepare_disk_event(bed: &Testbed, event: DiskEvent) -> Suspension<'_> {
    if matches!(event, DiskEvent::Replacement) {
        let suspension = repair(bed, |entry| entry.fault != Fault::BadSector).await;
        // Damage that has been reported keeps the cluster unhealthy until the next scrub.
        if bed.problem().await.is_none() {
            return suspension;
        }
    }
    repair_all(bed).await
}

/// Has the damage repaired that would not survive the loss of one node. The rebuild must cope with the rest.
pub(super) async fn prepare_loss(bed: &Testbed) -> Suspension<'_> {
    let suspension = repair(bed, |entry| entry.spare == 0).await;
    for entry in bed.damage.entries.borrow_mut().iter_mut() {
        entry.spare -= 1;
        bed.env.marks().hit("damage: present at a loss");
    }
    suspension
}

/// Checks that scrubbing repairs all damage in a cluster without other faults.
async fn await_repair(bed: &Testbed) {
    if within(&bed.env, 2 * SERVICE_TIMEOUT, repair_all(bed)).await.is_none() {
        let (status, survey) = (bed.problem().await, survey(bed));
        let chunks: Vec<_> =
            bed.damage.entries.borrow().iter().map(|it| survey.get(&it.chunk.key())).collect();
        bed.fail::<()>(
            "repair",
            format!("scrubbing leaves {:?}; chunks: {chunks:?}; status: {status:?}", bed.damage),
        )
        .await;
    }
    bed.await_health().await;
}

/// Injects each kind of fault in turn, until `is_over` is set.
pub(super) async fn inject_at_random(bed: &Testbed, is_over: &Cell<bool>) {
    // The nemesis can leave a takeover with one replica, in which damage at the end of the log passes for a torn write.
    let filter = |_: &Group, chunk: &Stored| chunk.seal.is_some();
    for fault in FAULTS.into_iter().cycle().skip(bed.env.random_below(4) as usize).take(FAULTS_MAX) {
        loop {
            bed.sleep_below(Duration::from_secs(3)).await;
            if is_over.get() {
                return;
            }
            if !bed.damage.is_suspended.get() && inject(bed, fault, &filter).is_some() {
                break;
            }
        }
        bed.env.marks().hit("damage: during other faults");
        damage_header(bed);
    }
}

impl Scenario<'_> {
    /// Has the remaining damage repaired. Then injects each kind of fault again, now also into the end of the log and
    /// the checkpoints, where a takeover, the hosts and scrubbing encounter it.
    pub(super) async fn audit_damage(&self) {
        let bed = self.bed;
        await_repair(bed).await;
        bed.in_time("writing before the damage", join_all(self.tenants.iter().map(Tenant::probe))).await;
        let mut last = None;
        for fault in FAULTS {
            // Checkpoints are replaced without being read.
            inject(bed, fault, &|_, chunk| chunk.seal.is_some() && chunk.id.kind != SegmentKind::Checkpoint);
            last = inject(bed, fault, &|group, chunk| chunk.seal.is_none() && group.policy.min_replicas > 1)
                .or(last);
        }
        damage_header(bed);
        let owner = last.and_then(|chunk| {
            bed.machine_of(bed.state()?.catalog().group_of_lane(GroupId(chunk.id.lane.key.0))?.1.owner)
        });
        if let Some(owner) = owner.filter(|_| self.plan.agenda.is_tour || bed.env.random_below(2) == 0) {
            bed.env.marks().hit("damage: before a power failure");
            let _disruption = bed.disrupt();
            owner.crash(Crash::Power);
            owner.start();
        }
        bed.in_time("reading damaged data", join_all(self.tenants.iter().map(Tenant::audit))).await;
        await_repair(bed).await;
        survey(bed).values().for_each(|chunks| compare_replicas(bed, chunks));
    }
}
