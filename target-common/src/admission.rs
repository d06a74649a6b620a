//! Admission control: limits connections in total, and unauthenticated connections per source address. A
//! connection is unauthenticated until its NVMe Connect or iSCSI login has succeeded.
//!
//! Discovery needs no credentials. An address has a second allowance of the same size for it, so that a host's
//! persistent discovery connections do not hinder its logins. Further ones count as unauthenticated.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Counts the node's connections of one protocol. Only the accepting reactor uses it.
pub struct ConnectionLimiter {
    total: Arc<AtomicU32>,
    total_max: u32,
    sources: BTreeMap<IpAddr, Arc<Source>>,
    unauthenticated_per_address_max: u32,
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
    total: Arc<AtomicU32>,
    /// `None` once the connection is authenticated.
    source: Option<Arc<Source>>,
    is_discovery: bool,
}

impl ConnectionLimiter {
    /// Creates a limiter with no connections.
    #[must_use]
    pub fn new(total_max: u32, unauthenticated_per_address_max: u32) -> Self {
        Self { total: Arc::default(), total_max, sources: BTreeMap::new(), unauthenticated_per_address_max }
    }

    /// Returns a permit for a new connection from `address`, or `None` if a limit has been reached.
    pub fn admit(&mut self, address: IpAddr) -> Option<ConnectionPermit> {
        self.sources.retain(|_, source| Arc::strong_count(source) > 1);
        let max = self.unauthenticated_per_address_max;
        let new = || Arc::new(Source { discovery_max: max, ..Source::default() });
        let source = Arc::clone(self.sources.entry(address).or_insert_with(new));
        if self.count() >= self.total_max || source.unauthenticated.load(Ordering::Relaxed) >= max {
            return None;
        }
        self.total.fetch_add(1, Ordering::Relaxed);
        source.unauthenticated.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit { total: Arc::clone(&self.total), source: Some(source), is_discovery: false })
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.total.load(Ordering::Relaxed)
    }
}

impl ConnectionPermit {
    /// Stops counting the connection against the per-address limits.
    pub fn mark_authenticated(&mut self) {
        if let Some(source) = self.source.take() {
            let count = if self.is_discovery { &source.discovery } else { &source.unauthenticated };
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Moves the connection to its address's allowance for discovery, unless that is used up.
    pub fn mark_discovery(&mut self) {
        let Some(source) = self.source.as_ref().filter(|_| !self.is_discovery) else { return };
        let take = |count| (count < source.discovery_max).then(|| count + 1);
        if source.discovery.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            source.unauthenticated.fetch_sub(1, Ordering::Relaxed);
            self.is_discovery = true;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.mark_authenticated();
        self.total.fetch_sub(1, Ordering::Relaxed);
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
}
