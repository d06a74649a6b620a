//! An asynchronous reader-writer lock that blocks a lane's writers during a restore.

use std::cell::Cell;

use ashlar_env::sync::WaitList;

/// Writers hold the gate in shared mode. Closing it waits for them to leave and then grants exclusive access.
#[derive(Default)]
pub struct Gate {
    inside: Cell<usize>,
    closed: Cell<bool>,
    changed: WaitList,
}

/// The shared guard of a writer.
pub struct SharedGuard<'a>(&'a Gate);

/// The exclusive guard.
pub struct ExclusiveGuard<'a>(&'a Gate);

impl Gate {
    /// Acquires shared access, waiting until the gate is open.
    pub async fn enter(&self) -> SharedGuard<'_> {
        if self.closed.get() {
            self.changed.wait_until(|| !self.closed.get()).await;
        }
        self.inside.set(self.inside.get() + 1);
        SharedGuard(self)
    }

    /// Returns the number of shared guards.
    pub fn inside(&self) -> usize {
        self.inside.get()
    }

    /// Acquires exclusive access: closes the gate and waits until all shared guards are dropped.
    pub async fn close(&self) -> ExclusiveGuard<'_> {
        self.changed.wait_until(|| !self.closed.get()).await;
        self.closed.set(true);
        let exclusive = ExclusiveGuard(self);
        self.changed.wait_until(|| self.inside.get() == 0).await;
        exclusive
    }
}

impl ExclusiveGuard<'_> {
    /// Keeps the gate closed until [`Gate::reopen`].
    pub fn stay(self) {
        std::mem::forget(self);
    }
}

impl Gate {
    /// Opens the gate again.
    pub fn reopen(&self) {
        self.closed.set(false);
        self.changed.notify();
    }
}

impl Drop for SharedGuard<'_> {
    fn drop(&mut self) {
        self.0.inside.set(self.0.inside.get() - 1);
        if self.0.closed.get() {
            self.0.changed.notify();
        }
    }
}

impl Drop for ExclusiveGuard<'_> {
    fn drop(&mut self) {
        self.0.reopen();
    }
}
