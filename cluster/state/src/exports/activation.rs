//! Turns the inactive targets and hosts of a promoted group into real ones. `docs/design/mirror.md` has the rules.
//!
//! An activation never fails. It does what is safe, reports the rest, and leaves that for another attempt.

use std::collections::BTreeSet;
use std::mem::take;

use uuid::Uuid;

use super::Exports;
use crate::catalog::Catalog;
use crate::error::conflict;
use crate::model::event::Outcome;
use crate::{
    Action, Attachment, Event, ExportCopy, Host, Mirror, MirrorExports, Name, NewHost, NewTarget,
    ProjectName, Provenance, Reason, Target, TargetCopy, TargetPrefix, TlsPolicy, Volume, VolumeId,
};

/// Maximum number of conflicts, and of notes, that are recorded.
const REPORT_LINES_MAX: usize = 32;

/// The circumstances of an activation.
pub(crate) struct Site<'a> {
    pub catalog: &'a Catalog,
    /// The id of this cluster.
    pub cluster: Uuid,
    pub prefix: TargetPrefix,
    pub group: &'a Name,
    pub mirror: &'a Mirror,
    /// The [`Provenance::source`] of the remote's copies.
    pub source: (&'a Name, u64),
    /// Returns true for a group that is mirrored with the same remote.
    pub is_of_pair: &'a dyn Fn(&Name) -> bool,
    /// Checks that the remote may name a new target or host so.
    pub check_name: &'a dyn Fn(&Name) -> Result<(), Reason>,
    /// Returns the number of targets, and of hosts, that a project may have, if it exists.
    pub objects_max: &'a dyn Fn(&ProjectName) -> Option<u32>,
    pub time_ms: u64,
}

struct Activation<'a> {
    exports: &'a mut Exports,
    site: &'a Site<'a>,
    events: Vec<Event>,
    conflicts: BTreeSet<String>,
    notes: BTreeSet<String>,
}

impl Exports {
    /// Exports a primary according to `record`, which then has the report and what remains to be done.
    pub(crate) fn activate(&mut self, site: &Site<'_>, record: &mut MirrorExports) -> Vec<Event> {
        let (conflicts, notes) = Default::default();
        let mut run = Activation { exports: self, site, events: Vec::new(), conflicts, notes };
        if let Some(cause) = record.failure.take() {
            run.notes.insert(format!("the copy of the targets and hosts was outdated or missing: {cause}"));
        }
        let mut copy = record.copy.take();
        // First, because a host is no longer idle once one of its targets has a volume.
        copy.iter().flat_map(|it| it.hosts.values()).for_each(|host| run.refresh_host(host));
        record.detached.retain(|attachment| !run.reattach(attachment, copy.is_some()));
        if let Some(copy) = &mut copy {
            let mut targets = take(&mut copy.targets);
            targets.retain(|name, target| !run.export(name, target, copy));
            copy.hosts.retain(|name, _| targets.values().any(|target| target.hosts.contains(name)));
            copy.targets = targets;
        }
        record.copy = copy.filter(|copy| !copy.targets.is_empty());
        if record.copy.is_none() {
            record.copy_bytes = 0;
        }
        (record.conflicts, record.notes) = (report(run.conflicts), report(run.notes));
        run.events
    }
}

impl<'a> Activation<'a> {
    /// Returns true if an earlier failover from the same remote has created the object.
    fn is_copy(&self, provenance: Option<&Provenance>) -> bool {
        provenance.is_some_and(|it| it.source() == self.site.source)
    }

    /// Returns true for a copy that still is what the remote has defined.
    fn is_unedited(&self, provenance: Option<&Provenance>) -> bool {
        self.is_copy(provenance.filter(|it| !it.is_edited))
    }

