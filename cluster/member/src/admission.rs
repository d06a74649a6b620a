//! The cluster's side of the transport's decisions: which nodes may connect, and which may join.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_consensus::{MEMBERS_MAX, NodeId, Reply, Request};
use ashlar_env::{Env, Instant};
use ashlar_peer::{ClusterCa, Identity, JoinFuture, JoinGrant, JoinRequest, PublicKey, Refusal};
use futures_lite::future::or;

use crate::data_port::DataPort;
use crate::driver::Driver;
use crate::error::Error;
use crate::machine::{KeyRotation, Machine, certificate_expiry_ms, check_token, peer_id};
use crate::records::{
    Admission, Application, CONTACTS_MAX, Contacts, Endorsement, Endorsements, Grant, JoinEvidence, Roster,
    is_connectable,
};
use crate::removals::{ReportedRemovals, Reports};

/// The time within which the lease of a stopped member ends, with a margin for an election.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Returns the cluster's authority, if this node can unwrap its key.
pub type CaSource = Box<dyn Fn() -> Option<ClusterCa>>;

pub(crate) struct Gate<E, M: Machine> {
    driver: Rc<Driver<E, M>>,
    certificate_lifetime: Duration,
    ca_source: OnceCell<CaSource>,
    identity: Identity,
    evidence: JoinEvidence,
    /// The verified chains of nodes that have joined after the applied index. Each begins at a listed member.
    endorsed: RefCell<BTreeMap<NodeId, Vec<Endorsement>>>,
    /// The members that have joined after the applied index, by the member that has reported them.
    introductions: RefCell<BTreeMap<NodeId, Roster>>,
    has_refused_unknown: Cell<bool>,
    removals: ReportedRemovals,
    reports: RefCell<Reports>,
}

impl<E: Env, M: Machine> ashlar_peer::Membership for Gate<E, M> {
    /// An unknown node may have joined after the applied index. Its key decides.
    fn is_member(&self, node: ashlar_peer::NodeId) -> bool {
        NodeId::new(node.0).is_some_and(|node| !self.is_removed(node))
    }

    fn is_key_of(&self, node: ashlar_peer::NodeId, key: &PublicKey) -> bool {
        // Not in `is_member`, whose refusal halts the other node. Only an applied removal justifies that.
        if self.removals.contains(node) {
            return false;
        }
        let Some(node) = NodeId::new(node.0) else { return false };
        if let Some(pinned) = self.pinned_key(node) {
            return pinned == key.0 || self.second_key(node) == Some(key.0);
        }
        let introduces = |(by, roster): (&NodeId, &Roster)| {
            roster.0.contains(&(node, key.0)) && self.pinned_key(*by).is_some()
        };
        let proves = |chain: &Vec<Endorsement>| {
            chain.last().is_some_and(|last| last.key == key.0) && self.has_no_removed_node(chain)
        };
        let is_trusted = self.endorsed.borrow().get(&node).is_some_and(proves)
            || self.introductions.borrow().iter().any(introduces);
        self.has_refused_unknown.update(|earlier| earlier || !is_trusted);
        is_trusted
    }

    fn is_key_retiring(&self, node: ashlar_peer::NodeId, key: &PublicKey) -> bool {
        let rotation =
            NodeId::new(node.0).and_then(|node| self.driver.with_machine(|it| it.key_rotation(node)));
        rotation == Some(KeyRotation::Retiring(key.0))
    }

    fn endorsements(&self) -> Vec<u8> {
        self.evidence.endorsements.encode()
    }

    fn receive_endorsements(&self, endorsements: &[u8]) {
        let Ok(Endorsements(chain)) = Endorsements::decode(endorsements) else { return };
        let Some(node) = chain.last().map(|last| last.node).filter(|node| self.pinned_key(*node).is_none())
        else {
            return;
        };
        let Some(verified) = self.verify(&chain) else { return };
        let mut endorsed = self.endorsed.borrow_mut();
        endorsed.retain(|node, chain| self.pinned_key(*node).is_none() && self.has_no_removed_node(chain));
        if endorsed.len() < MEMBERS_MAX {
            endorsed.insert(node, verified.to_vec());
        }
    }

    /// A node of an earlier version could not decode the log.
    fn version_min(&self) -> u16 {
        self.driver.with_machine(M::version)
    }

