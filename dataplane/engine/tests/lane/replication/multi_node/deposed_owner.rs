//! Random takeovers under partitions, with a coordinator that fails or answers late. Each deposed owner keeps
//! writing, checkpointing, compacting and rebuilding while its successor serves hosts, and is itself deposed
//! during recovery in some rounds.

use super::takeover::{read, write};
use super::*;

const TAKEOVERS: u32 = 4;

/// The tasks of an owner that does not know whether it has been deposed.
#[derive(Default)]
pub struct Load {
    /// Set once a successor has opened the lane.
    pub is_deposed: Cell<bool>,
    pub is_stopped: Cell<bool>,
    pub tasks: Cell<u32>,
}

impl Load {
    /// Spawns writers and maintenance on the owner's node. `writer` is the first of 2 unused writer numbers.
    pub fn start(self: &Rc<Self>, lane: &SimLane, hosts: &[Host], writer: u32) {
        let world = &hosts[0].world;
        for (host, writer) in hosts.iter().flat_map(|host| [(host, writer), (host, writer + 1)]) {
            // The hosts of an owner may see path errors. Its reads are not checked, because they need a lease.
            let tolerance = Rc::new(Cell::new(Tolerance { outage: true, ..Tolerance::default() }));
            let host = Host { tolerance, errors: Rc::default(), ..host.clone() };
            self.repeat(world, lane, async move |load, lane| {
                let (was_deposed, errors) = (load.is_deposed.get(), host.errors.get());
                let first = host.world.env().random_below(host.blocks - 2);
                host.write(lane, writer, first, 2, 0..0).await;
                if was_deposed && host.errors.get() == errors {
                    host.fail("a deposed owner acknowledged a write");
                }
            });
        }
        self.repeat(world, lane, async |_, lane| {
            let _ = lane.reclaim_space().await;
            let _ = lane.rebuild(|_, _| {}).await;
        });
    }

    fn repeat(self: &Rc<Self>, world: &World, lane: &SimLane, step: impl AsyncFn(&Self, &SimLane) + 'static) {
        let (load, lane) = (Rc::clone(self), lane.clone());
        self.tasks.set(self.tasks.get() + 1);
        world.control.spawn_on(world.node, 0, |env| async move {
            while !load.is_stopped.get() {
                step(&load, &lane).await;
                let pause_ms = if lane.failure().is_some() { 500 } else { env.random_below(40) };
                env.sleep_until(env.now().plus(Duration::from_millis(pause_ms))).await;
            }
            load.tasks.set(load.tasks.get() - 1);
        });
    }
}

impl Cluster {
    /// Cuts a random set of links.
    fn partition_randomly(&self) {
        for at in 0..3 {
            let is_cut = self.env.random_below(3) == 0;
            self.world.control.set_partition(self.nodes[at], self.nodes[(at + 1) % 3], is_cut);
        }
        if self.env.random_below(2) == 0 {
            self.mark("the owner was cut off from the coordinator");
            self.control_state.cut_off.borrow_mut().insert(self.owner);
        }
    }

    pub fn heal(&self) {
        (0..self.nodes.len()).for_each(|at| self.set_partitioned(at, false));
        self.control_state.cut_off.take();
        self.control_state.is_faulty.set(false);
    }

    /// Returns a future that opens the lane on the owner's node, with the stores that it can reach.
    fn open_anyhow(&self) -> impl Future<Output = Result<SimLane, LaneError>> + use<> {
        let (env, stores) = (self.world.env(), self.stores_of(self.planner().layout()));
        let (coordinator, config) = (self.coordinator(self.owner), self.world.config);
        async move {
            env.sleep_until(env.now().plus(Duration::from_millis(30))).await;
            Lane::open_with(env, stores, LANE, coordinator, config).await.map(|(lane, _)| lane)
        }
    }

    /// Opens the lane despite the faults, or else once they have ended.
    async fn open_eventually(&self) -> Option<SimLane> {
        for attempt in 0..8 {
            match self.open_anyhow().await {
                Ok(lane) => {
                    if lane.replication_status().degraded_segments > 0 && attempt < 2 {
                        self.mark("a lane was opened under a partition");
                    }
                    return Some(lane);
                }
                Err(error) if attempt == 7 || matches!(error, LaneError::Corrupt(_)) => {
                    self.fail(format!("the lane does not open: {error}"));
                    return None;
                }
                Err(_) if attempt > 0 => {
                    self.heal();
                    self.sleep(SHORT).await;
                }
                Err(_) => self.mark("a takeover was refused"),
            }
        }
        None
    }

    /// Makes another node recover the lane in the background. It uses the lane if it gets that far.
    async fn start_short_lived_owner(&mut self, load: &Rc<Load>) {
        self.set_owner(self.random_node_except(Some(self.owner)));
        let (open, load, hosts) = (self.open_anyhow(), Rc::clone(load), self.hosts.clone());
        load.tasks.set(load.tasks.get() + 1);
        self.world.control.spawn_on(self.world.node, 0, |_| async move {
            match open.await {
                Ok(lane) => load.start(&lane, &hosts, WRITERS + 2),
                Err(_) => hosts[0].world.control.marks().hit("a short-lived owner did not open the lane"),
            }
            load.tasks.set(load.tasks.get() - 1);
        });
        self.pause(Duration::from_millis(150)).await;
    }

