//! The heartbeats and lease renewals of an idle cluster, counted on real Raft members in virtual time.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_consensus::storage::MemoryStorage;
use ashlar_consensus::{
    ClusterId, Committed, Config, Node, NodeId, Profile, Request, StateMachine, Stored, bootstrap,
    prepare_join,
};
use ashlar_env::{Instant, Rng};

const CLUSTER: ClusterId = ClusterId(1);
const STEP: Duration = Duration::from_millis(10);
/// A multiple of all intervals of the protocol.
const MEASURED: Duration = Duration::from_secs(3);

/// The work of one member: frames sent and received, their size, and the time spent on them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub frames: f64,
    pub bytes: f64,
    pub seconds: f64,
}

#[derive(Clone, Default)]
struct NoState;

impl StateMachine for NoState {
    type Output = ();

    fn apply(&mut self, _: &[Committed]) -> Vec<()> {
        Vec::new()
    }

    fn snapshot(&self, _: &mut Vec<u8>) {}

    fn restore(_: &[u8]) -> Result<Self, String> {
        Ok(Self)
    }
}

impl Rng for NoState {
    fn random_u64(&self) -> u64 {
        0
    }
}

struct Member {
    node: Node<NoState>,
    storage: MemoryStorage,
    load: Load,
}

type Network = VecDeque<(NodeId, NodeId, Vec<u8>)>;

impl Member {
    fn start(id: NodeId) -> Self {
        let mut storage = MemoryStorage::default();
        match id.get() {
            1 => bootstrap(&mut storage, CLUSTER, "1", NoState, |_, _| {}).map(drop),
            _ => prepare_join(&mut storage, CLUSTER, id),
        }
        .expect("an empty store");
        let node = Node::new(Config::default(), Stored::load(&storage).expect("a new store"), Instant(0));
        Self { node: node.expect("a valid store"), storage, load: Load::default() }
    }

    /// Passes an input to the member, and collects its output.
    fn drive(&mut self, now: Instant, network: &mut Network, input: impl FnOnce(&mut Node<NoState>)) {
        let start = std::time::Instant::now();
        input(&mut self.node);
        while let Some(job) = self.node.poll_job() {
            self.node.finish_job(now, job.run()).expect("a valid snapshot");
        }
        while let Some(write) = self.node.poll_write() {
            self.node.persisted(now, write.persist(&mut self.storage).expect("memory does not fail"));
        }
        while let Some(transmit) = self.node.poll_transmit() {
            self.count(&transmit.frame);
            network.push_back((self.node.id(), transmit.to, transmit.frame));
        }
        while self.node.poll_event().is_some() {}
        self.load.seconds += start.elapsed().as_secs_f64();
    }

    fn count(&mut self, frame: &[u8]) {
        self.load.frames += 1.0;
        self.load.bytes += frame.len() as f64;
    }
}

fn advance(members: &mut [Member], now: &mut Instant, by: Duration) {
    let (end, mut network) = (now.plus(by), Network::new());
    while *now < end {
        *now = now.plus(STEP);
        for member in members.iter_mut().filter(|member| member.node.next_tick() <= *now) {
            member.drive(*now, &mut network, |node| node.tick(*now, &NoState));
        }
        while let Some((from, to, frame)) = network.pop_front() {
            let member = &mut members[to.get() as usize - 1];
            member.count(&frame);
            member.drive(*now, &mut network, |node| node.receive(*now, from, &frame).expect("a valid frame"));
        }
    }
}

/// Returns the load of the leader and of another voter during [`MEASURED`], in a cluster of `count`.
fn measure(count: u64) -> [Load; 2] {
    let mut members: Vec<_> = (1..=count).filter_map(NodeId::new).map(Member::start).collect();
    let mut now = Instant(0);
    for id in 2..=count {
        let join = Request::Join(Profile { domain: id.to_string(), eligible: true });
        members[0].node.propose(now, join).expect("fewer joins than may be pending");
    }
    let is_settled = |members: &[Member]| {
        members.iter().all(|it| it.node.lease().is_some() && it.node.members().voters().count() == 5)
    };
    while !is_settled(&members) {
        assert!(now < Instant(0).plus(Duration::from_secs(120)), "the cluster does not settle");
        advance(&mut members, &mut now, Duration::from_millis(500));
    }
    for member in &mut members {
        member.load = Load::default();
    }
    advance(&mut members, &mut now, MEASURED);
    let leader = members[0].node.status().leader.expect("a settled cluster");
    let other = members[0].node.members().voters().find(|voter| *voter != leader).expect("5 voters");
    [leader, other].map(|id| members[id.get() as usize - 1].load)
}

/// Returns the load per second of the leader and of another voter in a cluster of `nodes`, extrapolated linearly
/// from clusters of `members` and of half as many.
pub(super) fn extrapolate(members: u64, nodes: u64) -> [Load; 2] {
    let (small, large) = (measure(members / 2), measure(members));
    let steps = (nodes as f64 - members as f64) / (members - members / 2) as f64;
    let at = |small: f64, large: f64| (large + (large - small) * steps) / MEASURED.as_secs_f64();
    [0, 1].map(|role| {
        let (small, large) = (small[role], large[role]);
        Load {
            frames: at(small.frames, large.frames),
            bytes: at(small.bytes, large.bytes),
            seconds: at(small.seconds, large.seconds),
        }
    })
}
