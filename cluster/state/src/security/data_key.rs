//! The data keys of encrypted groups.
//!
//! A key lives as long as its group's record. That outlasts every reference to the group's data: the bases of clones
//! keep their group, and the shared blocks of a dedup domain are a group of their own.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use super::master_key::SEE_STATUS;
use crate::{ApiErrorKind, Group, KeyId, Name, NewVolume, NodeId, Reason, SecretValue, State};

/// The number of primaries that should be able to open an encrypted group, so that it can fail over.
pub(crate) const KEY_HOLDERS_MIN: usize = 2;

/// The random key from which the cipher of a group is derived. `Debug` redacts it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataKey(#[serde(with = "hex")] [u8; 32]);

impl DataKey {
    /// Returns the key with these random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the key.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }
}

impl Drop for DataKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl SecretValue for DataKey {
    const PURPOSE: &'static str = "data key";
}

impl Group {
    /// Returns true if the group's data and metadata are encrypted on the devices. This never changes.
    pub fn is_encrypted(&self) -> bool {
        self.data_key.is_some()
    }

    /// Returns the master key that its owner needs.
    pub fn master_key(&self) -> Option<KeyId> {
        self.data_key.as_ref()?.master_key()
    }
}

fn adjective(is_encrypted: bool) -> &'static str {
    if is_encrypted { "encrypted" } else { "not encrypted" }
}

impl State {
    /// Returns true unless `group` is encrypted and `node` lacks its master key.
    pub fn can_open(&self, node: NodeId, group: &Group) -> bool {
        self.has_master_key(node, group.master_key())
    }

    /// Returns true unless `new` asks for encryption and `node` lacks the master key.
    pub(crate) fn can_create(&self, node: NodeId, new: &NewVolume) -> bool {
        self.has_master_key(node, self.master_key().filter(|_| new.encrypt))
    }

    /// Returns true if the node that replaces the member `from` of `group` should have the group's master key.
    pub(crate) fn needs_key_holder(&self, group: &Group, from: NodeId) -> bool {
        let others = group.replica_nodes.iter().filter(|node| **node != from && self.can_open(**node, group));
        group.is_encrypted() && group.replica_nodes.contains(&from) && others.count() < KEY_HOLDERS_MIN
    }

    /// Refuses a change of `group` that takes it from an owner with its master key to one without.
    pub(crate) fn check_new_owner(&self, group: &Group, after: &Group) -> Result<(), Reason> {
        let is_lost = self.can_open(group.owner, group) && !self.can_open(after.owner, group);
        if is_lost { Err(self.lacks_master_key(after.owner)) } else { Ok(()) }
    }

    /// Returns the error for an owner that lacks the master key.
    pub(crate) fn lacks_master_key(&self, node: NodeId) -> Reason {
        let cause =
            format!("node {} does not have the master key of an encrypted group", self.node_name(node));
        Reason::new(ApiErrorKind::Conflict, cause).hint(SEE_STATUS)
    }

    /// Checks that the group of a new volume is encrypted if that was requested, and exactly if the groups are whose
    /// blocks it will share.
    pub(crate) fn check_encryption(&self, new: &NewVolume) -> Result<(), Reason> {
        let conflict = |cause: String| Reason::new(ApiErrorKind::Conflict, cause);
        let name = new.name.group();
        let group = self.groups.get(&name);
        let is_encrypted = group.map_or(new.encrypt, Group::is_encrypted);
        if (is_encrypted || new.encrypt) && !new.backing.is_log() {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be encrypted")
                .hint("choose a group that is not encrypted, and omit --encrypt"));
        }
        if new.encrypt && self.master_key().is_none() {
            return Err(conflict("encryption needs a master key, and the cluster has none".to_owned()).hint(
                "create one with `ashlar master-key generate`, and set security.master_key_file on every gateway",
            ));
        }
        if new.encrypt != new.data_key.is_some() {
            return Err(Reason::new(ApiErrorKind::Unavailable, "it has no matching data key").hint("retry"));
        }
        if new.encrypt && !is_encrypted {
            return Err(conflict(format!("group {name} already exists, and is not encrypted"))
                .hint("choose another group; encryption cannot be added later"));
        }
        if group.is_none() && !self.can_create(self.local_node(), new) {
            return Err(self.lacks_master_key(self.local_node()));
        }
        if let Some(base) = new.parent.and_then(|base| self.volumes.get(&base))
            && self.groups[&base.group()].is_encrypted() != is_encrypted
        {
            let (own, other) = (adjective(is_encrypted), adjective(!is_encrypted));
            return Err(conflict(format!("its source is {other}, but group {name} is {own}"))
                .hint("a clone shares blocks with its source; copy the data through a host or a backup"));
        }
        new.dedup.as_ref().map_or(Ok(()), |role| self.check_domain_encryption(role.domain(), is_encrypted))
    }

    /// Checks that a group can be part of the dedup `domain`, which is either wholly encrypted or not at all.
    pub(crate) fn check_domain_encryption(&self, domain: &Name, is_encrypted: bool) -> Result<(), Reason> {
        let other = self.index.dedup_members.get(domain).next().or(self.index.block_stores.get(domain));
        if other.is_none_or(|name| self.groups[name].is_encrypted() == is_encrypted) {
            return Ok(());
        }
        let (own, other) = (adjective(is_encrypted), adjective(!is_encrypted));
        Err(Reason::new(
            ApiErrorKind::Conflict,
            format!("dedup domain {domain} is {other}, but the group is {own}"),
        )
        .hint("choose another domain"))
    }

    /// Removes the record of a group for good, which destroys its data key.
    pub(crate) fn destroy_group(&mut self, name: &Name) -> Group {
        let group = self.remove_group(name);
        self.master_keys.purges += u64::from(group.is_encrypted());
        group
    }
}
