//! Shutdown of a hung controller: the driver waits for the controller's own timeout, and releases buffers
//! only after DMA is disabled.

use std::time::Duration;

use ashlar_env::Instant;
use ashlar_nvme::testing::{Faults, Model};
use ashlar_nvme::{BufferState, Config, Driver, EndReason, IoError, Layout, Operation, Outcome, Request};

/// The timeout that the model reports in CAP.TO.
const CONTROLLER_TIMEOUT: Duration = Duration::from_millis(500);

/// Shuts down a controller that neither completes commands nor stops. Returns a pending flush's outcome.
fn close(dma_disable_fails: bool) -> Outcome {
    let layout = Layout::new(1, 8);
    let faults = Faults { lost: 1000, unstoppable: true, dma_disable_fails, ..Faults::default() };
    let (mut model, mut driver) = (Model::new(0, faults, layout), Driver::new(Config::new(layout)));
    let mut now = Instant(1);
    let mut poll = |model: &mut Model, driver: &mut Driver| {
        now = now.plus(Duration::from_millis(1));
        model.advance(now);
        driver.poll(model, now);
        now
    };
    while !driver.is_ready() {
        poll(&mut model, &mut driver);
        assert_eq!(driver.ended(), None);
    }
    let began = poll(&mut model, &mut driver);
    let flush = Request { token: 7, nsid: 1, operation: Operation::Flush, lba: 0, blocks: 0, runs: &[] };
    driver.submit(&mut model, began, 0, &flush).unwrap();
    driver.shut_down(&mut model, began);
    loop {
        let now = poll(&mut model, &mut driver);
        if let Some(outcome) = driver.pop_outcome() {
            assert!(now > began.plus(CONTROLLER_TIMEOUT), "the driver did not wait for CAP.TO");
            assert_eq!(driver.ended(), Some(&EndReason::Closed));
            assert_eq!(driver.holds_memory(), dma_disable_fails);
            return outcome;
        }
    }
}

#[test]
fn dma_of_a_hung_controller_is_disabled_before_memory_is_freed() {
    let closed = Err(IoError::Ended(EndReason::Closed));
    assert_eq!(close(false), Outcome { token: 7, result: closed.clone(), memory: BufferState::Free });
    assert_eq!(close(true), Outcome { token: 7, result: closed, memory: BufferState::Held });
}
