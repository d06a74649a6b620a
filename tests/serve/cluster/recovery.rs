//! The procedures of `docs/recovery.md`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use ashlar_api::codes;

use super::failover::{name_of, replicated, run_eventually};
use super::master_keys::{add_chap_host, admits_host, key_id, member_with_key, write_keys};
use super::*;
use crate::harness::binary;
use crate::harness::node::expect_startup_error;

fn wipe(dir: &NodeDir) {
    fs::remove_dir_all(dir.data()).unwrap();
}

/// Lists the disk of `dir` in its configuration, where a node without any control state finds it.
pub(super) fn list_disk(dir: &NodeDir) {
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[[device]]\npath = {:?}\n", dir.path("disk"))).unwrap();
}

/// Starts a node with a join token of `admitting_node`, whose recovery may still wait for others.
pub(super) fn join_recovery(dir: &NodeDir, admitting_node: &Node) -> Node {
    dir.start_recovering(serve(dir, &["--join", &join_token(admitting_node)]))
}

/// Begins a recovery with `options`, and ends it without any other node.
pub(super) fn recover_alone(dir: &NodeDir, options: &[&str]) -> Node {
    let mut node = dir.start_recovering(serve(dir, &[options, &["--yes"]].concat()));
    node.await_finding(&codes::protection::RECOVERY_WAITS_FOR_NODE);
    assert_fails(&node, "volume create early --size 1MiB", 4, "being recovered");
    node.await_remedy(&codes::protection::RECOVERY_INCOMPLETE, 2).follow(&node, &[]);
    node.wait_until_ready();
    node
}

#[test]
fn a_survivor_rebuilds_the_quorum_and_the_others_return_with_their_data() {
    let (dirs, [a, b, c]) = replicated();
    write_block(&a, "db", 0xb1);
    let old_token = join_token(&a);
    [a, b, c].into_iter().for_each(Node::crash);
    wipe(&dirs[0]);

    assert!(expect_startup_error(serve(&dirs[1], &["--rebuild-quorum"]), 2).contains("--yes"));
    let mut b = dirs[1].start_recovering(serve(&dirs[1], &["--rebuild-quorum", "--yes"]));
    let follow_others = b.await_remedy(&codes::protection::RECOVERY_INCOMPLETE, 1);
    let join_nodes = b.await_remedy(&codes::protection::RECOVERY_WAITS_FOR_NODE, 1);
    assert_fails(&b, "cluster resume", 2, "hold only some replicas or shards of group db.");
    let _others = [&dirs[0], &dirs[2]].map(|dir| join_recovery(dir, &b));
    b.wait_until_ready();
    join_nodes.follow(&b, &[]);
    follow_others.follow(&b, &[]);
    assert_holds(&b, "db", 0xb1);
    wait_until_healthy(&b);
    assert!(run(&b, "events").contains("targets that allow any host: db"));

    // A service file may still have a token of the former quorum.
    b.stop();
    assert_holds(&dirs[1].start_with(serve(&dirs[1], &["--join", &old_token])), "db", 0xb1);
}

#[test]
fn newer_state_on_a_device_wins_over_the_backup() {
    let (first, second) = (member("a"), member("b"));
    let a = first.start();
    let b = join(&second, &a);
    add_device(&a, "b", &second);
    write_new_volume(&b, "db", 0xb1);
    add_chap_host(&b, &second);
    let backup = first.path("backup");
    let (file, command) = (backup.to_str().unwrap(), format!("cluster backup {}", backup.display()));
    run(&a, &command);
    assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_fails(&a, &command, 4, "exists");
    write_new_volume(&b, "newer", 0xb3);
    [a, b].into_iter().for_each(Node::crash);

    let restore = |file: &str| serve(&second, &["--restore", file, "--yes"]);
    assert!(expect_startup_error(restore(file), 2).contains("has a control state"));
    wipe(&second);
    let (bytes, truncated) = (fs::read(file).unwrap(), first.path("truncated"));
    fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    assert!(expect_startup_error(restore(truncated.to_str().unwrap()), 2).contains("not valid"));

    let shelf = tempfile::tempdir().unwrap();
    fs::rename(second.path("disk"), shelf.path().join("disk")).unwrap();
    let mut b = second.start_recovering(restore(file));
    let remedy = b.await_remedy(&codes::protection::RECOVERY_WAITS_FOR_DEVICES, 1);
    assert_fails(&b, "cluster resume", 2, "Data of group db may exist only on the absent devices.");
    fs::rename(shelf.path().join("disk"), second.path("disk")).unwrap();
    b.wait_until_ready();
    remedy.follow(&b, &[]);
    assert_holds(&b, "db", 0xb1);
    assert_holds(&b, "newer", 0xb3);
    assert_eq!(node_names(&b), ["b"]);
    assert!(admits_host(&b), "only the backup has the secret");
}

