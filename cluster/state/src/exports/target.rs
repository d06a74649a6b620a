//! Rules for targets: names, namespaces and listen addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Exports, mention};
use crate::catalog::Catalog;
use crate::error::not_found;
use crate::model::event::Outcome;
use crate::model::export::target::serial;
use crate::{
    Access, ApiErrorKind, Backing, DISCOVERY_NQN, Event, LISTEN_PER_TARGET_MAX, Map,
    NAMESPACES_PER_TARGET_MAX, Name, NewTarget, Reason, TARGETS_MAX, Target, TargetPrefix, TlsPolicy, Volume,
};

/// Maximum number of deleted targets that are remembered.
pub(crate) const DELETED_TARGETS_MAX: usize = 1024;

/// The record of a deleted target. Hosts that reconnect automatically look for its volumes in a new target of
/// the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DeletedTarget {
    /// The most recently assigned namespace id.
    pub last_nsid: u32,
    /// True if hosts may never send flushes. See [`State::has_volatile_cache`](crate::State::has_volatile_cache).
    pub no_write_cache: bool,
    /// Number of commands applied before the deletion.
    pub applied: u64,
}

impl Exports {
    /// Looks up a target by name. The error tells the operator how to find an existing one.
    pub fn find_target(&self, name: &Name) -> Result<&Target, Reason> {
        self.targets
            .get(name)
            .ok_or_else(|| not_found("target", name.as_str(), self.targets.keys().map(Name::as_str)))
    }

    /// Returns the recently deleted targets by name.
    pub(crate) fn deleted_targets(&self) -> &Map<Name, DeletedTarget> {
        &self.deleted_targets
    }

    /// Returns the target for modification. Panics if it does not exist, so call `find_target` first.
    /// The caller must update the index entries of the fields that it changes.
    pub(super) fn target_mut(&mut self, name: &Name) -> &mut Target {
        self.targets.get_mut(name).expect("the caller checked that it exists")
    }

