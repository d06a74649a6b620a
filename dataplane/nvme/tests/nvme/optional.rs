//! Optional commands (Deallocate, Write Zeroes): a controller that hangs on them is not stalled by retries.

use std::time::Duration;

use ashlar_env::Instant;
use ashlar_nvme::testing::{Faults, Model};
use ashlar_nvme::{
    Config, Disposition, Driver, EndReason, IoError, Layout, Operation, Outcome, Request, SubmitError,
};

const ZEROES: Operation = Operation::WriteZeroes { fua: false, deallocate: true };

struct Fixture {
    model: Model,
    driver: Driver,
    now: Instant,
}

impl Fixture {
    /// Returns a ready controller that neither completes nor aborts any I/O command.
    fn unresponsive() -> Self {
        Self::ready(1, Faults { lost: 1000, abort_ignored: 1000, ..Faults::default() })
    }

    fn ready(seed: u64, faults: Faults) -> Self {
        let layout = Layout::new(1, 8);
        let mut fixture = Self {
            model: Model::new(seed, faults, layout),
            driver: Driver::new(Config::new(layout)),
            now: Instant(1),
        };
        fixture.poll_until(|fixture| fixture.driver.is_ready().then_some(()));
        fixture
    }

    fn poll_until<T>(&mut self, mut found: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..1_000_000 {
            if let Some(found) = found(self) {
                return found;
            }
            self.now = self.now.plus(Duration::from_millis(1));
            self.model.advance(self.now);
            self.driver.poll(&mut self.model, self.now);
        }
        panic!("the condition was never met");
    }

    fn submit(&mut self, token: u64, operation: Operation) -> Result<(), SubmitError> {
        let blocks = if operation == Operation::Flush { 0 } else { 8 };
        let request = Request { token, nsid: 1, operation, lba: 0, blocks, runs: &[] };
        self.driver.submit(&mut self.model, self.now, 0, &request)
    }

    fn outcome(&mut self) -> Outcome {
        self.poll_until(|fixture| fixture.driver.pop_outcome())
    }
}

/// Completes `operations` on a controller with a volatile cache, which then fails. Returns why the driver has ended, or
/// `None` if it has reset the controller.
fn end_after(operations: &[Operation]) -> Option<EndReason> {
    let mut fixtures = (0..20).map(|seed| Fixture::ready(seed, Faults::default()));
    let mut fixture = fixtures.find(|it| it.driver.volatile_cache()).expect("most seeds have a cache");
    for operation in operations {
        fixture.submit(7, *operation).unwrap();
        assert_eq!(fixture.outcome().result, Ok(()));
    }
    fixture.model.fail();
    fixture.poll_until(|fixture| {
        let driver = &fixture.driver;
        (driver.ended().is_some() || driver.counters().resets == 1 && driver.is_ready()).then_some(())
    });
    fixture.driver.ended().cloned()
}

/// Callers do not flush after a deallocation, so it must not count as a write lost with the volatile cache.
#[test]
fn a_deallocation_does_not_count_as_unflushed_data() {
    assert_eq!(end_after(&[Operation::Flush, Operation::Deallocate]), None);
    assert_eq!(end_after(&[Operation::Flush, ZEROES]), Some(EndReason::LostCache));
}

/// The cache may still have the writes of an earlier driver. A host can read those, and expects a flush to cover them.
#[test]
fn the_cache_counts_as_unflushed_until_the_first_flush() {
    assert_eq!(end_after(&[]), Some(EndReason::LostCache));
    assert_eq!(end_after(&[Operation::Flush]), None);
}

#[test]
fn a_timed_out_optional_command_is_not_retried() {
    for operation in [Operation::Deallocate, ZEROES] {
        let mut fixture = Fixture::unresponsive();
        fixture.submit(7, operation).unwrap();
        let outcome = fixture.outcome();
        assert_eq!((outcome.token, outcome.result.clone()), (7, Err(IoError::TimedOut(1))));
        assert_ne!(outcome.result.unwrap_err().disposition(operation), Disposition::Latched);
        // The queue reset dropped the command, and the controller is healthy.
        let counters = fixture.driver.counters();
        assert_eq!((counters.queue_resets, counters.resets, counters.retried), (1, 0, 0));
        fixture.model.clear_faults();
        fixture.poll_until(|fixture| fixture.driver.can_submit(0).then_some(()));
        fixture.submit(8, Operation::Flush).unwrap();
        assert_eq!(fixture.outcome().result, Ok(()));
    }
}

#[test]
fn a_timed_out_mandatory_command_is_retried() {
    let mut fixture = Fixture::unresponsive();
    fixture.submit(7, Operation::Flush).unwrap();
    assert_eq!(fixture.outcome().result, Err(IoError::TimedOut(3)));
}

#[test]
fn a_command_above_the_controller_limit_is_rejected() {
    let mut fixture = Fixture::unresponsive();
    let info = fixture.driver.info().unwrap();
    let limits = [Operation::Deallocate, ZEROES, Operation::Verify].map(|op| (op, info.blocks_max(op, 9)));
    assert_eq!(limits.map(|(_, max)| max), [10, 16, 16]);
    for (operation, max) in limits {
        let request = Request { token: 1, nsid: 1, operation, lba: 0, blocks: max + 1, runs: &[] };
        let result = fixture.driver.submit(&mut fixture.model, fixture.now, 0, &request);
        assert_eq!(result, Err(SubmitError::OutOfRange), "{operation:?}");
    }
}
