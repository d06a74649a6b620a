//! Failure domains.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::names::object::parsed_text;
use crate::{Name, NameError, Node};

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
