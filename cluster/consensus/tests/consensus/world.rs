//! Nodes, their clocks and disks, and the network, in virtual time. Times are true nanoseconds.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_consensus::storage::{Change, Key, MemoryStorage, Storage, StorageError, StorageErrorKind};
use ashlar_consensus::testing::MESSAGE_OFFSET;
use ashlar_consensus::{
    ClusterId, Config, Event, FRAME_BYTES_MAX, Incarnation, Job, Lease, LeaseState, Node, NodeId, Outcome,
    Profile, ProposalId, ReadId, ReceiveError, Request, Stored, Write, bootstrap, prepare_join,
};
use ashlar_env::{Instant, Rng};
use ashlar_sim::rng::digest;
use ashlar_sim::{Prng, Rate};

use crate::checker::{Checker, History, Verdict, ensure};

pub const MS: u64 = 1_000_000;

/// The first byte of a message of Raft.
const RAFT_MESSAGE: u8 = 0;
/// The second byte of such a message, if it answers a pre-vote.
const PRE_VOTE_RESPONSE: u8 = 5;
pub const CLUSTER: ClusterId = ClusterId(0xA5);

pub fn id(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

/// The behavior of all links and disks.
#[derive(Clone, Copy, Default)]
pub struct Conditions {
    pub loss: Rate,
    pub duplication: Rate,
    /// The share of frames that are delayed by up to 3 s.
    pub stragglers: Rate,
    pub latency_max: u64,
    pub write_latency_max: u64,
    /// The time to encode or decode a snapshot.
    pub job_time: u64,
}

impl Conditions {
    pub fn calm() -> Self {
        Self { latency_max: 2 * MS, write_latency_max: 10 * MS, ..Self::default() }
    }
}

struct SeededRng(RefCell<Prng>);

impl Rng for SeededRng {
    fn random_u64(&self) -> u64 {
        self.0.borrow_mut().next_u64()
    }
}

/// Storage that loses power between a write and its sync.
struct PowerLoss<'a>(&'a mut MemoryStorage);

impl Storage for PowerLoss<'_> {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.0.write(changes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Err(StorageError { kind: StorageErrorKind::Io, message: "power loss".to_owned() })
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        self.0.scan(visit)
    }
}

/// A clock with an arbitrary start and a rate error.
struct Clock {
    start: u64,
    /// In thousandths of real time.
    rate: u64,
}

impl Clock {
    fn read(&self, now: u64) -> Instant {
        Instant(self.start + now * self.rate / 1000)
    }

    fn true_time(&self, reading: Instant) -> u64 {
        (reading.0.saturating_sub(self.start) * 1000).div_ceil(self.rate)
    }
}

struct Pending {
    command: Option<u64>,
    horizon: usize,
    began: Instant,
}

struct Process {
    node: Node<History>,
    number: u64,
    clock: Clock,
    write: Option<Write>,
    job: Option<Job<History>>,
    paused_until: u64,
    /// The copy of the lease that another thread uses, and the time until which that thread misses updates.
    lease_copy: Option<Lease>,
    copy_stale_until: u64,
    checked: usize,
    proposals: BTreeMap<ProposalId, Pending>,
    reads: BTreeMap<ReadId, Pending>,
}

#[derive(Default)]
struct Host {
    storage: MemoryStorage,
    process: Option<Process>,
    disk_stalled_until: u64,
    /// An addition to the time of each write.
    disk_delay: u64,
}

enum Action {
    Deliver { from: NodeId, frame: Vec<u8> },
    Tick { process: u64 },
    CompleteWrite { process: u64 },
    FinishJob { process: u64 },
}

