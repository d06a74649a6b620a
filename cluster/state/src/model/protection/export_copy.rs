//! The targets and hosts of a mirrored group, as the other cluster stores them. `docs/design/mirror.md` has the rules.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::export::chap::check_chap;
use crate::model::qos::check_limits;
use crate::secret::value::Secrets;
use crate::{
    ApiErrorKind, Host, KeyRing, Labels, NAMESPACES_PER_TARGET_MAX, Name, Reason, TlsPolicy, VolumeId,
};

/// Maximum number of targets, and of hosts, that are copied with one group.
pub const COPIED_OBJECTS_MAX: usize = 256;

/// Maximum total length of their allow lists, which bounds the time that an activation takes.
const ALLOWED_HOSTS_MAX: usize = 4096;

/// Maximum size of the copy of one group's targets and hosts, in bytes of JSON.
pub const EXPORT_COPY_BYTES_MAX: usize = 256 << 10;

/// The part of a target that concerns one group. It has no identifiers, because each cluster chooses its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetCopy {
    /// The [keys](crate::Mirror::volume_key) of the group's volumes, by namespace id and LUN.
    pub volumes: BTreeMap<u32, Uuid>,
    /// The allow list.
    pub hosts: BTreeSet<Name>,
    /// Which connections use TLS.
    pub tls: TlsPolicy,
    /// Whether the original admits any host. That is reported, but never applied.
    pub any_host: bool,
    /// Whether hosts can only read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Whether the original is restricted to some addresses, which mean nothing in another cluster.
    pub has_listen: bool,
}

/// The targets that export a group, and the hosts that they allow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportCopy {
    /// The targets by name.
    pub targets: BTreeMap<Name, TargetCopy>,
    /// The hosts by name, without UUIDs, nodes and times. A secret that was not copied is
    /// [withheld](crate::Secret::Withheld), so that it is still required, and nothing matches it.
    pub hosts: BTreeMap<Name, Host>,
}

impl ExportCopy {
    /// Checks the bounds and references, and returns the size in bytes.
    ///
    /// # Errors
    /// [`ApiErrorKind::Limit`] or [`ApiErrorKind::Invalid`].
    pub fn check(&self) -> Result<usize, Reason> {
        let size_bytes = serde_json::to_vec(self).expect("it has no fallible values").len();
        let allowed: usize = self.targets.values().map(|target| target.hosts.len()).sum();
        if self.targets.len().max(self.hosts.len()) > COPIED_OBJECTS_MAX
            || allowed > ALLOWED_HOSTS_MAX
            || size_bytes > EXPORT_COPY_BYTES_MAX
        {
            let cause = format!(
                "the group has more than {COPIED_OBJECTS_MAX} targets or hosts, more than {ALLOWED_HOSTS_MAX} \
                 entries in their allow lists, or more than {} KiB of both",
                EXPORT_COPY_BYTES_MAX >> 10
            );
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let is_valid_target = |target: &TargetCopy| {
            target.volumes.keys().all(|nsid| (1..=NAMESPACES_PER_TARGET_MAX).contains(nsid))
                && target.hosts.iter().all(|host| self.hosts.contains_key(host))
        };
        let is_valid_host = |(name, host): (&Name, &Host)| {
            (*name == host.name && host.provenance.is_none() && host.node.is_none())
                && (host.nqn.is_some() || (host.iqn.is_some() && !host.has_nvme_keys()))
                && host.chap.as_ref().is_none_or(|chap| check_chap(host.iqn.is_some(), chap).is_ok())
                && check_limits(&host.limits).is_ok()
        };
        if self.targets.values().all(is_valid_target) && self.hosts.iter().all(is_valid_host) {
            return Ok(size_bytes);
        }
        Err(Reason::new(ApiErrorKind::Invalid, "a target or host is invalid"))
    }

    /// Returns the secrets that have a value.
    pub(crate) fn secrets_mut(&mut self) -> Secrets<'_> {
        let all = self.hosts.values_mut().flat_map(Host::secrets_mut);
        all.filter(|secret| secret.withheld().is_none()).collect()
    }

    /// Returns the copy with plain secrets.
    ///
    /// # Errors
    /// If `keys` lacks their master key.
    pub fn revealed(&self, keys: &KeyRing) -> Result<Self, Reason> {
        let mut copy = self.clone();
        copy.secrets_mut().into_iter().try_for_each(|secret| secret.make_plain(keys))?;
        Ok(copy)
    }
}

/// The group metadata that a primary sends to its replica, without volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupDescription {
    /// Its labels.
    pub labels: Labels,
    /// Its targets and hosts; `None` if the primary has yet to activate those that it has received itself. After an
    /// error, the replica retains its earlier copy.
    pub exports: Result<Option<ExportCopy>, String>,
}

/// The place of a volume in a target of this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    /// The target's name.
    pub target: Name,
    /// Its UUID, which a later target of that name does not have.
    pub target_id: Uuid,
    /// The namespace id and LUN.
    pub nsid: u32,
    /// The volume.
    pub volume: VolumeId,
}

/// What one side of a mirror needs to export its group after a promotion. None of it admits a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorExports {
    /// Whether the remote may read the secrets of this side's hosts.
    pub shares_secrets: bool,
    /// The labels of a replica whose group does not exist yet.
    pub labels: Option<Labels>,
    /// The remote's targets and hosts that have not been activated.
    pub copy: Option<ExportCopy>,
    /// The size of `copy` when it was received.
    pub copy_bytes: usize,
    /// Why `copy` is outdated or missing.
    pub failure: Option<String>,
    /// The attachments that this side had when it stepped down.
    pub detached: Vec<Attachment>,
    /// Whether an operator has requested an activation at the end of the promotion in progress.
    pub is_activation_due: bool,
    /// The failed steps of the last activation. The next one retries them.
    pub conflicts: Vec<String>,
    /// How the result of the last activation differs from the original.
    pub notes: Vec<String>,
}

impl MirrorExports {
    /// Returns true if an activation has something to do or to report.
    pub fn is_pending(&self) -> bool {
        self.copy.is_some() || self.failure.is_some() || !self.detached.is_empty()
    }
}

/// A change of [`MirrorExports`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ExportChange {
    /// Set [`MirrorExports::shares_secrets`].
    ShareSecrets(bool),
    /// Store what the primary has sent. Submitted by the worker of a replica.
    Receive {
        /// The worker's epoch.
        epoch: u64,
        /// The primary's answer.
        description: Box<GroupDescription>,
    },
    /// Add the group's attachments to [`MirrorExports::detached`], before its volumes are detached.
    RememberAttachments,
    /// Export the group now, or when its promotion ends. Only an operator's request may submit this.
    Activate,
}

impl ExportChange {
    pub(crate) fn describe(&self, group: &Name) -> String {
        match self {
            Self::ShareSecrets(true) => {
                format!("copy the secrets of the hosts of group {group} to its remote")
            }
            Self::ShareSecrets(false) => format!("stop copying the secrets of the hosts of group {group}"),
            Self::Receive { .. } => format!("store the targets and hosts of the primary of group {group}"),
            Self::RememberAttachments => format!("record the attachments of group {group}"),
            Self::Activate => format!("activate the targets and hosts of group {group}"),
        }
    }

    pub(crate) fn secrets_mut(&mut self) -> Secrets<'_> {
        let Self::Receive { description, .. } = self else { return Vec::new() };
        description.exports.iter_mut().flatten().flat_map(ExportCopy::secrets_mut).collect()
    }
}
