//! Request bodies.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use ashlar_state::{AnaState, Backing, ChapSecret, Compression, QosChange, QosLimits};

/// A volume to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVolumeRequest {
    /// `name`, or `group/name`. Each part is 1 to 128 of `A-Z a-z 0-9 . _ -`.
    pub name: String,
    /// Backing store; by default a thin log-structured volume.
    #[serde(default = "thin")]
    pub backing: Backing,
    /// Size in bytes, rounded up to a multiple of the block size. Optional for an image, which has its own
    /// size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Logical block size in bytes, 512 or 4096. By default the image's, or 512.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_size_bytes: Option<u32>,
    /// Whether the volume is read-only for hosts.
    #[serde(default)]
    pub read_only: bool,
    /// Compression of the volume's group; by default the existing group's setting, otherwise none.
    /// Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Replica count of the volume's group, 1 to 4. By default that of the existing group; otherwise one per
    /// failure domain up to 3, or 1 if the failure domain is `device`. Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Erasure code of the volume's group, such as `4+2`, in place of a replica count. Log-structured thin volumes
    /// only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<String>,
    /// Writes wait while fewer replicas than this accept them. By default that of the existing group; otherwise
    /// 2 for replicas on different nodes, else 1. A group with 2 replicas then uses 1 if no node can be a spare.
    /// Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_replicas: Option<u8>,
    /// The unit of failure that no two replicas have in common: `device`, `node`, or the name of a node label.
    /// By default that of the existing group; otherwise `node` if several nodes have devices, else `device`.
    /// Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// The class of the devices that store the volume's group: `nvme`, `ssd`, `hdd`, `flash` (`nvme` and `ssd`), `any`, or a
    /// name that devices were given. By default that of the existing group; otherwise `flash`, or `hdd` if too few nodes have
    /// flash. Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Conditions on the labels of the nodes that store the group: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`, separated by
    /// commas. By default those of the existing group, otherwise none. Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<String>,
    /// Number of reactors that the volume's group is striped over, 1 to 16; by default that of the existing
    /// group, otherwise 1 per 256 GiB. Log-structured volumes only. Fixed when the group is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lanes: Option<u8>,
    /// The dedup domain of the volume's group, which stores identical blocks once; by default that of the existing
    /// group, otherwise none. It is created with its first group. Log-structured volumes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<String>,
    /// Encrypt the volume's group at rest, which needs a master key. Fixed when the group is created: a volume in an
    /// encrypted group is always encrypted. Log-structured volumes only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
    /// QoS limits, shared by all hosts; unlimited by default.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// Labels of the volume's group. An existing group gains them, and must not have other values for their keys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Serve an image byte for byte although it looks like a qcow2, VMDK or similar file, or like a device of
    /// another Ashlar node.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub force: bool,
    /// Name of the node that serves the volume at first. By default the owner of the existing group, otherwise
    /// the responding node. If that node lacks the storage role or enough devices, the least provisioned node
    /// that has them is used, except for an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Name or host name of the node that should own a new log-structured group and store its first replica.
    /// Ignored if `node` is set, if the group exists, or if the node is unknown, down, full, draining, in maintenance
    /// or without suitable devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_node: Option<String>,
}

fn thin() -> Backing {
    Backing::Log { thick: false }
}

/// An update of a volume. One request changes only one of size, name and limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateVolumeRequest {
    /// New size in bytes; rounded up to a multiple of the block size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Whether the volume may shrink. Data beyond the new end is lost.
    #[serde(default)]
    pub allow_shrink: bool,
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Changes to the QoS limits. They apply immediately, including to queued commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<QosChange>,
}

