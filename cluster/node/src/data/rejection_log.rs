//! Logging of rejected host connections. The number and length of the lines are bounded, regardless of how
//! many hosts connect and which names they use.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ashlar_env::rejection::{Rejection, RejectionCallback};
use ashlar_env::{Clock, Instant};

use crate::settings::Protocol;

/// The period in which an identical rejection is logged once, and to which the line limits apply.
const WINDOW: Duration = Duration::from_secs(30);

/// The most lines per window about one source address.
const LINES_PER_ADDRESS_MAX: usize = 8;

/// The most lines per window.
const LINES_MAX: usize = 32;

/// The most characters of a name that are logged: the longest valid IQN or NQN.
const NAME_CHARS_MAX: usize = 223;

/// The rate limiter for all reactors of a node. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RejectionLog(Arc<Mutex<Window>>);

impl RejectionLog {
    /// Returns the callback for one target on the reactor of `clock`.
    pub fn callback(&self, clock: impl Clock + 'static, protocol: Protocol) -> RejectionCallback {
        let Self(window) = self.clone();
        Rc::new(move |rejection| {
            let mut window = window.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(suppressed) = window.admit(rejection, clock.now()) else { return };
            drop(window);
            let Rejection { host, target, peer, local, is_rdma, reason } = rejection;
            let protocol = if *is_rdma { "NVMe/RDMA".to_owned() } else { protocol.to_string() };
            // Debug formatting quotes the names and escapes control characters.
            let host = truncate(host);
            let target = truncate(target);
            let suppressed = Some(suppressed).filter(|count| *count > 0);
            tracing::warn!(
                %protocol,
                %peer,
                %local,
                ?host,
                ?target,
                suppressed,
                "host connection rejected: {reason}"
            );
        })
    }
}

fn truncate(name: &str) -> &str {
    let end = name.char_indices().nth(NAME_CHARS_MAX).map_or(name.len(), |(end, _)| end);
    &name[..end]
}

/// The rejections of the current window.
#[derive(Default)]
struct Window {
    start: Option<Instant>,
    logged: Vec<(IpAddr, String, String, &'static str)>,
    suppressed: u64,
}

impl Window {
    /// Returns `None` to suppress `rejection`, or else the number of rejections suppressed since the last
    /// line.
    fn admit(&mut self, rejection: &Rejection, now: Instant) -> Option<u64> {
        if self.start.is_none_or(|start| now.since(start) >= WINDOW) {
            (self.start, self.logged) = (Some(now), Vec::new());
        }
        let source = rejection.peer.ip();
        let host = truncate(&rejection.host).to_owned();
        let target = truncate(&rejection.target).to_owned();
        let line = (source, host, target, rejection.reason);
        let from_source = self.logged.iter().filter(|(address, ..)| *address == source).count();
        if self.logged.len() >= LINES_MAX
            || from_source >= LINES_PER_ADDRESS_MAX
            || self.logged.contains(&line)
        {
            self.suppressed += 1;
            return None;
        }
        self.logged.push(line);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(source: u8, host: &str) -> Rejection {
        let (peer, local) = (([10, 0, 0, source], 1000).into(), ([10, 0, 0, 1], 3260).into());
        Rejection { host: host.into(), target: "vm".into(), peer, local, is_rdma: false, reason: "no reason" }
    }

    #[test]
    fn the_number_of_lines_is_bounded() {
        let (mut window, start) = (Window::default(), Instant(0));
        assert_eq!(window.admit(&rejection(2, "a"), start), Some(0));
        assert_eq!(window.admit(&rejection(2, "a"), start), None, "a duplicate");
        assert_eq!(window.admit(&rejection(2, "b"), start), Some(1), "the duplicate is counted");
        let mut lines = |address, names: u32| {
            let is_logged =
                |name: &u32| window.admit(&rejection(address, &name.to_string()), start).is_some();
            (0..names).filter(is_logged).count()
        };
        assert_eq!(lines(2, 100), LINES_PER_ADDRESS_MAX - 2, "one address with many names");
        assert_eq!(lines(3, 100), LINES_PER_ADDRESS_MAX, "another address is still logged");
        let all: usize = (4..104).map(|address| lines(address, 1)).sum();
        assert_eq!(all, LINES_MAX - 2 * LINES_PER_ADDRESS_MAX);
        let suppressed = (100 - all) as u64;
        assert_eq!(window.admit(&rejection(2, "a"), start.plus(WINDOW)), Some(suppressed));
    }

    #[test]
    fn names_are_truncated_at_a_character_boundary() {
        assert_eq!(truncate("iqn.a"), "iqn.a");
        assert_eq!(truncate(&"\u{e9}".repeat(16 << 10)).chars().count(), NAME_CHARS_MAX);
    }
}
