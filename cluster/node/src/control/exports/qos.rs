//! Derives the reactors' QoS limiters from the control state.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_env::Instant;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::InitiatorKey;
use ashlar_state::{Host, QosLimits, State};
use ashlar_volume::qos::{Limiter, Limits, OpenVolume, RateLimit, RateLimits};

use crate::counters::ThrottleRow;

fn rates(limits: &QosLimits) -> Option<RateLimits> {
    let scale = |(rate, burst)| RateLimit { rate, burst };
    let rates = RateLimits { ios: limits.iops().map(scale), bytes: limits.bandwidth().map(scale) };
    (rates != RateLimits::default()).then_some(rates)
}

/// Returns the limiters for `state` from `now` on, and their statistics by name. A limiter of `before` whose
/// rates are unchanged is reused, with its remaining burst. With `open_to_all`, every target admits any host.
pub(super) fn limits(
    state: &State,
    open_to_all: bool,
    before: &Limits,
    now: Instant,
) -> (Limits, Vec<ThrottleRow>) {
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
        let keys = keys_of(host);
        if let Some(project) = state.tenancy().number_of(host.name.as_str()) {
            limits.projects.extend(keys.iter().map(|key| (*key, project)));
        }
        let limiter = Limiter::updated(rates, keys.iter().find_map(|key| before.hosts.get(key)), now);
        rows.push(("host", host.name.to_string(), Arc::clone(&limiter.waits)));
        limits.hosts.extend(keys.into_iter().map(|key| (key, Arc::clone(&limiter))));
    }
    if !limits.projects.is_empty() {
        limits.open_volumes = open_volumes(state, open_to_all);
    }
    (limits, rows)
}

fn keys_of(host: &Host) -> Vec<InitiatorKey> {
    let names = [host.nqn.as_ref().map(|nqn| nqn.as_str()), host.iqn.as_ref().map(|iqn| iqn.as_str())];
    names.into_iter().flatten().map(InitiatorKey::from_name).collect()
}

/// Returns the volumes of the targets that admit any host.
fn open_volumes(state: &State, open_to_all: bool) -> BTreeMap<VolumeId, OpenVolume> {
    let open = state.exports().targets().values().filter(|target| open_to_all || target.access.any_host);
    let ids = open.flat_map(|target| target.namespaces.values());
    let mut volumes: BTreeMap<_, _> = ids.map(|id| (VolumeId(id.0), OpenVolume::default())).collect();
    // An operation does not tell its target, so the other targets of such a volume count too.
    for target in state.exports().targets().values() {
        for id in target.namespaces.values() {
            let Some(volume) = volumes.get_mut(&VolumeId(id.0)) else { continue };
            volume.projects.extend(state.tenancy().number_of(target.name.as_str()));
            let limited = state.exports().hosts_of(target).filter(|host| !host.limits.is_none());
            volume.listed.extend(limited.flat_map(keys_of));
        }
    }
    volumes
}

/// Returns true if both tables have the same limiters, and apply them alike.
pub(super) fn is_same(one: &Limits, other: &Limits) -> bool {
    fn equal<K: Ord>(one: &BTreeMap<K, Arc<Limiter>>, other: &BTreeMap<K, Arc<Limiter>>) -> bool {
        one.len() == other.len() && one.iter().zip(other).all(|((k, a), (l, b))| k == l && Arc::ptr_eq(a, b))
    }
    equal(&one.volumes, &other.volumes)
        && equal(&one.hosts, &other.hosts)
        && (&one.projects, &one.open_volumes) == (&other.projects, &other.open_volumes)
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{name, new_target, new_volume, run, volume_name};
    use ashlar_state::{Action, NewHost};

    use super::super::nvme_keys::tests::{OPEN_TARGETS, with_open_targets};
    use super::*;

    #[test]
    fn the_limit_of_a_project_applies_only_to_its_targets_and_those_that_list_the_host() {
        let mut state = with_open_targets(|host| NewHost {
            limits: QosLimits { iops_max: Some(100), ..QosLimits::default() },
            ..host
        });
        let allow = Action::AllowHosts { target: name("closed"), hosts: [name("acme.h")].into() };
        run(&mut state, [Action::CreateTarget(new_target("closed")), allow]);
        let mut volumes = Vec::new();
        for text in OPEN_TARGETS.into_iter().chain(["closed"]) {
            let volume = new_volume(text);
            volumes.push(VolumeId(volume.id.0));
            let attach = Action::AttachVolume { target: name(text), volume: volume_name(text), nsid: None };
            run(&mut state, [Action::CreateVolume(volume), attach]);
        }
        let (table, _) = limits(&state, false, &Limits::default(), Instant(0));
        let is_limited = |host: &str| -> Vec<bool> {
            let key = keys_of(&state.exports().hosts()[&name(host)])[0];
            volumes.iter().map(|volume| table.of_host(key, *volume).is_some()).collect()
        };
        assert_eq!(is_limited("acme.h"), [true, true, false, false, true]);
        assert_eq!(is_limited("h"), [true; 5]);
        assert!(!is_same(&table, &Limits { open_volumes: BTreeMap::new(), ..table.clone() }));
    }
}
