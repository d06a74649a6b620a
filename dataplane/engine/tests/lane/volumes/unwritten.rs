//! Lanes that were never written take no slot, and their first write is safe against crashes. Restarts add
//! nothing to idle lanes, and reclaimable space can be reclaimed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentKind};
use ashlar_engine::lane::{Compression, LaneConfig, LaneError, RebuildBudget};
use ashlar_engine::lane_set::{LanePlacement, LaneSet, UnwrittenLane};
use ashlar_engine::log::{Commit, CommitError, Coordinator, LaneRecord, LocalCoordinator};
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Env, Spawn};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, id};
use crate::harness::world::World;
use crate::seeds::{reproducible, seeds};

type SimLaneSet = LaneSet<SimEnv, TestDisk>;

const KEY: LaneKey = LaneKey(0x21);
const SIZE_BYTES: u64 = 64 << 20;

/// A control state that survives crashes and records the first write of [`KEY`].
#[derive(Default)]
struct ControlState {
    logs: RefCell<LocalCoordinator>,
    is_written: Cell<bool>,
    rejects_commits: Cell<bool>,
}

impl Coordinator for ControlState {
    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        self.logs.borrow().commit(lane, record)
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.logs.borrow().record(lane)
    }

    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        self.logs.borrow().issue_epoch(lane, above)
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.logs.borrow().reserve_segments(lane, epoch, first)
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        self.logs.borrow().newest_epoch(lane)
    }

    fn commit_written(&self, lane: LaneId) -> Commit<()> {
        if self.rejects_commits.get() {
            return Box::pin(ready(Err(CommitError("its disk is full".into()))));
        }
        self.is_written.set(self.is_written.get() || lane.key == KEY);
        Box::pin(ready(Ok(())))
    }
}

struct Node {
    world: World,
    state: Rc<ControlState>,
    /// The environment of the test, which survives the node's crashes.
    env: SimEnv,
}

impl Node {
    async fn lane_set_over(&self, pool: Pool<SimEnv, TestDisk>) -> SimLaneSet {
        let lane_set = LaneSet::new(self.world.env(), uuid::Uuid::nil(), self.world.config);
        self.declare(&lane_set, KEY);
        let inventory = pool.inventory();
        lane_set.pool().set_inventory_source(move || inventory);
        for store in pool.stores() {
            lane_set.add(store).await.unwrap();
        }
        lane_set
    }

    fn declare(&self, lane_set: &SimLaneSet, key: LaneKey) {
        let coordinator = Rc::<ControlState>::clone(&self.state);
        lane_set.declare(key, LanePlacement::in_one_pool(self.world.replicas, coordinator));
    }

    fn unwritten(&self) -> UnwrittenLane {
        let volumes = BTreeMap::from([(id(1), SIZE_BYTES), (id(2), SIZE_BYTES)]);
        UnwrittenLane { replicas: self.world.replicas, compression: Compression::None, volumes }
    }

    /// Formats the devices and declares [`KEY`].
    async fn format(&self) -> SimLaneSet {
        let lane_set = self.lane_set_over(self.world.format_pool().await).await;
        lane_set.declare_unwritten(KEY, self.unwritten());
        lane_set
    }

    /// Cuts the power, and opens [`KEY`] as written or unwritten according to the control state.
    async fn restart(&self) -> SimLaneSet {
        self.world.restart(Crash::Power);
        let lane_set = self.lane_set_over(self.world.open_pool().await).await;
        if self.state.is_written.get() {
            lane_set.open(KEY).await.unwrap();
        } else {
            lane_set.open_unwritten(KEY, self.unwritten()).await.unwrap();
        }
        lane_set
    }

    async fn wait(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Reads the first block of a volume of [`KEY`].
    async fn read(&self, lane_set: &SimLaneSet, volume: u128) -> Vec<u8> {
        let buf = self.env.buffers().alloc(4096).await;
        let read = match lane_set.unwritten_disk(KEY, id(volume), 4096) {
            Some(disk) => disk.read(0, buf).await,
            None => lane_set.disk(KEY, id(volume), 4096).unwrap().read(0, buf).await,
        };
        read.unwrap().to_vec()
    }
}

/// Writes the first block of volume 1.
async fn write(lane_set: &SimLaneSet, key: LaneKey) -> Result<(), DiskError> {
    match lane_set.unwritten_disk(key, id(1), 4096) {
        Some(disk) => disk.write(0, filled(4096, 7), Durability::Fua).await,
        None => lane_set.disk(key, id(1), 4096).unwrap().write(0, filled(4096, 7), Durability::Fua).await,
    }
}

fn chunks(lane_set: &SimLaneSet) -> usize {
    lane_set.pool().list(None).len()
}

/// Runs `body` on a node with one device of 64 slots for each replica.
fn run<F: Future<Output = ()> + 'static>(seed: u64, replicas: usize, body: impl FnOnce(Node) -> F) {
    run_on(seed, replicas, 16 << 20, body);
}

