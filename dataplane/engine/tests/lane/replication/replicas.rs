//! Replicated lanes on two and three devices, one of which fails, hangs, slows down, returns corrupt data or
//! disappears. Hosts see no errors, even across crashes. When a device returns, the replicas that it missed
//! are rebuilt and its stale data is ignored.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Env, Rng};
use ashlar_sim::{Crash, DiskGeometry, Failure, Marks, Prng, Profile, Sim, SimEnv};

use crate::devices::faults::Fault;
use crate::harness::admin::{Admin, Model, Pending};
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};
use crate::workload::random::Workload;

const ROUNDS: u32 = 4;
const FAULTS: [Fault; 5] = [Fault::Hangs, Fault::Slow, Fault::Failing, Fault::Gone, Fault::Corrupting];

/// Periodically rebuilds missing replicas, as a node does, until the returned flag is set.
pub fn rebuild_in_background(workload: &Workload, lane: &SimLane) -> Rc<Cell<bool>> {
    let stop = Rc::new(Cell::new(false));
    let (lane, end, control) = (lane.clone(), Rc::clone(&stop), workload.world.control.clone());
    workload.world.control.spawn_on(workload.world.node, workload.world.reactor, move |env| async move {
        while !end.get() {
            if lane.replication_status().rebuildable_segments > 0
                && lane.rebuild(|_, _| {}).await.is_ok_and(|created| created > 0)
            {
                control.marks().hit("replicas were rebuilt");
            }
            env.sleep_until(env.now().plus(Duration::from_millis(20))).await;
        }
    });
    stop
}

/// Rebuilds replicas, and fails the test if any segment still lacks one.
pub async fn rebuild_all(workload: &Workload, env: &SimEnv, lane: &SimLane) {
    for _ in 0..4 {
        if let Err(error) = lane.rebuild(|_, _| {}).await {
            return workload.fail(format!("rebuild: {error}"));
        }
        // A log segment can be rebuilt only once its seal, which runs in the background, has completed.
        for _ in 0..100 {
            if lane.replication_status().degraded_segments == 0 {
                return;
            }
            env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
            if lane.replication_status().rebuildable_segments > 0 {
                break;
            }
        }
    }
    workload.fail(format!("some replicas were not rebuilt: {:?}", lane.replication_status()));
}

struct Run {
    /// True if the lane waits for slow devices instead of dropping them.
    waits_for_slow_devices: bool,
    workload: Workload,
    env: SimEnv,
}

impl Run {
    /// Crashes the node in the manner `how`, restarts it and reopens the lane.
    async fn reopen(&self, how: Crash) -> Option<SimLane> {
        let admin = &self.workload.admin;
        self.workload.world.disk_states.iter().for_each(|disk_state| Fault::end(disk_state));
        self.workload.world.restart(how);
        for host in admin.hosts() {
            host.note_crash();
        }
        let lane = self.workload.open().await?;
        admin.reconcile(&lane).await;
        Some(lane)
    }

    fn power(&self) -> Crash {
        if self.env.random_below(2) == 0 { Crash::Power } else { Crash::Process }
    }

    /// Sometimes converts a lane that may have stripes to another code, or to replicas.
    fn change_code(&self, lane: &SimLane) {
        let World { codes, code, control, .. } = &self.workload.world;
        if codes.is_empty() || self.env.random_below(2) == 0 {
            return;
        }
        code.set(codes.get(self.env.random_below(codes.len() as u64 + 1) as usize).copied());
        lane.set_erasure_code(code.get());
        if lane.replication_status().shards.outdated_stripes > 0 {
            control.marks().hit("stripes were outdated");
        }
    }

