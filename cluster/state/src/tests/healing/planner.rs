//! The planner, driven through the replicated rules by owners that rebuild at once.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::testing::*;
use crate::*;

pub const GIB: u64 = 1 << 30;

/// A cluster, and all moves that the planner has made in it.
pub struct World {
    pub state: State,
    pub seen: Observations,
    moves: Vec<Move>,
}

impl World {
    /// Returns a cluster with one node for each capacity, in GiB.
    pub fn of(capacities: &[u64]) -> Self {
        let mut world =
            Self { state: cluster_of(capacities.len() as u64), seen: Default::default(), moves: vec![] };
        for (node, gib) in (1..).map(NodeId).zip(capacities) {
            world.state.begin_incarnation(node, 1);
            world.add_device(node, *gib);
        }
        world
    }

    pub fn add_device(&mut self, node: NodeId, gib: u64) {
        if gib > 0 {
            let device = NewDevice { size_bytes: Some(gib * GIB), ..device_on(node, "/d") };
            perform(&mut self.state, node, Action::AddDevice(device));
            self.report_capacity(node, gib * GIB);
        }
    }

    fn report_capacity(&mut self, node: NodeId, bytes: u64) {
        perform(
            &mut self.state,
            node,
            Action::Report(NodeReport::ReportUsage { capacity_bytes: ssd_capacity(bytes), groups: vec![] }),
        );
    }

    /// Gives the nodes, in order, the values of the label `site`.
    pub fn label(&mut self, sites: &str) {
        for (node, site) in (1..).map(NodeId).zip(sites.chars()) {
            let labels = [(name("site"), Some(site.to_string()))].into();
            self.run(Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } });
        }
    }

    pub fn run(&mut self, action: Action) -> Vec<Event> {
        let node = *self.state.membership.incarnations().keys().next().unwrap();
        perform(&mut self.state, node, action)
    }

    pub fn group(&self, text: &str) -> &Group {
        &self.state.catalog().groups()[&name(text)]
    }

    /// Creates a group through `node`, and fills it with `bytes`.
    pub fn create(&mut self, node: NodeId, text: &str, (domain, replicas): (&str, u8), bytes: u64) {
        let size_bytes = Some(bytes.next_multiple_of(1 << 20).max(1 << 20));
        let new = NewVolume { replicas: Some(replicas), size_bytes, ..volume_in_domain(text, domain) };
        perform(&mut self.state, node, Action::CreateVolume(new));
        self.report(text, GroupUsage { bytes, ..GroupUsage::default() });
    }

    fn fill(&mut self, policy: (&str, u8), sizes: impl IntoIterator<Item = u64>) {
        let nodes: Vec<_> =
            self.state.devices.storage_nodes(&self.state.membership).map(|node| node.node_id).collect();
        for (number, bytes) in sizes.into_iter().enumerate() {
            self.create(nodes[number % nodes.len()], &format!("g{number}"), policy, bytes);
        }
    }

    pub fn report(&mut self, text: &str, usage: GroupUsage) -> Vec<Event> {
        let Group { id, epoch, owner, .. } = *self.group(text);
        let groups = vec![UsageReport {
            group: id,
            epoch,
            revision: 0,
            layout_version: self.group(text).layout.version,
            usage,
        }];
        perform(
            &mut self.state,
            owner,
            Action::Report(NodeReport::ReportUsage { capacity_bytes: None, groups }),
        )
    }

    pub fn stop(&mut self, node: NodeId, down_ms: u64) {
        self.state.end_incarnation(node);
        self.seen.down_ms.insert(node, down_ms);
    }

    pub fn plan(&self) -> Vec<Move> {
        self.state.plan(&self.seen, &PlannerSettings::default())
    }

    /// Submits the moves of one pass, none of which may be refused or be repeated while it is queued.
    fn step(&mut self) -> Vec<Move> {
        let (moves, leader) = (self.plan(), *self.state.membership.incarnations().keys().next().unwrap());
        for step in &moves {
            submit(&mut self.state, leader, step.action.clone())
                .unwrap_or_else(|e| panic!("{step:?}: {e:?}"));
        }
        let is_queued = |step: &Move| self.state.intents().all().values().any(|it| it.action == step.action);
        assert!(!self.plan().iter().any(is_queued));
        // A node is replaced in one copyset after the other, so only such a step may be proposed again.
        let may_repeat = |step: &Move| {
            step.group.as_ref().is_some_and(|it| self.group(it.as_str()).layout.copysets.len() > 1)
        };
        assert!(
            self.plan()
                .iter()
                .all(|again| may_repeat(again) || moves.iter().all(|step| step.action != again.action))
        );
        let events = finish_all(&mut self.state);
        assert!(
            !events.iter().any(|it| matches!(it, Event::IntentEnded { error: Some(_), .. })),
            "{events:?}"
        );
        for group in self.state.catalog().groups().values() {
            let record = |node| &self.state.membership().nodes()[&node];
            group.store_kinds().for_each(|kind| group.check_domains(kind, record).unwrap());
        }
        self.moves.extend(moves.clone());
        moves
    }

    /// Runs the planner to its end, and returns the bytes that were moved.
    pub fn settle(&mut self) -> u64 {
        let start = self.moves.len();
        for _ in 0..2000 {
            if self.step().is_empty() && !self.state.complete_rebuilds() {
                assert_eq!(self.state.check(), Ok(()));
                return self.moves[start..].iter().map(|step| step.bytes).sum();
            }
        }
        panic!("the planner does not terminate: {:?}", self.moves.last());
    }

    fn spread(&self) -> u64 {
        let working =
            self.state.membership.incarnations().keys().map(|node| self.state.placer().node_load(*node));
        let percents: Vec<_> = working.filter(|it| it.capacity_bytes > 0).map(|it| it.percent()).collect();
        percents.iter().max().unwrap() - percents.iter().min().unwrap()
    }

    /// Returns the data that is above the mean utilisation, in bytes.
    fn imbalance(&self) -> u64 {
        let loads: Vec<_> =
            self.state.membership().nodes().keys().map(|node| self.state.placer().node_load(*node)).collect();
        let (bytes, capacity): (u64, u64) =
            (loads.iter().map(|it| it.bytes).sum(), loads.iter().map(|it| it.capacity_bytes).sum());
        loads
            .iter()
            .map(|it| it.bytes.saturating_sub(it.capacity_bytes / GIB * bytes / (capacity / GIB)))
            .sum()
    }
}

