//! Failure domains.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::names::object::parsed_text;
use crate::{ApiErrorKind, Reason};
use crate::{Group, Name, NameError, Node, NodeId, REPLICAS_MAX, StoreKind, StoreRole};

/// The unit of failure that no two replicas of a segment, and no two shards of a stripe, have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum FailureDomain {
    /// The replicas are on different devices of one node.
    #[default]
    Device,
    /// The replicas are on different nodes.
    Node,
    /// The replicas are on nodes with different values of this label. Nodes without the label store none.
    Label(Name),
}

impl FailureDomain {
    /// Parses `device`, `node`, or the name of a label.
    ///
    /// # Errors
    /// If `text` is not a valid name.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        match text {
            "device" => Ok(Self::Device),
            "node" => Ok(Self::Node),
            label => Name::parse(label).map(Self::Label),
        }
    }

    /// Returns true for [`FailureDomain::Device`].
    pub fn is_device(&self) -> bool {
        *self == Self::Device
    }

    /// Returns true if data that is spread over these domains is also spread over the domains `other`.
    pub fn implies(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (_, Self::Device) | (Self::Label(_), Self::Node))
    }

    /// Returns the text that nodes in the same domain have in common, or `None` if `node` is in no domain.
    pub(crate) fn of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        match self {
            Self::Device | Self::Node => Some(node.name.as_str()),
            Self::Label(label) => node.profile.labels.get(label).map(String::as_str),
        }
    }

    /// Returns the number of stores of a copyset of `size` that may have the same value of [`Self::of`]. Labels that are shared by
    /// 2 replicas are *sites*.
    pub(crate) fn stores_per_domain(&self, kind: StoreKind, size: u8) -> usize {
        match self {
            Self::Device => size.into(),
            Self::Label(_) if kind == StoreKind::Replicas && size == REPLICAS_MAX => 2,
            Self::Label(_) | Self::Node => 1,
        }
    }

    /// Returns the number of regular stores of one kind that a node may have, if a copyset has `size` stores.
    pub(crate) fn stores_per_node(&self, size: u8) -> usize {
        if self.is_device() { size.into() } else { 1 }
    }
}

impl Group {
    /// Returns true if the failure domain lets `node` have a regular store. The domain `device` admits only the owner.
    pub fn admits(&self, node: NodeId) -> bool {
        !self.failure_domain.is_device() || node == self.owner
    }

    /// Returns the error for a node that the group `name` does not [admit](Self::admits).
    pub(crate) fn admits_only(&self, name: &Name, owner: impl fmt::Display) -> Reason {
        let hint = match self.has_lanes() {
            true => format!("replicate it first: ashlar group set {name} --replicas 3 --failure-domain node"),
            false => "copy its volumes to a log-structured group through a host, and delete them".to_owned(),
        };
        Reason::new(ApiErrorKind::Conflict, format!("all its data is on node {owner}")).hint(hint)
    }

    /// Returns the number of stores of a copyset of one `kind` that may be in one failure domain, or on the devices of one node.
    pub(crate) fn stores_per_domain(&self, kind: StoreKind) -> usize {
        self.failure_domain.stores_per_domain(kind, self.copyset_size(kind))
    }

    /// Returns the number of regular stores of one `kind` that a node may have.
    pub(crate) fn stores_per_node(&self, kind: StoreKind) -> usize {
        self.failure_domain.stores_per_node(self.copyset_size(kind))
    }

    /// Checks [`Self::check_copyset`] for each copyset of one `kind`.
    pub(crate) fn check_domains<'a>(
        &self,
        kind: StoreKind,
        record: impl Fn(NodeId) -> &'a Node,
    ) -> Result<(), String> {
        let layout = self.layout_of(kind);
        (0..layout.copysets.len())
            .try_for_each(|at| self.check_copyset(kind, layout.copyset_nodes(at).map(&record)))
    }

    /// Checks that no failure domain and no node has too many of the stores on `nodes`. Removed nodes do not count.
    pub(crate) fn check_copyset<'a>(
        &self,
        kind: StoreKind,
        nodes: impl Iterator<Item = &'a Node>,
    ) -> Result<(), String> {
        let domain = &self.failure_domain;
        let mut seen: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in nodes.filter(|node| !node.removed) {
            let own = domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
            let others = seen.entry(own).or_default();
            let on_node = others.iter().filter(|other| **other == node.name.as_str()).count();
            if others.len() >= self.stores_per_domain(kind) || on_node >= self.stores_per_node(kind) {
                return Err(format!("nodes {} and {} have the same {domain}", others.join(", "), node.name));
            }
            others.push(node.name.as_str());
        }
        Ok(())
    }

    /// Returns true if the failure domains are sites, each of which may have several replica nodes.
    pub(crate) fn has_sites(&self, kind: StoreKind) -> bool {
        self.stores_per_domain(kind) > self.stores_per_node(kind)
    }

    /// Implements [`Membership::site_masks`](crate::Membership::site_masks) for the given node records.
    pub(crate) fn site_masks<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Vec<u64> {
        if !self.has_sites(StoreKind::Replicas) {
            return Vec::new();
        }
        let mut sites: BTreeMap<_, u64> = BTreeMap::new();
        for store in self.layout.stores.iter().filter(|store| store.role != StoreRole::Spare) {
            *sites.entry(self.failure_domain.of(record(store.node))).or_default() |= 1 << store.number;
        }
        let shares_site = |copyset: u64| sites.values().any(|site| (site & copyset).count_ones() > 1);
        let has_sites = self.layout.copyset_masks().any(shares_site);
        let mut masks: Vec<_> = sites.into_values().filter(|_| has_sites).collect();
        masks.sort_unstable();
        masks
    }
}

parsed_text!(FailureDomain);

impl From<FailureDomain> for String {
    fn from(domain: FailureDomain) -> Self {
        domain.to_string()
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Device => "device",
            Self::Node => "node",
            Self::Label(label) => label.as_str(),
        })
    }
}
