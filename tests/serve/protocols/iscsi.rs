//! iSCSI from the initiator's side: served volumes, access control, and the handling of secrets.

use ashlar_api::{
    ApiErrorKind, AttachVolumeRequest, ChapMode, ChapRequest, CreateHostRequest, CreateTargetRequest,
    UpdateTargetRequest, UpdateVolumeRequest,
};
use ashlar_load::client::{Data, HostOptions, io};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::{admin, io as opcode};
use ashlar_state::ChapSecret;

use crate::harness::initiator::*;
use crate::harness::node::{Host, Node, NodeDir, cli_ok};

const WIN1: &str = "iqn.1991-05.com.microsoft:win1";
/// LID of the Asymmetric Namespace Access log page.
const ANA_LOG: u8 = 0x0C;
const UNKNOWN_INITIATOR: &str = "iqn.2014-08.org.example:stranger";

pub fn iqn(target: &str) -> String {
    format!("iqn.2026-11.io.ashlar:{target}")
}

fn secret(text: &str) -> Option<ChapSecret> {
    Some(ChapSecret::parse(text).unwrap())
}

/// Starts a node with target "vm", whose LUN 1 is a 1 MiB image. The test NVMe host and `WIN1` have access.
fn serve(dir: &NodeDir, chap: Option<ChapSecret>) -> Node {
    let node = dir.start();
    node.image("db", &dir.image("db.raw", 1 << 20));
    node.target("vm", &["db"]);
    let request = CreateHostRequest {
        name: "win1".into(),
        iqn: Some(WIN1.into()),
        chap_secret: chap,
        ..CreateHostRequest::default()
    };
    node.client.create_host(&request).unwrap();
    node.client.allow_host("vm", "win1").unwrap();
    node
}

fn login(node: &Node, initiator: &str, target: &str) -> Result<Initiator, LoginStatus> {
    Initiator::login(&node.iscsi, initiator, Some(&iqn(target)))
}

#[test]
fn both_protocols_serve_the_same_blocks() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    let mut host = node.connect("vm");
    assert_eq!(initiator.write(1, 5, &[0xA5; 512]).status, GOOD);
    assert_eq!(host.read(1, 5, 512), [0xA5; 512]);
    assert_eq!(host.write(1, 6, &[0x3C; 512]), Status::SUCCESS);
    assert_eq!(initiator.read(1, 6), [0x3C; 512]);
    // The volume's counters sum the I/O of both protocols.
    let io = node.client.volume("db").unwrap().io.unwrap();
    assert_eq!((io.reads, io.writes, io.read_bytes, io.written_bytes), (2, 2, 1024, 1024));
    let metrics = node.metrics();
    for line in
        ["ashlar_iscsi_reads_total 1", "ashlar_iscsi_written_bytes_total 512", "ashlar_nvme_reads_total 1"]
    {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
}

#[test]
fn active_sessions_are_listed() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let initiator = login(&node, WIN1, "vm").unwrap();
    let target = node.client.target("vm").unwrap();
    assert_eq!(target.iscsi_addresses[0].to_string(), node.iscsi);
    let [session] = &target.sessions[..] else { panic!("{:?}", target.sessions) };
    assert_eq!((session.initiator.as_str(), session.host.as_deref()), (WIN1, Some("win1")));
    assert_eq!((session.isid.as_str(), session.portal), ("800000010001", 1));
    let host = node.client.host("win1").unwrap();
    assert_eq!((host.sessions, host.chap), (1, ChapMode::None));
    let counts = node.client.status().unwrap().counts;
    assert_eq!((counts.sessions, counts.connections), (1, 1));
    drop(initiator);
    node.wait_until("the session is closed", || node.client.target("vm").unwrap().sessions.is_empty());
}

