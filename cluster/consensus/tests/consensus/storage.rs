//! The conformance of both stores, corrupt stores, and large snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_consensus::storage::{Change, Key, MemoryStorage, RedbStorage, Storage};
use ashlar_consensus::{
    Committed, Config, Event, FRAME_BYTES_MAX, Input, Node, Profile, Request, StateMachine, StoreError,
    Stored, bootstrap, prepare_join,
};
use ashlar_env::{Instant, Rng};
use ashlar_sim::Prng;

use crate::checker::{History, Verdict};
use crate::world::{CLUSTER, MS, World, id};

fn records(storage: &impl Storage) -> Vec<(Key, Vec<u8>)> {
    let mut records = Vec::new();
    storage.scan(&mut |key, value| records.push((key, value.to_vec()))).unwrap();
    records
}

/// Compares a store with a map through random writes, syncs and crashes.
fn conformance<S: Storage>(mut storage: S, crash: impl Fn(S) -> S) {
    let mut rng = Prng::new(1);
    let (mut durable, mut staged) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..300 {
        assert_eq!(records(&storage), Vec::from_iter(durable.clone()));
        // These numbers sort differently as little-endian bytes.
        let mut key = || (rng.below(2) as u8, rng.below(2), [0, 1, 255, 256, u64::MAX][rng.index(5)]);
        let (first, second) = (key(), key());
        match rng.below(16) {
            0 => (storage, staged) = (crash(storage), durable.clone()),
            1..=3 => {
                storage.sync().unwrap();
                durable = staged.clone();
            }
            4..=5 => {
                let (low, high) = (first.min(second), first.max(second));
                staged.retain(|key, _| !(low..=high).contains(key));
                storage.write(&[Change::Delete(low, high)]).unwrap();
            }
            _ => {
                let mut value = vec![0; [0, 9, 20_000][rng.index(3)]];
                rng.fill(&mut value);
                staged.extend([(first, value.clone()), (second, Vec::new())]);
                storage
                    .write(&[Change::Put(first, value.into()), Change::Put(second, Vec::new().into())])
                    .unwrap();
            }
        }
    }
}

#[test]
fn memory_conforms() {
    conformance(MemoryStorage::default(), |mut storage| {
        storage.crash();
        storage
    });
}

#[test]
fn redb_conforms() {
    let folder = tempfile::tempdir().unwrap();
    let (path, copy) = (folder.path().join("raft"), folder.path().join("copy"));
    let mut storage = RedbStorage::open(&path).unwrap();
    storage.sync().unwrap();
    conformance(storage, |storage| {
        // A copy of the open file lacks whatever a clean close writes.
        std::fs::copy(&path, &copy).unwrap();
        drop(storage);
        std::fs::rename(&copy, &path).unwrap();
        RedbStorage::open(&path).unwrap()
    });
}

#[test]
fn every_missing_or_corrupt_record_is_detected() -> Verdict {
    let mut world =
        World::new(1, Config { snapshot_interval_bytes: 1 << 20, ..World::small_config() }, 3, 0)?;
    world.run(100 * MS)?;
    let intact = world.storage(id(2));
    assert!(records(&intact).len() > 10);
    for (key, mut value) in records(&intact) {
        let middle = value.len() / 2;
        value[middle] ^= 1;
        for change in [Change::Delete(key, key), Change::Put(key, value.into())] {
            let mut storage = intact.clone();
            storage.write(&[change]).and_then(|()| storage.sync()).unwrap();
            let node =
                Stored::load(&storage).and_then(|s| Node::<History>::new(Config::default(), s, Instant(0)));
            assert!(matches!(node, Err(StoreError::Corrupt(_))), "{key:?}");
        }
    }
    Ok(())
}

#[derive(Clone, Default)]
struct Blob(Vec<u8>);

impl StateMachine for Blob {
    type Output = ();

    fn apply(&mut self, batch: &[Committed]) -> Vec<()> {
        batch.iter().filter(|item| matches!(item.input, Input::Command { .. })).map(drop).collect()
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        Ok(Self(bytes.to_vec()))
    }
}

pub struct Constant;

impl Rng for Constant {
    fn random_u64(&self) -> u64 {
        0
    }
}

