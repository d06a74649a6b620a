//! Admission control: limits connections in total, and unauthenticated connections per source address. A
//! connection is unauthenticated until its NVMe Connect or iSCSI login has succeeded.
//!
//! Discovery needs no credentials. An address has a second allowance of the same size for it, so that a host's
//! persistent discovery connections do not hinder its logins. Further ones count as unauthenticated.
//!
//! An RDMA peer can claim any address. RDMA connections that are unauthenticated or for discovery therefore share one
//! allowance, a quarter of the total. If that or the total is used up, the oldest of them makes room for a newcomer.
//!
//! A connection to a target of a project also counts against the [`share`] of that project, from its Connect or login until
//! it has closed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::clock::Instant;
use ashlar_env::share::{self, ProjectNumber};

/// The age from which an RDMA connection makes room for another one. Linux opens all queues of a controller before
/// it sends their Connects, so hosts that reconnect together would otherwise keep evicting each other.
pub const EVICTION_AGE: Duration = Duration::from_secs(2);

/// Counts the node's connections of one protocol. Only the accepting reactor uses it.
pub struct ConnectionLimiter {
    counts: Arc<Counts>,
    sources: BTreeMap<IpAddr, Arc<Source>>,
    unauthenticated_per_address_max: u32,
    /// The RDMA connections without credentials and when they were admitted, oldest first.
    evictable: Vec<(Instant, Weak<Eviction>)>,
}

/// The numbers of connections, which all reactors change.
struct Counts {
    total: AtomicU32,
    total_max: u32,
    /// By [`ProjectNumber`], from 1.
    projects: Box<[AtomicU32]>,
}

impl Counts {
    fn of(&self, project: ProjectNumber) -> &AtomicU32 {
        &self.projects[usize::from(project.get()) - 1]
    }
}

/// Tells a connection's task, on any reactor, to close the connection.
#[derive(Default)]
struct Eviction {
    is_due: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Eviction {
    /// Returns false if the connection had been evicted before.
    fn start(&self) -> bool {
        let was_due = self.is_due.swap(true, Ordering::Relaxed);
        if let Some(waker) = self.replace_waker(None) {
            waker.wake();
        }
        !was_due
    }

    fn replace_waker(&self, waker: Option<Waker>) -> Option<Waker> {
        std::mem::replace(&mut *self.waker.lock().unwrap_or_else(PoisonError::into_inner), waker)
    }
}

/// The connections from one address that have presented no credentials.
#[derive(Default)]
struct Source {
    unauthenticated: AtomicU32,
    discovery: AtomicU32,
    discovery_max: u32,
}

/// A connection's share of the limits. Dropping it, on any reactor, releases the share.
pub struct ConnectionPermit {
    counts: Arc<Counts>,
    project: Option<ProjectNumber>,
    /// `Some` until a TCP connection is authenticated.
    source: Option<Arc<Source>>,
    /// `Some` until an RDMA connection is authenticated.
    eviction: Option<Arc<Eviction>>,
    is_discovery: bool,
}

impl ConnectionLimiter {
    /// Creates a limiter with no connections.
    #[must_use]
    pub fn new(total_max: u32, unauthenticated_per_address_max: u32) -> Self {
        let projects = (0..ProjectNumber::MAX).map(|_| AtomicU32::new(0)).collect();
        Self {
            counts: Arc::new(Counts { total: AtomicU32::new(0), total_max, projects }),
            sources: BTreeMap::new(),
            unauthenticated_per_address_max,
            evictable: Vec::new(),
        }
    }

    /// Returns a permit for a new TCP connection from `address`, or `None` if a limit has been reached.
    pub fn admit(&mut self, address: IpAddr) -> Option<ConnectionPermit> {
        self.sources.retain(|_, source| Arc::strong_count(source) > 1);
        let max = self.unauthenticated_per_address_max;
        let new = || Arc::new(Source { discovery_max: max, ..Source::default() });
        let source = Arc::clone(self.sources.entry(address).or_insert_with(new));
        if source.unauthenticated.load(Ordering::Relaxed) >= max
            || self.count() >= self.counts.total_max && !self.evict_oldest(|_| true)
        {
            return None;
        }
        self.counts.total.fetch_add(1, Ordering::Relaxed);
        source.unauthenticated.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit {
            counts: Arc::clone(&self.counts),
            project: None,
            source: Some(source),
            eviction: None,
            is_discovery: false,
        })
    }