pub struct World {
    pub rng: Prng,
    pub now: u64,
    pub conditions: Conditions,
    /// True if the clocks of processes that start from now on have no rate error.
    pub has_exact_clocks: bool,
    /// Directed links that drop all frames.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Counts of the notable things that happened.
    pub marks: BTreeMap<&'static str, u64>,
    /// A hash of all frames and their times.
    pub trace: u64,
    /// If present, collects all frames with their senders.
    pub captured: Option<Vec<(NodeId, Vec<u8>)>>,
    config: Config,
    hosts: BTreeMap<NodeId, Host>,
    queue: BTreeMap<(u64, u64), (NodeId, Action)>,
    checker: Checker,
    /// Numbers actions, processes and commands.
    counter: u64,
    acknowledged: BTreeSet<u64>,
    /// The highest id in the state that the world started from.
    last_initial_id: u64,
}

impl World {
    /// Returns a configuration under which snapshots and transfers are frequent.
    pub fn small_config() -> Config {
        Config {
            request_timeout: Duration::from_secs(3),
            snapshot_interval_bytes: 512,
            retained_entries: 2,
            chunk_bytes: 600,
            ..Config::default()
        }
    }

    /// Returns a world in which all nodes have joined and hold a lease. The first `eligible` may vote.
    pub fn new(seed: u64, config: Config, eligible: u64, ineligible: u64) -> Verdict<Self> {
        let mut storage = MemoryStorage::default();
        bootstrap(&mut storage, CLUSTER, "rack-0", History::default(), |_, _| {}).unwrap();
        let mut world = Self::of_store(seed, config, id(1), storage)?;
        for number in 1..eligible + ineligible {
            let profile = Profile { domain: format!("rack-{}", number % 3), eligible: number < eligible };
            world.request(id(1), Request::Join(profile))?;
        }
        world.run_until(500 * MS, "all nodes joining", |w| w.hosts.len() as u64 == eligible + ineligible)?;
        world.converge(5000 * MS)?;
        Ok(world)
    }

    /// Returns a world of one running node.
    pub fn of_store(seed: u64, config: Config, node: NodeId, storage: MemoryStorage) -> Verdict<Self> {
        let mut world = Self {
            rng: Prng::new(seed),
            now: 0,
            conditions: Conditions::calm(),
            has_exact_clocks: false,
            cut: BTreeSet::new(),
            marks: BTreeMap::new(),
            trace: 0,
            captured: None,
            config,
            hosts: BTreeMap::new(),
            queue: BTreeMap::new(),
            checker: Checker::default(),
            counter: seed << 32,
            acknowledged: BTreeSet::new(),
            last_initial_id: u64::MAX,
        };
        world.add_host(node, storage)?;
        // New commands must differ from those in the history.
        world.counter += (world.node(node).unwrap().machine().len() as u64) << 24;
        world.last_initial_id = world.node(node).unwrap().members().iter().last().unwrap().0.get();
        Ok(world)
    }

