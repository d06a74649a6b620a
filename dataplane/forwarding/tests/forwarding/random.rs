//! Hosts that retry on other paths at any moment, under pauses, partitions, resets and changes of owner.
//!
//! The engine and the control plane are models: an epoch has its own copy of the blocks, which it can read for
//! ever but write only until it is fenced, and an owner is replaced when its lease has expired.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::disk::Durability;
use ashlar_env::sync::WaitList;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Clock, Instant, Rng, Spawn, Volume, VolumeError};
use ashlar_forwarding::{Route, Way};
use ashlar_sim::check::Value;
use ashlar_sim::check::register::Checker;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Failure, Profile, Sim, SimEnv};
use ashlar_volume::{LeaseGuard, LeasePublisher, OperationFuture, Start};
use futures_lite::future::or;

use crate::cluster::{NODES, Node, WHOLE, block, data, info, issuer, ms, number, start, write};

const HOSTS: u8 = 2;
/// Each block has one writer, because a retry of a write that took effect overwrites other writers.
const BLOCKS: u64 = 4;
const FAULTS: usize = 8;
const LEASE_MS: u64 = 200;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    LateForwardedWrite,
    LateWriteWithoutProbes,
    ReadWithoutLeaseCheck,
}

#[derive(Default)]
struct Storage {
    epoch: Cell<u64>,
    blocks: RefCell<Rc<RefCell<[u64; BLOCKS as usize]>>>,
    /// The attempts that must not take effect any more: completed ones, and executed compare-and-writes.
    finished: RefCell<BTreeSet<u64>>,
}

#[derive(Clone)]
struct Model {
    env: SimEnv,
    lease: LeaseGuard<SimEnv>,
    storage: Rc<Storage>,
    epoch: u64,
    blocks: Rc<RefCell<[u64; BLOCKS as usize]>>,
}

impl Volume for Model {
    fn info(&self) -> VolumeInfo {
        info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }
}

impl Start for Model {
    fn start(&self, _: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        let Self { env, lease, storage, epoch, blocks } = self.clone();
        lease.check_after(Box::pin(async move {
            sleep(&env, ms(env.random_below(if env.random_below(20) == 0 { 150 } else { 3 }))).await;
            let (range, data, is_swap) = match operation {
                Operation::Read { range } => {
                    return Ok(Outcome::Data(data(blocks.borrow()[range.first().0 as usize], 0)));
                }
                Operation::Write { range, data, .. } => (range, data, false),
                Operation::WriteBatch { ranges, data, .. } => (ranges[1], data.slice(512, 512), false),
                Operation::CompareAndWrite { range, data, .. } => (range, data, true),
                _ => return Ok(Outcome::Done),
            };
            if storage.epoch.get() != epoch {
                return Err(VolumeError::NotServed);
            }
            let (mut finished, attempt) = (storage.finished.borrow_mut(), number(&data, 1));
            if finished.contains(&attempt) {
                env.fail("ghost", format!("attempt {attempt} took effect again, or after its completion"));
            }
            finished.extend(is_swap.then_some(attempt));
            blocks.borrow_mut()[range.first().0 as usize] = number(&data, 0);
            Ok(Outcome::Done)
        }))
    }
}

struct World {
    control: Control,
    /// The machine of the hosts and of the control plane.
    env: SimEnv,
    bug: Option<Bug>,
    /// The host that answers no probes.
    silent_host: Option<u8>,
    nodes: [Node<Model>; NODES],
    storage: Rc<Storage>,
    owner: Cell<usize>,
    /// In true time.
    lease_expires: Cell<Instant>,
    /// A node cannot reach the control plane before this true time.
    cut_until: [Cell<Instant>; NODES],
    /// The current session of each host on each node.
    sessions: [[Cell<u64>; NODES]; HOSTS as usize],
    checker: RefCell<Checker>,
    counter: Cell<u64>,
    is_stopping: Cell<bool>,
    workers: Cell<u64>,
}

impl World {
    /// Returns a new number, for logical times, values, attempts and sessions.
    fn next(&self) -> u64 {
        self.counter.update(|count| count + 1);
        self.counter.get()
    }

    /// Replaces the owner whenever its lease has expired.
    async fn fail_over(self: Rc<Self>) {
        loop {
            if self.control.time() > self.lease_expires.get() {
                self.owner.set(self.env.random_below(NODES as u64) as usize);
                self.storage.epoch.update(|epoch| epoch + 1);
                self.storage.blocks.replace_with(|blocks| Rc::new((**blocks).clone()));
                self.lease_expires.set(self.control.time().plus(ms(LEASE_MS)));
            }
            sleep(&self.env, ms(20)).await;
        }
    }

