//! The join exchange, in which a new node trades a token for a certificate.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;

use ashlar_env::Env;

use crate::config::Config;
use crate::error::{ConnectionError, Refusal};
use crate::handshake::{connect_socket, introduce};
use crate::hello::{Answer, DETAILS_BYTES_MAX, Hello, Purpose, join_statement};
use crate::identity::{Certificate, Credentials, Identity, NodeId, PrivateKey, PublicKey, sha256};
use crate::tls;
use crate::token::{JoinToken, TokenHash};

/// A stranger's request to join. The only verified fact is that the stranger holds the private half of `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The hash of the secret that the joiner presented.
    pub token: TokenHash,
    /// The key to certify.
    pub key: PublicKey,
    /// The joiner's description of itself, at most [`DETAILS_BYTES_MAX`] bytes. Opaque to this crate.
    pub details: Vec<u8>,
    /// The address that the joiner connected from.
    pub source: SocketAddr,
}

/// The control state's consent to a join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinGrant {
    /// The result of [`ClusterCa::issue`](crate::ClusterCa::issue) for the joiner's key.
    pub credentials: Credentials,
    /// Information for the joiner, at most [`DETAILS_BYTES_MAX`] bytes. Opaque to this crate.
    pub details: Vec<u8>,
}

/// The control state's pending decision on a join.
pub type JoinFuture<'a> = Pin<Box<dyn Future<Output = Result<JoinGrant, Refusal>> + 'a>>;

/// The result of a successful [`join`].
#[derive(Clone, Debug)]
pub struct Joined {
    /// The new member's identity.
    pub identity: Identity,
    /// [`JoinGrant::details`].
    pub details: Vec<u8>,
}

/// Joins the cluster of `token`, trying each of its servers once. A server receives the token's secret and
/// `details` only after it has proved that the pinned CA certified it as the node that the token names.
///
/// Store `key` durably first. After a failure or a crash the token may already be bound to it, and only a
/// retry with the same key can succeed.
///
/// # Errors
/// The first [`ConnectionError::Refused`] that another server would repeat, or else the last server's error.
pub async fn join(
    env: &impl Env,
    config: &Config,
    token: &JoinToken,
    key: &PrivateKey,
    details: &[u8],
) -> Result<Joined, ConnectionError> {
    if details.len() > DETAILS_BYTES_MAX {
        return Err(ConnectionError::Protocol("oversized join details"));
    }
    let secret = token.secret.clone();
    let signature = key.sign(&join_statement(&token.secret, details));
    let purpose = Purpose::Join { secret, key: key.public_key(), signature, details: details.into() };
    let hello = Hello { versions: config.versions.clone(), purpose };
    let mut result = Err(Refusal::Unavailable.into());
    for server in &token.servers {
        result = join_through(env, config, token, *server, key, &hello).await;
        match &result {
            Err(ConnectionError::Refused(Refusal::Unavailable | Refusal::Version { .. })) => {}
            Ok(_) | Err(ConnectionError::Refused(_)) => break,
            Err(_) => {}
        }
    }
    result
}

async fn join_through(
    env: &impl Env,
    config: &Config,
    token: &JoinToken,
    (server, address): (NodeId, SocketAddr),
    key: &PrivateKey,
    hello: &Hello,
) -> Result<Joined, ConnectionError> {
    let start_tls = || tls::connect_pinned(&config.crypto, token, server);
    let is_pinned = |key: &PublicKey| token.keys.get(&server) == Some(key);
    let stream = connect_socket(env, config, address).await?;
    let (handshake, answer) = introduce(env, config, (stream, None), start_tls, &is_pinned, hello).await?;
    let (node, certificate, details) = match answer {
        Answer::Joined { node, certificate, details } => (node, certificate, details),
        Answer::Refused(refusal) => return Err(refusal.into()),
        Answer::Accepted(_) | Answer::Opened => {
            return Err(ConnectionError::Protocol("an unexpected answer to a join"));
        }
    };
    let ca = handshake.peer_chain().iter().find(|ca| sha256(ca) == token.ca_pin);
    let ca_certificate = Certificate(ca.expect("the handshake has verified the pin").to_vec());
    let credentials = Credentials { cluster: token.cluster, node, certificate, ca_certificate };
    let identity = Identity::new(credentials, key.clone());
    Ok(Joined { identity: identity.map_err(|error| ConnectionError::Untrusted(error.to_string()))?, details })
}
