//! The host model. It connects, issues concurrent commands, loses connections and reconnects.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Rng, Spawn};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::{join_all, sleep};

use super::controller::{Controller, ControllerConfig, host_nqn};
use super::model::Model;
use super::node::{NodePlan, Shared};
use super::queue::Lost;
use super::workload::{Access, Blocks, Compared};

/// Number of blocks at the end of each volume that each worker owns exclusively.
pub const PRIVATE_BLOCKS: u64 = 2;
/// Maximum number of workers per host.
pub const WORKERS_MAX: u64 = 6;

/// A host of a run.
pub struct Host {
    pub number: u16,
    pub plan: Rc<NodePlan>,
    pub target: Shared,
    pub config: ControllerConfig,
    pub workers: u64,
    /// Maximum transfer size in bytes.
    pub bytes_max: u64,
    /// True if media errors are expected.
    pub media_errors_expected: bool,
    pub model: Rc<RefCell<Model>>,
    /// Commands left to issue.
    pub budget: Cell<u64>,
    /// True once fault injection has ended; any hang after that is permanent.
    pub healed: Rc<Cell<bool>>,
    /// (worker, volume, fence count) at which the worker's private blocks became uncertain.
    pub uncertain: RefCell<BTreeSet<(u64, usize, u64)>>,
    pub done: Cell<bool>,
}

impl Host {
    /// Issues commands until the budget is spent.
    pub async fn run(self: Rc<Self>, env: SimEnv) {
        self.mark_all_uncertain();
        let mut lost_cids = BTreeSet::new();
        while self.budget.get() > 0 {
            let Some(controller) = self.connect(&env, &lost_cids).await else {
                sleep(&env, Duration::from_micros(env.random_below(1_000_000))).await;
                continue;
            };
            self.session(&env, &controller).await;
            lost_cids = controller.lost_cids();
        }
        self.done.set(true);
    }

    /// Marks all private blocks as uncertain, as they are after a host crash.
    fn mark_all_uncertain(&self) {
        for worker in 0..self.workers {
            for volume in 0..self.plan.volumes.len() {
                self.mark_uncertain(worker, volume);
            }
        }
    }

    fn mark_uncertain(&self, worker: u64, volume: usize) {
        let fences = self.model.borrow().fences;
        self.uncertain.borrow_mut().insert((worker, volume, fences));
    }

    /// Returns true if no command of an earlier session can still write to the worker's private blocks.
    fn is_certain(&self, worker: u64, volume: usize) -> bool {
        let fences = self.model.borrow().fences;
        let mut uncertain = self.uncertain.borrow_mut();
        uncertain.retain(|&(w, v, at)| !(w == worker && v == volume && at < fences));
        !uncertain.iter().any(|&(w, v, _)| w == worker && v == volume)
    }

    pub async fn connect(&self, env: &SimEnv, lost_cids: &BTreeSet<u16>) -> Option<Controller> {
        let subsystem = env.random_below(self.plan.subsystems.len() as u64) as usize;
        let mut queue_config = self.config.queue_config;
        if self.healed.get() {
            queue_config.read_pause_max = Duration::ZERO;
        }
        let config = ControllerConfig {
            queue_config,
            subsystem,
            queues: 1 + env.random_below(4) as u16,
            identifies: env.random_below(4) > 0,
            ..self.config.clone()
        };
        let controller = config.connect(env, &self.plan, lost_cids).await?;
        let old = self
            .target
            .borrow()
            .as_ref()
            .map_or(0, |incarnation| incarnation.controllers_of(&host_nqn(self.number)));
        if old > 1 {
            env.marks().hit("host: reconnected before its old controller was terminated");
        }
        Some(controller)
    }

