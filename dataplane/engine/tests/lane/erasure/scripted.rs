//! Encoding, degraded reads, repair, compaction and conversion, one at a time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{ChunkId, CreationNumber, Epoch, LaneKey, SegmentId, SegmentSecret};
use ashlar_engine::lane::{LaneError, VerifyReport};
use ashlar_engine::log::Inventory;
use ashlar_engine::store::pool::Pool;
use ashlar_engine::stripe::{Code, ShardStatus};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join_until;
use ashlar_env::{Buf, Clock, Env};
use ashlar_sim::{Crash, DiskFaults, DiskGeometry, Prng, Profile, Sim, SimEnv};
use futures_lite::future::zip;

use crate::body::{Body, boxed};
use crate::harness::cold_start::{self, check_stripes};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{id, pool};
use crate::harness::world::{LANE, SimLane, World, tiny};
use crate::replication::drain::{drain, drain_and_remove};
use crate::seeds::reproducible;

const BLOCK_BYTES: usize = 4096;
const SLOTS: u64 = 64;

fn code(data: u8, parity: u8) -> Code {
    Code::new(data, parity).unwrap()
}

/// Returns the contents of a block, which no other block or version has.
fn contents(block: usize, version: u64) -> Buf {
    let (mut buf, mut rng) =
        (pool().try_alloc(BLOCK_BYTES).unwrap(), Prng::split(version, "block", block as u64));
    buf.as_chunks_mut::<4>()
        .0
        .iter_mut()
        .for_each(|word| word.copy_from_slice(&(rng.below(1 << 32) as u32).to_le_bytes()));
    buf.freeze()
}

/// A lane with one volume.
struct Fixture {
    world: World,
    env: SimEnv,
    pool: Pool<SimEnv, TestDisk>,
    lane: SimLane,
    /// The version of each block.
    versions: Vec<u64>,
}

/// Runs `body` on a lane with `blocks` encoded blocks. The first of `codes` is in use.
fn run<F: Future<Output = ()> + 'static>(
    devices: usize,
    codes: &[Code],
    blocks: usize,
    body: impl FnOnce(Fixture) -> F + 'static,
) {
    run_boxed(devices, codes, blocks, boxed(body));
}