const THREE: (&str, u8) = ("node", 3);
pub const GRACE_MS: u64 = 600_000;

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn unequal_nodes_heal_grow_and_shrink(
        mut capacities in prop::collection::vec(400..600_u64, 7),
        sizes in prop::collection::vec(GIB..12 * GIB, 50),
    ) {
        let (new, added_gib) = (NodeId(7), std::mem::take(&mut capacities[6]));
        let mut world = World::of(&capacities);
        world.fill(THREE, sizes);
        world.settle();

        let lost_bytes = world.state.placer().node_load(N2).bytes;
        let forecast = world.state.forecast(&Scenario::Lose(N2)).unwrap();
        world.stop(N2, GRACE_MS);
        let moved = world.settle();
        prop_assert_eq!((world.state.catalog().stored_group_count(N2), forecast.bytes), (0, moved));
        prop_assert!(forecast.at_risk.is_empty() && moved <= lost_bytes * 5 / 4, "{moved} for {lost_bytes}");

        world.add_device(new, added_gib);
        let (imbalance, start) = (world.imbalance(), world.moves.len());
        let moved = world.settle();
        prop_assert!(world.spread() <= 10, "{}", world.spread());
        prop_assert!(moved <= imbalance * 5 / 4, "{moved} for {imbalance}");
        prop_assert!(world.state.catalog().groups_of(new).count() >= 5, "ownership follows");
        let mut left = BTreeSet::new();
        for step in &world.moves[start..] {
            if let Action::ReplaceStore { group, from, to, .. } = &step.action {
                left.insert((group, from));
                prop_assert!(!left.contains(&(group, to)), "{step:?} undoes a move");
            }
        }

        world.state.check_drain(N3).unwrap();
        world.run(Action::DrainNode { node: N3, draining: true });
        world.settle();
        world.state.check_removal(N3).unwrap();
        world.state.remove_node(N3, TIME_MS);
        prop_assert!(!world.state.membership().nodes().contains_key(&N3) && world.state.check().is_ok());
        prop_assert!(world.spread() <= 10, "{}", world.spread());
    }

    /// Sizes are arbitrary, so the cluster may be full or impossible to balance.
    #[test]
    fn planner_terminates_and_keeps_domains_in_any_cluster(
        capacities in prop::collection::vec(20..400_u64, 8),
        groups in prop::collection::vec((0..60 * GIB, 0..5_usize, 1..=16_u64), 1..20),
        (lost, drained) in (1..=8_u64, 1..=8_u64),
    ) {
        let mut world = World::of(&capacities);
        world.label("aaabbbcc");
        for (number, (bytes, policy, pin)) in groups.into_iter().enumerate() {
            let (text, policy) = (format!("g{number}"), [THREE, ("node", 1), ("site", 2), ("site", 3), ("site", 4)][policy]);
            world.create(N1, &text, policy, bytes);
            world.run(Action::PinGroup { group: name(&text), node: (pin <= 8).then_some(NodeId(pin)) });
        }
        world.settle();
        world.stop(NodeId(lost), GRACE_MS);
        world.run(Action::DrainNode { node: NodeId(drained), draining: true });
        world.settle();
        for group in world.state.catalog().groups().values() {
            prop_assert!(group.layout.copysets.len() <= capacities.len(), "{:?}", group.all_copysets());
        }
    }
}

