//! Which master key wraps the secrets, which nodes have it, and its rotation.
//!
//! A rotation first makes a key current, after which no secret enters the state under another. The secrets are then
//! rewrapped in batches. The earlier keys are in use until the state has verified that none is left.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::storage::snapshot::list_names;
use crate::{
    Action, ApiErrorKind, Event, FAILURE_BYTES_MAX, KeyId, KeyRing, MASTER_KEYS_MAX, Map, Node, NodeId,
    NodeRole, Reason, Rewrap, Secret, SecretHolder, State,
};

/// Maximum number of holders in one [`KeyAction::Rewrap`].
pub const REWRAPS_MAX: usize = 64;

pub(super) const SEE_STATUS: &str = "`ashlar master-key status` shows the keys that each node has";

/// The master keys that a node has reported. All fields are empty if it has no key source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeKeys {
    /// The keys that its source last yielded, newest last.
    pub listed: Vec<KeyId>,
    /// The keys that it has only in memory, and loses at a restart.
    pub retained: Vec<KeyId>,
    /// Why its source cannot be read.
    pub failure: Option<String>,
}

impl NodeKeys {
    /// Returns true if the node can use `key` now.
    pub fn has(&self, key: KeyId) -> bool {
        self.listed.contains(&key) || self.retained.contains(&key)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MasterKeys {
    current: Option<KeyId>,
    /// The earlier keys that may still wrap secrets.
    previous: BTreeSet<KeyId>,
    is_rewrapping: bool,
    pub nodes: Map<NodeId, NodeKeys>,
    pub purges: u64,
}

impl MasterKeys {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// A step in the management of master keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum KeyAction {
    /// Record the keys of the proposer.
    Report(NodeKeys),
    /// Make a key current.
    Rotate {
        /// The key that must be current so far.
        from: Option<KeyId>,
        /// The new key.
        to: KeyId,
        /// Proceed even if some nodes that need the key lack it.
        force: bool,
    },
    /// Replace secrets by the same ones under the current key. Outdated entries are skipped.
    Rewrap(Vec<Rewrap>),
    /// Retire the earlier keys, if the current one wraps every secret. Takes linear time.
    Finish,
}

impl KeyAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Report(_) => "record the master keys of a node".to_owned(),
            Self::Rotate { to, .. } => format!("rotate to master key {to}"),
            Self::Rewrap(_) => "rewrap secrets".to_owned(),
            Self::Finish => "finish the rotation of the master key".to_owned(),
        }
    }
}

impl State {
    /// Returns the master key that wraps new secrets, if the cluster has one.
    pub fn master_key(&self) -> Option<KeyId> {
        self.master_keys.current
    }

    /// Returns the master keys that may wrap a secret, the current one last.
    pub fn used_master_keys(&self) -> Vec<KeyId> {
        self.master_keys.previous.iter().copied().chain(self.master_key()).collect()
    }

    /// Returns true while some secrets may be plain or wrapped by an earlier key, although there is a current one.
    pub fn is_rewrapping(&self) -> bool {
        self.master_keys.is_rewrapping
    }

    /// Returns a number that increases whenever earlier states and commands must be erased from the disks,
    /// because they contain a destroyed key or a superseded form of a secret.
    pub fn purges(&self) -> u64 {
        self.master_keys.purges
    }

    /// Returns the last report of `node`, if it has a key source.
    pub fn keys_of(&self, node: NodeId) -> Option<&NodeKeys> {
        self.master_keys.nodes.get(&node)
    }

    /// Returns true if `node` has reported that it has `key`. Every node has `None`.
    pub fn has_master_key(&self, node: NodeId, key: Option<KeyId>) -> bool {
        key.is_none_or(|key| self.keys_of(node).is_some_and(|keys| keys.has(key)))
    }

    /// Returns true if `node`, by its last report, can reveal `secret`.
    pub fn can_reveal<T>(&self, node: NodeId, secret: &Secret<T>) -> bool {
        self.has_master_key(node, secret.master_key())
    }

    /// Returns the node that does the work of `node` that needs secrets: a live one with the master key if `node`
    /// lacks it.
    pub fn key_holder_for(&self, node: NodeId) -> NodeId {
        let others = self.master_keys.nodes.keys().copied().filter(|it| self.incarnation_of(*it).is_some());
        [node]
            .into_iter()
            .chain(others)
            .find(|it| self.has_master_key(*it, self.master_key()))
            .unwrap_or(node)
    }

    /// Returns true if `node` is a member that authenticates hosts or has a key source.
    pub fn needs_master_key(&self, node: &Node) -> bool {
        !node.removed
            && (node.profile.roles.contains(&NodeRole::Gateway) || self.keys_of(node.node_id).is_some())
    }

    /// Returns the last key of the members' sources. If they differ, prefers one that is not in use yet.
    pub fn newest_master_key(&self) -> Option<KeyId> {
        let reports = self.master_keys.nodes.iter().filter(|(node, _)| !self.is_removed(**node));
        let used = self.used_master_keys();
        // A source without a key in use may be outdated, and must not bring a retired key back.
        let rank = |keys: &&NodeKeys| {
            (!used.iter().all(|key| keys.has(*key)), keys.listed.last().is_none_or(|key| used.contains(key)))
        };
        reports.map(|(_, keys)| keys).min_by_key(rank)?.listed.last().copied()
    }

