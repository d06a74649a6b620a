//! Writes to thick volumes never fail for lack of space, regardless of other volumes, snapshots and crashes.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Compression, LaneConfig, LaneError};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Marks, Prng, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::admin::{Admin, Model, Pending};
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{LANE, SimLane, World, tiny, tiny_defragmenting};
use crate::seeds::{reproducible, seeds};
use crate::workload::random::Workload;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Another lane in the same pool.
const NEIGHBOUR: LaneId = LaneId { key: LaneKey(0x77), index: 0 };

/// Runs `body` on a disk sized for 128 slots of 128 KiB, two of which do not fit.
fn run<F: Future<Output = ()> + 'static>(body: impl FnOnce(World) -> F) {
    run_boxed(boxed(body));
}

fn run_boxed(body: Body<'_, World>) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, tiny(7), DiskGeometry::of_bytes(16 << 20));
    world.slot_bytes = 128 << 10;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |_| body(world));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Writes a volume until space runs out or the volume ends. Returns the bytes written.
async fn fill(lane: &SimLane, volume: u32, size_bytes: u64) -> u64 {
    let disk = lane.disk(volume, 4096);
    for start in (0..size_bytes).step_by(8 << 10) {
        match disk.write(start, filled(8 << 10, 3), Durability::Fua).await {
            Ok(()) => {}
            Err(DiskError::NoSpace) => return start,
            Err(error) => panic!("{error}"),
        }
    }
    size_bytes
}

/// Overwrites a whole volume in permuted order. One piece in seven is discarded first.
async fn overwrite(env: &SimEnv, lane: &SimLane, volume: u32, size_bytes: u64, with: u8) {
    let disk = lane.disk(volume, 4096);
    let pieces = size_bytes / (8 * KIB);
    let first = env.random_below(pieces);
    for at in 0..pieces {
        // This visits every piece, because 7 is coprime to the number of pieces, a power of two.
        let start = ((first + at * 7) % pieces) * 8 * KIB;
        if at % 7 == 0 {
            disk.discard(ByteRange { start, len: 8 * KIB }).await.unwrap();
        }
        write(lane, volume, start, 8 << 10, with).await;
    }
    for start in (0..size_bytes).step_by(1 << 20) {
        assert_eq!(read(lane, volume, start, 8 << 10).await, &filled(8 << 10, with)[..]);
    }
}

/// Asserts that the reservation of each thick volume covers everything except its exclusive data.
async fn assert_reservations_valid(lane: &SimLane) {
    let report = lane.check().await.unwrap();
    assert!(report.is_valid(), "{report:?}");
    for volume in lane.report().volumes {
        let exclusive = lane.exclusive_bytes_of(volume.number).await.unwrap();
        if volume.thick {
            let all = volume.size_bytes.next_multiple_of(4096);
            assert!(volume.reserved_bytes + exclusive >= all, "{volume:?} has {exclusive} exclusive bytes");
        } else {
            assert_eq!(volume.reserved_bytes, 0);
        }
    }
}

#[test]
fn concurrent_snapshots_get_distinct_numbers() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        lane.create_thick_volume(id(1), MIB).await.unwrap();
        let (env, numbers) = (world.env(), Rc::new(RefCell::new(Vec::new())));
        for _ in 0..4 {
            let (lane, numbers) = (lane.clone(), Rc::clone(&numbers));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                for _ in 0..4 {
                    let number = lane.snapshot().await.unwrap();
                    numbers.borrow_mut().push(number);
                }
            });
        }
        while numbers.borrow().len() < 16 {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
        let mut numbers = numbers.take();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 16, "{numbers:?}");
        assert_eq!(lane.report().snapshots.len(), 16);
        drop(lane);
        world.restart(Crash::Process);
        // Recovery would fail unless the snapshots were taken in the order of their numbers.
        let (lane, _) = world.open().await.unwrap();
        assert_eq!(lane.report().snapshots.len(), 16);
    });
}

