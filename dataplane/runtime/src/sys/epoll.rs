//! An epoll instance that waits with nanosecond timeouts.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::ptr;
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};

use super::check;

// `Epoll::wait` passes rustix's events to libc.
const _: () = assert!(size_of::<Event>() == size_of::<libc::epoll_event>());
const _: () = assert!(align_of::<Event>() == align_of::<libc::epoll_event>());

/// Allocates a buffer for `count` events.
pub(crate) fn event_buffer(count: usize) -> Vec<Event> {
    vec![Event { flags: EventFlags::empty(), data: EventData::new_u64(0) }; count]
}

/// An epoll instance. A wait that a signal interrupts returns 0 events.
pub(crate) struct Epoll(OwnedFd);

impl Epoll {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Watches `fd` for `events`, which are reported with `token`. The watch ends when `fd` is closed.
    pub(crate) fn add(&self, fd: impl AsFd, events: EventFlags, token: u64) -> io::Result<()> {
        Ok(epoll::add(&self.0, fd, EventData::new_u64(token), events)?)
    }

    /// Stops watching `fd`.
    pub(crate) fn delete(&self, fd: impl AsFd) -> io::Result<()> {
        Ok(epoll::delete(&self.0, fd)?)
    }

    /// Fetches pending events without blocking and returns their number.
    pub(crate) fn poll(&self, events: &mut [Event]) -> io::Result<usize> {
        self.wait_rounded(events, Some(0))
    }

    /// Waits at most `timeout_ns` (`None`: indefinitely) for events and returns their number.
    ///
    /// This calls `epoll_pwait2` through libc, because rustix either rounds the timeout up to milliseconds
    /// or, with its `linux_5_11` feature, has no fallback for older kernels.
    pub(crate) fn wait(&self, events: &mut [Event], timeout_ns: Option<u64>) -> io::Result<usize> {
        let buffer = events.as_mut_ptr().cast();
        let capacity = events.len() as libc::c_int;
        let timeout = timeout_ns.map(|ns| libc::timespec {
            tv_sec: (ns / 1_000_000_000).min(i32::MAX as u64) as libc::time_t,
            tv_nsec: (ns % 1_000_000_000) as libc::c_long,
        });
        let timeout = timeout.as_ref().map_or(ptr::null(), ptr::from_ref);
        // SAFETY: `Event` has the layout of `epoll_event`, so `buffer` is valid for writes of `capacity`
        // entries. `timeout` is null or valid for reads, and no signal mask is passed.
        let result =
            unsafe { libc::epoll_pwait2(self.0.as_raw_fd(), buffer, capacity, timeout, ptr::null()) };
        match check(result) {
            // Linux before 5.11, and valgrind.
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => self.wait_rounded(events, timeout_ns),
            result => ignore_interrupt(result.map(|count| count as usize)),
        }
    }

    /// Waits like [`Self::wait`], with the timeout rounded up to whole milliseconds.
    fn wait_rounded(&self, events: &mut [Event], timeout_ns: Option<u64>) -> io::Result<usize> {
        // rustix would use `epoll_pwait2` for a longer timeout.
        const TIMEOUT_MAX: Duration = Duration::from_millis(i32::MAX as u64);
        let timeout = timeout_ns.map(|ns| {
            let timeout = Duration::from_nanos(ns).min(TIMEOUT_MAX);
            Timespec { tv_sec: timeout.as_secs().cast_signed(), tv_nsec: timeout.subsec_nanos().into() }
        });
        ignore_interrupt(epoll::wait(&self.0, events, timeout.as_ref()).map_err(io::Error::from))
    }
}

fn ignore_interrupt(count: io::Result<usize>) -> io::Result<usize> {
    match count {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
        count => count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::{eventfd, monotonic_ns, signal_eventfd};

    #[test]
    fn waits_last_at_least_the_timeout_and_report_events() {
        for wait in [Epoll::wait, Epoll::wait_rounded] {
            let (epoll, event) = (Epoll::new().unwrap(), eventfd().unwrap());
            epoll.add(&event, EventFlags::IN, 7).unwrap();
            let mut events = event_buffer(4);
            let start_ns = monotonic_ns();
            assert_eq!(wait(&epoll, &mut events, Some(1_500_000)).unwrap(), 0);
            assert!(monotonic_ns() - start_ns >= 1_500_000);
            signal_eventfd(event.as_fd());
            for timeout_ns in [None, Some(u64::MAX)] {
                assert_eq!(wait(&epoll, &mut events, timeout_ns).unwrap(), 1);
                let Event { flags, data } = events[0];
                assert_eq!((flags, data.u64()), (EventFlags::IN, 7));
            }
        }
    }
}
