//! One project takes all that it can of a node, and another still works.

use ashlar_api::CreateHostRequest;
use ashlar_nvmeof::wire::Status;
use ashlar_perf::client::{Controller, HostOptions};

use crate::harness::initiator::{GOOD, Initiator, LoginStatus};
use crate::harness::node::{Host, Node, NodeDir, cli_ok};
use crate::protocols::iscsi::iqn;

const LIMITS: &str = "[nvmeof.limits]\nmax_connections = 32\nmax_connections_per_host = 32\nmax_controllers = 8\n\
                      io_queues = 8\n[iscsi.limits]\nmax_connections = 16\nmax_sessions = 8\n\
                      max_sessions_per_host = 8\n";
const OUT_OF_RESOURCES: LoginStatus = (3, 2);

fn run(node: &Node, line: &str) {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>());
}

fn host_request(name: &str) -> CreateHostRequest {
    let nqn = Some(format!("nqn.2000-01.com.example:{name}"));
    let iqn = Some(format!("iqn.2000-01.com.example:{name}"));
    CreateHostRequest { name: name.into(), nqn, iqn, ..CreateHostRequest::default() }
}

/// Creates the host `name` with access to `target`. Returns its options for NVMe, and its iSCSI name.
fn allow_new_host(node: &Node, target: &str, name: &str) -> (HostOptions, String) {
    let request = host_request(name);
    node.client.create_host(&request).unwrap();
    node.client.allow_host(target, name).unwrap();
    (HostOptions { hostnqn: request.nqn.unwrap(), ..node.host(target) }, request.iqn.unwrap())
}

#[test]
fn a_project_that_takes_all_it_can_leaves_another_working() {
    let dir = NodeDir::new();
    std::fs::write(dir.config(), std::fs::read_to_string(dir.config()).unwrap() + LIMITS).unwrap();
    let node = dir.start();
    run(&node, &format!("device add {} --size 1GiB", dir.path("disk").display()));
    run(&node, "target create acme.t");
    let hosts: Vec<_> =
        (0..8).map(|number| allow_new_host(&node, "acme.t", &format!("acme.{number}"))).collect();
    // The share also applies to a target that is older than its project.
    run(&node, "project create acme --yes");
    run(&node, "project create shop");

    let log_in = |initiator: &str, target: &str| Initiator::login(&node.iscsi, initiator, Some(&iqn(target)));
    let sessions: Vec<_> = hosts.iter().map_while(|(_, name)| log_in(name, "acme.t").ok()).collect();
    assert_eq!(sessions.len(), 4);
    assert_eq!(log_in(&hosts[7].1, "acme.t").err(), Some(OUT_OF_RESOURCES));

    let controllers: Vec<_> =
        hosts.iter().map_while(|(options, _)| Controller::connect(options).ok()).collect();
    assert_eq!(controllers.len(), 4);
    let all_queues =
        controllers.iter().flat_map(|controller| (1..=8).map(|qid| controller.io_queue(qid, 16, 4096, true)));
    let queues: Vec<_> = all_queues.map_while(Result::ok).collect();
    // Half of the connections. The node may not have closed that of the refused controller yet.
    assert!((15..=16).contains(&(controllers.len() + queues.len())), "{} I/O queues", queues.len());
    node.wait_until("the log names the cause", || node.log().contains("its share of the node's connections"));

    let create = |number| node.client.create_host(&host_request(&format!("acme.more{number}"))).err();
    let error = (0..900).find_map(create).expect("the control state has a limit").to_string();
    assert!(error.contains("share of the control state"), "{error}");

    run(&node, "volume create shop.db --size 1MiB --block-size 512");
    run(&node, "target create shop.t");
    run(&node, "target attach shop.t shop.db");
    let (options, initiator) = allow_new_host(&node, "shop.t", "shop.server");
    let mut host = Host::connect(&options).unwrap();
    let mut session = log_in(&initiator, "shop.t").unwrap();
    session.clear_attention(1);
    assert_eq!((host.write(1, 0, &[1; 512]), session.write(1, 1, &[2; 512]).status), (Status::SUCCESS, GOOD));
    assert_eq!((session.read(1, 0), host.read(1, 1, 512)), (vec![1; 512], vec![2; 512]));
}