#[test]
fn healing_waits_for_the_grace_period_unless_no_redundancy_is_left() {
    let mut world = World::of(&[100; 5]);
    world.create(N1, "db", THREE, GIB);
    world.stop(N2, GRACE_MS - 1);
    assert_eq!(world.plan(), []);
    world.stop(N3, 5000);
    let moves = world.step();
    assert_eq!(
        (moves.len(), moves[0].cause, moves[0].reason.as_str()),
        (1, MoveCause::Heal, "node n2 is down")
    );
    world.step();
    assert_eq!(world.group("db").first_copyset(), [N1, NodeId(4), NodeId(5)]);
}

#[test]
fn removed_nodes_are_not_replaced_while_the_remaining_replica_may_be_stale() {
    let mut world = World::of(&[100; 5]);
    world.create(N1, "db", THREE, GIB);
    for node in [N2, N3] {
        world.stop(node, GRACE_MS);
        world.state.remove_node(node, 0);
    }
    world.settle();
    assert_eq!(world.group("db").first_copyset(), [N1, N2, N3]);
}

#[test]
fn destination_of_a_queued_move_may_leave_the_cluster() {
    let (mut world, to) = (World::of(&[100; 4]), NodeId(4));
    world.create(N1, "db", THREE, GIB);
    world.run(Action::DrainNode { node: N1, draining: true });
    let [step] = &world.plan()[..] else { panic!("{:?}", world.plan()) };
    submit(&mut world.state, N1, step.action.clone()).unwrap();
    submit(&mut world.state, N1, Action::DrainNode { node: to, draining: true }).unwrap();
    world.state.remove_node(to, 0);
    assert!(!world.state.membership().nodes().contains_key(&to) && world.state.intents.has_any(&name("db")));
    assert_eq!(world.plan(), []);
}

#[test]
fn most_endangered_groups_heal_first_within_the_limit_of_moves() {
    let mut world = World::of(&[100, 100, 100, 0]);
    world.fill(THREE, [GIB; 9]);
    world.report("g7", GroupUsage { bytes: GIB, incomplete: 1, ..GroupUsage::default() });
    world.add_device(NodeId(4), 100);
    world.stop(N3, GRACE_MS);
    let postponed = Observations { postponed: [name("g7")].into(), ..world.seen.clone() };
    assert_eq!(world.state.plan(&postponed, &PlannerSettings::default())[3].group, Some(name("g3")));
    let heals =
        |world: &mut World| Vec::from_iter(world.step().into_iter().filter(|it| it.cause == MoveCause::Heal));
    let moves = heals(&mut world);
    assert_eq!((moves.len(), &moves[0].group), (4, &Some(name("g7"))));
    assert_eq!(heals(&mut world), []);
}