#[test]
fn a_single_node_recovers_from_its_device_and_refuses_hosts_whose_secrets_are_lost() {
    let dir = member("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    add_chap_host(&node, &dir);
    run(&node, "host add n --nqn nqn.2026-01.com.example:n --dhchap --tls");
    write_new_volume(&node, "db", 0xa1);
    let id = node.client.volume("db").unwrap().id;
    node.crash();
    wipe(&dir);
    list_disk(&dir);
    let node = dir.start_with(serve(&dir, &["--recover", "--yes"]));
    assert_holds(&node, "db", 0xa1);
    assert_eq!(node.client.volume("db").unwrap().id, id);
    assert!(!admits_host(&node) && node.log().contains("must be set again: host h"));
    run(&node, &format!("host rotate h --chap-secret-file {}", dir.path("chap").display()));
    assert!(admits_host(&node));
    // The lost keys must not stay as the previous ones, which would keep the host refused, and this rotation unfinished.
    node.await_remedy(&codes::security::HOST_SECRETS_MISSING, 1).follow(&node, &[]);
    run(&node, "host rotate n --dhchap --tls");
    assert_holds(&node, "db", 0xa1);
    node.stop();
    assert!(expect_startup_error(serve(&dir, &["--recover", "--yes"]), 2).contains("has a control state"));
}

#[test]
fn a_reinstalled_node_returns_and_its_disk_moves_to_another() {
    let (dirs, [a, b, c]) = replicated();
    let (name, dir) = (name_of(&c), dirs.iter().find(|dir| dir.data() == c.data()).unwrap());
    c.crash();
    write_block(&a, "db", 0xd1);
    wipe(dir);
    let c = join(dir, &a);
    wait_until_healthy(&c);
    assert_eq!(node_names(&c).len(), 3);

    let spare = member("d");
    let d = join(&spare, &b);
    let add = format!("device add {}", spare.path("disk").display());
    let copied =
        Command::new("cp").arg("--sparse=always").arg(dir.path("disk")).arg(spare.path("disk")).status();
    assert!(copied.unwrap().success());
    assert_fails(&d, &format!("{add} --force --yes"), 4, "has not lost it");
    c.stop();
    fs::rename(dir.path("disk"), spare.path("disk")).unwrap();
    run_eventually(&d, &add);
    assert!(d.client.group("db").unwrap().replica_nodes.contains(&"d".to_owned()));
    run_eventually(&d, &format!("node remove {name} --yes"));
    wait_until_healthy(&d);
    assert_replicas_are_valid(&d, "db");
    assert_holds(&d, "db", 0xd1);
}

#[test]
fn encrypted_data_needs_only_the_master_key_and_a_lost_key_can_be_abandoned() {
    let dir = member_with_key("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    add_chap_host(&node, &dir);
    run_eventually(&node, "volume create secret --size 16MiB --encrypt");
    node.target("secret", &["secret"]);
    write_block(&node, "secret", 0xe1);
    node.crash();
    wipe(&dir);
    list_disk(&dir);
    let node = dir.start_with(serve(&dir, &["--recover", "--yes"]));
    assert_holds(&node, "secret", 0xe1);
    assert!(admits_host(&node));
    node.stop();

    write_keys(&dir, &[2]);
    let node = dir.start_with(serve(&dir, &["--rebuild-quorum", "--yes"]));
    let abandon = format!("master-key abandon {} --yes", key_id(1));
    assert_fails(&node, &abandon, 4, "current key");
    run_eventually(&node, &format!("master-key rotate --to {} --force --yes", key_id(2)));
    assert_fails(&node, &abandon, 4, "cannot be read without it: secret");
    run(&node, "target detach secret secret --yes");
    run(&node, "volume delete secret --yes");
    run(&node, &abandon);
    node.wait_until("the key is retired", || node.client.master_key().unwrap().needed == [key_id(2)]);
    assert!(!admits_host(&node));
    run(&node, "volume create again --size 16MiB --encrypt");
}

#[test]
fn a_disk_of_another_cluster_is_passed_over() {
    let (own, foreign) = (member("a"), member("a"));
    for (dir, fill) in [(&own, 0xa1), (&foreign, 0xf1)] {
        let node = dir.start();
        add_device(&node, "a", dir);
        write_new_volume(&node, "db", fill);
        node.stop();
    }
    wipe(&own);
    list_disk(&own);
    let config = fs::read_to_string(own.config()).unwrap();
    fs::write(own.config(), format!("{config}[[device]]\npath = {:?}\n", foreign.path("disk"))).unwrap();
    let node = own.start_recovering(serve(&own, &["--recover", "--yes"]));
    let without_state = node.await_remedy(&codes::protection::RECOVERY_WITHOUT_STATE, 1);
    let passed_over = node.await_remedy(&codes::protection::RECOVERY_DISK_PASSED_OVER, 1);
    assert!(passed_over.finding.to_string().contains("several clusters"), "{}", passed_over.finding);
    assert_fails(&node, "cluster resume --yes", 4, "no copy");
    node.stop();

    fs::write(own.config(), config).unwrap();
    let node = own.start_with(serve(&own, &["--recover", "--yes"]));
    without_state.follow(&node, &[]);
    passed_over.follow(&node, &[]);
    assert_holds(&node, "db", 0xa1);
    assert_holds(&foreign.start(), "db", 0xf1);
}

#[test]
fn rival_recoveries_open_no_group_and_can_be_merged() {
    let (dirs, [a, b, c]) = replicated();
    write_block(&a, "db", 0xc1);
    [a, b, c].into_iter().for_each(Node::crash);
    let [first, rival] = [0, 1].map(|index| recover_alone(&dirs[index], &["--rebuild-quorum"]));
    rival.await_finding(&codes::data::GROUP_INCOMPLETE);
    let remedy = first.await_remedy(&codes::data::GROUP_INCOMPLETE, 1);
    // A former voter that starts as usual disturbs neither.
    let mut former = serve(&dirs[2], &[]).stderr(std::process::Stdio::null()).spawn().unwrap();
    rival.stop();
    let rival = dirs[1].start_with(serve(&dirs[1], &["--join", &join_token(&first)]));
    assert!(run(&rival, "status").contains("device_ahead"));
    assert_eq!(first.client.group("db").unwrap().health, Health::Unavailable);
    former.kill().and_then(|()| former.wait()).unwrap();

    let _third = join(&dirs[2], &first);
    remedy.follow(&first, &[]);
    assert_holds(&first, "db", 0xc1);
    rival.stop();
    let _rival = dirs[1].start_with(serve(&dirs[1], &["--drop-newer"]));
    wait_until_healthy(&first);
    assert_replicas_are_valid(&first, "db");
}

/// Returns the command that a container of the DaemonSet or the Swarm service runs, with its paths moved into `dir`.
fn container(dir: &NodeDir) -> Command {
    fs::create_dir_all(dir.data()).unwrap();
    fs::write(dir.path("mountinfo"), format!(" {} ", dir.data().display())).unwrap();
    let script = include_str!("../../../deploy/image/ashlar-node")
        .replace("/var/lib/ashlar", dir.data().to_str().unwrap())
        .replace("/etc/ashlar/ashlar.toml", dir.config().to_str().unwrap())
        .replace("/proc/self/mountinfo", dir.path("mountinfo").to_str().unwrap())
        .replace("exec ashlar", &format!("exec {}", binary::path()));
    let mut command = Command::new("sh");
    command
        .args(["-c", &script])
        .env("ASHLAR_NODE_NAME", "any")
        .env("ASHLAR_JOIN_FILE", dir.path("join.token"));
    command
}

#[test]
fn a_container_returns_unattended_with_its_disk() {
    let (first, second) = (member("a"), member("b"));
    let a = first.start();
    let token = run(&a, "cluster join-token --reusable");
    fs::write(second.path("join.token"), token).unwrap();
    let mut b = second.start_with(container(&second));
    add_device(&a, "b", &second);
    write_new_volume(&b, "db", 0xb1);
    for _ in 0..2 {
        b.crash();
        wipe(&second);
        b = second.start_with(container(&second));
        assert_holds(&b, "db", 0xb1);
    }
    assert_eq!(node_names(&a), ["a", "b"]);
}

#[test]
fn a_disk_of_a_diverging_history_is_reported_before_the_end() {
    let (dirs, nodes) = replicated();
    nodes.into_iter().for_each(Node::crash);
    for dir in &dirs[..2] {
        let node = recover_alone(dir, &["--rebuild-quorum"]);
        node.wait_until("its device has this history", || run(&node, "status").contains("group salvage"));
        node.stop();
    }
    let first = dirs[0].start_recovering(serve(&dirs[0], &["--rebuild-quorum", "--yes"]));
    let _others = [&dirs[1], &dirs[2]].map(|dir| join_recovery(dir, &first));
    first.wait_until("the disk is reported", || run(&first, "status").contains("diverges from this one"));
    assert_fails(&first, "volume create early --size 1MiB", 4, "being recovered");
}

#[test]
fn a_salvage_keeps_the_clones_of_older_snapshots_and_names_what_it_loses() {
    let (dirs, [a, b, c]) = replicated();
    let spare = member("d");
    let d = join(&spare, &a);
    add_device(&d, "d", &spare);
    write_block(&a, "db", 0xa1);
    run(&a, "snapshot create db@early");
    c.crash();
    write_block(&a, "db", 0xa2);
    for (snapshot, clone) in [("early", "old"), ("late", "new")] {
        if snapshot == "late" {
            run_eventually(&a, "snapshot create db@late");
        }
        run_eventually(&d, &format!("volume clone db@{snapshot} {clone} --replicas 1 --node d"));
        d.target(clone, &[clone]);
    }
    run_eventually(&a, "volume create db/second --size 16MiB");
    [a, b].into_iter().for_each(Node::crash);
    dirs[..2].iter().for_each(|dir| fs::remove_file(dir.path("disk")).unwrap());
    let _restarted = std::thread::scope(|scope| {
        dirs.each_ref().map(|dir| scope.spawn(|| dir.start())).map(|started| started.join().unwrap())
    });
    d.wait_until("it can be salvaged", || {
        d.cli(&["group", "salvage", "db", "--dry-run"]).1.contains("too: new, old")
    });
    // The command waits only 5 s for the group to open. A salvage that is committed cannot be repeated.
    d.wait_until("the salvage is committed", || {
        let (code, output) = d.cli(&["group", "salvage", "db", "--yes"]);
        code == 0 || output.contains("effect: partial")
    });
    d.wait_until("the group is open", || run(&d, "events").contains("db@late was deleted"));
    assert_holds(&d, "old", 0xa1);
    let events = run(&d, "events");
    assert!(events.contains("db@late was deleted") && events.contains("db/second"), "{events}");
    run_eventually(&d, "snapshot create db@again");
    assert!(!run(&d, "snapshot list db").lines().any(|line| line.contains("again") && line.contains("new")));
    run_eventually(&d, "target detach new new --yes");
    for _ in ["db/second", "new"] {
        d.await_remedy(&codes::data::VOLUME_LOST, 1).follow(&d, &[]);
    }
    d.wait_until("no volume is lost", || !d.findings().iter().any(|it| it.is(&codes::data::VOLUME_LOST)));
    assert_holds(&d, "old", 0xa1);
}
