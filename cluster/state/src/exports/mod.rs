//! How volumes are exported: targets, hosts, authentication and paths.
//!
//! Targets refer to the volumes of the catalog. The catalog does not know which of them are attached.

pub(crate) mod activation;
mod ana;
mod attachments;
mod auth;
mod host;
mod port;
pub(crate) mod share;
pub(crate) mod target;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use self::target::DeletedTarget;
use crate::catalog::Catalog;
use crate::error::ensure;
use crate::map::{MultiMap, Set, count};
use crate::model::cluster::project::record_bytes;
use crate::model::export::chap::check_chap;
use crate::model::qos::check_limits;
use crate::{
    Action, AnaState, ApiErrorKind, Event, Host, Map, NAMESPACES_PER_TARGET_MAX, Name, NodeId, ProjectName,
    Reason, SERIAL_CHARS, Share, TARGETS_MAX, Target, VolumeId,
};

/// Maximum number of SCSI target ports of a cluster. Reservations identify ports by a 16-bit relative
/// identifier.
const TARGET_PORTS_MAX: usize = u16::MAX as usize;

/// The targets, the hosts and the iSCSI portals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exports {
    targets: Map<Name, Target>,
    hosts: Map<Name, Host>,
    discovery_generation: u64,
    deleted_targets: Map<Name, DeletedTarget>,
    /// iSCSI portal groups by tag, each with the address that is or was its only portal.
    portals: Map<u16, SocketAddr>,
    /// The node of each portal group.
    portal_nodes: Map<u16, NodeId>,
    shares: Map<VolumeId, Share>,
    index: Index,
}

/// Lookup tables that are derived from the records. Each method adds the entries of a record if it is `present`,
/// and otherwise removes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Index {
    /// Namespace ids by volume and target.
    attachments: attachments::Attachments,
    /// Targets by NQN, IQN, serial number and UUID, whose text forms cannot coincide.
    target_keys: Map<String, Name>,
    /// The targets that allow each host.
    allowing_targets: MultiMap<Name, Name>,
    /// The number of users of each relative target port identifier.
    ports: Map<u16, usize>,
    /// The number of users of each target port group offset.
    port_group_offsets: Map<u16, usize>,
    /// Hosts by NQN, IQN and UUID.
    host_keys: Map<String, Name>,
    limited_hosts: Set<Name>,
    /// The numbers of targets and of hosts of each project that a name implies.
    projects: Map<ProjectName, (u64, u64)>,
    /// The number of attached volumes and allowed hosts in the targets of each such project.
    project_links: Map<ProjectName, usize>,
    /// The number of memberships in shares that the hosts of each such project have.
    project_members: Map<ProjectName, usize>,
}

impl Index {
    fn target(&mut self, target: &Target, present: bool) {
        let name = &target.name;
        if let Some(project) = ProjectName::of(name.as_str()) {
            self.projects.update(project, |(targets, _)| count(targets, 1, present));
        }
        for key in
            [target.nqn.to_string(), target.iqn.to_string(), target.serial.clone(), target.id.to_string()]
        {
            self.target_keys.set(key, name.clone(), present);
        }
        for (nsid, volume) in &target.namespaces {
            self.attachment(*volume, name, present.then_some(*nsid));
        }
        for host in &target.access.hosts {
            self.allowed_host(host, name, present);
        }
        if let Some(ids) = &target.port_ids {
            for offset in ids.node_offsets.values().chain([&ids.port_group_offset]) {
                self.port_group_offsets.update(*offset, |total| count(total, 1, present));
            }
            for port in ids.ports.values() {
                self.ports.update(*port, |total| count(total, 1, present));
            }
        }
    }

    /// Records the namespace id of `volume` in `target`; `None` if it is no longer attached.
    fn attachment(&mut self, volume: VolumeId, target: &Name, nsid: Option<u32>) {
        self.link(target, nsid.is_some());
        self.attachments.update(volume, |targets| {
            match nsid {
                Some(nsid) => targets.insert(target.clone(), nsid),
                None => targets.remove(target),
            };
        });
    }

    fn allowed_host(&mut self, host: &Name, target: &Name, present: bool) {
        self.link(target, present);
        self.allowing_targets.set(host.clone(), target.clone(), present);
    }