    fn join(&self, request: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async move {
            let application = Application::decode(&request.details)
                .map_err(|error| Refusal::Rejected(format!("malformed join request: {error}")))?;
            let time_ms = self.driver.env().wall_ms();
            let (node, ca) = self
                .admit(&Admission { token: request.token.0, key: request.key.0, time_ms, application })
                .await?;
            let expires_at_ms = certificate_expiry_ms(time_ms, self.certificate_lifetime);
            let endorsements = self.endorse(node, &request.key);
            let details = Grant { contacts: contacts(&self.driver, CONTACTS_MAX), endorsements }.encode();
            Ok(JoinGrant { credentials: ca.issue_until(peer_id(node), &request.key, expires_at_ms), details })
        })
    }
}

impl<E: Env, M: Machine> Gate<E, M> {
    pub fn new(
        driver: &Rc<Driver<E, M>>,
        port: &DataPort<E>,
        certificate_lifetime: Duration,
        evidence: JoinEvidence,
    ) -> Rc<Self> {
        let (ca_source, endorsed, introductions, has_refused_unknown) = Default::default();
        Rc::new(Self {
            driver: Rc::clone(driver),
            certificate_lifetime,
            ca_source,
            identity: port.identity().clone(),
            removals: port.reported_removals().clone(),
            reports: RefCell::new(Reports::new(port.reported_removals().clone())),
            evidence,
            endorsed,
            introductions,
            has_refused_unknown,
        })
    }

    pub fn set_ca_source(&self, source: CaSource) {
        self.ca_source.get_or_init(|| source);
    }

    /// Returns true if a certified node that the state does not list was refused since the last call.
    pub fn take_has_refused_unknown(&self) -> bool {
        self.has_refused_unknown.take()
    }

    /// Returns the keys of the members.
    pub fn roster(&self) -> Roster {
        self.driver.with_node(|own| {
            Roster(
                own.members()
                    .iter()
                    .filter_map(|(id, _)| Some((id, own.machine().0.public_key(id)?)))
                    .collect(),
            )
        })
    }

    /// Trusts the keys of the unknown nodes in `roster`, for as long as `by` is a member.
    pub fn introduce(&self, by: NodeId, mut roster: Roster) {
        roster.0.retain(|(node, _)| self.pinned_key(*node).is_none());
        let mut introductions = self.introductions.borrow_mut();
        introductions.insert(by, roster);
        introductions.retain(|by, roster| !roster.0.is_empty() && self.pinned_key(*by).is_some());
    }

    /// Refuses the `nodes`, because the member `by` says that it has applied their removal.
    pub fn report_removals(&self, by: NodeId, nodes: &[NodeId]) {
        let now = self.driver.env().now();
        for node in nodes.iter().copied().filter(|node| !self.is_removed(*node)) {
            self.reports.borrow_mut().add(by, node, now, |node| self.is_removed(node));
        }
    }

    /// Records that the member `by`, whose lease was valid at `time` or later, knows of no removal of the `nodes`.
    pub fn refute_removals(&self, by: NodeId, nodes: &[NodeId], time: Instant) {
        // The answer may have been in flight when `by` itself was reported.
        if self.pinned_key(by).is_some() {
            for node in nodes.iter().copied().filter(|node| !self.is_removed(*node)) {
                self.reports.borrow_mut().refute(node, time);
            }
        }
    }

    /// Drops the reports that this node's own state refutes. Its lease must be valid.
    pub fn settle_removals(&self) {
        self.reports.borrow_mut().settle(self.driver.env().now(), |node| self.is_removed(node));
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.driver.with_node(|own| own.members().is_removed(node))
    }

    fn has_state(&self) -> bool {
        self.driver.with_node(|own| own.members().iter().len() > 0)
    }

    fn pinned_key(&self, node: NodeId) -> Option<[u8; 32]> {
        if self.removals.contains(peer_id(node)) {
            return None;
        }
        if !self.has_state() {
            return self.evidence.token_keys.0.iter().find(|(id, _)| *id == node).map(|(_, key)| *key);
        }
        self.driver.with_node(|own| own.members().get(node).and_then(|_| own.machine().0.public_key(node)))
    }

    fn second_key(&self, node: NodeId) -> Option<[u8; 32]> {
        self.driver.with_machine(|machine| machine.key_rotation(node))?.second_key()
    }