#[test]
fn only_allowed_hosts_can_log_in() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    assert_eq!(login(&node, UNKNOWN_INITIATOR, "vm").err(), Some(NOT_AUTHORIZED));
    assert_eq!(login(&node, WIN1, "none").err(), Some(TARGET_NOT_FOUND));
    // Names are case-insensitive.
    login(&node, &WIN1.to_uppercase().replace("IQN.", "iqn."), "vm").unwrap();
    let seen = |who: &str| Initiator::login(&node.iscsi, who, None).unwrap().send_targets();
    let records = [format!("TargetName={}", iqn("vm")), format!("TargetAddress={},1", node.iscsi)];
    assert_eq!(seen(WIN1), records);
    assert_eq!(seen(UNKNOWN_INITIATOR), Vec::<String>::new());

    node.client.set_any_host("vm", true).unwrap();
    login(&node, UNKNOWN_INITIATOR, "vm").unwrap();
    node.client.set_any_host("vm", false).unwrap();
    assert_eq!(login(&node, UNKNOWN_INITIATOR, "vm").err(), Some(NOT_AUTHORIZED));
}

#[test]
fn one_way_and_mutual_chap_are_enforced() {
    let dir = NodeDir::new();
    let node = serve(&dir, secret("first-secret-1"));
    let chap =
        |secret, mutual| Initiator::login_chap(&node.iscsi, (WIN1, secret), &iqn("vm"), mutual).map(drop);
    assert_eq!(login(&node, WIN1, "vm").err(), Some(AUTHENTICATION_FAILED));
    assert_eq!(chap("first-secret-1", None), Ok(()));
    assert_eq!(chap("wrong-secret-1", None), Err(AUTHENTICATION_FAILED));
    // Only one-way CHAP is configured, so the target has no secret to authenticate with.
    assert_eq!(chap("first-secret-1", Some("second-secret-2")), Err(AUTHENTICATION_FAILED));

    let mutual = ChapRequest { mutual_chap_secret: secret("second-secret-2"), ..ChapRequest::default() };
    node.client.set_chap("win1", &mutual).unwrap();
    assert_eq!(chap("first-secret-1", Some("second-secret-2")), Ok(()));
    let rotated = ChapRequest { chap_secret: secret("third-secret-3"), ..ChapRequest::default() };
    node.client.set_chap("win1", &rotated).unwrap();
    assert_eq!(chap("first-secret-1", None), Err(AUTHENTICATION_FAILED));
    assert_eq!(chap("third-secret-3", Some("second-secret-2")), Ok(()));
    node.client.clear_chap("win1").unwrap();
    login(&node, WIN1, "vm").unwrap();
}

#[test]
fn hosts_share_a_chap_user_name_and_each_proves_its_own_secret() {
    const WIN2: &str = "iqn.1991-05.com.microsoft:win2";
    const SECRETS: [&str; 2] = ["first-secret-1", "second-secret-2"];
    let dir = NodeDir::new();
    let node = serve(&dir, secret(SECRETS[0]));
    let file = dir.path("secret");
    std::fs::write(&file, SECRETS[1]).unwrap();
    let file = file.to_str().unwrap();
    assert!(cli_ok(&node, &["host", "set", "win1", "--chap-user", "k8s"]).contains("k8s"));
    cli_ok(&node, &["host", "add", "win2", "--iqn", WIN2, "--chap-user", "k8s", "--chap-secret-file", file]);
    cli_ok(&node, &["target", "allow", "vm", "win2"]);
    assert!(cli_ok(&node, &["target", "connect-help", "vm"]).contains("auth.username -v k8s\n"));
    // An invalid name, and a name for a host without a secret.
    assert_eq!(node.cli(&["host", "set", "win1", "--chap-user", "a b"]).0, 2);
    assert_eq!(node.cli(&["host", "set", "host", "--chap-user", "k8s"]).0, 2);
    node.stop();

    let node = dir.start();
    let login = |initiator, user, secret| {
        Initiator::login_chap_as(&node.iscsi, initiator, (user, secret), &iqn("vm"), None).map(drop)
    };
    assert_eq!(login(WIN1, "k8s", SECRETS[0]), Ok(()));
    assert_eq!(login(WIN2, "k8s", SECRETS[1]), Ok(()));
    assert_eq!(login(WIN1, "k8s", SECRETS[1]), Err(AUTHENTICATION_FAILED));
    assert_eq!(login(WIN1, WIN1, SECRETS[0]), Err(AUTHENTICATION_FAILED));
    assert_eq!(login(UNKNOWN_INITIATOR, "k8s", SECRETS[0]), Err(NOT_AUTHORIZED));
    assert!(cli_ok(&node, &["host", "rotate", "win2"]).contains("CHAP user           k8s\n"));
}

