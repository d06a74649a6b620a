//! NVMe/TCP: nvme-cli on Linux, esxcli on ESXi.

use std::net::SocketAddr;

use super::{Step, System};

/// Returns the commands for each system that can reach one of `addresses`.
pub(super) fn systems(nqn: &str, addresses: &[SocketAddr]) -> Vec<System> {
    let mut systems = vec![System::new("linux", "Linux, as root, with nvme-cli", linux(nqn, addresses))];
    let remote: Vec<_> = addresses.iter().filter(|address| !address.ip().is_loopback()).copied().collect();
    if !remote.is_empty() {
        systems.push(System::new("esxi", "VMware ESXi 7.0 Update 3 or later", esxi(nqn, &remote)));
    }
    systems
}

fn linux(nqn: &str, addresses: &[SocketAddr]) -> Vec<Step> {
    let at = |address: &SocketAddr| format!("-t tcp -a {} -s {}", address.ip(), address.port());
    let each = |verb: &str, rest: &str| -> Vec<String> {
        addresses.iter().map(|address| format!("nvme {verb} {}{rest}", at(address))).collect()
    };
    let first = |verb: &str| each(verb, "").into_iter().take(1).collect();
    let mut steps = vec![Step::new("load the driver after each boot", ["modprobe nvme-tcp"])];
    if addresses.len() > 1 {
        steps.push(Step::new(
            "check that native multipath is on (Y); otherwise boot with nvme_core.multipath=Y",
            ["cat /sys/module/nvme_core/parameters/multipath"],
        ));
    }
    steps.extend([
        Step { description: "discover the targets that this host may access", commands: first("discover") },
        Step {
            description: if addresses.len() > 1 { "connect, one path per address" } else { "connect" },
            commands: each("connect", &format!(" -n {nqn}")),
        },
        Step {
            description: "or connect to all targets that allow this host",
            commands: first("connect-all"),
        },
        Step::new(
            "verify the connection, and disconnect",
            ["nvme list".to_owned(), "nvme list-subsys".to_owned(), format!("nvme disconnect -n {nqn}")],
        ),
    ]);
    steps
}

fn esxi(nqn: &str, addresses: &[SocketAddr]) -> Vec<Step> {
    let at: Vec<_> =
        addresses.iter().map(|address| format!("-i {} -p {}", address.ip(), address.port())).collect();
    let discover = at.iter().take(1).map(|at| format!("esxcli nvme fabrics discover -a vmhba64 {at}"));
    let connect = at.iter().map(|at| format!("esxcli nvme fabrics connect -a vmhba64 {at} -s {nqn}"));
    vec![
        Step::new(
            "once: enable NVMe/TCP on the storage uplink and its VMkernel port (replace vmnic1 and vmk1)",
            [
                "esxcli nvme fabrics enable -p TCP -d vmnic1",
                "esxcli network ip interface tag add -i vmk1 -t NVMeTCP",
            ],
        ),
        Step::new(
            "find the new adapter's name, and use it in place of vmhba64 below",
            ["esxcli nvme adapter list"],
        ),
        Step { description: "discover", commands: discover.collect() },
        Step { description: "connect", commands: connect.collect() },
    ]
}
