//! The cluster version, which keeps the features of a release off until every member has them.
//!
//! | Cluster version | State format | Features |
//! |---|---|---|
//! | 1 | 5 | replication, failover and forwarding |
//! | 2 | 6 | self-healing and rebalancing |
//! | 3 | 7 | erasure coding, clones in any group, deduplication |
//! | 4 | 8 | reusable and revocable join tokens |
//! | 5 | 9 | snapshot schedules, backup, asynchronous replication, event log |
//! | 6 | 10 | master keys, encryption at rest, NVMe authentication and TLS, expiring tokens |
//!
//! A release skips a log entry that it cannot parse. The members therefore agree only if a rule gives the result
//! of the cluster's version, and if the state has no field of a later one.

use std::ops::RangeInclusive;

use crate::machine::apply::Outcome;
use crate::{Action, ApiErrorKind, Event, Map, NewClone, NewVolume, Node, NodeProfile, Reason, State};

/// The cluster versions that this release supports.
pub const CLUSTER_VERSIONS: RangeInclusive<u16> = 1..=6;
/// The format version of a state at cluster version 1. The two rise together.
pub(crate) const FORMAT_OF_VERSION_1: u32 = 5;
/// Separates the release from the range of cluster versions in [`NodeProfile::version`]. Version 1 has no field
/// for the range, and rejects unknown fields.
const RANGE_MARK: &str = "+cluster.";

/// The [labels](Action::label) of the actions of cluster version 1.
const VERSION_1_ACTIONS: &str = "\
    accept_rollback add_device allow_host attach_volume check_groups clear_chap clone_volume \
    confirm_listed create_host create_join_token create_snapshot create_target create_token \
    create_volume delete_host delete_snapshot delete_target delete_volume deny_host detach_volume \
    displace_disk drain_device fail_device finish_operation grow_device init_cluster init_node join_node \
    locate_disk lose_device lose_volume move_group rebuild_replicas remove_device rename_node \
    rename_volume reopen_device reopen_volume replace_node resize_volume restore_snapshot revoke_token \
    set_ana_state set_any_host set_chap set_group_policy set_host_limits set_host_names set_listen \
    set_portals set_reservation set_volume_limits stop_check update_lane update_node";
/// The labels of the actions that cluster version 2 has added.
const VERSION_2_ACTIONS: &str = "\
    drain_node extend_replica follow_host pin_group release_draining replace_member report_usage \
    set_maintenance";
/// The labels of the actions that cluster version 3 has added.
const VERSION_3_ACTIONS: &str = "\
    finish_flatten flatten_volume join_dedup_domain optimize_group release_shards rename_group \
    replace_shard";
/// The labels of the actions that cluster version 4 has added.
const VERSION_4_ACTIONS: &str = "revoke_join_token";
/// The labels of the actions that cluster version 5 has added.
const VERSION_5_ACTIONS: &str = "\
    backup fail_schedule import log prune_snapshots remote remove_schedule replication replication_step \
    report_backup set_schedule";

impl Action {
    /// Returns the lowest cluster version at which the action may be applied.
    fn cluster_version(&self) -> u16 {
        let is_in = |labels: &str| labels.split(' ').any(|label| label == self.label());
        match self {
            _ if matches!(self.without_session(), Self::CreateVolume(NewVolume { encrypt: true, .. })) => 6,
            Self::CreateToken(new) if new.expires_at_ms.is_some() => 6,
            Self::Backup(action) if action.has_encryption_option() => 6,
            Self::CreateJoinToken { reusable: true, .. } => 4,
            Self::CreateVolume(NewVolume { parent: Some(_), .. } | NewVolume { dedup: Some(_), .. })
            | Self::CloneVolume(NewClone { is_base: true, .. }) => 3,
            Self::CreateVolume(NewVolume { erasure_code: Some(_), .. })
            | Self::SetGroupPolicy { erasure_code: Some(_), .. } => 3,
            Self::CreateVolume(NewVolume { replicas: Some(4), .. })
            | Self::SetGroupPolicy { replicas: Some(4), .. } => 2,
            Self::RaiseClusterVersion { .. } => 1,
            _ if is_in(VERSION_1_ACTIONS) => 1,
            _ if is_in(VERSION_2_ACTIONS) => 2,
            _ if is_in(VERSION_3_ACTIONS) => 3,
            _ if is_in(VERSION_4_ACTIONS) => 4,
            _ if is_in(VERSION_5_ACTIONS) => 5,
            _ => 6,
        }
    }
}

impl NodeProfile {
    /// Returns the value of [`NodeProfile::version`] for a `release` that supports `versions`.
    pub fn version_text(release: &str, versions: &RangeInclusive<u16>) -> String {
        format!("{release}{RANGE_MARK}{}-{}", versions.start(), versions.end())
    }

    /// Returns the release that the node ran at its last startup; empty if unknown.
    pub fn release(&self) -> &str {
        self.version.split_once(RANGE_MARK).map_or(self.version.as_str(), |(release, _)| release)
    }

