//! Rules for pairing with other clusters.

use super::Mirrors;
use crate::error::{ensure, not_found};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::secret::value::{Secrets, erase};
use crate::{
    ApiErrorKind, Event, Name, ProjectName, REMOTES_MAX, Reason, Remote, RemoteChange, RemoteLimits,
    RemoteTrust, SecretHash, SecretKey,
};

impl Mirrors {
    /// Returns all remotes by name.
    pub fn remotes(&self) -> &crate::Map<Name, Remote> {
        &self.remotes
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

    /// Returns the remotes that are not known to trust exactly the authorities of this cluster.
    pub fn unaware_remotes(&self, membership: &Membership) -> impl Iterator<Item = &Name> + use<'_> {
        let rotated = membership
            .cluster()
            .filter(|it| it.rotations.has_rotated_ca || it.rotations.api.current.is_some());
        let digest = rotated.map(|cluster| RemoteTrust::digest(cluster.certificates_for_remotes()));
        let remotes = self.remotes().iter();
        remotes.filter(move |(_, it)| digest.is_some() && it.trust.confirmed != digest).map(|(name, _)| name)
    }

    /// Returns the secrets of the remote `name`, if it exists.
    pub(crate) fn remote_secrets(&mut self, name: &Name) -> Option<Secrets<'_>> {
        self.remotes.get_mut(name).map(|it| vec![erase(&mut it.secret)])
    }

    /// Returns the name for which the pairing token with `hash` was issued, if it is valid at `time_ms`.
    pub fn pairing_token(&self, hash: SecretHash, time_ms: u64) -> Option<&Name> {
        let mut tokens = self.tokens.iter();
        tokens.find(|(_, token)| token.hash == hash && time_ms < token.expires_at_ms).map(|(name, _)| name)
    }

    /// Checks that a cluster can be paired under `name`. It would get access to the mirrors of that name.
    pub fn check_pairing(&self, name: &Name, replace: bool) -> Result<(), Reason> {
        let exists = self.remotes().contains_key(name);
        if !replace && (exists || self.with_remote(name).next().is_some()) {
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

    /// Applies a `change` to the remote `name`, or to its pairing token.
    pub(crate) fn change_remote(
        &mut self,
        membership: &Membership,
        name: &Name,
        change: &RemoteChange,
        time_ms: u64,
    ) -> Outcome {
        match change {
            RemoteChange::CreateToken(token) => {
                self.check_pairing(name, token.replace)?;
                let valid = self.tokens.iter().filter(|(_, it)| time_ms < it.expires_at_ms);
                let mut tokens: crate::Map<_, _> = valid.map(|(name, it)| (name.clone(), *it)).collect();
                tokens.insert(name.clone(), *token);
                if tokens.len() > REMOTES_MAX {
                    let cause = format!("the limit of {REMOTES_MAX} unused pairing tokens has been reached");
                    return Err(Reason::new(ApiErrorKind::Limit, cause));
                }
                self.tokens = tokens;
            }
            RemoteChange::Redeem { token, remote } => {
                if self.pairing_token(*token, time_ms) != Some(name) {
                    let cause = "the pairing token has expired or has been used";
                    return Err(Reason::new(ApiErrorKind::Forbidden, cause));
                }
                let token = self.tokens[name];
                self.add_remote(membership, name, remote, token.replace)?;
                self.set_quota(name, token.quota_bytes);
            }
            RemoteChange::Add { remote, replace, quota_bytes } => {
                self.add_remote(membership, name, remote, *replace)?;
                self.set_quota(name, *quota_bytes);
            }
            RemoteChange::SetLimits { quota_bytes, projects } => {
                self.find_remote(name)?;
                self.set_quota(name, *quota_bytes);
                if let Some(projects) = projects {
                    self.limits.update(name.clone(), |limits| limits.projects.clone_from(projects));
                }
            }
            RemoteChange::SetAddresses(addresses) => {
                let remote = Remote { addresses: addresses.clone(), ..self.find_remote(name)?.clone() };
                remote.check()?;
                self.remotes.insert(name.clone(), remote);
            }
            RemoteChange::SetAuthorities { from, first, second } => {
                let mut remote = self.find_remote(name)?.clone();
                if RemoteTrust::digest(remote.ca_certificates()) != *from {
                    return Err(Reason::new(ApiErrorKind::Conflict, "its CA has changed meanwhile"));
                }
                (remote.ca_certificate, remote.trust.second_certificate) = (first.clone(), second.clone());
                remote.check()?;
                self.remotes.insert(name.clone(), remote);
            }
            RemoteChange::ConfirmAuthorities(digest) => {
                if self.find_remote(name)?.trust.confirmed == Some(*digest) {
                    return Ok(Vec::new());
                }
                self.remotes.get_mut(name).expect("found above").trust.confirmed = Some(*digest);
            }
            RemoteChange::Remove { force } => {
                if !self.tokens.contains_key(name) {
                    self.find_remote(name)?;
                }
                if let Some((group, _)) = self.with_remote(name).next().filter(|_| !force) {
                    return Err(Reason::new(
                        ApiErrorKind::InUse,
                        format!("group {group} is mirrored with it"),
                    )
                    .hint(format!("run `ashlar mirror disable {group}`, or specify --force")));
                }
                self.remotes.remove(name);
                // A cluster that is paired again continues the remaining mirrors, under the same limits.
                if self.with_remote(name).next().is_none() {
                    self.limits.remove(name);
                    self.pairings.remove(name);
                }
                self.tokens.remove(name);
            }
        }
        Ok(vec![Event::MirrorChanged])
    }

    /// Returns what the remote `name` may store in this cluster.
    pub fn limits_of(&self, name: &Name) -> RemoteLimits {
        self.limits.get(name).cloned().unwrap_or_default()
    }

    /// Returns the last epoch before the remote `name` was added. A copy needs a mirror, which takes an epoch, so a
    /// later remote of that name does not have the number of an earlier one's copies.
    pub(crate) fn pairing_of(&self, name: &Name) -> u64 {
        self.pairings.get(name).copied().unwrap_or(0)
    }

    fn set_quota(&mut self, name: &Name, quota_bytes: Option<u64>) {
        if let Some(bytes) = quota_bytes {
            self.limits.update(name.clone(), |limits| limits.quota_bytes = (bytes > 0).then_some(bytes));
        }
    }

    /// Withdraws the access of all remotes to a deleted project, so that a new one of its name does not inherit it.
    pub(crate) fn forget_project(&mut self, project: &ProjectName) {
        for name in self.limits.keys().cloned().collect::<Vec<_>>() {
            self.limits.update(name, |limits| _ = limits.projects.remove(project));
        }
    }

    fn add_remote(
        &mut self,
        membership: &Membership,
        name: &Name,
        remote: &Remote,
        replace: bool,
    ) -> Result<(), Reason> {
        self.check_pairing(name, replace)?;
        remote.check()?;
        if membership.cluster().is_some_and(|own| own.ca_certificate == remote.ca_certificate) {
            return Err(Reason::new(ApiErrorKind::Invalid, "a cluster cannot be paired with itself"));
        }
        if self.remotes().values().any(|other| other.secret.verifier() == remote.secret.verifier()) {
            return Err(Reason::new(ApiErrorKind::Invalid, "the secret of the pair is not new"));
        }
        let is_continued = self.remotes().contains_key(name) || self.with_remote(name).next().is_some();
        if !is_continued && self.last_epoch > 0 {
            self.pairings.insert(name.clone(), self.last_epoch);
        }
        self.remotes.insert(name.clone(), Remote { trust: RemoteTrust::default(), ..remote.clone() });
        self.tokens.remove(name);
        Ok(())
    }

    pub(super) fn check_remotes(&self) -> Result<(), String> {
        let mut remotes = self.remotes().iter();
        remotes.try_for_each(|(name, it)| ensure(it.check().is_ok(), || format!("remote {name} is invalid")))
    }
}
