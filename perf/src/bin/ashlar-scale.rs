//! `ashlar-scale`: measures the control state, the planner and the consensus traffic of a large cluster.

use ashlar_perf::scale::{self, Size};
use clap::Parser;

/// Measure the control state, the planner and the consensus traffic of a large cluster, in one process.
#[derive(Parser)]
#[command(name = "ashlar-scale", version)]
struct Cli {
    #[command(flatten)]
    size: Size,
}

fn main() -> std::io::Result<()> {
    scale::run(Cli::parse().size, &mut std::io::stdout())
}
