//! Random commands, failures and removals in a cluster with groups.
//!
//! A node prepares an intent in one step and reports it in a later one, so changes of owner come in between.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};

use crate::testing::*;
use crate::*;

const NODES: u64 = 5;

/// The owner of a group, and its incarnation.
type Ownership = (NodeId, Option<u64>);

struct Bench {
    state: State,
    rng: TestRng,
    last_number: u64,
    /// Whether devices and groups have various classes, and groups have node selectors.
    has_classes: bool,
    prepared: BTreeMap<NodeId, Change>,
    /// The stores of which each node may have chunks: see [`stores_on`].
    chunks: BTreeMap<(NodeId, GroupId), u128>,
    /// The only owner and incarnation that each epoch of a group may have.
    ownerships: BTreeMap<(GroupId, u64), Ownership>,
    /// The situations that were reached.
    seen: BTreeSet<&'static str>,
}

/// Returns the stores for shards of `node` in the upper 64 bits, and those for replicas in the lower ones.
fn stores_on(group: &Group, node: NodeId) -> u128 {
    u128::from(group.shard_layout.stores_on(node)) << 64 | u128::from(group.layout.stores_on(node))
}

/// Checks the change of a group's layout from `before` to `after` in `state`.
fn verify_layout_change(state: &State, before: &Group, after: &Group, kind: StoreKind) {
    let (old, new) = (before.layout_of(kind), after.layout_of(kind));
    let (old_version, new_version) = (before.layout.version, after.layout.version);
    assert!(old_version <= new_version);
    let rules =
        |it: &Group| (Policy { compression: Compression::None, ..it.policy }, it.failure_domain.clone());
    let is_unchanged = old.has_stores_of(new) && rules(before) == rules(after);
    assert!(is_unchanged || (old_version < new_version && before.revision < after.revision));
    let is_gone = |node| state.membership().nodes().get(&node).is_none_or(|it| it.abandoned);
    // No rule puts a new store on a node that does not suit the group, and no store hides that its node does not match.
    for store in new.stores.iter().filter(|_| !after.failure_domain.is_device()) {
        let is_new = old.store(store.number).is_none() && old.stores_on(store.node) == 0;
        assert!(
            !is_new || state.placer().suits(store.node, after.filter()),
            "{store:?} for {}",
            after.filter()
        );
        let matches = after.filter().admits(&state.membership().nodes()[&store.node].profile.labels);
        assert!(matches || store.misplaced.is_some(), "{store:?} for {}", after.filter());
    }
    for store in &old.stores {
        match new.store(store.number) {
            None => assert!(store.is_leaving() || store.nodes().all(is_gone), "{store:?} was dropped"),
            Some(now) if now.is_leaving() && !store.is_leaving() => {
                assert!(matches!(now.role, StoreRole::Leaving { since } if since > old_version));
            }
            Some(now) => assert_eq!(now.joined, store.joined),
        }
    }
}

