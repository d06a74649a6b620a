//! A lane with a replica on each node, of which two must remain.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{DeviceClass, LaneKey, StoreSet};
use ashlar_engine::lane::Compression;
use ashlar_engine::lane_set::{LanePlacement, UnwrittenLane};
use ashlar_engine::layout::{Layout, StoreRecord};
use ashlar_engine::log::LocalCoordinator;
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::{DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::memcpy::{CopyPath, thread_copied_bytes};
use ashlar_env::units::VolumeId;
use ashlar_env::{BufMut, BufPool, Disk, Rng};
use ashlar_sim::conformance::sleep;

use crate::cluster::{Cluster, NODES, device, ms, run};

const KEY: LaneKey = LaneKey(7);
const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const BLOCKS: usize = 64;

async fn block() -> BufMut {
    BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(4096).await
}

/// The lane, its owner, and the last acknowledged value of each block.
struct Volume<'a> {
    cluster: &'a Cluster,
    coordinator: LocalCoordinator,
    owner: usize,
    layout: Layout,
    values: [u8; BLOCKS],
}

impl<'a> Volume<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        Self::on(cluster, vec![0, 1, 2])
    }

    fn on(cluster: &'a Cluster, nodes: Vec<u64>) -> Self {
        let coordinator = LocalCoordinator::default();
        let volume =
            Self { cluster, coordinator, owner: 0, layout: Layout::on_nodes(nodes), values: [0; BLOCKS] };
        volume.declare();
        volume
    }

    async fn create(cluster: &'a Cluster) -> Self {
        Self::create_on(cluster, vec![0, 1, 2]).await
    }

    async fn create_on(cluster: &'a Cluster, nodes: Vec<u64>) -> Self {
        let (volume, lanes) = (Self::on(cluster, nodes), cluster.node(0).lanes.clone());
        lanes.create_volume(KEY, VOLUME, BLOCKS as u64 * 4096, Compression::None).await.unwrap();
        volume
    }

    fn declare(&self) {
        let layout = Layout { min_replicas: self.layout.replicas().min(2), ..self.layout.clone() };
        let coordinator = Rc::new(self.coordinator.clone());
        self.cluster.node(self.owner).lanes.declare(KEY, LanePlacement { layout, coordinator });
    }

    /// Gives the place of the store `number` to a new store on `node`, from the next takeover on. Returns the new number.
    fn replace(&mut self, number: u8, node: u64) -> u8 {
        let Layout { stores, copysets, .. } = &mut self.layout;
        let old = stores.iter_mut().find(|store| store.number == number).unwrap();
        old.is_leaving = true;
        let new =
            StoreRecord { domain: old.domain, ..StoreRecord::new(stores.last().unwrap().number + 1, node) };
        copysets[0] = copysets[0].without(StoreSet::single(number)).with(StoreSet::single(new.number));
        stores.push(new);
        stores.last().unwrap().number
    }

    /// Removes the leaving stores, which the lane must have vacated.
    async fn release(&mut self) {
        let lane = self.cluster.node(self.owner).lanes.lane(KEY).unwrap();
        lane.update_status().await;
        assert_eq!(lane.replication_status().vacated, self.layout.leaving());
        self.layout.stores.retain(|store| !store.is_leaving);
    }

    fn disk(&self) -> impl Disk + use<> {
        self.cluster.node(self.owner).lanes.disk(KEY, VOLUME, 4096).unwrap()
    }

    async fn take_over(&mut self, owner: usize) {
        self.owner = owner;
        let node = self.cluster.node(owner);
        node.lanes.take_offline(KEY).await;
        self.declare();
        node.lanes.open(KEY).await.unwrap();
    }

    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let (at, mut data) = (self.cluster.env.random_below(BLOCKS as u64), block().await);
            let value = &mut self.values[at as usize];
            *value = value.wrapping_add(1);
            data.fill(*value);
            self.disk().write(at * 4096, data.freeze(), Durability::Fua).await.unwrap();
        }
    }

    async fn verify(&self) {
        for (at, value) in (0..).zip(self.values) {
            let data = self.disk().read(at * 4096, block().await).await.unwrap();
            assert!(data.iter().all(|byte| *byte == value), "block {at} has {}, not {value}", data[0]);
        }
    }

    /// Rebuilds until every segment has all replicas. Returns the number of replicas that were copied.
    async fn rebuild(&self) -> u64 {
        let lane = self.cluster.node(self.owner).lanes.lane(KEY).unwrap();
        let mut copied = 0;
        for _ in 0..100 {
            sleep(&self.cluster.env, ms(200)).await;
            copied += lane.rebuild(|_, _| ()).await.unwrap_or(0);
            if lane.replication_status().degraded_segments == 0 {
                return copied;
            }
        }
        panic!("the lane stays degraded: {:?}", lane.replication_status());
    }
}

