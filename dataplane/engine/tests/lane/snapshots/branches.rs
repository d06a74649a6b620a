//! Restores of any snapshot, retained snapshots, inherited blocks and flattening.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::{LaneError, Parent, ParentReply, RestorePoint, VolumeNumber};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, Durability};
use ashlar_env::timeout::within;
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Buf, Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::helpers::{filled, id, pool, read, run, write};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};
use crate::workload::random::{self, Operations, RunOptions, Stats};

/// The size of the parent, which ends inside a block.
const BYTES: usize = 37 * 4096 + 1536;

/// A parent that has data in 5 of every 8 blocks, and answers slowly and in pieces.
struct Template {
    env: SimEnv,
    bytes: Vec<u8>,
    is_reachable: Cell<bool>,
}

impl Template {
    fn new(env: SimEnv) -> Rc<Self> {
        let byte = |at: usize| if Self::has_data(at as u64 / 4096) { 1 + (at / 512 % 251) as u8 } else { 0 };
        Rc::new(Self { env, bytes: (0..BYTES).map(byte).collect(), is_reachable: Cell::new(true) })
    }

    fn has_data(block: u64) -> bool {
        block % 8 < 5
    }

    fn reply<T: 'static>(&self, value: T) -> ParentReply<T> {
        let (env, is_reachable) = (self.env.clone(), self.is_reachable.get());
        Box::pin(async move {
            env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(500)))).await;
            is_reachable.then_some(value).ok_or(DiskError::Gone)
        })
    }
}

impl Parent for Template {
    fn read(&self, range: ByteRange) -> ParentReply<Buf> {
        let len = (1 + self.env.random_below(2 * range.len / 512)).min(range.len / 512) * 512;
        let byte = |at: u64| self.bytes.get(at as usize).copied().unwrap_or(0);
        self.reply(Buf::from_heap((range.start..range.start + len).map(byte).collect()))
    }

    fn allocation(&self, range: ByteRange) -> ParentReply<Vec<DiskExtent>> {
        let extent = |block: u64| {
            let (start, end) = (range.start.max(block * 4096), range.end().min((block + 1) * 4096));
            DiskExtent { range: ByteRange { start, len: end - start }, allocated: Self::has_data(block) }
        };
        let blocks = range.start / 4096..range.end().div_ceil(4096);
        self.reply(blocks.take(1 + self.env.random_below(9) as usize).map(extent).collect())
    }
}

type Contents = BTreeMap<VolumeNumber, Vec<u8>>;

/// A lane, and the exact contents of all its versions.
struct Model {
    world: World,
    env: SimEnv,
    lane: SimLane,
    template: Rc<Template>,
    volumes: Contents,
    snapshots: BTreeMap<SnapshotNumber, Contents>,
    last_id: u128,
}

impl Model {
    fn pick<K: Copy, V>(&self, among: &BTreeMap<K, V>) -> Option<K> {
        among.keys().nth(self.env.random_below(among.len().max(1) as u64) as usize).copied()
    }

    fn id_of(&self, volume: VolumeNumber) -> VolumeId {
        self.lane.report().volumes.iter().find(|it| it.number == volume).unwrap().id
    }

    fn range_in(&self, volume: VolumeNumber, sectors_max: u64) -> ByteRange {
        let sectors = self.volumes[&volume].len() as u64 / 512;
        let first = self.env.random_below(sectors);
        ByteRange {
            start: first * 512,
            len: (1 + self.env.random_below(sectors_max.min(sectors - first))) * 512,
        }
    }

    fn bytes_mut(&mut self, volume: VolumeNumber, range: ByteRange) -> &mut [u8] {
        &mut self.volumes.get_mut(&volume).unwrap()[range.start as usize..range.end() as usize]
    }

    async fn write(&mut self, volume: VolumeNumber) {
        let (range, with) = (self.range_in(volume, 48), self.env.random_below(256) as u8);
        write(&self.lane, volume, range.start, range.len as usize, with).await;
        self.bytes_mut(volume, range).copy_from_slice(&filled(range.len as usize, with));
    }

    async fn clone_of(&mut self, number: SnapshotNumber, of: VolumeNumber) -> VolumeNumber {
        self.last_id += 1;
        let clone = self.lane.clone_volume(id(self.last_id), number, of).await.unwrap();
        self.lane.set_parent(clone, self.template.clone());
        clone
    }

