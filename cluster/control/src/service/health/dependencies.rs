//! The other groups that the reads of a group need: those of its clones' bases, and block stores.

use std::collections::BTreeMap;

use super::{listing, own_health};
use crate::service::Live;
use ashlar_api::codes::data;
use ashlar_api::{Finding, Health, Severity};
use ashlar_state::{Dependency, Group, Name, State, Volume};

/// Describes the groups that the group `name` needs and that are not ok.
pub(super) fn dependency_findings(state: &State, live: &Live, name: &Name) -> Vec<Finding> {
    let finding = |(other, dependency): (Name, Dependency)| {
        let severity = match own_health(state, live, &other, &state.catalog().groups()[&other]) {
            Health::Ok => return None,
            Health::Degraded => Severity::Degraded,
            Health::Unavailable => Severity::Unavailable,
        };
        let blocks = if dependency == Dependency::Base { "inherited" } else { "deduplicated" };
        let cause =
            format!("Group {name} reads {blocks} blocks from group {other}, which is {}.", severity.as_str());
        Some(Finding::new(&data::DEPENDENCY_IMPAIRED, name, cause).at_least(severity))
    };
    state.catalog().dependencies(name).into_iter().filter_map(finding).collect()
}

/// Names the groups that are unavailable because a group that they need is.
pub(super) fn dependents_finding(state: &State, live: &Live) -> Option<Finding> {
    let mut is_down = BTreeMap::new();
    let mut needs_one = |name: &&Name| {
        state.catalog().dependencies(name).into_keys().any(|other| {
            let health = |it: &Name| own_health(state, live, it, &state.catalog().groups()[it]);
            *is_down.entry(other).or_insert_with_key(|it| health(it) == Health::Unavailable)
        })
    };
    let dependents: Vec<_> = state.catalog().groups().keys().filter(|name| needs_one(name)).collect();
    let causes = is_down.iter().filter(|(_, is_down)| **is_down).map(|(name, _)| name);
    let cause = format!(
        "The inherited or deduplicated blocks of {} are unavailable, because they are in {}.",
        listing("group", &dependents),
        listing("group", causes)
    );
    Some(Finding::new(&data::DEPENDENCY_IMPAIRED, dependents.first()?, cause).at_least(Severity::Unavailable))
}

/// Describes a loss that `group` survives and `other` does not, if there is one.
fn weakness(group: &Group, other: &Group) -> Option<String> {
    let covers_domain = other.failure_domain.implies(&group.failure_domain);
    let survived = if covers_domain { other.policy.tolerated_failures() } else { 0 };
    let domain = &group.failure_domain;
    (survived < group.policy.tolerated_failures()).then(|| match survived {
        0 => format!("one {domain}"),
        _ => format!("{} {domain}s", survived + 1),
    })
}

/// Warns if the clone `volume` inherits blocks from a group that survives fewer failures than its own.
pub(super) fn weak_base_finding(state: &State, volume: &Volume) -> Option<Finding> {
    if !state.catalog().is_listed(volume) {
        return None;
    }
    let group = &state.catalog().groups()[&volume.group()];
    state.catalog().ancestors_of(volume).find_map(|base| {
        let name = base.group();
        let loss = weakness(group, &state.catalog().groups()[&name])?;
        let cause =
            format!("Volume {} inherits blocks from group {name}, which is less redundant.", volume.name);
        let finding = Finding::new(&data::WEAK_CLONE_ORIGIN, &volume.name, cause);
        Some(finding.impact(format!("The loss of {loss} can make these blocks unreadable.")))
    })
}
