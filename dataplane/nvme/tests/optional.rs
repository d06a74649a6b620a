//! Optional commands (Deallocate, Write Zeroes): a controller that hangs on them is not stalled by retries.

use std::time::Duration;

use ashlar_env::Instant;
use ashlar_nvme::testing::{Faults, Model};
use ashlar_nvme::{
    Config, Driver, EndReason, IoError, Layout, Operation, Outcome, Refused, Request, Verdict,
};

const ZEROES: Operation = Operation::WriteZeroes { fua: false, deallocate: true };

struct Bench {
    model: Model,
    driver: Driver,
    now: Instant,
}

impl Bench {
    /// Returns a ready controller that neither completes nor aborts any I/O command.
    fn unresponsive() -> Self {
        Self::ready(1, Faults { lost: 1000, abort_ignored: 1000, ..Faults::default() })
    }

    fn ready(seed: u64, faults: Faults) -> Self {
        let layout = Layout::new(1, 8);
        let mut bench = Self {
            model: Model::new(seed, faults, layout),
            driver: Driver::new(Config::new(layout)),
            now: Instant(1),
        };
        bench.turn_until(|bench| bench.driver.is_ready().then_some(()));
        bench
    }

    fn turn_until<T>(&mut self, mut found: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..1_000_000 {
            if let Some(found) = found(self) {
                return found;
            }
            self.now = self.now.plus(Duration::from_millis(1));
            self.model.advance(self.now);
            self.driver.turn(&mut self.model, self.now);
        }
        panic!("the condition was never met");
    }

    fn submit(&mut self, token: u64, operation: Operation) -> Result<(), Refused> {
        let blocks = if operation == Operation::Flush { 0 } else { 8 };
        let request = Request { token, nsid: 1, operation, lba: 0, blocks, runs: &[] };
        self.driver.submit(&mut self.model, self.now, 0, &request)
    }

    fn outcome(&mut self) -> Outcome {
        self.turn_until(|bench| bench.driver.pop_outcome())
    }
}

/// Callers do not flush after a deallocation, so it must not count as a write lost with the volatile cache.
#[test]
fn a_controller_that_fails_after_a_deallocation_is_used_again() {
    let with_cache = (0..20).map(|seed| Bench::ready(seed, Faults::default()));
    let mut with_cache = with_cache.filter(|bench| bench.driver.volatile_cache());
    for (operation, ended) in [(Operation::Deallocate, None), (ZEROES, Some(EndReason::LostCache))] {
        let mut bench = with_cache.next().expect("most seeds have a cache");
        bench.submit(7, operation).unwrap();
        assert_eq!(bench.outcome().result, Ok(()));
        bench.model.fail();
        bench.turn_until(|bench| {
            let driver = &bench.driver;
            (driver.ended().is_some() || driver.counters().resets == 1 && driver.is_ready()).then_some(())
        });
        assert_eq!(bench.driver.ended(), ended.as_ref());
    }
}

#[test]
fn a_timed_out_optional_command_is_not_retried() {
    for operation in [Operation::Deallocate, ZEROES] {
        let mut bench = Bench::unresponsive();
        bench.submit(7, operation).unwrap();
        let outcome = bench.outcome();
        assert_eq!((outcome.token, outcome.result.clone()), (7, Err(IoError::TimedOut(1))));
        assert_ne!(outcome.result.unwrap_err().verdict(operation), Verdict::Latched);
        // The queue reset dropped the command, and the controller is healthy.
        let counters = bench.driver.counters();
        assert_eq!((counters.queue_resets, counters.resets, counters.retried), (1, 0, 0));
        bench.model.heal();
        bench.turn_until(|bench| bench.driver.has_room(0).then_some(()));
        bench.submit(8, Operation::Flush).unwrap();
        assert_eq!(bench.outcome().result, Ok(()));
    }
}

#[test]
fn a_timed_out_mandatory_command_is_retried() {
    let mut bench = Bench::unresponsive();
    bench.submit(7, Operation::Flush).unwrap();
    assert_eq!(bench.outcome().result, Err(IoError::TimedOut(3)));
}

#[test]
fn a_command_above_the_controller_limit_is_rejected() {
    let mut bench = Bench::unresponsive();
    let info = bench.driver.info().unwrap();
    let limits = [Operation::Deallocate, ZEROES, Operation::Verify].map(|it| (it, info.blocks_max(it, 9)));
    assert_eq!(limits.map(|(_, most)| most), [10, 16, 16]);
    for (operation, most) in limits {
        let request = Request { token: 1, nsid: 1, operation, lba: 0, blocks: most + 1, runs: &[] };
        let refused = bench.driver.submit(&mut bench.model, bench.now, 0, &request);
        assert_eq!(refused, Err(Refused::OutOfRange), "{operation:?}");
    }
}
