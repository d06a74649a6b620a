//! Failure domains.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::names::object::parsed_text;
use crate::{ApiErrorKind, Reason};
use crate::{Group, Name, NameError, Node, NodeId, REPLICAS_MAX, StoreRole};

/// The unit of failure that no two replicas of a group have in common.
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

    /// Returns the text that nodes in the same domain have in common, or `None` if `node` is in no domain.
    pub(crate) fn of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        match self {
            Self::Device | Self::Node => Some(node.name.as_str()),
            Self::Label(label) => node.profile.labels.get(label).map(String::as_str),
        }
    }

    /// Returns the number of replicas of a group that may be in one domain. With 2, the domains are *sites*.
    pub(crate) fn replicas_per_domain(&self, replicas: u8) -> usize {
        if matches!(self, Self::Label(_)) && replicas == REPLICAS_MAX { 2 } else { 1 }
    }
}

impl Group {
    /// Checks that the failure domain lets replicas of the group `name` be on other nodes than its `owner`.
    pub(crate) fn check_spans_nodes(&self, name: &Name, owner: impl fmt::Display) -> Result<(), Reason> {
        if self.spans_nodes() {
            return Ok(());
        }
        let hint = match self.has_lanes() {
            true => format!("replicate it first: ashlar group set {name} --replicas 3 --failure-domain node"),
            false => "copy its volumes to a log-structured group through a host, and delete them".to_owned(),
        };
        Err(Reason::new(ApiErrorKind::Conflict, format!("all its data is on node {owner}")).hint(hint))
    }

    /// Checks [`Self::check_copyset`] for each copyset.
    pub(crate) fn check_domains<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Result<(), String> {
        let mut positions = 0..self.layout.copysets.len();
        positions
            .try_for_each(|position| self.check_copyset(self.layout.copyset_nodes(position).map(&record)))
    }

    /// Checks that `nodes`, apart from removed ones, are in distinct failure domains; or that they are distinct, and no site
    /// has more than 2 of them.
    pub(crate) fn check_copyset<'a>(&self, nodes: impl Iterator<Item = &'a Node>) -> Result<(), String> {
        if !self.spans_nodes() {
            return Ok(());
        }
        let domain = &self.failure_domain;
        let limit = domain.replicas_per_domain(self.policy.replicas);
        let mut seen: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in nodes.filter(|node| !node.removed) {
            let own = domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
            let others = seen.entry(own).or_default();
            if others.len() >= limit || others.contains(&node.name.as_str()) {
                return Err(format!("nodes {} and {} have the same {domain}", others.join(", "), node.name));
            }
            others.push(node.name.as_str());
        }
        Ok(())
    }

    /// Implements [`Membership::site_masks`](crate::Membership::site_masks) for the given node records.
    pub(crate) fn site_masks<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Vec<u64> {
        if self.failure_domain.replicas_per_domain(self.policy.replicas) == 1 {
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
