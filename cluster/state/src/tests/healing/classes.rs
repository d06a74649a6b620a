//! Device classes and node selectors: the placement of new groups, and the moves after a change.

use std::collections::BTreeSet;

use super::planner::{GIB, GRACE_MS, World};
use crate::testing::*;
use crate::*;

const DEVICE_BYTES: u64 = 100 * GIB;

fn class(text: &str) -> DeviceClass {
    DeviceClass::parse(text).unwrap()
}

fn device_id(node: u64, position: usize) -> Uuid {
    device_on(NodeId(node), &format!("/d{position}")).id
}

fn volume(text: &str, class: &str, selector: &str) -> NewVolume {
    NewVolume {
        class: class.parse().ok(),
        node_selector: selector.parse().ok(),
        ..volume_in_domain(text, "node")
    }
}

fn plain(text: &str) -> NewVolume {
    volume(text, "", "")
}

fn set_devices(group: &str, class: &str, selector: &str) -> Action {
    let node_selector = selector.parse().ok();
    Action::SetGroupDevices { group: name(group), class: class.parse().ok(), node_selector, any_node: true }
}

impl World {
    /// Returns a cluster with one node for each entry, which lists the classes of that node's devices.
    fn with_classes(nodes: &[&str]) -> Self {
        let mut world = Self::of(&vec![0; nodes.len()]);
        for (node, classes) in (1..).map(NodeId).zip(nodes) {
            classes.split_whitespace().for_each(|text| world.add_of_class(node, text));
        }
        world
    }

    fn add_of_class(&mut self, node: NodeId, text: &str) {
        let device = device_on(node, &format!("/d{}", self.state.devices().of_node(node).count()));
        let new = NewDevice { size_bytes: Some(DEVICE_BYTES), class: Some(class(text)), ..device };
        perform(&mut self.state, node, Action::AddDevice(new));
    }

    /// Creates the group of `new`, and fills it with `bytes`.
    fn store(&mut self, new: NewVolume, bytes: u64) {
        let text = new.name.to_string();
        self.run(Action::CreateVolume(NewVolume { size_bytes: Some(bytes), ..new }));
        self.report(&text, GroupUsage { bytes, ..GroupUsage::default() });
    }

    fn refusal(&mut self, action: Action) -> String {
        let error = submit(&mut self.state, N1, action).unwrap_err();
        format!("{}; {}", error.cause, error.hint)
    }

    fn nodes_of(&self, text: &str) -> Vec<u64> {
        BTreeSet::from_iter(self.group(text).nodes().map(|node| node.0)).into_iter().collect()
    }
}

#[test]
fn the_default_is_flash_unless_the_hard_disks_have_more_failure_domains() {
    for (nodes, expected, replicas) in [
        (&["hdd"][..], "hdd", 1),
        (&["hdd ssd"], "flash", 1),
        (&["hdd", "hdd", "hdd"], "hdd", 3),
        (&["hdd nvme", "hdd ssd", "hdd nvme", "hdd"], "flash", 3),
        (&["hdd nvme", "hdd", "hdd"], "hdd", 3),
        (&["archive ssd", "archive ssd", "archive"], "flash", 2),
        (&["archive", "archive"], "archive", 2),
    ] {
        let mut world = World::with_classes(nodes);
        world.store(plain("db"), GIB);
        let group = world.group("db");
        assert_eq!((group.class, group.policy.replicas), (class(expected), replicas), "{nodes:?}");
        assert!(group.nodes().all(|node| world.state.placer().suits(node, group.filter())), "{nodes:?}");
    }
}

#[test]
fn a_group_keeps_its_class_when_other_disks_are_added() {
    let mut world = World::with_classes(&["hdd", "hdd", "hdd", ""]);
    world.store(plain("old"), 50 * GIB);
    (1..=4).for_each(|node| world.add_of_class(NodeId(node), "nvme"));
    world.store(plain("new"), GIB);
    world.run(Action::CreateVolume(log_volume("old/second")));
    world.settle();
    assert_eq!([world.group("old").class, world.group("new").class], [class("hdd"), class("flash")]);
    assert_eq!(world.nodes_of("old"), [1, 2, 3]);
}