#[test]
fn one_owner_heals_its_groups_onto_all_nodes_at_once() {
    let mut world = World::of(&[100, 100, 100, 0, 0, 0]);
    (0..12).for_each(|number| world.create(N1, &format!("g{number}"), THREE, GIB));
    (4..=6).for_each(|node| world.add_device(NodeId(node), 100));
    world.stop(N3, GRACE_MS);
    assert_eq!(world.step().iter().filter(|it| it.cause == MoveCause::Heal).count(), 12);
}

#[test]
fn lost_node_of_a_wide_group_is_healed_at_once_from_and_to_different_nodes() {
    const COPYSETS: u64 = 69;
    let mut world = World::of(&[200 << 10; 24]);
    world.create(N1, "db", THREE, GIB);
    for count in 1..=COPYSETS {
        let further_copyset_bytes = vec![1 << 40; count as usize - 1];
        let bytes = (count << 40) + u64::from(count < COPYSETS) * GIB;
        world.report("db", GroupUsage { bytes, further_copyset_bytes, ..GroupUsage::default() });
        world.step();
    }
    let copysets = world.group("db").all_copysets();
    let pairs: BTreeSet<_> = copysets.iter().map(|it| BTreeSet::from([it[1], it[2]])).collect();
    assert!(pairs.len() as u64 == COPYSETS && copysets.iter().all(|it| it[0] == N1), "{copysets:?}");

    let forecast = world.state.forecast(&Scenario::Lose(N2)).unwrap();
    let sources: BTreeSet<_> = copysets.iter().filter(|it| it.contains(&N2)).flatten().copied().collect();
    world.stop(N2, GRACE_MS);
    let targets: BTreeSet<_> = world.step().iter().filter_map(|it| it.to).collect();
    assert_eq!((sources.len(), targets.len()), (2 + 6, 6), "{sources:?}, {targets:?}");
    assert!(targets.is_disjoint(&sources) && world.group("db").layout.regular_store(N2).is_none());
    assert_eq!(world.group("db").layout.copysets.len() as u64, COPYSETS);
    assert!(sources.iter().all(|node| (*node == N2) == (forecast.nodes[node].sent_bytes == 0)));
}

#[test]
fn a_node_that_is_being_drained_gets_no_further_copyset() {
    let (mut world, db) = (World::of(&[100, 100, 0]), name("db"));
    world.create(N1, "db", ("node", 2), 50 * GIB);
    world.add_device(N3, 40);
    world.run(Action::AddCopyset { group: db, kind: StoreKind::Replicas, nodes: vec![N1, N3] });
    world.create(N1, "other", ("node", 1), 45 * GIB);
    // The data of n2 fits nowhere, so n2 stays in the first copyset. The full n1 is in both copysets.
    world.run(Action::DrainNode { node: N2, draining: true });
    world.settle();
    let adds_n2 = |it: &Move| matches!(&it.action, Action::AddCopyset { nodes, .. } if nodes.contains(&N2));
    assert!(!world.moves.iter().any(adds_n2), "{:?}", world.moves);
}

#[test]
fn a_copyset_that_fits_nowhere_does_not_hold_up_the_others_of_its_node() {
    let mut world = World::of(&[100, 100, 100, 0]);
    world.create(N1, "db", THREE, GIB);
    world.add_device(NodeId(4), 100);
    world.run(Action::AddCopyset {
        group: name("db"),
        kind: StoreKind::Replicas,
        nodes: vec![N1, N2, NodeId(4)],
    });
    let usage =
        GroupUsage { bytes: 70 * GIB, further_copyset_bytes: vec![10 * GIB], ..GroupUsage::default() };
    world.report("db", usage);
    world.create(NodeId(4), "other", ("node", 1), 50 * GIB);
    world.stop(N2, GRACE_MS);
    world.step();
    assert_eq!(world.group("db").all_copysets(), [[N1, N2, N3], [N1, N3, NodeId(4)]]);
}

