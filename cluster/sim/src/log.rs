//! The context of log messages. All nodes share one thread, so a message alone does not say where it is from.

use std::cell::RefCell;

use ashlar_sim::Control;

// architecture: allows thread_local, because only the log output depends on it
thread_local! {
    static CURRENT: RefCell<Option<Control>> = const { RefCell::new(None) };
}

/// Detaches the run when it is dropped.
pub(crate) struct Attached;

/// Makes [`prefix`] describe the run of `control`.
pub(crate) fn attach(control: &Control) -> Attached {
    CURRENT.set(Some(control.clone()));
    Attached
}

impl Drop for Attached {
    fn drop(&mut self) {
        CURRENT.take();
    }
}

/// Returns the virtual time in seconds, and the node and reactor of the running task.
#[must_use]
pub fn prefix() -> String {
    let Some(control) = CURRENT.with_borrow(Clone::clone) else { return String::new() };
    let ((node, reactor), micros) = (control.running_on(), control.time().0 / 1_000);
    format!("{:3}.{:06} {node}/{reactor}", micros / 1_000_000, micros % 1_000_000)
}
