//! Whether the options of a new volume suit its group.

use super::Catalog;
use crate::devices::Devices;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::model::security::data_key::adjective;
use crate::model::storage::erasure::{requested_replicas, thick_conflict};
use crate::model::storage::group::{check_replica_counts, check_stripes};
use crate::{
    ApiErrorKind, Backing, ErrorCode, FailureDomain, Group, LANES_MAX, Name, NewVolume, NodeId, Policy,
    Reason,
};

impl Catalog {
    /// Checks that a new volume's options are compatible with its group's policy.
    pub(super) fn check_policy(
        &self,
        membership: &Membership,
        master_keys: &MasterKeys,
        devices: &Devices,
        node: NodeId,
        new: &NewVolume,
    ) -> Result<(), Reason> {
        self.check_erasure_code(membership, devices, node, &new.name.group(), new)?;
        self.check_replicas(devices, node, new)?;
        self.check_filter(new)?;
        self.check_lanes(new)?;
        self.check_dedup_role(new)?;
        self.check_encryption(membership, master_keys, node, new)?;
        let Some(compression) = new.compression else { return Ok(()) };
        if !new.backing.is_log() {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be compressed")
                .hint("omit --compress"));
        }
        let name = new.name.group();
        match self.groups.get(&name) {
            Some(group) if group.policy.compression != compression => Err(Reason::new(
                ApiErrorKind::Conflict,
                format!(
                    "group {name} already exists, and its compression is {}",
                    group.policy.compression.as_str()
                ),
            )
            .hint(format!("change it with `ashlar group set {name} --compress {}`", compression.as_str()))),
            _ => Ok(()),
        }
    }

    /// Checks that the group of `new` has, or can be created with, the requested erasure code.
    fn check_erasure_code(
        &self,
        membership: &Membership,
        devices: &Devices,
        node: NodeId,
        name: &Name,
        new: &NewVolume,
    ) -> Result<(), Reason> {
        let existing = self.groups.get(name).map(|group| group.policy.erasure_code);
        if new.erasure_code.is_some() && !new.backing.is_log() {
            return Err(Reason::new(
                ApiErrorKind::Invalid,
                "only log-structured volumes can be erasure-coded",
            )
            .hint("omit --ec"));
        }
        let is_requested =
            requested_replicas(new.replicas, new.erasure_code, &FailureDomain::Device)?.is_some();
        if let Some(code) = existing.filter(|code| is_requested && *code != new.erasure_code) {
            let actual =
                code.map_or("is not erasure-coded".to_owned(), |it| format!("has the erasure code {it}"));
            return Err(Reason::new(ApiErrorKind::Conflict, format!("group {name} {actual}")).hint(
                "omit --ec and --replicas, or choose another group; `ashlar group set` changes a group",
            ));
        }
        if existing.unwrap_or(new.erasure_code).is_some() && new.backing == (Backing::Log { thick: true }) {
            return Err(thick_conflict());
        }
        new.erasure_code
            .filter(|_| self.needs_devices(name))
            .map_or(Ok(()), |it| devices.check_enough_for(membership, it, node))
    }

    /// Checks that a new volume's group has, or can be created with, the requested replication.
    fn check_replicas(&self, devices: &Devices, node: NodeId, new: &NewVolume) -> Result<(), Reason> {
        let name = new.name.group();
        let group = self.groups.get(&name);
        let is_requested = new.replicas.or(new.min_replicas).is_some() || new.failure_domain.is_some();
        if !new.backing.is_log() && is_requested {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be replicated")
                .hint("omit --replicas, --min-replicas and --failure-domain"));
        }
        if let Some(group) = group.filter(|group| group.has_lanes() != new.backing.is_log()) {
            let cause = match group.has_lanes() {
                true => format!("group {name} is for log-structured volumes"),
                false => format!("group {name} is for pass-through, memory and null volumes"),
            };
            return Err(Reason::new(ApiErrorKind::Conflict, cause).hint("choose another group"));
        }
        let policy = group.map_or_else(Policy::default, |group| group.policy);
        let domain = group.map_or(&FailureDomain::Device, |group| &group.failure_domain);
        let replicas =
            new.replicas.or(new.erasure_code.map(|code| code.replicas(domain))).unwrap_or(policy.replicas);
        check_replica_counts(replicas, new.min_replicas.unwrap_or(1))?;
        let differs = |what: &str, value: &dyn std::fmt::Display, option: &str| {
            Err(Reason::new(ApiErrorKind::Conflict, format!("group {name} has {what} {value}")).hint(
                format!("omit --{option}, or choose another group; `ashlar group set` changes a group"),
            ))
        };
        if new.failure_domain.as_ref().is_some_and(|wanted| wanted != domain) {
            return differs("the failure domain", domain, "failure-domain");
        }
        if group.is_some() && replicas != policy.replicas {
            return differs("a replica count of", &policy.replicas, "replicas");
        }
        if group.is_some() && new.min_replicas.is_some_and(|wanted| wanted != policy.min_replicas) {
            return differs("a minimum replica count of", &policy.min_replicas, "min-replicas");
        }
        match new.replicas.filter(|_| self.needs_devices(&name)) {
            Some(replicas) => devices.check_replica_count(replicas, node),
            None => Ok(()),
        }
    }

    /// Checks that the existing group of a new volume has the requested class and node selector.
    fn check_filter(&self, new: &NewVolume) -> Result<(), Reason> {
        if !new.backing.is_log() && (new.class.is_some() || new.node_selector.is_some()) {
            let cause = "only log-structured volumes have a device class and a node selector";
            return Err(Reason::new(ApiErrorKind::Invalid, cause).hint("omit --class and --node-selector"));
        }
        let name = new.name.group();
        let differs = |group: &&Group| {
            new.class.is_some_and(|class| class != group.class)
                || (new.node_selector.is_some() && new.node_selector != group.node_selector)
        };
        match self.groups.get(&name).filter(differs) {
            Some(group) => Err(Reason::new(ApiErrorKind::Conflict, format!("group {name} is for {}", group.filter()))
                .hint("omit --class and --node-selector, or choose another group; `ashlar group set` changes a group")),
            None => Ok(()),
        }
    }

    /// Returns true if the group `name` gets its first volume, and has all replicas on the devices of one node.
    fn needs_devices(&self, name: &Name) -> bool {
        !self.has_log_volume(name) && self.groups.get(name).is_none_or(|group| group.is_only_on(group.owner))
    }

    /// Checks that a new volume's group has, or can be created with, the requested lane count, and that the
    /// volume spans every lane.
    fn check_lanes(&self, new: &NewVolume) -> Result<(), Reason> {
        let name = new.name.group();
        let existing = self.groups.get(&name).map(|group| group.policy.lanes);
        if let Some(lanes) = new.lanes {
            if !new.backing.is_log() {
                return Err(Reason::new(
                    ApiErrorKind::Invalid,
                    "only log-structured volumes can be striped over lanes",
                )
                .hint("omit --lanes"));
            }
            if !(1..=LANES_MAX).contains(&lanes) {
                let cause = format!("the lane count must be 1 to {LANES_MAX}, not {lanes}");
                return Err(Reason::new(ApiErrorKind::Invalid, cause));
            }
            if let Some(existing) = existing.filter(|existing| *existing != lanes) {
                let cause = format!("group {name} has a lane count of {existing}, which cannot be changed");
                return Err(
                    Reason::new(ApiErrorKind::Conflict, cause).hint("omit --lanes, or choose another group")
                );
            }
        }
        let lanes = existing.or(new.lanes).unwrap_or(1);
        check_stripes(&new.backing, new.size_bytes.unwrap_or(0), lanes)
    }

    /// Checks that the group of a new volume is encrypted if that was requested, and exactly if the groups are whose
    /// blocks it will share.
    fn check_encryption(
        &self,
        membership: &Membership,
        master_keys: &MasterKeys,
        node: NodeId,
        new: &NewVolume,
    ) -> Result<(), Reason> {
        let conflict = |cause: String| Reason::new(ApiErrorKind::Conflict, cause);
        let name = new.name.group();
        let group = self.groups.get(&name);
        let is_encrypted = group.map_or(new.encrypt, Group::is_encrypted);
        if (is_encrypted || new.encrypt) && !new.backing.is_log() {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be encrypted")
                .hint("choose a group that is not encrypted, and omit --encrypt"));
        }
        if new.encrypt && master_keys.current().is_none() {
            let cause = "encryption needs a master key, and the cluster has none";
            return Err(Reason::new(ErrorCode::MasterKeyRequired, cause).hint(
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
        if !self.has_log_volume(&name) && !master_keys.can_create(node, new) {
            return Err(membership.lacks_master_key(node));
        }
        if let Some(base) = new.parent.and_then(|base| self.volumes.get(&base))
            && self.groups[&base.group()].is_encrypted() != is_encrypted
        {
            let own = adjective(is_encrypted);
            let other = adjective(!is_encrypted);
            return Err(conflict(format!("its source is {other}, but group {name} is {own}"))
                .hint("a clone shares blocks with its source; copy the data through a host or a backup"));
        }
        new.dedup.as_ref().map_or(Ok(()), |role| self.check_domain_encryption(role.domain(), is_encrypted))
    }
}
