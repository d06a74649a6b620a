//! Replicated groups on two and three devices, one of which fails, hangs, slows down, returns corrupt data or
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
use crate::harness::admin::{Admin, Books, Pending};
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{repeatable, seeds};
use crate::volumes::semantics::{filled, id, read, write};
use crate::workload::random::Story;

const ROUNDS: u32 = 4;
const FAULTS: [Fault; 5] = [Fault::Hangs, Fault::Slow, Fault::Failing, Fault::Gone, Fault::Rot];

/// Periodically rebuilds missing replicas, as a node does, until the returned flag is set.
pub fn keep(story: &Story, lane: &SimLane) -> Rc<Cell<bool>> {
    let over = Rc::new(Cell::new(false));
    let (lane, end, control) = (lane.clone(), Rc::clone(&over), story.world.control.clone());
    story.world.control.spawn_on(story.world.node, story.world.reactor, move |env| async move {
        while !end.get() {
            if lane.replication_status().rebuildable_segments > 0
                && lane.rebuild(|_, _| {}).await.is_ok_and(|made| made > 0)
            {
                control.marks().hit("copies were made again");
            }
            env.sleep_until(env.now().plus(Duration::from_millis(20))).await;
        }
    });
    over
}

/// Rebuilds replicas, and fails the test if any segment still lacks one.
pub async fn make_whole(story: &Story, env: &SimEnv, lane: &SimLane) {
    for _ in 0..4 {
        if let Err(error) = lane.rebuild(|_, _| {}).await {
            return story.fail(format!("rebuild: {error}"));
        }
        if lane.replication_status().degraded_segments == 0 {
            return;
        }
        env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
    }
    story.fail(format!("not all copies were made: {:?}", lane.replication_status()));
}

struct Run {
    /// True if the lane waits for slow devices instead of dropping them.
    patient: bool,
    story: Story,
    env: SimEnv,
}

impl Run {
    /// Crashes the node in the manner `how`, restarts it and reopens the lane.
    async fn reopen(&self, how: Crash) -> Option<SimLane> {
        let admin = &self.story.admin;
        self.story.world.troubles.iter().for_each(|trouble| Fault::end(trouble));
        self.story.world.restart(how);
        for host in admin.hosts() {
            host.ledger.borrow_mut().power_failed();
        }
        let lane = self.story.open().await?;
        admin.reconcile(&lane).await;
        Some(lane)
    }

    fn power(&self) -> Crash {
        if self.env.random_below(2) == 0 { Crash::Power } else { Crash::Process }
    }

    /// Runs a workload with a device fault or a crash in the middle. Returns the reopened lane.
    async fn round(&self, lane: SimLane) -> Option<SimLane> {
        let (env, story) = (&self.env, &self.story);
        let busy = story.work(&lane);
        let over = keep(story, &lane);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(40_000)))).await;
        let device = env.random_below(story.world.disks.len() as u64) as usize;
        // If slow devices are dropped, new data may have a single replica, so inject only hangs and delays.
        let faults = if self.patient { &FAULTS[..] } else { &FAULTS[..2] };
        let fault = faults[env.random_below(faults.len() as u64) as usize];
        let faulty = env.random_below(4) > 0;
        if faulty {
            fault.begin(&story.world.troubles[device], env);
            story.world.control.marks().hit(&format!("{fault:?}"));
        }
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(2_000_000)))).await;
        if !fault.shows() {
            Fault::end(&story.world.troubles[device]);
        }
        if env.random_below(2) == 0 {
            story.rest(env, &lane, &busy).await;
            // All data must be readable while the fault persists.
            if fault != Fault::Rot {
                story.audit(&lane, env).await;
            }
        }
        over.set(true);
        story.note(&lane);
        drop(lane);
        let goes = self.patient && env.random_below(2) == 0;
        if goes {
            story.world.control.marks().hit("a device was away");
            story.world.absent.borrow_mut().insert(device);
        }
        let mut lane = self.reopen(self.power()).await?;
        story.audit(&lane, env).await;
        if goes {
            let busy = story.work(&lane);
            story.rest(env, &lane, &busy).await;
            story.note(&lane);
            drop(lane);
            story.world.absent.borrow_mut().clear();
            lane = self.reopen(self.power()).await?;
            story.audit(&lane, env).await;
        }
        make_whole(story, env, &lane).await;
        Some(lane)
    }

    async fn live(self) {
        let world = &self.story.world;
        let mut lane = world.create(&world.format().await).await;
        for host in self.story.admin.hosts() {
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
        self.story.audit(&lane, &self.env).await;
    }
}