    async fn depose_owners(mut self) {
        let mut lane = self.create().await;
        self.wire.fence_delay_max.set(Duration::from_millis(60));
        for _ in 0..TAKEOVERS {
            let load = Rc::new(Load::default());
            load.start(&lane, &self.hosts, WRITERS);
            self.control_state.is_faulty.set(self.env.random_below(2) == 0);
            self.pause(Duration::from_millis(100)).await;
            self.partition_randomly();
            self.pause(Duration::from_millis(100)).await;
            if self.env.random_below(3) == 0 {
                self.start_short_lived_owner(&load).await;
            }
            self.set_owner(self.random_node_except(Some(self.owner)));
            let Some(new) = self.open_eventually().await else { return };
            load.is_deposed.set(true);

            // The faults may fail the new owner too, but it never returns wrong data.
            self.tolerate(true);
            self.wait_idle(&self.work(&new)).await;
            self.heal();
            self.pause(Duration::from_millis(500)).await;
            load.is_stopped.set(true);
            self.wait_idle(&load.tasks).await;
            self.tolerate(false);
            self.reset_ledgers();
            // Let the requests that were sent during the partition time out.
            self.sleep(FAULT_DURATION_MAX).await;
            lane = new;
            if self.env.random_below(2) == 0 || lane.roll().await.is_err() {
                self.mark("a lane was reopened with the stores that its predecessor had used");
                let Some(reopened) = self.open_eventually().await else { return };
                lane = reopened;
            }
            self.audit(&lane).await;
            self.rebuild_all(&lane).await;
        }
        self.check_segment_numbers();
        self.end_seed(lane, &Members::first(3)).await;
    }

    /// Lets the owner fill several segments while the fences of its successor are in transit. No store
    /// fails, so the successor must open the lane at its first attempt, and find all of those writes.
    async fn write_until_fenced(mut self) {
        const BLOCKS: u64 = 40;
        let old = self.create().await;
        self.control_state.cut_off.borrow_mut().insert(self.owner);
        self.set_owner(1);
        self.wire.held_fences.set(Some(0));
        let (wire, old_epoch) = (Rc::clone(&self.wire), old.epoch());
        self.world.control.spawn_on(self.nodes[0], 0, |env| async move {
            while wire.held_fences.get() < Some(3) {
                env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
            }
            for with in [1, 2] {
                for block in 0..BLOCKS {
                    write(&old, block, with).await.expect("no store is fenced yet");
                }
            }
            wire.held_fences.set(None);
        });
        let new = match self.open(None).await {
            Ok(lane) => lane,
            Err(error) => return self.fail(format!("the lane does not open: {error}")),
        };
        // An interrupted recovery is repeated under the next epoch.
        if new.epoch().0 != old_epoch.0 + 1 {
            return self.fail("recovery was repeated although no store failed");
        }
        for block in 0..BLOCKS {
            if read(&new, block).await != Ok(2) {
                return self.fail(format!("the acknowledged write to block {block} is lost"));
            }
        }
    }
}

fn run_late_fences(seed: u64, planted: Planted) -> Result<u64, Failure> {
    let configure = |config: &mut Setup| {
        // The old owner cannot commit a checkpoint, so its writes must not wait for one.
        (config.checkpoint_bytes, config.checkpoint_bytes_max) = (4 << 20, 4 << 20);
        config.free_share_min = 0;
        config.leaves_max = LaneConfig::default().leaves_max;
        // A second listing would make up for the first.
        config.recent_segments = u64::MAX;
        config.log.planted = planted;
    };
    simulate(seed, Profile::fault_free(), &mut Marks::default(), configure, Cluster::write_until_fenced)
}

fn run(seed: u64, planted: Planted, marks: &mut Marks) -> Result<u64, Failure> {
    let configure = |config: &mut Setup| {
        short_timeouts(config);
        config.min_replicas = 1 + (seed % 2) as usize;
        config.log.lag_timeout = (seed % 4 >= 2).then_some(config.log.latency_floor);
        config.log.replica_wait_max = SHORT;
        config.log.planted = planted;
    };
    simulate(seed, Profile::fault_free(), marks, configure, Cluster::depose_owners)
}

#[test]
fn deposed_owners_change_nothing() {
    let seeds = seeds();
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| run(seed, Planted::default(), marks));
    let required = [
        "a lane was opened under a partition",
        "a takeover was refused",
        "a short-lived owner did not open the lane",
        "the owner was cut off from the coordinator",
    ];
    if seeds.end - seeds.start >= 12 {
        assert_eq!(marks.missing(&required), [""; 0], "never reached");
    }
}

/// A stale listing only interrupts recovery. Random takeovers cannot detect that, because their faults do too.
#[test]
fn takeover_finds_late_segments_unless_it_lists_before_fencing() {
    let planted = Planted { list_before_fence: true, ..Planted::default() };
    assert_trips(&run_late_fences(0, planted).unwrap_err(), "before it is fenced");
    let planted = Planted { skip_assertions: true, ..planted };
    for seed in 0..4 {
        run_late_fences(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
        let failure = run_late_fences(seed, planted).expect_err("the planted bug is detected");
        assert_eq!(failure.check, "nodes", "{failure}");
        println!("seed {seed} detects listing before fencing: {failure}");
    }
}

#[test]
fn acknowledging_after_one_replica_is_detected() {
    let planted = Planted { acknowledge_first: true, skip_assertions: true, ..Planted::default() };
    let found = (0..30).find_map(|seed| Some((seed, run(seed, planted, &mut Marks::default()).err()?)));
    let (seed, failure) = found.expect("the planted bug is detected");
    println!("seed {seed} detects {planted:?}: {failure}");
}
