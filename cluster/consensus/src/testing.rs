//! The body of the fuzz target, which the tests also run.

use std::collections::VecDeque;

use ashlar_env::{Instant, Rng};
use bytes::Bytes;

use crate::storage::{Change, MemoryStorage, Storage};
use crate::wire::{self, Frame, Message};
use crate::{
    ClusterId, Committed, Config, Input, Node, NodeId, Profile, Request, StateMachine, Stored, Transmit,
    bootstrap, codec, config, prepare_join, rebuild_from_backup,
};

const CLUSTER: ClusterId = ClusterId(7);
/// The offset of the message in a frame for a node whose id is below 128. Its first byte is the position of its
/// variant.
pub const MESSAGE_OFFSET: usize = 18;
/// Bound on the frames that one step of a script delivers.
const DELIVERIES_MAX: usize = 200;

#[derive(Clone, Default)]
pub(crate) struct Counter(u8);

impl StateMachine for Counter {
    type Output = ();

    fn apply(&mut self, batch: &[Committed]) -> Vec<()> {
        self.0 = self.0.wrapping_add(batch.len() as u8);
        batch.iter().filter(|item| matches!(item.input, Input::Command { .. })).map(drop).collect()
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        if let [count] = bytes { Ok(Self(*count)) } else { Err("not one byte".to_owned()) }
    }
}

pub(crate) struct Zero;

impl Rng for Zero {
    fn random_u64(&self) -> u64 {
        0
    }
}

fn start(storage: &MemoryStorage, now: Instant) -> Option<Node<Counter>> {
    let config =
        Config { snapshot_interval_bytes: 0, retained_entries: 1, chunk_bytes: 100, ..Config::default() };
    Node::new(config, Stored::load(storage).ok()?, now).ok()
}

/// Some nodes and the frames between them.
pub(crate) struct Cluster {
    pub nodes: Vec<(Node<Counter>, MemoryStorage)>,
    pub frames: VecDeque<(NodeId, Transmit)>,
    pub now: Instant,
}

impl Cluster {
    pub fn new() -> Self {
        Self::of(3)
    }

    pub fn of(nodes: u64) -> Self {
        let mut cluster = Self { nodes: Vec::new(), frames: VecDeque::new(), now: Instant(0) };
        for id in (1..=nodes).filter_map(NodeId::new) {
            let mut storage = MemoryStorage::default();
            match id.get() {
                1 => bootstrap(&mut storage, CLUSTER, "", Counter(0), |_, _| {}).map(drop),
                _ => prepare_join(&mut storage, CLUSTER, id),
            }
            .expect("an empty store");
            cluster.nodes.push((start(&storage, cluster.now).expect("a valid store"), storage));
        }
        for _ in 1..nodes {
            let join = Request::Join(Profile { domain: String::new(), eligible: true });
            cluster.nodes[0].0.propose(cluster.now, join).expect("the first proposals");
        }
        cluster
    }

    pub fn collect(&mut self) {
        for (node, _) in &mut self.nodes {
            while let Some(transmit) = node.poll_transmit() {
                self.frames.push_back((node.id(), transmit));
            }
            while node.poll_event().is_some() {}
        }
    }

    pub fn persist(&mut self, at: usize) {
        let (node, storage) = &mut self.nodes[at];
        while let Some(job) = node.poll_job() {
            let _ = node.finish_job(self.now, job.run());
        }
        while let Some(write) = node.poll_write() {
            node.persisted(self.now, write.persist(storage).expect("memory does not fail"));
        }
    }

    pub fn deliver(&mut self, from: NodeId, to: u64, frame: &[u8]) {
        if let Ok(decoded) = Frame::decode(frame) {
            assert_eq!(Frame::decode(&decoded.encode()), Ok(decoded));
        }
        if let Some((node, _)) = self.nodes.get_mut(to as usize - 1) {
            let _ = node.receive(self.now, from, frame);
        }
    }

    fn deliver_next(&mut self, edit: impl FnOnce(&mut Vec<u8>)) {
        if let Some((from, mut transmit)) = self.frames.pop_front() {
            edit(&mut transmit.frame);
            self.deliver(from, transmit.to.get(), &transmit.frame);
        }
    }

    pub fn settle(&mut self) {
        for _ in 0..DELIVERIES_MAX {
            (0..self.nodes.len()).for_each(|at| self.persist(at));
            self.collect();
            if self.frames.is_empty() {
                break;
            }
            self.deliver_next(|_| {});
        }
    }

    /// Delivers the frames in flight, and then runs one tick on all nodes.
    pub fn tick(&mut self) {
        self.settle();
        self.now = self.now.plus(config::TICK);
        self.nodes.iter_mut().for_each(|(node, _)| node.tick(self.now, &Zero));
    }

