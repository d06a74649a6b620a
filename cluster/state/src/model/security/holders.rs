//! The objects and actions that hold secrets. A secret that is not listed here is never wrapped.

use serde::{Deserialize, Serialize};

use crate::secret::value::{Secrets, erase, not_plain};
use crate::{
    Action, BackupAction, BackupLocation, Chap, GroupId, Host, KeyId, KeyRing, MirrorAction, Name,
    NvmeSecurityAction, Reason, RemoteChange, SecretHash, Wrapped,
};

/// An object with secrets. One master key wraps all of them, so that rules can compare them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SecretHolder {
    /// The cluster's certificate authority.
    Authority,
    /// An encrypted group.
    Group(GroupId),
    /// A host.
    Host(Name),
    /// The inactive copy of a remote's host.
    CopiedHost {
        /// The mirrored group that it has come with.
        group: Name,
        /// Its name.
        host: Name,
    },
    /// A paired cluster.
    Remote(Name),
    /// A backup repository.
    Repository(Name),
}

/// The secrets of one holder under the current master key. They apply only if the holder's are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rewrap {
    pub(crate) holder: SecretHolder,
    pub(crate) before: SecretHash,
    pub(crate) after: Vec<Wrapped>,
}

impl Chap {
    fn secrets_mut(&mut self) -> Secrets<'_> {
        [&mut self.secret].into_iter().chain(&mut self.mutual).map(erase).collect()
    }
}

impl Host {
    /// Returns true if a failover has created the host without one of its secrets, which keeps it out.
    pub fn lacks_secrets(&self) -> bool {
        self.provenance.is_some() && self.has_withheld_secret()
    }

    /// Returns true if the host needs a secret that this cluster does not have.
    pub fn has_withheld_secret(&self) -> bool {
        self.clone().secrets_mut().iter().any(|secret| secret.withheld().is_some())
    }

    pub(crate) fn secrets_mut(&mut self) -> Secrets<'_> {
        let pairs = self.dhchap.iter_mut().flat_map(|it| it.keys.accepted_mut());
        let dhchap =
            pairs.flat_map(|pair| [&mut pair.host].into_iter().chain(&mut pair.controller)).map(erase);
        let tls = self.tls.iter_mut().flat_map(|it| it.accepted_mut()).map(erase);
        self.chap.iter_mut().flat_map(Chap::secrets_mut).chain(dhchap).chain(tls).collect()
    }
}

impl BackupLocation {
    pub(crate) fn secrets_mut(&mut self) -> Secrets<'_> {
        self.credentials.iter_mut().map(erase).chain(self.key.iter_mut().map(erase)).collect()
    }

    /// Returns the location with plain secrets.
    ///
    /// # Errors
    /// If `keys` lacks their master key.
    pub fn revealed(&self, keys: &KeyRing) -> Result<Self, Reason> {
        let mut location = self.clone();
        location.secrets_mut().into_iter().try_for_each(|secret| secret.make_plain(keys))?;
        Ok(location)
    }
}

impl Action {
    fn secrets_mut(&mut self) -> Secrets<'_> {
        match self.without_session_mut() {
            Self::Backup(BackupAction::SetRepository { location, .. }) => location.secrets_mut(),
            Self::CreateHost(new) => new.chap.iter_mut().flat_map(Chap::secrets_mut).collect(),
            Self::CreateVolume(new) => new.data_key.iter_mut().map(erase).collect(),
            Self::Rotation(crate::RotationAction::PrepareCa { key, .. }) => vec![erase(key)],
            Self::Rotation(crate::RotationAction::ReplaceApiIssuer(issuer)) => vec![erase(&mut issuer.key)],
            Self::InitCluster(cluster) => vec![erase(&mut cluster.ca_key)],
            Self::Mirror(MirrorAction::Remote {
                change: RemoteChange::Add { remote, .. } | RemoteChange::Redeem { remote, .. },
                ..
            }) => vec![erase(&mut remote.secret)],
            Self::Mirror(MirrorAction::Exports { change, .. }) => change.secrets_mut(),
            Self::NvmeSecurity { step: NvmeSecurityAction::SetKeys(_, change) } => {
                let dhchap = change.dhchap.iter_mut().chain(&mut change.controller).map(erase);
                dhchap.chain(change.tls.iter_mut().map(erase)).collect()
            }
            Self::SetChap { secret, mutual, .. } => secret.iter_mut().chain(mutual).map(erase).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the existing holders whose secrets the rule of this action compares or combines with new ones.
    pub fn compared_holders(&self) -> Vec<SecretHolder> {
        match self {
            Self::SetChap { host, .. }
            | Self::NvmeSecurity { step: NvmeSecurityAction::SetKeys(host, _) } => {
                vec![SecretHolder::Host(host.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the master key of each secret in the action, or `None` for a plain one.
    pub fn wrapping_keys(&self) -> Vec<Option<KeyId>> {
        // Reports are frequent, and have no secrets.
        if self.is_report() {
            return Vec::new();
        }
        self.clone().secrets_mut().iter().map(|secret| secret.wrapped_by()).collect()
    }

    /// Wraps the secrets in the action with the master key `to`.
    ///
    /// # Errors
    /// If `keys` lacks that key, or a secret is not plain.
    pub fn wrap_secrets(&mut self, keys: &KeyRing, to: KeyId) -> Result<(), Reason> {
        for secret in self.secrets_mut() {
            if secret.wrapped_by().is_some() {
                return Err(not_plain());
            }
            let wrapped = secret.rewrapped(keys, to)?;
            secret.set_wrapped(wrapped);
        }
        Ok(())
    }
}