    async fn restart(&mut self) {
        self.world.restart(Crash::Power);
        self.lane = self.world.open().await.unwrap().0;
        self.template = Template::new(self.world.env());
        self.volumes.keys().for_each(|volume| self.lane.set_parent(*volume, self.template.clone()));
    }

    async fn step(&mut self) {
        let (lane, volume) = (self.lane.clone(), self.pick(&self.volumes).unwrap());
        match (self.env.random_below(24), self.pick(&self.snapshots)) {
            (0..3, _) if self.snapshots.len() < 5 => {
                self.snapshots.insert(lane.snapshot().await.unwrap(), self.volumes.clone());
            }
            (3..5, Some(number)) => {
                lane.retire_snapshot(number).await.unwrap();
                self.snapshots.remove(&number);
            }
            (16..18, Some(snapshot)) => {
                let point = RestorePoint { snapshot, volume: Some(self.id_of(volume)) };
                match self.snapshots[&snapshot].get(&volume) {
                    Some(bytes) => {
                        lane.restore(point).await.unwrap();
                        self.volumes.insert(volume, bytes.clone());
                    }
                    None => assert_eq!(lane.restore(point).await, Err(LaneError::NoVolume)),
                }
            }
            (5..8, Some(number)) => {
                lane.restore(number).await.unwrap();
                for (volume, bytes) in &self.snapshots[&number] {
                    self.volumes.entry(*volume).and_modify(|current| current.clone_from(bytes));
                }
            }
            (8 | 18, Some(number)) if self.volumes.len() < 4 => {
                let Some(of) = self.pick(&self.snapshots[&number]) else { return };
                let clone = self.clone_of(number, of).await;
                self.volumes.insert(clone, self.snapshots[&number][&of].clone());
            }
            (9, _) if self.volumes.len() > 1 => {
                lane.delete_volume(volume).await.unwrap();
                self.volumes.remove(&volume);
                self.snapshots.values_mut().for_each(|contents| drop(contents.remove(&volume)));
            }
            (10, _) => {
                let range = self.range_in(volume, 400);
                lane.disk(volume, 512).discard(range).await.unwrap();
                self.bytes_mut(volume, range).fill(0);
            }
            (11, _) => {
                let size = BYTES / 2 / 512 * 512 + self.env.random_below(300) as usize * 512;
                lane.resize_volume(volume, size as u64).await.unwrap();
                self.volumes.get_mut(&volume).unwrap().resize(size, 0);
            }
            (12, _) => {
                let (from, at) = (ByteRange { start: 0, len: 32 << 10 }, 36 << 10);
                lane.copy(volume, &[from], volume, at).await.unwrap();
                self.volumes.get_mut(&volume).unwrap().copy_within(..32 << 10, at as usize);
            }
            (13 | 19, _) => {
                // Later steps, including restores and crashes, race with it.
                self.world.control.spawn_on(self.world.node, 0, move |env| async move {
                    let flatten = async {
                        if env.random_below(4) == 0 {
                            lane.flatten(volume).await?;
                            return lane.detach(volume).await.map(drop);
                        }
                        let time = Duration::from_micros(env.random_below(20_000));
                        within(&env, time, lane.flatten(volume)).await.transpose()?;
                        lane.reshare(volume, true).await
                    };
                    let flattened = flatten.await;
                    // A deletion also takes the parent from a read in flight.
                    let is_deleted = lane.report().volumes.iter().all(|it| it.number != volume);
                    assert!(flattened.is_ok() || is_deleted, "{flattened:?}");
                });
            }
            (14, _) => self.restart().await,
            (15, Some(number)) => self.compare_snapshot(number).await,
            _ => self.write(volume).await,
        }
    }

    /// Checks the data of `volume`, and that it has none where it is reported as unallocated.
    async fn compare(&self, volume: VolumeNumber, expected: &[u8]) {
        assert!(read(&self.lane, volume, 0, expected.len()).await == expected, "volume {volume} differs");
        let mut at = 0;
        while at < expected.len() as u64 {
            let rest = ByteRange { start: at, len: expected.len() as u64 - at };
            for DiskExtent { range, allocated } in self.lane.disk(volume, 512).allocation(rest).await.unwrap()
            {
                let bytes = &expected[range.start as usize..range.end() as usize];
                assert!(range.start == at && (allocated || bytes.iter().all(|byte| *byte == 0)), "{range:?}");
                at = range.end();
            }
        }
    }