#[test]
fn a_write_sends_one_request_to_each_replica_without_waiting_for_the_local_append() {
    run(1, async |cluster| {
        let mut volume = Volume::create(cluster).await;
        volume.write(1).await;
        sleep(&cluster.env, ms(500)).await;
        let take_requests =
            || [0, 1, 2].map(|at| cluster.node(at).routing.received.swap(0, Ordering::Relaxed));
        let hang = |is_hung| cluster.disks[0].map(|disk| cluster.control.set_disk_hung(disk, is_hung));
        take_requests();
        hang(true);
        let mut write = std::pin::pin!(volume.write(1));
        assert!(ashlar_env::timeout::within(&cluster.env, ms(10), write.as_mut()).await.is_none());
        assert_eq!(take_requests(), [0, 1, 1]);
        hang(false);
        write.await;
        assert_eq!(take_requests(), [0, 0, 0]);
    });
}

#[test]
fn large_writes_reach_all_replicas_almost_without_copies() {
    const BYTES: u64 = 56 << 10;
    const WRITES: u64 = 32;
    run(1, async |cluster| {
        let disk = Volume::create(cluster).await.disk();
        let mut data = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(BYTES as usize).await;
        data.fill(1);
        let (data, copied) = (data.freeze(), || CopyPath::ALL.map(thread_copied_bytes).iter().sum::<u64>());
        for depth in [1, WRITES] {
            let before = copied();
            for _ in 0..WRITES / depth {
                let writes = (0..depth).map(|nth| disk.write(nth % 4 * BYTES, data.clone(), Durability::Fua));
                assert!(join(writes).await.iter().all(Result::is_ok));
            }
            // The sum of all nodes. It includes the padded record that ends each of the tiny segments.
            let percent = 100 * (copied() - before) / (WRITES * BYTES);
            assert!(percent <= 15, "{percent} % at depth {depth}");
        }
    });
}

#[test]
fn a_new_owner_finds_all_writes_and_deposes_the_old_one() {
    run(1, async |cluster| {
        let mut volume = Volume::create(cluster).await;
        volume.write(50).await;
        for index in 0..NODES {
            let chunks = cluster.node(index).pool().list(None);
            assert!(
                !chunks.is_empty() && chunks.iter().all(|stat| usize::from(stat.id.store_number) == index)
            );
        }
        let old = volume.disk();
        volume.take_over(2).await;
        assert_eq!(old.write(0, block().await.freeze(), Durability::Fua).await, Err(DiskError::Gone));
        volume.verify().await;
    });
}

#[test]
fn an_unwritten_lane_is_created_while_a_node_is_down() {
    run(1, async |cluster| {
        let (mut volume, lanes) = (Volume::new(cluster), cluster.node(0).lanes.clone());
        let volumes = [(VOLUME, BLOCKS as u64 * 4096)].into();
        cluster.set_down(1, true);
        lanes
            .open_unwritten(KEY, UnwrittenLane { replicas: NODES, compression: Compression::None, volumes })
            .await
            .unwrap();
        lanes.materialize(KEY).await.unwrap();
        volume.write(20).await;
        assert_eq!(cluster.node(1).pool().list(None), []);
        cluster.set_down(1, false);
        volume.rebuild().await;
        cluster.set_down(0, true);
        volume.take_over(1).await;
        volume.verify().await;
    });
}

