//! Imports random changes into each kind of group, and checks that the exported differences between any two snapshots
//! turn the one into the other.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_api::ExtentView;
use ashlar_control::service::{ControlHandle, Scope};
use ashlar_engine::dedup::DedupConfig;
use ashlar_env::Rng;
use ashlar_sim::{Failure, Prng, Profile, Report};
use ashlar_state::{
    Action, ApiErrorKind, Compression, DedupRole, ErasureCode, FailureDomain, Name, NewVolume, SnapshotName,
    SnapshotVolumeName, VolumeId, VolumeName,
};
use futures_lite::future::zip;

use super::{Importer, ensure, extent, on_any_node, perform};
use crate::cluster::testbed::{Testbed, simulate};
use crate::nodes::Planted;
use crate::nodes::plan::NodePlan;

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "transfer: deduplicated",
    "transfer: empty page",
    "transfer: moved",
    "transfer: resized",
    "transfer: restored",
];

const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
/// Changes stay this close to a few offsets, in bytes, so that they overlap.
const SPREAD_BYTES: u64 = 64 << 10;
const ROUNDS: u64 = 6;

/// The contents of a volume.
#[derive(Clone, Default, PartialEq, Eq)]
struct Image {
    size_bytes: u64,
    /// The sectors that are not zero, by offset.
    sectors: BTreeMap<u64, Vec<u8>>,
}

impl Image {
    fn resize(&mut self, size_bytes: u64) {
        self.size_bytes = size_bytes;
        self.sectors.retain(|offset, _| *offset < size_bytes);
    }

    fn write(&mut self, extents: &[ExtentView], data: &[u8]) {
        let offsets = extents.iter().flat_map(|it| {
            (it.offset_bytes..it.offset_bytes + it.length_bytes).step_by(SECTOR_BYTES as usize)
        });
        for (offset, sector) in offsets.zip(data.chunks(SECTOR_BYTES as usize)) {
            if *sector == [0; SECTOR_BYTES as usize] {
                self.sectors.remove(&offset);
            } else {
                self.sectors.insert(offset, sector.to_vec());
            }
        }
    }
}

/// A snapshot and its expected contents.
#[derive(Clone)]
struct Version {
    name: SnapshotName,
    id: u64,
    image: Image,
}

/// Runs one seed, which selects the kind of group.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(seed: u64) -> Result<Report, Failure> {
    let rng = &mut Prng::split(seed, "plan", 0);
    let is_cluster = !seed.is_multiple_of(4);
    let mut node = NodePlan::without_groups(rng, 2);
    node.lanes.dedup = DedupConfig {
        index_bytes: 1 << 20,
        interval: Duration::from_millis(300),
        shares_unique_blocks: true,
    };
    let nodes = vec![node; if is_cluster { 3 } else { 1 }];
    simulate("exports_equal", seed, &Profile::fault_free(), nodes, Planted::default(), async move |bed| {
        bed.form().await;
        let request = |name: &str| {
            let bits = u128::from(bed.env.random_u64()) << 64 | u128::from(bed.env.random_u64());
            let id = VolumeId(uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid());
            NewVolume::thin(id, VolumeName::parse(name).expect("a valid name"))
        };
        let first = |name: &str| NewVolume {
            size_bytes: Some(6 * MIB),
            lanes: Some(1 + bed.env.random_below(2) as u8),
            failure_domain: is_cluster.then_some(FailureDomain::Node),
            compression: bed.choose(Compression::ALL),
            erasure_code: (seed % 4 == 2).then(|| ErasureCode::parse("2+1").expect("a valid code")),
            dedup: (seed % 4 == 3).then(|| DedupRole::Participant(Name::parse("all").expect("a valid name"))),
            ..request(name)
        };
        let importer = Importer::begin(&bed, "g").await;
        importer.change(Action::CreateVolume(first("g/other"))).await;
        let (name, id) = importer.snapshot("without").await;
        let new = NewVolume {
            size_bytes: Some(6 * MIB),
            block_size_bytes: Some(if seed.is_multiple_of(3) { 4096 } else { 512 }),
            read_only: seed.is_multiple_of(5),
            ..request("g/v1")
        };
        importer.change(Action::CreateVolume(new)).await;
        let mut model = Model { importer, live: Image { size_bytes: 6 * MIB, ..Image::default() } };
        let origin = model.exercise().await;
        model.check(Some(&Version { name, id, image: Image::default() }), &origin).await;

        let from = SnapshotVolumeName::parse(&format!("{}/v1", origin.name)).expect("a valid name");
        let new = first("c/v1");
        let cloned = bed.machines[0].call(async move |control| control.clone_volume(from, new, None).await);
        cloned.await.expect("the node stays up").expect("an importing group can be cloned");
        let mut model = Model { importer: Importer::begin(&bed, "c").await, live: origin.image };
        let last = model.exercise().await;
        model.read_during_deletion(&last).await;
    })
}

