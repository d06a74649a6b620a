//! The NVMe keys of hosts and the TLS policies of targets, from the command line to the wire.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use ashlar_api::{Backing, codes};
use ashlar_attach::KeyDirectory;
use ashlar_load::client::HostOptions;
use ashlar_nvmeof::view::DhchapKeys;

use crate::attach::{writes, writes_block};
use crate::harness::initiator::{Initiator, NOT_AUTHORIZED};
use crate::harness::node::{Host, Node, NodeDir, cli_ok, volume};

const IQN: &str = "iqn.2026-11.test:host";

fn start() -> (NodeDir, Node) {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("db", Backing::Memory, Some(1 << 20))).unwrap();
    node.target("db", &["db"]);
    (dir, node)
}

#[track_caller]
fn run(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn fails(node: &Node, line: &str, text: &str) -> String {
    let (code, output) = node.cli(&line.split(' ').collect::<Vec<_>>());
    assert!(code != 0 && output.contains(text), "{line}: {code}: {output}");
    output
}

/// Returns `options` with the keys in `directory`.
pub fn with_keys(options: HostOptions, directory: &Path) -> HostOptions {
    let keys = KeyDirectory { path: directory.into(), is_required: true }.read().unwrap();
    let controller = keys.controller.map(|key| key.0);
    let dhchap = keys.dhchap.map(|key| DhchapKeys { host: key.0, controller });
    HostOptions { dhchap, tls: keys.tls.map(|key| key.0), ..options }
}

/// Rotates the keys of the test host, and returns the options with which it connects to target `db`.
#[track_caller]
pub fn rotate(node: &Node, dir: &NodeDir, arguments: &str) -> HostOptions {
    let output =
        run(node, format!("host rotate host --key-dir {} {arguments}", dir.path("keys").display()).trim());
    assert!(!ashlar_state::contains_nvme_key(&output), "{output}");
    with_keys(node.host("db"), &dir.path("keys"))
}

/// Asks to finish the rotation, and returns the first result that is not due to a gateway's late report.
fn finish(node: &Node) -> (i32, String) {
    let mut result = (0, String::new());
    node.wait_until("the gateways report the keys in use", || {
        result = node.cli(&["host", "rotate", "host", "--finish"]);
        !result.1.contains("code: gateway_report_missing")
    });
    result
}

/// Asserts that the test host's rotation cannot be finished, because of `cause`.
#[track_caller]
pub fn assert_finish_is_refused(node: &Node, cause: &str) {
    let (code, output) = finish(node);
    assert!(code == 4 && output.contains(cause), "{code}: {output}");
}

/// Returns true if a new connection can write.
pub fn is_admitted(options: &HostOptions) -> bool {
    // The host answers no probes, so its older connections could no longer write the block that this one writes.
    Host::connect(options).is_ok_and(|mut host| writes_block(&mut host, 1, 1))
}

#[test]
fn a_rotation_keeps_connections_and_a_finish_waits_for_them() {
    let (dir, node) = start();
    let mut keyless = node.connect("db");
    fails(&node, "host rotate host --dhchap", "will lose its NVMe connections");
    let old = rotate(&node, &dir, "--bidirectional --dhchap-hash sha512 --yes");
    assert!(!writes(&mut keyless, 1) && !is_admitted(&node.host("db")));
    assert_eq!(dir.path("keys/dhchap.key").metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let new = rotate(&node, &dir, "");
    let mut host = Host::connect(&old).unwrap();
    assert!(is_admitted(&new));
    assert_finish_is_refused(&node, "still in use on 1 of");
    fails(&node, &format!("host rotate host --key-dir {}", dir.path("keys").display()), "not finished");
    assert_eq!(with_keys(node.host("db"), &dir.path("keys")).dhchap, new.dhchap);
    host.controller.reauthenticate(new.dhchap.as_ref().unwrap(), &mut [&mut host.queue]).unwrap();
    node.await_remedy(&codes::security::HOST_ROTATION_UNFINISHED, 1).follow(&node, &[]);
    assert!(writes(&mut host, 2) && !is_admitted(&old));
    assert!(run(&node, "host show host").contains("bidirectional, sha512, ffdhe2048"));

    run(&node, "host rotate host --no-dhchap --yes");
    assert!(writes(&mut host, 3) && is_admitted(&node.host("db")));
}

#[test]
fn a_target_that_requires_tls_is_closed_to_iscsi() {
    let (dir, node) = start();
    let login = || Initiator::login(&node.iscsi, IQN, Some("iqn.2026-11.io.ashlar:db"));
    run(&node, &format!("host set host --iqn {IQN}"));
    let options = rotate(&node, &dir, "--tls");
    let (mut host, _session) = (Host::connect(&options).unwrap(), login().unwrap());
    assert!(!is_admitted(&node.host("db")));
    node.await_finding(&codes::security::HOST_WITHOUT_CHAP);

    fails(&node, "target tls db required", "will be disconnected");
    run(&node, "target tls db required --yes");
    run(&node, "target allow db --any-host");
    node.wait_until("the session ends", || node.client.target("db").unwrap().sessions.is_empty());
    assert_eq!(login().err(), Some(NOT_AUTHORIZED));
    assert!(!is_admitted(&HostOptions { hostnqn: "nqn.2026-11.test:other".into(), ..node.host("db") }));
    assert!(writes(&mut host, 1) && node.client.host("host").unwrap().findings.is_empty());
    let help = run(&node, "target connect-help db");
    assert!(help.contains(" --tls\n") && !help.contains("iscsiadm"), "{help}");

    run(&node, "target tls db off --yes");
    assert!(!is_admitted(&options) && is_admitted(&node.host("db")));
    node.await_finding(&codes::security::HOST_WITHOUT_DHCHAP);
}

#[test]
fn keys_are_shown_once_and_never_quoted() {
    let (dir, node) = start();
    let added = run(&node, "host add a --nqn nqn.2026-11.test:a --dhchap --output json");
    let added: serde_json::Value = serde_json::from_str(&added).unwrap();
    let (key, file) = (added["dhchap_key"].as_str().unwrap(), dir.path("key").display().to_string());
    std::fs::write(&file, key).unwrap();
    for output in [
        run(&node, "host list --output json"),
        fails(&node, &format!("host rotate a --tls-key-file {file}"), "NVMeTLSkey-1"),
        fails(&node, &format!("host rotate a --dhchap-key-file {key}"), "in place of a file name"),
        fails(&node, &format!("host add b --iqn {IQN} --dhchap-key-file {file}"), "has no NQN"),
        node.log(),
    ] {
        assert!(!output.contains(&key[10..30]), "{output}");
    }
    assert!(node.client.host("b").is_err(), "a host remains without its key");
}

#[test]
fn a_gateway_without_the_master_key_refuses_the_host() {
    let (dir, node) = start();
    rotate(&node, &dir, "--bidirectional --tls");
    let master = dir.path("master.key");
    run(&node, &format!("master-key generate {}", master.display()));
    let keyless = std::fs::read_to_string(dir.config()).unwrap();
    let restart = |node: Node, config: &str| {
        node.stop();
        std::fs::write(dir.config(), config).unwrap();
        dir.start()
    };
    let node = restart(node, &format!("{keyless}\n[security]\nmaster_key_file = {master:?}\n"));
    let old = with_keys(node.host("db"), &dir.path("keys"));
    node.wait_until("no plain key is stored", || {
        let stored = std::fs::read(dir.data().join("control.redb")).unwrap();
        !ashlar_state::contains_nvme_key(&String::from_utf8_lossy(&stored))
    });
    assert!(is_admitted(&rotate(&node, &dir, "")) && is_admitted(&old));

    let node = restart(node, &keyless);
    assert!(!is_admitted(&node.host("db")) && !is_admitted(&with_keys(node.host("db"), &dir.path("keys"))));
}
