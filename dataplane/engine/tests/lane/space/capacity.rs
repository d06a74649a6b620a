//! Lanes fill a pool of any shape as far as their replica count allows, and survive the failure of any one
//! device while the log moves between devices.

use std::collections::BTreeMap;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{DeviceClass, LaneId, LaneKey};
use ashlar_engine::lane::{LaneConfig, LaneError};
use ashlar_engine::remote::AnyPool;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join;
use ashlar_sim::{DiskGeometry, Profile, Sim};

use crate::devices::faults::Fault;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, stores_in, tiny};
use crate::seeds::reproducible;

const SLOT_BYTES: u64 = 256 << 10;
const WRITE_BYTES: u64 = 60 << 10;

/// Runs `body` on a node with one device per entry of `slots`, which gives its slot count.
fn run<F>(seed: u64, config: LaneConfig, slots: &[u64], replicas: usize, body: impl FnOnce(World) -> F)
where
    F: Future<Output = ()> + 'static,
{
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let disks: Vec<_> = slots.iter().map(|slots| DiskGeometry::of_bytes((slots + 1) * SLOT_BYTES)).collect();
    let mut world = World::with_disks(&control, config, &disks);
    (world.slot_bytes, world.replicas) = (SLOT_BYTES as u32, replicas);
    control.goal_on(world.node, 0, |_| body(world));
    sim.run().unwrap_or_else(|failure| panic!("{slots:?}, {replicas} replicas: {failure}"));
}

/// Writes volume 1 sequentially until the pool is full. Returns the bytes written.
async fn fill(lane: &SimLane) -> u64 {
    let (disk, data) = (lane.disk(1, 4096), filled(WRITE_BYTES as usize, 1));
    let mut written = 0;
    loop {
        match disk.write(written, data.clone(), Durability::Fua).await {
            Ok(()) => written += WRITE_BYTES,
            Err(DiskError::NoSpace) => return written,
            Err(error) => panic!("{error}"),
        }
    }
}

fn config() -> LaneConfig {
    LaneConfig { batch_bytes: 64 << 10, ..LaneConfig::default() }
}

#[test]
fn thin_volumes_fill_the_usable_capacity() {
    let pools: [(&[u64], usize, u64); 5] = [
        (&[60, 60, 60], 2, 1),
        (&[40, 40, 40, 40, 40], 2, 2),
        (&[120, 40, 40, 40], 2, 1),
        (&[50, 50, 50, 50], 3, 1),
        (&[150, 60, 40, 40, 30], 3, 2),
    ];
    for (slots, replicas, lanes) in pools {
        run(1, config(), slots, replicas, |world| async move {
            let pool = world.format_pool().await;
            let capacity = || pool.capacity(DeviceClass::ANY, replicas as u8, &BTreeMap::new());
            let possible_bytes = capacity().free_bytes;
            let mut open = Vec::new();
            for at in 0..lanes {
                let lane = LaneId { key: LaneKey(0x70 + at), index: 0 };
                let stores = stores_in(&AnyPool::Local(pool.clone()), lane, replicas).await;
                let lane = world.create_lane(&stores, lane).await;
                lane.create_volume(id(1), 1 << 30).await.unwrap();
                open.push(lane);
            }
            let written_bytes: u64 = join(open.iter().map(fill)).await.into_iter().sum();
            let used_bytes: u64 = open.iter().map(|lane| lane.report().physical_bytes).sum();
            assert!(used_bytes * 10 >= possible_bytes * 9, "{slots:?}: {used_bytes} of {possible_bytes}");
            // With segments this small, headers and padding take up to 25 %.
            let stored_bytes = written_bytes * replicas as u64;
            assert!(stored_bytes * 3 >= possible_bytes * 2, "{slots:?}: {stored_bytes} of {possible_bytes}");
            assert!(capacity().free_bytes * 20 < possible_bytes, "{slots:?}: {:?}", capacity());
        });
    }
}

#[test]
fn largest_thick_volume_is_writable_without_using_the_gc_reserve() {
    run(1, config(), &[70, 50, 40], 2, |world| async move {
        let pool = world.format_pool().await;
        let stores = stores_in(&AnyPool::Local(pool.clone()), crate::harness::world::LANE, 2).await;
        let lane = world.create(&stores).await;
        let rejected = lane.create_thick_volume(id(1), 1 << 30).await;
        let Err(LaneError::ReservationRefused { bytes_max, .. }) = rejected else { panic!("{rejected:?}") };
        let volume = lane.create_thick_volume(id(1), bytes_max).await.unwrap();
        assert_eq!(pool.capacity(DeviceClass::ANY, 2, &BTreeMap::new()).free_bytes, 0);
        for at in 0..bytes_max / WRITE_BYTES {
            write(&lane, volume, at * WRITE_BYTES, WRITE_BYTES as usize, 1).await;
        }
        let free: Vec<_> = pool.stores().iter().map(|store| store.free_with_reserve()).collect();
        assert!(free.iter().all(|slots| *slots >= 12), "{free:?}");
    });
}

#[test]
fn capacity_excludes_space_that_cannot_be_replicated() {
    run(1, config(), &[200, 40], 2, |world| async move {
        let pool = world.format_pool().await;
        let [large, small] = [0, 1].map(|at| pool.stores()[at].info());
        let free_slots = |replicas, reclaimable: &BTreeMap<_, _>| {
            pool.capacity(DeviceClass::ANY, replicas, reclaimable).free_bytes / u64::from(small.chunk_bytes)
        };
        assert_eq!(free_slots(1, &BTreeMap::new()), u64::from(large.free + small.free));
        assert_eq!(free_slots(2, &BTreeMap::new()), u64::from(2 * small.free));
        let one_slot_of = |device| BTreeMap::from([(device, u64::from(small.chunk_bytes))]);
        assert_eq!(free_slots(2, &one_slot_of(large.device)), u64::from(2 * small.free));
        assert_eq!(free_slots(2, &one_slot_of(small.device)), u64::from(2 * small.free + 2));
    });
}

/// Most of the time three segments are open, spread over all three devices.
#[test]
fn any_device_can_fail_while_the_log_changes_devices() {
    const BYTES: usize = 20 << 10;
    for seed in 0..24 {
        run(seed, tiny(3), &[60, 60, 60], 2, |mut world| async move {
            world.slot_bytes = 64 << 10;
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), 1 << 30).await.unwrap();
            let (world, lane) = (&world, &lane);
            let writer = |first: u64| async move {
                for at in (first..48).step_by(6) {
                    if at == 12 + seed {
                        Fault::Gone.begin(&world.disk_states[seed as usize % 3], &world.env());
                    }
                    write(lane, volume, at * BYTES as u64, BYTES, at as u8).await;
                }
            };
            join((0..6).map(writer)).await;
            for at in 0..48 {
                assert_eq!(read(lane, volume, at * BYTES as u64, BYTES).await, &filled(BYTES, at as u8)[..]);
            }
        });
    }
}