fn run_boxed(devices: usize, codes: &[Code], blocks: usize, body: Body<'static, Fixture>) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world =
        World::with_disks(&control, tiny(2), &vec![DiskGeometry::of_bytes((SLOTS + 1) << 16); devices]);
    world.codes = codes.to_vec();
    world.code.set(Some(codes[0]));
    world.replicas = codes[0].parity() + 1;
    control.goal_on(control.node("driver", 1), 0, move |env| async move {
        let lane = world.create(&world.format().await).await;
        assert_eq!(lane.create_volume(id(1), (blocks * BLOCK_BYTES) as u64).await, Ok(1));
        drop(lane);
        world.restart(Crash::Power);
        let pool = world.open_pool().await;
        let lane = world.open_on(&pool).await.unwrap().0;
        let mut fixture = Fixture { world, env, pool, lane, versions: vec![0; blocks] };
        fixture.overwrite(0..blocks).await;
        fixture.lane.encode_all().await.unwrap();
        assert!(fixture.shards().stripes > 0);
        body(fixture).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

impl Fixture {
    async fn overwrite(&mut self, blocks: impl Iterator<Item = usize>) {
        for block in blocks {
            self.versions[block] += 1;
            let (start, data) = ((block * BLOCK_BYTES) as u64, contents(block, self.versions[block]));
            self.lane.disk(1, 512).write(start, data, Durability::Fua).await.unwrap();
        }
    }

    /// Reads every block, and returns the errors. Panics on wrong data.
    async fn read_errors(&self) -> Vec<DiskError> {
        let (mut errors, pool) = (Vec::new(), pool());
        for (block, version) in self.versions.iter().enumerate() {
            let buf = pool.try_alloc(BLOCK_BYTES).unwrap();
            match self.lane.disk(1, 512).read((block * BLOCK_BYTES) as u64, buf).await {
                Ok(read) => assert!(read[..] == contents(block, *version)[..], "block {block} is wrong"),
                Err(error) => errors.push(error),
            }
        }
        errors
    }

    /// Checks the data, the parity, and a recovery from the disks as they are.
    async fn audit(&self) {
        assert_eq!(self.read_errors().await, []);
        self.settle().await;
        assert_eq!(check_stripes(&self.world, &self.lane), Ok(()));
        cold_start::start(&self.world).unwrap();
    }

    async fn settle(&self) {
        self.env.sleep_until(self.env.now().plus(Duration::from_secs(30))).await;
    }

    /// Cuts the power, and starts again without the disks in `absent`.
    async fn restart(&mut self, absent: &[usize]) -> Result<(), LaneError> {
        *self.world.absent.borrow_mut() = absent.iter().copied().collect();
        self.world.restart(Crash::Power);
        self.pool = self.world.open_pool().await;
        self.lane = self.world.open_on(&self.pool).await?.0;
        Ok(())
    }

    fn shards(&self) -> ShardStatus {
        self.lane.replication_status().shards
    }

    /// Returns the raw bytes per byte of the volume.
    fn overhead(&self) -> f64 {
        self.lane.report().physical_bytes as f64 / (self.versions.len() * BLOCK_BYTES) as f64
    }

    /// Returns the shards on each disk.
    fn placement(&self) -> Vec<Vec<ChunkId>> {
        let ids =
            self.pool.stores().into_iter().map(|store| store.list(None).into_iter().map(|stat| stat.id));
        ids.map(|ids| ids.filter(|id| id.lane == LANE.shards()).collect()).collect()
    }

    /// Returns the disk that has shard `index` of the oldest stripe, the shard's offset on it, and its contents.
    fn oldest_shard(&self, index: u8) -> (usize, u64, Vec<u8>) {
        let placement = self.placement();
        let oldest = placement.iter().flatten().map(|id| id.segment).min().unwrap();
        let is_wanted = |id: &ChunkId| id.segment == oldest && id.shard_index() == index;
        let at = placement.iter().position(|ids| ids.iter().any(is_wanted)).unwrap();
        let chunks = cold_start::sealed(&self.world.control.image(self.world.disks[at]));
        let chunk =
            chunks.into_iter().find(|chunk| chunk.id.lane == LANE.shards() && is_wanted(&chunk.id)).unwrap();
        (at, chunk.start, chunk.bytes)
    }

    /// Flips a bit in every sector of shard `index` of the oldest stripe.
    async fn corrupt(&self, index: u8) {
        let ((at, start, bytes), env) = (self.oldest_shard(index), self.world.env());
        let mut buf = env.buffers().alloc(bytes.len()).await;
        buf.copy_from_slice(&bytes);
        buf.iter_mut().skip(usize::from(index)).step_by(512).for_each(|byte| *byte ^= 1);
        env.open_disk(self.world.disks[at]).write(start, buf.freeze(), Durability::Fua).await.unwrap();
    }

    /// Makes a sector in the middle of shard `index` of the oldest stripe unreadable. Returns its disk.
    fn break_sector(&self, index: u8) -> usize {
        let (at, start, _) = self.oldest_shard(index);
        self.world.control.break_sectors(self.world.disks[at], start + (24 << 10), 512);
        at
    }

    async fn convert(&self, code: Option<Code>) {
        self.world.code.set(code);
        self.lane.set_erasure_code(code);
        while self.shards().outdated_stripes > 0 {
            self.settle().await;
        }
        self.audit().await;
    }
}

#[test]
fn encoding_halves_the_space_of_three_replicas() {
    run(6, &[code(4, 2)], 1600, async |fixture| {
        fixture.audit().await;
        let (encoded, report) = (fixture.overhead(), fixture.lane.report());
        assert_eq!(report.parity_bytes * 3, report.shard_bytes);
        let verified = RefCell::<VerifyReport>::default();
        fixture.lane.verify(u64::MAX, &verified).await.unwrap();
        assert!(verified.borrow().is_valid() && verified.borrow().corruptions.is_empty(), "{verified:?}");
        assert!(report.shard_bytes * 4 > report.physical_bytes * 3, "{encoded}: {report:?}");
    });
}

#[test]
fn every_block_is_readable_without_any_two_devices() {
    run(6, &[code(4, 2)], 200, async |mut fixture| {
        for absent in (0..6).flat_map(|one| (0..one).map(move |other| [one, other])) {
            fixture.restart(&absent).await.unwrap();
            assert_eq!(fixture.read_errors().await, [], "without {absent:?}");
            assert_eq!((fixture.shards().spare_min, fixture.shards().rebuildable_shards), (Some(0), 0));
            fixture.restart(&[]).await.unwrap();
            fixture.lane.rebuild(|_, _| {}).await.unwrap();
        }
        fixture.audit().await;
    });
}

#[test]
fn the_widest_code_survives_three_missing_devices() {
    run(20, &[code(17, 3)], 600, async |mut fixture| {
        fixture.restart(&[0, 7, 19]).await.unwrap();
        assert_eq!(fixture.read_errors().await, []);
    });
}

#[test]
fn reads_fail_while_too_many_shards_are_gone() {
    run(6, &[code(4, 2)], 200, async |mut fixture| {
        fixture.world.disk_states[..3].iter().for_each(|state| state.gone.set(true));
        assert!(!fixture.read_errors().await.is_empty());
        fixture.world.disk_states.iter().for_each(|state| state.gone.set(false));
        // A lane does not open without any replica of its metadata.
        let mut replicas = BTreeMap::<_, Vec<_>>::new();
        for (at, store) in fixture.pool.stores().iter().enumerate() {
            let chunks = store.list(None).into_iter().filter(|stat| stat.id.lane == LANE);
            chunks.for_each(|stat| replicas.entry(stat.id.segment).or_default().push(at));
        }
        let mut triples = (0..6).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| [a, b, c])));
        let has_metadata =
            |absent: &[usize; 3]| replicas.values().all(|on| on.iter().any(|at| !absent.contains(at)));
        fixture.restart(&triples.find(has_metadata).unwrap()).await.unwrap();
        let errors = fixture.read_errors().await;
        assert!(!errors.is_empty() && errors.iter().all(|error| *error == DiskError::Gone), "{errors:?}");
        fixture.restart(&[]).await.unwrap();
        fixture.audit().await;
    });
}