    /// Runs a workload with a device fault or a crash in the middle. Returns the reopened lane.
    async fn round(&self, lane: SimLane) -> Option<SimLane> {
        let (env, workload) = (&self.env, &self.workload);
        let busy = workload.work(&lane);
        let stop = rebuild_in_background(workload, &lane);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(40_000)))).await;
        self.change_code(&lane);
        let device = env.random_below(workload.world.disks.len() as u64) as usize;
        // If slow devices are dropped, new data may have a single replica, so inject only hangs and delays.
        let faults = if self.waits_for_slow_devices { &FAULTS[..] } else { &FAULTS[..2] };
        let fault = faults[env.random_below(faults.len() as u64) as usize];
        let faulty = env.random_below(4) > 0;
        if faulty {
            fault.begin(&workload.world.disk_states[device], env);
            workload.world.control.marks().hit(&format!("{fault:?}"));
        }
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(2_000_000)))).await;
        if !fault.is_visible_to_hosts() {
            Fault::end(&workload.world.disk_states[device]);
        }
        if env.random_below(2) == 0 {
            workload.wait_idle(env, &lane, &busy).await;
            // All data must be readable while the fault persists.
            if fault != Fault::Corrupting {
                workload.audit(&lane, env).await;
            }
        }
        stop.set(true);
        workload.record_activity(&lane);
        drop(lane);
        let is_removed = self.waits_for_slow_devices && env.random_below(2) == 0;
        if is_removed {
            workload.world.control.marks().hit("a device was missing");
            workload.world.absent.borrow_mut().insert(device);
        }
        let mut lane = self.reopen(self.power()).await?;
        if lane.replication_status().shards.degraded_stripes > 0 {
            workload.world.control.marks().hit("stripes were degraded");
        }
        workload.audit(&lane, env).await;
        if is_removed {
            let busy = workload.work(&lane);
            workload.wait_idle(env, &lane, &busy).await;
            workload.record_activity(&lane);
            drop(lane);
            workload.world.absent.borrow_mut().clear();
            lane = self.reopen(self.power()).await?;
            workload.audit(&lane, env).await;
        }
        rebuild_all(workload, env, &lane).await;
        Some(lane)
    }

    async fn live(self) {
        let world = &self.workload.world;
        let mut lane = world.create(&world.format().await).await;
        for host in self.workload.admin.hosts() {
            let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
            assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
        }
        for _ in 0..ROUNDS {
            let Some(next) = self.round(lane).await else { return };
            lane = next;
        }
        // No needed data has only one replica now, so any device may be removed.
        drop(lane);
        let device = self.env.random_below(world.disks.len() as u64) as usize;
        world.absent.borrow_mut().insert(device);
        let Some(lane) = self.reopen(Crash::Power).await else { return };
        self.workload.audit(&lane, &self.env).await;
    }
}

/// Runs one seed.
pub fn run(seed: u64, devices: usize, replicas: usize, marks: &mut Marks) -> Result<(), Failure> {
    run_with(seed, devices, marks, |world| world.replicas = replicas)
}

