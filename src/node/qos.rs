//! The limits of the control state as reactors follow them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use ashlar_env::Instant;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::InitiatorKey;
use ashlar_state::{QosLimits, State};
use ashlar_volume::qos::{Limiter, Limits, RateLimit, RateLimits, ThrottleStats};

/// A kind (`volume`, `host`), a name, and what waited for its limits.
pub(crate) type WaitsRow = (&'static str, String, Arc<ThrottleStats>);

/// What `/metrics` shows of limits.
pub(crate) type WaitsByName = Arc<Mutex<Vec<WaitsRow>>>;

fn rates(limits: &QosLimits) -> Option<RateLimits> {
    let scale = |(rate, burst)| RateLimit { rate, burst };
    let rates = RateLimits { ios: limits.iops().map(scale), bytes: limits.bandwidth().map(scale) };
    (rates != RateLimits::default()).then_some(rates)
}

/// The limits of `state` from `now` on, in the place of `before`; what did not change goes on with what is left of its
/// burst. Also who waited, by name.
pub(super) fn limits(state: &State, before: &Limits, now: Instant) -> (Limits, Vec<WaitsRow>) {
    let mut limits = Limits::default();
    let mut waits = Vec::new();
    for volume in state.volumes().values() {
        let Some(rates) = rates(&volume.limits) else { continue };
        let id = VolumeId(volume.id.0);
        let account = Limiter::updated(rates, before.volumes.get(&id), now);
        waits.push(("volume", volume.name.to_string(), Arc::clone(&account.waits)));
        limits.volumes.insert(id, account);
    }
    for host in state.hosts().values() {
        let Some(rates) = rates(&host.limits) else { continue };
        let names = [host.nqn.as_ref().map(|nqn| nqn.as_str()), host.iqn.as_ref().map(|iqn| iqn.as_str())];
        let keys: Vec<_> = names.into_iter().flatten().map(InitiatorKey::from_name).collect();
        let account = Limiter::updated(rates, keys.iter().find_map(|key| before.hosts.get(key)), now);
        waits.push(("host", host.name.to_string(), Arc::clone(&account.waits)));
        limits.hosts.extend(keys.into_iter().map(|key| (key, Arc::clone(&account))));
    }
    (limits, waits)
}

/// Whether two tables are of the same accounts.
pub(super) fn same(one: &Limits, other: &Limits) -> bool {
    fn equal<K: Ord>(one: &BTreeMap<K, Arc<Limiter>>, other: &BTreeMap<K, Arc<Limiter>>) -> bool {
        one.len() == other.len() && one.iter().zip(other).all(|((k, a), (l, b))| k == l && Arc::ptr_eq(a, b))
    }
    equal(&one.volumes, &other.volumes) && equal(&one.hosts, &other.hosts)
}
