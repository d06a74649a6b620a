//! Wakes a reactor that sleeps in the kernel, from another thread.
//!
//! A sender first publishes its work (pushes to a queue), then rings. A reactor first announces that it will
//! sleep, then checks all queues again. Each side has a full fence between its two steps, so at least one
//! sees the other: either the sender sees the announcement and writes the eventfd, or the reactor sees the
//! work. Ringing a reactor that is awake needs no system call.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;

use crate::cross_thread::{AtomicBool, fence};
use crate::sys;

/// The doorbell of one reactor.
#[derive(Debug)]
pub(crate) struct Doorbell {
    sleeping: AtomicBool,
    event: OwnedFd,
    /// Takes the place of `event`, for which loom cannot wait.
    #[cfg(feature = "loom")]
    pub(crate) signal: ashlar_env::cross_thread::model::Signal,
}

impl Doorbell {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            sleeping: AtomicBool::new(false),
            event: sys::eventfd()?,
            #[cfg(feature = "loom")]
            signal: Default::default(),
        })
    }

    /// Wakes the reactor if it sleeps. Call after the work is visible.
    #[inline]
    pub(crate) fn ring(&self) {
        fence(Ordering::SeqCst);
        if self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::Relaxed) {
            #[cfg(not(feature = "loom"))]
            sys::signal_eventfd(self.event.as_fd());
            #[cfg(feature = "loom")]
            self.signal.set();
        }
    }

    /// Announces that the reactor is about to sleep. It must check all its queues again before sleeping.
    pub(crate) fn announce_sleep(&self) {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Withdraws the sleep announcement.
    pub(crate) fn cancel_sleep(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }

    /// Returns the eventfd that becomes readable when the doorbell rings.
    pub(crate) fn event(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