    /// Follows the control plane on one node, and renews its lease.
    async fn follow(self: Rc<Self>, index: usize) {
        let (node, mut epoch, mut publisher) = (&self.nodes[index], 0, LeasePublisher::default());
        loop {
            sleep(&node.env, ms(20 + node.env.random_below(40))).await;
            if self.control.time() < self.cut_until[index].get() {
                continue;
            }
            let is_owner = self.owner.get() == index;
            if epoch != self.storage.epoch.get() {
                (epoch, publisher) = (self.storage.epoch.get(), LeasePublisher::default());
                node.owner.withdraw(WHOLE);
                let (storage, blocks) = (Rc::clone(&self.storage), self.storage.blocks.borrow().clone());
                let lease = LeaseGuard::new(node.env.clone(), publisher.lease());
                let volume = Model { env: node.env.clone(), lease, storage, epoch, blocks };
                if is_owner {
                    node.forwarded
                        .set_route(Route { epoch, way: Way::Local(node.owner.serve(volume, epoch)) });
                } else {
                    node.route(self.owner.get(), epoch);
                }
            }
            if is_owner {
                let is_unchecked = self.bug == Some(Bug::ReadWithoutLeaseCheck);
                let expires = node.env.now_uncached().plus(ms(LEASE_MS * 9 / 10));
                publisher.publish(if is_unchecked { Instant::FAR_FUTURE } else { expires });
                self.lease_expires.set(self.control.time().plus(ms(LEASE_MS)));
            }
        }
    }

    /// Sends a command to a node. Returns `None` after an error, or after abandoning the session.
    async fn submit(
        self: &Rc<Self>,
        host: u8,
        index: usize,
        attempt: u64,
        operation: Operation,
    ) -> Option<Outcome> {
        let current = &self.sessions[usize::from(host)][index];
        let sessions = &self.nodes[index].sessions;
        if current.get() == 0 || sessions.abandoned.borrow().contains(&current.get()) {
            current.set(self.next());
            if self.silent_host == Some(host) {
                sessions.open_without_probes(current.get());
            }
        }
        let session = current.get();
        // Every other write is the second of a batch, whose first write goes to a block that nobody reads.
        let operation = match operation {
            Operation::Write { range, data, durability } if attempt.is_multiple_of(2) => {
                let ranges = [block(BLOCKS + attempt % 1000), range].into();
                let data = Buf::from_heap([&[0; 512], &data[..]].concat().into());
                Operation::WriteBatch { ranges, data, durability }
            }
            other => other,
        };
        let reply = Rc::new((RefCell::new(None), WaitList::default()));
        let (world, sender) = (Rc::clone(self), Rc::clone(&reply));
        // Until this task runs, the command is in the network or in the socket of a paused node.
        self.nodes[index].env.spawn(async move {
            let (node, issuer) = (&world.nodes[index], issuer(host, session));
            sleep(&node.env, ms(node.env.random_below(if node.env.random_below(20) == 0 { 100 } else { 2 })))
                .await;
            let result = node.forwarded.execute(issuer, operation).await;
            if node.sessions.disconnected.borrow().contains(&session) {
                // The host sees its connection close, which does not complete the command.
                sender.0.replace(Some(Err(VolumeError::NotServed)));
            } else {
                world.storage.finished.borrow_mut().insert(attempt);
                sender.0.replace(Some(result));
            }
            sender.1.notify();
        });
        let timeout_ms = if self.is_stopping.get() {
            20_000
        } else {
            [2, 30, 100, 100, 400, 400, 400, 3000][self.env.random_below(8) as usize]
        };
        or(reply.1.wait_until(|| reply.0.borrow().is_some()), sleep(&self.env, ms(timeout_ms))).await;
        let result = reply.0.take();
        if result.is_none() {
            assert!(
                timeout_ms < 20_000 || sessions.disconnected.borrow().contains(&session),
                "a command hangs"
            );
            sessions.abandoned.borrow_mut().insert(session);
        }
        result?.ok()
    }