/// Secrets survive a restart in a file that only its owner can read, and appear in no output.
#[test]
fn secrets_persist_and_never_appear_in_output() {
    use std::os::unix::fs::PermissionsExt;
    let dir = NodeDir::new();
    let text = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), text + "[log]\nlevel = \"trace\"\n").unwrap();
    let node = serve(&dir, None);
    let both = ChapRequest {
        chap_secret: secret("first-secret-1"),
        mutual_chap_secret: secret("second-secret-2"),
        chap_user: None,
    };
    node.client.set_chap("win1", &both).unwrap();
    let (code, output) = node.cli(&["host", "rotate", "win1", "--mutual-secret-file", "/dev/null"]);
    assert_eq!(code, 2, "{output}");
    node.stop();
    let mode = std::fs::metadata(dir.data().join("control.redb")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let node = dir.start();
    let login = |secret| {
        Initiator::login_chap(&node.iscsi, (WIN1, secret), &iqn("vm"), Some("second-secret-2")).map(drop)
    };
    assert_eq!(login("first-secret-1"), Ok(()));
    assert_eq!(login("wrong-secret-1"), Err(AUTHENTICATION_FAILED));
    let mut seen = node.metrics();
    for command in [
        &["host", "show", "win1"][..],
        &["host", "list", "--output", "json"],
        &["target", "show", "vm"],
        &["target", "connect-help", "vm"],
        &["status", "--output", "json"],
    ] {
        let (code, output) = node.cli(command);
        assert_eq!(code, 0, "{output}");
        seen.push_str(&output);
    }
    seen.push_str(&std::fs::read_to_string(dir.path("log")).unwrap());
    assert!(seen.contains("set the CHAP secrets of host win1") && seen.contains("HOST-SECRET"), "{seen}");
    for word in ["first-secret-1", "second-secret-2", "wrong-secret-1"] {
        assert!(!seen.contains(word), "{word} in {seen}");
    }
}

/// For both protocols, the log names each rejected host and the reason, whatever name the host sends.
#[test]
fn rejected_hosts_are_logged_with_the_reason() {
    let dir = NodeDir::new();
    let node = serve(&dir, secret("first-secret-1"));
    login(&node, UNKNOWN_INITIATOR, "vm").err().unwrap();
    login(&node, WIN1, "none").err().unwrap();
    Initiator::login_chap(&node.iscsi, (WIN1, "wrong-secret-1"), &iqn("vm"), None).err().unwrap();
    login(&node, "iqn.a\nforged \"line\"", "vm").err().unwrap();
    let options = HostOptions { hostnqn: "nqn.2014-08.org.example:stranger".into(), ..node.host("vm") };
    Host::connect(&options).err().unwrap();
    // A recent message is not logged again.
    login(&node, UNKNOWN_INITIATOR, "vm").err().unwrap();

    let log = node.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("host connection rejected: ")).collect();
    let expected: [&[&str]; 5] = [
        &[
            "not allowed to access",
            UNKNOWN_INITIATOR,
            &iqn("vm"),
            "protocol=iSCSI peer=127.0.0.1:",
            &node.iscsi,
        ],
        &["no such target", WIN1, &iqn("none")],
        &["wrong secret", WIN1, &iqn("vm")],
        &["violated the login protocol", r#"host="iqn.a\nforged \"line\"""#],
        &[
            "is not allowed to access this target",
            &options.hostnqn,
            &options.subnqn,
            "protocol=NVMe/TCP",
            &node.nvme,
        ],
    ];
    assert_eq!(lines.len(), expected.len(), "{log}");
    for (line, parts) in lines.iter().zip(expected) {
        for part in parts {
            assert!(line.contains(part), "no {part} in {line}");
        }
    }
}

