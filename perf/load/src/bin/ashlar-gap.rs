//! `ashlar-gap`: measures how long a volume's writes pause while another program causes faults.
//!
//! Exit codes: 0 success, 1 the load failed or stalled, 2 usage error.

use std::process::ExitCode;
use std::time::Duration;

use ashlar_load::load::multipath::{HostPlan, Multipath, MultipathError, Paths, Plan};
use clap::Parser;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two commands on a path, with one subsystem.
const PAUSE: Duration = Duration::from_millis(2);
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
    /// NQN of the subsystem, or several with commas between them. They share the load, and the longest interval of any
    /// of them counts.
    nqns: String,
    /// Address and port of each path.
    #[arg(required = true)]
    addresses: Vec<String>,
}

fn measure(Cli { nqns, addresses }: Cli) -> Result<(), MultipathError> {
    let count = nqns.split(',').count() as u32;
    let start = |nqn: &str| {
        let paths = Paths::Nvme { nqn: nqn.into(), addresses: addresses.clone() };
        let host = HostPlan { paths, writes: true, timeout: TIMEOUT / 2 };
        Multipath::start(&Plan { hosts: vec![host], blocks: 1024, pause: PAUSE * count, seed: 1 })
    };
    let loads: Vec<_> = nqns.split(',').map(start).collect();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let wait = |load: &Multipath| match line.as_str() {
            "all" => load.wait_for_paths(10, TIMEOUT),
            _ => load.wait_for_hosts(WRITES, TIMEOUT),
        };
        std::thread::scope(|scope| {
            let waits: Vec<_> = loads.iter().map(|load| scope.spawn(move || wait(load))).collect();
            waits.into_iter().try_for_each(|wait| wait.join().expect("a wait does not panic"))
        })?;
        let longest = loads.iter().map(Multipath::take_longest_gap).max().unwrap_or_default();
        println!("{:.1}", longest.as_secs_f64() * 1e3);
    }
    loads.iter().try_for_each(|load| load.verify_all(TIMEOUT))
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