#[test]
fn returning_node_gets_its_replica_back_only_if_little_was_rebuilt() {
    for (rebuild_bytes, second) in [(7 * GIB, N2), (3 * GIB, NodeId(4))] {
        let mut world = World::of(&[1000; 4]);
        world.create(N1, "db", THREE, 10 * GIB);
        world.stop(N2, GRACE_MS);
        world.step();
        world.report("db", GroupUsage { bytes: 10 * GIB, rebuild_bytes, ..GroupUsage::default() });
        world.state.begin_incarnation(N2, 2);
        assert_eq!(world.settle(), 0);
        assert_eq!(
            (world.group("db").first_copyset()[1], world.group("db").layout.stores.len()),
            (second, 3)
        );
    }
}

#[test]
fn node_in_maintenance_hands_over_and_is_healed_only_after_the_expiry() {
    let mut world = World::of(&[100; 4]);
    world.create(N1, "db", THREE, GIB);
    world.state.check_maintenance(N1).unwrap();
    world.run(Action::SetMaintenance { node: N1, until_ms: Some(1000) });
    assert!(world.state.check_maintenance(N2).unwrap_err().cause.contains("group db would have 1"));
    world.create(N1, "new", THREE, GIB);
    assert!(!world.group("new").is_stored_on(N1));
    world.settle();
    assert_ne!(world.group("db").owner, N1);
    world.stop(N1, GRACE_MS);
    assert_eq!(world.settle(), 0);
    world.seen.now_ms = 1000;
    assert_eq!((world.settle(), world.state.catalog().stored_group_count(N1)), (GIB, 0));
}

#[test]
fn loss_of_a_site_is_not_healed_into_the_other() {
    let mut world = World::of(&[100; 7]);
    world.label("aaaabbb");
    world.create(N1, "db", ("site", 4), GIB);
    assert_eq!(world.state.membership().site_masks(world.group("db")), [0b0101, 0b1010]);
    world.stop(NodeId(5), GRACE_MS);
    assert_eq!((world.settle(), world.group("db").first_copyset()[1]), (GIB, NodeId(7)));
    world.stop(NodeId(6), GRACE_MS);
    world.stop(NodeId(7), GRACE_MS);
    assert_eq!((world.settle(), world.state.membership().live_stores(world.group("db"))), (0, 0b0101));
}

#[test]
fn replica_larger_than_any_node_gets_copysets_and_is_healed() {
    let mut world = World::of(&[100; 10]);
    world.create(N1, "db", ("node", 2), 220 * GIB);
    assert_eq!(world.settle(), 0);
    assert_eq!((world.group("db").layout.copysets.len(), world.group("db").nodes().count()), (3, 6));
    // A node that is larger than any spare is replaced by several.
    let mut world = World::of(&[300, 300, 0, 0, 0]);
    world.create(N1, "db", ("node", 2), 200 * GIB);
    (3..=5).for_each(|node| world.add_device(NodeId(node), 100));
    world.stop(N2, GRACE_MS);
    assert_eq!((world.settle(), world.group("db").layout.copysets.len()), (200 * GIB, 3));
    assert!((3..=5).all(|node| !world.state.placer().node_load(NodeId(node)).is_full()));
}

#[test]
fn further_copyset_does_not_take_the_last_node_from_healing() {
    for (node_count, gib) in [(4, 90), (5, 90), (4, 97)] {
        let mut world = World::of(&[200, 100, 200, 0, 0][..node_count]);
        world.create(N1, "db", THREE, gib * GIB);
        world.stop(N3, 0);
        // The replica fits on a further node only beyond the utilisation that a relief accepts.
        (4..=node_count as u64).for_each(|node| world.add_device(NodeId(node), 105));
        world.settle();
        assert_eq!(world.group("db").layout.copysets.len(), 2, "{node_count} nodes, {gib} GiB");
        world.stop(N3, GRACE_MS);
        world.settle();
        assert!(!world.group("db").is_stored_on(N3), "{node_count} nodes, {gib} GiB");
    }
}

