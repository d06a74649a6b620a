//! The redundancy of a volume, and why a new group has less than its creator may expect.

use std::collections::BTreeSet;
use std::fmt;

use ashlar_state::{ErasureCode, FailureDomain, Group, NodeId, NodeRole, REPLICAS_DEFAULT, State};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The redundancy that the policy of a group provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RedundancyView {
    /// Number of replicas. With an erasure code, only recent writes and metadata are replicated.
    pub replicas: u8,
    /// The erasure code, such as `4+2`; null if all data is replicated.
    pub erasure_code: Option<String>,
    /// `device`, `node`, or the name of a node label.
    pub failure_domain: String,
    /// Writes wait while fewer replicas than this accept them.
    pub min_replicas: u8,
    /// Number of replicas or shards that a healthy group can lose without losing data.
    pub tolerated_failures: u8,
    /// Why the redundancy is lower than usual. Only in the reply to the request that has created the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl RedundancyView {
    /// Returns the redundancy of `group`, unless its volumes are not log-structured.
    pub fn of(group: &Group) -> Option<Self> {
        group.has_lanes().then(|| Self {
            replicas: group.policy.replicas,
            erasure_code: group.policy.erasure_code.map(String::from),
            failure_domain: group.failure_domain.to_string(),
            min_replicas: group.policy.min_replicas,
            tolerated_failures: group.policy.tolerated_failures(),
            notes: Vec::new(),
        })
    }

    /// Returns the redundancy that the policy in the view of a group provides.
    pub fn of_view(group: &crate::GroupView) -> Self {
        let code = group.erasure_code.as_deref().and_then(|code| ErasureCode::parse(code).ok());
        Self {
            replicas: group.replicas,
            erasure_code: group.erasure_code.clone(),
            failure_domain: group.failure_domain.clone(),
            min_replicas: group.min_replicas,
            tolerated_failures: code.map_or(group.replicas.saturating_sub(1), ErasureCode::parity),
            notes: Vec::new(),
        }
    }

    /// Returns a note if some nodes of the group `name` cannot store their replicas or shards now. The `unreachable` nodes
    /// count even while they have a lease.
    pub fn note_on_outage(
        state: &State,
        name: &str,
        group: &Group,
        unreachable: &[NodeId],
    ) -> Option<String> {
        let nodes = group.layouts().into_iter().flat_map(|layout| layout.regular()).map(|store| &store.node);
        let absent = nodes.filter(|node| {
            group.can_fail_over()
                && (unreachable.contains(*node) || !state.placer().works_for(**node, group.class_on(**node)))
        });
        let absent: BTreeSet<_> = absent.map(|node| state.membership().node_name(*node)).collect();
        let subject = match Vec::from_iter(absent).as_slice() {
            [] => return None,
            [node] => format!("node {node} is down or has"),
            nodes => format!("nodes {} are down or have", nodes.join(", ")),
        };
        Some(format!("Group {name} survives fewer failures for now, because {subject} no working device."))
    }

    /// Returns the notes for the new group `name`, whose replica count was left to the default. `source` is the group of
    /// which it is a clone.
    pub fn notes_on_default(state: &State, name: &str, group: &Group, source: Option<&Group>) -> Vec<String> {
        let nodes = state.membership().nodes().values();
        let storage_nodes =
            nodes.filter(|node| !node.removed && node.profile.roles.contains(&NodeRole::Storage));
        let usual = storage_nodes.take(REPLICAS_DEFAULT.into()).count();
        let replicas = group.policy.replicas;
        let mut notes = Vec::new();
        if usize::from(replicas) < usual {
            let domain = match &group.failure_domain {
                FailureDomain::Label(label) => label.as_str(),
                FailureDomain::Device | FailureDomain::Node => "node",
            };
            let is_restricted = group.node_selector.is_some()
                || state.devices().classes().any(|it| !group.class.includes(it));
            let filter = if is_restricted { format!(" among the {}", group.filter()) } else { String::new() };
            notes.push(format!(
                "Group {name} has {replicas} instead of {usual} replicas, because no further {domain} has an active \
                 device{filter}. The count does not rise by itself: add a device there, then run \
                 `ashlar group set {name} --replicas {usual}`."
            ));
        }
        notes.extend(Self::note_on_source(name, group, source));
        notes
    }

    /// Returns a note if the group `name` is less redundant than the `source` of its new clone.
    pub fn note_on_source(name: &str, group: &Group, source: Option<&Group>) -> Option<String> {
        let is_stronger = |source: &&Group| {
            source.policy.tolerated_failures() > group.policy.tolerated_failures()
                || (matches!(source.failure_domain, FailureDomain::Label(_))
                    && source.failure_domain != group.failure_domain)
        };
        let source = source.filter(is_stronger).and_then(Self::of)?;
        Some(format!("Group {name} is less redundant than its source, which has {source}."))
    }
}

impl fmt::Display for RedundancyView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replicas, failure_domain, tolerated_failures, .. } = self;
        match &self.erasure_code {
            Some(code) => write!(f, "{code} erasure-coded shards")?,
            None if *replicas == 1 => return f.write_str("1 replica, so the loss of one device loses data"),
            None => write!(f, "{replicas} replicas")?,
        }
        write!(f, " spread by {failure_domain}, of which {tolerated_failures} may be lost")
    }
}