#[test]
fn reads_avoid_hung_devices() {
    run(6, &[code(4, 2)], 200, async |fixture| {
        fixture.world.disk_states[..2].iter().for_each(|state| state.hangs.set(true));
        let started = fixture.env.now();
        assert_eq!(fixture.read_errors().await, []);
        assert!(fixture.env.now().since(started) < Duration::from_secs(20));
    });
}

#[test]
fn a_read_waits_for_a_slow_shard_if_the_parity_is_corrupt() {
    run(3, &[code(2, 1)], 200, async |fixture| {
        fixture.settle().await;
        fixture.corrupt(2).await;
        let placement = fixture.placement();
        let first = placement.iter().flatten().min_by_key(|id| (id.segment, id.shard_index())).unwrap();
        let slow = &fixture.world.disk_states[placement.iter().position(|ids| ids.contains(first)).unwrap()];
        slow.hangs.set(true);
        let resume = async {
            fixture.settle().await;
            slow.hangs.set(false);
        };
        let errors = join_until(resume, [fixture.read_errors()]).await.remove(0).unwrap();
        assert_eq!(errors, []);
        assert!(!slow.hangs.get(), "no read has needed the slow shard");
    });
}

#[test]
fn a_read_repairs_corrupt_shards() {
    run(6, &[code(4, 2)], 200, async |fixture| {
        // The first decoding uses the other corrupt shard.
        fixture.corrupt(0).await;
        fixture.corrupt(4).await;
        fixture.audit().await;
        assert_eq!(fixture.lane.replication_status().repaired, 2);
    });
}

#[test]
fn a_scrub_repairs_corrupt_parity() {
    run(6, &[code(4, 2)], 200, async |fixture| {
        fixture.corrupt(5).await;
        assert!(check_stripes(&fixture.world, &fixture.lane).is_err());
        assert_eq!(fixture.lane.check().await.unwrap().corruptions.len(), 1);
        fixture.lane.scrub(1 << 40).await;
        assert_eq!(
            (fixture.lane.report().scrub.corruptions, fixture.lane.replication_status().repaired),
            (vec![], 1)
        );
        fixture.audit().await;
    });
}