/// Like [`run`], with devices of `bytes` bytes.
fn run_on<F: Future<Output = ()> + 'static>(
    seed: u64,
    replicas: usize,
    bytes: u64,
    body: impl FnOnce(Node) -> F,
) {
    run_boxed(seed, replicas, bytes, boxed(body));
}

fn run_boxed(seed: u64, replicas: usize, bytes: u64, body: Body<'_, Node>) {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { batch_bytes: 64 << 10, ..LaneConfig::default() };
    let mut world = World::with_disks(&control, config, &vec![DiskGeometry::of_bytes(bytes); replicas]);
    (world.slot_bytes, world.replicas) = (256 << 10, replicas);
    control.goal_on(control.node("chaos", 1), 0, |env| body(Node { world, state: Rc::default(), env }));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn only_a_write_allocates_slots_and_it_fails_until_it_is_committed() {
    run(1, 1, |node| async move {
        let lane_set = node.format().await;
        let disk = lane_set.unwritten_disk(KEY, id(1), 4096).unwrap();
        let all = ByteRange { start: 0, len: SIZE_BYTES };
        disk.discard(all).await.unwrap();
        disk.write_zeroes(all, false, Durability::Fua).await.unwrap();
        disk.flush().await.unwrap();
        assert!(!disk.allocation(all).await.unwrap()[0].allocated);
        assert_eq!(
            disk.write(SIZE_BYTES, filled(4096, 1), Durability::Fua).await,
            Err(DiskError::OutOfRange)
        );
        disk.resize(2 * SIZE_BYTES).await.unwrap();
        lane_set.compress_unwritten(KEY, Compression::Lz4).await;
        lane_set.create_volume(KEY, id(3), 4096, Compression::Lz4).await.unwrap();
        lane_set.delete_volume(KEY, id(2)).await.unwrap();
        assert_eq!((node.read(&lane_set, 1).await, chunks(&lane_set)), (vec![0; 4096], 0));

        node.state.rejects_commits.set(true);
        assert_eq!(write(&lane_set, KEY).await, Err(DiskError::Gone));
        assert_eq!(node.read(&lane_set, 1).await, [0; 4096]);
        node.state.rejects_commits.set(false);
        write(&lane_set, KEY).await.unwrap();
        assert!(node.state.is_written.get());

        let report = node.restart().await.reports().await.remove(&KEY).unwrap();
        let volumes: Vec<_> = report.volumes.iter().map(|volume| (volume.id, volume.size_bytes)).collect();
        assert_eq!(volumes, [(id(1), 2 * SIZE_BYTES), (id(3), 4096)]);
        assert_eq!(report.compression, Compression::Lz4);
    });
}

#[test]
fn a_crash_at_any_operation_of_the_first_write_leaves_a_usable_lane() {
    for replicas in [1, 2] {
        let is_acknowledged = Rc::new(Cell::new(false));
        // Each run crashes slightly later, until the write is acknowledged before the crash.
        for step in (0..).take_while(|_| !is_acknowledged.get()) {
            let is_acknowledged = Rc::clone(&is_acknowledged);
            run(1, replicas, |node| async move {
                let (lane_set, done) = (node.format().await, Rc::clone(&is_acknowledged));
                node.world.env().spawn(async move { done.set(write(&lane_set, KEY).await.is_ok()) });
                node.wait(Duration::from_micros(40) * step).await;
                assert!(node.state.is_written.get() || !is_acknowledged.get());
                let lane_set = node.restart().await;
                assert!(node.state.is_written.get() || chunks(&lane_set) == 0, "step {step}");
                let block = node.read(&lane_set, 1).await;
                assert!(block == filled(4096, 7)[..] || (!is_acknowledged.get() && block == [0; 4096]));
                write(&lane_set, KEY).await.unwrap();
                drop(lane_set);
                let lane_set = node.restart().await;
                assert_eq!(node.read(&lane_set, 1).await, &filled(4096, 7)[..]);
                assert_eq!(node.read(&lane_set, 2).await, [0; 4096]);
            });
        }
    }
}

#[test]
fn a_device_may_fail_during_the_recovery_from_a_crash_in_the_first_write() {
    for device in 0..2 {
        let is_acknowledged = Rc::new(Cell::new(false));
        for step in (0..).take_while(|_| !is_acknowledged.get()) {
            let is_acknowledged = Rc::clone(&is_acknowledged);
            run(1, 2, |node| async move {
                let (lane_set, done) = (node.format().await, Rc::clone(&is_acknowledged));
                node.world.env().spawn(async move { done.set(write(&lane_set, KEY).await.is_ok()) });
                node.wait(Duration::from_micros(40) * step).await;
                node.world.restart(Crash::Power);
                let lane_set = node.lane_set_over(node.world.open_pool().await).await;
                // Some devices fail all operations, and some only writes.
                let state = &node.world.disk_states[device];
                if step % 2 == 0 { &state.failing } else { &state.gone }.set(true);
                lane_set.open_unwritten(KEY, node.unwritten()).await.unwrap();
                let block = node.read(&lane_set, 1).await;
                assert!(block == filled(4096, 7)[..] || (!is_acknowledged.get() && block == [0; 4096]));
                let written = write(&lane_set, KEY).await;
                assert_eq!(
                    written,
                    Ok(()),
                    "{device}, step {step}: {:?}",
                    lane_set.lane(KEY).map(|it| it.failure())
                );
                drop(lane_set);
                state.failing.set(false);
                state.gone.set(false);
                assert_eq!(node.read(&node.restart().await, 1).await, &filled(4096, 7)[..]);
            });
        }
    }
}

#[test]
fn a_control_state_from_before_the_first_write_does_not_hide_the_data() {
    for (replicas, has_commits) in [(1, true), (1, false), (2, false)] {
        run(1, replicas, |node| async move {
            write(&node.format().await, KEY).await.unwrap();
            // The devices record an epoch that the restored state has never issued.
            drop(node.restart().await);
            node.state.is_written.set(false);
            if !has_commits {
                node.state.logs.take();
            }
            let lane_set = node.restart().await;
            assert_eq!(node.read(&lane_set, 1).await, &filled(4096, 7)[..]);
            assert!(node.state.is_written.get());
        });
    }
}

#[test]
fn a_restored_control_state_does_not_hide_relocated_data() {
    run(1, 1, |node| async move {
        let lane_set = node.format().await;
        write(&lane_set, KEY).await.unwrap();
        lane_set.lane(KEY).unwrap().roll().await.unwrap();
        lane_set.reclaim_space(None).await;
        assert!(lane_set.pool().list(None).iter().any(|stat| stat.id.kind == SegmentKind::Relocated));
        drop(lane_set);
        node.state.is_written.set(false);
        node.state.logs.take();
        assert_eq!(node.read(&node.restart().await, 1).await, &filled(4096, 7)[..]);
    });
}

#[test]
fn a_corrupt_lane_with_data_is_not_mistaken_for_an_interrupted_first_write() {
    run(1, 1, |node| async move {
        let lane_set = node.format().await;
        write(&lane_set, KEY).await.unwrap();
        let listed = lane_set.pool().list(Some(KEY));
        let checkpoint = listed.iter().find(|stat| stat.id.kind == SegmentKind::Checkpoint).unwrap();
        lane_set.pool().delete(checkpoint.id, checkpoint.epoch).await.unwrap();
        node.world.restart(Crash::Power);
        node.state.logs.take();
        let lane_set = node.lane_set_over(node.world.open_pool().await).await;
        assert!(lane_set.open_unwritten(KEY, node.unwritten()).await.is_err());
        assert!(lane_set.pool().list(Some(KEY)).iter().any(|stat| stat.id.kind == SegmentKind::Log));
    });
}

#[test]
fn the_first_write_succeeds_while_a_device_is_missing() {
    run(1, 2, |node| async move {
        drop(node.format().await);
        node.world.absent.borrow_mut().insert(0);
        write(&node.restart().await, KEY).await.unwrap();
        node.world.absent.borrow_mut().clear();
        let lane_set = node.restart().await;
        lane_set.rebuild_lane(KEY, &RebuildBudget::default(), |_, _| {}).await.unwrap();
        assert_eq!(lane_set.replication().await[&KEY].degraded_segments, 0);
        drop(lane_set);
        node.world.absent.borrow_mut().insert(1);
        assert_eq!(node.read(&node.restart().await, 1).await, &filled(4096, 7)[..]);
    });
}

#[test]
fn restarts_do_not_grow_an_idle_lane() {
    for (replicas, is_clean) in [(1, false), (1, true), (2, false)] {
        run(1, replicas, |node| async move {
            let mut lane_set = node.format().await;
            write(&lane_set, KEY).await.unwrap();
            for restart in 0..8 {
                if is_clean {
                    lane_set.close().await;
                }
                drop(lane_set);
                lane_set = node.restart().await;
                node.wait(Duration::from_secs(1)).await;
                // The four segments of a new lane, and the sealed one with the data.
                let most = if is_clean { 5 } else { 6 };
                assert!(chunks(&lane_set) <= most * replicas, "{restart}: {:?}", lane_set.pool().list(None));
            }
        });
    }
}

#[test]
fn first_writes_to_a_full_pool_fail_without_using_the_gc_reserve() {
    run(1, 1, |node| async move {
        let lane_set = node.format().await;
        let free = lane_set.pool().info().free as usize;
        let all: Vec<_> = (0..20).map(|at| LaneKey(0x100 + at)).collect();
        for key in &all {
            node.declare(&lane_set, *key);
            lane_set.declare_unwritten(*key, node.unwritten());
        }
        let written = join(all.iter().map(|key| write(&lane_set, *key))).await;
        assert!(
            written.iter().all(|result| matches!(result, Ok(()) | Err(DiskError::NoSpace))),
            "{written:?}"
        );
        assert_eq!(written.iter().flatten().count(), free / 4);
        assert_eq!((chunks(&lane_set), lane_set.pool().reserved_chunks(DeviceClass::ANY)), (free / 4 * 4, 0));
        assert!(lane_set.reports().await.values().all(|report| report.reclaimable_bytes == 0));

        assert_eq!(write(&lane_set, KEY).await, Err(DiskError::NoSpace));
        let first_written = all[written.iter().position(Result::is_ok).unwrap()];
        lane_set.take_offline(first_written).await;
        lane_set.pool().discard(first_written, lane_set.pool().fence_of(first_written)).await.unwrap();
        write(&lane_set, KEY).await.unwrap();
    });
}

/// Restarts the node and opens the lanes `all` at once. Like a node, it retries those that find no slot.
async fn reopen_all(node: &Node, all: &[LaneKey]) -> SimLaneSet {
    let lane_set = node.restart().await;
    let open = async |key: &LaneKey| {
        node.declare(&lane_set, *key);
        for _ in 0..100 {
            match lane_set.open(*key).await {
                Err(LaneError::Full) => node.wait(Duration::from_millis(100)).await,
                opened => return opened.map(drop),
            }
        }
        Err(LaneError::Full)
    };
    let opened = join(all.iter().map(open)).await;
    assert!(opened.iter().all(Result::is_ok), "{} chunks: {opened:?}", chunks(&lane_set));
    lane_set
}

#[test]
fn a_pool_that_is_full_of_small_lanes_reopens_all_of_them_repeatedly() {
    for seed in seeds(0..2) {
        let replicas = 1 + seed as usize % 2;
        run_on(seed, replicas, 36 << 20, |node| async move {
            let mut lane_set = node.format().await;
            let slots = lane_set.pool().info().free as usize;
            let all: Vec<_> = (0x100..).map(LaneKey).take(slots / replicas / 4).collect();
            assert!(all.len() > 30, "the lanes far outnumber the slots of the reserve");
            for key in &all {
                node.declare(&lane_set, *key);
                lane_set.declare_unwritten(*key, node.unwritten());
                let disk = lane_set.unwritten_disk(*key, id(1), 4096).unwrap();
                disk.write(0, filled(8192, 7), Durability::Fua).await.unwrap();
            }
            for _ in 0..6 {
                drop(lane_set);
                lane_set = reopen_all(&node, &all).await;
                for key in &all {
                    let disk = lane_set.disk(*key, id(1), 4096).unwrap();
                    assert!(
                        disk.read(0, node.env.buffers().alloc(8192).await).await.unwrap()[..]
                            == filled(8192, 7)[..]
                    );
                }
                node.wait(Duration::from_secs(3)).await;
            }
        });
    }
}

#[test]
fn reclaimable_space_is_reclaimed_for_a_first_write() {
    run(1, 1, |node| async move {
        let (lane_set, busy) = (node.format().await, LaneKey(0x100));
        node.declare(&lane_set, busy);
        lane_set.create_volume(busy, id(1), SIZE_BYTES, Compression::None).await.unwrap();
        let disk = lane_set.disk(busy, id(1), 4096).unwrap();
        let mut end = 0;
        while disk.write(end, filled(32 << 10, 1), Durability::Fua).await.is_ok() {
            end += 32 << 10;
        }
        assert_eq!(write(&lane_set, KEY).await, Err(DiskError::NoSpace));
        for start in (0..end).step_by(64 << 10) {
            disk.discard(ByteRange { start, len: 32 << 10 }).await.unwrap();
        }
        let before = lane_set.reports().await.remove(&busy).unwrap();
        assert!(before.reclaimable_bytes > before.physical_bytes / 4, "{before:?}");
        write(&lane_set, KEY).await.unwrap();
        for _ in 0..20 {
            lane_set.reclaim_space(None).await;
        }
        let after = lane_set.reports().await.remove(&busy).unwrap();
        assert!(
            after.physical_bytes <= before.physical_bytes - before.reclaimable_bytes,
            "{before:?} {after:?}"
        );
    });
}
