//! Silently catches panics caused by corrupt data, whose messages are useless to an operator.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    static SUPPRESSED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` and returns `None` if it panics. The panic message is suppressed, but panics of other threads
/// are still printed.
pub fn catch<T>(work: impl FnOnce() -> T) -> Option<T> {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |info| {
            if !SUPPRESSED.get() {
                before(info);
            }
        }));
    });
    SUPPRESSED.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    SUPPRESSED.set(false);
    outcome.ok()
}