#[test]
fn a_scrub_repairs_the_slot_headers_of_shards() {
    run(3, &[code(2, 1)], 100, async |mut fixture| {
        // Shard 0 gets the headers of the next slot, and shard 1 gets zeros. The stripe cannot do without both.
        let shards = [0, 1].map(|index| fixture.oldest_shard(index));
        for (index, (at, start, _)) in shards.into_iter().enumerate() {
            let env = fixture.world.env();
            let (disk, slot) = (env.open_disk(fixture.world.disks[at]), start - 8192);
            let mut headers = disk.read(slot + (1 << 16), env.buffers().alloc(8192).await).await.unwrap();
            if index == 1 {
                headers.fill(0);
            }
            disk.write(slot, headers.freeze(), Durability::Fua).await.unwrap();
        }
        fixture.lane.scrub(1 << 40).await;
        fixture.restart(&[]).await.unwrap();
        assert!(fixture.pool.stores().iter().all(|store| store.lost().is_empty()));
        fixture.audit().await;
    });
}

#[test]
fn an_online_check_reports_and_repairs_corrupt_parity() {
    run(6, &[code(4, 2)], 200, async |fixture| {
        fixture.settle().await;
        fixture.corrupt(5).await;
        let report = RefCell::<VerifyReport>::default();
        fixture.lane.verify(u64::MAX, &report).await.unwrap();
        let report = report.into_inner();
        let found: Vec<_> =
            report.corrupt_shards.iter().map(|(at, repaired)| (at.replica, *repaired)).collect();
        assert_eq!(found, [(5, true)], "{report:?}");
        assert!(report.is_valid() && report.corruptions.is_empty(), "{report:?}");
        fixture.audit().await;
    });
}

#[test]
fn too_many_corrupt_shards_cause_errors_and_are_reported() {
    run(3, &[code(2, 1)], 200, async |fixture| {
        fixture.corrupt(0).await;
        fixture.corrupt(2).await;
        let errors = fixture.read_errors().await.len();
        assert!((1..16).contains(&errors), "{errors}");
        fixture.lane.scrub(1 << 40).await;
        assert!(!fixture.lane.report().scrub.corruptions.is_empty());
        assert_eq!(
            (fixture.read_errors().await.len(), fixture.lane.replication_status().repaired),
            (errors, 0)
        );
    });
}

#[test]
fn a_rebuild_copies_around_a_sector_that_no_shard_can_replace() {
    run(4, &[code(2, 1)], 200, async |mut fixture| {
        fixture.settle().await;
        let (lost, damaged) = (fixture.oldest_shard(0).0, fixture.break_sector(1));
        fixture.restart(&[lost]).await.unwrap();
        let errors = fixture.read_errors().await.len();
        assert!((1..=2).contains(&errors), "{errors}");
        fixture.pool.set_inventory_source(|| Some(Inventory::Partial));
        fixture.lane.rebuild(|_, _| {}).await.unwrap();
        assert_eq!(fixture.shards().degraded_stripes, 1, "the absent disk may return");

        fixture.pool.set_inventory_source(|| Some(Inventory::Complete));
        for _ in 0..2 {
            fixture.lane.rebuild(|_, _| {}).await.unwrap();
        }
        let shards = fixture.shards();
        assert_eq!((shards.degraded_stripes, shards.rebuild_bytes, shards.rebuildable_shards), (0, 0, 0));
        assert!(!fixture.lane.report().scrub.corruptions.is_empty());
        fixture.restart(&[lost, damaged]).await.unwrap();
        assert_eq!(fixture.read_errors().await.len(), errors);
    });
}

#[test]
fn a_drain_moves_a_shard_whose_damage_no_other_can_repair() {
    run(4, &[code(2, 1)], 200, async |fixture| {
        fixture.settle().await;
        let [disk, _] = [0, 2].map(|index| fixture.break_sector(index));
        drain_and_remove(&fixture.env, &fixture.pool, &fixture.lane, disk).await;
        assert_eq!(fixture.read_errors().await.len(), 1);
    });
}

