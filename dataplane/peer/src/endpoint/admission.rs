//! Limits on the handshakes of clients that have not authenticated yet.
//!
//! A fixed limit alone would let stalled strangers lock members out. A newcomer therefore evicts the oldest
//! handshake of the address that has the most, so a flood displaces only itself.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::sync::WaitList;

use crate::config::Config;

/// How long a handshake keeps its place against others from its address, even if it fails. This limits the
/// rate of failed handshakes, and so the CPU time, that one address can cause.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The handshakes in progress, by source address, oldest first.
#[derive(Default)]
pub(crate) struct Admission(RefCell<BTreeMap<IpAddr, VecDeque<Rc<Permit>>>>);

/// The place of one handshake.
pub(crate) struct Permit {
    source: IpAddr,
    pub grace_end: Instant,
    is_evicted: Cell<bool>,
    eviction: WaitList,
}

impl Permit {
    pub async fn evicted(&self) {
        self.eviction.wait_until(|| self.is_evicted.get()).await;
    }
}

impl Admission {
    /// Admits a handshake, unless its address has started too many recently.
    pub fn admit(&self, config: &Config, source: IpAddr, now: Instant) -> Option<Rc<Permit>> {
        let victim = {
            let sources = self.0.borrow();
            match sources.get(&source) {
                Some(own) if own.len() >= config.handshakes_per_source_max => {
                    Some(own.front().filter(|oldest| oldest.grace_end <= now).cloned()?)
                }
                _ if self.len() >= config.handshakes_max => {
                    let busiest = sources.values().max_by_key(|all| (all.len(), Reverse(all[0].grace_end)));
                    busiest.map(|all| Rc::clone(&all[0]))
                }
                _ => None,
            }
        };
        if let Some(victim) = victim {
            self.release(&victim);
            victim.is_evicted.set(true);
            victim.eviction.notify();
        }
        let (is_evicted, eviction) = Default::default();
        let permit = Rc::new(Permit { source, grace_end: now.plus(GRACE_PERIOD), is_evicted, eviction });
        self.0.borrow_mut().entry(source).or_default().push_back(Rc::clone(&permit));
        Some(permit)
    }

    /// Frees the place of `permit`, unless it has been evicted.
    pub fn release(&self, permit: &Rc<Permit>) {
        let mut sources = self.0.borrow_mut();
        if let Some(own) = sources.get_mut(&permit.source) {
            own.retain(|other| !Rc::ptr_eq(other, permit));
            if own.is_empty() {
                sources.remove(&permit.source);
            }
        }
    }

    pub fn len(&self) -> usize {
        self.0.borrow().values().map(VecDeque::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use crate::endpoint::admission::*;

    #[test]
    fn a_flood_displaces_only_itself() {
        let config = Config { handshakes_max: 4, handshakes_per_source_max: 3, ..Config::default() };
        let admission = Admission::default();
        let admit =
            |source, ms: u64| admission.admit(&config, [10, 0, 0, source].into(), Instant(ms * 1_000_000));
        let member = admit(1, 0).unwrap();
        let flood = [1, 2, 3].map(|ms| admit(2, ms).unwrap());
        let evicted = || flood.each_ref().map(|permit| permit.is_evicted.get());
        assert!(admit(2, 500).is_none(), "the rate of one address is limited");
        assert!(admit(2, 501).is_some());
        assert_eq!(evicted(), [true, false, false]);
        assert!(admit(3, 501).is_some());
        assert_eq!(evicted(), [true, true, false]);
        assert!(!member.is_evicted.get() && admission.len() == 4);
    }
}