#[test]
fn a_request_that_cannot_be_met_says_why() {
    let mut world = World::with_classes(&["ssd hdd", "ssd hdd", "ssd", "ssd nvme"]);
    world.label("aabb");
    world.store(plain("db"), GIB);
    world.run(Action::PinGroup { group: name("db"), node: Some(N3) });
    let create = |new| Action::CreateVolume(new);
    for (action, expected) in [
        (create(volume("v", "tape", "")), "no active device of class tape; its classes are: hdd, nvme, ssd"),
        (create(volume("v", "nvme", "")), "only devices of class nvme count"),
        (
            create(NewVolume { replicas: Some(3), ..volume("v", "hdd", "") }),
            "only devices of class hdd count",
        ),
        (create(volume("v", "hdd", "site=b")), "no node with a device of class hdd matches"),
        (create(volume("db/v", "hdd", "")), "group db is for devices of class flash"),
        (create(NewVolume { class: Some(class("ssd")), ..new_volume("v") }), "only log-structured"),
        (set_devices("db", "hdd", ""), "only devices of class hdd count"),
        (set_devices("db", "", "site=a"), "on nodes that match site=a count"),
        (
            Action::SetDeviceClass { device: device_id(1, 0), class: DeviceClass::FLASH },
            "only a group can have it",
        ),
        (Action::DrainDevice { device: device_id(1, 0) }, "has no other device of that class"),
    ] {
        let refusal = world.refusal(action);
        assert!(refusal.contains(expected), "{refusal}");
    }
    world.add_of_class(NodeId(4), "hdd");
    assert!(world.refusal(set_devices("db", "hdd", "")).contains("pinned to node n3"));
    world.run(Action::SetDeviceClass { device: device_id(1, 0), class: class("retired") });
    assert!(
        world.refusal(Action::DrainDevice { device: device_id(1, 0) }).contains("waiting to leave node n1")
    );
}

#[test]
fn the_number_of_classes_is_bounded() {
    let mut world = World::with_classes(&["ssd"]);
    (1..CLASSES_MAX).for_each(|number| world.add_of_class(N1, &format!("c{number}")));
    let new = NewDevice { class: Some(class("another")), ..device_on(N1, "/another") };
    assert!(world.refusal(Action::AddDevice(new)).contains("at most 16 classes"));
    world.run(Action::SetDeviceClass { device: device_id(1, 1), class: class("another") });
}

#[test]
fn a_change_of_class_moves_only_the_stores_on_nodes_without_it() {
    let mut world = World::with_classes(&["ssd hdd", "ssd hdd", "ssd", "hdd"]);
    world.store(plain("db"), 10 * GIB);
    let epoch = world.group("db").epoch;
    world.run(set_devices("db", "hdd", ""));
    let classes = [N1, N3].map(|node| world.group("db").class_on(node));
    assert_eq!(classes, [class("hdd"), class("flash")], "a misplaced store must keep working");
    assert_eq!(world.settle(), 10 * GIB);
    assert_eq!((world.nodes_of("db"), world.group("db").epoch), (vec![1, 2, 4], epoch));
    assert_eq!(world.state.catalog().misplaced_groups().count(), 0);
    let bytes = ["hdd", "flash"].map(|text| world.state.placer().class_load(N1, class(text)).bytes);
    assert_eq!(bytes, [10 * GIB, 0]);
}

#[test]
fn a_group_leaves_a_node_whose_device_gets_another_class() {
    let mut world = World::with_classes(&["ssd", "ssd", "ssd"]);
    world.store(plain("db"), GIB);
    world.run(Action::SetDeviceClass { device: device_id(2, 0), class: class("retired") });
    assert_eq!((world.settle(), world.group("db").class_on(N2)), (0, class("retired")));
    world.add_of_class(N2, "nvme");
    assert_eq!((world.settle(), world.group("db").class_on(N2)), (0, class("flash")));
}

