//! Seed selection for simulation tests, and the command that reproduces a failed seed.

use std::ops::Range;

use ashlar_sim::{Sim, parse_seed};

/// Returns the `usual` seeds. `ASHLAR_FIRST_SEED` overrides the first seed and `ASHLAR_SEEDS` the count.
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let first = number("ASHLAR_FIRST_SEED").unwrap_or(usual.start);
    first..first + number("ASHLAR_SEEDS").unwrap_or(usual.end - usual.start)
}

/// Parses environment variable `name` as decimal, or as hexadecimal (`0x1f`) as failure reports print it.
fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(parse_seed(&text).unwrap_or_else(|| panic!("{name}={text} is not a number")))
}

/// Makes a failure of `sim` print the command that reruns the current test with only the failed seed.
pub fn reproducible(sim: Sim) -> Sim {
    let thread = std::thread::current();
    let test = thread.name().expect("each test runs on a thread named after it");
    sim.reproduce_by(&format!(
        "ASHLAR_SEEDS=1 ASHLAR_FIRST_SEED={{seed}} cargo test -p ashlar-engine --test engine -- --exact {test}"
    ))
}

#[test]
fn failure_prints_the_command_that_reproduces_it() {
    let sim = reproducible(Sim::new(0x1f, ashlar_sim::Profile::fault_free()));
    let node = sim.node("node", 1);
    sim.goal_on(node, 0, |_| std::future::pending());
    let command = sim.run().expect_err("the goal never completes").reproduce;
    assert!(command.contains("ASHLAR_FIRST_SEED=0x1f "), "{command}");
    assert!(
        command.ends_with("-- --exact seeds::failure_prints_the_command_that_reproduces_it"),
        "{command}"
    );
}