/// `ASHLAR_SNAPSHOT_MIB` sets the size.
#[test]
fn a_large_snapshot_reaches_a_new_node_on_redb_in_bounded_frames() {
    let size_mib = std::env::var("ASHLAR_SNAPSHOT_MIB").map_or(20, |text| text.parse::<usize>().unwrap());
    let mut state = vec![0; size_mib << 20];
    Prng::new(1).fill(&mut state);
    let folder = tempfile::tempdir().unwrap();
    let mut stores = ["a", "b"].map(|name| RedbStorage::open(&folder.path().join(name)).unwrap());
    bootstrap(&mut stores[0], CLUSTER, "", Blob(state.clone()), |_, _| {}).unwrap();
    prepare_join(&mut stores[1], CLUSTER, id(2)).unwrap();
    let start =
        |store: &mut _| Node::<Blob>::new(Config::default(), Stored::load(store).unwrap(), Instant(0));
    let mut nodes = stores.each_mut().map(|store| start(store).unwrap());
    nodes[0].propose(Instant(0), Request::Join(Profile { domain: String::new(), eligible: true })).unwrap();
    let mut now = Instant(0);
    while nodes[1].lease().is_none() {
        now = now.plus(Duration::from_millis(10));
        assert!(now < Instant(10_000 * MS), "the transfer does not finish");
        for at in 0..2 {
            nodes[at].tick(now, &Constant);
            assert_eq!(run_jobs(&mut nodes[at], now), []);
            while let Some(write) = nodes[at].poll_write() {
                // As in production, the write runs on another thread.
                let proof = std::thread::scope(|scope| scope.spawn(|| write.persist(&mut stores[at])).join());
                nodes[at].persisted(now, proof.unwrap().unwrap());
            }
            while let Some(transmit) = nodes[at].poll_transmit() {
                assert!(transmit.frame.len() <= FRAME_BYTES_MAX);
                nodes[1 - at].receive(now, id(at as u64 + 1), &transmit.frame).unwrap();
            }
        }
    }
    assert_eq!(nodes[1].poll_event(), Some(Event::Restored));
    drop(nodes);
    assert!(start(&mut stores[1]).unwrap().machine().0 == state);
}

/// A state machine of a version that cannot read the leader's snapshots.
#[derive(Clone, Default)]
struct Incompatible;

impl StateMachine for Incompatible {
    type Output = ();

    fn apply(&mut self, _: &[Committed]) -> Vec<()> {
        unreachable!("the node never has a state")
    }

    fn snapshot(&self, _: &mut Vec<u8>) {}

    fn restore(_: &[u8]) -> Result<Self, String> {
        Err("unknown version".to_owned())
    }
}

/// Runs the jobs of `node`, and returns their errors.
pub fn run_jobs<M: StateMachine>(node: &mut Node<M>, now: Instant) -> Vec<ashlar_consensus::ReceiveError> {
    let mut errors = Vec::new();
    while let Some(job) = node.poll_job() {
        errors.extend(node.finish_job(now, job.run()).err());
    }
    errors
}

pub fn persist_all<M: StateMachine>(node: &mut Node<M>, storage: &mut MemoryStorage, now: Instant) {
    while let Some(write) = node.poll_write() {
        node.persisted(now, write.persist(storage).unwrap());
    }
}

#[test]
fn a_follower_that_cannot_install_snapshots_does_not_prevent_compaction() {
    let [mut first, mut second] = [MemoryStorage::default(), MemoryStorage::default()];
    bootstrap(&mut first, CLUSTER, "", Blob(vec![0; 3000]), |_, _| {}).unwrap();
    prepare_join(&mut second, CLUSTER, id(2)).unwrap();
    let (config, mut now) = (World::small_config(), Instant(0));
    let mut leader = Node::<Blob>::new(config.clone(), Stored::load(&first).unwrap(), now).unwrap();
    let mut follower = Node::<Incompatible>::new(config, Stored::load(&second).unwrap(), now).unwrap();
    leader.propose(now, Request::Join(Profile { domain: String::new(), eligible: true })).unwrap();
    let mut failures = 0;
    for _ in 0..600 {
        now = now.plus(Duration::from_millis(50));
        leader.tick(now, &Constant);
        follower.tick(now, &Constant);
        leader.propose(now, Request::Command(vec![0; 1000].into())).unwrap();
        assert_eq!(run_jobs(&mut leader, now), []);
        persist_all(&mut leader, &mut first, now);
        while let Some(transmit) = leader.poll_transmit() {
            follower.receive(now, id(1), &transmit.frame).unwrap();
        }
        failures += run_jobs(&mut follower, now).len();
        persist_all(&mut follower, &mut second, now);
        while let Some(transmit) = follower.poll_transmit() {
            leader.receive(now, id(2), &transmit.frame).unwrap();
        }
    }
    // A transfer without progress lasts 5 s, which is 100 entries.
    let status = leader.status();
    assert!(failures > 1 && status.last_index > 600, "{failures} failures, {status:?}");
    assert!(status.last_index - status.first_index < 150, "{status:?}");
}
