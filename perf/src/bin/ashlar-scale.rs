//! `ashlar-scale`: measures the control state, the planner and the consensus traffic of a large cluster.

use ashlar_perf::scale::{self, Size};
use clap::{Parser, Subcommand};

/// Measure the control state, the planner and the consensus traffic of a large cluster, in one process.
#[derive(Parser)]
#[command(name = "ashlar-scale", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(flatten)]
    size: Size,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate the placement on 10 and 100 nodes, and print the share of double and triple failures that lose data.
    Loss,
}

fn main() -> std::io::Result<()> {
    let (cli, out) = (Cli::parse(), &mut std::io::stdout());
    match cli.command {
        None => scale::run(cli.size, out),
        Some(Command::Loss) => scale::loss::run(out),
    }
}