    /// Changes one byte of a copy of a store and of a backup, with a valid checksum, and loads them.
    fn corrupt(&self, at: usize, position: usize, value: u8) {
        let edit = |sealed: &[u8]| {
            let mut body = sealed[..sealed.len().saturating_sub(4)].to_vec();
            let offset = position % body.len().max(1);
            body.iter_mut().skip(offset).take(1).for_each(|byte| *byte = value);
            codec::seal(body)
        };
        let (node, storage) = &self.nodes[at];
        let mut changes = Vec::new();
        storage.scan(&mut |key, record| changes.push(Change::Put(key, edit(record).into()))).expect("memory");
        let mut copy = storage.clone();
        copy.write(&[changes.swap_remove(position / 7 % changes.len())])
            .and_then(|()| copy.sync())
            .expect("memory");
        start(&copy, self.now);
        let mut empty = MemoryStorage::default();
        let backup = edit(&node.backup().map(|encode| encode()).unwrap_or_default());
        let _ = rebuild_from_backup::<Counter>(&mut empty, ClusterId(8), "", &backup, |_, _| {});
        start(&empty, self.now);
    }
}

/// Changes one of the terms, indexes or offsets of a frame by a small amount.
fn shift_number(bytes: &mut Vec<u8>, position: usize, value: u8) {
    let Ok(mut frame) = Frame::decode(bytes) else { return };
    let mut numbers = match &mut frame.message {
        Message::Raft(m) => {
            vec![&mut m.term, &mut m.log_term, &mut m.index, &mut m.commit, &mut m.commit_term]
        }
        Message::Chunk { id, offset, .. } | Message::ChunkAck { id, received_bytes: offset } => {
            vec![&mut id.term, &mut id.index, &mut id.size_bytes, offset]
        }
        Message::ReadIndex { mark, index } => vec![&mut mark.boot, &mut mark.sequence, index],
        Message::LeaseGrant { number, commit, commit_term, .. } => vec![number, commit, commit_term],
        Message::LeaseRequest { number, .. } => vec![number],
        Message::Forward(_) | Message::ReadRequest(_) | Message::LeaseReport(_) => return,
    };
    let number = numbers.swap_remove(position % numbers.len());
    *number = number.wrapping_add(u64::from(value % 8)).wrapping_sub(3);
    *bytes = frame.encode();
}

/// Runs three nodes by a script of 4-byte steps, which deliver, drop, edit and forge frames, complete writes,
/// restart nodes, and corrupt stores and backups.
///
/// # Panics
/// If a node panics, or a frame does not round-trip.
pub fn fuzz(mut script: &[u8]) {
    let mut cluster = Cluster::new();
    for _ in 0..500 {
        let Some((&[action, which, position, value], rest)) = script.split_first_chunk() else { return };
        script = rest;
        let (at, position, now) = (usize::from(which % 3), usize::from(position), cluster.now);
        let other = NodeId::new(u64::from(value % 4) + 1).expect("not 0");
        match action % 16 {
            0..=2 => cluster.tick(),
            3 => {
                for _ in 0..value % 32 {
                    cluster.now = cluster.now.plus(config::TICK);
                    cluster.nodes[at].0.tick(cluster.now, &Zero);
                }
            }
            4 => cluster.persist(at),
            5 => cluster.deliver_next(|_| {}),
            6 => drop(cluster.frames.pop_front()),
            7 => cluster.deliver_next(|frame| {
                let offset = MESSAGE_OFFSET + position % (frame.len() - MESSAGE_OFFSET);
                frame[offset] = value;
            }),
            8..=10 => cluster.deliver_next(|frame| {
                shift_number(frame, position, value);
                // The second byte of a Raft message is its type.
                if action % 16 == 10 && frame[MESSAGE_OFFSET] == 0 {
                    frame[MESSAGE_OFFSET + 1] = which % 9;
                }
            }),
            11 => {
                let (body, rest) = script.split_at(script.len().min(position / 4 * 4));
                let header = [&[wire::VERSION][..], &CLUSTER.0.to_le_bytes(), &[at as u8 + 1]].concat();
                let body = &body[..body.len().saturating_sub(position % 4)];
                cluster.deliver(other, at as u64 + 1, &[&header, body].concat());
                script = rest;
            }
            12 => {
                _ = cluster.nodes[at].0.propose(now, Request::Command(Bytes::from(vec![value; position])));
            }
            13 if position < 16 => _ = cluster.nodes[at].0.propose(now, Request::Remove(other)),
            13 => _ = cluster.nodes[at].0.read(now),
            14 => {
                let (node, storage) = &mut cluster.nodes[at];
                *node = start(storage, now).expect("no frame makes a store unloadable");
            }
            _ => cluster.corrupt(at, position, value),
        }
        cluster.collect();
    }
}