/// A target to create.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTargetRequest {
    /// Name, 1 to 128 of `A-Z a-z 0-9 . _ -`.
    pub name: String,
    /// Subsystem NQN; by default `nqn.PREFIX:NAME`, with a prefix that is unique to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<String>,
    /// iSCSI target name; by default `iqn.PREFIX:NAME`. iSCSI names have no capitals and no `_`:
    /// these are replaced, and a suffix keeps the result unique. Read the IQN from the reply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<String>,
    /// Listen addresses, as `ADDRESS:PORT`; empty means every address the node listens on.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub listen: Vec<SocketAddr>,
    /// Whether any host may connect. Unless this is set, a new target admits no host.
    #[serde(default)]
    pub any_host: bool,
    /// Whether hosts can only read the volumes through this target. Cannot be changed later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// An update of a target. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateTargetRequest {
    /// Whether every host may connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub any_host: Option<bool>,
    /// Listen addresses; empty means every address the node listens on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>)]
    pub listen: Option<Vec<SocketAddr>>,
}

/// A volume to attach to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachVolumeRequest {
    /// Name of the volume; `group@snapshot/volume` for one in a snapshot.
    pub volume: String,
    /// Namespace id and LUN, from 1; by default the next free number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nsid: Option<u32>,
}

/// The hosts to allow on a target. If one is refused, none is allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AllowHostRequest {
    /// Name of one host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Names of several hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
}

/// The state of the paths to a volume group through a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AnaStateRequest {
    /// The new state.
    pub state: AnaState,
}

/// A host to add. At least one of `nqn` and `iqn` is needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateHostRequest {
    /// Name, 1 to 128 of `A-Z a-z 0-9 . _ -`.
    pub name: String,
    /// NVMe host NQN, as in `/etc/nvme/hostnqn` on Linux.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<String>,
    /// iSCSI initiator name, as in `/etc/iscsi/initiatorname.iscsi` on Linux.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<String>,
    /// CHAP secret that authenticates the host at iSCSI login, 12 to 255 visible ASCII characters. Without
    /// it, no authentication is required. Never returned in a response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, write_only)]
    pub chap_secret: Option<ChapSecret>,
    /// CHAP secret that authenticates the target (mutual CHAP). Requires `chap_secret` and must differ from
    /// it. The user name is the target's iSCSI name. Never returned in a response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, write_only)]
    pub mutual_chap_secret: Option<ChapSecret>,
    /// User name that goes with `chap_secret`; by default the host's iSCSI name. Hosts may share one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chap_user: Option<String>,
    /// Name of the node on whose machine the host runs. The groups that it uses follow it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// QoS limits of the host, across all volumes; unlimited by default.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
}

/// An update of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateHostRequest {
    /// Changes to the QoS limits. They apply immediately, including to queued commands.
    #[serde(default)]
    pub limits: QosChange,
    /// NVMe host NQN, for a host that has none yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<String>,
    /// iSCSI initiator name, for a host that has none yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<String>,
    /// Name of the node on whose machine the host runs; the empty string for none. The groups that it uses follow
    /// it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// New CHAP secrets or a new CHAP user name for a host. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChapRequest {
    /// Secret that authenticates the host, 12 to 255 visible ASCII characters. Never returned in a response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, write_only)]
    pub chap_secret: Option<ChapSecret>,
    /// Secret that authenticates the target (mutual CHAP). Never returned in a response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, write_only)]
    pub mutual_chap_secret: Option<ChapSecret>,
    /// The host's user name, 1 to 223 of `A-Z a-z 0-9 . - + @ _ / [ ] : ; ~`. Hosts may share one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chap_user: Option<String>,
}

/// Request to bring a pass-through volume back online with the current contents of its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReopenVolumeRequest {
    /// Accept the disk or file at this path as the volume's from now on, even if it is not the recorded one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_api_does_not_accept_stored_names() {
        let parse = serde_json::from_str::<super::CreateVolumeRequest>;
        assert_eq!(parse(r#"{"name":"db","replicas":2}"#).unwrap().replicas, Some(2));
        assert!(parse(r#"{"name":"db","copies":2}"#).is_err());
    }
}
