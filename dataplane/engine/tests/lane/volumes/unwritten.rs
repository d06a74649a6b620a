//! Groups that were never written take no slot, and their first write is safe against crashes. Restarts add
//! nothing to idle groups, and reclaimable space can be reclaimed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::ready;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey, SegmentId, SegmentKind};
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_engine::lane_set::{LaneSet, UnwrittenLane};
use ashlar_engine::log::{CheckpointMin, CommitError, Coordinator, Decision, Inventory, LocalCoordinator};
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Env, Spawn};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::faulty_disk::TestDisk;
use crate::harness::world::World;
use crate::seeds::repeatable;
use crate::volumes::semantics::{filled, id};

type SimGroups = LaneSet<SimEnv, TestDisk>;
type Committed = Pin<Box<dyn Future<Output = Result<(), CommitError>>>>;

const GROUP: LaneKey = LaneKey(0x21);
const SIZE_BYTES: u64 = 64 << 20;

/// A control state that survives crashes and records the first write of [`GROUP`].
#[derive(Default)]
struct ControlState {
    logs: LocalCoordinator,
    is_written: Cell<bool>,
    refuses: Cell<bool>,
}

impl Coordinator for ControlState {
    fn commit_seal(&self, decision: Decision) -> Committed {
        self.logs.commit_seal(decision)
    }

    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision> {
        self.logs.decision(lane, segment)
    }

    fn commit_checkpoint(&self, checkpoint: CheckpointMin) -> Committed {
        self.logs.commit_checkpoint(checkpoint)
    }

    fn checkpoint(&self, lane: LaneId) -> Option<CheckpointMin> {
        self.logs.checkpoint(lane)
    }

    fn inventory(&self) -> Inventory {
        self.logs.inventory()
    }

    fn forget(&self, lane: LaneId) {
        self.logs.forget(lane);
    }

