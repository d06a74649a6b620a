//! The cluster's side of the transport's decisions: which nodes may connect, and which may join.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_consensus::{NodeId, Reply, Request};
use ashlar_env::Env;
use ashlar_peer::{ClusterCa, JoinFuture, JoinGrant, JoinRequest, PublicKey, Refusal};

use crate::driver::Driver;
use crate::error::Error;
use crate::machine::{Machine, certificate_expiry_ms, check_token, peer_id};
use crate::records::{Admission, Application, CONTACTS_MAX, Contacts, Roster, is_connectable};

/// Returns the cluster's authority, if this node can unwrap its key.
pub type CaSource = Box<dyn Fn() -> Option<ClusterCa>>;

pub(crate) struct Gate<E, M: Machine> {
    driver: Rc<Driver<E, M>>,
    certificate_lifetime: Duration,
    ca_source: OnceCell<CaSource>,
    /// The keys in the join token, which count until the node has a state.
    token_keys: Roster,
    /// The members that have joined after the applied index, by the member that has reported them.
    introductions: RefCell<BTreeMap<NodeId, Roster>>,
    has_refused_unknown: Cell<bool>,
}

impl<E: Env, M: Machine> ashlar_peer::Membership for Gate<E, M> {
    /// An unknown node may have joined after the applied index. Its key decides.
    fn is_member(&self, node: ashlar_peer::NodeId) -> bool {
        NodeId::new(node.0).is_some_and(|node| !self.driver.with_node(|own| own.members().is_removed(node)))
    }

    fn is_key_of(&self, node: ashlar_peer::NodeId, key: &PublicKey) -> bool {
        let Some(node) = NodeId::new(node.0) else { return false };
        if let Some(pinned) = self.pinned_key(node) {
            return pinned == key.0;
        }
        let introduces = |(by, roster): (&NodeId, &Roster)| {
            roster.0.contains(&(node, key.0)) && self.pinned_key(*by).is_some()
        };
        let is_trusted = self.introductions.borrow().iter().any(introduces) || self.relies_on_ca();
        self.has_refused_unknown.update(|earlier| earlier || !is_trusted);
        is_trusted
    }

    /// A node of an earlier version would skip the log entries that it cannot parse.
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
            let expires_at_ms =
                self.driver.with_machine(|it| certificate_expiry_ms(it, time_ms, self.certificate_lifetime));
            let details = contacts(&self.driver, CONTACTS_MAX).encode();
            Ok(JoinGrant { credentials: ca.issue_until(peer_id(node), &request.key, expires_at_ms), details })
        })
    }
}

impl<E: Env, M: Machine> Gate<E, M> {
    pub fn new(driver: &Rc<Driver<E, M>>, certificate_lifetime: Duration, token_keys: Roster) -> Rc<Self> {
        let (ca_source, introductions, has_refused_unknown) = Default::default();
        Rc::new(Self {
            driver: Rc::clone(driver),
            certificate_lifetime,
            ca_source,
            token_keys,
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

    fn has_state(&self) -> bool {
        self.driver.with_node(|own| own.members().iter().len() > 0)
    }

    fn pinned_key(&self, node: NodeId) -> Option<[u8; 32]> {
        if !self.has_state() {
            return self.token_keys.0.iter().find(|(id, _)| *id == node).map(|(_, key)| *key);
        }
        self.driver.with_node(|own| own.members().get(node).and_then(|_| own.machine().0.public_key(node)))
    }

    /// Returns true if a certificate suffices for an unknown node.
    fn relies_on_ca(&self) -> bool {
        if !self.has_state() {
            return self.token_keys.0.is_empty();
        }
        self.driver.with_node(|own| {
            let members = own.members();
            // Ids are consecutive, so the first removed one is at most one beyond the count.
            let mut ids = (1..=members.iter().len() as u64 + 1).filter_map(NodeId::new);
            let has_former_member = ids.any(|id| members.is_removed(id));
            // The nodes that could introduce the leader may all be down.
            let may_lag = own.status().leader.is_none_or(|leader| members.get(leader).is_none());
            !own.machine().0.pins_keys() || (may_lag && !has_former_member)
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
        let request = Request::Admit(admission.application.profile.clone(), admission.encode().into());
        let node = match self.driver.propose(request).await {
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