    /// Returns the cluster versions that the node supports. A node that has recorded none supports version 1.
    pub fn cluster_versions(&self) -> RangeInclusive<u16> {
        let parse = || {
            let (min, max) = self.version.split_once(RANGE_MARK)?.1.split_once('-')?;
            Some(min.parse().ok()?..=max.parse().ok()?)
        };
        parse().unwrap_or(1..=1)
    }
}

impl State {
    /// Returns the version whose rules and formats the cluster uses. A new state has the latest.
    pub fn cluster_version(&self) -> u16 {
        u16::try_from(self.format_version.saturating_sub(FORMAT_OF_VERSION_1) + 1).unwrap_or(u16::MAX)
    }

    /// Returns true if every member can heal and move replicas.
    pub fn has_self_healing(&self) -> bool {
        self.cluster_version() >= 2
    }

    /// Returns true if every member supports erasure coding, clones in any group and deduplication.
    pub fn has_data_reduction(&self) -> bool {
        self.cluster_version() >= 3
    }

    /// Returns true if every member supports snapshot schedules, backup, asynchronous replication and the event log.
    pub fn has_protection(&self) -> bool {
        self.cluster_version() >= 5
    }

    /// Returns true if every member supports master keys, encryption, NVMe keys and expiring tokens.
    pub fn has_security(&self) -> bool {
        self.cluster_version() >= 6
    }

    /// Returns the state at an earlier cluster `version`. It must not have used the features of a later one.
    #[must_use]
    pub fn limited_to(self, version: u16) -> Self {
        let format_version = FORMAT_OF_VERSION_1 + u32::from(version.saturating_sub(1));
        Self { format_version: format_version.min(self.format_version), ..self }
    }

    /// Returns the members that do not support cluster `version`.
    pub fn nodes_without_version(&self, version: u16) -> impl Iterator<Item = &Node> {
        let lacks = move |node: &&Node| !node.removed && !node.profile.cluster_versions().contains(&version);
        self.nodes.values().filter(lacks)
    }

    /// Checks that the cluster has reached `version`.
    ///
    /// # Errors
    /// If it has not. The error names a node that must be upgraded.
    pub fn require_cluster_version(&self, version: u16) -> Result<(), Reason> {
        let current = self.cluster_version();
        if current >= version {
            return Ok(());
        }
        self.check_support(version)?;
        let cause = format!("it needs cluster version {version}, but the cluster has version {current}");
        Err(Reason::new(ApiErrorKind::Conflict, cause).hint("retry in a few seconds"))
    }

    /// Refuses an action that some member may not know.
    pub(crate) fn check_version_of(&self, action: &Action) -> Result<(), Reason> {
        if self.cluster_version() == *CLUSTER_VERSIONS.end() {
            return Ok(());
        }
        self.require_cluster_version(action.cluster_version())
    }

    fn check_support(&self, version: u16) -> Result<(), Reason> {
        let Some(node) = self.nodes_without_version(version).next() else { return Ok(()) };
        let cause = format!("it needs cluster version {version}, which node {} does not support", node.name);
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("upgrade all nodes; `ashlar node list` shows their versions"))
    }

    pub(crate) fn raise_cluster_version(&mut self, to: u16) -> Outcome {
        if to <= self.cluster_version() {
            return Ok(Vec::new());
        }
        if to - 1 != self.cluster_version() || !CLUSTER_VERSIONS.contains(&to) {
            return Err(Reason::new(ApiErrorKind::Invalid, format!("{to} is not the next cluster version")));
        }
        self.check_support(to)?;
        self.format_version += 1;
        // A node that lags behind would admit a joiner of the previous version with one of these.
        self.join_tokens = Map::default();
        Ok(vec![Event::ClusterVersionRaised { version: to }])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::{NodeChange, NodeId};

    fn record(state: &mut State, node: NodeId, version: &str) {
        let change = NodeChange { version: Some(version.to_owned()), ..NodeChange::default() };
        perform(state, node, Action::UpdateNode { node, change });
    }

    #[test]
    fn version_rises_once_every_member_supports_it() {
        let mut state = storage_cluster_of(3).limited_to(1);
        let (raise, new) =
            (Action::RaiseClusterVersion { to: 2 }, NodeProfile::version_text("0.2.0", &(1..=2)));
        record(&mut state, N1, &new);
        record(&mut state, N2, &new);
        for old in ["", "0.1.0", "0.2.0+cluster.1-1", "9.0.0+cluster.3-4", "0.2.0+cluster.x"] {
            record(&mut state, N3, &new);
            record(&mut state, N3, old);
            let error = submit(&mut state, N1, raise.clone()).unwrap_err();
            assert!(error.cause.contains("node n3 does not support"), "{old}: {}", error.cause);
        }
        assert!(state.encode().starts_with(br#"{"format_version":5,"#) && !state.has_self_healing());
        state.remove_node(N3, TIME_MS);
        assert!(submit(&mut state, N1, Action::RaiseClusterVersion { to: 3 }).is_err());
        perform(&mut state, N1, raise);
        assert_eq!((state.format_version, state.nodes()[&N1].profile.release()), (6, "0.2.0"));
        assert!(State::decode(&state.encode()).unwrap().has_self_healing());
    }

    #[test]
    fn new_state_has_the_latest_version() {
        assert_eq!(State::default().cluster_version(), *CLUSTER_VERSIONS.end());
    }
}