    fn link(&mut self, target: &Name, present: bool) {
        if let Some(project) = ProjectName::of(target.as_str()) {
            self.project_links.update(project, |links| count(links, 1, present));
        }
    }

    fn share_member(&mut self, host: &Name, present: bool) {
        if let Some(project) = ProjectName::of(host.as_str()) {
            self.project_members.update(project, |members| count(members, 1, present));
        }
    }

    fn host(&mut self, host: &Host, present: bool) {
        let nqn = host.nqn.clone().map(String::from);
        let iqn = host.iqn.clone().map(String::from);
        for key in [nqn, iqn, Some(host.id.to_string())].into_iter().flatten() {
            self.host_keys.set(key, host.name.clone(), present);
        }
        if let Some(project) = ProjectName::of(host.name.as_str()) {
            self.projects.update(project, |(_, hosts)| count(hosts, 1, present));
        }
        if !host.limits.is_none() {
            self.limited_hosts.set(host.name.clone(), present);
        }
    }
}

impl Exports {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(
        targets: Map<Name, Target>,
        hosts: Map<Name, Host>,
        discovery_generation: u64,
        deleted_targets: Map<Name, DeletedTarget>,
        portals: Map<u16, SocketAddr>,
        portal_nodes: Map<u16, NodeId>,
        shares: Map<VolumeId, Share>,
    ) -> Self {
        let mut index = Index::default();
        targets.values().for_each(|target| index.target(target, true));
        hosts.values().for_each(|host| index.host(host, true));
        shares
            .values()
            .flat_map(|share| share.members.keys())
            .for_each(|host| index.share_member(host, true));
        Self { targets, hosts, discovery_generation, deleted_targets, portals, portal_nodes, shares, index }
    }

    /// Returns all targets by name.
    pub fn targets(&self) -> &Map<Name, Target> {
        &self.targets
    }

    /// Returns all hosts by name.
    pub fn hosts(&self) -> &Map<Name, Host> {
        &self.hosts
    }

    /// Returns the numbers of targets and of hosts of `project`, which need not exist.
    pub(crate) fn project_counts(&self, project: &ProjectName) -> (u64, u64) {
        self.index.projects.get(project).copied().unwrap_or_default()
    }

    /// Returns what the targets and hosts of `project` add to its [`state_bytes`](crate::ProjectUsage::state_bytes).
    pub(crate) fn project_state_bytes(&self, project: &ProjectName) -> usize {
        let (targets, hosts) = self.project_counts(project);
        let links = self.index.project_links.get(project).copied().unwrap_or(0);
        targets as usize * record_bytes::TARGET
            + hosts as usize * record_bytes::HOST
            + links * record_bytes::LINK
            + self.index.project_members.get(project).copied().unwrap_or(0) * record_bytes::SHARE_MEMBER
    }

    /// Returns the number of targets that can still be created.
    pub(crate) fn free_targets(&self) -> usize {
        TARGETS_MAX.min(TARGET_PORTS_MAX / self.portals.len().max(1)).saturating_sub(self.targets.len())
    }

    /// Returns the discovery log's generation counter, which advances whenever the log may change for a host.
    pub fn discovery_generation(&self) -> u64 {
        self.discovery_generation
    }

    /// Increments the discovery generation counter and returns the event for it.
    fn discovery_changed(&mut self) -> Event {
        self.discovery_generation += 1;
        Event::DiscoveryChanged { generation: self.discovery_generation }
    }

    /// Returns the targets and namespace ids through which `volume` is exported.
    pub fn attachments(&self, volume: VolumeId) -> Vec<(&Name, u32)> {
        let targets = self.index.attachments.get(&volume).into_iter().flatten();
        targets.map(|(target, nsid)| (target, *nsid)).collect()
    }

    /// Returns the volumes that are attached either here or in `other`, but not in both.
    pub fn differently_attached(&self, other: &Self) -> Vec<VolumeId> {
        self.index.attachments.differing_volumes(&other.index.attachments)
    }

    /// Refuses an action whose result the data path could not serve.
    pub fn admit(&self, action: &Action) -> Result<(), Reason> {
        match action {
            Action::CreateTarget(_) => check_ports(self.targets.len() + 1, self.portals.len()),
            _ => Ok(()),
        }
    }

