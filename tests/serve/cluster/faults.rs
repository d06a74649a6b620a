//! Random kills, pauses and partitions of three nodes under a verifying multipath load.
//!
//! `ASHLAR_FAULTS` sets the number of faults and `ASHLAR_FIRST_SEED` the seed. The seed determines the faults,
//! but their timing depends on the machine. After a failure, the nodes' logs are retained.

use super::network::{HOSTS, Network, address};
use super::*;
use crate::harness::random::{Random, setting};

const NAMES: [&str; 3] = ["a", "b", "c"];
const PEER_PORT: u16 = 7071;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    /// The node and its peers drop each other's packets, but hosts still reach it.
    Partition,
    /// The node receives nothing from its peers, which still receive its packets.
    Inbound,
    /// The peers receive nothing from the node, which still receives their packets.
    Outbound,
    /// The node is also cut off from the hosts, as after a power failure.
    Unplug,
    /// The node and one peer drop each other's packets. The third node reaches both.
    Link,
    /// The node's own connections to its peers stall, but their connections to it work.
    Dialing,
    /// All nodes are killed at once.
    KillAll,
}

impl Fault {
    const ALL: [Self; 9] = [
        Self::Kill,
        Self::Pause,
        Self::Partition,
        Self::Inbound,
        Self::Outbound,
        Self::Unplug,
        Self::Link,
        Self::Dialing,
        Self::KillAll,
    ];
}

struct Cluster<'a> {
    network: &'a Network,
    dirs: [NodeDir; 3],
    nodes: [Option<Node>; 3],
}

impl<'a> Cluster<'a> {
    /// Starts three nodes with a device each, and exports the replicated volume `db`.
    fn start(network: &'a Network) -> Self {
        let mut cluster = Self { network, dirs: NAMES.map(|_| NodeDir::new()), nodes: [None, None, None] };
        for (index, name) in NAMES.into_iter().enumerate() {
            let (dir, ip) = (&cluster.dirs[index], address(index));
            let addresses = [4420, 3260, 7070, PEER_PORT].map(|port| format!("{ip}:{port}"));
            configure_at(dir, name, "", &addresses);
            let mut command = network.on_node(index, &dir.command());
            if index > 0 {
                command.env("ASHLAR_JOIN_TOKEN", join_token(cluster.node(0)));
            }
            cluster.nodes[index] = Some(dir.start_with(command));
            add_device(cluster.node(index), name, dir);
        }
        wait_until_healthy(cluster.node(0));
        export_replicated(cluster.node(0), "db");
        cluster
    }

    fn node(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().expect("the node is running")
    }

    /// Chooses the owner, the leader or any node.
    fn choose_victim(&self, random: &mut Random) -> usize {
        let (role, any) = (random.below(4), random.below(3) as usize);
        let client = &self.node(any).client;
        let name = match role {
            0 | 1 => client.group("db").ok().map(|group| group.owner),
            2 => client.status().ok().and_then(|status| status.leader),
            _ => None,
        };
        NAMES.iter().position(|other| Some(*other) == name.as_deref()).unwrap_or(any)
    }

    fn inject(&mut self, fault: Fault, victim: usize, random: &mut Random) {
        let peers = [(victim + 1) % 3, (victim + 2) % 3];
        let network = self.network;
        let cut = |from: usize, to: usize| network.drop_at(to, &format!("ip saddr {}", address(from)));
        match fault {
            Fault::Kill => self.nodes[victim].take().unwrap().crash(),
            Fault::KillAll => self.nodes.iter_mut().filter_map(Option::take).for_each(Node::crash),
            Fault::Pause => self.node(victim).signal("STOP"),
            Fault::Inbound => peers.into_iter().for_each(|peer| cut(peer, victim)),
            Fault::Outbound => peers.into_iter().for_each(|peer| cut(victim, peer)),
            Fault::Partition | Fault::Unplug => {
                if fault == Fault::Unplug {
                    network.drop_at(victim, &format!("ip saddr {HOSTS}"));
                }
                for peer in peers {
                    cut(peer, victim);
                    cut(victim, peer);
                }
            }
            Fault::Link => {
                let peer = peers[random.below(2) as usize];
                cut(peer, victim);
                cut(victim, peer);
            }
            Fault::Dialing => {
                let matching = format!("ip saddr {} tcp dport {PEER_PORT}", address(victim));
                peers.into_iter().for_each(|peer| network.drop_at(peer, &matching));
            }
        }
    }