#[test]
fn two_copysets_on_four_nodes_heal_into_one() {
    const N4: NodeId = NodeId(4);
    for lost in [N1, N2, N3, N4] {
        let mut world = World::of(&[100; 4]);
        world.create(N1, "db", THREE, 0);
        world.run(Action::AddCopyset {
            kind: StoreKind::Replicas,
            group: name("db"),
            nodes: vec![N4, N2, N3],
        });
        let further_copyset_bytes = vec![4 * GIB];
        world.report("db", GroupUsage { bytes: 10 * GIB, further_copyset_bytes, ..GroupUsage::default() });
        let lost_bytes = world.state.placer().node_load(lost).bytes;
        let forecast = world.state.forecast(&Scenario::Lose(lost)).unwrap();
        world.stop(lost, GRACE_MS);
        assert_eq!((world.settle(), forecast.bytes), (lost_bytes, lost_bytes), "node {lost}");
        let group = world.group("db");
        assert!(group.layout.copysets.len() == 1 && !group.is_stored_on(lost) && forecast.at_risk.is_empty());
        assert!(group.nodes().all(|node| world.state.placer().node_load(node).bytes == 10 * GIB));
    }
}

#[test]
fn full_nodes_do_not_lead_to_ever_more_copysets() {
    for (replicas, free_nodes, gib) in (1..=3)
        .flat_map(|replicas| (0..=6).flat_map(move |free| [90, 99, 150].map(|gib| (replicas, free, gib))))
    {
        let mut world = World::of(&[vec![100; replicas], vec![0; free_nodes]].concat());
        world.create(N1, "db", ("node", replicas as u8), gib * GIB);
        (1..=free_nodes).for_each(|node| world.add_device(NodeId((replicas + node) as u64), 50));
        world.settle();
        let copysets = world.group("db").all_copysets();
        assert!(
            copysets.len() <= 1 + replicas.max(free_nodes),
            "{replicas} + {free_nodes} nodes, {gib} GiB: {copysets:?}"
        );
        assert_eq!(copysets.len() > 1, free_nodes > 0);
    }
}

#[test]
fn copyset_without_redundancy_is_healed_before_the_grace_period_ends() {
    let (mut world, further) = (World::of(&[100; 4]), NodeId(4));
    world.create(N1, "db", THREE, 10 * GIB);
    world.run(Action::AddCopyset {
        kind: StoreKind::Replicas,
        group: name("db"),
        nodes: vec![further, N2, N3],
    });
    world.stop(further, 5000);
    assert_eq!(world.plan(), []);
    world.stop(N2, 5000);
    world.settle();
    let has_two_replicas = |nodes: &Vec<NodeId>| nodes.contains(&N1) && nodes.contains(&N3);
    assert!(world.group("db").all_copysets().iter().all(has_two_replicas));
}

#[test]
fn node_that_lost_devices_is_relieved_and_one_without_any_is_healed() {
    let mut world = World::of(&[100; 5]);
    world.fill(THREE, [5 * GIB; 15]);
    world.report_capacity(N1, 30 * GIB);
    world.create(N1, "new", THREE, 0);
    assert!(!world.group("new").is_stored_on(N1));
    assert_eq!(world.step()[0].cause, MoveCause::Full);
    world.settle();
    assert!(!world.state.placer().node_load(N1).is_full());
    perform(
        &mut world.state,
        N1,
        Action::Report(NodeReport::FailDevice { device: device_on(N1, "/d").id, cause: "EIO".into() }),
    );
    world.seen.deviceless_ms.insert(N1, 5000);
    world.settle();
    assert_eq!(world.state.catalog().stored_group_count(N1), 0);
}