    async fn compare_snapshot(&mut self, number: SnapshotNumber) {
        for (of, expected) in self.snapshots[&number].clone() {
            let clone = self.clone_of(number, of).await;
            self.compare(clone, &expected).await;
            self.lane.delete_volume(clone).await.unwrap();
            let current = &self.volumes[&of];
            let (changed, _) = self.lane.diff(of, number, None, 0, usize::MAX).await.unwrap();
            for (block, (old, new)) in
                (0..).zip(expected.as_chunks::<4096>().0.iter().zip(current.as_chunks::<4096>().0))
            {
                let is_listed = changed.iter().any(|(first, count)| (*first..first + count).contains(&block));
                assert!(old == new || is_listed, "the diff lacks block {block} of volume {of}");
            }
        }
    }

    /// Compares all versions, then deletes the snapshots and flattens the volumes, which must leave nothing else.
    async fn finish(mut self) {
        // This ends the tasks that flatten and reshare.
        self.restart().await;
        self.check().await;
        for volume in self.volumes.keys() {
            self.lane.flatten(*volume).await.unwrap();
            assert_eq!(self.lane.detach(*volume).await, Ok(true));
        }
        self.check().await;
        while let Some(number) = self.pick(&self.snapshots) {
            self.compare_snapshot(number).await;
            self.lane.retire_snapshot(number).await.unwrap();
            self.snapshots.remove(&number);
            self.check().await;
        }
        assert_eq!(self.lane.report().snapshots, []);
        self.template.is_reachable.set(false);
        for (volume, expected) in &self.volumes {
            assert_eq!(self.lane.is_independent(*volume).await, Ok(true));
            self.compare(*volume, expected).await;
        }
    }

    async fn check(&self) {
        let report = self.lane.check().await.unwrap();
        assert!(report.is_valid(), "{report:?}");
        assert_eq!(self.lane.maps().await.unwrap().miscounted, []);
    }
}

#[test]
fn every_version_retains_its_contents_on_any_branch() {
    for seed in seeds(0..12) {
        let sim = reproducible(Sim::new(seed, Profile::fault_free()));
        let control = sim.control();
        let mut world = World::new(&control, tiny(seed), DiskGeometry::of_bytes(12 << 20));
        world.config.free_share_min = [64, 256][seed as usize / 2 % 2];
        control.goal_on(control.node("chaos", 1), 0, |env| async move {
            let (lane, template) = (world.create(&world.format().await).await, Template::new(world.env()));
            let volume = lane.create_inherited(id(1), BYTES as u64, id(99)).await.unwrap();
            lane.set_parent(volume, template.clone());
            let volumes = Contents::from([(volume, template.bytes.clone())]);
            let mut model =
                Model { world, env, lane, template, volumes, snapshots: BTreeMap::new(), last_id: 1 };
            for _ in 0..150 {
                model.step().await;
                let volume = model.pick(&model.volumes).unwrap();
                model.compare(volume, &model.volumes[&volume]).await;
            }
            model.finish().await;
        });
        sim.run().unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
fn branches_survive_concurrent_writes_and_crashes() {
    let (mut stats, seeds) = (Stats::default(), seeds(0..16));
    for seed in seeds.clone() {
        let options = RunOptions { verifies: seed % 2 == 0, ..Operations::Branches.into() };
        random::run(seed, options, |_| {}, &mut stats).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.count() >= 16 {
        assert_eq!(
            stats.marks.missing(&[
                "a clone was flattened",
                "a flattening was undone",
                "volumes were restored",
                "one volume was restored"
            ]),
            [""; 0]
        );
    }
}

#[test]
fn a_huge_clone_takes_a_few_map_nodes() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_inherited(id(1), (1 << 50) + 4096, id(99)).await.unwrap();
        lane.set_parent(volume, Template::new(world.env()));
        write(&lane, volume, 1 << 49, 4096, 7).await;
        assert!(lane.check().await.unwrap().is_valid());
        assert!(lane.map_memory().inner < 50 && lane.report().live_bytes < 16 << 10);
        assert_eq!(lane.is_independent(volume).await, Ok(false));
    });
}

#[test]
fn inherited_blocks_fail_without_their_parent_and_others_do_not() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_inherited(id(1), BYTES as u64, id(99)).await.unwrap();
        let disk = lane.disk(volume, 512);
        write(&lane, volume, 0, 4096, 7).await;
        disk.discard(ByteRange { start: 4096, len: 4096 }).await.unwrap();
        assert!(read(&lane, volume, 0, 8192).await == [&filled(4096, 7)[..], &[0; 4096]].concat());
        assert_eq!(disk.read(8192, pool().try_alloc(4096).unwrap()).await.err(), Some(DiskError::Gone));
        assert_eq!(disk.write(8192, filled(512, 1), Durability::Fua).await, Err(DiskError::Gone));
        assert!(lane.flatten(volume).await.is_err());
    });
}

