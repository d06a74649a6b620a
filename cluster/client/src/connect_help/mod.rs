//! The exact commands that connect a host to a target.

mod iscsi;
mod nvme;
mod vhost;

use std::net::{IpAddr, SocketAddr, UdpSocket};

use ashlar_api::{ChapMode, HostView, TargetView};
use ashlar_state::TlsPolicy;
use serde::Serialize;
use utoipa::ToSchema;

use nvme::Fabric;

/// Connection instructions: complete commands, and notes in prose.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ConnectHelp {
    /// Name of the target.
    target: String,
    /// Subsystem NQN.
    nqn: String,
    /// iSCSI target name.
    iqn: String,
    /// Instructions for NVMe/TCP, and then those for NVMe/RDMA, whose names end with `-rdma`.
    nvme: Vec<System>,
    /// Instructions for iSCSI.
    iscsi: Vec<System>,
    /// Instructions for vhost-user-blk.
    vhost: Vec<System>,
    /// Problems that would keep a host from seeing a disk.
    notes: Vec<String>,
}

/// The instructions for one kind of host system.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ConnectSystem)]
struct System {
    /// `linux`, `esxi`, `windows`, `qemu` or `libvirt`.
    name: &'static str,
    /// The system and its prerequisites.
    heading: &'static str,
    /// The steps, in order.
    steps: Vec<Step>,
}

/// A group of related commands with a description.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ConnectStep)]
struct Step {
    /// The purpose of the commands.
    description: &'static str,
    /// The commands, with placeholders for secrets.
    commands: Vec<String>,
}

impl System {
    fn new(name: &'static str, heading: &'static str, steps: Vec<Step>) -> Self {
        Self { name, heading, steps }
    }
}

impl Step {
    fn new<T: Into<String>>(description: &'static str, commands: impl IntoIterator<Item = T>) -> Self {
        Self { description, commands: commands.into_iter().map(Into::into).collect() }
    }
}

/// A target with its addresses and allowed hosts.
struct TargetAccess<'a> {
    target: &'a TargetView,
    nvme: Vec<SocketAddr>,
    iscsi: Vec<SocketAddr>,
    /// The hosts that the target lists.
    hosts: Vec<HostView>,
}

fn is_wildcard(address: &SocketAddr) -> bool {
    address.ip().is_unspecified()
}

/// Returns a node address that hosts can use for a target with a wildcard address. This is `api`, or this
/// machine's own address if `api` is loopback.
fn node_address(api: IpAddr) -> Option<IpAddr> {
    if !api.is_loopback() {
        return Some(api);
    }
    // Connecting a UDP socket sends nothing; it asks the kernel which address it would send from. The peer is
    // a documentation address (RFC 5737), reached over the default route.
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    let routed = socket.connect(("192.0.2.1", 9)).and_then(|()| socket.local_addr());
    Some(routed.map_or(api, |address| address.ip()))
}

/// Returns the addresses to print, without duplicates. Wildcards are replaced by `node`, if it is known.
fn reachable(addresses: &[SocketAddr], node: Option<IpAddr>) -> Vec<SocketAddr> {
    let mut reachable = Vec::new();
    for address in addresses {
        let ip = if is_wildcard(address) { node.unwrap_or(address.ip()) } else { address.ip() };
        let address = SocketAddr::new(ip, address.port());
        if !reachable.contains(&address) {
            reachable.push(address);
        }
    }
    reachable
}

impl ConnectHelp {
    /// Returns the instructions for `target`, which allows `hosts`.
    ///
    /// Only the node that has reported `target` has wildcard addresses in it. They are replaced by `peer`, that node's
    /// cluster address, which is how the other nodes announce it. If it has none that hosts can reach, they are replaced by
    /// `api`, the address at which the caller reached the node.
    pub fn of(
        target: &TargetView,
        hosts: Vec<HostView>,
        peer: Option<SocketAddr>,
        api: Option<IpAddr>,
    ) -> Self {
        let peer = peer.map(|peer| peer.ip()).filter(|ip| !ip.is_loopback());
        let has_wildcard = target.nvme_addresses.iter().chain(&target.iscsi_addresses).any(is_wildcard);
        let node = peer.or_else(|| api.filter(|_| has_wildcard).and_then(node_address));
        let nvme = reachable(&target.nvme_addresses, node);
        let iscsi = reachable(&target.iscsi_addresses, node);
        Self::new(&TargetAccess { target, nvme, iscsi, hosts })
    }

