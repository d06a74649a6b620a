//! A node's lifecycle: from an empty directory to volumes with data, and restarts after a clean shutdown and
//! after a crash.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use ashlar_api::{HostList, TargetView, UpdateTargetRequest, VolumeView, codes};
use ashlar_load::client::fabrics::command;
use ashlar_load::client::{Data, HostOptions};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::io as opcode;
use ashlar_state::Backing;
use zerocopy::little_endian::U32;

use crate::harness::binary;
use crate::harness::node::{Host, Node, NodeDir, TIMEOUT, volume};

const MIB: u64 = 1 << 20;

/// The state that must survive a restart: the control state without runtime information.
#[derive(Debug, PartialEq)]
struct PersistedState {
    node: uuid::Uuid,
    changes: u64,
    volumes: Vec<VolumeView>,
    targets: Vec<TargetView>,
    hosts: HostList,
}

impl PersistedState {
    fn from_node(node: &Node) -> Self {
        let status = node.client.status().unwrap();
        let mut volumes = node.client.volumes().unwrap().volumes;
        for volume in &mut volumes {
            assert_eq!(volume.fault, None);
            assert!(volume.io.is_some(), "{} is not served", volume.name);
            volume.io = None;
        }
        let mut targets = node.client.targets().unwrap().targets;
        for target in &mut targets {
            target.nvme_addresses.clear();
            target.iscsi_addresses.clear();
        }
        let hosts = node.client.hosts().unwrap();
        Self { node: status.node.id, changes: status.node.changes, volumes, targets, hosts }
    }
}

#[test]
fn state_persists_across_shutdown_and_crash() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("disk.raw", 4 * MIB);
    let first = node.image("disk", &image);
    assert_eq!((first.size_bytes, first.fault), (4 * MIB, None));
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.client.create_volume(&volume("lab/null", Backing::Null, Some(1 << 40))).unwrap();
    let target = node.target("vm", &["disk", "ram", "lab/null"]);
    assert_eq!(target.serial.len(), 20);
    let block = first.block_size_bytes;

    let mut host = node.connect("vm");
    let nsids = [1, 2, 3].map(|nsid| host.controller.namespace(nsid).unwrap());
    assert_eq!(
        nsids.map(|namespace| namespace.blocks * u64::from(namespace.block_bytes)),
        [4 * MIB, MIB, 1 << 40]
    );
    let uuids = [1, 2, 3].map(|nsid| host.controller.identify(3, nsid).unwrap());
    for (nsid, fill) in [(1, 0xA1), (2, 0xA2)] {
        let data = vec![fill; nsids[nsid as usize - 1].block_bytes as usize];
        assert_eq!(host.write(nsid, 5, &data), Status::SUCCESS);
        assert_eq!(host.flush(nsid), Status::SUCCESS);
        assert_eq!(host.read(nsid, 5, data.len() as u32), data);
    }
    let null_bytes = nsids[2].block_bytes;
    assert_eq!(host.write(3, 5, &vec![1; null_bytes as usize]), Status::SUCCESS);
    assert_eq!(host.read(3, 5, null_bytes), vec![0; null_bytes as usize]);
    let io = node.client.volume("disk").unwrap().io.unwrap();
    assert_eq!((io.reads, io.writes, io.written_bytes, io.flushes), (1, 1, u64::from(block), 1));
    drop(host);
    while node.client.status().unwrap().counts.connections > 0 {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    let before = PersistedState::from_node(&node);
    assert_eq!((before.volumes.len(), before.targets.len(), before.hosts.hosts.len()), (3, 1, 1));
    node.stop();

    let node = dir.start();
    assert_eq!(PersistedState::from_node(&node), before);
    let mut host = node.connect("vm");
    assert_eq!([1, 2, 3].map(|nsid| host.controller.identify(3, nsid).unwrap()), uuids);
    assert_eq!(host.read(1, 5, block), vec![0xA1; block as usize]);
    // A memory volume loses its data when the node stops.
    assert_eq!(host.read(2, 5, nsids[1].block_bytes), vec![0; nsids[1].block_bytes as usize]);
    assert_eq!(host.write(1, 6, &vec![0xB1; block as usize]), Status::SUCCESS);
    assert_eq!(host.flush(1), Status::SUCCESS);
    node.crash();

    let node = dir.start();
    let mut host = node.connect("vm");
    assert_eq!(host.read(1, 5, block), vec![0xA1; block as usize]);
    assert_eq!(host.read(1, 6, block), vec![0xB1; block as usize]);
    drop(host);
    while node.client.status().unwrap().counts.connections > 0 {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    assert_eq!(PersistedState::from_node(&node), before);
    node.stop();
}

#[test]
fn host_is_rejected_until_it_is_allowed() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.target("vm", &["ram"]);
    let unknown_host = HostOptions { hostnqn: "nqn.2014-08.org.example:stranger".into(), ..node.host("vm") };
    let refused = Host::connect(&unknown_host).err().unwrap().to_string();
    assert!(refused.contains("Connect of the admin queue"), "{refused}");
    let (code, output) = node.cli(&["target", "allow", "vm", "--any-host"]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains(", and any host"), "the listed host is missing: {output}");
    Host::connect(&unknown_host).unwrap();
    let (code, output) = node.cli(&["target", "deny", "vm", "--any-host"]);
    assert_eq!(code, 0, "{output}");
    Host::connect(&unknown_host).err().unwrap();
    node.stop();
}

