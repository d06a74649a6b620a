//! The objects and actions that hold secrets. A secret that is not listed here is never wrapped.

use serde::{Deserialize, Serialize};

use super::secret::{AnySecret, Wrapped, erase, not_plain};
use crate::{
    Action, BackupAction, BackupLocation, Chap, GroupId, Host, KeyId, KeyRing, MirrorAction, Name,
    NvmeSecurityAction, Reason, RemoteChange, SecretHash, State,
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
    /// A paired cluster.
    Remote(Name),
    /// A backup repository.
    Repository(Name),
}

/// The secrets of one holder under the current master key. They apply only if the holder's are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rewrap {
    holder: SecretHolder,
    before: SecretHash,
    after: Vec<Wrapped>,
}

type Secrets<'a> = Vec<&'a mut dyn AnySecret>;

fn hash_of(secrets: &[&mut dyn AnySecret]) -> SecretHash {
    SecretHash::of(&secrets.iter().flat_map(|secret| secret.encode()).collect::<Vec<_>>())
}

impl Chap {
    fn secrets_mut(&mut self) -> Secrets<'_> {
        [&mut self.secret].into_iter().chain(&mut self.mutual).map(erase).collect()
    }
}

impl Host {
    fn secrets_mut(&mut self) -> Secrets<'_> {
        let pairs = self.dhchap.iter_mut().flat_map(|it| it.keys.accepted_mut());
        let dhchap =
            pairs.flat_map(|pair| [&mut pair.host].into_iter().chain(&mut pair.controller)).map(erase);
        let tls = self.tls.iter_mut().flat_map(|it| it.accepted_mut()).map(erase);
        self.chap.iter_mut().flat_map(Chap::secrets_mut).chain(dhchap).chain(tls).collect()
    }
}

impl BackupLocation {
    fn secrets_mut(&mut self) -> Secrets<'_> {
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
            Self::InitCluster(cluster) => vec![erase(&mut cluster.ca_key)],
            Self::Mirror(MirrorAction::Remote {
                change: RemoteChange::Add { remote, .. } | RemoteChange::Redeem { remote, .. },
                ..
            }) => vec![erase(&mut remote.secret)],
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

impl State {
    fn secrets_mut(&mut self, holder: &SecretHolder) -> Secrets<'_> {
        match holder {
            SecretHolder::Authority => self.cluster.as_mut().map(|it| vec![erase(&mut it.ca_key)]),
            SecretHolder::Group(id) => {
                let Some(name) = self.index.group_names.get(id) else { return Vec::new() };
                self.groups.get_mut(name).map(|it| it.data_key.iter_mut().map(erase).collect())
            }
            SecretHolder::Host(name) => self.hosts.get_mut(name).map(Host::secrets_mut),
            SecretHolder::Remote(name) => {
                self.mirror.remotes.get_mut(name).map(|it| vec![erase(&mut it.secret)])
            }
            SecretHolder::Repository(name) => {
                self.backups.repositories.get_mut(name).map(|it| it.location.secrets_mut())
            }
        }
        .unwrap_or_default()
    }

    /// Returns true if the current master key does not wrap every secret of `holder`.
    pub fn has_stale_secrets(&self, holder: &SecretHolder) -> bool {
        self.clone().secrets_mut(holder).iter().any(|secret| secret.wrapped_by() != self.master_key())
    }

    /// Returns each holder of secrets with its master key, or `None` if they are plain. Takes linear time.
    pub fn secret_holders(&self) -> Vec<(SecretHolder, Option<KeyId>)> {
        let mut scratch = self.clone();
        let others = [SecretHolder::Authority]
            .into_iter()
            .chain(self.hosts.keys().cloned().map(SecretHolder::Host))
            .chain(self.remotes().keys().cloned().map(SecretHolder::Remote))
            .chain(self.backup_repositories().keys().cloned().map(SecretHolder::Repository))
            .filter_map(|holder| {
                let keys = scratch.secrets_mut(&holder).into_iter().map(|secret| secret.wrapped_by());
                let stalest = keys.min_by_key(|key| *key == self.master_key())?;
                Some((holder, stalest))
            });
        let groups = self.groups.values();
        let groups =
            groups.filter_map(|it| Some((SecretHolder::Group(it.id), it.data_key.as_ref()?.master_key())));
        // A rotation begins with the data keys, which cannot be replaced if their master key is lost.
        groups.chain(others).collect()
    }

    /// Wraps the secrets of `holder` with the master key `to`, for [`KeyAction::Rewrap`](crate::KeyAction).
    ///
    /// # Errors
    /// If `keys` lacks that key or their present one.
    pub fn prepare_rewrap(&self, holder: &SecretHolder, keys: &KeyRing, to: KeyId) -> Result<Rewrap, Reason> {
        let mut scratch = self.clone();
        let secrets = scratch.secrets_mut(holder);
        let after = secrets.iter().map(|secret| secret.rewrapped(keys, to)).collect::<Result<_, _>>()?;
        Ok(Rewrap { holder: holder.clone(), before: hash_of(&secrets), after })
    }

    /// Returns false if `rewrap` is outdated.
    pub(super) fn apply_rewrap(&mut self, rewrap: &Rewrap) -> bool {
        let current = self.master_key();
        let secrets = self.secrets_mut(&rewrap.holder);
        let applies = hash_of(&secrets) == rewrap.before
            && secrets.len() == rewrap.after.len()
            && secrets.iter().any(|secret| secret.wrapped_by() != current)
            && rewrap.after.iter().all(|wrapped| Some(wrapped.master_key) == current);
        if applies {
            secrets.into_iter().zip(&rewrap.after).for_each(|(secret, new)| secret.set_wrapped(new.clone()));
        }
        applies
    }

    /// Validates the plain secrets in `action`, which its rule cannot inspect once they are wrapped.
    ///
    /// # Errors
    /// If the rule refuses the action, or `keys` lacks a master key.
    pub fn check_plain(&self, action: &Action, keys: &KeyRing, time_ms: u64) -> Result<(), Reason> {
        let mut scratch = self.clone();
        for holder in action.compared_holders() {
            scratch.secrets_mut(&holder).into_iter().try_for_each(|secret| secret.make_plain(keys))?;
        }
        scratch.dispatch(action, time_ms).map(drop)
    }
}
