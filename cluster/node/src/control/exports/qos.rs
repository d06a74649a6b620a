//! Derives the reactors' QoS limiters from the control state.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_env::Instant;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::InitiatorKey;
use ashlar_state::{QosLimits, State};
use ashlar_volume::qos::{Limiter, Limits, RateLimit, RateLimits};

use crate::counters::ThrottleRow;

fn rates(limits: &QosLimits) -> Option<RateLimits> {
    let scale = |(rate, burst)| RateLimit { rate, burst };
    let rates = RateLimits { ios: limits.iops().map(scale), bytes: limits.bandwidth().map(scale) };
    (rates != RateLimits::default()).then_some(rates)
}

/// Returns the limiters for `state` from `now` on, and their statistics by name. A limiter of `before` whose
/// rates are unchanged is reused, with its remaining burst.
pub(super) fn limits(state: &State, before: &Limits, now: Instant) -> (Limits, Vec<ThrottleRow>) {
    let mut limits = Limits::default();
    let mut rows = Vec::new();
    for volume in state.catalog().limited_volumes() {
        let Some(rates) = rates(&volume.limits) else { continue };
        let id = VolumeId(volume.id.0);
        let limiter = Limiter::updated(rates, before.volumes.get(&id), now);
        rows.push(("volume", volume.name.to_string(), Arc::clone(&limiter.waits)));
        limits.volumes.insert(id, limiter);
    }
    for host in state.exports().limited_hosts() {
        let Some(rates) = rates(&host.limits) else { continue };
        let names = [host.nqn.as_ref().map(|nqn| nqn.as_str()), host.iqn.as_ref().map(|iqn| iqn.as_str())];
        let keys: Vec<_> = names.into_iter().flatten().map(InitiatorKey::from_name).collect();
        let limiter = Limiter::updated(rates, keys.iter().find_map(|key| before.hosts.get(key)), now);
        rows.push(("host", host.name.to_string(), Arc::clone(&limiter.waits)));
        limits.hosts.extend(keys.into_iter().map(|key| (key, Arc::clone(&limiter))));
    }
    (limits, rows)
}

/// Returns true if both tables have the same limiters.
pub(super) fn is_same(one: &Limits, other: &Limits) -> bool {
    fn equal<K: Ord>(one: &BTreeMap<K, Arc<Limiter>>, other: &BTreeMap<K, Arc<Limiter>>) -> bool {
        one.len() == other.len() && one.iter().zip(other).all(|((k, a), (l, b))| k == l && Arc::ptr_eq(a, b))
    }
    equal(&one.volumes, &other.volumes) && equal(&one.hosts, &other.hosts)
}