    /// Returns the chain for a node that this one has admitted.
    fn endorse(&self, node: NodeId, key: &PublicKey) -> Endorsements {
        let admitting_node = self.driver.with_node(|own| own.id());
        let signature = self.identity.endorse(peer_id(node), key);
        self.evidence.endorsements.extended(Endorsement { admitting_node, node, key: key.0, signature })
    }

    /// Returns the end of `chain` from its last listed admitting node, if that part is valid.
    fn verify<'a>(&self, chain: &'a [Endorsement]) -> Option<&'a [Endorsement]> {
        let chain = &chain[chain.iter().rposition(|it| self.pinned_key(it.admitting_node).is_some())?..];
        let cluster = self.identity.credentials().cluster;
        let is_signed_with = |first: [u8; 32]| {
            let last = chain.iter().try_fold(first, |signer, it| {
                PublicKey(signer)
                    .has_endorsed(cluster, peer_id(it.node), &PublicKey(it.key), &it.signature)
                    .then_some(it.key)
            });
            last.is_some()
        };
        // The admitting node may have switched to its announced key after the applied index.
        let signer = chain[0].admitting_node;
        self.pinned_key(signer)
            .into_iter()
            .chain(self.second_key(signer))
            .find(|key| is_signed_with(*key))?;
        self.has_no_removed_node(chain).then_some(chain)
    }

    /// A genuine join precedes the removal of its admitting node, so a state that has the removal lists the joiner.
    fn has_no_removed_node(&self, chain: &[Endorsement]) -> bool {
        let mut nodes = chain.iter().flat_map(|it| [it.admitting_node, it.node]);
        self.driver.with_node(|own| {
            !nodes.any(|node| own.members().is_removed(node) || self.removals.contains(peer_id(node)))
        })
    }

    fn ca(&self) -> Option<ClusterCa> {
        self.driver.with_machine(M::authority)?.into_ca().or_else(|| self.ca_source.get()?())
    }

    /// Returns the id of the joiner, which becomes a member unless it already is one, and the CA to certify it.
    async fn admit(&self, admission: &Admission) -> Result<(NodeId, ClusterCa), Refusal> {
        let check = || self.driver.with_machine(|machine| check_token(machine, admission));
        // The token may be newer than the local state. A stranger without a valid one causes no write.
        self.driver.read_barrier().await.map_err(|_| Refusal::Unavailable)?;
        let earlier = check()?;
        // The joiner tries the next server, which may have the master key.
        let ca = self.ca().ok_or(Refusal::Unavailable)?;
        if let Some(node) = earlier {
            return Ok((node, ca));
        }
        // The joiner may be the successor of a process that has just ended.
        let has_namesake =
            || self.driver.with_machine(|it| it.has_live_namesake(&admission.application.details));
        or(self.driver.wait_for(|| (!has_namesake()).then_some(())), self.driver.sleep(SUCCESSION_TIME))
            .await;
        let request = Request::Admit(admission.application.profile.clone(), admission.encode().into());
        let proposed = async {
            self.driver.check_reserve().await?;
            self.driver.propose(request).await
        };
        let node = match proposed.await {
            Ok(Reply::Member(result)) => result.map_err(|error| Refusal::Rejected(error.to_string())),
            // Another attempt, of this joiner or of another, may have used the token in the meantime.
            Ok(Reply::Declined(reason)) => check()?.ok_or(Refusal::Rejected(reason)),
            Ok(Reply::Output(_)) => unreachable!("only a command has an output"),
            Err(Error::Storage { error, .. })
                if self.driver.with_node(|node| node.members().iter().len() == 1) =>
            {
                Err(Refusal::Rejected(error.message))
            }
            Err(_) => Err(Refusal::Unavailable),
        };
        Ok((node?, ca))
    }
}

/// Returns the recorded addresses of up to `count_max` members that are not leaving: first those that can
/// certify a joiner, and among equals the voters.
pub(crate) fn contacts<E: Env, M: Machine>(driver: &Driver<E, M>, count_max: usize) -> Contacts {
    driver.with_node(|node| {
        let mut members: Vec<_> = node.members().iter().filter(|(_, member)| !member.leaving).collect();
        members.sort_by_key(|(id, member)| (!node.machine().0.can_certify(*id), !member.voter));
        let addresses =
            members.into_iter().filter_map(|(id, _)| Some((id, node.machine().0.peer_address(id)?)));
        Contacts(addresses.filter(|(_, address)| is_connectable(*address)).take(count_max).collect())
    })
}
