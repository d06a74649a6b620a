//! The share of simultaneous node failures that lose data. The real placer and planner lay out a cluster, and every pair and
//! triple of its nodes is then counted. `docs/durability.md` has the results.

use std::collections::BTreeSet;
use std::io::{self, Write};

use ashlar_state::{ErasureCode, Group, NodeId, Placement};
use serde_json::json;

use super::cluster::Cluster;

/// The capacity of each node.
const NODE_BYTES: u64 = 180_000_000_000_000;

/// The utilisation of the cluster once all volumes are full, in percent.
const FILL_PERCENT: u64 = 60;

/// The number of racks. They have equally many nodes.
const RACKS: u64 = 5;

/// The mean size of a group that keeps one copyset, in GiB.
const SMALL_GIB: u64 = 512;

/// The mean size of a group that gains further copysets, in GiB.
const LARGE_GIB: u64 = 10 << 10;

/// The volumes fill up in this many steps. The planner comes to rest after each.
const GROWTH_STEPS: u64 = 20;

const HEADER: &str = "\
| Nodes | Redundancy | Domain | Groups | Copysets per group | Double: any group | Double: one group | Triple: any group | Triple: one group |
|---|---|---|---|---|---|---|---|---|";

#[derive(Clone, Copy)]
enum Redundancy {
    Replicas(u8),
    Code(&'static str),
}

/// The redundancy, the failure domain and the mean size of all groups of a cluster.
type Case = (Redundancy, &'static str, u64);

const CASES: [Case; 10] = [
    (Redundancy::Replicas(2), "node", SMALL_GIB),
    (Redundancy::Replicas(2), "node", LARGE_GIB),
    (Redundancy::Replicas(2), "rack", SMALL_GIB),
    (Redundancy::Replicas(2), "rack", LARGE_GIB),
    (Redundancy::Replicas(3), "node", SMALL_GIB),
    (Redundancy::Replicas(3), "node", LARGE_GIB),
    (Redundancy::Replicas(3), "rack", SMALL_GIB),
    (Redundancy::Replicas(3), "rack", LARGE_GIB),
    (Redundancy::Code("4+2"), "node", SMALL_GIB),
    (Redundancy::Code("4+2"), "node", LARGE_GIB),
];

/// A set of nodes, with one bit for each id.
type Nodes = u128;

/// The nodes of a copyset, with the number of these nodes whose failure loses data.
type Exposure = (Nodes, u32);

/// Writes the table for 10 and 100 nodes to `out`, in Markdown.
///
/// # Errors
/// If `out` fails.
///
/// # Panics
/// If the control state refuses a valid command, or the planner does not come to rest.
pub fn run(out: &mut impl Write) -> io::Result<()> {
    writeln!(out, "{HEADER}")?;
    for nodes in [10, 100] {
        CASES.into_iter().try_for_each(|case| writeln!(out, "{}", row(nodes, case)))?;
    }
    Ok(())
}

/// Returns a number that looks random, and depends only on `seed`. This is SplitMix64.
fn scramble(seed: u64) -> u64 {
    let mix = |value: u64, shift: u32, factor: u64| (value ^ value >> shift).wrapping_mul(factor);
    let start = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mix(mix(mix(start, 30, 0xbf58_476d_1ce4_e5b9), 27, 0x94d0_49bb_1331_11eb), 31, 1)
}

/// Returns a cluster of `nodes` storage nodes that has filled up with groups of one volume, from 0.4 to 1.6 times the mean size.
fn build(nodes: u64, (redundancy, domain, mean_gib): Case) -> Cluster {
    let mut cluster = Cluster::new(nodes, &[NODE_BYTES], Some(RACKS));
    let (mut new, (data, stored)) = match redundancy {
        Redundancy::Replicas(replicas) => (json!({"replicas": replicas}), (1, replicas)),
        Redundancy::Code(text) => {
            let code = ErasureCode::parse(text).expect("a valid code");
            (json!({"erasure_code": code}), (code.data(), code.shards()))
        }
    };
    new["failure_domain"] = json!(domain);
    let storage = storage_nodes(&cluster);
    let mut placement = Placement { node: None, reachable: storage.iter().copied().collect(), spread: true };
    let data_bytes = nodes * NODE_BYTES / 100 * FILL_PERCENT * u64::from(data) / u64::from(stored);
    for number in 0..data_bytes / (mean_gib << 30) {
        let gib = mean_gib * (400 + scramble(2 * number) % 1201) / 1000;
        (new["name"], new["size_bytes"]) = (json!(format!("g{number}/v")), json!(gib << 30));
        // The node that takes a request owns the new group, and hosts ask any node.
        let node = storage[(scramble(2 * number + 1) % nodes) as usize];
        placement = cluster.create_volume(node, new.clone(), placement);
    }
    (1..=GROWTH_STEPS).for_each(|step| cluster.grow_to(100 * step / GROWTH_STEPS));
    cluster
}

fn storage_nodes(cluster: &Cluster) -> Vec<NodeId> {
    cluster.state.devices().all().values().map(|device| device.node).collect()
}

fn set_of(nodes: impl IntoIterator<Item = NodeId>) -> Nodes {
    nodes.into_iter().fold(0, |set, node| set | 1 << node.0)
}

fn exposures(group: &Group) -> impl Iterator<Item = Exposure> {
    group.store_kinds().flat_map(move |kind| {
        let layout = group.layout_of(kind);
        let fatal_count = u32::from(group.copyset_size(kind) - group.stores_needed_for_reads(kind)) + 1;
        (0..layout.copysets.len()).map(move |at| (set_of(layout.copyset_nodes(at)), fatal_count))
    })
}

/// Returns all sets that consist of `set` and `count` further nodes out of `candidates`.
fn supersets(set: Nodes, candidates: Nodes, count: u32) -> Vec<Nodes> {
    if count == 0 {
        return vec![set];
    }
    let (mut rest, mut found) = (candidates & !set, Vec::new());
    while rest != 0 {
        let node = 1 << rest.trailing_zeros();
        rest ^= node;
        found.extend(supersets(set | node, rest, count - 1));
    }
    found
}

/// Returns the number of the sets of `failures` nodes out of `all` whose failure loses data of any of the `exposures`.
fn count_losses(exposures: impl IntoIterator<Item = Exposure>, all: Nodes, failures: u32) -> usize {
    let reached = exposures.into_iter().filter(|(_, fatal)| *fatal <= failures);
    let smallest: BTreeSet<_> = reached.flat_map(|(nodes, fatal)| supersets(0, nodes, fatal)).collect();
    let losses = smallest.into_iter().flat_map(|set| supersets(set, all, failures - set.count_ones()));
    losses.collect::<BTreeSet<_>>().len()
}

/// Formats `part` of `whole` in percent, with 2 significant digits, or more where these would round to 100.
fn percent(part: usize, whole: usize) -> String {
    if part == 0 || part == whole {
        return format!("{} %", 100 * part / whole);
    }
    let value = 100.0 * part as f64 / whole as f64;
    let decimals = if value >= 99.5 { 2 } else { (1.0 - value.log10().floor()) as usize };
    format!("{value:.decimals$} %")
}

/// Returns the row of the table for a cluster of `nodes` storage nodes. Its figures for one group are those of the worst.
fn row(nodes: u64, case @ (redundancy, domain, mean_gib): Case) -> String {
    let cluster = build(nodes, case);
    let all = set_of(storage_nodes(&cluster));
    let groups = || cluster.state.catalog().groups().values();
    let [double, triple] = [2, 3].map(|failures| {
        let any = count_losses(groups().flat_map(exposures), all, failures);
        let worst = groups().map(|group| count_losses(exposures(group), all, failures)).max().unwrap_or(0);
        let whole = supersets(0, all, failures).len();
        format!("{} | {}", percent(any, whole), percent(worst, whole))
    });
    let count_of = |group: &Group| group.layout.copysets.len().max(group.shard_layout.copysets.len());
    let counts: BTreeSet<_> = groups().map(count_of).collect();
    let copysets = match (counts.first(), counts.last()) {
        (Some(fewest), Some(most)) if fewest < most => format!("{fewest} to {most}"),
        (count, _) => count.unwrap_or(&0).to_string(),
    };
    let redundancy = match redundancy {
        Redundancy::Replicas(replicas) => format!("{replicas} replicas"),
        Redundancy::Code(code) => code.to_owned(),
    };
    let (count, size) = (groups().count(), if mean_gib == SMALL_GIB { "small" } else { "large" });
    format!("| {nodes} | {redundancy} | {domain} | {count} {size} | {copysets} | {double} | {triple} |")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_of_five_nodes_match_a_count_by_hand() {
        let count = |exposures: &[Exposure]| {
            [2, 3].map(|failures| count_losses(exposures.to_vec(), 0b11111, failures))
        };
        // Each pair is in 3 triples, and two pairs with a common node share one of these.
        assert_eq!(count(&[(0b00011, 2), (0b00110, 2), (0b00011, 2)]), [2, 5]);
        assert_eq!(count(&[(0b00111, 3), (0b11100, 3)]), [0, 2]);
        // Any 3 of the 4 shards are fatal. One of the copysets is among these 4 triples.
        assert_eq!(count(&[(0b01111, 3), (0b00111, 3), (0b11100, 3)]), [0, 5]);
    }

    #[test]
    fn tiny_clusters_have_the_evident_shares() {
        // With 3 nodes, every group is on all of them.
        let replicated = row(3, (Redundancy::Replicas(3), "node", LARGE_GIB));
        assert!(replicated.ends_with("| 1 | 0 % | 0 % | 100 % | 100 % |"), "{replicated}");
        // A small group is on 1 of the 6 pairs of 4 nodes, and that pair is in 2 of the 4 triples.
        let mirrored = row(4, (Redundancy::Replicas(2), "node", SMALL_GIB));
        assert!(mirrored.ends_with("| 1 | 100 % | 17 % | 100 % | 50 % |"), "{mirrored}");
    }

    #[test]
    fn published_figures_for_ten_nodes_are_current() {
        let table = CASES.into_iter().fold(HEADER.to_owned(), |table, case| table + "\n" + &row(10, case));
        let page = include_str!("../../../docs/durability.md");
        assert!(
            page.contains(&table),
            "put the output of `ashlar-scale loss` into docs/durability.md:\n{table}"
        );
    }
}
