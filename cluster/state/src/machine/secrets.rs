//! The wrapping of the secrets in all domains. A secret that is not listed here is never wrapped.

use super::State;
use crate::error::{conflict, ensure, list_names};
use crate::model::event::Outcome;
use crate::secret::value::{AnySecret, Secrets};
use crate::{
    Action, ApiErrorKind, Event, KeyAction, KeyId, KeyRing, REWRAPS_MAX, Reason, Rewrap, SecretHash,
    SecretHolder, Severity, Withheld,
};

impl State {
    /// Returns the secrets of `holder` that have a value.
    fn secrets_mut(&mut self, holder: &SecretHolder) -> Secrets<'_> {
        let mut secrets = self.all_secrets_mut(holder);
        secrets.retain(|secret| secret.withheld().is_none());
        secrets
    }

    /// Returns the objects whose secrets are plain unless the cluster has a master key.
    fn holders_of_plain_secrets(&self) -> impl Iterator<Item = SecretHolder> {
        [SecretHolder::Authority]
            .into_iter()
            .chain(self.exports.hosts().keys().cloned().map(SecretHolder::Host))
            .chain(
                self.mirrors.copied_hosts().map(|(group, host)| SecretHolder::CopiedHost {
                    group: group.clone(),
                    host: host.clone(),
                }),
            )
            .chain(self.mirrors.remotes().keys().cloned().map(SecretHolder::Remote))
            .chain(self.backups.repositories().keys().cloned().map(SecretHolder::Repository))
    }

    /// Returns the key of the traces of withheld secrets. No device has it.
    pub(super) fn tag_key(&self) -> Option<SecretHash> {
        self.membership.cluster()?.tag_key()
    }

    /// Returns the state as the devices store it: without the secrets that no master key wraps. Takes time in
    /// proportion to the number of hosts.
    #[must_use]
    pub fn without_plain_secrets(&self) -> Self {
        let mut copy = self.clone();
        let key = self.tag_key();
        for holder in self.holders_of_plain_secrets() {
            for (index, secret) in copy.secrets_mut(&holder).into_iter().enumerate() {
                // Without a key, a trace that depends on the secret would let a thief test guesses.
                let trace = match key {
                    _ if secret.wrapped_by().is_some() => continue,
                    Some(key) => Withheld::new(&key, &secret.encode()),
                    None => Withheld::new(&SecretHash::of(&self.applied.to_le_bytes()), &[index as u8]),
                };
                secret.withhold(trace);
            }
        }
        copy
    }

    /// Fills in the withheld secrets that are unchanged since the `older` state of a recovery.
    pub(super) fn restore_secrets(&mut self, older: &Self) {
        let Some(key) = older.history.recovery().and_then(|it| it.tag_key) else { return };
        let mut scratch = older.clone();
        for holder in older.holders_of_plain_secrets() {
            let known: Vec<_> = scratch.secrets_mut(&holder).iter().map(|secret| secret.encode()).collect();
            for secret in self.all_secrets_mut(&holder) {
                if let Some(encoded) =
                    known.iter().find(|it| secret.withheld() == Some(Withheld::new(&key, it)))
                {
                    secret.decode(encoded);
                }
            }
        }
    }

    /// Describes each object that has a withheld secret.
    pub(super) fn holders_of_withheld_secrets(&self) -> Vec<String> {
        let mut scratch = self.clone();
        let lacks_secret =
            |it: &SecretHolder| scratch.all_secrets_mut(it).iter().any(|it| it.withheld().is_some());
        let describe = |holder| match holder {
            SecretHolder::Host(name) => Some(format!("host {name}")),
            SecretHolder::Remote(name) => Some(format!("remote {name}")),
            SecretHolder::Repository(name) => Some(format!("backup repository {name}")),
            SecretHolder::Authority => Some("the cluster's CA, by rotating it".to_owned()),
            // A replica fetches its copies again.
            SecretHolder::Group(_) | SecretHolder::CopiedHost { .. } => None,
        };
        self.holders_of_plain_secrets().filter(lacks_secret).filter_map(describe).collect()
    }

    fn all_secrets_mut(&mut self, holder: &SecretHolder) -> Secrets<'_> {
        match holder {
            SecretHolder::Authority => self.membership.authority_secrets(),
            SecretHolder::Group(id) => self.catalog.group_secrets(*id),
            SecretHolder::Host(name) => self.exports.host_secrets(name),
            SecretHolder::CopiedHost { group, host } => self.mirrors.copied_secrets(group, host),
            SecretHolder::Remote(name) => self.mirrors.remote_secrets(name),
            SecretHolder::Repository(name) => self.backups.repository_secrets(name),
        }
        .unwrap_or_default()
    }

    /// Returns true if the current master key does not wrap every secret of `holder`.
    pub fn has_stale_secrets(&self, holder: &SecretHolder) -> bool {
        self.clone()
            .secrets_mut(holder)
            .iter()
            .any(|secret| secret.wrapped_by() != self.master_keys.current())
    }

    /// Returns each holder of secrets with its master key, or `None` if they are plain. Takes linear time.
    pub fn secret_holders(&self) -> Vec<(SecretHolder, Option<KeyId>)> {
        let mut scratch = self.clone();
        let others = self.holders_of_plain_secrets().filter_map(|holder| {
            let keys = scratch.secrets_mut(&holder).into_iter().map(|secret| secret.wrapped_by());
            let stalest = keys.min_by_key(|key| *key == self.master_keys.current())?;
            Some((holder, stalest))
        });
        let groups = self.catalog.groups().values();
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
    fn apply_rewrap(&mut self, rewrap: &Rewrap) -> bool {
        let current = self.master_keys.current();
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

    /// Protects a cluster that was just [created](State::bootstrap) with the newest of the bootstrap node's `keys`, if
    /// it has any, so that the key of its authority is never stored plain.
    pub fn wrap_initial_secrets(&mut self, keys: &KeyRing) {
        let Some(key) = self.master_keys.adopt(keys) else { return };
        // Without the key, a later rewrap does this.
        if let Ok(rewrap) = self.prepare_rewrap(&SecretHolder::Authority, keys, key) {
            self.apply_rewrap(&rewrap);
        }
        if !self.is_fully_wrapped() {
            self.master_keys.start_rewrapping();
        }
    }

    pub(super) fn apply_key_action(&mut self, action: &KeyAction, time_ms: u64) -> Outcome {
        let has_changed = match action {
            KeyAction::Report(keys) => self.master_keys.record(self.local_node(), keys)?,
            KeyAction::Rotate { from, to, force } => {
                self.master_keys.rotate(&self.membership, *from, *to, *force)?
            }
            // A secret must not move from a key that survives a restart to one that is only in memory.
            KeyAction::Rewrap(_) | KeyAction::Finish
                if !self.master_keys.is_current_listed(&self.membership) =>
            {
                false
            }
            KeyAction::Rewrap(batch) => {
                batch.iter().take(REWRAPS_MAX).filter(|rewrap| self.apply_rewrap(rewrap)).count() > 0
            }
            KeyAction::Finish if self.master_keys.is_rewrapping() && self.is_fully_wrapped() => {
                self.master_keys.retire_previous();
                true
            }
            KeyAction::Finish => false,
            KeyAction::Abandon(key) => self.abandon_key(*key, time_ms)?,
        };
        Ok(Vec::from_iter(has_changed.then_some(Event::MasterKeysChanged)))
    }

    /// Withholds the secrets that `key` wraps, so that the rotation can finish. Returns false if there are none.
    fn abandon_key(&mut self, key: KeyId, time_ms: u64) -> Result<bool, Reason> {
        if self.master_keys.current() == Some(key) {
            return Err(conflict("it is the current key").hint(
                "give the nodes a new key, and run `ashlar master-key rotate --to FINGERPRINT --force`",
            ));
        }
        let members = self.membership.nodes().values().filter(|node| !node.removed);
        let having: Vec<_> = members.filter(|it| self.master_keys.has_key(it.node_id, Some(key))).collect();
        if !having.is_empty() {
            let names = list_names(having.iter().map(|node| node.name.to_string()).collect());
            return Err(conflict(format!("these nodes have reported that they have it: {names}"))
                .hint("start one of them, which rewraps the secrets, or remove them from the cluster"));
        }
        let groups = self.catalog.groups().iter().filter(|(_, group)| group.master_key() == Some(key));
        let groups: Vec<_> = groups.map(|(name, _)| name.to_string()).collect();
        if !groups.is_empty() {
            return Err(conflict(format!("these groups cannot be read without it: {}", list_names(groups)))
                .hint("if it is lost for good, delete their volumes first"));
        }
        let mut has_changed = false;
        for holder in self.holders_of_plain_secrets().collect::<Vec<_>>() {
            for secret in self.secrets_mut(&holder).into_iter().filter(|it| it.wrapped_by() == Some(key)) {
                secret.withhold(Withheld::new(&SecretHash::of(&[]), &secret.encode()));
                has_changed = true;
            }
        }
        if has_changed {
            let lost = list_names(self.holders_of_withheld_secrets());
            let message = format!("master key {key} was abandoned; these secrets must be set again: {lost}");
            self.log(Severity::Warning, "master_key_abandoned", message, time_ms);
        }
        Ok(has_changed)
    }

    /// An intent is not rewrapped, because its node commits the action that it has read. It delays the end instead.
    fn is_fully_wrapped(&self) -> bool {
        let pending = self.intents.all().values().flat_map(|intent| intent.action.wrapping_keys());
        self.secret_holders()
            .into_iter()
            .map(|(_, key)| key)
            .chain(pending)
            .all(|key| key == self.master_keys.current())
    }

    /// Refuses a secret that the current master key does not wrap. Its key may already have been deleted.
    pub(super) fn check_wrapping(&self, action: &Action) -> Result<(), Reason> {
        let keys = action.wrapping_keys();
        let mixes_keys = || action.compared_holders().iter().any(|holder| self.has_stale_secrets(holder));
        if keys.is_empty() || (keys.iter().all(|key| *key == self.master_keys.current()) && !mixes_keys()) {
            return Ok(());
        }
        Err(Reason::new(ApiErrorKind::Unavailable, "the master key has changed meanwhile").hint("retry"))
    }

    /// Checks that no secret is wrapped by a retired key.
    pub(super) fn check_master_keys(&self) -> Result<(), String> {
        let used = self.master_keys.used();
        self.secret_holders().into_iter().try_for_each(|(holder, key)| {
            ensure(key.is_none_or(|key| used.contains(&key)), || {
                format!("{holder:?} has a retired master key")
            })
        })
    }
}

fn hash_of(secrets: &[&mut dyn AnySecret]) -> SecretHash {
    SecretHash::of(&secrets.iter().flat_map(|secret| secret.encode()).collect::<Vec<_>>())
}
