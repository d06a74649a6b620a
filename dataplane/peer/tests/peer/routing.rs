//! Routing around bad links.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Net, Spawn};
use ashlar_peer::testing::open_tunnel;
use ashlar_peer::{
    BadLink, Client, Config, Encryption, Endpoint, LinkMonitor, NodeId, Outgoing, Refusal, ReplySpace,
    Routes, Symptom,
};
use ashlar_sim::{Crash, LinkFault, Profile, SimEnv};

use crate::cluster::{
    BULK, Cluster, Node, config, echo, eventually, ms, pattern, run, seeds, sleep, try_run,
};

/// Nodes that monitor their links to each other, relay, and echo after 5 ms.
struct Mesh {
    cluster: Cluster,
    nodes: Vec<Node>,
    routes: Vec<Routes>,
}

impl Mesh {
    async fn start(cluster: Cluster, count: u64, relayed_connections_max: usize) -> Self {
        Self::start_with(cluster, count, relayed_connections_max, |_, _, _| true).await
    }

    /// `is_needed` tells from a node's ID and routes whether that node probes a peer.
    async fn start_with(
        cluster: Cluster,
        count: u64,
        relayed_connections_max: usize,
        is_needed: fn(NodeId, &Routes, NodeId) -> bool,
    ) -> Self {
        let start = |id| {
            let (env, config) = (cluster.machine(), Config { relayed_connections_max, ..config() });
            let routes = config.routes.clone();
            let endpoint =
                Endpoint::new(env.clone(), &cluster.identity(id), cluster.directory.clone(), config);
            (Node { id: NodeId(id), env, endpoint }, routes)
        };
        let (nodes, routes): (Vec<_>, Vec<_>) = (0..count).map(start).unzip();
        for (node, routes) in nodes.iter().zip(&routes) {
            let others = nodes.iter().filter(|other| other.id != node.id);
            let peers: BTreeMap<_, _> = others.map(|other| (other.id, vec![other.address_on(0)])).collect();
            let (listener, endpoint) = (node.env.listen(node.address_on(0)).unwrap(), node.endpoint.clone());
            let (mut monitor, routes, id, env) =
                (LinkMonitor::new(&endpoint), routes.clone(), node.id, node.env.clone());
            node.env.spawn(async move {
                loop {
                    monitor.set_peers(&peers, |peer| is_needed(id, &routes, peer));
                    sleep(&env, ms(250)).await;
                }
            });
            node.env.spawn(async move {
                let reactor = endpoint.clone();
                endpoint.serve_or_hand_over(listener, move |_, stream| reactor.accept(stream)).await;
            });
            let node = node.clone();
            node.env.clone().spawn(async move {
                loop {
                    let request = node.endpoint.receive(BULK).await;
                    sleep(&node.env, ms(5)).await;
                    echo(request);
                }
            });
        }
        sleep(&nodes[0].env, ms(1_000)).await;
        Self { cluster, nodes, routes }
    }

    fn cut(&self, a: usize, b: usize, is_down: bool) {
        self.cluster.control.set_partition(self.nodes[a].env.node(), self.nodes[b].env.node(), is_down);
    }

    fn has_bad_links(&self) -> bool {
        self.routes.iter().any(|routes| !routes.bad_links().is_empty())
    }

    /// Makes node 0 call node `to` with 24 KiB, again and again.
    fn load(&self, to: usize) -> Rc<Load> {
        let node = self.nodes[0].clone();
        let (replies, failures) = Default::default();
        let load =
            Rc::new(Load { client: node.client(&self.nodes[to], Encryption::Optional), replies, failures });
        let task = Rc::clone(&load);
        node.env.clone().spawn(async move {
            let payload = [pattern(1, 24 << 10)];
            loop {
                let request = Outgoing { payload: &payload, ..node.outgoing(BULK, &[], ms(60_000)) };
                let result = task.client.call(request, ReplySpace::UpTo(24 << 10)).await;
                let count = if result.is_ok() { &task.replies } else { &task.failures };
                count.update(|count| count + 1);
            }
        });
        load
    }
}

struct Load {
    client: Client<SimEnv>,
    replies: Cell<u64>,
    failures: Cell<u64>,
}

impl Load {
    fn relay(&self) -> Option<NodeId> {
        self.client.status()?.ok()?.relay
    }

    /// Waits for more replies than a bad link can deliver within `limit`.
    async fn flows(&self, env: &SimEnv, limit: Duration) {
        let before = self.replies.get();
        eventually(env, limit, "calls flow", || self.replies.get() >= before + 50).await;
    }
}

