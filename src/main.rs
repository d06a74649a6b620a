//! The `ashlar` binary: assembly of a node, and the command line.

mod cli;
mod metrics;
mod serve;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::main()
}
