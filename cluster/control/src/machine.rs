//! The control state as a replicated state machine.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use ashlar_member::{
    Authority, Bytes, ClusterId, Committed, Input, KeyRotation, Machine, Notice, RotationStep, StateMachine,
    Succession, Token,
};
use ashlar_state::{
    Action, ApiError, CLUSTER_VERSIONS, Change, Cluster, Effects, Event, KeyAction, KeyRing, Name, NewNode,
    NodeChange, NodeId, NodeProfile, NodeRole, Placement, Proposal, PublicKey, RotationAction, SecretHash,
    SecretKey, State,
};

/// A change of the state, as its copies on the devices record it.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// An input that has the same effect on a copy. It `is_urgent` unless a recovery can do without it.
    Input { input: Input, is_urgent: bool },
    /// A change that needs a new snapshot: it has a plain secret, or has destroyed a key.
    Break,
}

/// The effect of one log entry.
#[derive(Debug, Clone)]
pub(crate) struct Transition {
    /// The state after the entry.
    pub state: Arc<State>,
    pub events: Arc<[Event]>,
    /// The node that proposed the entry, or `None` for a change of membership.
    pub proposer: Option<NodeId>,
    /// The nodes whose storage the events concern.
    pub nodes: BTreeSet<NodeId>,
    /// See [`Effects::parts`].
    pub parts: Vec<Result<Vec<Event>, ApiError>>,
}

/// A node's description of itself when it creates or joins a cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeDetails {
    pub id: Uuid,
    pub name: Name,
    pub roles: BTreeSet<NodeRole>,
    /// See [`NewNode::former_cluster`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_cluster: Option<Uuid>,
}

impl NodeDetails {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the details have no fallible values")
    }
}

/// The state, and the transitions that the control task has not collected yet.
#[derive(Clone, Default)]
pub(crate) struct ControlMachine {
    state: State,
    /// `None` until the first [`ControlMachine::collect`], so that replaying the log retains nothing.
    transitions: Option<Vec<Transition>>,
    /// These changes, for the copies on the devices. Empty while `transitions` is `None`.
    steps: Vec<Step>,
    /// The master keys of a bootstrap node.
    keys: KeyRing,
    /// During the rebuild of a quorum, the last position that is known to be committed.
    committed: Option<ashlar_state::Position>,
}

impl ControlMachine {
    pub fn new(state: State) -> Self {
        Self { state, transitions: None, steps: Vec::new(), keys: KeyRing::default(), committed: None }
    }

    /// Returns the machine of a new cluster, whose secrets `keys` wrap from the start.
    pub fn with_keys(self, keys: KeyRing) -> Self {
        Self { keys, ..self }
    }

    /// Returns the state as seen from `local`, and the transitions since the previous call. These are `None`
    /// on the first call, and therefore after a snapshot has replaced the machine.
    pub fn collect(&mut self, local: NodeId) -> (State, Option<Vec<Transition>>) {
        self.state.set_local_node(local);
        (self.state.clone(), self.transitions.replace(Vec::new()))
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the steps since the previous call.
    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// Applies a `proposal`, whose encoded form is `data`.
    fn propose(
        &mut self,
        proposer: NodeId,
        proposal: &Proposal,
        data: &Bytes,
    ) -> Result<Transition, ApiError> {
        let before = self.state.clone();
        let effects = self.state.apply_proposal(proposer, proposal)?;
        self.state.audit(&before, Some((proposer, proposal)), &effects.events);
        if self.transitions.is_some() && !effects.events.is_empty() {
            let input = Input::Command { proposer: member_id(proposer), data: data.clone() };
            self.steps.push(match is_replayable(&before, &self.state, proposal) {
                true => Step::Input { input, is_urgent: is_urgent(proposal, &effects.events) },
                false => Step::Break,
            });
        }
        Ok(self.record(Some(proposer), effects))
    }

    fn apply_notice(&mut self, rule: impl FnOnce(&mut State) -> Vec<Event>) {
        let before = self.state.clone();
        let events = rule(&mut self.state);
        self.state.audit(&before, None, &events);
        self.record(None, Effects { events, ..Effects::default() });
    }

    fn record(&mut self, proposer: Option<NodeId>, Effects { events, nodes, parts }: Effects) -> Transition {
        let transition =
            Transition { state: Arc::new(self.state.clone()), events: events.into(), proposer, nodes, parts };
        if let Some(transitions) = &mut self.transitions
            && !transition.events.is_empty()
        {
            transitions.push(transition.clone());
        }
        transition
    }
}

impl StateMachine for ControlMachine {
    type Output = Result<Transition, ApiError>;

