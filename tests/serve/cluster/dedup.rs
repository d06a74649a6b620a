//! Deduplication among groups on three nodes.
//!
//! The ignored test writes the disk image that `ASHLAR_IMAGE` names, or random data without it.

use ashlar_api::SpaceView;

use super::failover::{name_of, owner_of, run_eventually};
use super::*;
use crate::harness::node::TRANSFER_BYTES;
use crate::harness::random::Random;

const MIB: u64 = 1 << 20;
const SLOT_BYTES: u64 = 16 * MIB;
const REPLICAS: u64 = 3;
const STORE: &str = "dedup.vms";

fn start() -> ([NodeDir; 3], [Node; 3]) {
    let (dirs, nodes) = three_nodes();
    for (dir, node) in dirs.iter().zip(&nodes) {
        run(node, &format!("device add {} --size 4GiB --node {}", dir.path("disk").display(), name_of(node)));
    }
    (dirs, nodes)
}

fn random_image(size_bytes: u64) -> Vec<u8> {
    let mut random = Random::new(1);
    (0..size_bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

/// Returns the transfers of `image`, each with its first block and number of blocks.
fn transfers(image: &[u8]) -> impl Iterator<Item = (u64, u32, &[u8])> {
    let firsts = (0..).step_by(TRANSFER_BYTES / BLOCK_BYTES);
    firsts
        .zip(image.chunks(TRANSFER_BYTES))
        .map(|(first, data)| (first, (data.len() / BLOCK_BYTES) as u32, data))
}

/// Creates the group `name` in `domain`, and writes the parts of `image` that are not zeros to its volume.
fn install(node: &Node, name: &str, domain: &str, image: &[u8]) {
    run(node, &format!("volume create {name} --size {}B --dedup {domain}", image.len()));
    run(node, &format!("target create {name} --any-host"));
    run(node, &format!("target attach {name} {name}"));
    wait_until_exported(node, name);
    let mut host = node.connect(name);
    for (first, blocks, data) in transfers(image).filter(|it| it.2.iter().any(|byte| *byte != 0)) {
        retry(
            node,
            &mut host,
            io::write(1, first, blocks, false),
            Data::ToController(data.len() as u32),
            data,
        );
    }
    retry(node, &mut host, io::flush(1), Data::None, &[]);
}

fn assert_image(node: &Node, name: &str, image: &[u8]) {
    wait_until_exported(node, name);
    let mut host = node.connect(name);
    for (first, blocks, data) in transfers(image) {
        let found =
            retry(node, &mut host, io::read(1, first, blocks), Data::FromController(data.len() as u32), &[]);
        assert!(found == data, "{name} differs near block {first}");
    }
}

fn optimize(node: &Node, name: &str) {
    run_eventually(node, &format!("group optimize {name} --watch"));
}

fn uninstall(node: &Node, name: &str) {
    run_eventually(node, &format!("target delete {name} --force --yes"));
    run_eventually(node, &format!("volume delete {name} --yes"));
}

/// Waits until the space of the cluster is known and `holds`. Checks that it adds up, also for each part.
fn space_when(node: &Node, what: &str, holds: impl Fn(&SpaceView) -> bool) -> SpaceView {
    let mut space = SpaceView::default();
    node.wait_until(what, || {
        let (Ok(status), Ok(list)) = (node.client.status(), node.client.groups()) else { return false };
        let parts =
            status.dedup_domains.iter().map(|it| it.space).chain(list.groups.iter().map(|it| it.space));
        for part in parts.chain([status.space]).filter(|it| it.physical_bytes.is_some()) {
            assert!(part.adds_up(), "{part:?}");
        }
        space = status.space;
        space.physical_bytes.is_some() && holds(&space)
    });
    space
}

fn wait_until_empty(node: &Node) {
    node.wait_until("all space is free", || {
        let devices = node.client.devices();
        node.client.groups().is_ok_and(|list| list.groups.is_empty())
            && devices.is_ok_and(|list| list.devices.iter().all(|it| it.space.used_bytes == Some(0)))
    });
}

/// Returns the bytes that the processes have written to their files.
fn written_bytes(nodes: &[Node]) -> u64 {
    let of = |node: &Node| {
        let text = std::fs::read_to_string(format!("/proc/{}/io", node.id())).unwrap();
        text.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse::<u64>().unwrap()
    };
    nodes.iter().map(of).sum()
}

#[test]
fn groups_share_blocks_within_their_domain_and_survive_the_owner_of_its_store() {
    let (_dirs, nodes) = start();
    let (image, size_bytes) = (random_image(2 * MIB), 2 * MIB);
    install(&nodes[0], "one", "vms", &image);
    install(&nodes[1], "two", "vms", &image);
    install(&nodes[2], "other", "tenant", &image);
    for name in ["other", "two"] {
        optimize(&nodes[2], name);
    }
    install(&nodes[2], "three", "vms", &image);
    let is_shared =
        |name| nodes[0].client.group(name).is_ok_and(|it| it.space.deduplicated_bytes == Some(size_bytes));
    for name in ["one", "three"] {
        optimize(&nodes[0], name);
    }
    nodes[0].wait_until("all blocks are shared", || ["one", "two", "three"].into_iter().all(is_shared));
    assert_eq!(nodes[0].client.group("other").unwrap().space.deduplicated_bytes, Some(0));
    let space =
        space_when(&nodes[1], "all volumes are counted", |it| it.logical_bytes == Some(4 * size_bytes));
    assert!(space.deduplicated_bytes > Some(2 * size_bytes * 9 / 10), "{space:?}");
    assert!(run(&nodes[1], "status").contains("vms, 3 groups: 6 MiB logical - "));
    assert!(!run(&nodes[1], "volume list").contains(STORE));
    assert_fails(&nodes[1], &format!("volume delete {STORE} --yes"), 4, "shared blocks");

    let owner = owner_of(&nodes[0], STORE);
    let (owners, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| name_of(node) == owner);
    owners.into_iter().for_each(Node::crash);
    for name in ["one", "two", "three", "other"] {
        assert_image(&others[0], name, &image);
    }
    run_eventually(&others[1], "debug check two");
}

#[test]
#[ignore = "takes minutes; part of `scripts/test full`"]
fn ten_copies_of_an_image_take_the_space_of_one() {
    let image = std::env::var_os("ASHLAR_IMAGE")
        .map_or_else(|| random_image(256 * MIB), |it| std::fs::read(it).unwrap());
    let (_dirs, nodes) = start();
    let names: Vec<_> = (1..=10).map(|nth| format!("vm{nth}")).collect();
    // A duplicate write logs one page. In a file, the store first writes zeros there.
    let zeros_bytes = REPLICAS * 4096 * transfers(&image).count() as u64;
    let mut written = Vec::new();
    for (nth, name) in names.iter().enumerate() {
        let (before, began) = (written_bytes(&nodes), Instant::now());
        install(&nodes[nth % 3], name, "vms", &image);
        written.push(written_bytes(&nodes) - before);
        println!("{name}: {} KiB written to devices in {:.1?}", written[nth] >> 10, began.elapsed());
        match nth {
            0 => {}
            1 => optimize(&nodes[0], name),
            _ => assert!(written[nth] <= written[0] / 5 + zeros_bytes, "{written:?}"),
        }
    }
    for name in names.iter().map(String::as_str).chain([STORE]) {
        optimize(&nodes[1], name);
    }
    let space = space_when(&nodes[2], "the space is known", |_| true);
    println!("{}", run(&nodes[2], "status"));
    let one_bytes = REPLICAS * space.logical_bytes.unwrap() / names.len() as u64;
    assert!(written[0] >= one_bytes, "the kernel does not count the writes of this file system");
    let slack_bytes = 5 * SLOT_BYTES * REPLICAS * names.len() as u64;
    assert!(space.physical_bytes.unwrap() <= one_bytes * 13 / 10 + slack_bytes, "{space:?}");
    // The slots that lanes keep would hide much of a small image.
    assert!(REPLICAS * space.stored_bytes.unwrap() <= one_bytes * 11 / 10, "{space:?}");

    for nth in [4, 0, 9, 1, 6, 2, 8, 3, 7, 5] {
        assert_image(&nodes[(nth + 1) % 3], &names[nth], &image);
        uninstall(&nodes[0], &names[nth]);
    }
    wait_until_empty(&nodes[0]);
}