/// A parent that never answers.
struct Silent;

impl Parent for Silent {
    fn read(&self, _: ByteRange) -> ParentReply<Buf> {
        Box::pin(std::future::pending())
    }

    fn allocation(&self, _: ByteRange) -> ParentReply<Vec<DiskExtent>> {
        Box::pin(std::future::pending())
    }
}

#[test]
fn writes_that_wait_for_the_parent_delay_no_others() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_inherited(id(1), BYTES as u64, id(99)).await.unwrap();
        lane.set_parent(volume, Rc::new(Silent));
        let (disk, env, second) = (lane.disk(volume, 512), world.env(), Duration::from_secs(1));
        let source = [ByteRange { start: 8192, len: 4096 }];
        let mut partial = pin!(disk.write(512, filled(512, 1), Durability::Fua));
        let mut zeroes = pin!(disk.write_zeroes(ByteRange { start: 4096, len: 512 }, true, Durability::Fua));
        let mut copy = pin!(lane.copy(volume, &source, volume, 3 * 4096));
        assert_eq!(within(&env, second, &mut partial).await, None);
        assert_eq!(within(&env, second, &mut zeroes).await, None);
        assert_eq!(within(&env, second, &mut copy).await, None);
        within(&env, second, lane.snapshot()).await.expect("the snapshot does not wait").unwrap();
        within(&env, second, write(&lane, volume, 4 * 4096, 4096, 7)).await.expect("the write does not wait");
    });
}

#[test]
fn a_base_holds_its_snapshot_and_is_in_no_later_one() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4096).await.unwrap();
        write(&lane, volume, 0, 4096, 1).await;
        let first = lane.snapshot().await.unwrap();
        let base = lane.create_base(id(2), first, volume).await.unwrap();
        write(&lane, volume, 0, 4096, 2).await;
        lane.retire_snapshot(first).await.unwrap();
        lane.close().await.unwrap();
        let lane = world.open().await.unwrap().0;
        let second = lane.snapshot().await.unwrap();
        assert!(lane.check().await.unwrap().is_valid());
        assert!(read(&lane, base, 0, 4096).await == filled(4096, 1)[..]);
        lane.delete_volume(base).await.unwrap();
        assert!(lane.check().await.unwrap().is_valid());
        assert_eq!(lane.snapshot_numbers().0, [second]);
    });
}

#[test]
fn a_snapshot_from_before_the_flatten_still_depends_on_the_parent() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_inherited(id(1), BYTES as u64, id(99)).await.unwrap();
        lane.set_parent(volume, Template::new(world.env()));
        let before = lane.snapshot().await.unwrap();
        lane.flatten(volume).await.unwrap();
        lane.snapshot().await.unwrap();
        assert_eq!(lane.is_independent(volume).await, Ok(false));
        lane.retire_snapshot(before).await.unwrap();
        lane.check().await.unwrap();
        assert_eq!(lane.is_independent(volume).await, Ok(true));
        assert_eq!(lane.report().volumes[0].mapped_bytes, 25 * 4096, "the parent's holes take no space");
    });
}

#[test]
fn a_flattened_clone_of_a_shrunk_volume_shares_no_block_beyond_its_end() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        // The old and the new end are inside adjacent blocks.
        let volume = lane.create_volume(id(1), 4096 + 1536).await.unwrap();
        write(&lane, volume, 0, 4096 + 1536, 7).await;
        lane.resize_volume(volume, 1024).await.unwrap();
        let origin = lane.snapshot().await.unwrap();
        let clone = lane.clone_volume(id(2), origin, volume).await.unwrap();
        lane.flatten(clone).await.unwrap();
        assert_eq!(lane.detach(clone).await, Ok(true));
        lane.delete_volume(volume).await.unwrap();
        lane.retire_snapshot(origin).await.unwrap();
        let report = lane.check().await.unwrap();
        assert!(report.is_valid() && report.blocks == 1, "{report:?}");
        lane.resize_volume(clone, 8192).await.unwrap();
        assert!(read(&lane, clone, 0, 8192).await == [&filled(1024, 7)[..], &[0; 7168]].concat());
    });
}