    fn leave_committed(&mut self) {
        self.committed = Some(self.state.position());
    }

    fn leave_quorum(&mut self) {
        self.state.begin_recovery(self.committed.take());
    }

    fn apply(&mut self, batch: &[Committed]) -> Vec<Self::Output> {
        let mut outputs = Vec::with_capacity(batch.len());
        for committed in batch {
            let revision = self.state.history().revision();
            match &committed.input {
                Input::Command { proposer, data } => {
                    let proposal = Proposal::decode(data).expect("the command has passed `check_command`");
                    outputs.push(self.propose(node_id(*proposer), &proposal, data));
                }
                Input::Notice(Notice::Removed(node)) => {
                    // A notice has no timestamp, so the node's operations end at the latest known time.
                    let started =
                        self.state.operations().all().values().map(|operation| operation.started_ms);
                    let time_ms = started.max().unwrap_or(0);
                    self.apply_notice(|state| state.remove_node(node_id(*node), time_ms));
                }
                Input::Notice(Notice::Began(incarnation)) => {
                    self.apply_notice(|state| {
                        state.begin_incarnation(node_id(incarnation.node), incarnation.number)
                    });
                }
                Input::Notice(Notice::Ended(incarnation)) => {
                    self.apply_notice(|state| state.end_incarnation(node_id(incarnation.node)));
                }
                Input::Notice(Notice::Joined(_)) => {}
            }
            if self.transitions.is_some() && matches!(committed.input, Input::Notice(_)) {
                let is_urgent = self.state.history().revision() != revision;
                self.steps.push(Step::Input { input: committed.input.clone(), is_urgent });
            }
        }
        outputs
    }

    fn check_command(data: &[u8]) -> Result<(), String> {
        Proposal::decode(data).map(drop).map_err(|error| error.to_string())
    }

    fn can_all_members_decode(&self, command: &[u8]) -> bool {
        self.state.membership().can_all_members_decode(command)
    }

    fn version(&self) -> u16 {
        // A joiner learns the version from its first snapshot.
        if self.state.membership().cluster().is_some() {
            self.state.membership().cluster_version()
        } else {
            *CLUSTER_VERSIONS.start()
        }
    }

    fn purges(&self) -> u64 {
        self.state.master_keys().purges()
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.state.encode());
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        State::decode(bytes).map(Self::new).map_err(|error| format!("the snapshot cannot be used: {error}"))
    }
}

impl Machine for ControlMachine {
    fn bootstrap(&mut self, authority: Authority, bootstrap_node: &ashlar_member::NewNode) {
        let cluster = Cluster {
            id: Uuid::from_u128(authority.cluster.0),
            ca_certificate: authority.certificate,
            ca_key: SecretKey::new(authority.key.expect("a new authority has its key")).into(),
            rotations: Default::default(),
        };
        let node =
            new_node(bootstrap_node).expect("the bootstrap node is this process, which encoded the details");
        let result = self.state.bootstrap(cluster, node, bootstrap_node.time_ms);
        result.expect("the bootstrap node's profile was validated, and it replaces a node with its name");
        self.state.wrap_initial_secrets(&self.keys);
    }

