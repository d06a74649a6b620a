//! Eventfds that are shared with another process.
//!
//! That process decides whether a read or a write of the eventfd blocks, so this one does neither. It waits for edges
//! in epoll. It signals by submitting an empty asynchronous read, whose completion the kernel reports to the eventfd.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::task::Context;

use ashlar_env::ipc::{EventReceiver, EventSender};

use super::{Descriptor, Watched, sealed_memory};
use crate::sys;

/// The number of completions that are discarded together.
const COMPLETIONS_MAX: libc::c_long = 64;
/// `IOCB_FLAG_RESFD` of `linux/aio_abi.h`.
const SIGNALS_EVENTFD: u32 = 1;

/// An eventfd that wakes a task of this reactor.
pub struct EventFdReceiver(pub(super) Watched);

impl EventReceiver for EventFdReceiver {
    #[inline]
    fn register(&self, cx: &Context<'_>) {
        self.0.state.wait_readable(cx);
    }
}

/// An eventfd that this process signals.
pub struct EventFdSender(pub(super) Descriptor);

impl EventSender for EventFdSender {
    fn signal(&self) {
        let event = self.0.as_fd();
        if !SIGNALLER.with(|signaller| signaller.as_ref().is_some_and(|it| it.signal(event))) {
            sys::signal_eventfd(event);
        }
    }
}

thread_local! {
    static SIGNALLER: Option<Signaller> = Signaller::new()
        .inspect_err(|error| {
            tracing::warn!(%error, "cannot use Linux AIO, so a hostile vhost-user front end can block a reactor; raise fs.aio-max-nr");
        })
        .ok();
}

/// `struct iocb` of `linux/aio_abi.h`. With zeros in the unnamed fields, it asks for a read of no bytes.
#[repr(C)]
struct EmptyRead {
    _before: [u32; 5],
    fd: u32,
    _between: [u64; 4],
    flags: u32,
    eventfd: u32,
}

const _: () = assert!(size_of::<EmptyRead>() == 64);

/// A context of Linux AIO. It lasts as long as the process, because destroying it takes milliseconds.
struct Signaller {
    context: libc::c_ulong,
    /// An empty file, reads of which complete at once.
    file: OwnedFd,
    completions: Cell<libc::c_long>,
}

impl Signaller {
    fn new() -> io::Result<Self> {
        let (file, mut context): (_, libc::c_ulong) = (sealed_memory(0)?, 0);
        // SAFETY: `context` is zero and valid for writes, as the call requires.
        if unsafe { libc::syscall(libc::SYS_io_setup, COMPLETIONS_MAX, &raw mut context) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { context, file, completions: Cell::new(0) })
    }

    /// Increments `event`. Returns false if the kernel has refused.
    fn signal(&self, event: BorrowedFd<'_>) -> bool {
        if self.completions.get() >= COMPLETIONS_MAX {
            self.discard_completions();
        }
        let mut read = EmptyRead {
            _before: [0; 5],
            fd: self.file.as_raw_fd().cast_unsigned(),
            _between: [0; 4],
            flags: SIGNALS_EVENTFD,
            eventfd: event.as_raw_fd().cast_unsigned(),
        };
        let mut list = [&raw mut read];
        let count = list.len() as libc::c_long;
        // SAFETY: the list and its entry are valid for reads and writes during the call, and the kernel does not access
        // them afterwards. The read has no buffer.
        let submitted = unsafe { libc::syscall(libc::SYS_io_submit, self.context, count, list.as_mut_ptr()) };
        self.completions.update(|completions| completions + submitted.max(0));
        submitted == count
    }

    #[cold]
    fn discard_completions(&self) {
        // Each is a `struct io_event`.
        let mut events = [[0_u64; 4]; COMPLETIONS_MAX as usize];
        let (count_min, timeout): (libc::c_long, *const libc::timespec) = (0, ptr::null());
        // SAFETY: `events` is valid for writes of `COMPLETIONS_MAX` entries. With a minimum of 0, the call does not wait.
        let count = unsafe {
            let events = events.as_mut_ptr();
            libc::syscall(libc::SYS_io_getevents, self.context, count_min, COMPLETIONS_MAX, events, timeout)
        };
        self.completions.update(|completions| completions - count.max(0));
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::ipc::Accounts;
    use rustix::event::{EventfdFlags, eventfd};

    use super::*;

    #[test]
    fn every_signal_counts_and_a_full_eventfd_does_not_block() {
        let event = eventfd(0, EventfdFlags::empty()).unwrap();
        let charge = Accounts::new(8, u64::MAX).of("host", "events").charge_descriptors(1).unwrap();
        let sender = EventFdSender(Descriptor::new(event.try_clone().unwrap(), charge));
        (0..1000).for_each(|_| sender.signal());
        let mut count = [0_u8; 8];
        assert_eq!(rustix::io::read(&event, &mut count), Ok(8));
        assert_eq!(u64::from_le_bytes(count), 1000);
        assert!(SIGNALLER.with(Option::is_some), "the next signal would block");
        assert_eq!(rustix::io::write(&event, &(u64::MAX - 1).to_le_bytes()), Ok(8));
        sender.signal();
    }
}
