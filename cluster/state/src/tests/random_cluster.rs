//! Random proposals of three nodes, against a model of their storage engines.
//!
//! A node prepares an intent in one step and reports it in a later one, so cancellations and other commands
//! come in between. No engine may lose data that the state lists, or retain data that it does not.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::random::{actions, event_fits, steer};
use crate::testing::*;
use crate::*;

const NODES: [NodeId; 3] = [N1, N2, N3];

#[derive(Debug, Default, PartialEq)]
struct Engine {
    volumes: BTreeSet<(GroupId, VolumeId)>,
    snapshots: BTreeSet<(GroupId, u64)>,
}

impl Engine {
    /// Returns the contents that `state` lists for `node`.
    fn listed(state: &State, node: NodeId) -> Self {
        let mut engine = Self::default();
        for (name, group) in state.catalog().groups().iter().filter(|(_, group)| group.owner == node) {
            let volumes = state.catalog().volumes_of(name).filter(|volume| volume.backing.is_log());
            engine.volumes.extend(volumes.map(|volume| (group.id, volume.id)));
            engine.snapshots.extend(group.snapshots.keys().map(|id| (group.id, *id)));
        }
        engine
    }
}

#[derive(Default)]
struct Bench {
    state: State,
    /// Applies the same proposals as another node, and restarts from the serialized form.
    follower: State,
    engines: BTreeMap<NodeId, Engine>,
    prepared: BTreeMap<NodeId, Change>,
    /// The last snapshot number. Like real engines, these never reuse one.
    last_snapshot: u64,
    /// Counts the situations that the test must reach.
    seen: BTreeMap<&'static str, u32>,
}

impl Bench {
    fn propose(&mut self, node: NodeId, change: Change) {
        let (before, proposal) = (self.state.clone(), Proposal { time_ms: TIME_MS, actor: None, change });
        let result = self.state.apply_proposal(node, &proposal);
        assert_eq!(
            self.follower.apply_proposal(node, &Proposal::decode(&proposal.encode()).unwrap()),
            result
        );
        let events = result.map(|effects| effects.events).unwrap_or_default();
        if events.is_empty() {
            return assert_eq!(self.state, before, "{proposal:?}");
        }
        assert_eq!((self.state.applied(), self.state.check()), (before.applied() + 1, Ok(())));
        for event in &events {
            assert!(event_fits(&self.state, event), "{event:?} of {proposal:?}");
            let situation = match (event, &proposal.change) {
                (Event::TombstoneAdded { .. }, Change::Cancel { .. }) => "cancelled work",
                (Event::TombstoneAdded { .. }, _) => "deletion",
                (
                    Event::IntentEnded { error: Some(error), .. },
                    Change::Finish { result: Ok(action), .. },
                ) => {
                    assert!(!matches!(action, Action::RestoreSnapshot { .. }), "restored in vain: {error}");
                    continue;
                }
                (Event::IntentQueued { .. }, Change::Submit { action, .. }) if !action.needs_data_plane() => {
                    "waiting action"
                }
                (Event::SnapshotRestored { .. }, _) => "restore",
                _ => continue,
            };
            *self.seen.entry(situation).or_default() += 1;
        }
        for (node, engine) in &self.engines {
            let listed = Engine::listed(&self.state, *node);
            let is_complete =
                listed.volumes.is_subset(&engine.volumes) && listed.snapshots.is_subset(&engine.snapshots);
            assert!(is_complete, "node {node} lacks data after {proposal:?}");
        }
    }

