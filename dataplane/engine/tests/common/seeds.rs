//! Seed selection for simulation tests, the command that reproduces a failed seed, and the cause of its failure.

pub use ashlar_sim::selection::seeds;
use ashlar_sim::{Failure, Sim};

/// Asserts that the engine's `assertion` has ended a simulation, and no checker before it.
#[track_caller]
pub fn assert_trips(failure: &Failure, assertion: &str) {
    assert!(failure.check == "panic" && failure.message.contains(assertion), "{failure}");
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