    pub fn add_host(&mut self, node: NodeId, storage: MemoryStorage) -> Verdict {
        self.hosts.insert(node, Host { storage, ..Host::default() });
        self.start(node)
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    pub fn node(&self, node: NodeId) -> Option<&Node<History>> {
        self.process(node).map(|process| &process.node)
    }

    pub fn storage(&self, node: NodeId) -> MemoryStorage {
        self.hosts[&node].storage.clone()
    }

    pub fn acknowledged(&self) -> &BTreeSet<u64> {
        &self.acknowledged
    }

    /// Returns the running leader with the highest term.
    pub fn leader(&self) -> Option<NodeId> {
        let nodes = self.hosts.keys().filter_map(|id| self.node(*id));
        nodes.filter(|n| n.status().leader == Some(n.id())).max_by_key(|n| n.status().term).map(Node::id)
    }

    /// Returns the incarnation of a node, if its lease is valid now.
    pub fn serving(&self, node: NodeId) -> Option<Incarnation> {
        let process = self.process(node)?;
        let lease = process.node.lease().filter(|lease| lease.is_valid(process.clock.read(self.now)))?;
        Some(lease.incarnation)
    }

    pub fn store_delay(&self, node: NodeId) -> Option<ashlar_consensus::StoreDelay> {
        let process = self.process(node)?;
        process.node.store_delay(process.clock.read(self.now))
    }

    pub fn mark(&mut self, name: &'static str) {
        *self.marks.entry(name).or_default() += 1;
    }

    fn process(&self, node: NodeId) -> Option<&Process> {
        self.hosts.get(&node)?.process.as_ref()
    }

    fn awake(&mut self, node: NodeId) -> Option<&mut Process> {
        self.hosts.get_mut(&node)?.process.as_mut().filter(|process| process.paused_until <= self.now)
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn schedule(&mut self, at: u64, node: NodeId, action: Action) {
        let number = self.next_number();
        self.queue.insert((at.max(self.now), number), (node, action));
    }

    /// Starts a node, unless it is running.
    pub fn start(&mut self, id: NodeId) -> Verdict {
        if self.process(id).is_some() {
            return Ok(());
        }
        let rate = [950, 1050, self.rng.between(950, 1050)][self.rng.index(3)];
        let rate = if self.has_exact_clocks { 1000 } else { rate };
        let clock = Clock { start: self.rng.below(100_000 * MS), rate };
        let number = self.next_number();
        let host = self.hosts.get_mut(&id).unwrap();
        let node = Stored::load(&host.storage)
            .and_then(|stored| Node::new(self.config.clone(), stored, clock.read(self.now)))
            .map_err(|error| format!("restart: {error}"))?;
        let (proposals, reads) = Default::default();
        host.process = Some(Process {
            node,
            number,
            clock,
            write: None,
            job: None,
            paused_until: 0,
            lease_copy: None,
            copy_stale_until: 0,
            checked: 0,
            proposals,
            reads,
        });
        self.schedule(self.now, id, Action::Tick { process: number });
        self.drain(id)
    }

    /// Cuts the power of a node. Its write in flight is lost or becomes durable.
    pub fn crash(&mut self, node: NodeId) {
        let host = self.hosts.get_mut(&node).unwrap();
        let write = host.process.take().and_then(|process| process.write);
        let mark = write.map(|write| match self.rng.below(3) {
            0 => write.persist(&mut host.storage).map(|_| "unreported write").unwrap(),
            _ => write.persist(&mut PowerLoss(&mut host.storage)).map(drop).map_or("lost write", |()| ""),
        });
        host.storage.crash();
        host.disk_stalled_until = 0;
        self.checker.crashed(node);
        mark.into_iter().for_each(|mark| self.mark(mark));
    }

    pub fn pause(&mut self, node: NodeId, duration: u64) {
        let until = self.now + duration;
        self.awake(node).into_iter().for_each(|process| process.paused_until = until);
    }

    /// Makes a thread of the node keep its copy of the lease for `duration`.
    pub fn stall_lease_copy(&mut self, node: NodeId, duration: u64) {
        let until = self.now + duration;
        self.awake(node).into_iter().for_each(|process| process.copy_stale_until = until);
    }

    pub fn stall_disk(&mut self, node: NodeId, duration: u64) {
        self.hosts.get_mut(&node).unwrap().disk_stalled_until = self.now + duration;
    }

    pub fn slow_disk(&mut self, node: NodeId, delay: u64) {
        self.hosts.get_mut(&node).unwrap().disk_delay = delay;
    }

    pub fn deliver(&mut self, from: NodeId, to: NodeId, frame: Vec<u8>) {
        self.schedule(self.now, to, Action::Deliver { from, frame });
    }

    /// Cuts the links to a node, from it, or both.
    pub fn isolate(&mut self, node: NodeId, inbound: bool, outbound: bool) {
        for other in self.ids() {
            self.cut.extend(inbound.then_some((other, node)));
            self.cut.extend(outbound.then_some((node, other)));
        }
    }

    /// Proposes a new command of `size_bytes`, and returns its number.
    pub fn write(&mut self, node: NodeId, size_bytes: usize) -> Verdict<u64> {
        let command = self.next_number();
        let mut data = command.to_le_bytes().to_vec();
        data.resize(size_bytes, 0);
        self.propose(node, Request::Command(data.into()), Some(command))?;
        Ok(command)
    }

    pub fn request(&mut self, node: NodeId, request: Request) -> Verdict {
        self.propose(node, request, None)
    }

    fn propose(&mut self, node: NodeId, request: Request, command: Option<u64>) -> Verdict {
        let (now, horizon) = (self.now, self.checker.horizon());
        let Some(process) = self.awake(node) else { return Ok(()) };
        let began = process.clock.read(now);
        match (process.node.propose(began, request), command) {
            (Ok(id), _) => drop(process.proposals.insert(id, Pending { command, horizon, began })),
            (Err(why), Some(command)) => {
                self.checker.write_ended(command, horizon, &Outcome::Rejected(why))?
            }
            (Err(_), None) => {}
        }
        self.drain(node)
    }

    pub fn read(&mut self, node: NodeId) -> Verdict {
        let (now, horizon) = (self.now, self.checker.horizon());
        let Some(process) = self.awake(node) else { return Ok(()) };
        let began = process.clock.read(now);
        if let Ok(id) = process.node.read(began) {
            process.reads.insert(id, Pending { command: None, horizon, began });
        }
        self.drain(node)
    }

    /// Runs for `duration`, with a write or a read on a random node about every `interval`.
    pub fn run_with_load(&mut self, duration: u64, interval: u64) -> Verdict {
        let end = self.now + duration;
        while self.now < end {
            let ids = self.ids();
            let node = ids[self.rng.index(ids.len())];
            if self.rng.below(2) == 0 { self.write(node, 100).map(drop) } else { self.read(node) }?;
            let gap = self.rng.tail(interval).min(end - self.now);
            self.run(gap)?;
        }
        Ok(())
    }

    pub fn run(&mut self, duration: u64) -> Verdict {
        let end = self.now + duration;
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), (node, action)) = next.remove_entry();
            self.now = at;
            self.perform(node, action)?;
        }
        self.now = end;
        Ok(())
    }

    /// Runs until `done` holds, and fails after `limit`.
    pub fn run_until(&mut self, limit: u64, what: &str, done: impl Fn(&Self) -> bool) -> Verdict {
        let end = self.now + limit;
        while !done(self) {
            ensure(self.now < end, || {
                format!("liveness: {what} took over {} ms\n{}", limit / MS, self.describe())
            })?;
            self.run(10 * MS)?;
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let nodes = self.hosts.keys().filter_map(|id| self.node(*id));
        let lines = nodes.map(|n| format!("{}: {:?} {:?}\n", n.id(), n.status(), n.members().get(n.id())));
        lines.collect()
    }

    /// Returns the members, if all hold a lease, none is leaving, and the number of voters is right.
    fn settled_members(&self) -> Option<Vec<NodeId>> {
        let members = self.node(self.leader()?)?.members();
        let mut racks: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, member) in members.iter().filter(|(_, member)| member.profile.eligible) {
            *racks.entry(member.profile.domain.as_str()).or_default() += 1;
        }
        // With 3 or more racks, the quorum must survive the loss of any, so none may have 3 of 5 voters.
        let per_rack_max: usize = if racks.len() >= 3 { 2 } else { 5 };
        let candidates: usize = racks.values().map(|count| per_rack_max.min(*count)).sum();
        let is_settled = members.iter().all(|(id, member)| {
            let is_serving = member.lease == LeaseState::Active && self.serving(id).is_some();
            is_serving
                && self.node(id).unwrap().members() == members
                && (member.profile.eligible || !member.voter)
        });
        let has_voters = members.voters().count() == (candidates.min(5) - 1) | 1;
        (is_settled && has_voters).then(|| members.iter().map(|(id, _)| id).collect())
    }

    /// Waits until the cluster has settled, and then requires a write and a read on every member to succeed.
    pub fn converge(&mut self, limit: u64) -> Verdict {
        self.run_until(limit, "settling", |world| world.settled_members().is_some())?;
        let members = self.settled_members().unwrap();
        let commands: Vec<u64> = members.iter().map(|node| self.write(*node, 8)).collect::<Verdict<_>>()?;
        self.run_until(2000 * MS, "writing", |world| {
            commands.iter().all(|c| world.acknowledged.contains(c))
        })?;
        members.iter().try_for_each(|node| self.read(*node))?;
        self.run_until(2000 * MS, "reading", |w| {
            members.iter().all(|id| w.process(*id).unwrap().reads.is_empty())
        })
    }

    fn perform(&mut self, id: NodeId, action: Action) -> Verdict {
        let Some(Host { storage, process: Some(process), disk_stalled_until, .. }) = self.hosts.get_mut(&id)
        else {
            return Ok(());
        };
        let is_write = matches!(action, Action::CompleteWrite { .. });
        let blocked_until = process.paused_until.max(if is_write { *disk_stalled_until } else { 0 });
        if blocked_until > self.now {
            let at = blocked_until + self.rng.below(MS);
            self.schedule(at, id, action);
            return Ok(());
        }
        let now = process.clock.read(self.now);
        let mut overdue = false;
        match action {
            Action::Tick { process: n }
            | Action::CompleteWrite { process: n }
            | Action::FinishJob { process: n }
                if n != process.number => {}
            Action::Deliver { from, frame } => match process.node.receive(now, from, &frame) {
                Ok(()) => {}
                Err(ReceiveError::Removed(_)) => self.mark("frame of a removed node"),
                Err(ReceiveError::WrongCluster) => self.mark("frame of another cluster"),
                Err(error) => return Err(format!("protocol: node {id} from {from}: {error}")),
            },
            Action::CompleteWrite { .. } => {
                process.node.persisted(now, process.write.take().unwrap().persist(storage).unwrap());
            }
            Action::FinishJob { .. } => {
                let finished = process.node.finish_job(now, process.job.take().unwrap().run());
                finished.map_err(|error| format!("protocol: a snapshot on node {id}: {error}"))?;
            }
            Action::Tick { .. } => {
                process.node.tick(now, &SeededRng(RefCell::new(Prng::new(self.rng.next_u64()))));
                let at = process.clock.true_time(process.node.next_tick()) + self.rng.below(MS);
                self.schedule(at, id, action);
                overdue = true;
            }
        }
        self.drain(id)?;
        let process = self.process(id).unwrap();
        let mut oldest = process.proposals.values().take(1).chain(process.reads.values().take(1));
        let overdue =
            overdue && oldest.any(|pending| now.since(pending.began) >= self.config.request_timeout);
        ensure(!overdue, || format!("timeout: a request on node {id} has no outcome"))
    }

    /// Checks a node after an input, and carries out its outputs.
    fn drain(&mut self, id: NodeId) -> Verdict {
        let mut process = self.hosts.get_mut(&id).unwrap().process.take().unwrap();
        self.check(&mut process)?;
        let status = process.node.status();
        while let Some(transmit) = process.node.poll_transmit() {
            // A sole voter leads before its term is durable, but must not act as the leader towards other nodes. It may
            // answer the pre-vote of a former voter: any follower would send the same answer, which promises nothing.
            let message = &transmit.frame[MESSAGE_OFFSET..];
            if status.leader == Some(id) && message[0] == RAFT_MESSAGE && message[1] != PRE_VOTE_RESPONSE {
                self.checker.leader(status.term, (id, process.number))?;
            }
            self.send(id, transmit.to, transmit.frame);
        }
        if let Some(write) = process.node.poll_write() {
            assert!(process.write.replace(write).is_none(), "one write at a time");
            let at =
                self.now + self.hosts[&id].disk_delay + self.rng.below(self.conditions.write_latency_max);
            self.schedule(at, id, Action::CompleteWrite { process: process.number });
        }
        if let Some(job) = process.node.poll_job() {
            assert!(process.job.replace(job).is_none(), "one job at a time");
            self.schedule(
                self.now + self.conditions.job_time,
                id,
                Action::FinishJob { process: process.number },
            );
        }
        let cluster = process.node.cluster();
        // A replayed history also has the joins of nodes that this world does not contain.
        self.checker.joined.retain(|node| node.get() > self.last_initial_id);
        self.hosts.get_mut(&id).unwrap().process = Some(process);
        while let Some(node) = self.checker.joined.pop() {
            if !self.hosts.contains_key(&node) {
                let mut storage = MemoryStorage::default();
                prepare_join(&mut storage, cluster, node).unwrap();
                self.add_host(node, storage)?;
            }
        }
        Ok(())
    }

    fn check(&mut self, process: &mut Process) -> Verdict {
        let events: Vec<_> = std::iter::from_fn(|| process.node.poll_event()).collect();
        if events.contains(&Event::Restored) {
            self.mark("snapshot installed");
            process.checked = 0;
        }
        let length = process.node.machine().len();
        self.checker.observe(
            self.now,
            process.node.machine(),
            std::mem::replace(&mut process.checked, length),
        )?;
        let (lease, is_unlimited) =
            (process.node.lease(), |lease: &&Lease| lease.expires == Instant::FAR_FUTURE);
        if let Some(lease) = lease.as_ref().filter(|lease| !is_unlimited(lease)) {
            self.checker.lease(self.now, lease.incarnation, process.clock.true_time(lease.expires))?;
        }
        let unlimited = |lease: &Option<Lease>| lease.as_ref().filter(is_unlimited).map(|it| it.incarnation);
        let current = unlimited(&lease);
        if self.now >= process.copy_stale_until {
            process.lease_copy = lease;
        }
        self.checker.set_unlimited(
            self.now,
            process.node.id(),
            unlimited(&process.lease_copy).or(current),
        )?;
        for event in events {
            match event {
                Event::Proposal(id, outcome) => {
                    let pending = process.proposals.remove(&id).expect("one outcome per proposal");
                    let Some(command) = pending.command else { continue };
                    self.checker.write_ended(command, pending.horizon, &outcome)?;
                    self.acknowledged.extend(matches!(outcome, Outcome::Applied(_)).then_some(command));
                    self.mark(match outcome {
                        Outcome::Applied(_) => "write applied",
                        Outcome::Rejected(_) => "write rejected",
                        Outcome::Unknown => "write unknown",
                    });
                }
                Event::Read(id, result) => {
                    let horizon = process.reads.remove(&id).expect("one outcome per read").horizon;
                    let is_valid = result.is_err() || length >= horizon;
                    ensure(is_valid, || {
                        format!("linearizability: a read saw {length} of {horizon} records")
                    })?;
                    self.mark(if result.is_ok() { "read served" } else { "read rejected" });
                }
                Event::Restored => {}
            }
        }
        Ok(())
    }

    fn send(&mut self, from: NodeId, to: NodeId, frame: Vec<u8>) {
        assert!(frame.len() <= FRAME_BYTES_MAX);
        self.trace = (self.trace.rotate_left(7) ^ self.now).wrapping_add(digest(&frame));
        self.captured.iter_mut().for_each(|frames| frames.push((from, frame.clone())));
        if self.cut.contains(&(from, to)) || self.rng.hits(self.conditions.loss) {
            return;
        }
        let duplicate = self.rng.hits(self.conditions.duplication).then(|| frame.clone());
        for frame in duplicate.into_iter().chain([frame]) {
            let is_late = self.rng.hits(self.conditions.stragglers);
            let delay = self.rng.below(if is_late { 3000 * MS } else { self.conditions.latency_max });
            self.schedule(self.now + delay, to, Action::Deliver { from, frame });
        }
    }
}
