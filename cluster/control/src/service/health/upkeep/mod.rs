//! The findings that follow from the control state rather than from faults of the data path.

mod access;
mod keys;
mod recovery;

use ashlar_api::{Finding, codes};
use ashlar_state::{CLUSTER_VERSIONS, FailureDomain, Name, State};

pub(in crate::service) use self::access::host_findings;
pub(in crate::service) use self::recovery::recovery_findings;
use crate::service::Live;

/// Returns the findings about targets, hosts, keys, versions, dedup domains and recoveries. During a recovery, returns
/// only those about the recovery, because a newer state may yet replace this one.
pub(in crate::service) fn upkeep_findings(state: &State, live: &Live) -> Vec<Finding> {
    let mut findings = recovery_findings(state);
    if !state.history().is_recovering() {
        findings.extend(access::targets_without_hosts(state, live));
        findings.extend(access::failed_shares(state));
        findings.extend(state.exports().hosts().values().flat_map(|host| host_findings(state, host)));
        findings.extend(keys::master_key_findings(state));
        findings.extend(keys::rotation_findings(state));
        findings.extend(outdated_nodes(state));
        let domains = state.catalog().dedup_domains();
        findings.extend(domains.into_iter().filter_map(|domain| weak_block_store(state, domain)));
    }
    findings
}

/// Returns a finding for each member that holds the cluster at an earlier version than this release has.
fn outdated_nodes(state: &State) -> Vec<Finding> {
    let version = state.membership().cluster_version();
    let next = version + 1;
    if !CLUSTER_VERSIONS.contains(&next) {
        return Vec::new();
    }
    let findings = state.membership().nodes_without_version(next).map(|node| {
        let cause = format!("Node {} does not support cluster version {next}.", node.name);
        Finding::new(&codes::cluster::NODE_NOT_UPGRADED, &node.name, cause)
            .impact(format!("The cluster stays at version {version}."))
    });
    findings.collect()
}

/// Returns a finding about the first participant of `domain` that is more redundant than the block store.
fn weak_block_store(state: &State, domain: &Name) -> Option<Finding> {
    let (store_name, store) = state.catalog().block_store(domain)?;
    let (name, participant) =
        state.catalog().dedup_participants(domain).find(|(_, group)| !store.is_as_redundant_as(group))?;
    let (changed_group, failure_domain) = match (&store.failure_domain, &participant.failure_domain) {
        // Other participants may depend on the label of the store.
        (label @ FailureDomain::Label(_), FailureDomain::Label(_)) => (name, label.clone()),
        (label @ FailureDomain::Label(_), _) | (_, label @ FailureDomain::Label(_)) => {
            (store_name, label.clone())
        }
        _ => (store_name, FailureDomain::Node),
    };
    let cause = format!(
        "Group {name} is not deduplicated. Its block store {store_name} does not survive all failures that the group \
         survives."
    );
    let finding = Finding::new(&codes::data::BLOCK_STORE_LESS_REDUNDANT, name, cause);
    Some(finding.parameter("changed_group", changed_group).parameter("failure_domain", failure_domain))
}
