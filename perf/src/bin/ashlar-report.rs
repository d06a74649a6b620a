//! `ashlar-report`: turns `ashlar-load` measurements into tables, plots and a JSON record.
//!
//! Exit codes: 0 success, 1 a file cannot be read, parsed or written, 2 usage error.

use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_perf::report::{
    Machine, Phase, Record, Timeline, draw, draw_timeline, legend, read_samples, suites, table,
};
use clap::Parser;

/// Summarize benchmark samples (JSON lines): medians, ratios between targets, and spread.
#[derive(Parser)]
#[command(name = "ashlar-report", version)]
struct Cli {
    /// Files of measurements, as `perf/compare --json` writes them.
    #[arg(required = true)]
    measurements: Vec<PathBuf>,
    /// Write an SVG chart of each table to this directory.
    #[arg(long, value_name = "FOLDER")]
    svg: Option<PathBuf>,
    /// Write the summary and a description of this machine to this JSON file.
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Summarize latency logs of ashlar-load or fio instead, by phase. Give the start of each phase, in order.
    /// With --svg, also write each log's chart over time, and its data.
    #[arg(long = "phase", value_name = "NAME=UNIX_MS", conflicts_with = "record")]
    phases: Vec<Phase>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let reported = if cli.phases.is_empty() { report(&cli) } else { report_timelines(&cli) };
    match reported {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ashlar-report: {error}");
            ExitCode::FAILURE
        }
    }
}

fn report_timelines(cli: &Cli) -> Result<(), Box<dyn Error>> {
    for file in &cli.measurements {
        let log = fs::read_to_string(file).map_err(|error| error.to_string());
        let timeline = log.and_then(|log| Timeline::new(&log, &cli.phases));
        let timeline = timeline.map_err(|error| format!("{}: {error}", file.display()))?;
        println!("{}", timeline.table());
        if let (Some(folder), Some(name)) = (&cli.svg, file.file_name()) {
            draw_timeline(&timeline, &folder.join(name).with_extension("svg"))?;
            fs::write(folder.join(name).with_extension("csv"), timeline.csv())?;
        }
    }
    Ok(())
}

fn report(cli: &Cli) -> Result<(), Box<dyn Error>> {
    let mut samples = Vec::new();
    for file in &cli.measurements {
        let named = |error: &dyn Error| format!("{}: {error}", file.display());
        let text = fs::read_to_string(file).map_err(|error| named(&error))?;
        samples.extend(read_samples(&text).map_err(|error| named(&error))?);
    }
    let (suites, machine) = (suites(&samples), Machine::this());
    println!("{machine}\n\n{}\n", legend(suites.iter().find_map(|suite| suite.counted_by)));
    for suite in &suites {
        println!("{} {}\n{}\n", suite.protocol, suite.volume, table(suite));
        if let Some(folder) = &cli.svg {
            draw(suite, &folder.join(format!("{}-{}.svg", suite.protocol, suite.volume)))?;
        }
    }
    if let Some(file) = &cli.record {
        let at_unix_seconds = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let record = Record { at_unix_seconds, machine, suites };
        fs::write(file, serde_json::to_string_pretty(&record)? + "\n")
            .map_err(|error| format!("{}: {error}", file.display()))?;
    }
    Ok(())
}
