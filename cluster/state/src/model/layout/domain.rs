//! Failure domains.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::names::object::parsed_text;
use crate::{ApiErrorKind, Reason};
use crate::{Group, Name, NameError, Node, NodeId, REPLICAS_MAX};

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

    /// Checks that the writable nodes of different replicas, apart from removed ones, are in distinct failure
    /// domains; or that no site has more than 2 replicas, and no replica more than one site.
    pub(crate) fn check_domains<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Result<(), String> {
        if !self.spans_nodes() {
            return Ok(());
        }
        let domain = &self.failure_domain;
        let limit = domain.replicas_per_domain(self.policy.replicas);
        let mut seen: BTreeMap<&str, Vec<(usize, &Name)>> = BTreeMap::new();
        for index in 0..self.replica_nodes.len() {
            let mut site = None;
            for node in self.writable_nodes(index).map(&record).filter(|node| !node.removed) {
                let own =
                    domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
                if *site.get_or_insert(own) != own && limit > 1 {
                    return Err(format!(
                        "node {} has another {domain} than the rest of its replica",
                        node.name
                    ));
                }
                let replicas = seen.entry(own).or_default();
                if replicas.last().is_none_or(|(other, _)| *other != index) {
                    replicas.push((index, &node.name));
                }
                if replicas.len() > limit {
                    let others: Vec<_> = replicas[..limit].iter().map(|(_, name)| name.as_str()).collect();
                    return Err(format!(
                        "nodes {} and {} have the same {domain}",
                        others.join(", "),
                        node.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Implements [`Membership::site_masks`](crate::Membership::site_masks) for the given node records.
    pub(crate) fn site_masks<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Vec<u8> {
        let mut sites: BTreeMap<_, u8> = BTreeMap::new();
        for (index, node) in self.replica_nodes.iter().enumerate() {
            *sites.entry(self.failure_domain.of(record(*node))).or_default() |= 1 << index;
        }
        let has_sites = self.failure_domain.replicas_per_domain(self.policy.replicas) > 1
            && sites.len() < self.replica_nodes.len();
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