#[test]
fn a_drain_moves_shards_only_to_a_device_that_stores_them_intact() {
    run(4, &[code(2, 1)], 200, async |mut fixture| {
        fixture.settle().await;
        let (disk, ..) = fixture.oldest_shard(0);
        let (before, disks) = (fixture.placement().remove(disk), fixture.world.disk_states.clone());
        // The open segments move first, because nothing reads a checkpoint back.
        fixture.pool.close(fixture.pool.stores()[disk].device()).unwrap();
        fixture.lane.roll().await.unwrap();
        fixture.lane.roll().await.unwrap();
        disks.iter().for_each(|disk| disk.corrupts_data.set(true));
        assert!(!drain(&fixture.env, &fixture.pool, &fixture.lane, disk).await);
        assert!(before.iter().all(|id| fixture.placement()[disk].contains(id)));
        assert!(fixture.shards().moving_bytes > 0 && fixture.shards().degraded_stripes == 0);

        disks.iter().for_each(|disk| disk.corrupts_data.set(false));
        drain_and_remove(&fixture.env, &fixture.pool, &fixture.lane, disk).await;
        fixture.restart(&[disk]).await.unwrap();
        assert_eq!((fixture.read_errors().await, fixture.shards().degraded_stripes), (vec![], 0));
    });
}

#[test]
fn a_drain_moves_the_shards_of_a_failed_device_that_no_others_can_replace() {
    run(5, &[code(2, 1)], 200, async |mut fixture| {
        fixture.settle().await;
        let (lost, failed) = (fixture.oldest_shard(0).0, fixture.oldest_shard(1).0);
        fixture.restart(&[lost]).await.unwrap();
        let position = failed - usize::from(lost < failed);
        fixture.world.disk_states[failed].failing.set(true);
        fixture.pool.stores()[position].fence(LaneKey(0x99), Epoch(1)).await.unwrap_err();
        drain_and_remove(&fixture.env, &fixture.pool, &fixture.lane, position).await;
        assert_eq!(fixture.read_errors().await, []);
    });
}

#[test]
fn a_rebuild_writes_only_the_lost_shards() {
    run(7, &[code(4, 2)], 400, async |mut fixture| {
        fixture.settle().await;
        let mut before = fixture.placement();
        let lost = before.remove(0);
        fixture.restart(&[0]).await.unwrap();
        assert_eq!(fixture.shards().rebuildable_shards, lost.len() as u64);
        fixture.lane.rebuild(|_, _| {}).await.unwrap();
        assert_eq!(fixture.shards().degraded_stripes, 0);
        for (before, after) in before.iter().zip(fixture.placement()) {
            assert!(before.iter().all(|id| after.contains(id)), "a healthy shard has moved");
        }
        fixture.audit().await;
        fixture.restart(&[0, 1, 2]).await.unwrap();
        assert_eq!(fixture.read_errors().await, []);
    });
}

#[test]
fn compaction_frees_stripes_under_random_overwrites() {
    const BLOCKS: usize = 1000;
    run(6, &[code(4, 2)], BLOCKS, async |mut fixture| {
        let mut rng = Prng::split(1, "overwrites", 0);
        fixture.overwrite((0..2 * BLOCKS).map(|_| rng.below(BLOCKS as u64) as usize)).await;
        fixture.audit().await;
    });
}

#[test]
fn a_lane_converts_between_codes_and_replicas() {
    run(5, &[code(2, 1), code(4, 1)], 600, async |fixture| {
        let narrow = fixture.overhead();
        fixture.convert(Some(code(4, 1))).await;
        let report = fixture.lane.report();
        assert!(report.parity_bytes > 0 && report.parity_bytes * 5 == report.shard_bytes);
        fixture.convert(None).await;
        assert_eq!(fixture.lane.report().shard_bytes, 0);
        assert!(fixture.overhead() > narrow);
        fixture.convert(Some(code(2, 1))).await;
        assert!(fixture.shards().stripes > 0);
    });
}

#[test]
fn a_conversion_resumes_when_the_intact_shard_returns() {
    run(3, &[code(2, 1)], 200, async |mut fixture| {
        fixture.settle().await;
        fixture.corrupt(2).await;
        let placement = fixture.placement();
        let first = placement.iter().flatten().min_by_key(|id| (id.segment, id.shard_index())).unwrap();
        let absent = placement.iter().position(|ids| ids.contains(first)).unwrap();
        fixture.restart(&[absent]).await.unwrap();
        fixture.world.code.set(None);
        fixture.lane.set_erasure_code(None);
        fixture.settle().await;
        assert_eq!(fixture.shards().outdated_stripes, 1);

        fixture.world.rejoin(&fixture.pool, absent).await;
        fixture.lane.refresh_replicas().await;
        fixture.settle().await;
        assert_eq!(fixture.shards().stripes, 0);
        assert_eq!(fixture.read_errors().await, []);
    });
}