/// Runs `script` in a new network namespace, with the binary and the data directory as its arguments. The
/// namespace is needed because an unconfigured node listens on ports that may be in use. Returns `None` if no
/// namespace can be created, which is a failure in the test gate.
pub fn run_in_network_namespace(dir: &NodeDir, script: &str) -> Option<String> {
    let unshare = |script: &str| {
        let mut command = Command::new("timeout");
        command.args([&TIMEOUT.as_secs().to_string(), "unshare", "-rn", "sh", "-c", script]);
        command.arg(binary::path()).arg(dir.data());
        command.env("ASHLAR_TOKEN_FILE", dir.data().join("admin.token"));
        command.env_remove("ASHLAR_API").env_remove("ASHLAR_CA_FILE").output().unwrap()
    };
    if !unshare("ip link set lo up").status.success() {
        assert!(
            std::env::var_os("ASHLAR_GATE").is_none(),
            "creating a network namespace needs root, and so does the gate"
        );
        eprintln!("not tested: creating a network namespace needs root");
        return None;
    }
    let output = unshare(&format!("ip link set lo up; {script}"));
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{text}");
    Some(text)
}

#[test]
fn default_access_applies_only_without_a_configuration() {
    let dir = NodeDir::new();
    let script = r#"
        "$0" serve --data "$1" & node=$!
        until "$0" target create vm; do kill -0 $node || exit 1; sleep 0.1; done
        "$0" volume create ram --memory --size 1MiB && "$0" target attach vm ram && "$0" target show vm &&
            "$0" status && "$0" target deny vm --any-host
        code=$?
        kill $node; wait $node; exit $code"#;
    let Some(output) = run_in_network_namespace(&dir, script) else { return };
    assert!(output.lines().any(|line| line.starts_with("Hosts") && line.ends_with("any host")), "{output}");
    assert!(
        output.contains("vm still allows any local host") && !output.contains("allows no hosts"),
        "{output}"
    );

    dir.configure(&["0.0.0.0:0"], "127.0.0.1:0");
    let node = dir.start();
    let target = node.client.target("vm").unwrap();
    assert!(!target.any_host && target.hosts.is_empty(), "{target:?}");
    // The target was created without a configuration, so its NQN has the prefix of the cluster.
    let host = |node: &Node| HostOptions { timeout: TIMEOUT, ..HostOptions::new(&node.nvme, &target.nqn) };
    Host::connect(&host(&node)).err().unwrap();
    // If any host is allowed, each startup logs that once.
    node.client.set_any_host("vm", true).unwrap();
    node.stop();
    let node = dir.start();
    assert!(node.log().contains("targets allow any host"), "{}", node.log());
    Host::connect(&host(&node)).unwrap();
    node.stop();
}