    fn commit_written(&self, lane: LaneId) -> Committed {
        if self.refuses.get() {
            return Box::pin(ready(Err(CommitError("its disk is full".into()))));
        }
        self.is_written.set(self.is_written.get() || lane.key == GROUP);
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
    async fn groups_over(&self, pool: Pool<SimEnv, TestDisk>) -> SimGroups {
        let groups = LaneSet::new(self.world.env(), uuid::Uuid::nil(), self.world.config);
        groups.set_coordinator(Rc::<ControlState>::clone(&self.state));
        for store in pool.stores() {
            groups.add(store).await.unwrap();
        }
        groups
    }

    fn unwritten(&self) -> UnwrittenLane {
        let volumes = BTreeMap::from([(id(1), SIZE_BYTES), (id(2), SIZE_BYTES)]);
        UnwrittenLane { replicas: self.world.copies, compression: Compression::None, volumes }
    }

    /// Formats the devices and declares [`GROUP`].
    async fn format(&self) -> SimGroups {
        let groups = self.groups_over(self.world.format_pool().await).await;
        groups.declare_unwritten(GROUP, self.unwritten());
        groups
    }

    /// Cuts the power, and opens [`GROUP`] as written or unwritten according to the control state.
    async fn restart(&self) -> SimGroups {
        self.world.restart(Crash::Power);
        let is_complete = self.world.absent.borrow().is_empty();
        self.state.logs.set_inventory(if is_complete { Inventory::Complete } else { Inventory::Partial });
        let groups = self.groups_over(self.world.open_pool().await).await;
        if self.state.is_written.get() {
            groups.open_replicated(GROUP, self.world.copies).await.unwrap();
        } else {
            groups.open_unwritten(GROUP, self.unwritten()).await.unwrap();
        }
        groups
    }

    async fn wait(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Reads the first block of a volume of [`GROUP`].
    async fn read(&self, groups: &SimGroups, volume: u128) -> Vec<u8> {
        let buf = self.env.buffers().alloc(4096).await;
        let read = match groups.unwritten_disk(GROUP, id(volume), 4096) {
            Some(disk) => disk.read(0, buf).await,
            None => groups.disk(GROUP, id(volume), 4096).unwrap().read(0, buf).await,
        };
        read.unwrap().to_vec()
    }
}

/// Writes the first block of volume 1.
async fn write(groups: &SimGroups, key: LaneKey) -> Result<(), DiskError> {
    match groups.unwritten_disk(key, id(1), 4096) {
        Some(disk) => disk.write(0, filled(4096, 7), Durability::Fua).await,
        None => groups.disk(key, id(1), 4096).unwrap().write(0, filled(4096, 7), Durability::Fua).await,
    }
}

fn chunks(groups: &SimGroups) -> usize {
    groups.pool().list(None).len()
}

/// Runs `body` on a node with one device of 64 slots for each replica.
fn run<F: Future<Output = ()> + 'static>(seed: u64, replicas: usize, body: impl FnOnce(Node) -> F) {
    let sim = repeatable(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { batch_bytes: 64 << 10, ..LaneConfig::default() };
    let mut world = World::with_disks(&control, config, &vec![DiskGeometry::of_bytes(16 << 20); replicas]);
    (world.slot_bytes, world.copies) = (256 << 10, replicas);
    control.goal_on(control.node("chaos", 1), 0, |env| body(Node { world, state: Rc::default(), env }));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn only_a_write_takes_slots_and_it_fails_until_the_control_state_records_it() {
    run(1, 1, |node| async move {
        let groups = node.format().await;
        let disk = groups.unwritten_disk(GROUP, id(1), 4096).unwrap();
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
        groups.compress_unwritten(GROUP, Compression::Lz4).await;
        groups.create_volume(GROUP, id(3), 4096, Compression::Lz4).await.unwrap();
        groups.delete_volume(GROUP, id(2)).await.unwrap();
        assert_eq!((node.read(&groups, 1).await, chunks(&groups)), (vec![0; 4096], 0));

        node.state.refuses.set(true);
        assert!(matches!(write(&groups, GROUP).await, Err(DiskError::Medium(_))));
        assert_eq!(node.read(&groups, 1).await, [0; 4096]);
        node.state.refuses.set(false);
        write(&groups, GROUP).await.unwrap();
        assert!(node.state.is_written.get());

        let report = node.restart().await.reports().remove(&GROUP).unwrap();
        let volumes: Vec<_> = report.volumes.iter().map(|volume| (volume.id, volume.size_bytes)).collect();
        assert_eq!(volumes, [(id(1), 2 * SIZE_BYTES), (id(3), 4096)]);
        assert_eq!(report.compression, Compression::Lz4);
    });
}

#[test]
fn a_crash_at_any_operation_of_the_first_write_leaves_a_usable_group() {
    for replicas in [1, 2] {
        let is_acknowledged = Rc::new(Cell::new(false));
        // Each run crashes slightly later, until the write is acknowledged before the crash.
        for step in (0..).take_while(|_| !is_acknowledged.get()) {
            let is_acknowledged = Rc::clone(&is_acknowledged);
            run(1, replicas, |node| async move {
                let (groups, done) = (node.format().await, Rc::clone(&is_acknowledged));
                node.world.env().spawn(async move { done.set(write(&groups, GROUP).await.is_ok()) });
                node.wait(Duration::from_micros(40) * step).await;
                assert!(node.state.is_written.get() || !is_acknowledged.get());
                let groups = node.restart().await;
                assert!(node.state.is_written.get() || chunks(&groups) == 0, "step {step}");
                let block = node.read(&groups, 1).await;
                assert!(block == filled(4096, 7)[..] || (!is_acknowledged.get() && block == [0; 4096]));
                write(&groups, GROUP).await.unwrap();
                drop(groups);
                let groups = node.restart().await;
                assert_eq!(node.read(&groups, 1).await, &filled(4096, 7)[..]);
                assert_eq!(node.read(&groups, 2).await, [0; 4096]);
            });
        }
    }
}

#[test]
fn a_control_state_from_before_the_first_write_does_not_hide_the_data() {
    run(1, 1, |node| async move {
        write(&node.format().await, GROUP).await.unwrap();
        node.state.is_written.set(false);
        let groups = node.restart().await;
        assert_eq!(node.read(&groups, 1).await, &filled(4096, 7)[..]);
        assert!(node.state.is_written.get());
    });
}

#[test]
fn a_corrupt_lane_with_data_is_not_taken_for_an_interrupted_first_write() {
    run(1, 1, |node| async move {
        let groups = node.format().await;
        write(&groups, GROUP).await.unwrap();
        let listed = groups.pool().list(Some(GROUP));
        let checkpoint = listed.iter().find(|stat| stat.id.kind == SegmentKind::Checkpoint).unwrap();
        groups.pool().delete(checkpoint.id, checkpoint.epoch).await.unwrap();
        node.world.restart(Crash::Power);
        let groups = node.groups_over(node.world.open_pool().await).await;
        assert!(groups.open_unwritten(GROUP, node.unwritten()).await.is_err());
        assert!(groups.pool().list(Some(GROUP)).iter().any(|stat| stat.id.kind == SegmentKind::Log));
    });
}

#[test]
fn the_first_write_succeeds_while_a_device_is_missing() {
    run(1, 2, |node| async move {
        drop(node.format().await);
        node.world.absent.borrow_mut().insert(0);
        write(&node.restart().await, GROUP).await.unwrap();
        node.world.absent.borrow_mut().clear();
        let groups = node.restart().await;
        groups.rebuild(|_, _| {}).await.unwrap();
        assert_eq!(groups.replication()[&GROUP].degraded_segments, 0);
        drop(groups);
        node.world.absent.borrow_mut().insert(1);
        assert_eq!(node.read(&node.restart().await, 1).await, &filled(4096, 7)[..]);
    });
}

#[test]
fn restarts_add_nothing_to_an_idle_group() {
    for (replicas, is_clean) in [(1, false), (1, true), (2, false)] {
        run(1, replicas, |node| async move {
            let mut groups = node.format().await;
            write(&groups, GROUP).await.unwrap();
            for restart in 0..8 {
                if is_clean {
                    groups.close().await;
                }
                drop(groups);
                groups = node.restart().await;
                node.wait(Duration::from_secs(1)).await;
                // The four segments of a new lane, and the sealed one with the data.
                let most = if is_clean { 5 } else { 6 };
                assert!(chunks(&groups) <= most * replicas, "{restart}: {:?}", groups.pool().list(None));
            }
        });
    }
}

#[test]
fn first_writes_to_a_full_pool_get_no_space_and_leave_the_reserve_alone() {
    run(1, 1, |node| async move {
        let groups = node.format().await;
        let free = groups.pool().info().free as usize;
        let all: Vec<_> = (0..20).map(|at| LaneKey(0x100 + at)).collect();
        all.iter().for_each(|key| groups.declare_unwritten(*key, node.unwritten()));
        let written = join(all.iter().map(|key| write(&groups, *key))).await;
        assert!(
            written.iter().all(|result| matches!(result, Ok(()) | Err(DiskError::NoSpace))),
            "{written:?}"
        );
        assert_eq!(written.iter().flatten().count(), free / 4);
        assert_eq!((chunks(&groups), groups.pool().reserved_chunks()), (free / 4 * 4, 0));
        assert!(groups.reports().values().all(|report| report.reclaimable_bytes == 0));

        assert_eq!(write(&groups, GROUP).await, Err(DiskError::NoSpace));
        for volume in [1, 2] {
            groups.delete_volume(all[0], id(volume)).await.unwrap();
        }
        write(&groups, GROUP).await.unwrap();
    });
}

#[test]
fn reclaimable_space_is_reclaimed_for_a_first_write() {
    run(1, 1, |node| async move {
        let (groups, busy) = (node.format().await, LaneKey(0x100));
        groups.create_volume(busy, id(1), SIZE_BYTES, Compression::None).await.unwrap();
        let disk = groups.disk(busy, id(1), 4096).unwrap();
        let mut end = 0;
        while disk.write(end, filled(32 << 10, 1), Durability::Fua).await.is_ok() {
            end += 32 << 10;
        }
        assert_eq!(write(&groups, GROUP).await, Err(DiskError::NoSpace));
        for start in (0..end).step_by(64 << 10) {
            disk.discard(ByteRange { start, len: 32 << 10 }).await.unwrap();
        }
        let before = groups.reports().remove(&busy).unwrap();
        assert!(before.reclaimable_bytes > before.physical_bytes / 4, "{before:?}");
        write(&groups, GROUP).await.unwrap();
        for _ in 0..20 {
            groups.make_space(None).await;
        }
        let after = groups.reports().remove(&busy).unwrap();
        assert!(
            after.physical_bytes <= before.physical_bytes - before.reclaimable_bytes,
            "{before:?} {after:?}"
        );
    });
}
