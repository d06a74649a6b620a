//! The master keys of a cluster. Keys appear only as fingerprints.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use ashlar_state::{KeyId, Node, SecretHolder, State};

/// A request to wrap all secrets with another master key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateMasterKeyRequest {
    /// The fingerprint of the key; by default the last key of the nodes' sources.
    pub to: Option<String>,
    /// Proceed even if some nodes that need the key lack it.
    pub force: bool,
}

/// A request to give up the secrets that a lost master key wraps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AbandonMasterKeyRequest {
    /// The fingerprint of the key.
    pub key: String,
}

/// The master keys of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MasterKeyView {
    /// The key that wraps new secrets. Without one, secrets are stored unwrapped.
    pub current: Option<String>,
    /// Whether secrets are still being rewrapped with it.
    pub rotating: bool,
    /// The number of objects whose secrets have yet to be rewrapped.
    pub remaining: u64,
    /// For each previous key, the objects whose secrets the key still wraps, such as `host db1`. Omits encrypted groups.
    pub wrapped_by_previous: BTreeMap<String, Vec<String>>,
    /// The keys that must not be deleted.
    pub needed: Vec<String>,
    /// The keys that some node has, and that wrap nothing in the control state.
    pub unused: Vec<String>,
    /// The gateways, and the other nodes that have a key source.
    pub nodes: Vec<NodeKeysView>,
}

/// The master keys that a node has last reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeKeysView {
    /// The node's name.
    pub name: String,
    /// The keys of its source, newest last.
    pub keys: Vec<String>,
    /// What an operator must correct on the node.
    pub problem: Option<String>,
}

fn texts<'a>(keys: impl IntoIterator<Item = &'a KeyId>) -> Vec<String> {
    keys.into_iter().map(ToString::to_string).collect()
}

impl MasterKeyView {
    /// Returns the view of `state`. Takes linear time during a rotation.
    pub fn of(state: &State) -> Self {
        let current = state.master_keys().current();
        let needed = state.master_keys().used();
        let nodes = || state.membership().nodes().values().filter(|node| state.master_keys().needs_key(node));
        let listed = |node: &Node| {
            state.master_keys().keys_of(node.node_id).map(|it| it.listed.clone()).unwrap_or_default()
        };
        let unused: BTreeSet<_> = nodes().flat_map(listed).filter(|key| !needed.contains(key)).collect();
        let holders = if state.master_keys().is_rewrapping() { state.secret_holders() } else { Vec::new() };
        let view = |node: &Node| NodeKeysView {
            name: node.name.to_string(),
            keys: texts(&listed(node)),
            problem: master_key_problem(state, node),
        };
        let mut wrapped_by_previous = BTreeMap::<String, Vec<String>>::new();
        for (holder, key) in holders.iter().filter(|(_, key)| *key != current) {
            let Some(key) = key else { continue };
            let object = match holder {
                SecretHolder::Authority => "the cluster's CA".to_owned(),
                SecretHolder::Host(name) => format!("host {name}"),
                SecretHolder::Remote(name) => format!("remote {name}"),
                SecretHolder::Repository(name) => format!("backup repository {name}"),
                SecretHolder::CopiedHost { group, host } => format!("host {host} of replica {group}"),
                SecretHolder::Group(_) => continue,
            };
            wrapped_by_previous.entry(key.to_string()).or_default().push(object);
        }
        Self {
            current: current.map(|key| key.to_string()),
            rotating: state.master_keys().is_rewrapping(),
            remaining: holders.iter().filter(|(_, key)| *key != current).count() as u64,
            wrapped_by_previous,
            needed: texts(&needed),
            unused: texts(&unused),
            nodes: nodes().map(view).collect(),
        }
    }
}

/// Describes why `node` lacks a master key that it needs, or would lack it after a restart.
pub fn master_key_problem(state: &State, node: &Node) -> Option<String> {
    if !state.master_keys().needs_key(node) {
        return None;
    }
    let keys = state.master_keys().keys_of(node.node_id).cloned().unwrap_or_default();
    let used = state.master_keys().used();
    if let Some(key) = used.iter().find(|key| !keys.has(**key)) {
        let cause =
            if keys.listed.is_empty() { "it has no key source" } else { "its source has only other keys" };
        return Some(format!("lacks master key {key}: {}", keys.failure.as_deref().unwrap_or(cause)));
    }
    if let Some(key) = used.iter().find(|key| !keys.listed.contains(key)) {
        return Some(format!("has master key {key} only in memory, and would lack it after a restart"));
    }
    keys.failure.map(|cause| format!("would have no master key after a restart: {cause}"))
}
