//! State invariants, checked when a state is loaded and, in this crate's tests, after every command.

use std::collections::BTreeSet;

use crate::export::chap::check_chap;
use crate::model::{AnaState, NAMESPACES_PER_TARGET_MAX, SERIAL_CHARS, Target};
use crate::qos::check_limits;
use crate::storage::volume::{check_backing, check_geometry};
use crate::{CLUSTER_VERSIONS, Index, State};

/// Returns the message built by `rule` as an error unless `holds` is true.
pub(crate) fn ensure(holds: bool, rule: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(rule()) }
}

impl State {
    /// Checks every invariant; the error names the object and the rule. Takes linear time.
    pub fn check(&self) -> Result<(), String> {
        self.check_keys()?;
        self.check_objects()?;
        ensure(self.index == Index::build(self), || "the indexes do not match the objects".into())
    }

    /// Checks that volumes and devices are stored under their ids.
    pub(crate) fn check_keys(&self) -> Result<(), String> {
        for (id, volume) in &self.volumes {
            ensure(*id == volume.id, || format!("volume {} is stored under another UUID", volume.name))?;
        }
        for (id, device) in &self.devices {
            ensure(*id == device.id, || format!("device {} is stored under another UUID", device.path))?;
        }
        Ok(())
    }

    /// Checks the stored objects, given valid keys and indexes.
    pub(crate) fn check_objects(&self) -> Result<(), String> {
        ensure(CLUSTER_VERSIONS.contains(&self.cluster_version()), || {
            format!("format version {}", self.format_version)
        })?;
        self.check_volumes()?;
        self.check_groups()?;
        self.check_storage()?;
        self.check_backups()?;
        self.check_mirror()?;
        self.check_imports()?;
        self.check_hosts()?;
        self.check_master_keys()?;
        self.check_schedules()?;
        self.event_log.check()?;
        self.cluster.as_ref().map_or(Ok(()), crate::Cluster::check).map_err(|reason| reason.cause)?;
        self.check_nodes()?;
        self.check_tokens()?;
        self.check_join_tokens()?;
        self.check_intents()?;
        self.check_tombstones()?;
        ensure(self.portals.keys().eq(self.portal_nodes.keys()), || "a portal has no node".into())?;
        for (name, target) in &self.targets {
            ensure(*name == target.name, || {
                format!("target {} is stored under the key {name}", target.name)
            })?;
            self.check_target(target).map_err(|rule| format!("target {name}: {rule}"))?;
        }
        for (name, deleted) in &self.deleted_targets {
            let last = deleted.last_nsid;
            ensure((1..=NAMESPACES_PER_TARGET_MAX).contains(&last), || {
                format!("deleted target {name}: invalid last NSID {last}")
            })?;
        }
        self.check_unique_targets()
    }

    fn check_volumes(&self) -> Result<(), String> {
        let mut images = BTreeSet::new();
        for (id, volume) in &self.volumes {
            let name = &volume.name;
            ensure(self.groups.contains_key(&volume.group()), || format!("volume {name} has no group"))?;
            ensure(self.index.volume_names.get(name) == Some(id), || {
                format!("two volumes have the name {name}")
            })?;
            check_geometry(volume.size_bytes, volume.block_size_bytes)
                .and_then(|()| check_backing(&volume.backing))
                .and_then(|()| check_limits(&volume.limits))
                .map_err(|reason| format!("volume {name}: {}", reason.cause))?;
            if let crate::Backing::Image { path } = &volume.backing {
                ensure(volume.displaced || images.insert((self.owner_of(volume), path)), || {
                    format!("volume {name}: another volume uses {path}")
                })?;
            }
        }
        Ok(())
    }

    fn check_groups(&self) -> Result<(), String> {
        let members: BTreeSet<_> = self.volumes.values().map(|volume| volume.group()).collect();
        let mut numbers = BTreeSet::new();
        for (name, group) in &self.groups {
            let is_being_created = group.is_shared() && self.has_intents(name);
            ensure(members.contains(name) || is_being_created, || format!("group {name} has no volume"))?;
            ensure(group.ana_group_id > 0, || format!("group {name} has ANA group id 0"))?;
            ensure(numbers.insert(group.ana_group_id), || {
                format!("group {name} has a duplicate ANA group id")
            })?;
        }
        Ok(())
    }

    fn check_hosts(&self) -> Result<(), String> {
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        for (name, host) in &self.hosts {
            ensure(*name == host.name, || format!("host {} is stored under the key {name}", host.name))?;
            ensure(ids.insert(host.id), || format!("host {name} has a duplicate id"))?;
            if let Some(chap) = &host.chap {
                check_chap(host.iqn.is_some(), chap)
                    .map_err(|reason| format!("host {name}: {}", reason.cause))?;
            }
            check_limits(&host.limits).map_err(|reason| format!("host {name}: {}", reason.cause))?;
            let of_host = [host.nqn.as_ref().map(|n| n.as_str()), host.iqn.as_ref().map(|n| n.as_str())];
            ensure(of_host.iter().any(Option::is_some), || format!("host {name} has neither NQN nor IQN"))?;
            for qualified in of_host.into_iter().flatten() {
                ensure(names.insert(qualified), || {
                    format!("host {name} has the duplicate name {qualified}")
                })?;
            }
        }
        Ok(())
    }

    fn check_target(&self, target: &Target) -> Result<(), String> {
        let serial_ok =
            target.serial.len() == SERIAL_CHARS && target.serial.bytes().all(|b| b.is_ascii_alphanumeric());
        ensure(serial_ok, || format!("invalid serial number {:?}", target.serial))?;
        self.check_port_ids(target)?;
        let mut attached = BTreeSet::new();
        for (nsid, volume) in &target.namespaces {
            ensure((1..=NAMESPACES_PER_TARGET_MAX).contains(nsid), || format!("invalid NSID {nsid}"))?;
            ensure(self.volumes.contains_key(volume), || format!("NSID {nsid} refers to an unknown volume"))?;
            ensure(attached.insert(volume), || format!("the volume at NSID {nsid} is attached twice"))?;
        }
        let last_ok = target.last_nsid.is_none_or(|last| (1..=NAMESPACES_PER_TARGET_MAX).contains(&last));
        ensure(last_ok, || format!("invalid last NSID {:?}", target.last_nsid))?;
        self.check_ana_group_ids(target)?;
        for host in &target.access.hosts {
            ensure(self.hosts.contains_key(host), || format!("allows the unknown host {host}"))?;
        }
        for (group, state) in &target.ana {
            ensure(*state != AnaState::Optimized, || format!("group {group} is listed as optimized"))?;
            ensure(self.has_group(target, group), || {
                format!("has an ANA state for group {group}, which is not attached")
            })?;
        }
        Ok(())
    }

    fn check_unique_targets(&self) -> Result<(), String> {
        let (mut ids, mut serials, mut names) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (name, target) in &self.targets {
            ensure(ids.insert(target.id), || format!("target {name} has a duplicate id"))?;
            ensure(serials.insert(&target.serial), || {
                format!("target {name} has a duplicate serial number")
            })?;
            ensure(names.insert(target.nqn.as_str()), || format!("target {name} has a duplicate NQN"))?;
            ensure(names.insert(target.iqn.as_str()), || format!("target {name} has a duplicate IQN"))?;
        }
        Ok(())
    }
}
