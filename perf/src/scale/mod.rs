//! The scale benchmark: the control state, its planner and the consensus protocol of a large cluster, in one
//! process. `docs/design/cluster-state.md` has the results.

mod cluster;
pub mod loss;
mod traffic;

use std::io::{self, Write};
use std::time::{Duration, Instant};

use ashlar_state::{NodeId, Observations, Observer, PlannerSettings, Scenario, State};

use cluster::{Cluster, NODE_BYTES};

/// The size of the cluster.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Size {
    /// Number of storage nodes, of 3 different sizes.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(4..=60_000))]
    pub nodes: u64,
    /// Number of volumes.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub volumes: u64,
    /// Number of volumes in each group.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    pub volumes_per_group: u64,
    /// Number of Raft members with which the traffic is measured. It is extrapolated to all nodes.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(12..=1024))]
    pub members: u64,
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    (work(), start.elapsed())
}

/// Runs the benchmark, and writes each figure to `out` as soon as it is known.
///
/// # Errors
/// If `out` fails.
///
/// # Panics
/// If the control state refuses a valid command.
pub fn run(size: Size, out: &mut impl Write) -> io::Result<()> {
    for (role, load) in ["leader", "other voter"].iter().zip(traffic::extrapolate(size.members, size.nodes)) {
        let (frames, megabytes, cores) = (load.frames, load.bytes / 1e6, load.seconds);
        writeln!(out, "idle traffic, {role}: {frames:.0} frames/s, {megabytes:.2} MB/s, {cores:.3} cores")?;
    }
    let mut cluster = Cluster::new(size.nodes, &NODE_BYTES, None);
    let ((), elapsed) = timed(|| cluster.create_volumes(size.volumes, size.volumes_per_group));
    let (groups, each) = (cluster.state.catalog().groups().len(), elapsed.div_f64(size.volumes as f64));
    writeln!(out, "creation of {} volumes in {groups} groups: {each:.1?} each", size.volumes)?;
    cluster.report_usage(100);
    let state = &cluster.state;
    writeln!(out, "utilisation after placement: {}", utilisation(state))?;
    let owned =
        || state.membership().nodes().keys().skip(1).map(|node| state.catalog().groups_of(*node).count());
    writeln!(out, "groups per owner: {} to {}", owned().min().unwrap_or(0), owned().max().unwrap_or(0))?;

    let (snapshot, elapsed) = timed(|| state.encode());
    writeln!(out, "snapshot: {:.1} MB, encoded in {elapsed:.1?}", snapshot.len() as f64 / 1e6)?;
    let (decoded, elapsed) = timed(|| State::decode(&snapshot).expect("a valid snapshot"));
    writeln!(out, "snapshot decoded and checked in {elapsed:.1?}")?;
    drop((snapshot, decoded));
    measure_planner(state, out)
}

fn measure_planner(state: &State, out: &mut impl Write) -> io::Result<()> {
    let settings = PlannerSettings { settle_ms: 0, ..PlannerSettings::default() };
    let (moves, elapsed) = timed(|| state.plan(&Observer::default().observe(state, 0, 0), &settings));
    writeln!(out, "planner pass, no failure: {} moves in {elapsed:.1?}", moves.len())?;

    let owned = |node: &NodeId| state.catalog().groups_of(*node).count();
    let dead = state.membership().nodes().keys().copied().max_by_key(owned).expect("the cluster has nodes");
    let mut after = state.clone();
    let (_, elapsed) = timed(|| {
        after.end_incarnation(dead);
        after.finish_reassignments();
    });
    writeln!(out, "reassignment of the {} groups of a dead node: {elapsed:.1?}", owned(&dead))?;
    let seen = Observations { down_ms: [(dead, settings.grace_ms)].into(), ..Observations::default() };
    let (moves, elapsed) = timed(|| after.plan(&seen, &settings));
    writeln!(out, "planner pass, one node lost: {} moves in {elapsed:.1?}", moves.len())?;

    let settings = PlannerSettings { balance: false, ..settings };
    let (forecast, elapsed) = timed(|| state.forecast_with(&Scenario::Lose(dead), &settings));
    let forecast = forecast.expect("the node exists");
    let receivers = forecast.nodes.values().filter(|node| node.received_bytes > 0).count();
    let (moves, at_risk) = (forecast.moves.len(), forecast.at_risk.len());
    writeln!(
        out,
        "forecast of that loss: {moves} moves to {receivers} nodes, {at_risk} at risk, in {elapsed:.1?}"
    )?;
    let (_, elapsed) = timed(|| state.loss_shortfall());
    writeln!(out, "check of the headroom for the largest node of {} TiB: {elapsed:.1?}", NODE_BYTES[2] >> 40)
}

fn utilisation(state: &State) -> String {
    let percents =
        || state.membership().nodes().keys().skip(1).map(|node| state.placer().node_load(*node).percent());
    format!("{} to {} %", percents().min().unwrap_or(0), percents().max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_cluster_is_balanced_and_heals() {
        let mut out = Vec::new();
        run(Size { nodes: 9, volumes: 300, volumes_per_group: 2, members: 12 }, &mut out).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert!(out.contains("300 volumes in 150 groups") && out.contains(", 0 at risk"), "{out}");
        assert!(!out.contains("leader: 0 frames") && !out.contains("lost: 0 moves"), "{out}");
    }
}