struct Model<'a> {
    importer: Importer<'a>,
    live: Image,
}

impl Model<'_> {
    /// Takes and checks snapshots between random changes. Returns the last one.
    async fn exercise(&mut self) -> Version {
        let (bed, mut versions) = (self.importer.bed, Vec::<Version>::new());
        for round in 0..ROUNDS {
            self.disturb(&versions).await;
            self.write().await;
            let (name, id) = self.importer.snapshot(&format!("s{round}")).await;
            let version = Version { name, id, image: self.live.clone() };
            // The snapshot is read while its blocks are overwritten.
            let (extents, data, zeros) = self.random_write();
            let written =
                zip(self.importer.write(extents, data, zeros), self.check(bed.choose(&versions), &version));
            written.await.0.expect("the session is current");
            versions.push(version);
        }
        optimize(bed, &self.importer.group).await;
        for to in &versions {
            self.check(bed.choose(&versions), to).await;
        }
        let last = versions.pop().expect("there was a round");
        self.check(None, &last).await;
        last
    }

    async fn disturb(&mut self, versions: &[Version]) {
        let (importer, bed) = (&self.importer, self.importer.bed);
        let (volume, group) = (importer.volume(), bed.group(&importer.group).expect("the group exists"));
        match bed.env.random_below(5) {
            0 | 1 => {
                // The larger size adds a level to the map. Shrinking a clone that far would write all of its leaves.
                let mib = match volume.parent {
                    Some(_) => self.live.size_bytes / MIB,
                    None => [6, 1030][bed.env.random_below(2) as usize],
                };
                let size_bytes = mib * MIB + self.random_bytes(SPREAD_BYTES);
                importer
                    .change(Action::ResizeVolume { volume: volume.name, size_bytes, allow_shrink: true })
                    .await;
                self.live.resize(size_bytes);
                bed.env.marks().hit("transfer: resized");
            }
            2 | 3 => {
                let Some(version) = bed.choose(versions) else { return };
                importer
                    .change(Action::RestoreSnapshot {
                        snapshot: version.name.clone(),
                        volume: None,
                        force: false,
                    })
                    .await;
                self.live = version.image.clone();
                bed.env.marks().hit("transfer: restored");
            }
            _ => {
                let Some(to) = bed.choose(group.replica_nodes().filter(|it| *it != group.owner)) else {
                    return;
                };
                bed.await_health().await;
                perform(bed, Action::MoveGroup { group: importer.group.clone(), to }).await;
                bed.env.marks().hit("transfer: moved");
            }
        }
    }

    /// Returns a multiple of the block size below `bound_bytes`.
    fn random_bytes(&self, bound_bytes: u64) -> u64 {
        let block_bytes = u64::from(self.importer.volume().block_size_bytes);
        self.importer.bed.env.random_below(bound_bytes / block_bytes) * block_bytes
    }

    /// Returns the arguments of a write around the stripe boundaries and the end, and applies it to the model.
    fn random_write(&mut self) -> (Vec<ExtentView>, Vec<u8>, Vec<ExtentView>) {
        let (bed, size_bytes) = (self.importer.bed, self.live.size_bytes);
        let (mut extents, mut data, mut zeros) = (Vec::new(), Vec::new(), Vec::new());
        for middle in [SPREAD_BYTES, 2 * MIB, 4 * MIB, size_bytes] {
            let start = middle - self.random_bytes(SPREAD_BYTES);
            let range = extent(start, self.random_bytes(SPREAD_BYTES).min(size_bytes - start));
            if bed.env.random_below(3) == 0 {
                self.live.write(&[range], &vec![0; range.length_bytes as usize]);
                zeros.push(range);
            } else {
                for _ in 0..range.length_bytes / SECTOR_BYTES {
                    data.append(&mut bed.env.random_u64().to_le_bytes().repeat(SECTOR_BYTES as usize / 8));
                }
                extents.push(range);
            }
        }
        self.live.write(&extents, &data);
        (extents, data, zeros)
    }

    async fn write(&mut self) {
        let (extents, data, zeros) = self.random_write();
        self.importer.write(extents, data, zeros).await.expect("the session is current");
    }

    async fn check(&self, from: Option<&Version>, to: &Version) {
        let (bed, group, volume) = (self.importer.bed, self.importer.id(), self.importer.volume().id);
        let mut copy = from.map(|from| from.image.clone()).unwrap_or_default();
        copy.resize(to.image.size_bytes);
        let (from, id, mut next) = (from.map(|from| from.id), to.id, Some(0));
        while let Some(offset_bytes) = next {
            let extents_max = 1 + bed.env.random_below(4) as usize;
            let page = on_any_node(bed, async move |control: ControlHandle| {
                control.snapshot_changes(group, volume, from, id, offset_bytes, extents_max).await
            });
            let page = page.await.expect("the snapshots exist");
            next = page.next_offset_bytes;
            let is_valid = page.extents.len() <= if from == Some(id) { 0 } else { extents_max }
                && next.is_none_or(|next| next > offset_bytes)
                && page.extents.iter().all(|it| it.length_bytes <= 3 * SPREAD_BYTES);
            ensure(bed, is_valid, format!("from {from:?} to {id} at {offset_bytes}: {page:?}")).await;
            ashlar_sim::sometimes!(
                bed.env.marks(),
                page.extents.is_empty() && next.is_some(),
                "transfer: empty page"
            );
            let data = self.importer.read(id, page.extents.clone()).await.expect("the extents are valid");
            copy.write(&page.extents, &data);
        }
        // This range also has holes, and may start inside a 4 KiB block.
        let range = extent(2 * MIB - self.random_bytes(SPREAD_BYTES), 2 * SPREAD_BYTES);
        ensure(bed, copy == to.image, format!("the changes from {from:?} do not give {}", to.name)).await;
        copy.write(&[range], &self.importer.read(id, vec![range]).await.expect("the extent is valid"));
        ensure(bed, copy == to.image, format!("{} has other data at {range:?}", to.name)).await;
    }

    /// A read must return the snapshot's data, or report that it is gone.
    async fn read_during_deletion(&self, version: &Version) {
        let (bed, range) = (self.importer.bed, extent(3 * MIB / 2, MIB));
        let reads = async {
            let mut copy = version.image.clone();
            loop {
                match self.importer.read(version.id, vec![range]).await {
                    Ok(data) => copy.write(&[range], &data),
                    Err(reason) => {
                        return ensure(bed, reason.kind == ApiErrorKind::NotFound, reason.cause).await;
                    }
                }
                ensure(bed, copy == version.image, "a snapshot has changed during its deletion").await;
            }
        };
        zip(reads, self.importer.change(Action::DeleteSnapshot { snapshot: version.name.clone() })).await;
    }
}

/// Has the group compacted, encoded and deduplicated.
async fn optimize(bed: &Testbed, group: &Name) {
    bed.in_time("optimizing", crate::cluster::dedup::optimize(bed, group)).await;
    let live = bed.machines[0].call(async |control| control.live(&control.state(), Scope::All).await);
    let groups = live.await.expect("the node stays up").storage.groups;
    let has_shared = groups.values().any(|space| space.deduplicated_bytes > Some(0));
    ashlar_sim::sometimes!(bed.env.marks(), has_shared, "transfer: deduplicated");
}
