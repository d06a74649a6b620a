//! The cluster's side of the transport's decisions: which nodes may connect, and which may join.

use std::rc::Rc;

use ashlar_consensus::{NodeId, Reply, Request};
use ashlar_env::Env;
use ashlar_peer::{ClusterCa, JoinFuture, JoinGrant, JoinRequest, Refusal};

use crate::driver::Driver;
use crate::error::Error;
use crate::machine::{Machine, check_token, peer_id};
use crate::records::{Admission, Application, CONTACTS_MAX, Contacts, is_connectable};

pub(crate) struct Gate<E, M: Machine>(pub Rc<Driver<E, M>>);

impl<E: Env, M: Machine> ashlar_peer::Membership for Gate<E, M> {
    /// A certified node that is unknown has joined after the applied index, and may be the leader.
    fn is_member(&self, node: ashlar_peer::NodeId) -> bool {
        NodeId::new(node.0).is_some_and(|node| !self.0.with_node(|own| own.members().is_removed(node)))
    }

    /// A node of an earlier version would skip the log entries that it cannot parse.
    fn version_min(&self) -> u16 {
        self.0.with_machine(M::version)
    }

    fn join(&self, request: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async move {
            let application = Application::decode(&request.details)
                .map_err(|error| Refusal::Rejected(format!("malformed join request: {error}")))?;
            let time_ms = self.0.env().wall_ms();
            let node = self
                .admit(&Admission { token: request.token.0, key: request.key.0, time_ms, application })
                .await?;
            let ca = authority(&self.0).ok_or(Refusal::Unavailable)?;
            let details = contacts(&self.0, CONTACTS_MAX).encode();
            Ok(JoinGrant { credentials: ca.issue(peer_id(node), &request.key), details })
        })
    }
}

impl<E: Env, M: Machine> Gate<E, M> {
    /// Returns the id of the joiner, which becomes a member unless it already is one.
    async fn admit(&self, admission: &Admission) -> Result<NodeId, Refusal> {
        let check = || self.0.with_machine(|machine| check_token(machine, admission));
        // The token may be newer than the local state. A stranger without a valid one causes no write.
        self.0.read_barrier().await.map_err(|_| Refusal::Unavailable)?;
        if let Some(node) = check()? {
            return Ok(node);
        }
        let request = Request::Admit(admission.application.profile.clone(), admission.encode().into());
        match self.0.propose(request).await {
            Ok(Reply::Member(result)) => result.map_err(|error| Refusal::Rejected(error.to_string())),
            // Another attempt, of this joiner or of another, may have used the token in the meantime.
            Ok(Reply::Declined(reason)) => check()?.ok_or(Refusal::Rejected(reason)),
            Ok(Reply::Output(_)) => unreachable!("only a command has an output"),
            Err(Error::Storage { error, .. })
                if self.0.with_node(|node| node.members().iter().len() == 1) =>
            {
                Err(Refusal::Rejected(error.message))
            }
            Err(_) => Err(Refusal::Unavailable),
        }
    }
}

/// Returns the cluster's authority, or `None` if the state has no valid one.
pub(crate) fn authority<E: Env, M: Machine>(driver: &Driver<E, M>) -> Option<ClusterCa> {
    driver.with_machine(M::authority)?.into_ca()
}

/// Returns the recorded addresses of up to `count_max` members that are not leaving, voters first.
pub(crate) fn contacts<E: Env, M: Machine>(driver: &Driver<E, M>, count_max: usize) -> Contacts {
    driver.with_node(|node| {
        let mut members: Vec<_> = node.members().iter().filter(|(_, member)| !member.leaving).collect();
        members.sort_by_key(|(_, member)| !member.voter);
        let addresses =
            members.into_iter().filter_map(|(id, _)| Some((id, node.machine().0.peer_address(id)?)));
        Contacts(addresses.filter(|(_, address)| is_connectable(*address)).take(count_max).collect())
    })
}