/// Runs one seed in a world that `configure` has changed.
pub fn run_with(
    seed: u64,
    devices: usize,
    marks: &mut Marks,
    configure: impl FnOnce(&mut World),
) -> Result<(), Failure> {
    let mut rng = Prng::split(seed, "replicas", 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let geometry = DiskGeometry {
        volatile_cache: rng.below(2) == 0,
        ..DiskGeometry::of_bytes(((120 * 64) << 10) + (64 << 10))
    };
    let mut config = tiny(seed);
    config.free_share_min = [64, 256][rng.below(2) as usize];
    let waits_for_slow_devices = rng.below(2) == 0;
    if waits_for_slow_devices {
        config.log.latency_floor = Duration::from_secs(1000);
        config.log.response_timeout = Duration::from_secs(1000);
    }
    let control = sim.control();
    let mut world = World::with_disks(&control, config, &vec![geometry; devices]);
    world.encrypt_some_seeds(seed);
    configure(&mut world);
    let hosts = vec![Host::new(&world, 1, 512, 8 * 30), Host::new(&world, 2, 4096, 40)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let model = Model {
        hosts,
        snapshots: Vec::new(),
        mirror: None,
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: false,
        snapshots_max: 3,
        resizes: false,
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 10 };
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| Run { waits_for_slow_devices, workload, env }.live());
    sim.run()?;
    marks.merge(control.marks());
    Ok(())
}

/// Regression seeds.
///
/// * 5001, 5117: replication was considered complete while the last checkpoint still needed under-replicated
///   segments that compaction had emptied.
/// * 5031: a replica whose device had failed was placed on the device of the other replica.
/// * 31: the log continued with one replica missing each time it should have returned to full replication.
const REGRESSION_SEEDS: [u64; 4] = [31, 5001, 5031, 5117];

fn all(devices: usize, replicas: usize) {
    let seeds = seeds(0..4);
    let mut marks = Marks::default();
    for seed in REGRESSION_SEEDS.iter().copied().chain(seeds.clone()) {
        run(seed, devices, replicas, &mut marks).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 8 {
        assert_eq!(marks.missing(&["a device was missing", "replicas were rebuilt"]), [""; 0]);
    }
}

#[test]
fn two_replicas_on_two_devices() {
    all(2, 2);
}

#[test]
fn two_replicas_on_three_devices() {
    all(3, 2);
}

#[test]
fn three_replicas_on_three_devices() {
    all(3, 3);
}

/// The device's operations neither complete nor fail. Reads wait for it once and then avoid it.
#[test]
fn reads_avoid_a_hung_device() {
    const BLOCKS: u64 = 400;
    for reactor in [0, 1] {
        let sim = reproducible(Sim::new(3, Profile::fault_free()));
        let control = sim.control();
        let world = World::with_disks(&control, tiny(1), &[DiskGeometry::of_bytes(8 << 20); 2]);
        let mut world = world.on(reactor);
        world.replicas = 2;
        let (node, world) = (world.node, world);
        control.goal_on(node, reactor, move |env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
            for block in 0..BLOCKS {
                write(&lane, volume, block * 4096, 4096, block as u8).await;
            }
            for disk_state in &world.disk_states {
                let started = env.now();
                disk_state.hangs.set(true);
                for block in 0..BLOCKS {
                    let read = read(&lane, volume, block * 4096, 4096).await;
                    assert_eq!(read, &filled(4096, block as u8)[..], "block {block}");
                }
                let took = env.now().since(started);
                assert!(took < Duration::from_secs(10), "{took:?}");
                disk_state.hangs.set(false);
                // Segments that were open when the hang began have a replica only on the other device.
                while lane.replication_status().degraded_segments > 0 {
                    lane.rebuild(|_, _| {}).await.unwrap();
                    env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
                }
            }
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// The open segment is sealed, and the corrupt replica is rebuilt from the other one.
#[test]
fn corruption_in_an_open_segment_is_repaired() {
    let sim = reproducible(Sim::new(3, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::with_disks(&control, tiny(1), &[DiskGeometry::of_bytes(8 << 20); 2]);
    world.replicas = 2;
    control.goal_on(world.node, 0, move |env| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 4096, 7).await;
        env.sleep_until(env.now().plus(Duration::from_secs(60))).await;

        let (disk, wanted) = (env.open_disk(world.disks[1]), filled(4096, 7));
        let bytes = world.control.image(world.disks[1]).read(0, 8 << 20);
        let at = bytes
            .as_chunks::<512>()
            .0
            .iter()
            .position(|sector| *sector == wanted[..512])
            .expect("it is there")
            * 512;
        let mut sector = disk.read(at as u64, env.buffers().alloc(512).await).await.unwrap();
        sector[9] ^= 1;
        disk.write(at as u64, sector.freeze(), Durability::Fua).await.unwrap();

        lane.scrub(1 << 40).await;
        assert_eq!((lane.report().scrub.corruptions, lane.replication_status().repaired), (vec![], 1));
        lane.scrub(1 << 40).await;
        assert_eq!((lane.report().scrub.corruptions, lane.replication_status().repaired), (vec![], 1));
        assert_eq!(read(&lane, volume, 0, 4096).await, &wanted[..]);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}