#[test]
fn resharing_frees_the_copies_and_retains_writes_discards_and_snapshots() {
    for has_origin in [false, true] {
        run(move |world| async move {
            let lane = world.create(&world.format().await).await;
            let template = Template::new(world.env());
            let mut clone = lane.create_inherited(id(1), BYTES as u64, id(99)).await.unwrap();
            lane.set_parent(clone, template.clone());
            if has_origin {
                lane.flatten(clone).await.unwrap();
                clone = lane.clone_volume(id(2), lane.snapshot().await.unwrap(), clone).await.unwrap();
            }
            let stored_blocks = async || {
                let report = lane.check().await.unwrap();
                assert!(report.is_valid(), "{report:?}");
                report.blocks
            };
            let before = stored_blocks().await;
            lane.flatten(clone).await.unwrap();
            let snapshot = lane.snapshot().await.unwrap();
            write(&lane, clone, 512, 512, 7).await;
            lane.disk(clone, 512).discard(ByteRange { start: 8192, len: 4096 }).await.unwrap();
            let expected = read(&lane, clone, 0, BYTES).await;

            lane.reshare(clone, !has_origin).await.unwrap();
            assert_eq!(lane.detach(clone).await, Ok(false));
            assert_eq!(stored_blocks().await, before + 25 + 1, "the snapshot has the copies");
            let all = [ByteRange { start: 0, len: BYTES as u64 }];
            assert!(lane.read_snapshot(clone, snapshot, &all).await.unwrap() == template.bytes);
            lane.retire_snapshot(snapshot).await.unwrap();
            assert_eq!(stored_blocks().await, before + 1);
            assert!(read(&lane, clone, 0, BYTES).await == expected);
        });
    }
}

/// Returns the live data after all reclamation, in units of 64 KiB. The maps take less than one.
async fn live_units(lane: &SimLane) -> u64 {
    let report = lane.check().await.unwrap();
    assert!(report.is_valid(), "{report:?}");
    report.blocks / 16
}

#[test]
fn a_deleted_volume_leaves_its_snapshots_except_for_the_origin_of_a_clone() {
    const UNIT: usize = 64 << 10;
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let deleted = lane.create_volume(id(1), UNIT as u64).await.unwrap();
        let other = lane.create_volume(id(2), UNIT as u64).await.unwrap();
        write(&lane, other, 0, UNIT, 9).await;
        let mut snapshots = Vec::new();
        for with in 1..=3 {
            write(&lane, deleted, 0, UNIT, with).await;
            snapshots.push(lane.snapshot().await.unwrap());
        }
        let base = lane.create_base(id(3), snapshots[1], deleted).await.unwrap();
        assert_eq!(live_units(&lane).await, 4);

        lane.delete_volume(deleted).await.unwrap();
        assert_eq!(lane.clone_volume(id(4), snapshots[1], deleted).await, Err(LaneError::NoVolume));
        assert_eq!(live_units(&lane).await, 2);
        assert!(read(&lane, base, 0, UNIT).await == filled(UNIT, 2)[..]);
        lane.delete_volume(base).await.unwrap();
        assert_eq!(live_units(&lane).await, 1);
        assert!(lane.report().live_bytes < 2 * UNIT as u64);
        let changes = lane.snapshot_changes(other, Some(snapshots[0]), snapshots[2], 0, 9).await;
        assert_eq!(changes, Ok((Vec::new(), None)));
    });
}

#[test]
fn a_deleted_volume_retains_the_branch_point_between_the_origins_of_its_clones() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4096).await.unwrap();
        write(&lane, volume, 0, 4096, 1).await;
        let fork = lane.snapshot().await.unwrap();
        write(&lane, volume, 0, 4096, 2).await;
        let abandoned = lane.snapshot().await.unwrap();
        lane.restore(RestorePoint { snapshot: fork, volume: Some(id(1)) }).await.unwrap();
        let restored = lane.snapshot().await.unwrap();
        let first = lane.create_base(id(2), abandoned, volume).await.unwrap();
        let second = lane.create_base(id(3), restored, volume).await.unwrap();
        lane.delete_volume(volume).await.unwrap();
        for (base, blocks) in [(first, 2), (second, 1)] {
            let report = lane.check().await.unwrap();
            assert!(report.is_valid() && report.blocks == blocks, "{report:?}");
            assert!(read(&lane, second, 0, 4096).await == filled(4096, 1)[..]);
            lane.delete_volume(base).await.unwrap();
        }
        assert!(lane.check().await.unwrap().is_valid());
        assert_eq!(lane.report().live_bytes, 0);
    });
}
