//! The other groups that the reads of a group need: those of its clones' bases, and block stores.

use std::collections::BTreeMap;

use super::{listing, own_health};
use crate::service::Live;
use ashlar_api::Health;
use ashlar_state::{Dependency, FailureDomain, Group, Name, State, Volume};

/// Describes the groups that the group `name` needs and that are not ok.
pub(in crate::service) fn dependency_warnings(state: &State, live: &Live, name: &Name) -> Vec<String> {
    let warning = |(other, dependency): (Name, Dependency)| {
        let health = Some(own_health(state, live, &other, &state.catalog().groups()[&other]))
            .filter(|it| *it != Health::Ok)?;
        let blocks = if dependency == Dependency::Base { "inherited" } else { "deduplicated" };
        Some(format!("it reads {blocks} blocks from group {other}, which is {}", health.as_str()))
    };
    state.catalog().dependencies(name).into_iter().filter_map(warning).collect()
}

/// Names the groups that are unavailable because a group that they need is.
pub(super) fn dependents_warning(state: &State, live: &Live) -> Option<String> {
    let mut is_down = BTreeMap::new();
    let mut needs_one = |name: &&Name| {
        state.catalog().dependencies(name).into_keys().any(|other| {
            let health = |it: &Name| own_health(state, live, it, &state.catalog().groups()[it]);
            *is_down.entry(other).or_insert_with_key(|it| health(it) == Health::Unavailable)
        })
    };
    let dependents: Vec<_> = state.catalog().groups().keys().filter(|name| needs_one(name)).collect();
    let causes = is_down.iter().filter(|(_, is_down)| **is_down).map(|(name, _)| name);
    (!dependents.is_empty()).then(|| {
        let (dependents, causes) = (listing("group", &dependents), listing("group", causes));
        format!(
            "inherited or deduplicated blocks of {dependents} are unavailable, because they are in {causes}"
        )
    })
}

/// Describes a loss that `group` survives and `other` does not, if there is one.
fn weakness(group: &Group, other: &Group) -> Option<String> {
    let covers_domain = match &group.failure_domain {
        FailureDomain::Device => true,
        FailureDomain::Node => other.spans_nodes(),
        label @ FailureDomain::Label(_) => other.failure_domain == *label,
    };
    let (survived, domain) =
        (if covers_domain { other.policy.tolerated_failures() } else { 0 }, &group.failure_domain);
    (survived < group.policy.tolerated_failures()).then(|| match survived {
        0 => format!("one {domain}"),
        _ => format!("{} {domain}s", survived + 1),
    })
}

/// Warns if the clone `volume` inherits blocks from a group that survives fewer failures than its own.
pub(in crate::service) fn weak_base_warning(state: &State, volume: &Volume) -> Option<String> {
    let group = &state.catalog().groups()[&volume.group()];
    state.catalog().ancestors_of(volume).find_map(|base| {
        let name = base.group();
        let loss = weakness(group, &state.catalog().groups()[&name])?;
        Some(format!(
            "volume {0} inherits blocks from group {name}, which is less redundant: the loss of {loss} can make \
             them unreadable. `ashlar volume flatten {0}` copies them",
            volume.name
        ))
    })
}
