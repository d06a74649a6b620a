//! Admission control: limits connections in total, and unauthenticated connections per source address. A
//! connection is unauthenticated until its NVMe Connect or iSCSI login has succeeded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Counts the node's connections of one protocol. Only the accepting reactor uses it.
pub struct ConnectionLimiter {
    total: Arc<AtomicU32>,
    total_max: u32,
    unauthenticated: BTreeMap<IpAddr, Arc<AtomicU32>>,
    unauthenticated_per_address_max: u32,
}

/// A connection's share of the limits. Dropping it, on any reactor, releases the share.
pub struct ConnectionPermit {
    total: Arc<AtomicU32>,
    unauthenticated: Option<Arc<AtomicU32>>,
}

impl ConnectionLimiter {
    /// Creates a limiter with no connections.
    #[must_use]
    pub fn new(total_max: u32, unauthenticated_per_address_max: u32) -> Self {
        Self {
            total: Arc::default(),
            total_max,
            unauthenticated: BTreeMap::new(),
            unauthenticated_per_address_max,
        }
    }

    /// Returns a permit for a new connection from `address`, or `None` if a limit has been reached.
    pub fn admit(&mut self, address: IpAddr) -> Option<ConnectionPermit> {
        self.unauthenticated.retain(|_, count| count.load(Ordering::Relaxed) > 0);
        let unauthenticated = Arc::clone(self.unauthenticated.entry(address).or_default());
        if self.total.load(Ordering::Relaxed) >= self.total_max
            || unauthenticated.load(Ordering::Relaxed) >= self.unauthenticated_per_address_max
        {
            return None;
        }
        self.total.fetch_add(1, Ordering::Relaxed);
        unauthenticated.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit { total: Arc::clone(&self.total), unauthenticated: Some(unauthenticated) })
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.total.load(Ordering::Relaxed)
    }
}

impl ConnectionPermit {
    /// Stops counting the connection against the per-address limit.
    pub fn mark_authenticated(&mut self) {
        if let Some(unauthenticated) = self.unauthenticated.take() {
            unauthenticated.fetch_sub(1, Ordering::Relaxed);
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
}