#[test]
fn a_bad_link_is_avoided_until_it_works_again() {
    let faults = [
        (None, Symptom::Unreachable),
        (Some(LinkFault::DropsAbove { bytes: 1400 }), Symptom::DropsLargePackets),
        (Some(LinkFault::DropsAbove { bytes: 8000 }), Symptom::DropsLargePackets),
        (Some(LinkFault::Crawls { bytes_per_second: 50_000 }), Symptom::Slow),
    ];
    for seed in seeds(8) {
        let (fault, symptom) = faults[(seed / 2 % 4) as usize];
        let result = try_run(seed, Profile::fault_free(), async move |cluster, env| {
            let mesh = Mesh::start(cluster, 3, 16).await;
            let (control, load) = (&mesh.cluster.control, mesh.load(1));
            load.flows(&env, ms(1_000)).await;
            let [from, to] = [seed % 2, 1 - seed % 2].map(|index| mesh.nodes[index as usize].env.node());
            match fault {
                None => control.set_path_down(from, to, None, true),
                fault => control.set_link_fault(from, to, fault),
            }
            load.flows(&env, ms(2_500)).await;
            let info = load.client.status().unwrap().unwrap();
            assert!(info.relay == Some(NodeId(2)) && info.is_encrypted, "{info:?}");
            let expected = [BadLink { peer: NodeId(1), symptom, relay: Some(NodeId(2)) }];
            eventually(&env, ms(3_000), "the symptom", || mesh.routes[0].bad_links() == expected).await;
            assert_eq!(mesh.routes[2].bad_links(), []);

            let failures = load.failures.get();
            sleep(&env, ms(5_000)).await;
            assert_eq!(load.relay(), Some(NodeId(2)));
            control.heal_network();
            let is_back = || !mesh.has_bad_links() && mesh.nodes[2].endpoint.stats().relayed == 0;
            eventually(&env, ms(8_000), "the return", is_back).await;
            load.flows(&env, ms(1_000)).await;
            assert_eq!((load.relay(), load.failures.get()), (None, failures), "the return fails no call");
        });
        result.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_moderately_slow_link_is_found_while_it_is_idle() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 3, 16).await;
        let [from, to] = [1, 0].map(|index: usize| mesh.nodes[index].env.node());
        mesh.cluster.control.set_link_fault(from, to, Some(LinkFault::Crawls { bytes_per_second: 800_000 }));
        let expected = [BadLink { peer: NodeId(1), symptom: Symptom::Slow, relay: Some(NodeId(2)) }];
        eventually(&env, ms(6_000), "the relay", || mesh.routes[0].bad_links() == expected).await;
    });
}

#[test]
fn a_link_is_probed_while_it_is_used_or_bad() {
    run(async |cluster, env| {
        const VOTER: NodeId = NodeId(2);
        let is_needed = |node, routes: &Routes, peer| node == VOTER || peer == VOTER || routes.is_used(peer);
        let mesh = Mesh::start_with(cluster, 3, 16, is_needed).await;
        let (node, routes, peer) = (&mesh.nodes[0], &mesh.routes[0], NodeId(1));
        let unused_for_long = async || sleep(&env, 2 * config().unused_timeout).await;
        assert!(!routes.is_probed(peer));

        mesh.cut(0, 1, true);
        let client = node.client(&mesh.nodes[1], Encryption::Required);
        eventually(&env, ms(2_000), "the relay", || !routes.bad_links().is_empty()).await;
        unused_for_long().await;
        assert!(!routes.is_used(peer) && routes.is_probed(peer));
        assert!(node.call(&client, BULK, &[]).await.is_ok(), "the first call finds the relay");

        mesh.cut(0, 1, false);
        unused_for_long().await;
        assert!(!routes.is_probed(peer) && !mesh.has_bad_links());
        assert!(node.call(&client, BULK, &[]).await.is_ok());
    });
}

#[test]
fn the_ends_of_a_chain_reach_each_other() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 5, 64).await;
        for a in 0..5 {
            (a + 2..5).for_each(|b| mesh.cut(a, b, true));
        }
        let load = mesh.load(4);
        load.flows(&env, ms(15_000)).await;
        assert_eq!(load.relay(), Some(NodeId(1)));
    });
}

#[test]
fn a_relay_that_fails_is_replaced() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 4, 16).await;
        let load = mesh.load(1);
        mesh.cut(0, 1, true);
        load.flows(&env, ms(2_000)).await;
        let first = load.relay().unwrap();
        mesh.cluster.control.crash(mesh.nodes[first.0 as usize].env.node(), Crash::Power);
        load.flows(&env, ms(3_000)).await;
        assert_eq!(load.relay(), Some(NodeId(5 - first.0)));
    });
}