impl Bench {
    fn pick(&mut self, count: u64) -> u64 {
        self.rng.next_u64() % count
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn device_class(&mut self) -> Option<DeviceClass> {
        self.has_classes
            .then(|| [DeviceClass::NVME, DeviceClass::SSD, DeviceClass::HDD][self.pick(3) as usize])
    }

    fn propose(&mut self, node: NodeId, change: Change) {
        let before = self.state.clone();
        let label = match &change {
            Change::Finish { result: Ok(action), .. } | Change::Submit { action, .. } => action.label(),
            _ => "other",
        };
        let result = propose(&mut self.state, node, change.clone());
        let mut follower = State::decode(&before.encode()).unwrap().seen_from(N3);
        assert_eq!((&propose(&mut follower, node, change), &follower), (&result, &self.state));
        let events = result.map(|effects| effects.events).unwrap_or_default();
        assert!(!events.is_empty() || self.state == before);
        if events.iter().any(|event| matches!(event, Event::GroupsReassigned { .. })) {
            self.seen.insert(label);
        }
        let epochs = |state: &State| Vec::from_iter(state.catalog().groups().values().map(|it| it.epoch));
        if matches!(label, "set_group_devices" | "set_device_class") {
            assert_eq!(epochs(&before), epochs(&self.state), "{label} has opened a group again");
        }
        self.verify(&before, &events);
    }

    fn verify(&mut self, before: &State, events: &[Event]) {
        let state = &self.state;
        assert_eq!(state.check(), Ok(()), "{events:?}");
        let is_named = |id| {
            events.iter().any(|it| matches!(it, Event::GroupsReassigned { groups } if groups.contains(&id)))
        };
        for group in state.catalog().groups().values().filter(|group| group.has_lanes()) {
            let ownership = (group.owner, state.membership().incarnation_of(group.owner));
            assert_eq!(*self.ownerships.entry((group.id, group.epoch)).or_insert(ownership), ownership);
            let earlier = before.catalog().group_by_id(group.id).map(|(_, group)| group.epoch);
            assert!(earlier <= Some(group.epoch) && (earlier == Some(group.epoch) || is_named(group.id)));
            let has_candidate =
                group.replica_nodes().any(|node| state.membership().incarnation_of(node).is_some());
            assert_eq!(state.membership().has_live_owner(group), has_candidate);
            for layout in group.layouts() {
                for position in (0..layout.copysets.len()).filter(|_| !group.failure_domain.is_device()) {
                    let nodes = layout.copyset_nodes(position).map(|node| &state.membership().nodes()[&node]);
                    let domains: Vec<_> = nodes
                        .filter(|it| !it.removed)
                        .map(|node| group.failure_domain.of(node).unwrap())
                        .collect();
                    assert_eq!(BTreeSet::from_iter(&domains).len(), domains.len());
                }
                assert_eq!(BTreeSet::from_iter(layout.copyset_masks()).len(), layout.copysets.len());
            }
            if let Some((_, earlier)) = before.catalog().group_by_id(group.id) {
                StoreKind::ALL.into_iter().for_each(|kind| verify_layout_change(state, earlier, group, kind));
                assert!(earlier.has_placement_of(group) || is_named(group.id));
                let is_split = |it: &Store| !it.other_nodes.is_empty();
                let has_heir =
                    |it: &Store| earlier.layout.store(it.number).is_some_and(|old| old.node != it.node);
                let situations = [
                    ("spare", group.layout.spares().next().is_some()),
                    ("misplaced store", group.misplaced_stores().next().is_some()),
                    (
                        "move for the policy",
                        group.layout.moves.iter().any(|it| it.cause == MoveCause::Policy),
                    ),
                    ("split store", group.layout.stores.iter().any(is_split)),
                    ("wide stripes", group.shard_layout.copysets.len() > 1),
                    ("heir", group.layout.stores.iter().any(has_heir)),
                    ("merged copysets", group.layout.copysets.len() < earlier.layout.copysets.len()),
                ];
                self.seen.extend(situations.iter().filter(|it| it.1).map(|it| it.0));
            }
            for node in group.nodes() {
                let former = self.chunks.entry((node, group.id)).or_default();
                *former |= stores_on(group, node);
            }
            if let Some((_, earlier)) = before
                .catalog()
                .group_by_id(group.id)
                .filter(|(_, it)| it.failure_domain.is_device() != group.failure_domain.is_device())
            {
                self.seen.insert(if earlier.failure_domain.is_device() { "spread" } else { "gathered" });
            }
        }
        for intent in state.intents().all().values() {
            assert!(
                state.group_of(&intent.action).is_none_or(|it| !it.has_lanes() || it.owner == intent.node)
            );
        }
        for (node, tombstone) in state
            .membership()
            .nodes()
            .keys()
            .flat_map(|node| state.tombstones().of(*node).map(move |it| (node, it)))
        {
            if let Tombstone::Volume { group, .. } | Tombstone::Snapshot { group, .. } = tombstone {
                assert!(state.catalog().group_by_id(*group).is_none_or(|(_, group)| group.owner == *node));
            }
        }
    }

    /// Lets `node` take one step. Returns false if it has nothing to do.
    fn work(&mut self, node: NodeId) -> bool {
        let tombstones: Vec<_> = self.state.tombstones().of(node).copied().collect();
        if let Some(finish) = self.prepared.remove(&node) {
            self.propose(node, finish);
        } else if !tombstones.is_empty() {
            for tombstone in &tombstones {
                if let Tombstone::Replicas { group, .. } | Tombstone::Shards { group, .. } = tombstone {
                    match self
                        .state
                        .catalog()
                        .group_by_id(*group)
                        .map_or(0, |(_, group)| stores_on(group, node))
                    {
                        0 => self.chunks.remove(&(node, *group)),
                        kept => self.chunks.insert((node, *group), kept),
                    };
                }
            }
            self.propose(node, Change::ClearTombstones { tombstones });
        } else if let Some(intent) = self.state.intents().next_of(node) {
            self.prepared.insert(node, result_of(&self.state, intent));
        } else {
            return false;
        }
        true
    }

    fn action(&mut self) -> Action {
        let (group, node) = (format!("g{}", self.pick(3)), NodeId(1 + self.pick(NODES)));
        let volume = volume_name(&format!("{group}/{}", self.pick(2)));
        let snapshot = snapshot_name(&format!("{group}@a"));
        let count = Some(self.pick(5) as u8).filter(|count| (1..=3).contains(count));
        let domain = ["node", "node", "rack", "device"][self.pick(4) as usize].parse().ok();
        let group = name(&group);
        let (other, index) = (NodeId(1 + self.pick(NODES)), self.pick(3) as u8);
        let erasure_code = ["2+1", "2+2", "3+1", "", "", ""][self.pick(6) as usize].parse().ok();
        let count = count.filter(|_| erasure_code.is_none());
        let class =
            ["flash", "any", "hdd", "nvme"][self.pick(4) as usize].parse().ok().filter(|_| self.has_classes);
        match self.pick(if self.has_classes { 48 } else { 38 }) {
            0..=3 => Action::CreateVolume(NewVolume {
                id: VolumeId(Uuid::from_u128(self.number().into())),
                replicas: count.filter(|_| self.pick(3) == 0),
                erasure_code,
                failure_domain: domain.filter(|_| self.pick(3) == 0),
                class: class.filter(|_| index == 0),
                ..log_volume(volume.as_str())
            }),
            5 if index == 0 => Action::DeleteGroup { group, force: false },
            4 | 5 => Action::DeleteVolume { volume },
            6 => Action::CreateSnapshot { snapshot, id: None },
            7 | 8 => Action::DeleteSnapshot { snapshot },
            9 => Action::RestoreSnapshot { snapshot, volume: None, force: true },
            10 => Action::RenameVolume { volume, to: volume_name(&format!("g{}/0", self.pick(3))) },
            11 => Action::MoveGroup { group, to: node },
            // The nodes have too few devices for more replicas.
            12 if self.pick(3) == 0 => Action::SetGroupPolicy {
                group,
                compression: None,
                replicas: Some(1),
                erasure_code: None,
                min_replicas: Some(1),
                failure_domain: Some(FailureDomain::Device),
            },
            12 | 13 => Action::SetGroupPolicy {
                group,
                compression: None,
                replicas: count,
                erasure_code,
                min_replicas: Some(self.pick(6) as u8).filter(|count| *count < 3),
                failure_domain: domain.filter(|_| self.pick(3) > 0),
            },
            14 => {
                let labels = [(name("rack"), Some(self.pick(4).to_string()))].into();
                Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } }
            }
            15..=18 => {
                let cause = [MoveCause::Heal, MoveCause::Locality, MoveCause::Balance][usize::from(index)];
                let skip = u8::from(self.pick(4) == 0);
                Action::ReplaceStore { kind: StoreKind::Replicas, group, from: other, skip, to: node, cause }
            }
            choice @ (19..=21 | 35) => {
                let kind = StoreKind::ALL[usize::from(choice == 35)];
                let count = self.state.catalog().groups().get(&group).map_or(1, |it| it.copyset_size(kind));
                let nodes =
                    (0..u64::from(count)).map(|at| NodeId(1 + (node.0 + at * other.0) % NODES)).collect();
                Action::AddCopyset { group, kind, nodes }
            }
            23 => Action::CreateSnapshot { snapshot, id: None },
            24 | 25 => {
                let id = VolumeId(Uuid::from_u128(self.number().into()));
                Action::CloneVolume(NewClone::base(id, SnapshotVolumeName { snapshot, volume: None }))
            }
            26..=31 => self.action_with_base(volume, group),
            32..=34 => {
                let cause = [MoveCause::Heal, MoveCause::Drain, MoveCause::Balance][usize::from(index)];
                Action::ReplaceStore { group, kind: StoreKind::Shards, from: other, skip: 0, to: node, cause }
            }
            36 => Action::SetGroupPolicy {
                group,
                compression: None,
                replicas: None,
                erasure_code: None,
                min_replicas: None,
                failure_domain: Some(if index == 0 { FailureDomain::Device } else { FailureDomain::Node }),
            },
            38..=42 => {
                let node_selector =
                    ["rack", "rack!=0", "!rack", "", "", ""][self.pick(6) as usize].parse().ok();
                Action::SetGroupDevices { group, class, node_selector, any_node: index > 0 }
            }
            43..=47 => {
                let device =
                    self.state.devices().of_node(node).nth(index.into()).map_or(Uuid::nil(), |it| it.id);
                Action::SetDeviceClass { device, class: self.device_class().unwrap() }
            }
            _ => Action::ReplaceNode { node },
        }
    }

    /// Has the owner of a random group report something about its stores.
    fn report(&mut self) {
        let text = format!("g{}", self.pick(3));
        let Some(group) = self.state.catalog().groups().get(&name(&text)).cloned() else { return };
        let layout_version = group.layout.version.saturating_sub(self.pick(4) / 3);
        let (stores, node) = (self.rng.next_u64(), NodeId(1 + self.pick(NODES)));
        let report = match self.pick(4) {
            0 => NodeReport::UpdateLane { group: group.id, lane: 0, update: LaneUpdate::AddSpare { node } },
            1 => {
                let further_copyset_bytes = (0..self.pick(3)).map(|_| self.pick(1 << 40)).collect();
                let (bytes, rebuild_bytes) = (self.pick(1 << 41), self.pick(2));
                let usage = GroupUsage {
                    bytes,
                    rebuild_bytes,
                    incomplete: stores,
                    shard_bytes: bytes / 2,
                    further_copyset_bytes,
                    ..GroupUsage::default()
                };
                let groups = vec![UsageReport {
                    group: group.id,
                    epoch: group.epoch,
                    revision: 0,
                    layout_version,
                    usage,
                }];
                NodeReport::ReportUsage { capacity_bytes: None, groups }
            }
            _ => {
                let kind = StoreKind::ALL[usize::from(self.pick(3) == 0)];
                NodeReport::VacateStores { group: name(&text), kind, layout_version, stores, lanes: 1 }
            }
        };
        self.propose(group.owner, Change::submit(&self.state, Action::Report(report), Placement::default()));
    }

    /// Moves the devices of a random node to `to`, or has one of them fail and removes it.
    fn take_disks(&mut self, to: NodeId) {
        let from = NodeId(1 + self.pick(NODES));
        let devices: Vec<_> = self.state.devices().of_node(from).map(|device| device.id).collect();
        for device in devices.into_iter().take(1 + self.pick(3) as usize) {
            let moved = NewDevice { id: device, ..new_device(&format!("/moved{}", self.number())) };
            let failure = Action::Report(NodeReport::FailDevice { device, cause: "EIO".into() });
            let (node, actions) = match self.pick(4) {
                0 => (from, vec![failure, Action::RemoveDevice { device, force: true }]),
                _ => (to, vec![Action::AddDevice(moved)]),
            };
            for action in actions {
                self.propose(node, Change::submit(&self.state, action, Placement::default()));
            }
        }
    }

    /// Submits the moves of one pass of the planner. Its further passes must come to an end.
    fn plan(&mut self, node: NodeId) {
        let nodes = self.state.membership().nodes().keys();
        let down_ms = nodes
            .filter(|it| self.state.membership().incarnation_of(**it).is_none())
            .map(|it| (*it, u64::MAX));
        let seen = Observations { down_ms: down_ms.collect(), ..Observations::default() };
        for step in self.state.plan(&seen, &PlannerSettings::default()) {
            let placement =
                Placement { node: None, reachable: (1..=NODES).map(NodeId).collect(), spread: false };
            self.propose(node, Change::submit(&self.state, step.action, placement));
        }
        // A forecast drops the intents, so its copy of the state fails the checks if a group is being created.
        if self.state.catalog().groups().keys().all(|group| self.state.catalog.has_log_volume(group)) {
            assert!(self.state.forecast(&Scenario::Lose(node)).map_or(0, |it| it.moves.len()) < 200);
        }
    }

    /// Returns an action that pins, unpins or deletes a random base, or renames `group`.
    fn action_with_base(&mut self, volume: VolumeName, group: Name) -> Action {
        let bases: Vec<_> =
            self.state.catalog().volumes().values().filter(|it| it.is_base()).cloned().collect();
        let base = bases.get(self.pick(bases.len().max(1) as u64) as usize);
        match (self.pick(6), base, self.state.catalog().volume(&volume).cloned()) {
            (0 | 1, Some(base), _) => Action::CreateVolume(NewVolume {
                id: VolumeId(Uuid::from_u128(self.number().into())),
                parent: Some(base.id),
                block_size_bytes: Some(base.block_size_bytes),
                ..log_volume(volume.as_str())
            }),
            (2, Some(base), _) => Action::DeleteVolume { volume: base.name.clone() },
            (3, _, Some(it)) if self.state.flattening_of(it.id).is_some() => {
                Action::Report(NodeReport::FinishOperation {
                    operation: self.state.flattening_of(it.id).unwrap().id,
                    failure: None,
                })
            }
            (4, ..) => Action::RenameGroup { group, to: name(&format!("g{}", self.pick(3))) },
            _ => Action::FlattenVolume { volume },
        }
    }

    fn step(&mut self) {
        let (node, before) = (NodeId(1 + self.pick(NODES)), self.state.clone());
        let is_member = before.membership().nodes().get(&node).is_some_and(|node| !node.removed);
        let events = match self.pick(116) {
            0..=5 => self.state.end_incarnation(node),
            6..=19 if is_member && before.membership().incarnation_of(node).is_none() => {
                let number = self.number();
                self.state.begin_incarnation(node, number + 1)
            }
            20 if node > N3 => self.state.remove_node(node, TIME_MS),
            21..=23 => {
                let Some((&intent, _)) = before.intents().all().first_key_value() else { return };
                return self.propose(node, Change::Cancel { intent });
            }
            100..=111 => return self.report(),
            112 | 113 => return self.plan(node),
            95..=99 if self.has_classes => return self.plan(node),
            114 if self.pick(2) == 0 => return self.take_disks(node),
            115 if self.pick(2) == 0 => {
                let device = NewDevice {
                    class: self.device_class(),
                    ..device_on(node, &format!("/new{}", self.number()))
                };
                return self
                    .propose(node, Change::submit(&before, Action::AddDevice(device), Placement::default()));
            }
            24..=59 => {
                let placement =
                    Placement { node: None, reachable: (1..=NODES).map(NodeId).collect(), spread: true };
                let action = self.action();
                return self.propose(node, Change::submit(&before, action, placement));
            }
            _ => {
                self.work(node);
                let other = NodeId(1 + self.pick(NODES));
                self.work(other);
                return;
            }
        };
        if events.iter().any(|event| matches!(event, Event::IntentEnded { .. })) {
            self.seen.insert("interrupted intent");
        }
        self.verify(&before, &events);
    }
}

