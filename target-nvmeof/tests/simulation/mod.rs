//! Simulation of the target against model hosts: randomized seeds, a determinism check, and planted bugs.
//!
//! A seed determines the node (reactors, volumes and their home reactors, subsystems), the hosts, and the
//! network, disk and process faults. Every host command is recorded in its volume's checker, which checks
//! that each block behaves as a register, that flushed data survives a power failure, and that each sector's
//! stamp identifies its write.
//!
//! `ASHLAR_SEEDS` sets the number of seeds (default 25), `ASHLAR_FIRST_SEED` the first seed, and
//! `ASHLAR_THREADS` the number of threads. With 500 seeds or more, every coverage mark in `scenario::MARKS`
//! must be reached.

mod bugs;
mod controller;
mod host;
mod model;
mod node;
mod planted;
mod queue;
mod receive;
mod scenario;
mod workload;

use std::process::Command;
use std::thread;

use ashlar_sim::{Marks, Report, parse_seed};

use bugs::Bug;

/// With at least this many seeds, every coverage mark must be reached.
const FULL_COVERAGE_SEEDS: u64 = 500;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(parse_seed(&text).unwrap_or_else(|| panic!("{name}={text} is not a number")))
}

/// Totals over many runs.
#[derive(Default)]
struct Totals {
    marks: Vec<(String, u64)>,
    steps: u64,
    failures: Vec<String>,
}

/// Runs every `stride`th seed in `first..end`, which is one thread's share.
fn run_stride(first: u64, end: u64, stride: usize) -> Totals {
    let (marks, mut totals) = (Marks::default(), Totals::default());
    for seed in (first..end).step_by(stride) {
        match scenario::run(seed, Bug::None) {
            Ok(report) => {
                marks.merge(&report.marks);
                totals.steps += report.steps;
            }
            Err(failure) => totals.failures.push(failure.to_string()),
        }
    }
    totals.marks = marks.all();
    totals
}

#[test]
fn all_seeds_pass_the_checks() {
    let (first, count) = (number("ASHLAR_FIRST_SEED").unwrap_or(0), number("ASHLAR_SEEDS").unwrap_or(25));
    let threads = number("ASHLAR_THREADS").unwrap_or(2).max(1);
    let running: Vec<_> = (0..threads)
        .map(|thread| thread::spawn(move || run_stride(first + thread, first + count, threads as usize)))
        .collect();
    let all: Vec<Totals> =
        running.into_iter().map(|thread| thread.join().expect("the thread does not panic")).collect();
    let failures: Vec<&str> = all.iter().flat_map(|totals| &totals.failures).map(String::as_str).collect();
    let reached = |name: &str| -> u64 {
        all.iter().flat_map(|totals| &totals.marks).filter(|(mark, _)| mark == name).map(|(_, n)| n).sum()
    };
    let steps: u64 = all.iter().map(|totals| totals.steps).sum();
    println!("{count} seeds from {first}, {steps} steps, {} failures", failures.len());
    for mark in scenario::MARKS {
        println!("{:>10}  {mark}", reached(mark));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    let missing: Vec<&&str> = scenario::MARKS.iter().filter(|mark| reached(mark) == 0).collect();
    assert!(count < FULL_COVERAGE_SEEDS || missing.is_empty(), "never reached: {missing:?}");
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
#[ignore = "runs only the seed in ASHLAR_SEED"]
fn one_seed() {
    let seed = number("ASHLAR_SEED").expect("ASHLAR_SEED must be set");
    match scenario::run(seed, Bug::None) {
        Ok(report) => println!("\n{}", line(&report)),
        Err(failure) => panic!("{failure}"),
    }
}

/// Runs `seed` in a child process and returns its summary line.
fn run_in_child_process(seed: u64) -> String {
    let output = Command::new(std::env::current_exe().expect("the test binary has a path"))
        .args(["--ignored", "--exact", "simulation::one_seed", "--nocapture"])
        .env("ASHLAR_SEED", seed.to_string())
        .output()
        .expect("the test binary can be executed");
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    assert!(output.status.success(), "seed {seed}: {text}");
    text.lines().find(|line| line.starts_with("seed=")).unwrap_or_default().to_owned()
}

/// Determinism: the same seed in two processes yields identical events and disk images.
#[test]
fn a_seed_reproduces_its_run() {
    let mut lines = Vec::new();
    for seed in [0, 1, 2, 7] {
        let (first, second) = (run_in_child_process(seed), run_in_child_process(seed));
        assert!(first.contains("hash=") && first.contains("disks="), "{first}");
        assert_eq!(first, second, "two processes disagree about seed {seed}");
        lines.push(first);
    }
    lines.dedup();
    assert_eq!(lines.len(), 4, "two seeds gave the same run");
}
