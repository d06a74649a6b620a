//! Simulation of the target against model hosts: randomized seeds, a determinism check, and planted bugs.
//!
//! A seed determines the node (reactors, volumes and their home reactors, subsystems), the hosts, and the
//! network, disk and process faults. Every host command is recorded in its volume's ledger, which checks that
//! each block behaves as a register, that flushed data survives a power failure, and that each sector's stamp
//! identifies its write.
//!
//! `ASHLAR_SEEDS` sets the number of seeds (default 25), `ASHLAR_FIRST_SEED` the first seed, and
//! `ASHLAR_THREADS` the number of threads. With 500 seeds or more, every coverage mark in `scenario::MARKS`
//! must be reached.

mod books;
#[allow(dead_code, reason = "the fuzz targets use the rest")]
#[path = "../common/bytes.rs"]
mod bytes;
mod controller;
mod flaw;
mod host;
mod node;
mod planted;
mod queue;
mod receive;
mod scenario;
mod work;

use std::process::Command;
use std::thread;

use ashlar_sim::{Marks, Report, parse_seed};

use flaw::Flaw;

/// With at least this many seeds, every coverage mark must be reached.
const MANY: u64 = 500;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(parse_seed(&text).unwrap_or_else(|| panic!("{name}={text} is not a number")))
}

/// Totals over many runs.
#[derive(Default)]
struct Sums {
    marks: Vec<(String, u64)>,
    steps: u64,
    failures: Vec<String>,
}

/// Runs every `stride`th seed in `first..end`, which is one thread's share.
fn run_some(first: u64, end: u64, stride: usize) -> Sums {
    let (marks, mut sums) = (Marks::default(), Sums::default());
    for seed in (first..end).step_by(stride) {
        match scenario::run(seed, Flaw::None) {
            Ok(report) => {
                marks.merge(&report.marks);
                sums.steps += report.steps;
            }
            Err(failure) => sums.failures.push(failure.to_string()),
        }
    }
    sums.marks = marks.all();
    sums
}

#[test]
fn every_seed_keeps_its_promises() {
    let (first, count) = (number("ASHLAR_FIRST_SEED").unwrap_or(0), number("ASHLAR_SEEDS").unwrap_or(25));
    let threads = number("ASHLAR_THREADS").unwrap_or(2).max(1);
    let running: Vec<_> = (0..threads)
        .map(|thread| thread::spawn(move || run_some(first + thread, first + count, threads as usize)))
        .collect();
    let all: Vec<Sums> = running.into_iter().map(|thread| thread.join().expect("no panic escapes")).collect();
    let failures: Vec<&str> = all.iter().flat_map(|sums| &sums.failures).map(String::as_str).collect();
    let reached = |name: &str| -> u64 {
        all.iter().flat_map(|sums| &sums.marks).filter(|(mark, _)| mark == name).map(|(_, n)| n).sum()
    };
    let steps: u64 = all.iter().map(|sums| sums.steps).sum();
    println!("{count} seeds from {first}, {steps} steps, {} failures", failures.len());
    for mark in scenario::MARKS {
        println!("{:>10}  {mark}", reached(mark));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    let missing: Vec<&&str> = scenario::MARKS.iter().filter(|mark| reached(mark) == 0).collect();
    assert!(count < MANY || missing.is_empty(), "never reached: {missing:?}");
}

/// Formats the summary line of a run.
fn line(report: &Report) -> String {
    format!(
        "seed={:#x} steps={} time={:?} events={} hash={:#018x} disks={:x?}",
        report.seed, report.steps, report.time, report.events, report.event_hash, report.disk_hashes
    )
}

/// Runs only `ASHLAR_SEED`. Failure reports refer to this test for reproduction.
#[test]
#[ignore = "runs the one seed that ASHLAR_SEED names"]
fn one_seed() {
    let seed = number("ASHLAR_SEED").expect("ASHLAR_SEED names the seed");
    match scenario::run(seed, Flaw::None) {
        Ok(report) => println!("\n{}", line(&report)),
        Err(failure) => panic!("{failure}"),
    }
}

/// Runs `seed` in a child process and returns its summary line.
fn elsewhere(seed: u64) -> String {
    let output = Command::new(std::env::current_exe().expect("this test has a file"))
        .args(["--ignored", "--exact", "one_seed", "--nocapture"])
        .env("ASHLAR_SEED", seed.to_string())
        .output()
        .expect("this test runs");
    let text = String::from_utf8(output.stdout).expect("the report is text");
    assert!(output.status.success(), "seed {seed}: {text}");
    text.lines().find(|line| line.starts_with("seed=")).unwrap_or_default().to_owned()
}

/// Determinism: the same seed in two processes yields identical events and disk images.
#[test]
fn one_seed_is_one_run() {
    let mut lines = Vec::new();
    for seed in [0, 1, 2, 7] {
        let (first, second) = (elsewhere(seed), elsewhere(seed));
        assert!(first.contains("hash=") && first.contains("disks="), "{first}");
        assert_eq!(first, second, "two processes disagree about seed {seed}");
        lines.push(first);
    }
    lines.dedup();
    assert_eq!(lines.len(), 4, "two seeds gave the same run");
}