#[test]
fn thick_volume_stays_writable_when_neighbours_fill_the_pool() {
    run(|world| async move {
        let stores = world.format().await;
        let lane = world.create(&stores).await;
        let env = world.env();
        let size = 4 * MIB;
        let thick = lane.create_thick_volume(id(1), size).await.unwrap();
        let sibling = lane.create_volume(id(2), 16 * MIB).await.unwrap();
        let other = world.create_lane(&stores, NEIGHBOUR).await;
        let thin = other.create_volume(id(3), 64 * MIB).await.unwrap();
        assert!(fill(&other, thin, 64 * MIB).await > MIB);
        assert!(fill(&lane, sibling, 16 * MIB).await < 2 * MIB);
        for round in 0..3 {
            overwrite(&env, &lane, thick, size, round).await;
            // Space that was freed meanwhile must not go to the other volumes.
            fill(&other, thin, 64 * MIB).await;
            fill(&lane, sibling, 16 * MIB).await;
        }
        assert_reservations_valid(&lane).await;
        let volumes = lane.report().volumes;
        assert!(volumes[0].thick && volumes[0].reserved_bytes == 0, "{volumes:?}");
        // The volume keeps its reservation when it is discarded.
        lane.disk(thick, 4096).discard(ByteRange { start: 0, len: size }).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert_eq!(lane.report().volumes[0].reserved_bytes, size);
        fill(&other, thin, 64 * MIB).await;
        overwrite(&env, &lane, thick, size, 9).await;

        // The reservation also survives a crash.
        drop((lane, other, stores));
        world.restart(Crash::Power);
        let stores = world.stores().await;
        let lane = world.open_lane(&stores, LANE).await.unwrap();
        let other = world.open_lane(&stores, NEIGHBOUR).await.unwrap();
        fill(&other, thin, 64 * MIB).await;
        overwrite(&world.env(), &lane, thick, size, 10).await;
        assert_reservations_valid(&lane).await;
        other.delete_volume(thin).await.unwrap();
        lane.delete_volume(thick).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert!(fill(&lane, sibling, 16 * MIB).await > 4 * MIB);
    });
}

#[test]
fn failed_reservation_changes_nothing() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let rejected = |result: Result<_, LaneError>| match result {
            Err(LaneError::ReservationRefused { bytes, bytes_max, .. }) => (bytes, bytes_max),
            other => panic!("{other:?}"),
        };
        let (bytes, largest) = rejected(lane.create_thick_volume(id(1), 15 * MIB).await.map(|_| ()));
        assert!(bytes == 15 * MIB && (8 * MIB..15 * MIB).contains(&largest), "{largest} of {bytes} bytes");
        // The reported maximum fits, and a larger size does not.
        let most = lane.create_thick_volume(id(1), largest).await.unwrap();
        assert_eq!(rejected(lane.resize_volume(most, largest + MIB).await).0, MIB);
        lane.delete_volume(most).await.unwrap();
        let thick = lane.create_thick_volume(id(1), 4 * MIB).await.unwrap();
        let (bytes, more) = rejected(lane.resize_volume(thick, 16 * MIB).await);
        assert!(
            bytes == 12 * MIB && (4 * MIB + more).abs_diff(largest) < MIB,
            "{more} more, {largest} in all"
        );
        lane.resize_volume(thick, 5 * MIB).await.unwrap();
        overwrite(&world.env(), &lane, thick, 4 * MIB, 1).await;
        let first = lane.snapshot().await.unwrap();
        assert_eq!(lane.report().volumes[0].reserved_bytes, 5 * MIB);
        let thin = lane.create_volume(id(2), 16 * MIB).await.unwrap();
        fill(&lane, thin, 16 * MIB).await;
        overwrite(&world.env(), &lane, thick, 4 * MIB, 2).await;
        // A snapshot would need the whole volume's space twice. Blocks not yet known to be overwritten are
        // already reserved.
        let (bytes, _) = rejected(lane.snapshot().await.map(|_| ()));
        assert!((3 * MIB..=4 * MIB).contains(&bytes), "{bytes}");
        overwrite(&world.env(), &lane, thick, 4 * MIB, 3).await;
        assert_reservations_valid(&lane).await;
        lane.delete_snapshot(first).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert_eq!(lane.report().volumes[0].reserved_bytes, MIB);
        lane.delete_volume(thin).await.unwrap();
        assert_reservations_valid(&lane).await;
        let second = lane.snapshot().await.unwrap();
        // After the restore, the volume shares all its blocks with the snapshot.
        overwrite(&world.env(), &lane, thick, 4 * MIB, 4).await;
        lane.restore(second).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert_eq!(lane.report().volumes[0].reserved_bytes, 5 * MIB);
        lane.delete_snapshot(second).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert_eq!(lane.report().volumes[0].reserved_bytes, MIB);
        lane.resize_volume(thick, MIB).await.unwrap();
        assert_reservations_valid(&lane).await;
        assert_eq!(lane.report().volumes[0].reserved_bytes, 0);
    });
}