#[test]
fn each_epoch_has_one_owner_and_nodes_end_up_with_exactly_their_replicas() {
    let mut seen = BTreeSet::new();
    for seed in 0..16 {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let (prepared, chunks, ownerships) = Default::default();
        let (mut state, has_classes) = (storage_cluster_of(NODES), seed % 3 == 2);
        for (node, path) in (1..=NODES).map(NodeId).flat_map(|node| [(node, "/e"), (node, "/f")]) {
            let class = (has_classes && node != N3 && path == "/f").then_some(DeviceClass::HDD);
            perform(&mut state, node, Action::AddDevice(NewDevice { class, ..device_on(node, path) }));
        }
        let mut bench = Bench { state, rng, last_number: 0, has_classes, prepared, chunks, ownerships, seen };
        (0..1000).for_each(|_| bench.step());
        while (1..=NODES).any(|node| bench.work(NodeId(node))) {}
        for node in
            bench.state.membership().nodes().values().filter(|node| !node.removed).map(|node| node.node_id)
        {
            let stored: BTreeMap<_, _> = bench
                .state
                .catalog()
                .stored_groups_of(node)
                .map(|(_, it)| ((node, it.id), stores_on(it, node)))
                .collect();
            assert!(
                bench.chunks.iter().filter(|((own, _), _)| *own == node).eq(&stored),
                "seed {seed}, node {node}"
            );
        }
        seen = bench.seen;
    }
    for situation in [
        "create_volume",
        "delete_volume",
        "move_group",
        "set_group_policy",
        "replace_node",
        "replace_store",
        "add_copyset",
        "vacate_stores",
        "spare",
        "split store",
        "heir",
        "merged copysets",
        "interrupted intent",
        "gathered",
        "spread",
        "set_group_devices",
        "set_device_class",
        "misplaced store",
        "move for the policy",
    ] {
        assert!(seen.contains(situation), "{situation}");
    }
}
