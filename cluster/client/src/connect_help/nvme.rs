//! NVMe/TCP and NVMe/RDMA: nvme-cli on Linux, esxcli on ESXi.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ashlar_api::{HostView, TargetView};
use ashlar_state::TlsPolicy;

use super::{Step, System, quoted};

/// The kind of network.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fabric {
    Tcp,
    Rdma,
}

/// The keys that a host needs for a target.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Keys {
    dhchap: bool,
    controller: bool,
    tls: bool,
}

impl Keys {
    fn linux_options(self) -> String {
        let options = [
            (self.dhchap, r#" --dhchap-secret "$(cat dhchap.key)""#),
            (self.controller, r#" --dhchap-ctrl-secret "$(cat dhchap-ctrl.key)""#),
            (self.tls, " --tls"),
        ];
        options.into_iter().filter_map(|(is_needed, option)| is_needed.then_some(option)).collect()
    }
}

/// The names of the allowed hosts, by the keys that they need.
type Variants<'a> = BTreeMap<Keys, Vec<&'a str>>;

fn variants<'a>(target: &TargetView, hosts: &'a [HostView]) -> Variants<'a> {
    let mut variants = Variants::new();
    let requires_tls = target.tls == TlsPolicy::Required;
    for host in hosts.iter().filter(|host| host.nqn.is_some()) {
        let keys = Keys {
            dhchap: host.dhchap.is_some(),
            controller: host.dhchap.is_some_and(|it| it.bidirectional),
            tls: requires_tls || (host.tls && target.tls == TlsPolicy::Optional),
        };
        variants.entry(keys).or_default().push(&host.name);
    }
    if target.any_host || variants.is_empty() {
        variants.entry(Keys { tls: requires_tls, ..Keys::default() }).or_default().push("other hosts");
    }
    variants
}

/// Returns the commands for each system that can reach one of `addresses`.
pub(super) fn systems(
    fabric: Fabric,
    target: &TargetView,
    addresses: &[SocketAddr],
    hosts: &[HostView],
) -> Vec<System> {
    let nqn = quoted(&target.nqn);
    let mut variants = variants(target, hosts);
    variants.retain(|keys, _| fabric == Fabric::Tcp || !keys.tls);
    if addresses.is_empty() || variants.is_empty() {
        return Vec::new();
    }
    let (name, heading) = match fabric {
        Fabric::Tcp => ("linux", "Linux, as root, with nvme-cli"),
        Fabric::Rdma => ("linux-rdma", "NVMe/RDMA: Linux, as root, with nvme-cli"),
    };
    let mut systems = vec![System::new(name, heading, linux(fabric, &nqn, addresses, &variants))];
    let remote: Vec<_> = addresses.iter().filter(|address| !address.ip().is_loopback()).copied().collect();
    if !remote.is_empty() && variants.contains_key(&Keys::default()) {
        let (name, heading) = match (fabric, variants.len()) {
            (Fabric::Tcp, 1) => ("esxi", "VMware ESXi 7.0 Update 3 or later"),
            (Fabric::Tcp, _) => ("esxi", "VMware ESXi 7.0 Update 3 or later, for hosts without NVMe keys"),
            (Fabric::Rdma, _) => {
                ("esxi-rdma", "NVMe/RDMA: VMware ESXi 7.0 Update 3 or later, without NVMe keys")
            }
        };
        systems.push(System::new(name, heading, esxi(fabric, &nqn, &remote)));
    }
    systems
}

fn tls_steps(nqn: &str) -> [Step; 2] {
    let insert = r#"nvme check-tls-key --insert --identity 1 --keydata "$(cat tls.key)""#;
    [
        Step::new(
            "for TLS (Linux 6.12, nvme-cli 2.13, ktls-utils): set keyrings=.nvme under [authenticate] in \
             /etc/tlshd.conf, then start the handshake daemon",
            ["systemctl enable tlshd", "systemctl restart tlshd"],
        ),
        Step::new(
            "after each boot, load the host's TLS key from tls.key into the kernel's keyring",
            [format!(r#"{insert} --hostnqn "$(cat /etc/nvme/hostnqn)" --subsysnqn {nqn}"#)],
        ),
    ]
}

fn linux(fabric: Fabric, nqn: &str, addresses: &[SocketAddr], variants: &Variants<'_>) -> Vec<Step> {
    let transport = if fabric == Fabric::Rdma { "rdma" } else { "tcp" };
    let at = |address: &SocketAddr| format!("-t {transport} -a {} -s {}", address.ip(), address.port());
    let each = |verb: &str, rest: &str| -> Vec<String> {
        addresses.iter().map(|address| format!("nvme {verb} {}{rest}", at(address))).collect()
    };
    let first = |verb: &str| each(verb, "").into_iter().take(1).collect();
    let mut steps =
        vec![Step::new("load the driver after each boot", [format!("modprobe nvme-{transport}")])];
    if addresses.len() > 1 {
        steps.push(Step::new(
            "check that native multipath is on (Y); otherwise boot with nvme_core.multipath=Y",
            ["cat /sys/module/nvme_core/parameters/multipath"],
        ));
    }
    if variants.keys().any(|keys| keys.tls) {
        steps.extend(tls_steps(nqn));
    }
    let mut connect = Vec::new();
    for (keys, hosts) in variants {
        connect.extend((variants.len() > 1).then(|| format!("# on {}", hosts.join(", "))));
        connect.extend(each("connect", &format!(" -n {nqn}{}", keys.linux_options())));
    }
    steps.extend([
        Step { description: "discover the targets that this host may access", commands: first("discover") },
        Step {
            description: if addresses.len() > 1 { "connect, one path per address" } else { "connect" },
            commands: connect,
        },
    ]);
    if variants.keys().eq([&Keys::default()]) {
        steps.push(Step {
            description: "or connect to all targets that allow this host",
            commands: first("connect-all"),
        });
    }
    steps.push(Step::new(
        "verify the connection, and disconnect",
        ["nvme list".to_owned(), "nvme list-subsys".to_owned(), format!("nvme disconnect -n {nqn}")],
    ));
    steps
}

fn esxi(fabric: Fabric, nqn: &str, addresses: &[SocketAddr]) -> Vec<Step> {
    let at: Vec<_> =
        addresses.iter().map(|address| format!("-i {} -p {}", address.ip(), address.port())).collect();
    let discover = at.iter().take(1).map(|at| format!("esxcli nvme fabrics discover -a vmhba64 {at}"));
    let connect = at.iter().map(|at| format!("esxcli nvme fabrics connect -a vmhba64 {at} -s {nqn}"));
    let enable = match fabric {
        Fabric::Tcp => Step::new(
            "once: enable NVMe/TCP on the storage uplink and its VMkernel port (replace vmnic1 and vmk1)",
            [
                "esxcli nvme fabrics enable -p TCP -d vmnic1",
                "esxcli network ip interface tag add -i vmk1 -t NVMeTCP",
            ],
        ),
        Fabric::Rdma => Step::new(
            "once: enable NVMe/RDMA on the RDMA adapter and its VMkernel port (replace vmrdma0 and vmk1)",
            [
                "esxcli nvme fabrics enable -p RDMA -d vmrdma0",
                "esxcli network ip interface tag add -i vmk1 -t NVMeRDMA",
            ],
        ),
    };
    vec![
        enable,
        Step::new(
            "find the new adapter's name, and use it in place of vmhba64 below",
            ["esxcli nvme adapter list"],
        ),
        Step { description: "discover", commands: discover.collect() },
        Step { description: "connect", commands: connect.collect() },
    ]
}