/// Deletes the first of two snapshots and immediately takes a third, concurrently with a write. If
/// `overwritten`, the volume was overwritten after the second snapshot, so the third fits only once the first
/// is reclaimed.
fn rotate(overwritten: bool) {
    run(move |world| async move {
        let lane = world.create(&world.format().await).await;
        let Err(LaneError::ReservationRefused { bytes_max, .. }) =
            lane.create_thick_volume(id(1), 15 * MIB).await
        else {
            panic!("an oversized thick volume was created");
        };
        // The volume fits into the pool three times, but not four.
        let size = bytes_max * 2 / 7 / (8 * KIB) * (8 * KIB);
        let thick = lane.create_thick_volume(id(1), size).await.unwrap();
        fill(&lane, thick, size).await;
        let first = lane.snapshot().await.unwrap();
        fill(&lane, thick, size).await;
        lane.snapshot().await.unwrap();
        if overwritten {
            fill(&lane, thick, size).await;
        }
        lane.roll().await.unwrap();

        lane.delete_snapshot(first).await.unwrap();
        let created = Rc::new(Cell::new(false));
        let (rotated, done) = (lane.clone(), Rc::clone(&created));
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            rotated.snapshot().await.unwrap();
            done.set(true);
        });
        let env = world.env();
        env.sleep_until(env.now().plus(Duration::from_micros(1))).await;
        write(&lane, thick, 0, 4096, 9).await;
        assert_eq!(lane.activity().snapshots_reclaimed, 0, "the write waited for reclamation");
        while !created.get() {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
        assert_eq!(lane.activity().snapshots_reclaimed, u64::from(overwritten));
        overwrite(&env, &lane, thick, MIB, 4).await;
        assert_reservations_valid(&lane).await;
    });
}

#[test]
fn writes_proceed_while_a_snapshot_waits_for_reclamation() {
    rotate(true);
}

#[test]
fn snapshot_does_not_wait_for_reclamation_if_there_is_space() {
    rotate(false);
}

#[test]
fn reservations_do_not_rely_on_compression() {
    run(|world| async move {
        let stores = world.format().await;
        let lane = world.create(&stores).await;
        lane.set_compression(Compression::Lz4).await.unwrap();
        let thick = lane.create_thick_volume(id(1), 4 * MIB).await.unwrap();
        // Start with compressed data.
        overwrite(&world.env(), &lane, thick, 4 * MIB, 1).await;
        let other = world.create_lane(&stores, NEIGHBOUR).await;
        let thin = other.create_volume(id(3), 64 * MIB).await.unwrap();
        fill(&other, thin, 64 * MIB).await;
        lane.set_compression(Compression::None).await.unwrap();
        overwrite(&world.env(), &lane, thick, 4 * MIB, 2).await;
        assert_reservations_valid(&lane).await;
    });
}

/// Issues I/O to a neighbouring lane until `stop` is set.
async fn write_until_stopped(world: World, lane: SimLane, host: Host, stop: Rc<Cell<bool>>) {
    let env = world.env();
    for writer in (0..3).cycle() {
        if stop.get() {
            return;
        }
        host.step(&lane, writer).await;
        env.sleep_until(env.now().plus(Duration::from_micros(100))).await;
    }
}