/// The shard that the repair needs returns at each moment of a rebuild, also during the last read from the other shards.
#[test]
fn a_shard_is_not_given_up_if_an_intact_one_returns_during_its_repair() {
    for step in 0..36 {
        run(4, &[code(2, 2)], 60, async move |mut fixture| {
            fixture.settle().await;
            fixture.corrupt(0).await;
            fixture.corrupt(3).await;
            let absent = fixture.oldest_shard(1).0;
            fixture.restart(&[absent]).await.unwrap();
            let Fixture { world, env, pool, lane, .. } = &fixture;
            lane.scrub(u64::MAX).await;
            let slow = DiskFaults { latency_mean: Duration::from_millis(20), ..Profile::fault_free().disk };
            let others = world.disks.iter().filter(|disk| **disk != world.disks[absent]);
            others.for_each(|disk| world.control.set_disk_faults(*disk, Some(slow)));
            let come_back = async {
                env.sleep_until(env.now().plus(Duration::from_millis(40) * step)).await;
                world.rejoin(pool, absent).await;
                lane.update_status().await;
            };
            zip(lane.rebuild(|_, _| {}), come_back).await.0.unwrap();
            lane.rebuild(|_, _| {}).await.unwrap();
            fixture.settle().await;
            assert_eq!(check_stripes(world, lane), Ok(()), "after a return at step {step}");
        });
    }
}

#[test]
fn data_stays_replicated_while_a_device_is_missing() {
    run(3, &[code(2, 1)], 200, async |mut fixture| {
        fixture.restart(&[1]).await.unwrap();
        fixture.overwrite(0..200).await;
        assert!(matches!(fixture.lane.encode_all().await, Err(LaneError::Unavailable(_))));
        assert_eq!(fixture.read_errors().await, []);
        fixture.restart(&[]).await.unwrap();
        fixture.lane.encode_all().await.unwrap();
        assert!(fixture.shards().stripes > 0);
        fixture.audit().await;
    });
}

#[test]
fn stripes_omit_shards_only_when_replicas_do_not_fit() {
    const BLOCKS: usize = 600;
    run(4, &[code(2, 2)], BLOCKS, async |mut fixture| {
        fixture.restart(&[1, 2]).await.unwrap();
        let mut rng = Prng::split(1, "overwrites", 0);
        fixture.overwrite(0..20).await;
        fixture.settle().await;
        assert_eq!(fixture.shards().undersized_stripes, 0);
        fixture.overwrite((0..2 * BLOCKS).map(|_| rng.below(BLOCKS as u64) as usize)).await;
        assert!(fixture.shards().undersized_stripes > 0);
        fixture.restart(&[1, 2]).await.unwrap();
        assert_eq!(fixture.read_errors().await, []);

        fixture.restart(&[]).await.unwrap();
        let before = fixture.shards();
        assert_eq!(before.spare_min, Some(0));
        assert!(before.undersized_stripes > 0, "the next owner must warn about those stripes too");
        let mut steps_without_spare = 0;
        let progress = |_, _| steps_without_spare += u64::from(fixture.shards().spare_min == Some(0));
        fixture.lane.rebuild(progress).await.unwrap();
        // Each stripe gets one shard before any replica or second shard. Short copies on the 3 other
        // workers may overtake the last. Their number depends on timing, so the margin is empirical.
        assert!(steps_without_spare <= before.degraded_stripes + 6, "{steps_without_spare}: {before:?}");
        assert_eq!((fixture.shards().degraded_stripes, fixture.shards().undersized_stripes), (0, 0));
        fixture.audit().await;
        fixture.restart(&[0, 3]).await.unwrap();
        assert_eq!(fixture.read_errors().await, []);
    });
}

#[test]
fn idle_lane_deletes_the_shard_of_a_late_create() {
    run(3, &[code(2, 1)], 64, |fixture| async move {
        fixture.settle().await;
        let late = ChunkId::shard(LANE.shards(), SegmentId(1 << 20), 0, 0, CreationNumber::ORIGINAL);
        let store = &fixture.pool;
        store.create(late, fixture.lane.epoch(), SegmentSecret::NONE).await.unwrap();
        for _ in 0..3 {
            fixture.settle().await;
        }
        assert!(store.stat(late).is_none());
        fixture.audit().await;
    });
}