#[test]
fn a_node_stops_with_initiators_logged_in() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    assert_eq!(initiator.write(1, 0, &[7; 512]).status, GOOD);
    node.stop();
    let node = dir.start();
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    assert_eq!(initiator.read(1, 0), [7; 512]);
}

#[test]
fn denied_host_is_disconnected() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let _initiator = login(&node, WIN1, "vm").unwrap();
    let error = node.client.delete_host("win1").unwrap_err();
    assert_eq!(error.detail.kind, ApiErrorKind::InUse);
    node.client.deny_host("vm", "win1").unwrap();
    node.wait_until("the session is closed", || node.client.target("vm").unwrap().sessions.is_empty());
    assert_eq!(login(&node, WIN1, "vm").err(), Some(NOT_AUTHORIZED));
}

#[test]
fn hosts_follow_a_target_to_its_new_address() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let _initiator = login(&node, WIN1, "vm").unwrap();
    let here: std::net::SocketAddr = node.iscsi.parse().unwrap();
    let listen = |listen: Vec<std::net::SocketAddr>| {
        let request = UpdateTargetRequest { any_host: None, listen: Some(listen) };
        node.client.update_target("vm", &request).unwrap()
    };
    // The node has only one portal. If no other portal serves the target, the host cannot be redirected.
    listen(vec!["127.0.0.3:1".parse().unwrap()]);
    node.wait_until("the session is closed", || node.client.target("vm").unwrap().sessions.is_empty());
    assert_eq!(login(&node, WIN1, "vm").err(), Some(TARGET_NOT_FOUND));
    listen(vec![here]);
    login(&node, WIN1, "vm").unwrap();
}

/// Sends PERSISTENT RESERVE OUT with the given service action and type.
fn reserve_out(initiator: &mut Initiator, action: u8, kind: u8, key: u64, action_key: u64) {
    let cdb = [0x5F, action, kind, 0, 0, 0, 0, 0, 24, 0];
    let list = [key.to_be_bytes(), action_key.to_be_bytes(), [0; 8]].concat();
    let ended = initiator.command(1, &cdb, &list, 0);
    assert_eq!(ended.status, GOOD, "action {action}: {ended:?}");
}