/// Runs random I/O, snapshots, clones, restores and crashes on a thick and a thin volume of one lane, while
/// another lane fills the pool.
async fn live(workload: Workload, neighbour: Host, env: SimEnv) {
    let world = workload.world.clone();
    let stores = world.format().await;
    let mut lane = world.create(&stores).await;
    let hosts = workload.admin.hosts();
    let id = |number: u32| VolumeId(uuid::Uuid::from_u128(u128::from(number)));
    assert_eq!(lane.create_thick_volume(id(1), hosts[0].size_bytes()).await, Ok(1));
    assert_eq!(lane.create_volume(id(2), hosts[1].size_bytes()).await, Ok(2));
    let mut other = world.create_lane(&stores, NEIGHBOUR).await;
    assert_eq!(other.create_volume(id(9), neighbour.size_bytes()).await, Ok(1));
    drop(stores);
    for _ in 0..4 {
        let stop = Rc::new(Cell::new(false));
        let (writer, ended) = (
            write_until_stopped(world.clone(), other.clone(), neighbour.clone(), Rc::clone(&stop)),
            Rc::new(Cell::new(false)),
        );
        let done = Rc::clone(&ended);
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            writer.await;
            done.set(true);
        });
        let busy = workload.work(&lane);
        if env.random_below(2) == 0 {
            env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(60_000)))).await;
            workload.record_activity(&lane);
            drop((lane, other));
            world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
            for host in workload.admin.hosts().iter().chain([&neighbour]) {
                host.note_crash();
            }
            let stores = world.stores().await;
            lane = world.open_lane(&stores, LANE).await.expect("the disk is healthy");
            other = world.open_lane(&stores, NEIGHBOUR).await.expect("the disk is healthy");
            neighbour.active.set(0);
            workload.admin.reconcile(&lane).await;
        } else {
            workload.wait_idle(&env, &lane, &busy).await;
            stop.set(true);
            while !ended.get() {
                env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
            }
            workload.record_activity(&lane);
        }
        workload.audit(&lane, &env).await;
        assert_reservations_valid(&lane).await;
        neighbour.read_all(&other).await;
    }
}

pub fn random(seed: u64, marks: &mut Marks) {
    let mut rng = Prng::split(seed, "thick", 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let control = sim.control();
    let slots = 72 + rng.below(40);
    let mut world = World::new(
        &control,
        LaneConfig { checkpoint_bytes: 96 << 10, ..tiny_defragmenting(seed) },
        DiskGeometry::of_bytes(slots * (64 << 10)),
    );
    world.slot_bytes = 64 << 10;
    let chaos = control.node("chaos", 1);
    let (thick, thin) = (Host::new(&world, 1, 512, 8 * 96), Host::new(&world, 2, 4096, 90));
    thin.first_writer.set(16);
    let neighbour = Host::new(&world, 1, 4096, 4000);
    neighbour.first_writer.set(60_000);
    for host in [&thin, &neighbour] {
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let model = Model {
        hosts: vec![thick, thin],
        snapshots: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: false,
        snapshots_max: 2,
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 30 };
    control.goal_on(chaos, 0, |env| live(workload, neighbour, env));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    marks.merge(control.marks());
}

#[test]
fn thick_volumes_never_run_out_of_space_under_random_load() {
    let (seeds, mut marks) = (seeds(0..4), Marks::default());
    // Regression seed: a snapshot was taken while the exclusive bytes of thick volumes were being counted.
    let regression_seeds = [45];
    for seed in regression_seeds.into_iter().chain(seeds.clone().take(200)) {
        println!("seed {seed}");
        random(seed, &mut marks);
    }
    for (name, count) in marks.all() {
        println!("{count:6} {name}");
    }
    if seeds.end - seeds.start >= 15 {
        let wanted = ["a write ran out of space", "snapshot ran out of space", "volumes were restored"];
        assert_eq!(marks.missing(&wanted), [""; 0], "never reached");
    }
}