#[test]
fn group_moves_to_its_preferred_node_unless_that_has_just_handed_over() {
    let (mut world, node) = (World::of(&[100; 4]), NodeId(4));
    world.create(N1, "db", THREE, GIB);
    perform(
        &mut world.state,
        N1,
        Action::Report(NodeReport::FollowHost { group: name("db"), node: Some(node) }),
    );
    assert_eq!((world.settle(), world.group("db").owner), (GIB, node));
    let mut observer = Observer::default();
    observer.observe(&world.state, 0, 0);
    world.run(Action::PinGroup { group: name("db"), node: Some(node) });
    world.run(Action::MoveGroup { group: name("db"), to: N2 });
    for (monotonic_ms, owner) in [(60_000, N2), (74_999, N2), (75_000, node)] {
        world.seen = observer.observe(&world.state, monotonic_ms, 0);
        world.settle();
        assert_eq!(world.group("db").owner, owner);
    }
}

#[test]
fn pin_ends_with_its_node() {
    let (mut world, node) = (World::of(&[100; 4]), NodeId(4));
    world.create(N1, "db", THREE, GIB);
    world.run(Action::PinGroup { group: name("db"), node: Some(node) });
    world.run(Action::DrainNode { node, draining: true });
    world.state.remove_node(node, TIME_MS);
    assert!(!world.state.membership().nodes().contains_key(&node));
    assert_eq!(world.group("db").pinned, None);
}

#[test]
fn move_to_a_node_without_a_replica_ends_the_following() {
    let (mut world, to) = (World::of(&[100; 4]), NodeId(4));
    world.create(N1, "db", THREE, GIB);
    perform(
        &mut world.state,
        N1,
        Action::Report(NodeReport::FollowHost { group: name("db"), node: Some(N1) }),
    );
    world.run(Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from: N2,
        skip: 0,
        to,
        cause: MoveCause::Locality,
    });
    world.settle();
    assert_eq!((world.group("db").owner, world.group("db").follows), (to, None));
}

#[test]
fn drain_that_would_strand_data_is_refused() {
    let refusal = |world: &World| world.state.check_drain(N1).unwrap_err().cause;
    let mut world = World::of(&[100, 100, 100, 0]);
    world.create(N1, "db", THREE, 50 * GIB);
    assert!(refusal(&world).contains("group db cannot be moved: no further node"));
    assert_eq!(world.state.loss_shortfall(), None, "no amount of space would help");
    world.add_device(NodeId(4), 20);
    assert!(refusal(&world).contains("enough free space"));
    assert_eq!(world.state.loss_shortfall().map(|(.., bytes)| bytes), Some(33 * GIB));
    let mut without_spare = world.state.clone();
    without_spare.end_incarnation(NodeId(4));
    assert_eq!(without_spare.loss_shortfall(), None, "a node is lacking, not space");
    perform(&mut world.state, N1, Action::CreateVolume(new_volume("memory")));
    assert!(refusal(&world).contains("all data of group memory"));
    assert_eq!(world.state.check_removal(N2).unwrap_err().kind, ApiErrorKind::InUse);
}

#[test]
fn forecast_of_a_new_node_matches_the_moves() {
    let mut world = World::of(&[100, 100, 100, 0]);
    world.fill(THREE, [2 * GIB; 25]);
    let forecast = world.state.forecast(&Scenario::Add {
        capacity_bytes: 100 * GIB,
        labels: BTreeMap::new(),
        class: None,
    });
    let forecast = forecast.unwrap();
    world.add_device(NodeId(4), 100);
    assert_eq!(world.settle(), forecast.bytes);
    assert_eq!(forecast.nodes[&forecast.added.unwrap()].after, world.state.placer().node_load(NodeId(4)));
    assert!(world.spread() <= 8 && forecast.bytes <= 38 * GIB);
}

#[test]
fn cost_of_an_idle_pass_does_not_depend_on_the_groups() {
    let cost = |groups: usize| {
        let mut world = World::of(&[1000; 4]);
        world.fill(THREE, vec![GIB; groups]);
        allocation_counter::measure(|| assert_eq!(world.plan(), [])).count_total
    };
    assert!(cost(400) <= 2 * cost(8));
}