    /// Runs the workload for the lifetime of one controller.
    async fn session(&self, env: &SimEnv, controller: &Controller) {
        let healed = self.healed.get();
        // Sometimes drop all connections mid-session.
        if !healed && env.random_below(3) == 0 {
            let (controller, clock) = (controller.clone(), env.clone());
            let time = Duration::from_micros(env.random_below(400_000));
            env.spawn(async move {
                sleep(&clock, time).await;
                clock.marks().hit("host: dropped its connections");
                controller.close();
            });
        }
        let commands = Cell::new(if healed { u64::MAX } else { 4 + env.random_below(60) });
        join_all((0..self.workers).map(|worker| self.work(env, controller, worker, &commands))).await;
        let is_closed = controller.is_closed();
        match env.random_below(6) {
            _ if is_closed => controller.close(),
            0..3 => controller.shut_down(env).await,
            3 if self.config.kato_ms > 0 && !healed => {
                controller.go_unresponsive(env, Duration::from_secs(20)).await;
            }
            _ => controller.close(),
        }
    }

    async fn work(&self, env: &SimEnv, controller: &Controller, worker: u64, commands: &Cell<u64>) {
        let namespaces: Vec<(u32, usize)> = self.plan.subsystems[controller.subsystem]
            .iter()
            .map(|(&nsid, &volume)| (nsid, volume))
            .collect();
        while self.budget.get() > 0 && commands.get() > 0 && !controller.is_closed() {
            self.budget.set(self.budget.get() - 1);
            commands.set(commands.get() - 1);
            let (nsid, volume) = namespaces[env.random_below(namespaces.len() as u64) as usize];
            let access = Access {
                host: self,
                env,
                queue: controller.pick(env).clone(),
                nsid,
                volume,
                flushes: controller.flushes,
                writer: u32::from(self.number) * WORKERS_MAX as u32 + worker as u32 + 1,
            };
            let aborts = env.random_below(32) == 0;
            let lost = aborts && controller.abort(env).await.is_err();
            if lost || self.step(&access, worker).await.is_err() {
                // Like Linux, tear down the whole controller when one queue is lost.
                controller.close();
            }
            if env.random_below(8) == 0 {
                sleep(env, Duration::from_micros(env.random_below(5_000))).await;
            }
        }
    }

    /// Picks a random range of shared blocks, biased towards a few hot ones.
    fn shared_blocks(&self, access: &Access<'_>, most: u64) -> Blocks {
        let env = access.env;
        let volume = &self.plan.volumes[access.volume];
        let shared = volume.blocks - self.private_blocks();
        let most = most.min(self.bytes_max >> volume.block.shift()).clamp(1, shared);
        let count = if env.random_below(4) == 0 {
            1 + env.random_below(most)
        } else {
            1 + env.random_below(most.min(4))
        };
        let lba_choices = shared - count + 1;
        let first = if env.random_below(2) == 0 {
            env.random_below(lba_choices.min(4))
        } else {
            env.random_below(lba_choices)
        };
        Blocks { first, count }
    }

    /// Returns the total number of private blocks of all hosts.
    fn private_blocks(&self) -> u64 {
        super::scenario::HOSTS_MAX * WORKERS_MAX * PRIVATE_BLOCKS
    }

    async fn step(&self, access: &Access<'_>, worker: u64) -> Result<(), Lost> {
        let blocks = self.shared_blocks(access, u64::MAX);
        match access.env.random_below(20) {
            0..6 => access.read(blocks).await.map(drop),
            6..11 => access.write(blocks).await.map(drop),
            11 => access.write_zeroes(blocks).await,
            12 => {
                let ranges = 1 + access.env.random_below(3);
                let ranges: Vec<_> = (0..ranges).map(|_| self.shared_blocks(access, 16)).collect();
                access.deallocate(&ranges).await
            }
            13..15 => access.flush().await,
            15 => access.verify(blocks).await,
            16..18 => self.contend(access).await,
            _ => self.private(access, worker).await,
        }
    }