    fn authority(&self) -> Option<Authority> {
        self.state.membership().cluster().map(|cluster| Authority {
            cluster: ClusterId(cluster.id.as_u128()),
            key: cluster.ca_key.plain().map(|key| *key.expose()),
            certificate: cluster.ca_certificate.clone(),
        })
    }

    fn public_key(&self, node: ashlar_member::NodeId) -> Option<[u8; 32]> {
        Some(self.state.membership().nodes().get(&node_id(node))?.public_key?.0)
    }

    fn ca_certificates(&self) -> [Option<&[u8]>; 2] {
        let mut certificates =
            self.state.membership().cluster().into_iter().flat_map(Cluster::ca_certificates);
        [certificates.next(), certificates.next()]
    }

    fn key_rotation(&self, node: ashlar_member::NodeId) -> Option<KeyRotation> {
        let membership = self.state.membership();
        Some(match membership.key_rotation(node_id(node))? {
            ashlar_state::KeyRotation::Requested => KeyRotation::Requested,
            ashlar_state::KeyRotation::Announced { key, step } => {
                match membership.unconfirmed_nodes(step).next() {
                    Some(_) => KeyRotation::Announced(key.0),
                    None => KeyRotation::Confirmed(key.0),
                }
            }
            ashlar_state::KeyRotation::Retiring { key } => KeyRotation::Retiring(key.0),
        })
    }

    fn unconfirmed_step(&self, node: ashlar_member::NodeId) -> Option<u64> {
        self.state.membership().unconfirmed_step(node_id(node))
    }

    fn rotation_command(&self, step: RotationStep, time_ms: u64) -> Bytes {
        let action = Action::Rotation(match step {
            RotationStep::Confirm(step) => RotationAction::Confirm(step),
            RotationStep::Announce(key) => RotationAction::AnnounceKey(PublicKey(key)),
            RotationStep::Switch(key) => RotationAction::SwitchKey(PublicKey(key)),
            RotationStep::Retire(key) => RotationAction::RetireKey(PublicKey(key)),
        });
        Proposal { time_ms, actor: None, change: Change::submit(&self.state, action, Placement::default()) }
            .encode()
            .into()
    }

    fn can_certify(&self, node: ashlar_member::NodeId) -> bool {
        self.state
            .membership()
            .cluster()
            .is_some_and(|cluster| self.state.master_keys().can_reveal(node_id(node), &cluster.ca_key))
    }

    fn token(&self, hash: &[u8; 32], key: &[u8; 32]) -> Option<Token> {
        let token = self.state.membership().join_tokens().get(&SecretHash(*hash))?;
        let used_by = self
            .state
            .membership()
            .earlier_join(token, &PublicKey(*key))
            .map(|(key, node)| (key.0, member_id(node)));
        Some(Token { expires_at_ms: token.expires_at_ms, used_by })
    }

    fn add_node(
        &mut self,
        token: &[u8; 32],
        node: &ashlar_member::NewNode,
    ) -> Result<Option<ashlar_member::NodeId>, String> {
        let new = new_node(node)?;
        let replaced = self
            .state
            .membership()
            .find_node(&new.name)
            .ok()
            .filter(|it| !it.removed)
            .map(|it| member_id(it.node_id));
        let action = Action::JoinNode { token: SecretHash(*token), node: new };
        let change = Change::submit(&self.state, action, Placement::default());
        let proposal = Proposal { time_ms: node.time_ms, actor: None, change };
        let joined = self.propose(node_id(node.id), &proposal, &proposal.encode().into());
        joined.map(|_| replaced).map_err(|error| match error.hint.as_str() {
            "" => error.cause,
            hint => format!("{}; {hint}", error.cause),
        })
    }

    fn has_live_namesake(&self, details: &[u8]) -> bool {
        let details = serde_json::from_slice::<NodeDetails>(details).ok();
        let namesake = details.and_then(|details| self.state.membership().find_node(&details.name).ok());
        namesake.is_some_and(|node| self.state.membership().incarnation_of(node.node_id).is_some())
    }