    fn new(access: &TargetAccess<'_>) -> Self {
        let TargetAccess { target, nvme, iscsi, hosts } = access;
        let of = |addresses: &[SocketAddr], systems: &dyn Fn() -> Vec<System>| {
            if addresses.is_empty() { Vec::new() } else { systems() }
        };
        let mut nvme = of(nvme, &|| nvme::systems(Fabric::Tcp, target, nvme, hosts));
        nvme.extend(nvme::systems(Fabric::Rdma, target, &target.rdma_addresses, hosts));
        Self {
            target: target.name.clone(),
            nqn: target.nqn.clone(),
            iqn: target.iqn.clone(),
            nvme,
            iscsi: of(iscsi, &|| iscsi::systems(target, iscsi, hosts)),
            vhost: vhost::systems(target, hosts),
            notes: notes(access),
        }
    }

    /// Formats the instructions for a terminal.
    pub fn text(&self) -> String {
        let mut text = format!("Target {}, {}, {}\n", self.target, self.nqn, self.iqn);
        for note in &self.notes {
            text.push_str(&format!("note: {note}\n"));
        }
        for System { heading, steps, .. } in self.nvme.iter().chain(&self.iscsi).chain(&self.vhost) {
            text.push_str(&format!("\n{heading}:\n"));
            for step in steps {
                text.push_str(&format!("  # {}\n", step.description));
                // A command may have several lines.
                let lines = step.commands.iter().flat_map(|command| command.lines());
                text.extend(lines.map(|line| format!("  {line}\n")));
            }
        }
        text
    }
}

/// Returns notes on problems that would keep a host from seeing a disk, and how to fix them.
fn notes(access: &TargetAccess<'_>) -> Vec<String> {
    let TargetAccess { target, nvme, iscsi, hosts } = access;
    let addresses: Vec<_> = nvme.iter().chain(iscsi).chain(&target.rdma_addresses).collect();
    let name = &target.name;
    let mut notes = Vec::new();
    if addresses.is_empty() {
        notes.push("the target is unreachable: no gateway listens on any of its addresses".to_owned());
    }
    if addresses.iter().any(|address| is_wildcard(address)) {
        notes.push("replace the wildcard address below with an address of the node".to_owned());
    }
    if !addresses.is_empty() && addresses.iter().all(|address| address.ip().is_loopback()) {
        notes.push(
            "the node listens on loopback only, so these commands work only on the node itself; for other \
             hosts, set nvmeof.listen and iscsi.listen in its configuration"
                .to_owned(),
        );
    }
    if target.namespaces.is_empty() {
        notes.push(format!("no volume is attached yet: ashlar target attach {name} VOLUME"));
    }
    for namespace in &target.namespaces {
        if let Some(node) = &namespace.node {
            let volume = &namespace.volume;
            notes.push(format!(
                "volume {volume} is reachable only through node {node}, and does not fail over: ashlar node show {node}"
            ));
        }
    }
    if !target.any_host && target.hosts.is_empty() {
        notes.push(format!(
            "no host is allowed yet: run `ashlar host add HOST` with --nqn (the host's /etc/nvme/hostnqn) \
             or --iqn (its iSCSI initiator name), then `ashlar target allow {name} HOST`"
        ));
    }
    if target.any_host && hosts.iter().any(|host| host.chap != ChapMode::None) {
        notes.push(format!(
            "any host is allowed, so CHAP is not enforced; to enforce it: ashlar target deny {name} \
             --any-host"
        ));
    }
    if target.tls == TlsPolicy::Required {
        notes.push("the target requires TLS, so it admits no host over iSCSI".to_owned());
    } else if target.any_host && hosts.iter().any(|host| host.dhchap.is_some() || host.tls) {
        notes.push(format!(
            "any host is allowed, so an unknown NQN needs no key; to prevent that: ashlar target deny {name} \
             --any-host"
        ));
    }
    for host in hosts {
        let note = |cause| format!("{cause} For the remedy: ashlar host show {}", host.name);
        notes.extend(host.findings.iter().map(|finding| note(&finding.cause)));
    }
    notes
}

