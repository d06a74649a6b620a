//! Which master key wraps the secrets, which nodes have it, and its rotation.
//!
//! A rotation first makes a key current, after which no secret enters the state under another. The secrets are then
//! rewrapped in batches. The earlier keys are in use until the state has verified that none is left.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::error::list_names;
use crate::membership::Membership;
use crate::model::security::data_key::KEY_HOLDERS_MIN;
use crate::secret::key_ring::SEE_STATUS;
use crate::{
    ApiErrorKind, FAILURE_BYTES_MAX, Group, KeyId, KeyRing, MASTER_KEYS_MAX, Map, NewVolume, Node, NodeId,
    NodeKeys, NodeRole, Reason, Secret,
};

/// The master keys that the cluster uses, and those that each node has reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MasterKeys {
    current: Option<KeyId>,
    /// The earlier keys that may still wrap secrets.
    previous: BTreeSet<KeyId>,
    is_rewrapping: bool,
    nodes: Map<NodeId, NodeKeys>,
    purges: u64,
}

impl MasterKeys {
    /// Returns true if there is nothing to store.
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the master key that wraps new secrets, if the cluster has one.
    pub fn current(&self) -> Option<KeyId> {
        self.current
    }

    /// Returns the master keys that may wrap a secret, the current one last.
    pub fn used(&self) -> Vec<KeyId> {
        self.previous.iter().copied().chain(self.current()).collect()
    }

    /// Returns true while some secrets may be plain or wrapped by an earlier key, although there is a current one.
    pub fn is_rewrapping(&self) -> bool {
        self.is_rewrapping
    }

    /// Returns a number that increases whenever earlier states and commands must be erased from the disks,
    /// because they contain a destroyed key or a superseded form of a secret.
    pub fn purges(&self) -> u64 {
        self.purges
    }

    /// Returns the last report of `node`, if it has a key source.
    pub fn keys_of(&self, node: NodeId) -> Option<&NodeKeys> {
        self.nodes.get(&node)
    }

    /// Returns true if `node` has reported that it has `key`. Every node has `None`.
    pub fn has_key(&self, node: NodeId, key: Option<KeyId>) -> bool {
        key.is_none_or(|key| self.keys_of(node).is_some_and(|keys| keys.has(key)))
    }

    /// Returns true if `node`, by its last report, can reveal `secret`.
    pub fn can_reveal<T>(&self, node: NodeId, secret: &Secret<T>) -> bool {
        self.has_key(node, secret.master_key())
    }

    /// Returns true unless `group` is encrypted and `node` lacks its master key.
    pub fn can_open(&self, node: NodeId, group: &Group) -> bool {
        self.has_key(node, group.master_key())
    }

    /// Returns true unless `new` asks for encryption and `node` lacks the master key.
    pub(crate) fn can_create(&self, node: NodeId, new: &NewVolume) -> bool {
        self.has_key(node, self.current().filter(|_| new.encrypt))
    }

    /// Returns true if the node that replaces the node `from` of `group` should have the group's master
    /// key.
    pub(crate) fn needs_key_holder(&self, group: &Group, from: NodeId) -> bool {
        let others = group.replica_nodes().filter(|node| *node != from && self.can_open(*node, group));
        group.is_encrypted() && group.is_replica_node(from) && others.count() < KEY_HOLDERS_MIN
    }

    /// Refuses a change of `group` that takes it from an owner with its master key to one without.
    pub(crate) fn check_new_owner(
        &self,
        membership: &Membership,
        group: &Group,
        after: &Group,
    ) -> Result<(), Reason> {
        let is_lost = self.can_open(group.owner, group) && !self.can_open(after.owner, group);
        if is_lost { Err(membership.lacks_master_key(after.owner)) } else { Ok(()) }
    }

    /// Returns the node that does the work of `node` that needs secrets: a live one with the master key if `node`
    /// lacks it.
    pub fn key_holder_for(&self, membership: &Membership, node: NodeId) -> NodeId {
        let others = self.nodes.keys().copied().filter(|it| membership.incarnation_of(*it).is_some());
        [node].into_iter().chain(others).find(|it| self.has_key(*it, self.current())).unwrap_or(node)
    }

    /// Returns true if `node` is a member that authenticates hosts or has a key source.
    pub fn needs_key(&self, node: &Node) -> bool {
        !node.removed
            && (node.profile.roles.contains(&NodeRole::Gateway) || self.keys_of(node.node_id).is_some())
    }