    fn volume(&self, id: VolumeId) -> Option<&'a Volume> {
        let site = self.site;
        site.catalog.volumes().get(&id).filter(|it| it.group() == *site.group && !it.is_base())
    }

    /// Returns a UUID that the remote can neither choose nor predict.
    fn new_id(&self, kind: &str, name: &Name) -> Uuid {
        Uuid::new_v5(&self.site.mirror.volume_mask, format!("{kind} {name}").as_bytes())
    }

    /// Checks that the remote may create an object `name`, of whose kind a project has `used(project)`.
    fn check_new(&self, name: &Name, kind: &str, used: impl Fn(&ProjectName) -> u64) -> Result<(), Reason> {
        (self.site.check_name)(name)?;
        let Some(project) = ProjectName::of(name.as_str()) else { return Ok(()) };
        match (self.site.objects_max)(&project) {
            Some(limit) if used(&project) >= u64::from(limit) => Err(conflict(format!(
                "project {project} would exceed its limit of {limit} {kind}; an admin can raise it with \
                 `ashlar project set {project} --objects-max N`"
            ))),
            _ => Ok(()),
        }
    }

    /// Records the outcome of a step, and returns true if it has succeeded.
    fn step(&mut self, what: &str, outcome: Outcome) -> bool {
        match outcome {
            Ok(events) => {
                self.events.extend(events);
                true
            }
            Err(reason) => {
                self.conflicts.insert(format!("cannot {what}: {}", reason.cause));
                false
            }
        }
    }

    /// Updates the host from an earlier failover, unless an operator has changed it or it has access to a volume.
    fn refresh_host(&mut self, wanted: &Host) {
        let name = &wanted.name;
        let Some(own) = self.exports.hosts.get(name) else { return };
        let is_idle =
            |target: &Target| target.namespaces.is_empty() && self.is_copy(target.provenance.as_ref());
        if !self.is_unedited(own.provenance.as_ref()) || !self.exports.targets_allowing(name).all(is_idle) {
            return;
        }
        let new = Host {
            id: own.id,
            node: own.node,
            created_ms: own.created_ms,
            provenance: own.provenance.clone(),
            ..wanted.clone()
        };
        let new_nqn = new.nqn.as_ref().filter(|_| new.nqn != own.nqn);
        let new_iqn = new.iqn.as_ref().filter(|_| new.iqn != own.iqn);
        if new != *own && self.exports.check_names(name, new_nqn, new_iqn).is_ok() {
            self.store_host(new);
        }
    }

    fn store_host(&mut self, new: Host) {
        let host = new.name.clone();
        self.exports.index.host(&self.exports.hosts[&host], false);
        self.exports.index.host(&new, true);
        self.exports.hosts.insert(host.clone(), new);
        self.events.extend([Event::HostChanged { host }, self.exports.discovery_changed()]);
    }

    /// Puts a volume back where it was before this side stepped down. Returns false after a conflict.
    fn reattach(&mut self, attachment: &Attachment, has_copy: bool) -> bool {
        let Attachment { target: name, target_id, nsid, volume } = attachment;
        let Some(volume) = self.volume(*volume) else { return true };
        let Some(target) = self.exports.targets.get(name).filter(|it| it.id == *target_id) else {
            self.notes.insert(format!("target {name}, which had volume {}, has been deleted", volume.name));
            return true;
        };
        // The remote's newer definition decides about a target that came from there.
        (has_copy && self.is_unedited(target.provenance.as_ref())) || self.attach(name, *nsid, volume)
    }

    fn attach(&mut self, target: &Name, nsid: u32, volume: &Volume) -> bool {
        if self.exports.targets[target].nsid_of(volume.id).is_some() {
            return true;
        }
        let outcome = self.exports.attach_volume(self.site.catalog, target, volume, Some(nsid));
        self.step(&format!("attach volume {} to target {target}", volume.name), outcome)
    }

    /// Applies the definition of one target. Returns false after a conflict.
    fn export(&mut self, name: &Name, wanted: &TargetCopy, copy: &ExportCopy) -> bool {
        let mut volumes = Vec::new();
        for (nsid, key) in &wanted.volumes {
            match self.volume(self.site.mirror.volume_id(*key)) {
                Some(volume) => volumes.push((*nsid, volume)),
                None => {
                    _ = self.notes.insert(format!("volume {nsid} of target {name} had not been mirrored"))
                }
            }
        }
        if volumes.is_empty()
            || (!self.exports.targets.contains_key(name) && !self.create_target(name, wanted))
        {
            return volumes.is_empty();
        }
        let target = &self.exports.targets[name];
        if target.namespaces.is_empty() && self.is_unedited(target.provenance.as_ref()) {
            self.reset_target(name, wanted, copy);
        }

        let target = &self.exports.targets[name];
        let is_attached = volumes.iter().all(|(_, volume)| target.nsid_of(volume.id).is_some());
        let excess = self.excess(target, wanted, copy);
        let obstacle = self.obstacle(target);
        if let Some(cause) = obstacle.as_ref().or(excess.as_ref()).filter(|_| !is_attached) {
            self.conflicts.insert(format!("cannot export the group through target {name}: {cause}"));
            return false;
        }
        self.notes.extend(excess.map(|cause| format!("target {name} is unchanged, although {cause}")));
        let mut is_complete = true;
        for host in wanted.hosts.iter().map(|host| &copy.hosts[host]) {
            is_complete &= self.admit(name, host, obstacle.is_none());
        }
        for (nsid, volume) in volumes {
            is_complete &= self.attach(name, nsid, volume);
        }
        is_complete
    }

    fn create_target(&mut self, name: &Name, wanted: &TargetCopy) -> bool {
        let (nqn, iqn) = self.site.prefix.names_of_copy(name, self.site.cluster);
        let new = NewTarget {
            id: self.new_id("target", name),
            name: name.clone(),
            nqn: Some(nqn),
            iqn: Some(iqn),
            listen: BTreeSet::new(),
            any_host: false,
            read_only: wanted.read_only,
        };
        let admitted = self
            .check_new(name, "targets", |project| self.exports.project_counts(project).0)
            .and_then(|()| self.exports.admit(&Action::CreateTarget(new.clone())));
        let outcome =
            admitted.and_then(|()| self.exports.create_target(&new, &self.site.prefix, self.site.time_ms));
        if !self.step(&format!("create target {name}"), outcome) {
            return false;
        }
        self.exports.target_mut(name).provenance = Some(Provenance::new(self.site.source));
        if wanted.has_listen {
            self.notes.insert(format!("target {name} listens on all addresses, unlike the original"));
        }
        true
    }

    /// Gives a copy without volumes the access rules of `wanted`. Its missing hosts are then awaited.
    fn reset_target(&mut self, name: &Name, wanted: &TargetCopy, copy: &ExportCopy) {
        let outdated: Vec<_> =
            self.exports.targets[name].access.hosts.difference(&wanted.hosts).cloned().collect();
        for host in outdated {
            self.events.extend(self.exports.deny_host(name, &host).into_iter().flatten());
            if !copy.hosts.contains_key(&host)
                && self.is_unedited(self.exports.hosts[&host].provenance.as_ref())
            {
                // This fails while another target allows it.
                self.events.extend(self.exports.delete_host(&host).into_iter().flatten());
            }
        }
        self.exports.target_mut(name).tls = wanted.tls;
        self.events.extend(self.exports.access_changed(name));
        let target = self.exports.target_mut(name);
        let awaited_hosts = wanted.hosts.difference(&target.access.hosts).cloned().collect();
        target.provenance = Some(Provenance { awaited_hosts, ..Provenance::new(self.site.source) });
        if wanted.any_host {
            self.notes.insert(format!(
                "target {name} admits only listed hosts, unlike the original; see `ashlar target allow --help`"
            ));
        }
    }

    /// Returns why the remote's definition may add nothing to `target`.
    fn obstacle(&self, target: &Target) -> Option<String> {
        if !self.is_copy(target.provenance.as_ref()) {
            return Some("this cluster has its own target of that name".to_owned());
        }
        let mut groups = target.namespaces.values().map(|id| self.site.catalog.volumes()[id].group());
        let other = groups.find(|group| !(self.site.is_of_pair)(group))?;
        Some(format!(
            "it also exports group {other}, which is not mirrored with remote {}",
            self.site.mirror.remote
        ))
    }

    /// Returns a way in which `target` admits more than the original, or would refuse the writes of its hosts.
    fn excess(&self, target: &Target, wanted: &TargetCopy, copy: &ExportCopy) -> Option<String> {
        use TlsPolicy::{Off, Optional, Required};
        if matches!((target.tls, wanted.tls), (Off | Optional, Required) | (Off, Optional)) {
            return Some("its TLS policy is weaker than that of the original".to_owned());
        }
        if wanted.read_only != target.read_only {
            let verb = if target.read_only { "refuses" } else { "accepts" };
            return Some(format!("it {verb} writes, unlike the original"));
        }
        if wanted.any_host {
            return None;
        }
        if target.access.any_host {
            return Some("it admits any host, unlike the original".to_owned());
        }
        self.exports.hosts_of(target).find_map(|own| {
            let name = &own.name;
            match wanted.hosts.iter().map(|host| &copy.hosts[host]).find(|host| is_same_machine(own, host)) {
                None => Some(format!("it admits host {name}, unlike the original")),
                Some(host) if is_weaker(own, host) => {
                    Some(format!("its host {name} needs fewer secrets than the original"))
                }
                Some(_) => None,
            }
        })
    }

    /// Allows `wanted` on `target` if that awaits it. Returns false after a conflict.
    fn admit(&mut self, target: &Name, wanted: &Host, may_change: bool) -> bool {
        let name = &wanted.name;
        let found = &self.exports.targets[target];
        let provenance = found.provenance.clone();
        if !self.exports.hosts_of(found).any(|own| is_same_machine(own, wanted)) {
            let Some(mut provenance) = provenance.filter(|it| may_change && it.awaited_hosts.contains(name))
            else {
                self.notes.insert(format!("target {target} does not list host {name}, unlike the original"));
                return true;
            };
            let outcome = self.ensure_host(wanted).and_then(|()| self.exports.allow_hosts(target, [name]));
            if !self.step(&format!("allow host {name} on target {target}"), outcome) {
                return false;
            }
            // That was not an operator's change.
            provenance.awaited_hosts.remove(name);
            self.exports.target_mut(target).provenance = Some(provenance);
        }
        if self.exports.hosts.get(name).is_some_and(Host::lacks_secrets) {
            self.notes.insert(format!(
                "host {name} is refused until you set its secrets with `ashlar host rotate {name}`; they were not copied"
            ));
        }
        true
    }

    /// Creates `wanted`, unless a failover from the same remote has.
    fn ensure_host(&mut self, wanted: &Host) -> Result<(), Reason> {
        let name = &wanted.name;
        if let Some(own) = self.exports.hosts.get(name) {
            return if !self.is_copy(own.provenance.as_ref()) {
                Err(conflict("this cluster has its own host of that name"))
            } else if !is_same_machine(own, wanted) || is_weaker(own, wanted) {
                Err(conflict("an earlier copy of that host has another NQN or IQN, or needs fewer secrets"))
            } else {
                Ok(())
            };
        }
        self.check_new(name, "hosts", |project| self.exports.project_counts(project).1)?;
        let id = self.new_id("host", name);
        let created_ms = self.site.time_ms;
        let Host { nqn, iqn, chap, limits, .. } = wanted.clone();
        let new = NewHost { id, name: name.clone(), nqn, iqn, chap, limits };
        self.events.extend(self.exports.create_host(&new, created_ms)?);
        let provenance = Some(Provenance::new(self.site.source));
        self.store_host(Host { id, created_ms, provenance, ..wanted.clone() });
        Ok(())
    }
}

/// Returns true if every name of `own` is one of `original`.
fn is_same_machine(own: &Host, original: &Host) -> bool {
    (own.nqn.is_none() || own.nqn == original.nqn) && (own.iqn.is_none() || own.iqn == original.iqn)
}

/// Returns true if `own` connects without a kind of secret that `original` needs.
fn is_weaker(own: &Host, original: &Host) -> bool {
    let over_nvme =
        (own.dhchap.is_none() && original.dhchap.is_some()) || (own.tls.is_none() && original.tls.is_some());
    (own.nqn.is_some() && over_nvme) || (own.iqn.is_some() && own.chap.is_none() && original.chap.is_some())
}

fn report(lines: BTreeSet<String>) -> Vec<String> {
    let omitted = lines.len().saturating_sub(REPORT_LINES_MAX);
    let rest = (omitted > 0).then(|| format!("and {omitted} more"));
    lines.into_iter().take(REPORT_LINES_MAX).chain(rest).collect()
}
