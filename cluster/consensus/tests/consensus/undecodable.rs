//! Commands and snapshots that only some releases can decode.

use std::time::Duration;

use ashlar_consensus::storage::MemoryStorage;
use ashlar_consensus::{
    ClusterId, Committed, Config, Input, Node, Profile, ReceiveError, Rejection, Request, StateMachine,
    StoreError, Stored, bootstrap, prepare_join, rebuild_from_survivor,
};
use ashlar_env::Instant;

use crate::storage::{Constant, persist_all, run_jobs};
use crate::world::{CLUSTER, id};

/// Concatenates its commands, and can decode the bytes up to `MAX`.
#[derive(Clone, Default)]
struct Release<const MAX: u8>(Vec<u8>);

impl<const MAX: u8> StateMachine for Release<MAX> {
    type Output = ();

    fn apply(&mut self, batch: &[Committed]) -> Vec<()> {
        let mut count = 0;
        for committed in batch {
            if let Input::Command { data, .. } = &committed.input {
                self.0.extend_from_slice(data);
                count += 1;
            }
        }
        vec![(); count]
    }

    fn check_command(data: &[u8]) -> Result<(), String> {
        if data.iter().all(|byte| *byte <= MAX) { Ok(()) } else { Err("unknown byte".to_owned()) }
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        Self::check_command(bytes).map(|()| Self(bytes.to_vec()))
    }
}

fn command(byte: u8) -> Request {
    Request::Command(vec![byte].into())
}

fn start<const MAX: u8>(storage: &MemoryStorage) -> Result<Node<Release<MAX>>, StoreError> {
    Node::new(Config::default(), Stored::load(storage)?, Instant(0))
}

/// The only voter, and a learner.
struct Pair<const LEADER: u8, const LEARNER: u8> {
    leader: Node<Release<LEADER>>,
    learner: Node<Release<LEARNER>>,
    stores: [MemoryStorage; 2],
    errors: Vec<ReceiveError>,
    now: Instant,
}

impl<const LEADER: u8, const LEARNER: u8> Pair<LEADER, LEARNER> {
    fn new(state: &[u8]) -> Self {
        let mut stores = [MemoryStorage::default(), MemoryStorage::default()];
        bootstrap(&mut stores[0], CLUSTER, "", Release::<LEADER>(state.to_vec()), |_, _| {}).unwrap();
        prepare_join(&mut stores[1], CLUSTER, id(2)).unwrap();
        let (mut leader, learner) =
            (start::<LEADER>(&stores[0]).unwrap(), start::<LEARNER>(&stores[1]).unwrap());
        leader
            .propose(Instant(0), Request::Join(Profile { domain: String::new(), eligible: false }))
            .unwrap();
        Self { leader, learner, stores, errors: Vec::new(), now: Instant(0) }
    }

    fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        let deadline = self.now.plus(Duration::from_secs(10));
        while !condition(self) {
            self.now = self.now.plus(Duration::from_millis(10));
            assert!(self.now < deadline, "not in time: {:?}", self.errors);
            self.leader.tick(self.now, &Constant);
            self.errors.extend(run_jobs(&mut self.leader, self.now));
            persist_all(&mut self.leader, &mut self.stores[0], self.now);
            while let Some(transmit) = self.leader.poll_transmit() {
                self.errors.extend(self.learner.receive(self.now, id(1), &transmit.frame).err());
            }
            self.learner.tick(self.now, &Constant);
            self.errors.extend(run_jobs(&mut self.learner, self.now));
            persist_all(&mut self.learner, &mut self.stores[1], self.now);
            while let Some(transmit) = self.learner.poll_transmit() {
                self.errors.extend(self.leader.receive(self.now, id(2), &transmit.frame).err());
            }
        }
    }
}

#[test]
fn a_node_halts_before_a_committed_entry_that_it_cannot_decode() {
    let mut pair = Pair::<2, 1>::new(&[]);
    pair.run_until(|pair| pair.learner.lease().is_some());
    let index = pair.leader.status().last_index + 2;
    for byte in [1, 2, 0] {
        pair.leader.propose(pair.now, command(byte)).unwrap();
    }
    pair.run_until(|pair| pair.learner.undecodable_entry().is_some());
    pair.leader.propose(pair.now, command(1)).unwrap();
    pair.run_until(|pair| pair.leader.machine().0 == [1, 2, 0, 1]);
    assert_eq!(pair.learner.undecodable_entry().unwrap().index, index);
    assert_eq!(pair.learner.status().applied_index, index - 1);
    assert!(pair.learner.machine().0 == [1] && pair.learner.lease().is_none());

    for store in &mut pair.stores {
        assert!(matches!(start::<1>(store), Err(StoreError::Undecodable(_))));
        let rebuilt = rebuild_from_survivor::<Release<1>>(store, ClusterId(!CLUSTER.0), |_, _| {});
        assert!(matches!(rebuilt, Err(StoreError::Undecodable(_))));
        assert!(start::<2>(store).unwrap().machine().0.starts_with(&[1, 2]), "an upgrade continues");
    }
}

#[test]
fn an_undecodable_proposal_never_enters_the_log() {
    let mut pair = Pair::<1, 2>::new(&[]);
    pair.run_until(|pair| pair.learner.lease().is_some());
    let last_index = pair.leader.status().last_index;
    assert_eq!(pair.leader.propose(pair.now, command(2)), Err(Rejection::Undecodable));
    pair.learner.propose(pair.now, command(2)).unwrap();
    pair.run_until(|pair| pair.errors.contains(&ReceiveError::UndecodableProposal));
    assert_eq!(pair.leader.status().last_index, last_index);
    pair.learner.propose(pair.now, command(1)).unwrap();
    pair.run_until(|pair| pair.leader.machine().0 == [1] && pair.learner.machine().0 == [1]);
}

#[test]
fn an_undecodable_snapshot_is_not_mistaken_for_a_corrupt_one() {
    let mut pair = Pair::<2, 1>::new(&[2]);
    pair.run_until(|pair| !pair.errors.is_empty());
    assert_eq!(pair.errors[0], ReceiveError::UndecodableSnapshot("unknown byte".to_owned()));
    assert_eq!(pair.learner.status().applied_index, 0);
    assert!(matches!(start::<1>(&pair.stores[0]), Err(StoreError::Undecodable(_))));
}
