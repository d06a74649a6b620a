//! `ashlar-load`: an NVMe/TCP, iSCSI and vhost-user-blk load generator with data verification.
//!
//! Exit codes: 0 success, 1 the load failed, 2 usage error, 3 a read returned wrong data.

use std::process::ExitCode;

use ashlar_load::load::{LoadError, Options, pin_to, run};
use clap::Parser;

/// Load an NVMe/TCP, iSCSI or vhost-user-blk target from one core and report rates, latencies and the target's CPU time.
#[derive(Parser)]
#[command(name = "ashlar-load", version)]
struct Cli {
    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Cli { options } = Cli::parse();
    if let Some(core) = options.cpu
        && let Err(error) = pin_to(core)
    {
        eprintln!("ashlar-load: cannot run on core {core}: {error}");
        return ExitCode::from(2);
    }
    match run(&options) {
        Ok(report) if options.json => match serde_json::to_string(&report) {
            Ok(json) => {
                println!("{json}");
                ExitCode::SUCCESS
            }
            Err(error) => {
                eprintln!("ashlar-load: {error}");
                ExitCode::FAILURE
            }
        },
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("ashlar-load: {error}");
            ExitCode::from(if matches!(error, LoadError::Data(_)) { 3 } else { 1 })
        }
    }
}
