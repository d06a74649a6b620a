//! Master keys: their introduction and rotation, missing and wrong keys, and what remains in the control state's file.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use ashlar_api::codes;
use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_state::{KeyId, KeyRing, MasterKey, Name, State};

use super::failover::run_eventually;
use super::*;
use crate::harness::binary;
use crate::harness::initiator::Initiator;

const CHAP: (&str, &str) = ("iqn.2026-11.com.example:h", "a-chap-secret-1");
const TARGET: &str = "iqn.2026-11.io.ashlar:guarded";

pub(super) fn key_id(number: u8) -> String {
    KeyId::of(&MasterKey::new([number; 32])).to_string()
}

pub(super) fn write_keys(dir: &NodeDir, numbers: &[u8]) {
    let text: String = numbers.iter().map(|number| hex::encode([*number; 32]) + "\n").collect();
    fs::write(dir.path("draft"), text).unwrap();
    fs::set_permissions(dir.path("draft"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(dir.path("draft"), dir.path("keys")).unwrap();
}

pub(super) fn set_source(dir: &NodeDir, line: &str) {
    write_keys(dir, &[1]);
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[security]\n{line}\n")).unwrap();
}

pub(super) fn member_with_key(name: &str) -> NodeDir {
    let dir = member(name);
    set_source(&dir, &format!("master_key_file = {:?}", dir.path("keys")));
    dir
}

fn is_stored(dir: &NodeDir, text: &str) -> bool {
    String::from_utf8_lossy(&fs::read(dir.data().join(FILE_NAME)).unwrap()).contains(text)
}

pub(super) fn stored_state(dir: &NodeDir) -> State {
    read_state(&dir.data().join(FILE_NAME)).unwrap()
}

pub(super) fn add_chap_host(node: &Node, dir: &NodeDir) {
    fs::write(dir.path("chap"), CHAP.1).unwrap();
    run_eventually(
        node,
        &format!("host add h --iqn {} --chap-secret-file {}", CHAP.0, dir.path("chap").display()),
    );
    run(node, "target create guarded");
    run(node, "target allow guarded h");
}

pub(super) fn admits_host(node: &Node) -> bool {
    assert!(Initiator::login(&node.iscsi, CHAP.0, Some(TARGET)).is_err(), "a login without the secret");
    Initiator::login_chap(&node.iscsi, CHAP, TARGET, None).is_ok()
}

fn export_encrypted(node: &Node) {
    run_eventually(node, "volume create db --size 16MiB --encrypt");
    run(node, "target create db --any-host");
    run(node, "target attach db db");
}

/// Waits until the finding about a missing key explains the problem with `text`.
fn wait_for_cause(node: &Node, text: &str) {
    // architecture: allows wording, because the wait is the assertion
    node.wait_until(text, || {
        node.await_finding(&codes::security::MASTER_KEY_MISSING).detail.is_some_and(|it| it.contains(text))
    });
}

fn wait_until_wrapped(node: &Node, key: u8) {
    node.wait_until("the key wraps all secrets", || {
        node.client.master_key().is_ok_and(|view| !view.rotating && view.needed == [key_id(key)])
    });
}

#[test]
fn a_first_master_key_erases_the_plain_secrets() {
    let dir = member("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    add_chap_host(&node, &dir);
    assert_fails(&node, "volume create db --size 16MiB --encrypt", 4, "needs a master key");
    node.stop();
    let ca_key =
        hex::encode(stored_state(&dir).membership().cluster().unwrap().ca_key.plain().unwrap().expose());
    assert!(is_stored(&dir, CHAP.1) && is_stored(&dir, &ca_key));

    let node = dir.start();
    set_source(&dir, &format!("master_key_command = [\"/bin/cat\", {:?}]", dir.path("keys")));
    node.signal("HUP");
    wait_until_wrapped(&node, 1);
    node.wait_until("the secrets are erased", || !is_stored(&dir, CHAP.1) && !is_stored(&dir, &ca_key));
    assert!(admits_host(&node));

    assert_fails(&node, "master-key rotate", 4, "no node has reported a new key");
    let added = run(&node, &format!("master-key generate {}", dir.path("keys").display()));
    node.signal("HUP");
    run_eventually(&node, "master-key rotate");
    assert!(added.contains(&node.client.master_key().unwrap().current.unwrap()));
    node.crash();
    let node = dir.start();
    node.wait_until("the first key is unused", || node.client.master_key().unwrap().unused == [key_id(1)]);
    assert!(admits_host(&node));
}

#[test]
fn a_node_without_its_key_loses_nothing_and_recovers_online() {
    let dir = member_with_key("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    add_chap_host(&node, &dir);
    write_new_volume(&node, "plain", 1);
    export_encrypted(&node);
    write_block(&node, "db", 2);
    write_keys(&dir, &[9]);
    let remedy = node.await_remedy(&codes::security::MASTER_KEY_SOURCE_FAULTY, 1);
    assert!(admits_host(&node));
    write_keys(&dir, &[1]);
    remedy.follow(&node, &[]);
    node.crash();
    write_keys(&dir, &[9]);

    let (state, ring) = (stored_state(&dir), KeyRing::default());
    assert_eq!(state.master_keys().purges(), 0, "the file has its whole history");
    ring.set(Ok(vec![MasterKey::new([1; 32])]));
    let data_key = state.catalog().groups()[&Name::parse("db").unwrap()].data_key.clone().unwrap();
    let ca_key = ring.reveal(&state.membership().cluster().unwrap().ca_key).unwrap();
    for key in [ring.reveal(&data_key).unwrap().expose(), ca_key.expose(), &[1; 32]] {
        assert!(!is_stored(&dir, &hex::encode(key)));
    }
    let wrapped = serde_json::to_string(&data_key).unwrap();
    assert!(is_stored(&dir, &wrapped) && !is_stored(&dir, CHAP.1));

    let node = dir.start();
    wait_for_cause(&node, &format!("lacks master key {}: its source has only other keys", key_id(1)));
    assert!(node.metrics().contains("ashlar_master_key_missing{member=\"a\"} 1"));
    assert_ne!(node.client.status().unwrap().health, Health::Ok);
    assert!(!admits_host(&node));
    assert_holds(&node, "plain", 1);
    assert_fails(&node, "master-key rotate", 4, "both that key and the current one");
    fs::set_permissions(dir.path("keys"), fs::Permissions::from_mode(0o644)).unwrap();
    wait_for_cause(&node, "other users have access");
    fs::remove_file(dir.path("keys")).unwrap();
    node.crash();

    let node = dir.start();
    wait_for_cause(&node, "No such file");
    let remedy = node.await_remedy(&codes::security::MASTER_KEY_MISSING, 1);
    assert_eq!(remedy.finding.severity, ashlar_api::Severity::Unavailable);
    write_keys(&dir, &[1]);
    remedy.follow(&node, &[]);
    node.wait_until("the node has recovered", || {
        admits_host(&node) && node.client.status().unwrap().health == Health::Ok
    });
    assert_holds(&node, "db", 2);
    run(&node, "target detach db db --yes");
    run(&node, "volume delete db --yes");
    node.wait_until("the data key is erased", || !is_stored(&dir, &wrapped));
}

#[test]
fn wrapping_waits_for_all_gateways_and_rewrapping_for_the_previous_key() {
    let dirs = ["a", "b"].map(member);
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    add_chap_host(&a, &dirs[0]);
    let give_key = |node: &Node, dir: &NodeDir| {
        set_source(dir, &format!("master_key_file = {:?}", dir.path("keys")));
        node.signal("HUP");
    };
    give_key(&a, &dirs[0]);
    let remedy = a.await_remedy(&codes::security::MASTER_KEY_NOT_SHARED, 1);
    give_key(&b, &dirs[1]);
    remedy.follow(&a, &[]);
    wait_until_wrapped(&a, 1);

    a.wait_until("node a has stored a certificate", || dirs[0].data().join("api.pem").exists());
    [a, b].into_iter().for_each(Node::crash);
    write_keys(&dirs[0], &[2]);
    let a = dirs[0].start();
    a.await_finding(&codes::security::MASTER_KEY_MISSING);
    let rotate = format!("master-key rotate --to {} --force", key_id(2));
    assert_fails(&a, &rotate, 2, "hosts with secrets: b. The rotation loses no data.");
    run_eventually(&a, &format!("{rotate} --yes"));
    let remedy = a.await_remedy(&codes::security::MASTER_KEY_REWRAPPING, 1);
    assert_fails(&a, &format!("master-key abandon {}", key_id(1)), 2, "set again: the cluster's CA, host h.");
    write_keys(&dirs[0], &[1, 2]);
    remedy.follow(&a, &[]);
    a.wait_until("the host is admitted", || admits_host(&a));
}

#[test]
fn a_cluster_with_a_storage_only_node_rotates_its_key() {
    let dirs = [member_with_key("a"), member_with_key("b"), member("c")];
    configure(&dirs[2], "c", "roles = [\"storage\", \"control\"]");
    let a = dirs[0].start();
    let (b, c) = (join(&dirs[1], &a), join(&dirs[2], &a));
    wait_until_healthy(&c);
    ["a", "b", "c"].into_iter().zip(&dirs).for_each(|(name, dir)| add_device(&c, name, dir));
    add_chap_host(&c, &dirs[2]);
    export_encrypted(&c);
    write_block(&a, "db", 1);
    wait_until_healthy(&c);
    assert!(!is_stored(&dirs[2], CHAP.1));

    write_keys(&dirs[0], &[1, 2]);
    c.wait_until("the key is reported", || c.client.master_key().is_ok_and(|it| it.unused == [key_id(2)]));
    assert_fails(&c, "master-key rotate", 4, "do not have that key: b");
    let wrapped = format!("\"master_key\":\"{}\"", key_id(1));
    assert!(is_stored(&dirs[2], &wrapped));
    write_keys(&dirs[1], &[1, 2]);
    run_eventually(&c, &format!("master-key rotate --to {}", key_id(2)));
    a.crash();
    wait_until_wrapped(&c, 2);
    write_block(&b, "db", 2);

    write_keys(&dirs[0], &[2]);
    let a = dirs[0].start();
    a.wait_until("nothing is wrapped by the first key", || dirs.iter().all(|dir| !is_stored(dir, &wrapped)));
    wait_until_healthy(&a);
    b.crash();
    assert_holds(&a, "db", 2);
    a.wait_until("node a serves the group and the host", || {
        c.client.group("db").is_ok_and(|group| group.owner == "a") && admits_host(&a)
    });
}

#[test]
fn the_offline_check_of_an_encrypted_group_needs_the_master_key() {
    let dir = member_with_key("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    export_encrypted(&node);
    write_block(&node, "db", 2);
    node.crash();
    for (key, code, text) in [(9, 1, "encrypted, not checked"), (1, 0, "0 snapshots, 1 block,")] {
        write_keys(&dir, &[key]);
        let mut command = Command::new(binary::path());
        command.args(["debug", "check", "--data"]).arg(dir.data());
        let output = command.arg("--master-key-file").arg(dir.path("keys")).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(code) && report.contains(text), "{output:?}");
        assert!(!report.contains("corrupt:"), "{report}");
    }
}