#[test]
fn a_link_that_keeps_failing_is_trusted_ever_later() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 3, 16).await;
        for probation_ms in [2_000, 5_000, 11_000] {
            mesh.cut(0, 1, true);
            eventually(&env, ms(2_000), "the relay", || !mesh.routes[0].bad_links().is_empty()).await;
            mesh.cut(0, 1, false);
            sleep(&env, ms(probation_ms - 100)).await;
            assert_eq!(mesh.routes[0].bad_links().len(), 1);
            eventually(&env, ms(3_000), "the return", || !mesh.has_bad_links()).await;
        }
    });
}

#[test]
fn a_node_that_stalls_or_dies_has_no_bad_link() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 4, 16).await;
        let (control, load) = (&mesh.cluster.control, mesh.load(1));
        // The target and the observer in turn.
        for (index, time_ms) in [30, 150, 150, 250, 400, 120, 900, 1_200].repeat(4).into_iter().enumerate() {
            control.pause(mesh.nodes[index / 8 % 2].env.node(), ms(time_ms));
            sleep(&env, ms(time_ms + 2)).await;
            assert!(!mesh.has_bad_links());
        }
        assert_eq!(load.failures.get(), 0);
        let target = mesh.nodes[1].env.node();
        control.pause(target, ms(20_000));
        sleep(&env, ms(19_900)).await;
        assert!(mesh.routes[0].has_no_path(NodeId(1)) && !mesh.routes[0].has_no_path(NodeId(2)));
        assert!(control.connection_count(target) < 40, "{} connections", control.connection_count(target));
        load.flows(&env, ms(2_000)).await;
        assert!(!mesh.has_bad_links() && !mesh.routes[0].has_no_path(NodeId(1)));
        control.crash(target, Crash::Power);
        eventually(&env, ms(3_000), "no path", || mesh.routes[0].has_no_path(NodeId(1))).await;
        assert!(!mesh.has_bad_links());
    });
}

#[test]
fn a_bad_link_without_a_relay_is_reported() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 2, 16).await;
        let [from, to] = [0, 1].map(|index: usize| mesh.nodes[index].env.node());
        mesh.cluster.control.set_link_fault(from, to, Some(LinkFault::DropsAbove { bytes: 1400 }));
        let expected = [BadLink { peer: NodeId(1), symptom: Symptom::DropsLargePackets, relay: None }];
        eventually(&env, ms(8_000), "the report", || mesh.routes[0].bad_links() == expected).await;
        assert!(mesh.routes[0].has_no_path(NodeId(1)));
        mesh.cluster.control.heal_network();
        eventually(&env, ms(3_000), "the repair", || !mesh.has_bad_links()).await;
    });
}

#[test]
fn a_slow_link_without_a_relay_is_reported() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 2, 16).await;
        let [from, to] = [0, 1].map(|index: usize| mesh.nodes[index].env.node());
        mesh.cluster.control.set_link_fault(from, to, Some(LinkFault::Crawls { bytes_per_second: 400_000 }));
        let expected = [BadLink { peer: NodeId(1), symptom: Symptom::Slow, relay: None }];
        eventually(&env, ms(30_000), "the report", || mesh.routes[0].bad_links() == expected).await;
        assert!(mesh.routes[0].is_slow(NodeId(1)) && !mesh.routes[0].has_no_path(NodeId(1)));
        mesh.cluster.control.heal_network();
        eventually(&env, ms(3_000), "the repair", || !mesh.routes[0].is_slow(NodeId(1))).await;
    });
}

#[test]
fn a_relay_serves_only_members_and_within_its_limit() {
    run(async |cluster, env| {
        let mesh = Mesh::start(cluster, 4, 2).await;
        let relay = &mesh.nodes[2];
        let open = async |from: usize, claim: u64, target: u64| {
            open_tunnel(&mesh.nodes[from].endpoint, relay.contact(), NodeId(claim), NodeId(target)).await
        };
        assert_eq!(open(0, 3, 1).await.err(), Some(Refusal::NotAuthenticated.into()));
        for target in [0, 2, 77] {
            assert_eq!(open(0, 0, target).await.err(), Some(Refusal::Unavailable.into()));
        }
        mesh.cluster.directory.removed.borrow_mut().insert(NodeId(3));
        assert_eq!(open(3, 3, 1).await.err(), Some(Refusal::NotMember.into()));
        assert_eq!(open(0, 0, 3).await.err(), Some(Refusal::Unavailable.into()));

        let _held = [open(0, 0, 1).await.unwrap(), open(1, 1, 0).await.unwrap()];
        assert_eq!(open(0, 0, 1).await.err(), Some(Refusal::Unavailable.into()));
        eventually(&env, ms(10_000), "silent tunnels close", || relay.endpoint.stats().relayed == 0).await;
        assert!(open(0, 0, 1).await.is_ok());
    });
}
