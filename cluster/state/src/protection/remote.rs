//! Remotes: the clusters that this one is paired with.

use serde::{Deserialize, Serialize};

use crate::machine::apply::{Outcome, not_found};
use crate::machine::invariants::ensure;
use crate::{ApiErrorKind, Event, Name, Reason, Secret, SecretHash, SecretKey, SecretValue, State};

/// Maximum number of remotes, and of unused pairing tokens.
pub const REMOTES_MAX: usize = 32;
/// Maximum number of addresses of a remote.
pub const REMOTE_ADDRESSES_MAX: usize = 16;
const HOST_BYTES_MAX: usize = 253;
const CERTIFICATE_BYTES_MAX: usize = 8192;

/// The random secret of a pair of clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PairSecret(pub SecretKey);

impl SecretValue for PairSecret {
    const PURPOSE: &'static str = "pair secret";

    fn verifier(&self) -> Option<SecretHash> {
        Some(SecretHash::of(self.0.expose()))
    }
}

/// How to reach and authenticate another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remote {
    /// Its API addresses, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The certificate of its authority, in DER encoding. No other is trusted for it.
    #[serde(with = "hex")]
    pub ca_certificate: Vec<u8>,
    /// Authenticates the requests of both clusters to each other.
    pub secret: Secret<PairSecret>,
}

impl Remote {
    /// Checks the addresses and the size of the certificate.
    pub fn check(&self) -> Result<(), Reason> {
        let cause = if !(1..=REMOTE_ADDRESSES_MAX).contains(&self.addresses.len()) {
            format!("a cluster must have 1 to {REMOTE_ADDRESSES_MAX} addresses")
        } else if !self.addresses.iter().all(|address| is_address(address)) {
            "each address must look like HOST:PORT".to_owned()
        } else if !(1..=CERTIFICATE_BYTES_MAX).contains(&self.ca_certificate.len()) {
            format!("the CA certificate must have 1 to {CERTIFICATE_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(Reason::new(ApiErrorKind::Invalid, cause))
    }
}

fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (1..=HOST_BYTES_MAX).contains(&host.len())
        && port.parse::<u16>().is_ok_and(|number| number.to_string() == port)
        && (is_name || text.parse::<core::net::SocketAddr>().is_ok())
}

/// An unused token with which one cluster can pair with this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PairingToken {
    /// The hash of its secret.
    pub hash: SecretHash,
    /// When it expires, in milliseconds since 1970 UTC.
    pub expires_at_ms: u64,
    /// Whether its holder may take the place of an existing remote.
    pub replace: bool,
}

/// A change of a remote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RemoteChange {
    /// Issue its pairing token, in place of an earlier one.
    CreateToken(PairingToken),
    /// Add it, and consume its token.
    Redeem {
        /// The hash of the token's secret.
        token: SecretHash,
        /// The token's holder.
        remote: Remote,
    },
    /// Add it, after it has accepted this cluster.
    Add {
        /// The other cluster.
        remote: Remote,
        /// Whether it may take the place of an existing remote.
        replace: bool,
    },
    /// Replace its addresses.
    SetAddresses(Vec<String>),
    /// Revoke its secret and its token.
    Remove {
        /// Proceed even if it has replications, which then stall.
        force: bool,
    },
}

impl State {
    /// Returns all remotes by name.
    pub fn remotes(&self) -> &crate::Map<Name, Remote> {
        &self.mirror.remotes
    }

    /// Looks up a remote by name. The error tells the operator how to find an existing one.
    pub fn find_remote(&self, name: &Name) -> Result<&Remote, Reason> {
        let missing = || not_found("remote", name.as_str(), self.remotes().keys().map(Name::as_str));
        self.remotes().get(name).ok_or_else(missing)
    }

    /// Returns the remote that `secret` authenticates. Compares hashes, so that the time taken reveals no secret.
    pub fn remote_with_secret(&self, secret: &SecretKey) -> Option<&Name> {
        let hash = SecretHash::of(secret.expose());
        let mut remotes = self.remotes().iter();
        remotes.find(|(_, remote)| remote.secret.verifier() == Some(hash)).map(|(name, _)| name)
    }

