//! What an operator sees and is asked while nodes are down or about to be, through a context with all of them.

use ashlar_client::credentials::Credentials;

use super::*;
use crate::harness::binary;

#[test]
fn a_context_outlives_a_hung_node_and_shows_its_last_known_figures() {
    let (dirs, [a, b, c]) = three_nodes();
    ["a", "b", "c"].iter().zip(&dirs).for_each(|(name, dir)| add_device(&a, name, dir));
    export_replicated(&a, "db");
    run(&a, "volume create solo --size 16MiB --replicas 1 --node a");
    let home = tempfile::tempdir().unwrap();
    let cli = |line: &str| {
        let mut command = Command::new(binary::path());
        let output = command.env_clear().env("HOME", home.path()).args(line.split(' ')).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let token = a.data().join("admin.token");
    assert_eq!(cli(&format!("context add east --api {} --token-file {}", a.api, token.display())).0, 0);
    assert_eq!(cli("context use east").0, 0);
    assert!(cli("context list").1.contains(&format!("{},{},{}", a.api, b.api, c.api)));
    a.wait_until("the cluster is healthy", || cli("status --exit-code").0 == 0);

    wait_until_exported(&b, "db");
    let host = b.connect("db");
    for command in ["maintenance", "drain", "remove"] {
        assert_fails(&c, &format!("node {command} b"), 2, "reaches target db only through node b");
    }
    assert!(!c.client.node("b").unwrap().draining);
    wait_until_exported(&c, "db");
    let other_path = c.connect("db");
    failover::run_eventually(&c, "node maintenance b");
    assert!(run(&c, "node sole-paths c").contains("in maintenance"));
    run(&c, "node maintenance b --end");
    drop((host, other_path));

    b.wait_until("the metric has the free space of one node", || {
        let metrics = b.metrics();
        let value = metrics.lines().find_map(|it| it.strip_prefix("ashlar_cluster_usable_free_bytes "));
        value.is_some_and(|bytes| (400 << 20..800 << 20).contains(&bytes.parse::<u64>().unwrap()))
    });
    wait_until_healthy(&b);
    wait_until_healthy(&c);
    a.signal("STOP");
    b.wait_until("one finding remains", || {
        let (code, text) = cli("status --exit-code --output json");
        let status = serde_json::from_str::<ashlar_api::StatusView>(&text);
        code == 11 && status.is_ok_and(|it| it.findings.len() == 1 && it.nodes[0].down_since_ms.is_some())
    });
    for line in ["status", "volume list", "volume show solo", "group list", "device list", "node list"] {
        let (code, text) = cli(line);
        assert!(code == 0 && text.contains("last known, ") && !text.contains("unknown"), "{line}: {text}");
    }
    assert!(cli("node sole-paths b").1.contains("did not answer: a"));
    assert_eq!(cli("target create new").0, 0);
}

/// A plugin on a storage node is given only that node, which restarts in every update.
#[test]
fn a_driver_outlives_the_only_node_whose_address_it_was_given() {
    let (_dirs, [a, b, c]) = three_nodes();
    let client = ashlar_client::Client::new(&a.api.to_string(), Credentials::of_node(a.data()));
    let cluster = ashlar_attach::Cluster::new(client).learning_addresses();
    let is_known = |node: &Node| {
        cluster.call(|client| Ok(client.addresses())).is_ok_and(|it| it.contains(&node.api.to_string()))
    };
    a.wait_until("the driver knows the other nodes", || is_known(&b) && is_known(&c));
    a.signal("KILL");
    b.wait_until("another node answers the driver", || cluster.call(ashlar_client::Client::shares).is_ok());
}
