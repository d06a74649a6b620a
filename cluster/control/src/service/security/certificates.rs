//! Issues certificates, renews the one that this node presents to its peers, and starts rotations of the CA.
//!
//! A node that can read the CA's key certifies itself, and the others ask such a node. A renewal changes neither
//! a key nor the control state, so it needs no quorum and no write. `docs/design/credentials.md` has the design.

use std::convert::Infallible;
use std::time::Duration;

use futures_lite::FutureExt;

use crate::service::message::{Lifetime, Request, Response, Subject, unexpected_response};
use crate::service::replica::Replica;
use crate::service::{Applied, ControlHandle};
use ashlar_env::Env;
use ashlar_member::{
    ApiIssuer, Authority, Certificate, ClusterCa, ClusterId, PeerClusterId, PeerId, PrivateKey,
};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Cluster, NodeId, PublicKey, Reason, RotationAction, Secret, SecretKey,
    State,
};

/// Maximum number of names and addresses in a certificate for another node.
const NAMES_MAX: usize = 256;
/// The delay after a failed renewal.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl ControlHandle {
    /// Returns the cluster's certificate authority.
    ///
    /// # Errors
    /// If its key is wrapped by a master key that this node does not have.
    pub fn cluster_ca(&self) -> Result<ClusterCa, Reason> {
        self.authority_of(cluster_of(&self.state())?)
    }

    fn authority_of(&self, cluster: &Cluster) -> Result<ClusterCa, Reason> {
        let key = Some(*self.keys().reveal(&cluster.ca_key)?.expose());
        Authority {
            cluster: ClusterId(cluster.id.as_u128()),
            key,
            certificate: cluster.ca_certificate.clone(),
        }
        .into_ca()
        .ok_or_else(no_valid_ca)
    }

    /// Certifies that `key` belongs to an API with these host names and addresses. Returns that certificate and, if
    /// `state` has an issuer for the API, the certificates of that issuer from the CA and from each earlier issuer.
    ///
    /// # Errors
    /// If the issuing key is wrapped by a master key that this node does not have.
    pub fn issue_api_chain(
        &self,
        state: &State,
        names: &[String],
        key: &ashlar_member::PublicKey,
        expires_at_ms: u64,
    ) -> Result<Vec<Certificate>, Reason> {
        let cluster = cluster_of(state)?;
        let names = names.iter().map(String::as_str);
        let Some(current) = &cluster.rotations.api.current else {
            return Ok(vec![self.authority_of(cluster)?.issue_server(names, key, expires_at_ms)]);
        };
        let reveal =
            |key: &Secret<SecretKey>| self.keys().reveal(key).map(|key| api_issuer(cluster, *key.expose()));
        let issuer = reveal(&current.key)?;
        let mut chain =
            vec![issuer.issue_server(names, key, expires_at_ms), Certificate(current.certificate.clone())];
        // A key that was lost with its master key must not stop the API for all other clients.
        let earlier = cluster.rotations.api.earlier_keys.iter().filter_map(|key| reveal(key).ok());
        chain.extend(earlier.map(|earlier| earlier.certify_successor(&issuer)));
        Ok(chain)
    }

    /// Creates an issuer for the API with the key `secret`, which must be random. Has no effect unless one is due.
    ///
    /// # Errors
    /// If this node cannot read the key of the CA, or the change does not commit.
    pub async fn replace_api_issuer(&self, secret: [u8; 32]) -> Result<Applied, ApiError> {
        let create = |state: &State| {
            // The generation and the CA come from the same state, so a switch of the CA makes the issuer outdated.
            let cluster = cluster_of(state)?;
            Ok(ashlar_state::ApiIssuer {
                generation: cluster.rotations.api.required_generation,
                certificate: self.authority_of(cluster)?.certify_api_issuer(&api_issuer(cluster, secret)).0,
                key: SecretKey::new(secret).into(),
            })
        };
        let issuer = create(&self.state())
            .map_err(|reason: Reason| reason.into_error("create an issuer for the API's certificates"))?;
        self.submit(Action::Rotation(RotationAction::ReplaceApiIssuer(issuer))).await
    }

    /// Makes the cluster trust a new authority with the key `secret`, which must be random.
    ///
    /// # Errors
    /// If a rotation of the authority is in progress.
    pub async fn prepare_ca(&self, secret: [u8; 32]) -> Result<Applied, ApiError> {
        let id = self.state().membership().cluster().map_or(0, |cluster| cluster.id.as_u128());
        let ca = ClusterCa::create_successor(PeerClusterId(id), PrivateKey::from_secret_bytes(secret));
        let certificate = ca.certificate().0.clone();
        let key = SecretKey::new(secret).into();
        self.submit(Action::Rotation(RotationAction::PrepareCa { certificate, key })).await
    }

    /// Obtains a certificate from this node, or else from a reachable one that has the master key. Returns it,
    /// followed by its intermediates.
    ///
    /// # Errors
    /// If none of them issues it.
    pub async fn certify(&self, subject: Subject, lifetime: Lifetime) -> Result<Vec<Certificate>, Reason> {
        let state = self.state();
        let status = self.cluster_status().await?;
        let is_issuer = |node: &NodeId| {
            state.membership().cluster().is_some_and(|it| state.master_keys().can_reveal(*node, &it.ca_key))
        };
        let mut issuers: Vec<_> = status.members.keys().copied().filter(is_issuer).collect();
        issuers.retain(|node| *node != state.local_node());
        // A node that has just started has not probed its peers yet.
        issuers.sort_by_key(|node| status.members[node].unreachable.is_some());
        let mut failure = unexpected_response();
        for node in [state.local_node()].into_iter().chain(issuers) {
            failure = match self.ask(node, Request::Certify { subject: subject.clone(), lifetime }).await {
                Ok(Response::Chain(chain)) if !chain.is_empty() => {
                    return Ok(chain.into_iter().map(Certificate).collect());
                }
                Ok(_) => unexpected_response(),
                Err(reason) => reason,
            };
        }
        let cause = format!("no node with the master key has issued a certificate ({})", failure.cause);
        Err(Reason::new(ApiErrorKind::Unavailable, cause))
    }

    /// Returns the members that do not confirm, within about 2 s, that they have this node's state.
    pub async fn unconfirmed_nodes(&self) -> Vec<NodeId> {
        let state = self.state();
        let others = state
            .membership()
            .nodes()
            .values()
            .filter(|node| !node.removed && node.node_id != state.local_node());
        let others: Vec<_> = others.map(|node| node.node_id).collect();
        let mut probes = Vec::new();
        for node in others {
            probes.push((node, self.start_probe(node).await));
        }
        let mut unconfirmed = Vec::new();
        for (node, answer) in probes {
            if !matches!(answer.await, Ok(Ok(_))) {
                unconfirmed.push(node);
            }
        }
        unconfirmed
    }
}

