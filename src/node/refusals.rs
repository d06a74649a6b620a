//! Hosts that were turned away, in the log: a line says who, from where, what they wanted and why not. However many come, and
//! whatever they call themselves, the lines are few and short.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ashlar_env::rejection::{Rejection, RejectionCallback};

use super::listen::Protocol;

/// How long a refusal that is in the log is not logged again.
const WINDOW: Duration = Duration::from_secs(30);

/// Lines in that time about hosts of one address, and about all.
const LINES_PER_ADDRESS_MAX: usize = 8;
const LINES_MAX: usize = 32;

/// Characters of a name that are shown: as many as an IQN or an NQN may have.
const NAME_CHARS_MAX: usize = 223;

/// What the reactors of the node have turned away lately. Cloning shares it.
#[derive(Clone, Default)]
pub(crate) struct Refusals(Arc<Mutex<Lately>>);

impl Refusals {
    /// What is to be told of refusals by this protocol.
    pub fn of(&self, protocol: Protocol) -> RejectionCallback {
        let Self(lately) = self.clone();
        Rc::new(move |refused| {
            let mut lately = lately.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(left_out) = lately.note(refused, Instant::now()) else { return };
            drop(lately);
            let Rejection { host, target, peer: from, local: at, reason: why } = refused;
            let (host, target) = (shown(host), shown(target));
            let left_out = Some(left_out).filter(|count| *count > 0);
            tracing::warn!(
                %protocol,
                peer = %from,
                local = %at,
                ?host,
                ?target,
                suppressed = left_out,
                "host connection rejected: {why}"
            );
        })
    }
}

/// The beginning of a name. The log gets it in quotes, with what is not printable escaped.
fn shown(name: &str) -> &str {
    let end = name.char_indices().nth(NAME_CHARS_MAX).map_or(name.len(), |(end, _)| end);
    &name[..end]
}

/// The refusals of a window.
#[derive(Default)]
struct Lately {
    since: Option<Instant>,
    told: Vec<(IpAddr, String, String, &'static str)>,
    left_out: u64,
}

impl Lately {
    /// Whether this one is to be logged, and if so how many were not since the last line.
    fn note(&mut self, refused: &Rejection, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now.duration_since(since) >= WINDOW) {
            (self.since, self.told) = (Some(now), Vec::new());
        }
        let from = refused.peer.ip();
        let one = (from, shown(&refused.host).to_owned(), shown(&refused.target).to_owned(), refused.reason);
        let of_address = self.told.iter().filter(|(address, ..)| *address == from).count();
        if self.told.len() >= LINES_MAX || of_address >= LINES_PER_ADDRESS_MAX || self.told.contains(&one) {
            self.left_out += 1;
            return None;
        }
        self.told.push(one);
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(from: u8, host: &str) -> Rejection {
        let (from, at) = (([10, 0, 0, from], 1000).into(), ([10, 0, 0, 1], 3260).into());
        Rejection { host: host.into(), target: "vm".into(), peer: from, local: at, reason: "no reason" }
    }

    #[test]
    fn few_lines_are_written_however_many_hosts_come() {
        let (mut lately, start) = (Lately::default(), Instant::now());
        assert_eq!(lately.note(&refused(2, "a"), start), Some(0));
        assert_eq!(lately.note(&refused(2, "a"), start), None, "it was just said");
        assert_eq!(lately.note(&refused(2, "b"), start), Some(1), "one was left out before");
        let mut lines = |address, names: u32| {
            let told = |name: &u32| lately.note(&refused(address, &name.to_string()), start).is_some();
            (0..names).filter(told).count()
        };
        assert_eq!(lines(2, 100), LINES_PER_ADDRESS_MAX - 2, "of an address under many names");
        assert_eq!(lines(3, 100), LINES_PER_ADDRESS_MAX, "another is still heard");
        let all: usize = (4..104).map(|address| lines(address, 1)).sum();
        assert_eq!(all, LINES_MAX - 2 * LINES_PER_ADDRESS_MAX);
        let since_the_last_line = (100 - all) as u64;
        assert_eq!(lately.note(&refused(2, "a"), start + WINDOW), Some(since_the_last_line));
    }

    #[test]
    fn names_are_cut_where_a_character_ends() {
        assert_eq!(shown("iqn.a"), "iqn.a");
        assert_eq!(shown(&"\u{e9}".repeat(16 << 10)).chars().count(), NAME_CHARS_MAX);
    }
}