#[test]
fn connect_help_names_the_cluster_address_of_a_node_that_listens_on_a_wildcard() {
    let dir = NodeDir::new();
    dir.configure(&["0.0.0.0:0"], "127.0.0.1:0");
    let config = std::fs::read_to_string(dir.config()).unwrap();
    // `advertise` needs a fixed port. No other test listens on this address, so the port stays free.
    let peer = std::net::TcpListener::bind("127.0.0.61:0").unwrap().local_addr().unwrap();
    let cluster = format!("[cluster]\nlisten = \"{peer}\"\nadvertise = \"198.51.100.11:7071\"\n");
    std::fs::write(dir.config(), config + &cluster).unwrap();
    let node = dir.start();
    node.target("vm", &[]);
    let (code, help) = node.cli(&["target", "connect-help", "vm"]);
    assert!(code == 0 && help.contains("nvme discover -t tcp -a 198.51.100.11 "), "{help}");
    // The console shows the response of the API.
    let token = std::fs::read_to_string(dir.data().join("admin.token")).unwrap();
    let help =
        node.get("/v1/targets/vm/connect-help", &format!("authorization: Bearer {}\r\n", token.trim()));
    assert!(help.contains("nvme discover -t tcp -a 198.51.100.11 "), "{help}");
}

#[test]
fn target_is_served_only_on_its_listen_addresses() {
    let dir = NodeDir::new();
    dir.configure(&["127.0.0.1:0", "127.0.0.2:0"], "127.0.0.1:0");
    let node = dir.start();
    let bound = node.client.status().unwrap().node.nvme_listen;
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.target("vm", &["ram"]);
    assert_eq!(node.client.target("vm").unwrap().nvme_addresses, bound);
    let at = |address: std::net::SocketAddr| HostOptions { addr: address.to_string(), ..node.host("vm") };
    let hosts = [bound[0], bound[1]].map(|address| Host::connect(&at(address)).unwrap());

    let listen = |listen: &[std::net::SocketAddr]| {
        let request = UpdateTargetRequest { any_host: None, listen: Some(listen.to_vec()) };
        node.client.update_target("vm", &request).unwrap()
    };
    assert_eq!(listen(&bound[1..]).nvme_addresses, bound[1..]);
    let [mut gone, mut kept] = hosts;
    assert!(gone.controller.namespace(1).is_err(), "the controller at the other address has ended");
    kept.controller.namespace(1).unwrap();
    Host::connect(&at(bound[0])).err().unwrap();
    Host::connect(&at(bound[1])).unwrap();
    let elsewhere = listen(&["127.0.0.3:1".parse().unwrap()]);
    assert_eq!(elsewhere.nvme_addresses, []);
    node.await_remedy(&codes::node::TARGET_UNREACHABLE, 1)
        .follow(&node, &[("ADDRESS", &bound[0].to_string())]);
    Host::connect(&at(bound[0])).unwrap().controller.namespace(1).unwrap();
    node.stop();
}

fn keys(first: u64, second: u64) -> [u8; 16] {
    let mut keys = [0; 16];
    keys[..8].copy_from_slice(&first.to_le_bytes());
    keys[8..].copy_from_slice(&second.to_le_bytes());
    keys
}

/// Sends Reservation Register (RREGA 0). `persist` sets CPTPL 11b, for persistence through power loss.
fn register(host: &mut Host, key: u64, persist: bool) -> Status {
    let mut sqe = command(opcode::RESERVATION_REGISTER, 1);
    sqe.cdw10 = U32::new(if persist { 3 << 30 } else { 0 });
    host.call(sqe, Data::ToController(16), &keys(0, key)).0
}