    /// Writes block `own`, and reads any block, until the run stops.
    async fn work(self: Rc<Self>, own: u64) {
        let (env, host) = (&self.env, own as u8 % HOSTS);
        let (mut path, stickiness) = (0, 1 << env.random_below(5));
        while !self.is_stopping.get() {
            let is_write = env.random_below(5) < 2;
            let lba = if is_write { own } else { env.random_below(BLOCKS) };
            let value = self.next();
            let id = if is_write {
                self.checker.borrow_mut().begin_write(lba, Value(value), value)
            } else {
                self.checker.borrow_mut().begin_read(lba, value)
            };
            let mut has_failed = false;
            let outcome = loop {
                if has_failed || env.random_below(stickiness) == 0 {
                    path = env.random_below(NODES as u64) as usize;
                }
                let (attempt, range) = (self.next(), block(lba));
                let operation = match (is_write, data(value, attempt)) {
                    (false, _) => Operation::Read { range },
                    (true, data) if attempt % 4 > 0 => write(lba, data),
                    (true, data) => Operation::CompareAndWrite {
                        range,
                        expected: data.clone(),
                        data,
                        durability: Durability::Fua,
                    },
                };
                match self.submit(host, path, attempt, operation).await {
                    Some(outcome) => break outcome,
                    None => has_failed = true,
                }
                sleep(env, ms(env.random_below(10))).await;
            };
            if let Outcome::Data(data) = outcome {
                let checked = self.checker.borrow_mut().end_read(id, Value(number(&data, 0)), self.next());
                checked.unwrap_or_else(|violation| env.fail("register", format!("block {lba}: {violation}")));
            } else {
                self.checker.borrow_mut().end_write(id, self.next());
            }
            sleep(env, ms(env.random_below(20))).await;
        }
        self.workers.update(|count| count - 1);
    }

    async fn inject_faults(&self) {
        let env = &self.env;
        for _ in 0..FAULTS {
            let any = env.random_below(NODES as u64) as usize;
            let index = if env.random_below(2) == 0 { self.owner.get() } else { any };
            let (victim, other) = (self.nodes[index].env.node(), self.nodes[(index + 1) % NODES].env.node());
            let time = ms(50 + env.random_below(900));
            match env.random_below(4) {
                0 => self.control.pause(victim, time),
                1 => self.cut_until[index].set(self.control.time().plus(time)),
                2 => self.control.reset_connections(victim),
                _ => self.control.set_path_down(victim, other, None, true),
            }
            sleep(env, ms(100 + env.random_below(500))).await;
            self.control.set_path_down(victim, other, None, false);
        }
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), Failure> {
    let sim = Sim::new(seed, Profile::fault_free())
        .reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-forwarding histories");
    let control = sim.control();
    sim.goal_on(sim.node("hosts", 1), 0, move |env| async move {
        let (storage, owner, cut_until, sessions, checker, counter, is_stopping) = Default::default();
        let world = Rc::new(World {
            nodes: start(&control),
            lease_expires: Cell::new(control.time().plus(ms(LEASE_MS))),
            workers: Cell::new(BLOCKS),
            env: env.clone(),
            control,
            bug,
            silent_host: seed.is_multiple_of(2).then_some(1),
            storage,
            owner,
            cut_until,
            sessions,
            checker,
            counter,
            is_stopping,
        });
        world.storage.epoch.set(1);
        env.spawn(Rc::clone(&world).fail_over());
        for (index, node) in world.nodes.iter().enumerate() {
            node.sessions.skips_round_trip.set(bug == Some(Bug::LateForwardedWrite));
            node.sessions.trusts_open_sessions.set(bug == Some(Bug::LateWriteWithoutProbes));
            node.env.spawn(Rc::clone(&world).follow(index));
        }
        (0..BLOCKS).for_each(|own| env.spawn(Rc::clone(&world).work(own)));
        world.inject_faults().await;
        world.is_stopping.set(true);
        let deadline = env.now().plus(ms(30_000));
        while world.workers.get() > 0 {
            assert!(env.now() < deadline, "commands do not complete after the faults have ended");
            sleep(&env, ms(50)).await;
        }
    });
    sim.run().map(drop)
}

/// Seed 0x87 found a late write between two sessions of the owner itself, which the rule once exempted.
#[test]
fn histories_are_linearizable() {
    for seed in ashlar_sim::selection::seeds(0..60).chain([0x87]) {
        run(seed, None).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

fn assert_found(bug: Bug) {
    let failure = (0..20).find_map(|seed| run(seed, Some(bug)).err()).expect("20 seeds find the bug");
    assert!(failure.to_string().contains("check=register"), "{failure}");
}

#[test]
fn a_late_forwarded_write_is_found() {
    assert_found(Bug::LateForwardedWrite);
}

#[test]
fn a_late_write_of_a_host_without_probes_is_found() {
    assert_found(Bug::LateWriteWithoutProbes);
}

#[test]
fn a_read_without_the_lease_check_is_found() {
    assert_found(Bug::ReadWithoutLeaseCheck);
}