    /// Protects a cluster that was just [created](State::bootstrap) with the newest of the bootstrap node's `keys`, if it has
    /// any, so that the key of its authority is never stored plain.
    pub fn wrap_initial_secrets(&mut self, keys: &KeyRing) {
        let newest = keys.report().listed.last().copied();
        let Some(key) = self.master_key().or(newest) else { return };
        self.master_keys.current = Some(key);
        // Without the key, a later rewrap does this.
        if let Ok(rewrap) = self.prepare_rewrap(&SecretHolder::Authority, keys, key) {
            self.apply_rewrap(&rewrap);
        }
        self.master_keys.is_rewrapping |= !self.is_fully_wrapped();
    }

    pub(crate) fn apply_key_action(&mut self, action: &KeyAction) -> Outcome {
        let has_changed = match action {
            KeyAction::Report(keys) => self.record_keys(keys)?,
            KeyAction::Rotate { from, to, force } => self.rotate(*from, *to, *force)?,
            // A secret must not move from a key that survives a restart to one that is only in memory.
            KeyAction::Rewrap(_) | KeyAction::Finish if !self.is_master_key_listed() => false,
            KeyAction::Rewrap(batch) => {
                batch.iter().take(REWRAPS_MAX).filter(|rewrap| self.apply_rewrap(rewrap)).count() > 0
            }
            KeyAction::Finish if self.is_rewrapping() && self.is_fully_wrapped() => {
                self.master_keys.previous.clear();
                self.master_keys.is_rewrapping = false;
                self.master_keys.purges += 1;
                true
            }
            KeyAction::Finish => false,
        };
        Ok(Vec::from_iter(has_changed.then_some(Event::MasterKeysChanged)))
    }

    /// Returns true if the key source of some member lists the current key.
    fn is_master_key_listed(&self) -> bool {
        let Some(key) = self.master_key() else { return false };
        self.master_keys
            .nodes
            .iter()
            .any(|(node, keys)| !self.is_removed(*node) && keys.listed.contains(&key))
    }

    fn record_keys(&mut self, keys: &NodeKeys) -> Result<bool, Reason> {
        if keys.listed.len() + keys.retained.len() > 3 * MASTER_KEYS_MAX
            || keys.failure.as_ref().is_some_and(|cause| cause.len() > FAILURE_BYTES_MAX)
        {
            return Err(Reason::new(ApiErrorKind::Invalid, "the report is too large"));
        }
        let (node, report) = (self.local_node(), Some(keys).filter(|keys| **keys != NodeKeys::default()));
        let differs = self.keys_of(node) != report;
        if differs {
            self.master_keys.nodes.set(node, keys.clone(), report.is_some());
        }
        Ok(differs)
    }

    fn rotate(&mut self, from: Option<KeyId>, to: KeyId, force: bool) -> Result<bool, Reason> {
        let conflict = |cause: String| Reason::new(ApiErrorKind::Conflict, cause).hint(SEE_STATUS);
        if self.master_key() == Some(to) {
            return Ok(false);
        }
        if self.master_key() != from {
            return Err(conflict("another request has changed the master key".to_owned()));
        }
        if self.used_master_keys().iter().filter(|key| **key != to).count() >= MASTER_KEYS_MAX {
            return Err(conflict(format!("{MASTER_KEYS_MAX} master keys are still in use")));
        }
        // A key that is only in memory would be lost with the next restart, and all data with it.
        let is_listed = |keys: &NodeKeys| keys.listed.contains(&to) && keys.failure.is_none();
        let needing = self.nodes.values().filter(|node| self.needs_master_key(node));
        let (having, lacking): (Vec<_>, Vec<_>) =
            needing.partition(|node| self.keys_of(node.node_id).is_some_and(is_listed));
        if !having.iter().any(|node| self.has_master_key(node.node_id, from) || force) {
            let which = if having.is_empty() { "that key" } else { "both that key and the current one" };
            return Err(conflict(format!("no node has {which}")));
        }
        if !lacking.is_empty() && !force {
            let names: Vec<_> = lacking.iter().map(|node| node.name.to_string()).collect();
            return Err(conflict(format!("these nodes do not have that key: {}", list_names(names)))
                .hint("add it to their key sources; --force leaves them without access to secrets"));
        }
        self.master_keys.previous.extend(from);
        self.master_keys.previous.remove(&to);
        (self.master_keys.current, self.master_keys.is_rewrapping) = (Some(to), true);
        Ok(true)
    }

    /// An intent is not rewrapped, because its node commits the action that it has read. It delays the end instead.
    fn is_fully_wrapped(&self) -> bool {
        let pending = self.intents.values().flat_map(|intent| intent.action.wrapping_keys());
        self.secret_holders()
            .into_iter()
            .map(|(_, key)| key)
            .chain(pending)
            .all(|key| key == self.master_key())
    }

    /// Refuses a secret that the current master key does not wrap. Its key may already have been deleted.
    pub(crate) fn check_wrapping(&self, action: &Action) -> Result<(), Reason> {
        let keys = action.wrapping_keys();
        let mixes_keys = || action.compared_holders().iter().any(|holder| self.has_stale_secrets(holder));
        if keys.is_empty() || (keys.iter().all(|key| *key == self.master_key()) && !mixes_keys()) {
            return Ok(());
        }
        Err(Reason::new(ApiErrorKind::Unavailable, "the master key has changed meanwhile").hint("retry"))
    }

    pub(crate) fn check_master_keys(&self) -> Result<(), String> {
        let used = self.used_master_keys();
        self.secret_holders().into_iter().try_for_each(|(holder, key)| {
            ensure(key.is_none_or(|key| used.contains(&key)), || {
                format!("{holder:?} has a retired master key")
            })
        })
    }
}
