//! The cluster version, which keeps the features of a release off until every member has them.
//!
//! One number covers the rules, the serialized forms of the state and the log, and the peer protocol. A node halts on
//! a log entry that it cannot decode, so no entry and no field of a later version may appear before the rise.
//!
//! Test builds also support a next version, which exists only to test rolling upgrades. It adds `Action::Announce`,
//! and, for the clients of the API, a target with the name `next-version`.

use std::ops::RangeInclusive;

use crate::machine::apply::Outcome;
use crate::{Action, ApiErrorKind, Change, Event, Map, Node, NodeProfile, Proposal, Reason, State};

/// The cluster version of this release. Development builds have used the lower numbers, and are refused by them.
pub const CLUSTER_VERSION: u16 = 12;
/// The cluster versions that this build supports.
pub const CLUSTER_VERSIONS: RangeInclusive<u16> = CLUSTER_VERSION..=LATEST_VERSION;
const LATEST_VERSION: u16 =
    if cfg!(any(test, feature = "testing")) { CLUSTER_VERSION + 1 } else { CLUSTER_VERSION };

impl Action {
    /// Returns the lowest cluster version at which the action may be proposed.
    fn cluster_version(&self) -> u16 {
        match self {
            #[cfg(any(test, feature = "testing"))]
            Self::Announce { .. } => LATEST_VERSION,
            #[cfg(any(test, feature = "testing"))]
            Self::CreateTarget(new) if new.name.as_str() == "next-version" => LATEST_VERSION,
            Self::Import(crate::ImportAction::Change { action, .. }) => action.cluster_version(),
            _ => CLUSTER_VERSION,
        }
    }
}

impl NodeProfile {
    /// Returns the cluster versions that the node supports; only the oldest until it has recorded them.
    pub fn supported_versions(&self) -> RangeInclusive<u16> {
        self.cluster_versions.clone().unwrap_or(CLUSTER_VERSION..=CLUSTER_VERSION)
    }
}

impl State {
    /// Returns the version whose rules and formats the cluster uses. A new state has the latest.
    pub fn cluster_version(&self) -> u16 {
        self.format_version
    }

    /// Returns the state at an earlier cluster `version`. It must not have used the features of a later one.
    #[must_use]
    pub fn limited_to(self, version: u16) -> Self {
        Self { format_version: version.min(self.format_version), ..self }
    }

    /// Returns the members that do not support cluster `version`.
    pub fn nodes_without_version(&self, version: u16) -> impl Iterator<Item = &Node> {
        let lacks =
            move |node: &&Node| !node.removed && !node.profile.supported_versions().contains(&version);
        self.nodes.values().filter(lacks)
    }

    /// Checks that the cluster has reached the version that `change` needs.
    ///
    /// # Errors
    /// If it has not. The error names a node that must be upgraded.
    pub fn check_version_of(&self, change: &Change) -> Result<(), Reason> {
        let (Change::Submit { action, .. } | Change::Finish { result: Ok(action), .. }) = change else {
            return Ok(());
        };
        let (version, current) = (action.cluster_version(), self.cluster_version());
        if current >= version {
            return Ok(());
        }
        self.check_support(version)?;
        let cause = format!("it needs cluster version {version}, but the cluster has version {current}");
        Err(Reason::new(ApiErrorKind::Conflict, cause).hint("retry in a few seconds"))
    }

    /// Returns true if `bytes` are a proposal that every member can decode, including those of an older release.
    pub fn can_all_members_decode(&self, bytes: &[u8]) -> bool {
        let Ok(proposal) = Proposal::decode(bytes) else { return false };
        // Decoding hides a newer field that has its default value, but an older member would reject it.
        self.cluster_version() == LATEST_VERSION
            || (self.check_version_of(&proposal.change).is_ok() && proposal.encode() == bytes)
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
    use crate::{NodeChange, NodeId, Placement};

    fn record(state: &mut State, node: NodeId, versions: RangeInclusive<u16>) {
        let change = NodeChange { cluster_versions: Some(versions), ..NodeChange::default() };
        perform(state, node, Action::UpdateNode { node, change });
    }

    fn announce() -> Action {
        Action::Announce { message: "hello".into() }
    }

    #[test]
    fn version_rises_once_every_member_supports_it() {
        let mut state = storage_cluster_of(3).limited_to(CLUSTER_VERSION);
        let raise = Action::RaiseClusterVersion { to: NEXT_VERSION };
        record(&mut state, N1, CLUSTER_VERSIONS);
        record(&mut state, N2, CLUSTER_VERSIONS);
        assert!(submit(&mut state, N1, raise.clone()).is_err(), "n3 has recorded nothing");
        for other in [CLUSTER_VERSION, NEXT_VERSION + 1] {
            record(&mut state, N3, other..=other);
            for action in [raise.clone(), announce()] {
                let error = submit(&mut state, N1, action).unwrap_err();
                assert!(error.cause.contains("node n3 does not support"), "{other}: {}", error.cause);
            }
        }
        state.remove_node(N3, TIME_MS);
        assert!(submit(&mut state, N1, announce()).is_err());
        assert!(submit(&mut state, N1, Action::RaiseClusterVersion { to: NEXT_VERSION + 1 }).is_err());
        assert_eq!(State::decode(&state.encode()).unwrap().cluster_version(), CLUSTER_VERSION);
        perform(&mut state, N1, raise);
        assert_eq!(perform(&mut state, N1, announce()), [Event::Logged]);
        assert_eq!(State::decode(&state.encode()).unwrap().cluster_version(), NEXT_VERSION);
    }

    #[test]
    fn proposal_of_the_next_version_is_undecodable_until_the_rise() {
        let (before, after) = (cluster_of(1).limited_to(CLUSTER_VERSION), cluster_of(1));
        let encode = |action| {
            let change = Change::Submit { action, epoch: 1, placement: Placement::default() };
            String::from_utf8(Proposal { time_ms: TIME_MS, actor: None, change }.encode()).unwrap()
        };
        let current = encode(Action::CreateHost(new_host("h")));
        for (text, expected) in [
            (current.clone(), [true, true]),
            (encode(announce()), [false, true]),
            (encode(announce().in_import(1).in_import(1)), [false, true]),
            (current.replacen('{', r#"{"actor":null,"#, 1), [false, true]),
            (current.replace("create_host", "create_ghost"), [false, false]),
            (String::new(), [false, false]),
        ] {
            assert_eq!(
                [&before, &after].map(|it| it.can_all_members_decode(text.as_bytes())),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn new_state_has_the_latest_version() {
        assert_eq!(State::default().cluster_version(), *CLUSTER_VERSIONS.end());
    }
}