#[test]
fn a_group_follows_its_selector_and_the_labels() {
    let mut world = World::with_classes(&["ssd"; 7]);
    world.label("aaabbbb");
    world.store(volume("db", "", "site=a"), GIB);
    assert_eq!(world.nodes_of("db"), [1, 2, 3]);
    world.label("abaabbb");
    world.settle();
    assert_eq!(world.nodes_of("db"), [1, 3, 4]);
    let epoch = world.group("db").epoch;
    world.run(set_devices("db", "", "site=b"));
    world.settle();
    assert!(world.nodes_of("db").iter().all(|node| [2, 5, 6, 7].contains(node)), "{:?}", world.group("db"));
    assert_eq!(world.group("db").epoch, epoch + 1, "the owner changes once");
}

#[test]
fn healing_spares_and_plans_use_only_suitable_nodes() {
    let mut world = World::with_classes(&["ssd", "ssd", "ssd", "hdd", "ssd", "ssd"]);
    world.label("aaaabb");
    world.store(volume("db", "", "site=a"), GIB);
    assert_eq!(world.state.forecast(&Scenario::Lose(N2)).unwrap().at_risk.len(), 1);
    assert!(world.state.check_drain(N2).is_err());
    world.stop(N2, GRACE_MS);
    let spare = |world: &World| world.state.placer().find_spare(world.group("db"), 0b001, 0b110);
    assert_eq!((world.plan(), spare(&world)), (vec![], None));
    for to in [NodeId(4), NodeId(5)] {
        let (kind, cause) = (StoreKind::Replicas, MoveCause::Heal);
        world.refusal(Action::ReplaceStore { group: name("db"), kind, from: N2, skip: 0, to, cause });
        world.refusal(Action::PinGroup { group: name("db"), node: Some(to) });
        assert!(!world.state.may_follow(world.group("db"), to));
    }
    world.label("aaaaba");
    assert_eq!(spare(&world), Some(NodeId(6)));
    world.settle();
    assert_eq!(world.nodes_of("db"), [1, 3, 6]);
}

#[test]
fn shards_follow_the_class_and_the_selector() {
    let mut world = World::with_classes(&["ssd hdd", "hdd", "ssd hdd", "ssd", "ssd hdd", "ssd", "ssd hdd"]);
    world.label("aaaaaba");
    let coded = |code: &str| NewVolume { erasure_code: code.parse().ok(), ..volume("db", "", "site=a") };
    let refusal =
        world.refusal(Action::CreateVolume(NewVolume { class: Some(class("ssd")), ..coded("4+2") }));
    assert!(refusal.contains("only devices of class ssd on nodes that match site=a count"), "{refusal}");
    world.run(Action::CreateVolume(coded("3+2")));
    world.report("db", GroupUsage { shard_bytes: GIB, ..GroupUsage::default() });
    assert_eq!(world.nodes_of("db"), [1, 3, 4, 5, 7]);
    let epoch = world.group("db").epoch;
    world.run(set_devices("db", "hdd", "site=a"));
    world.settle();
    assert_eq!((world.nodes_of("db"), world.group("db").epoch), (vec![1, 2, 3, 5, 7], epoch));
    assert_eq!(world.state.placer().class_load(N2, class("hdd")).bytes, GIB);

    world.label("aaaabba");
    assert_eq!((world.settle(), world.state.catalog().misplaced_groups().count()), (0, 1));
    world.add_of_class(NodeId(4), "hdd");
    world.settle();
    assert_eq!(world.nodes_of("db"), [1, 2, 3, 4, 7]);
}

#[test]
fn a_node_that_loses_its_flash_is_replaced_although_its_hard_disk_works() {
    let mut world = World::with_classes(&["ssd hdd"; 4]);
    world.store(plain("db"), GIB);
    world.store(volume("cold", "hdd", ""), GIB);
    let cold_nodes = world.nodes_of("cold");
    let node = world.nodes_of("db").into_iter().find(|node| *node != 1 && cold_nodes.contains(node)).unwrap();
    let failure = NodeReport::FailDevice { device: device_id(node, 0), cause: "EIO".into() };
    perform(&mut world.state, NodeId(node), Action::Report(failure));
    assert_eq!(
        world.group("db").class_on(NodeId(node)),
        class("flash"),
        "it must not fall back on the hard disk"
    );
    world.seen.deviceless_ms.insert(NodeId(node), GRACE_MS);
    world.settle();
    assert!(!world.nodes_of("db").contains(&node));
    assert_eq!(world.nodes_of("cold"), cold_nodes);
}