/// Quotes `word` for a POSIX shell, if necessary.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '/' | '@' | '+');
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn target(nvme: &[&str], iscsi: &[&str]) -> TargetView {
        serde_json::from_value(serde_json::json!({
            "id": "00000000-0000-0000-0000-000000000001",
            "name": "vm", "nqn": "nqn.2026-11.io.ashlar:vm", "iqn": "iqn.2026-11.io.ashlar:vm",
            "serial": "0", "namespaces": [], "any_host": false, "hosts": [], "listen": [],
            "nvme_addresses": nvme, "iscsi_addresses": iscsi, "groups": [], "created_ms": 0, "connections": 0,
            "controllers": [], "sessions": [],
        }))
        .unwrap()
    }

    pub(super) fn host(name: &str, chap: ChapMode) -> HostView {
        serde_json::from_value(serde_json::json!({
            "id": "00000000-0000-0000-0000-000000000002", "name": name, "targets": ["vm"], "controllers": 0,
            "iqn": format!("iqn.2014-08.org.example:{name}"), "chap": chap, "created_ms": 0,
        }))
        .unwrap()
    }

    pub(super) fn help_with(nvme: &[&str], iscsi: &[&str], hosts: &[HostView]) -> ConnectHelp {
        let target = target(nvme, iscsi);
        ConnectHelp::new(&TargetAccess {
            target: &target,
            nvme: reachable(&target.nvme_addresses, None),
            iscsi: reachable(&target.iscsi_addresses, None),
            hosts: hosts.to_vec(),
        })
    }

    fn help(addresses: &[&str], node: Option<&str>) -> ConnectHelp {
        let target = target(addresses, &[]);
        let nvme = reachable(&target.nvme_addresses, node.map(|ip| ip.parse().unwrap()));
        ConnectHelp::new(&TargetAccess { target: &target, nvme, iscsi: Vec::new(), hosts: Vec::new() })
    }

    #[test]
    fn every_address_has_a_connect_command() {
        let text = help(&["10.0.0.11:4420", "[fd00::11]:4421"], None).text();
        for line in [
            "  nvme discover -t tcp -a 10.0.0.11 -s 4420\n",
            "  nvme connect -t tcp -a 10.0.0.11 -s 4420 -n nqn.2026-11.io.ashlar:vm\n",
            "  nvme connect -t tcp -a fd00::11 -s 4421 -n nqn.2026-11.io.ashlar:vm\n",
            "  nvme connect-all -t tcp -a 10.0.0.11 -s 4420\n",
            "  esxcli nvme fabrics connect -a vmhba64 -i fd00::11 -p 4421 -s nqn.2026-11.io.ashlar:vm\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }

    #[test]
    fn loopback_addresses_omit_remote_systems() {
        let help = help_with(&["127.0.0.1:4420"], &["127.0.0.1:3260"], &[]);
        let names = |systems: &[System]| systems.iter().map(|system| system.name).collect::<Vec<_>>();
        assert_eq!((names(&help.nvme), names(&help.iscsi)), (vec!["linux"], vec!["linux", "qemu"]));
        assert!(help.notes[0].contains("loopback only"), "{:?}", help.notes);
    }

    #[test]
    fn wildcards_are_replaced_by_a_node_address() {
        let known = help(&["0.0.0.0:4420", "[::]:4420"], Some("10.0.0.9"));
        assert_eq!(known.nvme[0].steps[2].commands.len(), 1);
        assert!(known.nvme[0].steps[2].commands[0].contains("-a 10.0.0.9 -s 4420"));
        let unknown = help(&["0.0.0.0:4420"], None);
        assert!(unknown.notes[0].contains("wildcard"), "{:?}", unknown.notes);
        assert_eq!(node_address("10.0.0.7".parse().unwrap()), Some("10.0.0.7".parse().unwrap()));
    }

    #[test]
    fn wildcards_are_replaced_by_the_cluster_address_unless_that_is_loopback() {
        let target = target(&["0.0.0.0:4420", "10.0.0.12:4420"], &["0.0.0.0:3260"]);
        let text = |peer: &str, api: &str| {
            ConnectHelp::of(&target, Vec::new(), peer.parse().ok(), api.parse().ok()).text()
        };
        for api in ["127.0.0.1", "192.168.0.11"] {
            let text = text("10.0.0.11:7071", api);
            for part in ["tcp -a 10.0.0.11 -s 4420", "10.0.0.11:3260"] {
                assert!(text.contains(part) && !text.contains(api), "{part} in {text}");
            }
        }
        assert!(text("127.0.0.1:7071", "192.168.0.11").contains("tcp -a 192.168.0.11 -s 4420"));
    }

    #[test]
    fn notes_list_missing_setup_steps() {
        let notes = help(&["10.0.0.11:4420"], None).notes.join("\n");
        assert!(notes.contains("ashlar target attach vm VOLUME"), "{notes}");
        assert!(notes.contains("ashlar target allow vm HOST"), "{notes}");
        assert!(help(&[], None).notes[0].contains("is unreachable"));
    }

    #[test]
    fn several_paths_need_multipath_and_bound_volumes_are_noted() {
        let mut target = target(&["10.0.0.11:4420", "10.0.0.12:4420"], &[]);
        let namespace = serde_json::json!({
            "nsid": 1, "volume": "raw", "volume_id": target.id, "size_bytes": 512, "node": "b",
        });
        target.namespaces.push(serde_json::from_value(namespace).unwrap());
        let nvme = target.nvme_addresses.clone();
        let text =
            ConnectHelp::new(&TargetAccess { target: &target, nvme, iscsi: Vec::new(), hosts: Vec::new() })
                .text();
        assert!(text.contains("volume raw is reachable only through node b"), "{text}");
        assert!(text.contains("parameters/multipath"), "{text}");
        assert!(!help(&["10.0.0.11:4420"], None).text().contains("multipath"));
    }

    #[test]
    fn each_host_gets_the_options_for_its_keys() {
        let plain = HostView { nqn: Some("nqn.2014-08.org.example:a".into()), ..host("a", ChapMode::None) };
        let dhchap =
            serde_json::from_str(r#"{"bidirectional":false,"hash":"sha256","group":"null"}"#).unwrap();
        let hosts = [HostView { name: "b".into(), dhchap, tls: true, ..plain.clone() }, plain];
        let connect = "nvme connect -t tcp -a 10.0.0.11 -s 4420 -n nqn.2026-11.io.ashlar:vm";
        let keys = r#"--dhchap-secret "$(cat dhchap.key)" --tls"#;
        let text = help_with(&["10.0.0.11:4420"], &[], &hosts).text();
        assert!(text.contains(&format!("# on a\n  {connect}\n  # on b\n  {connect} {keys}\n")), "{text}");
        let text = help_with(&["10.0.0.11:4420"], &[], &hosts[..1]).text();
        assert!(
            text.contains("tlshd") && !text.contains("esxcli") && !text.contains("connect-all"),
            "{text}"
        );
    }

    #[test]
    fn rdma_is_offered_to_hosts_that_need_no_tls() {
        let mut target = target(&["10.0.0.11:4420"], &[]);
        (target.rdma_addresses, target.tls) = (vec!["10.1.0.11:4420".parse().unwrap()], TlsPolicy::Optional);
        let plain = HostView { nqn: Some("nqn.2014-08.org.example:a".into()), ..host("a", ChapMode::None) };
        let secure = HostView { name: "b".into(), tls: true, ..plain.clone() };
        let text = ConnectHelp::of(&target, vec![plain, secure.clone()], None, None).text();
        let (_, rdma) = text.split_once("NVMe/RDMA").unwrap();
        assert!(
            rdma.contains("  nvme connect -t rdma -a 10.1.0.11 -s 4420 -n nqn.2026-11.io.ashlar:vm\n"),
            "{text}"
        );
        assert!(
            rdma.contains("modprobe nvme-rdma") && rdma.contains("-p RDMA") && !rdma.contains("tls"),
            "{text}"
        );
        assert!(!ConnectHelp::of(&target, vec![secure], None, None).text().contains("RDMA"));
    }

    #[test]
    fn names_are_shell_quoted() {
        assert_eq!(quoted("nqn.2026-11.io.ashlar:vm"), "nqn.2026-11.io.ashlar:vm");
        assert_eq!(quoted("nqn.2026-11.a:$(x)'"), r"'nqn.2026-11.a:$(x)'\'''");
    }
}
