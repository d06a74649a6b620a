//! Rotations of the CA and of the nodes' keys, under load and with a paired cluster.

use ashlar_api::{CaPhase, MirrorState, codes};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;

use super::super::failover::run_eventually;
use super::super::intruder::Intruder;
use super::super::*;

const NAMES: [&str; 4] = ["a", "b", "c", "west"];

/// Returns the directory of a node whose addresses survive a restart.
fn directory(index: usize) -> NodeDir {
    let (dir, [.., high, low]) = (NodeDir::new(), std::process::id().to_be_bytes());
    let addresses =
        [14_420, 13_260, 17_070, 17_071].map(|port| format!("127.{high}.{low}.{}:{port}", 120 + index));
    configure_at(&dir, NAMES[index], "", &addresses);
    dir
}

/// Runs the command line with a new client, which reads the current `ca.pem`.
fn rotation(node: &Node) -> ashlar_api::RotationView {
    let mut view = None;
    node.wait_until("the node has a quorum", || {
        view = serde_json::from_str(&node.cli(&["cluster", "ca", "status", "--output", "json"]).1).ok();
        view.is_some()
    });
    view.unwrap()
}

fn reload_ca(node: &mut Node) {
    node.client = Client::new(&node.api, Credentials::of_node(node.data()));
}

fn stored_certificates(dir: &NodeDir) -> usize {
    std::fs::read_to_string(dir.data().join("ca.pem")).unwrap().matches("BEGIN CERTIFICATE").count()
}

/// Copies a new write of `from` to its replica on `to`.
fn assert_mirror_works(from: &Node, to: &Node, group: &str, fill: u8) {
    let before = to.client.mirror(group).unwrap().received_bytes;
    write_block(from, group, fill);
    to.wait_until("the write is mirrored", || {
        to.client.mirror(group).is_ok_and(|it| it.received_bytes > before && it.state == MirrorState::Ok)
    });
}

#[test]
fn the_ca_and_all_keys_rotate_under_load() {
    let dirs = [0, 1, 2, 3].map(directory);
    let mut a = dirs[0].start();
    let (b, c, west) = (join(&dirs[1], &a), join(&dirs[2], &a), dirs[3].start());
    wait_until_healthy(&a);
    b.stop();
    a.wait_until("there is a quorum", || a.client.nodes().is_ok());
    let old = Intruder::new(&dirs[1], &a);
    let mut b = dirs[1].start();
    wait_until_healthy(&a);
    for (index, name) in NAMES.into_iter().enumerate() {
        add_device(if index < 3 { &a } else { &west }, name, &dirs[index]);
    }
    export_replicated(&a, "db");
    export_replicated(&a, "files");
    let token = run(&a, &format!("remote token west --address {}", a.api));
    run(&west, &format!("remote add east {} --address {}", token.trim(), west.api));
    run(&a, "mirror enable files --to west --interval 1s");
    let context = |line: &str| {
        let mut command = a.cli_command();
        command.env("XDG_CONFIG_HOME", dirs[0].path("config")).args(line.split(' '));
        command
    };
    let token_file = dirs[0].data().join("admin.token");
    let [mut add, mut add_stale] = ["east", "stale"].map(|name| {
        context(&format!("context add {name} --api {} --token-file {}", a.api, token_file.display()))
    });
    let [mut update, mut by_updated, mut by_stale] =
        ["context update-ca east", "--context east node list", "--context stale node list"].map(context);
    let succeeds = |command: &mut Command| command.output().unwrap().status.success();
    assert!(succeeds(&mut add) && succeeds(&mut add_stale));
    let load = start_load(&[&a, &b, &c], "db", 1);

    // Both kinds of rotation wait for a node that is down, and name it.
    c.crash();
    a.wait_until("there is a quorum", || a.client.nodes().is_ok());
    let prepare = ashlar_api::RotateCaRequest { step: ashlar_api::CaStep::Prepare, force: false };
    a.client.rotate_ca(&prepare).unwrap();
    let keys = a.client.rotate_node_key("a").unwrap().nodes;
    a.wait_until("only node c is missing", || {
        let view = rotation(&a);
        view.waiting_for_nodes == ["c"]
            && view.nodes[0].waiting_for_nodes == ["c"]
            && view.waiting_for_remotes.is_empty()
    });
    let remedy = a.await_remedy(&codes::security::ROTATION_WAITS_FOR_NODE, 1);
    assert_eq!(remedy.finding.subject.name, "c");
    assert_fails(&a, "cluster ca switch --yes", 4, "trust the new CA: c");
    let mut c = dirs[2].start();
    a.wait_until("the files have both CAs", || dirs[..3].iter().all(|dir| stored_certificates(dir) == 2));
    [&mut a, &mut b, &mut c].into_iter().for_each(reload_ca);
    remedy.follow(&a, &[]);
    assert!(succeeds(&mut update));
    wait_until_rebuilt(&a, &load);

    // A suspension of the load would count as a pause.
    load.wait_for_paths(5, TIMEOUT).unwrap();
    load.take_longest_gap();
    run_eventually(&b, "cluster ca switch --yes");
    a.client.rotate_node_key("c").unwrap();
    run(&c, "node rotate-key b --yes");
    run_eventually(&a, "cluster ca retire");
    a.wait_until("the rotations have ended", || {
        let view = rotation(&a);
        view.waiting_for_remotes.is_empty() && view.nodes.iter().all(|node| !node.rotating)
    });
    load.wait_for_paths(5, TIMEOUT).unwrap();
    eprintln!("the longest pause of I/O during the rotations: {:?}", load.take_longest_gap());
    let view = rotation(&a);
    assert!(view.phase == CaPhase::Stable && view.ca_fingerprints.len() == 1);
    assert!(view.nodes.iter().zip(&keys).all(|(new, old)| new.fingerprint != old.fingerprint));
    assert_eq!(run(&a, "events").matches("has a new key").count(), 3);
    assert_eq!((succeeds(&mut by_updated), succeeds(&mut by_stale)), (true, false));
    load.verify_all(TIMEOUT).unwrap();

    for node in [a, b, c, west] {
        node.crash();
    }
    let remote = ashlar_control::store::read_state(&dirs[3].data().join("control.redb")).unwrap();
    let trusted: Vec<_> = remote.mirrors().remotes().values().flat_map(|it| it.ca_certificates()).collect();
    assert!(trusted.len() == 1 && trusted[0] != old.ca.certificate().0);
    let [a, c, west] = std::thread::scope(|scope| {
        [0, 2, 3]
            .map(|index| &dirs[index])
            .map(|dir| scope.spawn(move || dir.start()))
            .map(|it| it.join().unwrap())
    });
    let new = Intruder::new(&dirs[1], &a);
    assert_eq!(new.is_admitted(&a, &new.ca, &new.key), [true; 3]);
    assert_eq!(new.is_admitted(&a, &new.ca, &old.key), [false; 3]);
    assert_eq!(new.is_admitted(&a, &old.ca, &new.key), [false; 3]);
    let _b = dirs[1].start();
    wait_until_rebuilt(&c, &load);
    load.verify_all(TIMEOUT).unwrap();
    assert!(dirs[..3].iter().all(|dir| stored_certificates(dir) == 1));
    assert_mirror_works(&a, &west, "files", 7);
}