    /// Lets `node` take one step. Returns false if it has nothing to do.
    fn work(&mut self, node: NodeId) -> bool {
        if let Some(finish) = self.prepared.remove(&node) {
            self.propose(node, finish);
            return true;
        }
        let (engine, listed) = (self.engines.entry(node).or_default(), Engine::listed(&self.state, node));
        let tombstones: Vec<_> = self.state.tombstones().of(node).copied().collect();
        if !tombstones.is_empty() {
            for tombstone in &tombstones {
                match *tombstone {
                    Tombstone::Volume { group, volume } => engine.volumes.retain(|it| *it != (group, volume)),
                    Tombstone::Snapshot { group, snapshot } => {
                        engine.snapshots.retain(|it| *it != (group, snapshot))
                    }
                    Tombstone::UnlistedSnapshots { group } => {
                        engine.snapshots.retain(|it| it.0 != group || listed.snapshots.contains(it));
                    }
                    Tombstone::Replicas { group, .. }
                        if self.state.catalog().group_by_id(group).is_none() =>
                    {
                        engine.volumes.retain(|it| it.0 != group);
                        engine.snapshots.retain(|it| it.0 != group);
                    }
                    Tombstone::Growth { .. }
                    | Tombstone::Device { .. }
                    | Tombstone::Replicas { .. }
                    | Tombstone::Shards { .. } => {}
                }
            }
            self.propose(node, Change::ClearTombstones { tombstones });
            return true;
        }
        let Some(intent) = self.state.intents().next_of(node) else { return false };
        let mut finish = result_of(&self.state, intent);
        if let Change::Finish { result: Ok(Action::CreateSnapshot { snapshot, id }), .. } = &mut finish {
            self.last_snapshot += 1;
            *id = Some(self.last_snapshot);
            engine.snapshots.insert((self.state.catalog().groups()[&snapshot.group].id, self.last_snapshot));
        } else if let Ok(preview) = self.state.preview(intent) {
            let after = Engine::listed(&preview.after, node);
            engine.volumes.extend(after.volumes);
            engine.snapshots.extend(after.snapshots);
        }
        self.prepared.insert(node, finish);
        true
    }

    /// Submits an action that conflicts with the intents of a group, if there is such a group.
    fn interfere(&mut self, node: NodeId, pick: usize) -> Option<()> {
        let group = self.state.intents().all().values().find_map(|intent| intent.group.clone())?;
        let volume = self.state.catalog().volumes_of(&group).last()?.name.clone();
        let action = match pick % 9 {
            0 => Action::DeleteVolume { volume },
            1 => Action::RenameVolume { volume, to: volume_name("renamed") },
            2 => Action::AttachVolume {
                target: self.state.exports().targets().first_key_value()?.0.clone(),
                volume,
                nsid: None,
            },
            3 | 4 => {
                let snapshot =
                    self.state.catalog().groups()[&group].snapshots.last_key_value()?.1.name.clone();
                Action::DeleteSnapshot { snapshot: SnapshotName { group, snapshot } }
            }
            _ => return None,
        };
        let placement = Placement { node: None, reachable: NODES.into(), spread: false };
        self.propose(node, Change::submit(&self.state, action, placement));
        Some(())
    }

    fn step(&mut self, mut action: Action, pick: usize) {
        let node = NODES[pick / 11 % 3];
        steer(&self.state.seen_from(node), &mut action, pick);
        // Mostly the right node, or nearly all reports would be refused.
        let proposer = self.state.placer().node_of(&action).filter(|_| pick % 5 < 3).unwrap_or(node);
        let placement =
            Placement { node: (pick % 7 == 1).then_some(node), reachable: NODES.into(), spread: false };
        self.propose(proposer, Change::submit(&self.state, action, placement));
        self.interfere(node, pick);
        for (index, node) in NODES.into_iter().enumerate() {
            for _ in 0..(pick >> (2 * index + 3)) % 4 {
                self.work(node);
            }
        }
        if pick % 13 < 2
            && let Some((&intent, _)) = self.state.intents().all().first_key_value()
        {
            self.propose(node, Change::Cancel { intent });
        }
        if pick.is_multiple_of(16) {
            self.follower = State::decode(&self.follower.encode()).unwrap().seen_from(node);
            assert_eq!(self.follower, self.state);
        }
    }
}

#[test]
fn engines_end_up_with_exactly_the_listed_data() {
    let (mut runner, mut seen) = (TestRunner::deterministic(), BTreeMap::new());
    let mut state = cluster_of(3);
    for node in NODES {
        state.begin_incarnation(node, 1);
        perform(&mut state, node, Action::AddDevice(device_on(node, "/d")));
    }
    let steps = prop::collection::vec((actions(), 0..10_000_usize), 150);
    for _ in 0..32 {
        let mut bench =
            Bench { state: state.clone(), follower: state.seen_from(N2), seen, ..Bench::default() };
        for (action, pick) in steps.new_tree(&mut runner).unwrap().current() {
            bench.step(action, pick);
        }
        for node in NODES {
            while bench.work(node) {}
            assert_eq!(bench.engines[&node], Engine::listed(&bench.state, node), "node {node}");
        }
        assert_eq!(bench.follower.hash(), bench.state.hash());
        seen = bench.seen;
    }
    assert!(seen.len() == 4 && seen.values().all(|count| *count >= 5), "{seen:?}");
}
