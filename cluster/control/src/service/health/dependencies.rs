//! The other groups that the reads of a group need: those of its clones' bases, and block stores.

use std::collections::BTreeMap;

use super::{listing, own_health};
use crate::api::Health;
use crate::service::Live;
use ashlar_state::{FailureDomain, Group, Name, State, Volume};

/// Why a group needs another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dependency {
    Base,
    BlockStore,
}

/// Returns the groups other than `name` that its reads need, directly or not.
pub(super) fn dependencies(state: &State, name: &Name) -> BTreeMap<Name, Dependency> {
    let bases = state.volumes_of(name).flat_map(|volume| state.ancestors_of(volume));
    let mut groups: BTreeMap<_, _> = bases.map(|base| (base.group(), Dependency::Base)).collect();
    let stores = groups.keys().chain([name]).filter_map(|name| state.block_store_of(name));
    let stores: Vec<_> = stores.map(|(store, _)| (store.clone(), Dependency::BlockStore)).collect();
    groups.extend(stores);
    groups.remove(name);
    groups
}

/// Describes the groups that the group `name` needs and that are not ok.
pub(in crate::service) fn dependency_warnings(state: &State, live: &Live, name: &Name) -> Vec<String> {
    let warning = |(other, dependency): (Name, Dependency)| {
        let health =
            Some(own_health(state, live, &other, &state.groups()[&other])).filter(|it| *it != Health::Ok)?;
        let blocks = if dependency == Dependency::Base { "inherited" } else { "deduplicated" };
        Some(format!("it reads {blocks} blocks from group {other}, which is {}", health.as_str()))
    };
    dependencies(state, name).into_iter().filter_map(warning).collect()
}

/// Names the groups that are unavailable because a group that they need is.
pub(super) fn dependents_warning(state: &State, live: &Live) -> Option<String> {
    let mut is_down = BTreeMap::new();
    let mut needs_one = |name: &&Name| {
        dependencies(state, name).into_keys().any(|other| {
            let health = |it: &Name| own_health(state, live, it, &state.groups()[it]);
            *is_down.entry(other).or_insert_with_key(|it| health(it) == Health::Unavailable)
        })
    };
    let dependents: Vec<_> = state.groups().keys().filter(|name| needs_one(name)).collect();
    let causes = is_down.iter().filter(|(_, is_down)| **is_down).map(|(name, _)| name);
    (!dependents.is_empty()).then(|| {
        let (dependents, causes) = (listing("group", &dependents), listing("group", causes));
        format!(
            "inherited or deduplicated blocks of {dependents} are unavailable, because they are in {causes}"
        )
    })
}

/// Returns the number of devices, or of failure domains, whose loss `group` survives.
fn tolerance(group: &Group) -> u8 {
    let of_replicas = group.policy.replicas.saturating_sub(1);
    group.policy.erasure_code.map_or(of_replicas, |code| code.parity().min(of_replicas))
}

/// Describes a loss that `group` survives and `other` does not, if there is one.
fn weakness(group: &Group, other: &Group) -> Option<String> {
    let covers_domain = match &group.failure_domain {
        FailureDomain::Device => true,
        FailureDomain::Node => other.is_shared(),
        label @ FailureDomain::Label(_) => other.failure_domain == *label,
    };
    let (survived, domain) = (if covers_domain { tolerance(other) } else { 0 }, &group.failure_domain);
    (survived < tolerance(group)).then(|| match survived {
        0 => format!("one {domain}"),
        _ => format!("{} {domain}s", survived + 1),
    })
}

/// Warns if the clone `volume` inherits blocks from a group that survives fewer failures than its own.
pub(in crate::service) fn weak_base_warning(state: &State, volume: &Volume) -> Option<String> {
    let group = &state.groups()[&volume.group()];
    state.ancestors_of(volume).find_map(|base| {
        let name = base.group();
        let loss = weakness(group, &state.groups()[&name])?;
        Some(format!(
            "volume {0} inherits blocks from group {name}, which is less redundant: the loss of {loss} can make \
             them unreadable. `ashlar volume flatten {0}` copies them",
            volume.name
        ))
    })
}