fn cluster_of(state: &State) -> Result<&Cluster, Reason> {
    state.membership().cluster().ok_or_else(no_valid_ca)
}

fn no_valid_ca() -> Reason {
    Reason::new(ApiErrorKind::Failed, "the cluster has no valid CA")
}

fn api_issuer(cluster: &Cluster, secret: [u8; 32]) -> ApiIssuer {
    ApiIssuer::new(PeerClusterId(cluster.id.as_u128()), PrivateKey::from_secret_bytes(secret))
}

/// Answers a [`Request::Certify`].
pub(in crate::service) fn issue(
    control: &ControlHandle,
    subject: &Subject,
    lifetime: Lifetime,
    now_ms: u64,
) -> Result<Vec<Certificate>, Reason> {
    match subject {
        Subject::Node(node, key) => {
            let ca = control.cluster_ca()?;
            if !control.state().membership().is_key_of(*node, *key) {
                return Err(Reason::new(ApiErrorKind::NotFound, "no member has that id and key"));
            }
            let key = ashlar_member::PublicKey(key.0);
            Ok(vec![ca.issue_until(PeerId(node.0), &key, lifetime.expiry_ms(now_ms)).certificate])
        }
        Subject::Api { names, .. } if names.len() > NAMES_MAX => {
            Err(Reason::new(ApiErrorKind::Limit, format!("a certificate has at most {NAMES_MAX} names")))
        }
        Subject::Api { names, key } => control.issue_api_chain(
            &control.state(),
            names,
            &ashlar_member::PublicKey(key.0),
            // The issuer applies the limit, because an intruder on the requesting node would not.
            lifetime.of_stored_api_certificate().expiry_ms(now_ms),
        ),
    }
}

/// Does this node's part in the rotations of the CA and of the nodes' keys.
pub(in crate::service) async fn follow_rotations<E: Env>(
    replica: &Replica<E>,
    lifetime: Lifetime,
) -> Infallible {
    let certify = move |key: ashlar_member::PublicKey| {
        let certificate = async move {
            // The published state may lag behind that of the member.
            replica.read_barrier().await?;
            let subject = Subject::Node(replica.id(), PublicKey(key.0));
            Ok(replica.handle().certify(subject, lifetime).await?.swap_remove(0))
        };
        async move { certificate.await.map_err(|reason: Reason| reason.cause) }.boxed_local()
    };
    replica.member().follow_rotations(&certify).await
}

/// Renews the certificate of the node's peer port whenever that is due.
pub(in crate::service) async fn renew_peer_certificate<E: Env>(
    replica: &Replica<E>,
    lifetime: Lifetime,
) -> Infallible {
    let Some(port) = replica.member().data_port() else { std::future::pending().await };
    let control = replica.handle();
    let identity = port.identity();
    let expires_at_ms = || identity.certificate().expires_at_ms().unwrap_or(0);
    loop {
        let mut failure = None;
        if lifetime.is_due(expires_at_ms(), replica.env().wall_ms()) {
            let subject = Subject::Node(replica.id(), PublicKey(identity.public_key().0));
            failure = match control.certify(subject, lifetime).await {
                Ok(mut chain) => identity.renew(chain.swap_remove(0)).err().map(|error| error.to_string()),
                Err(reason) => Some(reason.cause),
            };
        }
        let finding = lifetime.finding(
            &replica.state().membership().node_name(replica.id()),
            "peer",
            expires_at_ms(),
            replica.env().wall_ms(),
            failure.as_deref(),
        );
        control.metrics().credentials().set_certificate("node", Some(expires_at_ms()), finding);
        replica.sleep(if failure.is_some() { RETRY_INTERVAL } else { lifetime.check_interval() }).await;
    }
}