    /// Returns the name for which the pairing token with `hash` was issued, if it is valid at `time_ms`.
    pub fn pairing_token(&self, hash: SecretHash, time_ms: u64) -> Option<&Name> {
        let mut tokens = self.mirror.tokens.iter();
        tokens.find(|(_, token)| token.hash == hash && time_ms < token.expires_at_ms).map(|(name, _)| name)
    }

    /// Checks that a cluster can be paired under `name`. It would get access to the replications of that name.
    pub fn check_pairing(&self, name: &Name, replace: bool) -> Result<(), Reason> {
        let exists = self.remotes().contains_key(name);
        if !replace && (exists || self.replications_with(name).next().is_some()) {
            return Err(Reason::new(
                ApiErrorKind::Exists,
                format!("the name {name} belongs to another pairing"),
            )
            .hint("choose another name, or specify --replace to pair the same cluster again"));
        }
        if !exists && self.remotes().len() >= REMOTES_MAX {
            let cause = format!("the limit of {REMOTES_MAX} remotes has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        Ok(())
    }

    pub(super) fn change_remote(&mut self, name: &Name, change: &RemoteChange, time_ms: u64) -> Outcome {
        match change {
            RemoteChange::CreateToken(token) => {
                self.check_pairing(name, token.replace)?;
                let valid = self.mirror.tokens.iter().filter(|(_, it)| time_ms < it.expires_at_ms);
                let mut tokens: crate::Map<_, _> = valid.map(|(name, it)| (name.clone(), *it)).collect();
                tokens.insert(name.clone(), *token);
                if tokens.len() > REMOTES_MAX {
                    let cause = format!("the limit of {REMOTES_MAX} unused pairing tokens has been reached");
                    return Err(Reason::new(ApiErrorKind::Limit, cause));
                }
                self.mirror.tokens = tokens;
            }
            RemoteChange::Redeem { token, remote } => {
                if self.pairing_token(*token, time_ms) != Some(name) {
                    let cause = "the pairing token has expired or has been used";
                    return Err(Reason::new(ApiErrorKind::Forbidden, cause));
                }
                self.add_remote(name, remote, self.mirror.tokens[name].replace)?;
            }
            RemoteChange::Add { remote, replace } => self.add_remote(name, remote, *replace)?,
            RemoteChange::SetAddresses(addresses) => {
                let remote = Remote { addresses: addresses.clone(), ..self.find_remote(name)?.clone() };
                remote.check()?;
                self.mirror.remotes.insert(name.clone(), remote);
            }
            RemoteChange::Remove { force } => {
                if !self.mirror.tokens.contains_key(name) {
                    self.find_remote(name)?;
                }
                if let Some((group, _)) = self.replications_with(name).next().filter(|_| !force) {
                    return Err(Reason::new(
                        ApiErrorKind::InUse,
                        format!("group {group} is replicated with it"),
                    )
                    .hint(format!("run `ashlar replication disable {group}`, or specify --force")));
                }
                self.mirror.remotes.remove(name);
                self.mirror.tokens.remove(name);
            }
        }
        Ok(vec![Event::MirrorChanged])
    }

    fn add_remote(&mut self, name: &Name, remote: &Remote, replace: bool) -> Result<(), Reason> {
        self.check_pairing(name, replace)?;
        remote.check()?;
        if self.cluster().is_some_and(|own| own.ca_certificate == remote.ca_certificate) {
            return Err(Reason::new(ApiErrorKind::Invalid, "a cluster cannot be paired with itself"));
        }
        if self.remotes().values().any(|other| other.secret.verifier() == remote.secret.verifier()) {
            return Err(Reason::new(ApiErrorKind::Invalid, "the secret of the pair is not new"));
        }
        self.mirror.remotes.insert(name.clone(), remote.clone());
        self.mirror.tokens.remove(name);
        Ok(())
    }

    pub(super) fn check_remotes(&self) -> Result<(), String> {
        let mut remotes = self.remotes().iter();
        remotes.try_for_each(|(name, it)| ensure(it.check().is_ok(), || format!("remote {name} is invalid")))
    }
}
