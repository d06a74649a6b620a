//! An asynchronous reader-writer lock that blocks a lane's writers during a restore or group snapshot.

use std::cell::Cell;

use ashlar_env::sync::WaitList;

/// Writers hold the lock in shared mode. A pending exclusive request blocks new ones, so it cannot starve.
/// The writers that it has blocked go before the next one, so they cannot starve either.
#[derive(Default)]
pub struct RwLock {
    shared_count: Cell<usize>,
    blocked_count: Cell<usize>,
    is_exclusive: Cell<bool>,
    changed: WaitList,
}

/// The shared guard of a writer.
pub struct SharedGuard<'a>(&'a RwLock);

/// The exclusive guard.
pub struct ExclusiveGuard<'a>(&'a RwLock);

/// Counts a writer while it waits for shared access.
struct Blocked<'a>(&'a RwLock);

impl RwLock {
    /// Acquires shared access, waiting while the lock is held or requested exclusively.
    pub async fn shared(&self) -> SharedGuard<'_> {
        if self.is_exclusive.get() {
            self.blocked_count.set(self.blocked_count.get() + 1);
            let _blocked = Blocked(self);
            self.changed.wait_until(|| !self.is_exclusive.get()).await;
        }
        self.shared_count.set(self.shared_count.get() + 1);
        SharedGuard(self)
    }

    /// Returns the number of shared guards.
    pub fn shared_count(&self) -> usize {
        self.shared_count.get()
    }

    /// Acquires exclusive access: blocks new shared guards and waits until all shared guards are dropped.
    pub async fn exclusive(&self) -> ExclusiveGuard<'_> {
        self.changed.wait_until(|| !self.is_exclusive.get() && self.blocked_count.get() == 0).await;
        self.is_exclusive.set(true);
        let exclusive = ExclusiveGuard(self);
        self.changed.wait_until(|| self.shared_count.get() == 0).await;
        exclusive
    }
}

impl ExclusiveGuard<'_> {
    /// Keeps the lock until [`RwLock::unlock_exclusive`].
    pub fn keep_locked(self) {
        std::mem::forget(self);
    }
}

impl RwLock {
    /// Releases exclusive access.
    pub fn unlock_exclusive(&self) {
        self.is_exclusive.set(false);
        self.changed.notify();
    }
}

impl Drop for SharedGuard<'_> {
    fn drop(&mut self) {
        self.0.shared_count.set(self.0.shared_count.get().checked_sub(1).expect("each guard is counted"));
        // An exclusive request may wait although the flag is clear: abandoning a lane unlocks it by force.
        if self.0.shared_count.get() == 0 {
            self.0.changed.notify();
        }
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.blocked_count.set(self.0.blocked_count.get() - 1);
        if self.0.blocked_count.get() == 0 {
            self.0.changed.notify();
        }
    }
}

impl Drop for ExclusiveGuard<'_> {
    fn drop(&mut self) {
        self.0.unlock_exclusive();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Poll, Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_last_writer_wakes_an_exclusive_request_after_a_forced_unlock() {
        let (lock, woken) = (RwLock::default(), Arc::new(Woken::default()));
        let waker = Waker::from(Arc::clone(&woken));
        let cx = &mut Context::from_waker(&waker);
        let Poll::Ready(writer) = pin!(lock.shared()).poll(cx) else { panic!("the lock is free") };
        let mut exclusive = pin!(lock.exclusive());
        assert!(exclusive.as_mut().poll(cx).is_pending());
        lock.unlock_exclusive();
        assert!(exclusive.as_mut().poll(cx).is_pending());
        woken.0.store(false, Ordering::Relaxed);
        drop(writer);
        assert!(woken.0.load(Ordering::Relaxed));
        assert!(exclusive.poll(cx).is_ready());
    }
}
