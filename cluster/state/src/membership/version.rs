//! Rules for the [cluster version](crate::CLUSTER_VERSION): what may be proposed, and when it rises.

use super::Membership;
use crate::model::cluster::version::LATEST_VERSION;
use crate::model::event::Outcome;
use crate::{ApiErrorKind, CLUSTER_VERSIONS, Change, Event, Node, Proposal, Reason};

impl Membership {
    /// Returns the version whose rules and formats the cluster uses. A new state has the latest.
    pub fn cluster_version(&self) -> u16 {
        self.version
    }

    /// Lowers the cluster version to at most `version`.
    pub(crate) fn limit_version(&mut self, version: u16) {
        self.version = self.version.min(version);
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
        let version = action.cluster_version();
        let current = self.cluster_version();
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

    /// Raises the cluster version by one, if every member supports `to`.
    pub(crate) fn raise_cluster_version(&mut self, to: u16) -> Outcome {
        if to <= self.cluster_version() {
            return Ok(Vec::new());
        }
        if to - 1 != self.cluster_version() || !CLUSTER_VERSIONS.contains(&to) {
            return Err(Reason::new(ApiErrorKind::Invalid, format!("{to} is not the next cluster version")));
        }
        self.check_support(to)?;
        self.version += 1;
        // A node that lags behind would admit a joiner of the previous version with one of these.
        self.drop_join_tokens();
        Ok(vec![Event::ClusterVersionRaised { version: to }])
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use crate::testing::*;
    use crate::*;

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
        assert_eq!(State::decode(&state.encode()).unwrap().membership().cluster_version(), CLUSTER_VERSION);
        perform(&mut state, N1, raise);
        assert_eq!(perform(&mut state, N1, announce()), [Event::Logged]);
        assert_eq!(State::decode(&state.encode()).unwrap().membership().cluster_version(), NEXT_VERSION);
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
                [&before, &after].map(|it| it.membership().can_all_members_decode(text.as_bytes())),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn new_state_has_the_latest_version() {
        assert_eq!(State::default().membership().cluster_version(), *CLUSTER_VERSIONS.end());
    }
}