#[test]
fn a_thick_volume_reserves_space_on_every_node() {
    run(1, async |cluster| {
        let (_volume, lanes) = (Volume::new(cluster), cluster.node(0).lanes.clone());
        lanes.create_thick_volume(KEY, VOLUME, 8 << 20, Compression::None).await.unwrap();
        let reserved = |index| cluster.node(index).pool().reserved_chunks(DeviceClass::ANY);
        assert!((0..NODES).all(|index| (64..160).contains(&reserved(index))), "{}", reserved(1));
    });
}

#[test]
fn a_returning_node_receives_only_what_it_missed() {
    run(1, async |cluster| {
        let mut volume = Volume::create(cluster).await;
        volume.write(300).await;
        cluster.restart(1);
        volume.write(10).await;
        cluster.open_device(1, 0).await;
        cluster.open_device(1, 1).await;
        let (copied, stored) = (volume.rebuild().await, cluster.node(1).pool().list(None).len());
        assert!((1..=5).contains(&copied) && stored > 10, "{copied} of {stored} replicas were copied");
    });
}

#[test]
fn a_replica_moves_to_the_new_owner() {
    for (nodes, is_source_down) in [(vec![0], false), (vec![0, 1], false), (vec![0, 1], true)] {
        run(1, async move |cluster| {
            let mut volume = Volume::create_on(cluster, nodes).await;
            volume.write(100).await;
            cluster.set_down(0, is_source_down);
            volume.replace(0, 2);
            volume.take_over(2).await;
            volume.write(10).await;
            let lanes = cluster.node(2).lanes.clone();
            let lane = lanes.lane(KEY).unwrap();
            assert_eq!(lane.replication_status().degraded_segments > 0, is_source_down);
            assert!(lane.replication_status().vacated.is_empty());
            // Without the source, the takeover has already copied the log.
            assert!(volume.rebuild().await > 5 || is_source_down);
            volume.release().await;

            cluster.set_down(0, true);

            volume.take_over(2).await;
            volume.verify().await;
            assert_eq!(lanes.lane(KEY).unwrap().replication_status().degraded_segments, 0);
        });
    }
}

/// Returns the number of segments of which a device of `node` has several chunks.
fn colocated_segments(cluster: &Cluster, node: usize) -> usize {
    let chunks = cluster.node(node).stores().into_iter().map(|store| store.list(None));
    chunks.map(|all| all.windows(2).filter(|two| two[0].id.segment == two[1].id.segment).count()).sum()
}

#[test]
fn two_replicas_on_one_node_survive_the_loss_of_either_device() {
    for (owner, lost) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        run(1, async move |cluster| {
            let mut volume = Volume::create_on(cluster, vec![1, 1]).await;
            volume.take_over(owner).await;
            volume.write(100).await;
            assert_eq!(colocated_segments(cluster, 1), 0);
            cluster.lose_device(1, lost);
            sleep(&cluster.env, ms(2000)).await;
            volume.verify().await;
        });
    }
}

#[test]
fn a_thick_volume_reserves_space_for_each_regular_store_of_a_node() {
    run(1, async |cluster| {
        let mut volume = Volume::on(cluster, vec![1, 1, 2]);
        volume.layout.stores.push(StoreRecord { is_leaving: true, ..StoreRecord::new(3, 2) });
        volume.declare();
        cluster.node(0).lanes.create_thick_volume(KEY, VOLUME, 2 << 20, Compression::None).await.unwrap();
        let reserved = |index| cluster.node(index).pool().reserved_chunks(DeviceClass::ANY);
        assert!(reserved(2) >= 16 && reserved(1) == 2 * reserved(2), "{} and {}", reserved(1), reserved(2));
    });
}