    /// Checks that each host has unique names, and valid credentials and limits.
    pub(crate) fn check_hosts(&self) -> Result<(), String> {
        let mut ids = BTreeSet::new();
        let mut names = BTreeSet::new();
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

    /// Checks the targets and the portals.
    pub(crate) fn check_targets(&self, catalog: &Catalog) -> Result<(), String> {
        ensure(self.portals.keys().eq(self.portal_nodes.keys()), || "a portal has no node".into())?;
        for (name, target) in &self.targets {
            ensure(*name == target.name, || {
                format!("target {} is stored under the key {name}", target.name)
            })?;
            self.check_target(catalog, target).map_err(|rule| format!("target {name}: {rule}"))?;
        }
        for (name, deleted) in &self.deleted_targets {
            let last = deleted.last_nsid;
            ensure((1..=NAMESPACES_PER_TARGET_MAX).contains(&last), || {
                format!("deleted target {name}: invalid last NSID {last}")
            })?;
        }
        self.check_unique_targets()
    }

    fn check_target(&self, catalog: &Catalog, target: &Target) -> Result<(), String> {
        let serial_ok =
            target.serial.len() == SERIAL_CHARS && target.serial.bytes().all(|b| b.is_ascii_alphanumeric());
        ensure(serial_ok, || format!("invalid serial number {:?}", target.serial))?;
        self.check_port_ids(target)?;
        let mut attached = BTreeSet::new();
        for (nsid, volume) in &target.namespaces {
            ensure((1..=NAMESPACES_PER_TARGET_MAX).contains(nsid), || format!("invalid NSID {nsid}"))?;
            ensure(catalog.volumes().contains_key(volume), || {
                format!("NSID {nsid} refers to an unknown volume")
            })?;
            ensure(attached.insert(volume), || format!("the volume at NSID {nsid} is attached twice"))?;
        }
        let last_ok = target.last_nsid.is_none_or(|last| (1..=NAMESPACES_PER_TARGET_MAX).contains(&last));
        ensure(last_ok, || format!("invalid last NSID {:?}", target.last_nsid))?;
        Self::check_ana_group_ids(catalog, target)?;
        for host in &target.access.hosts {
            ensure(self.hosts.contains_key(host), || format!("allows the unknown host {host}"))?;
        }
        for (group, state) in &target.ana {
            ensure(*state != AnaState::Optimized, || format!("group {group} is listed as optimized"))?;
            ensure(Self::has_group(catalog, target, group), || {
                format!("has an ANA state for group {group}, which is not attached")
            })?;
        }
        Ok(())
    }

    fn check_unique_targets(&self) -> Result<(), String> {
        let mut ids = BTreeSet::new();
        let mut serials = BTreeSet::new();
        let mut names = BTreeSet::new();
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

/// Returns how an error about the object `name` refers to the `other` one of the same `kind`. It stays anonymous
/// unless the project of `name`, if that implies one, contains it.
fn mention(kind: &str, name: &Name, other: &Name) -> String {
    match ProjectName::of(name.as_str()).is_none_or(|project| project.contains(other.as_str())) {
        true => format!("{kind} {other}"),
        false => format!("another {kind}"),
    }
}

fn check_ports(targets: usize, portals: usize) -> Result<(), Reason> {
    if targets * portals <= TARGET_PORTS_MAX {
        return Ok(());
    }
    let cause =
        format!("{targets} targets on {portals} iSCSI portals need more than {TARGET_PORTS_MAX} SCSI ports");
    Err(Reason::new(ApiErrorKind::Limit, cause)
        .hint("attach the volumes to an existing target, or delete one"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::*;

    #[test]
    fn create_target_fails_when_port_ids_are_exhausted() {
        let mut state = State::default();
        // Three targets fill the range exactly.
        let portals = (1..=u16::MAX / 3).map(|tag| (tag, ([127, 0, 0, 1], tag).into())).collect();
        run(&mut state, ["a", "b"].map(|target| Action::CreateTarget(new_target(target))));
        let create = Action::CreateTarget(new_target("d"));
        assert_eq!(
            Exports { portals: Clone::clone(&portals), ..state.exports.clone() }.admit(&create),
            Ok(())
        );
        run(&mut state, [Action::CreateTarget(new_target("c"))]);
        assert_eq!(
            Exports { portals, ..state.exports }.admit(&create).unwrap_err().kind,
            ApiErrorKind::Limit
        );
    }
}