/// Reservations identify a host by the target port that it connects to. A port's identity must not depend on
/// the node's other listen addresses.
#[test]
fn reservation_holder_can_write_after_listen_addresses_are_added() {
    const WRITE_EXCLUSIVE: u8 = 1;
    let dir = NodeDir::new();
    let listen = |addresses: &[&str]| {
        let text = std::fs::read_to_string(dir.config()).unwrap();
        let (before, rest) = text.split_once("[iscsi]\nlisten = ").unwrap();
        let (_, after) = rest.split_once('\n').unwrap();
        std::fs::write(dir.config(), format!("{before}[iscsi]\nlisten = {addresses:?}\n{after}")).unwrap();
    };
    let login_at = |node: &Node, ip: &str| {
        let listen = node.client.status().unwrap().node.iscsi_listen;
        let portal = listen.iter().find(|address| address.ip().to_string() == ip).unwrap();
        let mut initiator = Initiator::login(&portal.to_string(), WIN1, Some(&iqn("vm"))).unwrap();
        initiator.clear_attention(1);
        initiator
    };
    listen(&["127.0.0.1:0", "127.0.0.2:0"]);
    let node = serve(&dir, None);
    let mut holder = login_at(&node, "127.0.0.2");
    // REGISTER with APTPL, so that the registration persists.
    let list = [&[0; 8][..], &0x11_u64.to_be_bytes(), &[0, 0, 0, 0, 1, 0, 0, 0]].concat();
    assert_eq!(holder.command(1, &[0x5F, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list, 0).status, GOOD);
    reserve_out(&mut holder, 1, WRITE_EXCLUSIVE, 0x11, 0);
    node.stop();

    listen(&["127.0.0.5:0", "127.0.0.4:0", "127.0.0.3:0", "127.0.0.2:0", "127.0.0.1:0"]);
    let node = dir.start();
    assert_eq!(login_at(&node, "127.0.0.2").write(1, 0, &[1; 512]).status, GOOD);
    assert_eq!(login_at(&node, "127.0.0.1").write(1, 0, &[2; 512]).status, RESERVATION_CONFLICT);
}

/// Sends an NVMe reservation command with two keys.
pub fn reserve(host: &mut Host, opcode: u8, cdw10: u32, keys: [u64; 2]) {
    let mut sqe = io::flush(1);
    (sqe.opcode, sqe.cdw10) = (opcode, cdw10.into());
    let keys = keys.map(u64::to_le_bytes).concat();
    assert_eq!(host.call(sqe, Data::ToController(16), &keys).0, Status::SUCCESS);
}

/// A reservation applies to both protocols, and a holder preempted through the other protocol is notified.
#[test]
fn reservations_hold_across_protocols() {
    const WRITE_EXCLUSIVE: u8 = 1;
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    let mut host = node.connect("vm");
    reserve_out(&mut initiator, 0, 0, 0, 0x11);
    reserve_out(&mut initiator, 1, WRITE_EXCLUSIVE, 0x11, 0);
    assert_eq!(initiator.write(1, 0, &[1; 512]).status, GOOD);
    assert_eq!(host.write(1, 0, &[2; 512]), Status::RESERVATION_CONFLICT);
    assert_eq!(host.read(1, 0, 512), [1; 512]);

    reserve(&mut host, opcode::RESERVATION_REGISTER, 0, [0, 0x22]);
    let preempt = 1 | u32::from(WRITE_EXCLUSIVE) << 8;
    reserve(&mut host, opcode::RESERVATION_ACQUIRE, preempt, [0x22, 0x11]);
    assert_eq!(host.write(1, 0, &[2; 512]), Status::SUCCESS);
    let reported = initiator.command(1, &[0; 6], &[], 0);
    assert_eq!(
        (reported.status, reported.sense.map(|(key, _)| key)),
        (CHECK_CONDITION, Some(6)),
        "{reported:?}"
    );
    assert!(matches!(reported.sense, Some((6, 0x2A03 | 0x2A05))), "{reported:?}");
    initiator.clear_attention(1);
    assert_eq!(initiator.write(1, 0, &[3; 512]).status, RESERVATION_CONFLICT);
    assert_eq!(initiator.read(1, 0), [2; 512]);
}

/// Waits for an asynchronous event. Returns its type and the associated log page.
fn event(host: &mut Host) -> (u32, u32) {
    let mut request = io::flush(0);
    request.opcode = admin::ASYNC_EVENT;
    let reported = host.controller.admin(request, Data::None, &[]).unwrap().completion;
    assert_eq!(reported.status, Status::SUCCESS);
    (reported.dw0 & 7, reported.dw0 >> 16 & 0xFF)
}

/// NVMe hosts are notified of iSCSI initiators' actions, and both are notified of changes to the volume.
#[test]
fn events_reach_hosts_of_both_protocols() {
    const WRITE_EXCLUSIVE: u8 = 1;
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    let mut host = node.connect("vm");
    reserve(&mut host, opcode::RESERVATION_REGISTER, 0, [0, 0x22]);
    reserve(&mut host, opcode::RESERVATION_ACQUIRE, u32::from(WRITE_EXCLUSIVE) << 8, [0x22, 0]);
    reserve_out(&mut initiator, 0, 0, 0, 0x11);
    reserve_out(&mut initiator, 4, WRITE_EXCLUSIVE, 0x11, 0x22);
    assert_eq!(event(&mut host), (6, 0x80), "its reservation was preempted");

    let mut notices = io::flush(0);
    (notices.opcode, notices.cdw10, notices.cdw11) = (admin::SET_FEATURES, 0x0B.into(), 0x100.into());
    host.controller.admin(notices, Data::None, &[]).unwrap();
    let larger = UpdateVolumeRequest { size_bytes: Some(2 << 20), ..UpdateVolumeRequest::default() };
    node.client.update_volume("db", &larger).unwrap();
    assert_eq!(event(&mut host), (2, 0x04), "a namespace has changed");
    let reported = initiator.command(1, &[0; 6], &[], 0);
    assert_eq!(reported.sense, Some((6, 0x2A09)), "{reported:?}");
}

/// A path state set by an iSCSI initiator also applies to NVMe hosts, which are notified.
#[test]
fn set_target_port_groups_notifies_nvme_hosts() {
    const NON_OPTIMIZED: u8 = 1;
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let mut initiator = login(&node, WIN1, "vm").unwrap();
    initiator.clear_attention(1);
    let mut host = node.connect("vm");
    // Enable ANA change notices.
    let mut notices = io::flush(0);
    (notices.opcode, notices.cdw10, notices.cdw11) = (admin::SET_FEATURES, 0x0B.into(), 0x800.into());
    host.controller.admin(notices, Data::None, &[]).unwrap();
    // The state of the first ANA group, whose descriptor follows a 16-byte header.
    let state = |host: &mut Host| host.controller.log_page(ANA_LOG, 0, 64).unwrap()[16 + 16] & 15;
    assert_eq!(state(&mut host), 1, "optimized");

    let groups = initiator.command(1, &[0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0], &[], 255).data;
    let list = [0, 0, 0, 0, NON_OPTIMIZED, 0, groups[6], groups[7]];
    let ended = initiator.command(1, &[0xA4, 0x0A, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0], &list, 0);
    assert_eq!(ended.status, GOOD, "{ended:?}");
    assert_eq!(event(&mut host), (2, ANA_LOG.into()), "a path has changed");
    assert_eq!(state(&mut host), 2, "non-optimized");
    assert_eq!(host.write(1, 0, &[5; 512]), Status::SUCCESS);
}

#[test]
fn nvme_host_can_log_in_once_it_has_an_iqn() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let request = CreateHostRequest {
        name: "both".into(),
        nqn: Some("nqn.2014-08.org.example:both".into()),
        ..CreateHostRequest::default()
    };
    node.client.create_host(&request).unwrap();
    node.client.allow_host("vm", "both").unwrap();
    assert_eq!(login(&node, UNKNOWN_INITIATOR, "vm").err(), Some(NOT_AUTHORIZED));
    let (code, output) = node.cli(&["host", "set", "both", "--iqn", UNKNOWN_INITIATOR]);
    assert!(code == 0 && output.contains(UNKNOWN_INITIATOR), "{output}");
    login(&node, UNKNOWN_INITIATOR, "vm").unwrap();
}