/// Runs one seed.
pub fn run(seed: u64, devices: usize, copies: usize, marks: &mut Marks) -> Result<(), Failure> {
    let mut rng = Prng::split(seed, "replicas", 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = repeatable(Sim::new(seed, profile));
    let geometry = DiskGeometry {
        volatile_cache: rng.below(2) == 0,
        ..DiskGeometry::of_bytes(((120 * 64) << 10) + (64 << 10))
    };
    let mut config = tiny(seed);
    config.free_share_min = [64, 256][rng.below(2) as usize];
    let patient = rng.below(2) == 0;
    if patient {
        config.log.latency_floor = Duration::from_secs(1000);
        config.log.response_timeout = Duration::from_secs(1000);
    }
    let control = sim.control();
    let mut world = World::with_disks(&control, config, &vec![geometry; devices]);
    world.copies = copies;
    let hosts = vec![Host::new(&world, 1, 512, 8 * 30), Host::new(&world, 2, 4096, 40)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let books = Books {
        hosts,
        kept: Vec::new(),
        mirror: None,
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: false,
        snapshots_max: 3,
        resizes: false,
    };
    let admin = Admin { world: world.clone(), books: Rc::new(RefCell::new(books)) };
    let story = Story { world, admin, steps: 10 };
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| Run { patient, story, env }.live());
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
const FAILED_ONCE: [u64; 4] = [31, 5001, 5031, 5117];

fn all(devices: usize, copies: usize) {
    let seeds = seeds(0..8);
    let mut marks = Marks::default();
    for seed in FAILED_ONCE.iter().copied().chain(seeds.clone()) {
        run(seed, devices, copies, &mut marks).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 8 {
        assert_eq!(marks.missing(&["a device was away", "copies were made again"]), [""; 0]);
    }
}

#[test]
fn two_copies_on_two_devices() {
    all(2, 2);
}

#[test]
fn two_copies_on_three_devices() {
    all(3, 2);
}

#[test]
fn three_copies_on_three_devices() {
    all(3, 3);
}

/// The device's operations neither complete nor fail. Reads wait for it once and then avoid it.
#[test]
fn a_device_that_hangs_for_good_is_left_out_of_reads() {
    const BLOCKS: u64 = 400;
    for reactor in [0, 1] {
        let sim = repeatable(Sim::new(3, Profile::fault_free()));
        let control = sim.control();
        let world = World::with_disks(&control, tiny(1), &[DiskGeometry::of_bytes(8 << 20); 2]);
        let mut world = world.on(reactor);
        world.copies = 2;
        let (node, world) = (world.node, world);
        control.goal_on(node, reactor, move |env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
            for block in 0..BLOCKS {
                write(&lane, volume, block * 4096, 4096, block as u8).await;
            }
            for trouble in &world.troubles {
                let begun = env.now();
                trouble.hangs.set(true);
                for block in 0..BLOCKS {
                    let read = read(&lane, volume, block * 4096, 4096).await;
                    assert_eq!(read, &filled(4096, block as u8)[..], "block {block}");
                }
                let took = env.now().since(begun);
                assert!(took < Duration::from_secs(10), "{took:?}");
                trouble.hangs.set(false);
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
fn what_rots_while_it_is_still_written_is_mended() {
    let sim = repeatable(Sim::new(3, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::with_disks(&control, tiny(1), &[DiskGeometry::of_bytes(8 << 20); 2]);
    world.copies = 2;
    control.goal_on(world.node, 0, move |env| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 4096, 7).await;
        env.sleep_until(env.now().plus(Duration::from_secs(60))).await;

        let (disk, wanted) = (env.open_disk(world.disks[1]), filled(4096, 7));
        let bytes = world.control.image(world.disks[1]).read(0, 8 << 20);
        let at =
            bytes.chunks_exact(512).position(|sector| *sector == wanted[..512]).expect("it is there") * 512;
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