    /// Runs a Compare and Write on contended blocks.
    async fn contend(&self, access: &Access<'_>) -> Result<(), Lost> {
        let count = 1 + access.env.random_below(2);
        let blocks = Blocks { first: access.env.random_below(2), count };
        let Some((expected, _)) = access.read(blocks).await? else { return Ok(()) };
        let compared = access.compare_and_write(blocks, &expected).await?;
        match compared {
            Compared::Equal => access.env.marks().hit("host: compare-and-write hit"),
            Compared::Differs => access.env.marks().hit("host: compare-and-write missed"),
            Compared::Failed => {}
        }
        Ok(())
    }

    /// Runs commands that require known contents, on the worker's private blocks.
    async fn private(&self, access: &Access<'_>, worker: u64) -> Result<(), Lost> {
        let number = u64::from(self.number) * WORKERS_MAX + worker;
        let first = self.plan.volumes[access.volume].blocks - (number + 1) * PRIVATE_BLOCKS;
        let blocks = Blocks { first, count: PRIVATE_BLOCKS };
        if !self.is_certain(worker, access.volume) {
            return access.read(blocks).await.map(drop);
        }
        let result = self.in_private(access, blocks).await;
        if result.is_err() {
            self.mark_uncertain(worker, access.volume);
        }
        result
    }

    async fn in_private(&self, access: &Access<'_>, blocks: Blocks) -> Result<(), Lost> {
        let env = access.env;
        let Some(written) = access.write(blocks).await? else { return Ok(()) };
        let Some((read, values)) = access.read(blocks).await? else { return Ok(()) };
        if read != written {
            env.fail(
                "register",
                format!("vol={} lba={}: read data differs from written data", access.volume, blocks.first),
            );
            return Ok(());
        }
        let mut other = written.clone();
        let at = env.random_below(other.len() as u64) as usize;
        other[at] ^= 1 << env.random_below(8);
        match env.random_below(6) {
            0 | 1 => {
                let to = self.shared_blocks(access, 4).first;
                let shared = self.plan.volumes[access.volume].blocks - self.private_blocks();
                access.copy(blocks, &values, to.min(shared - blocks.count)).await
            }
            2 => self.expect(access, Compared::Equal, access.compare(blocks, &written).await?),
            3 => self.expect(access, Compared::Differs, access.compare(blocks, &other).await?),
            4 => self.expect(access, Compared::Equal, access.compare_and_write(blocks, &written).await?),
            _ => self.expect(access, Compared::Differs, access.compare_and_write(blocks, &other).await?),
        }
    }

    fn expect(&self, access: &Access<'_>, wanted: Compared, got: Compared) -> Result<(), Lost> {
        if got != wanted && got != Compared::Failed {
            access.env.fail("compare", format!("vol={}: got {got:?}, expected {wanted:?}", access.volume));
        }
        Ok(())
    }

    /// Reads every block of every volume once. No other command may be in flight.
    pub async fn audit(&self, env: &SimEnv, heal: impl Fn()) {
        let mut left: Vec<(usize, u64)> = Vec::new();
        for (number, volume) in self.plan.volumes.iter().enumerate() {
            left.extend((0..volume.blocks).step_by(8).map(|first| (number, first)));
        }
        while !left.is_empty() {
            let Some(controller) = self.connect(env, &BTreeSet::new()).await else {
                sleep(env, Duration::from_millis(50)).await;
                continue;
            };
            for (&nsid, &volume) in &self.plan.subsystems[controller.subsystem] {
                let access = Access {
                    host: self,
                    env,
                    queue: controller.pick(env).clone(),
                    nsid,
                    volume,
                    flushes: true,
                    writer: 0,
                };
                let here = left.extract_if(.., |(at, _)| *at == volume).collect::<Vec<_>>();
                for (_, first) in here {
                    let count = (self.plan.volumes[volume].blocks - first).min(8);
                    match access.read(Blocks { first, count }).await {
                        Ok(Some(_)) => {}
                        Ok(None) => {
                            heal();
                            left.push((volume, first));
                        }
                        Err(Lost) => left.push((volume, first)),
                    }
                }
            }
            controller.shut_down(env).await;
        }
    }
}
