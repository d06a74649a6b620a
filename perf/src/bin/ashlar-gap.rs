//! `ashlar-gap`: measures how long a volume's writes pause while another program causes faults.
//!
//! Exit codes: 0 success, 1 the load failed or stalled, 2 usage error.

use std::process::ExitCode;
use std::time::Duration;

use ashlar_perf::load::multipath::{HostPlan, Multipath, MultipathError, Paths, Plan};
use clap::Parser;

const TIMEOUT: Duration = Duration::from_secs(60);
/// More writes than can be in flight, so that some were submitted after the request.
const WRITES: u64 = 200;

/// Overwrite and verify the first 4 MiB of namespace 1 over all NVMe/TCP paths.
///
/// For each line of input, wait for further writes and print the longest interval between two acknowledged writes
/// since the previous line, in milliseconds. The line "all" waits for writes on every path. At the end of the
/// input, read all data back.
#[derive(Parser)]
#[command(name = "ashlar-gap", version)]
struct Cli {
    /// NQN of the subsystem.
    nqn: String,
    /// Address and port of each path.
    #[arg(required = true)]
    addresses: Vec<String>,
}

fn measure(Cli { nqn, addresses }: Cli) -> Result<(), MultipathError> {
    let host = HostPlan { paths: Paths::Nvme { nqn, addresses }, writes: true, timeout: TIMEOUT / 2 };
    let plan = Plan { hosts: vec![host], blocks: 1024, pause: Duration::from_millis(2), seed: 1 };
    let load = Multipath::start(&plan);
    for line in std::io::stdin().lines().map_while(Result::ok) {
        if line == "all" {
            load.wait_for_paths(10, TIMEOUT)?;
        } else {
            load.wait_for_hosts(WRITES, TIMEOUT)?;
        }
        println!("{:.1}", load.take_longest_gap().as_secs_f64() * 1e3);
    }
    load.verify_all(TIMEOUT)
}

fn main() -> ExitCode {
    match measure(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ashlar-gap: {error}");
            ExitCode::FAILURE
        }
    }
}
