//! The NVMe keys of hosts, and their rotation.
//!
//! A gateway keeps a connection open only while the key that it has proved is listed here. A rotation therefore
//! retains the previous key, and a revocation drops it.

use serde::{Deserialize, Serialize};

use crate::{
    ApiErrorKind, DhchapGroup, DhchapHash, DhchapSecret, Host, Name, Reason, Secret, TlsPolicy, TlsSecret,
};

/// A key, and its predecessor until the rotation is finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotating<T> {
    /// The key that the host should use.
    pub current: T,
    /// The key that is still accepted.
    pub previous: Option<T>,
}

impl<T: Clone + PartialEq> Rotating<T> {
    /// Returns the accepted keys, the current one first.
    pub fn accepted(&self) -> impl Iterator<Item = &T> {
        std::iter::once(&self.current).chain(&self.previous)
    }

    pub(crate) fn accepted_mut(&mut self) -> impl Iterator<Item = &mut T> {
        std::iter::once(&mut self.current).chain(&mut self.previous)
    }

    /// Makes `key` the current one. A rotation to the previous key swaps the two, which undoes a rotation.
    fn rotate(before: Option<&Self>, key: T, is_compromised: bool, host: &Name) -> Result<Self, Reason> {
        match before {
            Some(before) if before.current == key && is_compromised => {
                Err(Reason::new(ApiErrorKind::Invalid, "the new key is the current one").hint(format!(
                    "use another key; `ashlar host rotate {host} --finish --force` revokes all earlier keys"
                )))
            }
            Some(before) if before.current == key => Ok(before.clone()),
            Some(before) if !is_compromised => {
                if before.previous.as_ref().is_some_and(|previous| *previous != key) {
                    return Err(Reason::new(ApiErrorKind::Conflict, "an earlier rotation is not finished")
                        .hint(format!("ashlar host rotate {host} --finish")));
                }
                Ok(Self { current: key, previous: Some(before.current.clone()) })
            }
            _ => Ok(Self { current: key, previous: None }),
        }
    }
}

/// The DH-HMAC-CHAP keys of both directions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DhchapPair {
    /// The key that authenticates the host.
    pub host: Secret<DhchapSecret>,
    /// The key that authenticates the controller.
    pub controller: Option<Secret<DhchapSecret>>,
}

/// The DH-HMAC-CHAP settings of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dhchap {
    /// The keys.
    pub keys: Rotating<DhchapPair>,
    /// The weakest hash function to accept.
    pub hash: DhchapHash,
    /// The weakest Diffie-Hellman group to accept.
    pub group: DhchapGroup,
}

/// A change of a host's NVMe keys. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NvmeKeyChange {
    /// The DH-HMAC-CHAP key of the host.
    pub dhchap: Option<Secret<DhchapSecret>>,
    /// The DH-HMAC-CHAP key of the controller.
    pub controller: Option<Secret<DhchapSecret>>,
    /// The hash function.
    pub hash: Option<DhchapHash>,
    /// The Diffie-Hellman group.
    pub group: Option<DhchapGroup>,
    /// The TLS key.
    pub tls: Option<Secret<TlsSecret>>,
    /// Whether the replaced keys are revoked at once.
    pub compromised: bool,
}

/// A change of NVMe authentication or encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum NvmeSecurityAction {
    /// Set or rotate the keys of a host.
    SetKeys(Name, Box<NvmeKeyChange>),
    /// Revoke the previous keys of a host.
    FinishRotation(Name),
    /// Remove the DH-HMAC-CHAP keys of a host.
    ClearDhchap(Name),
    /// Remove the TLS keys of a host.
    ClearTls(Name),
    /// Set the TLS policy of a target.
    SetTlsPolicy(Name, TlsPolicy),
}

impl NvmeSecurityAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::SetKeys(host, change) if change.compromised => {
                format!("replace the compromised NVMe keys of host {host}")
            }
            Self::SetKeys(host, _) => format!("change the NVMe keys of host {host}"),
            Self::FinishRotation(host) => format!("finish the key rotation of host {host}"),
            Self::ClearDhchap(host) => format!("disable DH-HMAC-CHAP for host {host}"),
            Self::ClearTls(host) => format!("remove the TLS key of host {host}"),
            Self::SetTlsPolicy(target, policy) => {
                format!("set the TLS policy of target {target} to {}", policy.as_str())
            }
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::SetKeys(..) => "set_nvme_keys",
            Self::FinishRotation(_) => "finish_nvme_key_rotation",
            Self::ClearDhchap(_) => "clear_dhchap",
            Self::ClearTls(_) => "clear_tls_key",
            Self::SetTlsPolicy(..) => "set_tls_policy",
        }
    }
}