/// Sends Reservation Acquire (RACQA 0) for Write Exclusive (RTYPE 1).
fn acquire(host: &mut Host, key: u64) -> Status {
    let mut sqe = command(opcode::RESERVATION_ACQUIRE, 1);
    sqe.cdw10 = U32::new(1 << 8);
    host.call(sqe, Data::ToController(16), &keys(key, 0)).0
}

/// Two hosts register, and the first acquires the reservation. It still holds it after the node crashes.
#[test]
fn a_persistent_reservation_survives_a_crash() {
    let dir = NodeDir::new();
    let image = dir.image("disk.raw", MIB);
    let node = dir.start();
    let block = node.image("disk", &image).block_size_bytes as usize;
    node.target("vm", &["disk"]);
    let other = |node: &Node| HostOptions { host_id: [7; 16], ..node.host("vm") };
    let mut holder = node.connect("vm");
    let mut second = Host::connect(&other(&node)).unwrap();
    assert_eq!(register(&mut holder, 0xA1, true), Status::SUCCESS);
    assert_eq!(register(&mut second, 0xB2, true), Status::SUCCESS);
    assert_eq!(acquire(&mut holder, 0xA1), Status::SUCCESS);
    assert_eq!(second.write(1, 0, &vec![1; block]), Status::RESERVATION_CONFLICT);
    node.crash();

    let node = dir.start();
    let mut holder = node.connect("vm");
    let mut second = Host::connect(&other(&node)).unwrap();
    assert_eq!(second.write(1, 0, &vec![1; block]), Status::RESERVATION_CONFLICT);
    // Both hosts have one NQN and answer no probes, so a write to the same block would count as late.
    assert_eq!(holder.write(1, 1, &vec![2; block]), Status::SUCCESS);
    // Only a registrant may acquire, so both are still registered.
    assert_eq!(acquire(&mut second, 0xB2), Status::RESERVATION_CONFLICT);
    assert_eq!(acquire(&mut holder, 0xA1), Status::SUCCESS);
    let mut report = command(opcode::RESERVATION_REPORT, 1);
    (report.cdw10, report.cdw11) = (U32::new(256 / 4 - 1), U32::new(1));
    let (status, data) = holder.call(report, Data::FromController(256), &[]);
    assert_eq!(status, Status::SUCCESS);
    assert_eq!((data[4], u16::from_le_bytes([data[5], data[6]]), data[9]), (1, 2, 1));
    node.stop();
}

/// Without persistence through power loss, a crash clears the reservation.
#[test]
fn non_persistent_reservation_is_lost_on_restart() {
    let dir = NodeDir::new();
    let image = dir.image("disk.raw", MIB);
    let node = dir.start();
    let block = node.image("disk", &image).block_size_bytes as usize;
    node.target("vm", &["disk"]);
    let mut holder = node.connect("vm");
    assert_eq!(register(&mut holder, 0xA1, false), Status::SUCCESS);
    assert_eq!(acquire(&mut holder, 0xA1), Status::SUCCESS);
    node.crash();
    let node = dir.start();
    let mut second = Host::connect(&HostOptions { host_id: [7; 16], ..node.host("vm") }).unwrap();
    assert_eq!(second.write(1, 0, &vec![1; block]), Status::SUCCESS);
    node.stop();
}

#[test]
fn the_data_directory_is_closed_to_other_users_under_any_umask() {
    let dir = NodeDir::new();
    let plain = dir.command();
    let mut command = Command::new("sh");
    command.args(["-c", "umask 0 && exec \"$@\"", "sh"]).arg(plain.get_program()).args(plain.get_args());
    command.env_remove("ASHLAR_LOG");
    let node = dir.start_with(command);
    assert_eq!(dir.data().metadata().unwrap().permissions().mode() & 0o022, 0);
    for name in ["admin.token", "control.lock", "control.redb"] {
        assert_eq!(dir.data().join(name).metadata().unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    node.stop();
}