    /// Returns the last key of the members' sources. If they differ, prefers one that is not in use yet.
    pub fn newest(&self, membership: &Membership) -> Option<KeyId> {
        let reports = self.nodes.iter().filter(|(node, _)| !membership.is_removed(**node));
        let used = self.used();
        // A source without a key in use may be outdated, and must not bring a retired key back.
        let rank = |keys: &&NodeKeys| {
            (!used.iter().all(|key| keys.has(*key)), keys.listed.last().is_none_or(|key| used.contains(key)))
        };
        reports.map(|(_, keys)| keys).min_by_key(rank)?.listed.last().copied()
    }

    /// Returns true if the key source of some member lists the current key.
    pub(crate) fn is_current_listed(&self, membership: &Membership) -> bool {
        let Some(key) = self.current() else { return false };
        self.nodes.iter().any(|(node, keys)| !membership.is_removed(*node) && keys.listed.contains(&key))
    }

    /// Records the keys of the node `local`. Returns false if they are unchanged.
    pub(crate) fn record(&mut self, local: NodeId, keys: &NodeKeys) -> Result<bool, Reason> {
        if keys.listed.len() + keys.retained.len() > 3 * MASTER_KEYS_MAX
            || keys.failure.as_ref().is_some_and(|cause| cause.len() > FAILURE_BYTES_MAX)
        {
            return Err(Reason::new(ApiErrorKind::Invalid, "the report is too large"));
        }
        let node = local;
        let report = Some(keys).filter(|keys| **keys != NodeKeys::default());
        let differs = self.keys_of(node) != report;
        if differs {
            self.nodes.set(node, keys.clone(), report.is_some());
        }
        Ok(differs)
    }

    /// Drops the report of a node whose record is deleted.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Makes the newest of the bootstrap node's `keys` current unless a key already is, and returns the current one.
    pub(crate) fn adopt(&mut self, keys: &KeyRing) -> Option<KeyId> {
        self.current = self.current.or(keys.report().listed.last().copied());
        self.current
    }

    /// Makes the key `to` current in place of `from`. Returns false if it already is.
    pub(crate) fn rotate(
        &mut self,
        membership: &Membership,
        from: Option<KeyId>,
        to: KeyId,
        force: bool,
    ) -> Result<bool, Reason> {
        let conflict = |cause: String| Reason::new(ApiErrorKind::Conflict, cause).hint(SEE_STATUS);
        if self.current() == Some(to) {
            return Ok(false);
        }
        if self.current() != from {
            return Err(conflict("another request has changed the master key".to_owned()));
        }
        if self.used().iter().filter(|key| **key != to).count() >= MASTER_KEYS_MAX {
            return Err(conflict(format!("{MASTER_KEYS_MAX} master keys are still in use")));
        }
        // A key that is only in memory would be lost with the next restart, and all data with it.
        let is_listed = |keys: &NodeKeys| keys.listed.contains(&to) && keys.failure.is_none();
        let needing = membership.nodes().values().filter(|node| self.needs_key(node));
        let (having, lacking): (Vec<_>, Vec<_>) =
            needing.partition(|node| self.keys_of(node.node_id).is_some_and(is_listed));
        if !having.iter().any(|node| self.has_key(node.node_id, from) || force) {
            let which = if having.is_empty() { "that key" } else { "both that key and the current one" };
            return Err(conflict(format!("no node has {which}")));
        }
        if !lacking.is_empty() && !force {
            let names: Vec<_> = lacking.iter().map(|node| node.name.to_string()).collect();
            return Err(conflict(format!("these nodes do not have that key: {}", list_names(names)))
                .hint("add it to their key sources; --force leaves them without access to secrets"));
        }
        self.previous.extend(from);
        self.previous.remove(&to);
        (self.current, self.is_rewrapping) = (Some(to), true);
        Ok(true)
    }

    /// Records that the current key does not wrap every secret.
    pub(crate) fn start_rewrapping(&mut self) {
        assert!(self.current.is_some(), "rewrapping needs a current key");
        self.is_rewrapping = true;
    }

    /// Retires the earlier keys. The caller has verified that they wrap no secret.
    pub(crate) fn retire_previous(&mut self) {
        self.previous.clear();
        self.is_rewrapping = false;
        self.purges += 1;
    }

    /// Records that a data key was destroyed, so that the earlier states that contain it are erased.
    pub(crate) fn request_purge(&mut self) {
        self.purges += 1;
    }
}