impl Host {
    /// Returns true if the host has a DH-HMAC-CHAP key or a TLS key.
    pub fn has_nvme_keys(&self) -> bool {
        self.dhchap.is_some() || self.tls.is_some()
    }

    /// Returns true while a previous NVMe key is still accepted.
    pub fn is_rotating(&self) -> bool {
        self.dhchap.as_ref().is_some_and(|it| it.keys.previous.is_some())
            || self.tls.as_ref().is_some_and(|it| it.previous.is_some())
    }

    pub(crate) fn set_nvme_keys(&mut self, change: &NvmeKeyChange) -> Result<(), Reason> {
        let name = &self.name;
        if self.nqn.is_none() {
            return Err(Reason::new(
                ApiErrorKind::Invalid,
                "these keys apply only to NVMe, and the host has no NQN",
            )
            .hint("specify it with --nqn; on Linux, it is in /etc/nvme/hostnqn"));
        }
        if change.compromised && change.dhchap.is_none() && change.tls.is_none() {
            return Err(Reason::new(ApiErrorKind::Invalid, "no new key was given"));
        }
        if let Some(key) = &change.tls {
            // A lost key cannot stay accepted.
            let before = self.tls.as_ref().filter(|keys| !keys.accepted().any(Secret::is_withheld));
            self.tls = Some(Rotating::rotate(before, key.clone(), change.compromised, name)?);
        }
        if change.dhchap.is_some()
            || change.controller.is_some()
            || change.hash.is_some()
            || change.group.is_some()
        {
            let before = self.dhchap.as_ref();
            self.dhchap = Some(Dhchap {
                keys: dhchap_keys(before.map(|it| &it.keys), change, name)?,
                hash: change.hash.or(before.map(|it| it.hash)).unwrap_or_default(),
                group: change.group.or(before.map(|it| it.group)).unwrap_or_default(),
            });
        }
        Ok(())
    }
}

fn dhchap_keys(
    before: Option<&Rotating<DhchapPair>>,
    change: &NvmeKeyChange,
    name: &Name,
) -> Result<Rotating<DhchapPair>, Reason> {
    let invalid = |cause: &str| {
        let options = if change.controller.is_some() { "--dhchap --bidirectional" } else { "--dhchap" };
        Err(Reason::new(ApiErrorKind::Invalid, cause).hint(format!("ashlar host rotate {name} {options}")))
    };
    let Some(host) = &change.dhchap else {
        return match before {
            None => invalid("the host has no DH-HMAC-CHAP key"),
            Some(_) if change.controller.is_some() => invalid("a new controller key needs a new host key"),
            Some(before) => Ok(before.clone()),
        };
    };
    // The key that a host proves selects the controller key, so a host key must belong to one pair only.
    let known = before.and_then(|before| before.accepted().find(|pair| pair.host == *host));
    let inherited = known.or(before.map(|before| &before.current)).and_then(|pair| pair.controller.clone());
    let pair = DhchapPair { host: host.clone(), controller: change.controller.clone().or(inherited) };
    if known.is_some_and(|known| *known != pair) {
        return invalid("a new controller key needs a new host key");
    }
    let is_lost =
        |pair: &DhchapPair| pair.host.is_withheld() || pair.controller.iter().any(Secret::is_withheld);
    if is_lost(&pair) {
        return Err(Reason::new(
            ApiErrorKind::Invalid,
            "the controller key was lost, and must be replaced too",
        )
        .hint(format!("ashlar host rotate {name} --dhchap --bidirectional")));
    }
    let before = before.filter(|keys| !keys.accepted().any(is_lost));
    let keys = Rotating::rotate(before, pair, change.compromised, name)?;
    if keys.accepted().any(|a| keys.accepted().any(|b| b.controller.as_ref() == Some(&a.host))) {
        return invalid("one key would authenticate both the host and the controller");
    }
    Ok(keys)
}
