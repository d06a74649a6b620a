//! Device classes: a change of class under a verifying load, and the space of each class.

use super::failover::run_eventually;
use super::testbed::{ALL_ROLES, Testbed};
use super::*;

/// Returns the space in use on the devices of `class`, in bytes.
fn used_bytes(node: &Node, class: &str) -> Option<u64> {
    node.client.status().unwrap().capacity.classes[class].used_bytes
}

#[test]
fn a_change_of_class_moves_all_data_and_leaves_the_group_open() {
    let mut bed = Testbed::new(Duration::from_secs(60));
    for name in ["a", "b", "c"] {
        bed.join(name, ALL_ROLES, 1024);
    }
    bed.join("d", ALL_ROLES, 0);
    for name in ["a", "b", "d"] {
        bed.add_hard_disk(name, 2048);
    }
    bed.fill(1, 24 << 20);
    run_eventually(bed.api(), "group pin v0 --to a");
    bed.wait_until_settled("a owns the group", |bed| bed.api().client.group("v0").unwrap().owner == "a");
    bed.start_load(&["a"]);
    let a = bed.api();
    assert_eq!(used_bytes(a, "hdd"), Some(0), "the larger hard disks have attracted data");
    let openings = || a.log().matches("opened group").count();
    let before = openings();
    assert!(before > 0, "the log does not show when a group is opened");

    assert_fails(a, "group set v0 --class tape", 4, "its classes are: hdd, ssd");
    assert_fails(a, "group set v0 --class ../hdd", 2, "not a valid device class");
    assert_fails(a, "group set v0 --node-selector zone=a", 4, "matches the node selector zone=a");
    assert!(run(a, "group set v0 --class hdd").contains("devices of v0: hdd"));
    bed.wait_until_settled("the flash is empty", |_| used_bytes(a, "flash") == Some(0));
    assert!(used_bytes(a, "hdd") > Some(3 * (20 << 20)));
    let mut group = a.client.group("v0").unwrap();
    group.replica_nodes.sort();
    assert_eq!(
        (group.replica_nodes, group.misplaced_nodes),
        (["a", "b", "d"].map(String::from).into(), vec![])
    );
    assert!(run(a, "why v0").contains("it uses only devices of class hdd"));
    assert_eq!(openings(), before, "{}", a.log());
    bed.finish();
}

#[test]
fn full_flash_is_full_beside_an_empty_hard_disk() {
    let dir = NodeDir::new();
    let plain = std::fs::read_to_string(dir.config()).unwrap();
    let configure = |class: &str| {
        let entry =
            format!("[[device]]\nfile = {:?}\nsize = \"8GiB\"\nclass = \"{class}\"\n", dir.path("slow"));
        std::fs::write(dir.config(), format!("{plain}\n{entry}")).unwrap();
    };
    configure("hdd");
    let node = dir.start();
    node.wait_until("the configured device is added", || !node.client.devices().unwrap().devices.is_empty());
    assert_eq!(node.client.status().unwrap().capacity.default_class, "hdd");
    let fast = dir.path("fast");
    assert!(run(&node, &format!("device add {} --size 2GiB", fast.display())).contains("class ssd"));

    assert_fails(&node, "volume create big --size 3GiB --thick", 1, "space");
    run(&node, "volume create big --size 3GiB --thick --class hdd");
    assert_fails(&node, "group set big --class flash", 4, "devices of class flash");
    run(&node, "volume create db --size 1280MiB --thick");
    let status = run(&node, "status");
    assert!(status.contains("of the pool of class flash") && status.contains("hdd: 8 GiB"), "{status}");
    let capacity = node.client.status().unwrap().capacity;
    assert!(
        capacity.usable_free_bytes < Some(400 << 20)
            && capacity.classes["hdd"].usable_free_bytes > Some(3 << 30)
    );
    node.wait_until("the metrics have the classes", || {
        node.metrics().contains("ashlar_class_usable_free_bytes{class=\"hdd\"}")
    });
    assert_fails(
        &node,
        &format!("device remove {} --yes", fast.display()),
        4,
        "no other device of that class",
    );

    run(&node, &format!("device set {} --class nvme", fast.display()));
    configure("archive");
    node.signal("HUP");
    let classes =
        || Vec::from_iter(node.client.devices().unwrap().devices.into_iter().map(|device| device.class));
    node.wait_until("the configured class is applied", || classes() == ["nvme", "archive"]);
    assert_eq!(node.client.group("big").unwrap().misplaced_nodes.len(), 1);
    run(&node, "group set big --class archive");
    assert!(node.client.group("big").unwrap().misplaced_nodes.is_empty());
}
