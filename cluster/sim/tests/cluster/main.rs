//! Runs seeds of all scenarios, and checks that their checkers detect planted bugs.
//!
//! `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS` select the seeds. Without them, each of a scenario's coverage marks must be
//! reached. `ASHLAR_LOG=info` prints the faults and the nodes' logs.

mod classes;
mod clones;
mod cluster;
mod damage;
mod dedup;
mod encryption;
mod erasure;
mod healing;
mod lifecycle;
mod locality;
mod many_groups;
mod many_nodes;
mod many_volumes;
mod nodes;
mod partial;
mod rebuilds;
mod recovery;
mod refusals;
mod remedies;
mod sites;
mod stores;
mod transfer;
mod vhost;

use ashlar_sim::{Failure, Report};
use ashlar_target_sim::seeds;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Prefixes each log line with the virtual time, the node and the reactor.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        writer.write_str(&ashlar_cluster_sim::log::prefix())
    }
}

/// Runs the selected seeds, by default the first `default_count`.
fn run_seeds(default_count: u64, wanted_marks: &[&str], run: impl Fn(u64) -> Result<Report, Failure>) {
    if let Ok(filter) = std::env::var("ASHLAR_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime);
        let _ = subscriber.with_ansi(false).with_test_writer().try_init();
    }
    seeds::run(default_count, wanted_marks, &run);
}

fn are_seeds_selected() -> bool {
    seeds::setting("ASHLAR_FIRST_SEED").is_some() || seeds::setting("ASHLAR_SEEDS").is_some()
}