    fn repair(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::Kill | Fault::KillAll => std::thread::scope(|scope| {
                // No node becomes ready without a quorum, so they start concurrently.
                for (index, (node, dir)) in self.nodes.iter_mut().zip(&self.dirs).enumerate() {
                    if node.is_none() {
                        let command = self.network.on_node(index, &dir.command());
                        scope.spawn(move || *node = Some(dir.start_with(command)));
                    }
                }
            }),
            Fault::Pause => self.node(victim).signal("CONT"),
            _ => self.network.heal(),
        }
    }

    /// Waits until all nodes are up, the group has all its replicas, and every path carries I/O.
    fn wait_until_recovered(&mut self, load: &Multipath) {
        self.nodes.iter_mut().flatten().for_each(Node::assert_running);
        load.wait_for_paths(1, TIMEOUT).unwrap();
        wait_until_rebuilt(self.node(0), load);
        load.verify_all(TIMEOUT).unwrap();
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let logs = tempfile::Builder::new().prefix("ashlar-faults-").tempdir().unwrap().keep();
        for (name, dir) in NAMES.iter().zip(&self.dirs) {
            let _ = std::fs::copy(dir.path("log"), logs.join(name));
        }
        eprintln!("the logs of the nodes are in {}", logs.display());
    }
}

fn run_faults(network: &Network, seed: u64, faults: u64) {
    let mut cluster = Cluster::start(network);
    let load = start_load(&[0, 1, 2].map(|index| cluster.node(index)), "db", seed);
    let (mut random, began) = (Random::new(seed), Instant::now());
    for number in 0..faults {
        // Even the shortest run loses a node in each basic way.
        let is_basic = number < 4;
        let fault =
            Fault::ALL[if is_basic { number } else { random.below(Fault::ALL.len() as u64) } as usize];
        // A brief fault may end before or during a failover, and may hit a cluster that is still recovering.
        let is_brief = !is_basic && (fault == Fault::KillAll || random.below(2) == 0);
        if !is_brief {
            cluster.wait_until_recovered(&load);
        }
        let victim = cluster.choose_victim(&mut random);
        let at = began.elapsed().as_secs_f64();
        print!("seed {seed}, fault {number} at {at:.1} s: {fault:?} of {}, brief: {is_brief}", NAMES[victim]);
        load.take_longest_gap();
        cluster.inject(fault, victim, &mut random);
        if is_brief {
            std::thread::sleep(Duration::from_millis(random.below(2500)));
        } else {
            load.wait_for_hosts(100, TIMEOUT).unwrap();
            load.verify_all(TIMEOUT).unwrap();
        }
        println!("; writes paused for {} ms", load.take_longest_gap().as_millis());
        cluster.repair(fault, victim);
        load.wait_for_hosts(10, TIMEOUT).unwrap();
    }
    cluster.wait_until_recovered(&load);
    let (writes, reads) = load.totals();
    println!("seed {seed}: {faults} faults, {writes} writes, {reads} checked reads, {:.0?}", began.elapsed());
    drop(load);
    assert_replicas_are_valid(cluster.node(0), "db");
}

#[test]
fn no_write_is_lost_and_no_read_is_stale() {
    let (seed, faults) = (setting("ASHLAR_FIRST_SEED", 1), setting("ASHLAR_FAULTS", 4));
    match Network::new() {
        Ok(network) => network.enter(|| run_faults(&network, seed, faults)),
        Err(reason) => {
            assert!(std::env::var_os("ASHLAR_GATE").is_none(), "{reason}");
            eprintln!("skipped: {reason}");
        }
    }
}

#[test]
fn the_load_detects_lost_writes() {
    let dir = member("a");
    let node = dir.start();
    add_device(&node, "a", &dir);
    run(&node, "volume create db --size 16MiB");
    run(&node, "target create db --any-host");
    run(&node, "target attach db db");
    run(&node, "snapshot create db@empty");
    let load = start_load(&[&node], "db", 1);
    load.wait_for_hosts(20, TIMEOUT).unwrap();
    run(&node, "snapshot restore db@empty --force --yes");
    let error = load.verify_all(TIMEOUT).unwrap_err().to_string();
    assert!(error.contains("acknowledged, but found zeros"), "{error}");
}