    /// Adds a target. It continues the namespace ids of a deleted one of the same name.
    pub(crate) fn create_target(&mut self, new: &NewTarget, prefix: &TargetPrefix, time_ms: u64) -> Outcome {
        let exists = |cause: String| Err(Reason::new(ApiErrorKind::Exists, cause));
        if self.targets.contains_key(&new.name) {
            return exists("a target with that name already exists".into());
        }
        if self.targets.len() >= TARGETS_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the limit of {TARGETS_MAX} targets has been reached"),
            ));
        }
        let nqn = new.nqn.clone().unwrap_or_else(|| prefix.nqn(&new.name));
        let iqn = new.iqn.clone().unwrap_or_else(|| prefix.iqn(&new.name));
        if nqn.as_str() == DISCOVERY_NQN {
            return Err(Reason::new(ApiErrorKind::Invalid, "that NQN is reserved for discovery"));
        }
        if new.id.is_nil() {
            return Err(Reason::new(ApiErrorKind::Invalid, "the UUID must not be nil"));
        }
        let serial = serial(new.id);
        let user_of = |key: &str| self.index.target_keys.get(&key.to_owned());
        if let Some(other) = user_of(nqn.as_str()) {
            return exists(format!("{} has the NQN {nqn}", mention("target", &new.name, other)));
        }
        if let Some(other) = user_of(iqn.as_str()) {
            let cause = format!("{} has the IQN {iqn}", mention("target", &new.name, other));
            return Err(Reason::new(ApiErrorKind::Exists, cause).hint("choose another IQN with --iqn"));
        }
        if let Some(other) = user_of(&serial).or_else(|| user_of(&new.id.to_string())) {
            return exists(format!("target {other} has the same UUID"));
        }
        check_listen(&new.listen)?;

        let before = self.deleted_targets.remove(&new.name);
        self.targets.insert(
            new.name.clone(),
            Target {
                id: new.id,
                name: new.name.clone(),
                nqn,
                iqn,
                serial,
                namespaces: BTreeMap::new(),
                last_nsid: before.as_ref().map(|deleted| deleted.last_nsid),
                no_write_cache: before.is_some_and(|deleted| deleted.no_write_cache),
                read_only: new.read_only,
                access: Access { any_host: new.any_host, hosts: BTreeSet::new() },
                tls: TlsPolicy::default(),
                listen: new.listen.clone(),
                ana: BTreeMap::new(),
                ana_group_ids: BTreeMap::new(),
                port_ids: None,
                provenance: None,
                created_ms: time_ms,
            },
        );
        self.index.target(&self.targets[&new.name], true);
        self.assign_port_ids(&new.name);
        Ok(vec![Event::TargetCreated { target: new.name.clone() }, self.discovery_changed()])
    }

    /// Deletes a target. With `force`, its volumes are detached first.
    pub(crate) fn delete_target(
        &mut self,
        catalog: &Catalog,
        applied: u64,
        name: &Name,
        force: bool,
    ) -> Outcome {
        let target = self.find_target(name)?;
        if !force && let Some(volume) = target.namespaces.values().next() {
            let volume = catalog.exported_name(&catalog.volumes()[volume]);
            let others = target.namespaces.len() - 1;
            let which = if others == 0 {
                format!("volume {volume} is")
            } else {
                format!("volume {volume} and {others} more are")
            };
            return Err(Reason::new(ApiErrorKind::InUse, format!("{which} attached to it"))
                .hint(format!("ashlar target detach {name} {volume}, or delete with --force")));
        }
        let target = self.targets.remove(name).expect("found above");
        self.index.target(&target, false);
        self.record_deleted_target(catalog, applied, &target);
        let mut events: Vec<Event> = target
            .namespaces
            .iter()
            .map(|(nsid, volume)| Event::NamespaceDetached {
                target: name.clone(),
                nsid: *nsid,
                volume: *volume,
            })
            .collect();
        events.push(Event::TargetDeleted { target: name.clone(), nqn: target.nqn });
        events.push(self.discovery_changed());
        Ok(events)
    }

    /// Records a deleted target, so that a new one of the same name continues its namespace numbering and
    /// reports the same write cache setting.
    fn record_deleted_target(&mut self, catalog: &Catalog, applied: u64, target: &Target) {
        let last_nsid = target.last_nsid();
        if last_nsid == 0 {
            return;
        }
        let deleted =
            DeletedTarget { last_nsid, no_write_cache: !Self::has_volatile_cache(catalog, target), applied };
        self.deleted_targets.insert(target.name.clone(), deleted);
        if self.deleted_targets.len() > DELETED_TARGETS_MAX {
            let oldest = self.deleted_targets.iter().min_by_key(|(_, deleted)| deleted.applied);
            let oldest = oldest.map(|(name, _)| name.clone()).expect("the map is not empty");
            self.deleted_targets.remove(&oldest);
        }
    }

    /// Attaches a volume as the namespace `nsid`, or else as the lowest free one.
    pub(crate) fn attach_volume(
        &mut self,
        catalog: &Catalog,
        target_name: &Name,
        volume: &Volume,
        nsid: Option<u32>,
    ) -> Outcome {
        let name = &volume.name;
        let volume = volume.id;
        let target = self.find_target(target_name)?;
        if let Some(present) = target.nsid_of(volume) {
            return if nsid.is_none_or(|wanted| wanted == present) {
                Err(Reason::new(
                    ApiErrorKind::Exists,
                    format!("it is already attached as namespace {present}"),
                ))
            } else {
                Err(Reason::new(
                    ApiErrorKind::InUse,
                    format!("it is already attached as namespace {present}"),
                )
                .hint("detach it first to change its namespace ID"))
            };
        }
        let nsid = match nsid {
            Some(wanted) if !(1..=NAMESPACES_PER_TARGET_MAX).contains(&wanted) => {
                return Err(Reason::new(
                    ApiErrorKind::Invalid,
                    format!("the namespace ID must be from 1 to {NAMESPACES_PER_TARGET_MAX}, not {wanted}"),
                ));
            }
            Some(wanted) => {
                if let Some(other) = target.namespaces.get(&wanted) {
                    let other = catalog.exported_name(&catalog.volumes()[other]);
                    return Err(Reason::new(
                        ApiErrorKind::InUse,
                        format!("namespace ID {wanted} is used by volume {other}"),
                    )
                    .hint("choose another ID, or omit it to get a free one"));
                }
                wanted
            }
            None => target.free_nsid(0).ok_or_else(|| {
                Reason::new(
                    ApiErrorKind::Limit,
                    format!("the target has reached the limit of {NAMESPACES_PER_TARGET_MAX} volumes"),
                )
            })?,
        };
        let no_write_cache = !Self::has_volatile_cache(catalog, target);
        let chosen = target.next_nsid() == Some(nsid);
        let last = if chosen { nsid } else { target.last_nsid().max(nsid) };
        self.allocate_ana_group_id(catalog, target_name, &name.group());
        let target = self.target_mut(target_name);
        target.no_write_cache = no_write_cache;
        target.namespaces.insert(nsid, volume);
        target.set_last_nsid(last);
        self.index.attachment(volume, target_name, Some(nsid));
        Ok(vec![Event::NamespaceAttached { target: target_name.clone(), nsid, volume }])
    }

    /// Detaches a volume. With the last one of its group, the ANA group of the target ends.
    pub(crate) fn detach_volume(
        &mut self,
        catalog: &Catalog,
        target_name: &Name,
        volume: &Volume,
    ) -> Outcome {
        let name = &volume.name;
        let volume = volume.id;
        let Some(nsid) = self.find_target(target_name)?.nsid_of(volume) else {
            return Err(Reason::new(
                ApiErrorKind::NotFound,
                format!("volume {name} is not attached to target {target_name}"),
            )
            .hint(format!("ashlar target show {target_name}")));
        };
        let no_write_cache = !Self::has_volatile_cache(catalog, self.find_target(target_name)?);
        let target = self.target_mut(target_name);
        target.no_write_cache = no_write_cache;
        let last = target.last_nsid();
        target.namespaces.remove(&nsid);
        target.set_last_nsid(last);
        self.index.attachment(volume, target_name, None);
        let group = name.group();
        if !Self::has_group(catalog, &self.targets[target_name], &group) {
            let group_id = catalog.groups()[&group].id;
            let target = self.target_mut(target_name);
            target.ana.remove(&group);
            target.ana_group_ids.remove(&group_id);
        }
        Ok(vec![Event::NamespaceDetached { target: target_name.clone(), nsid, volume }])
    }

    /// Replaces the listen addresses of a target.
    pub(crate) fn set_listen(&mut self, target_name: &Name, listen: &BTreeSet<SocketAddr>) -> Outcome {
        let target = self.find_target(target_name)?;
        check_listen(listen)?;
        if target.listen == *listen {
            return Ok(Vec::new());
        }
        self.target_mut(target_name).listen = listen.clone();
        Ok(vec![Event::TargetMoved { target: target_name.clone() }, self.discovery_changed()])
    }

    /// Returns true if `target` reports a volatile write cache to NVMe hosts, so that they flush. Once false,
    /// it stays false: Linux reads the setting when it creates a disk and keeps it across reconnects.
    pub fn has_volatile_cache(catalog: &Catalog, target: &Target) -> bool {
        let may_have = |volume| matches!(catalog.volumes()[volume].backing, Backing::Image { .. });
        !target.no_write_cache && (target.namespaces.is_empty() || target.namespaces.values().any(may_have))
    }

    /// Returns true if a volume of `group` is attached to `target`.
    pub(super) fn has_group(catalog: &Catalog, target: &Target, group: &Name) -> bool {
        target.namespaces.values().any(|volume| catalog.volumes()[volume].group() == *group)
    }
}

fn check_listen(listen: &BTreeSet<SocketAddr>) -> Result<(), Reason> {
    if listen.len() > LISTEN_PER_TARGET_MAX {
        return Err(Reason::new(
            ApiErrorKind::Limit,
            format!("{} listen addresses were given; the maximum is {LISTEN_PER_TARGET_MAX}", listen.len()),
        ));
    }
    if let Some(bad) = listen.iter().find(|addr| addr.port() == 0) {
        return Err(Reason::new(ApiErrorKind::Invalid, format!("listen address {bad} has no port"))
            .hint("the standard ports are 4420 for NVMe/TCP and 3260 for iSCSI"));
    }
    Ok(())
}