#[test]
fn hosts_of_a_read_only_target_can_neither_write_nor_stop_the_writers() {
    let dir = NodeDir::new();
    let node = serve(&dir, None);
    let request =
        CreateTargetRequest { name: "ro".into(), read_only: true, ..CreateTargetRequest::default() };
    node.client.create_target(&request).unwrap();
    node.client.attach_volume("ro", &AttachVolumeRequest { volume: "db".into(), nsid: None }).unwrap();
    for host in ["win1", "host"] {
        node.client.allow_host("ro", host).unwrap();
    }

    let mut initiator = login(&node, WIN1, "ro").unwrap();
    initiator.clear_attention(1);
    let list = [0, 0x11, 0].map(u64::to_be_bytes).concat();
    // WRITE, REGISTER, RESERVE (6) and MODE SELECT (6).
    let responses = [
        initiator.write(1, 0, &[1; 512]),
        initiator.command(1, &[0x5F, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list, 0),
        initiator.command(1, &[0x16, 0, 0, 0, 0, 0], &[], 0),
        initiator.command(1, &[0x15, 0x10, 0, 0, 0, 0], &[], 0),
    ];
    assert_eq!(responses.map(|it| it.sense), [Some((7, 0x2700)); 4]);

    let (mut reader, mut register) = (node.connect("ro"), io::flush(1));
    register.opcode = opcode::RESERVATION_REGISTER;
    assert_eq!(reader.call(register, Data::ToController(16), &list[..16]).0, Status::WRITE_PROTECTED);
    assert_eq!(node.connect("vm").write(1, 0, &[2; 512]), Status::SUCCESS);
    assert_eq!(initiator.read(1, 0), [2; 512]);
}