#[test]
fn full_flash_beside_empty_hard_disks_is_full() {
    let mut world = World::with_classes(&["ssd hdd hdd hdd", "hdd hdd hdd", ""]);
    for number in 0..9 {
        let new = NewVolume { replicas: Some(1), ..volume_in_domain(&format!("g{number}"), "node") };
        world.store(new, 11 * GIB);
    }
    let is_full = |world: &World| world.state.placer().class_load(N1, class("flash")).is_full();
    assert!(is_full(&world) && !world.state.placer().node_load(N1).is_full());
    assert_eq!(world.settle(), 0);
    world.add_of_class(N3, "ssd");
    assert_eq!(
        world.state.loss_shortfall().map(|(node, class, _)| (node, class)),
        Some((N1, class("flash")))
    );
    world.settle();
    let counts = [N1, N2, N3].map(|node| world.state.catalog().stored_group_count(node));
    assert!(!is_full(&world) && matches!(counts, [4 | 5, 0, 4 | 5]), "{counts:?}");
}

#[test]
fn the_most_endangered_group_is_healed_first_whatever_its_class() {
    let mut world = World::with_classes(&["ssd hdd"; 4]);
    (0..40).for_each(|number| world.store(plain(&format!("fast{number}")), GIB));
    world.store(NewVolume { replicas: Some(2), ..volume("slow", "hdd", "") }, GIB);
    let group = world.group("slow");
    let lost = group.replica_nodes().find(|node| *node != group.owner).unwrap();
    world.stop(lost, GRACE_MS);
    assert_eq!(world.plan().first().and_then(|it| it.group.clone()), Some(name("slow")));
}

#[test]
fn a_group_stays_writable_when_its_only_flash_disk_goes_to_another_node() {
    let mut world = World::with_classes(&["ssd hdd", "hdd"]);
    world.store(NewVolume { replicas: Some(1), ..volume("db", "flash", "") }, GIB);
    let moved = NewDevice { path: "/moved".into(), ..device_on(N1, "/d0") };
    perform(&mut world.state, N2, Action::AddDevice(moved));
    assert_ne!(world.state.placer().working_stores(world.group("db"), StoreKind::Replicas), 0);
    assert!(world.group("db").misplaced_stores().next().is_some());
}

#[test]
fn a_dedup_domain_has_one_class_and_follows_its_groups() {
    let mut world = World::with_classes(&["ssd hdd", "ssd hdd", "hdd"]);
    let participant = |text, class| NewVolume {
        dedup: Some(DedupRole::Participant(name("vms"))),
        replicas: Some(2),
        ..volume(text, class, "")
    };
    let maintain = |world: &mut World| {
        for (action, _) in world.state.block_store_changes(|| VolumeId(id_of("store"))) {
            let _ = submit(&mut world.state, N1, action);
            finish_all(&mut world.state);
        }
    };
    world.store(participant("db", "flash"), GIB);
    maintain(&mut world);
    world.store(volume("archive", "hdd", ""), GIB);
    let join = Action::JoinDedupDomain { group: name("archive"), domain: name("vms") };
    for action in [Action::CreateVolume(participant("other", "hdd")), join] {
        assert!(world.refusal(action).contains("dedup domain vms is for devices of class flash"));
    }
    world.run(set_devices("db", "hdd", ""));
    let (compression, erasure_code, min_replicas, failure_domain) = Default::default();
    let (group, replicas) = (name("db"), Some(3));
    world.run(Action::SetGroupPolicy {
        group,
        compression,
        replicas,
        erasure_code,
        min_replicas,
        failure_domain,
    });
    (0..2).for_each(|_| maintain(&mut world));
    let store = world.state.catalog().block_store(&name("vms")).unwrap().1;
    assert_eq!((store.class, store.policy.replicas), (class("hdd"), 3));
}