#[test]
fn replicas_move_from_devices_to_nodes_and_back() {
    for owner in 0..NODES {
        run(1, async move |cluster| {
            let mut volume = Volume::create_on(cluster, vec![0, 0]).await;
            let mut number = 1;
            for (from, to) in [(0, 1), (1, 0)] {
                volume.write(60).await;
                let leaving = number;
                number = volume.replace(leaving, to);
                volume.take_over(owner).await;
                volume.write(60).await;
                assert!(volume.rebuild().await > 0);
                volume.release().await;

                volume.take_over(owner).await;
                let pool = cluster.node(from).pool().clone();
                let mut ids = pool.chunks_of_lane(KEY).await;
                ids.retain(|id| id.store_number == leaving);
                assert_eq!(pool.discard_chunks(&ids, pool.fence_of(KEY)).await, Ok(true));
                volume.verify().await;
                let status = cluster.node(owner).lanes.lane(KEY).unwrap().replication_status();
                assert_eq!((status.degraded_segments, colocated_segments(cluster, 0)), (0, 0));
            }
        });
    }
}

#[test]
fn a_device_is_drained_while_a_remote_owner_writes() {
    run(1, async |cluster| {
        let mut volume = Volume::create(cluster).await;
        let replica = cluster.node(1);
        // All chunks, including the open ones, are on the device to be drained.
        replica.pool().close(device(1, 1)).unwrap();
        volume.write(60).await;
        replica.pool().reopen(device(1, 1)).unwrap();
        replica.pool().set_leaving(device(1, 0), true).unwrap();
        let lane = cluster.node(0).lanes.lane(KEY).unwrap();
        let has_work = || lane.replication_status().rebuildable_segments > 0;
        cluster.until("the owner sees the mark", has_work).await;
        for passes in 0.. {
            let status = lane.replication_status();
            assert!(passes < 4 && status.replicas_min == 3, "{status:?}");
            volume.write(1).await;
            lane.rebuild(|_, _| ()).await.unwrap();
            if !has_work() {
                break;
            }
        }
        replica.pool().remove(device(1, 0), false).unwrap();
        assert_eq!(volume.rebuild().await, 0, "no replica was lost");
        cluster.set_down(0, true);
        volume.take_over(1).await;
        volume.verify().await;
    });
}

#[test]
fn random_faults_lose_no_write() {
    for seed in ashlar_sim::selection::seeds(0..2) {
        run(seed, async |cluster| {
            let mut volume = Volume::create(cluster).await;
            for _ in 0..8 {
                let other = (volume.owner + 1 + cluster.env.random_below(2) as usize) % NODES;
                strike(&mut volume, other).await;
                volume.write(10).await;
                volume.verify().await;
                volume.rebuild().await;
            }
        });
    }
}

/// Injects a fault that concerns node `other`, writes during it, and ends it.
async fn strike(volume: &mut Volume<'_>, other: usize) {
    let (cluster, before) = (volume.cluster, volume.owner);
    let (control, machines) = (&cluster.control, cluster.machines);
    match cluster.env.random_below(6) {
        0 => control.reset_connections(machines[other]),
        1 => {
            control.set_partition(machines[before], machines[other], true);
            volume.write(20).await;
            control.set_partition(machines[before], machines[other], false);
        }
        2 => {
            cluster.restart(other);
            volume.write(20).await;
            cluster.open_device(other, 0).await;
            cluster.open_device(other, 1).await;
        }
        3 => {
            let at = cluster.env.random_below(2) as usize;
            cluster.lose_device(other, at);
            volume.write(20).await;
            sleep(&cluster.env, ms(1500)).await;
            volume.rebuild().await;
            cluster.open_device(other, at).await;
        }
        4 => {
            cluster.set_down(before, true);
            volume.take_over(other).await;
            volume.write(20).await;
            cluster.set_down(before, false);
        }
        _ => control.pause(machines[other], ms(cluster.env.random_below(3000))),
    }
}