    /// Returns a permit for a new RDMA connection, or `None` if there is no room. The connection must heed
    /// [`ConnectionPermit::poll_evicted`].
    pub fn admit_rdma(&mut self, now: Instant) -> Option<ConnectionPermit> {
        self.evictable.retain(|(_, eviction)| eviction.strong_count() > 0);
        let held = self.evictable.len();
        let allowance = self.counts.total_max.div_ceil(4) as usize;
        let is_full = held >= allowance || self.count() >= self.counts.total_max;
        // Evicted connections count until they have closed, so a hung reactor cannot collect them without bound.
        if held >= 2 * allowance
            || is_full && !self.evict_oldest(|admitted| now.since(admitted) >= EVICTION_AGE)
        {
            return None;
        }
        let eviction = Arc::new(Eviction::default());
        self.evictable.push((now, Arc::downgrade(&eviction)));
        self.counts.total.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit {
            counts: Arc::clone(&self.counts),
            project: None,
            source: None,
            eviction: Some(eviction),
            is_discovery: false,
        })
    }

    /// Evicts the oldest RDMA connection without credentials if `is_old_enough` accepts its time of admission. Returns
    /// true if it has evicted one.
    fn evict_oldest(&self, is_old_enough: impl Fn(Instant) -> bool) -> bool {
        let candidates = self.evictable.iter().take_while(|(admitted, _)| is_old_enough(*admitted));
        candidates.filter_map(|(_, eviction)| eviction.upgrade()).any(|eviction| eviction.start())
    }

    /// Returns the number of connections, including evicted ones that have not closed yet.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.counts.total.load(Ordering::Relaxed)
    }
}

impl ConnectionPermit {
    /// Returns `Ready` if the connection must close at once, because another has taken its place.
    #[inline]
    pub fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        let Some(eviction) = &self.eviction else { return Poll::Pending };
        // The lock orders this with `Eviction::start`: either that finds the waker, or this sees the flag.
        eviction.replace_waker(Some(cx.waker().clone()));
        if eviction.is_due.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Counts the connection for `project`, if its target has one. Returns false if that project has its share; the
    /// connection must then be refused. Call it only once the host is admitted, so that no stranger can use up a share.
    #[must_use]
    pub fn charge_to(&mut self, project: Option<ProjectNumber>) -> bool {
        assert!(self.project.is_none(), "a connection is charged once");
        let Some(project) = project else { return true };
        // The total already includes this connection.
        let free = (self.counts.total_max as usize + 1)
            .saturating_sub(self.counts.total.load(Ordering::Relaxed) as usize);
        // Evicted connections can keep the total above its limit for a moment.
        let take = |held: u32| share::fits(held as usize, 1, free.max(1)).then(|| held + 1);
        let is_charged =
            self.counts.of(project).try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok();
        self.project = is_charged.then_some(project);
        is_charged
    }

