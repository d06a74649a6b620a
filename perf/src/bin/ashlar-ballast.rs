//! `ashlar-ballast`: makes the only group of a stopped cluster look like one of terabytes.

use std::process::ExitCode;

use ashlar_perf::ballast::{self, Plan};
use clap::Parser;

/// Add the metadata of compacted segments, without their data, to the only group of a stopped test cluster.
///
/// The devices should be sparse files. The group must not be scrubbed, checked or rebuilt afterwards.
#[derive(Parser)]
#[command(name = "ashlar-ballast", version)]
struct Cli {
    #[command(flatten)]
    plan: Plan,
}

fn main() -> ExitCode {
    let added = ballast::add(&Cli::parse().plan).inspect_err(|error| eprintln!("ashlar-ballast: {error}"));
    if added.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