    fn succession(&self, quorum: ClusterId, details: &[u8]) -> Succession {
        if self.state.history().is_ancestor(Uuid::from_u128(quorum.0)) {
            return Succession::Ignore;
        }
        let details: NodeDetails =
            serde_json::from_slice(details).expect("this process has encoded the details");
        Succession::Join(NodeDetails { former_cluster: self.state.history().cluster(), ..details }.encode())
    }

    fn is_recovering(&self) -> bool {
        self.state.history().is_recovering()
    }

    fn peer_address(&self, node: ashlar_member::NodeId) -> Option<SocketAddr> {
        self.state.membership().nodes().get(&node_id(node))?.profile.peer_address
    }

    fn address_command(&self, node: ashlar_member::NodeId, address: SocketAddr, time_ms: u64) -> Bytes {
        let change = NodeChange { peer_address: Some(address), ..NodeChange::default() };
        let action = Action::UpdateNode { node: node_id(node), change };
        Proposal { time_ms, actor: None, change: Change::submit(&self.state, action, Placement::default()) }
            .encode()
            .into()
    }
}

/// Returns true if a copy of the state `before` may be extended by `proposal`, and then equals the state `after`.
fn is_replayable(before: &State, after: &State, proposal: &Proposal) -> bool {
    let is_independent = |action: &Action| {
        !matches!(
            action,
            Action::MasterKey(KeyAction::Rewrap(_))
                | Action::Rotation(RotationAction::PrepareCa { .. } | RotationAction::ReplaceApiIssuer(_))
        ) && !action.wrapping_keys().contains(&None)
    };
    let is_independent = match &proposal.change {
        Change::Submit { action, .. } | Change::Finish { result: Ok(action), .. } => is_independent(action),
        _ => true,
    };
    is_independent
        && !before.history().is_recovering()
        && before.master_keys().purges() == after.master_keys().purges()
}

/// Returns false if the `events` of `proposal` are only frequent ones that a recovery derives from the devices, or can do
/// without.
///
/// Of an operation, that is only its progress. Operators are told that an operation has started, or that it was cancelled,
/// and its number must not be used again.
fn is_urgent(proposal: &Proposal, events: &[Event]) -> bool {
    let is_progress =
        matches!(proposal.change, Change::Submit { action: Action::ReportOperation { .. }, .. });
    events.iter().any(|event| match event {
        Event::LaneUpdated { .. } | Event::UsageReported { .. } | Event::Logged => false,
        Event::OperationChanged { .. } => !is_progress,
        _ => true,
    })
}

fn new_node(node: &ashlar_member::NewNode) -> Result<NewNode, String> {
    let NodeDetails { id, name, roles, former_cluster } = serde_json::from_slice(&node.details)
        .map_err(|error| format!("the description of the node cannot be parsed: {error}"))?;
    let profile = NodeProfile { peer_address: node.address, roles, ..NodeProfile::default() };
    Ok(NewNode {
        node_id: node_id(node.id),
        id,
        name,
        public_key: PublicKey(node.key),
        profile,
        former_cluster,
    })
}

/// Converts the id of a Raft member to the id of its node.
pub(crate) fn node_id(member: ashlar_member::NodeId) -> NodeId {
    NodeId(member.get())
}

/// Converts the id of a node to the id of its Raft member.
pub(crate) fn member_id(node: NodeId) -> ashlar_member::NodeId {
    ashlar_member::NodeId::new(node.0).expect("the state has no node 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_command_is_neither_proposed_nor_applied() {
        for (change, is_known) in [("cancel", true), ("postpone", false)] {
            let text = r#"{"time_ms":1,"change":{"NAME":{"intent":1}}}"#.replace("NAME", change);
            assert_eq!(ControlMachine::check_command(text.as_bytes()).is_ok(), is_known);
            assert_eq!(ControlMachine::default().can_all_members_decode(text.as_bytes()), is_known);
        }
    }
}