    /// Stops counting the connection against the limits for strangers.
    pub fn mark_authenticated(&mut self) {
        self.eviction = None;
        if let Some(source) = self.source.take() {
            let count = if self.is_discovery { &source.discovery } else { &source.unauthenticated };
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Moves a TCP connection to its address's allowance for discovery, unless that is used up.
    pub fn mark_discovery(&mut self) {
        let Some(source) = self.source.as_ref().filter(|_| !self.is_discovery) else { return };
        let take = |count| (count < source.discovery_max).then(|| count + 1);
        if source.discovery.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            source.unauthenticated.fetch_sub(1, Ordering::Relaxed);
            self.is_discovery = true;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.mark_authenticated();
        if let Some(project) = self.project {
            self.counts.of(project).fetch_sub(1, Ordering::Relaxed);
        }
        self.counts.total.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_enforced_and_permits_released() {
        let mut limiter = ConnectionLimiter::new(3, 2);
        let address = |last| IpAddr::from([127, 0, 0, last]);
        let mut first = limiter.admit(address(1)).unwrap();
        let _second = limiter.admit(address(1)).unwrap();
        assert!(limiter.admit(address(1)).is_none());
        first.mark_authenticated();
        let third = limiter.admit(address(1)).unwrap();
        assert!(limiter.admit(address(2)).is_none());
        drop(third);
        assert!(limiter.admit(address(2)).is_some());
        drop(first);
        assert_eq!(limiter.count(), 1);
    }

    #[test]
    fn one_address_cannot_take_all_connections_for_discovery() {
        let mut limiter = ConnectionLimiter::new(100, 2);
        let mut discover = |last| {
            let mut permit = limiter.admit(IpAddr::from([127, 0, 0, last]))?;
            permit.mark_discovery();
            Some(permit)
        };
        let _persistent = discover(1).unwrap();
        for _ in 0..2 {
            let flood: Vec<_> = std::iter::from_fn(|| discover(1)).collect();
            assert_eq!(flood.len(), 3);
            assert!(discover(2).is_some());
        }
    }

    #[test]
    fn a_project_leaves_tcp_and_rdma_connections_for_others() {
        for is_rdma in [false, true] {
            let mut limiter = ConnectionLimiter::new(16, 1);
            let mut fill = |project: u16| {
                let log_in = || {
                    let address = IpAddr::from([127, 0, 0, 1]);
                    let mut permit =
                        if is_rdma { limiter.admit_rdma(Instant(0)) } else { limiter.admit(address) }?;
                    permit.mark_authenticated();
                    permit.charge_to(ProjectNumber::new(project)).then_some(permit)
                };
                std::iter::from_fn(log_in).collect::<Vec<_>>()
            };
            // The second round finds everything released. Number 0 stands for no project.
            for _ in 0..2 {
                let held = [1, ProjectNumber::MAX, 0].map(&mut fill);
                assert_eq!(held.each_ref().map(Vec::len), [8, 4, 4]);
            }
        }
    }

    fn evicted(permits: &[ConnectionPermit]) -> Vec<bool> {
        let cx = Context::from_waker(Waker::noop());
        permits.iter().map(|permit| permit.poll_evicted(&cx).is_ready()).collect()
    }

    fn flood(limiter: &mut ConnectionLimiter, now: Instant) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| limiter.admit_rdma(now)).collect()
    }

    #[test]
    fn rdma_connections_without_credentials_leave_the_whole_total_to_tcp_hosts() {
        let mut limiter = ConnectionLimiter::new(8, 1);
        let strangers = flood(&mut limiter, Instant(0));
        assert_eq!(evicted(&strangers), [false; 2]);
        let log_in = || {
            let mut permit = limiter.admit(IpAddr::from([127, 0, 0, 1]))?;
            permit.mark_authenticated();
            Some(permit)
        };
        let hosts: Vec<_> = std::iter::from_fn(log_in).collect();
        assert_eq!(hosts.len(), 8);
        assert_eq!(evicted(&strangers), [true; 2]);
    }

    #[test]
    fn an_rdma_connection_evicts_only_an_old_one_without_credentials() {
        let mut limiter = ConnectionLimiter::new(12, 1);
        let mut old = flood(&mut limiter, Instant(0));
        old[0].mark_authenticated();
        old[1].mark_discovery();
        old.extend(flood(&mut limiter, Instant(1)));
        assert_eq!(evicted(&old), [false; 4]);
        let now = Instant(0).plus(EVICTION_AGE);
        let _first = limiter.admit_rdma(now).unwrap();
        assert_eq!(evicted(&old), [false, true, false, false]);
        let _rest = flood(&mut limiter, now);
        assert_eq!(evicted(&old), [false, true, true, false]);
        // The evicted ones never close.
        assert_eq!(flood(&mut limiter, Instant::FAR_FUTURE).len(), 1);
    }

    #[test]
    fn some_hosts_of_a_reconnect_storm_open_all_their_queues() {
        let mut limiter = ConnectionLimiter::new(400, 1);
        let mut hosts: Vec<Vec<ConnectionPermit>> = (0..50).map(|_| Vec::new()).collect();
        for _ in 0..32 {
            // A host that is refused closes its other queues.
            hosts.retain_mut(|queues| {
                let Some(permit) = limiter.admit_rdma(Instant(0)) else {
                    queues.clear();
                    return false;
                };
                queues.push(permit);
                true
            });
        }
        assert_eq!(hosts.iter().map(|queues| evicted(queues)).collect::<Vec<_>>(), [[false; 32]; 3]);
    }
}
