//! State shared by the sessions of all reactors: nexuses and per logical unit state.
//!
//! A logical unit corresponds to a volume, regardless of the target that exports it. Only infrequent commands
//! take locks; the fields that reads and writes check are atomic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ashlar_env::spawn::{Pacer, count_visit};
use ashlar_env::units::VolumeId;
use ashlar_target_common::target_map::Change;

use super::alua::PortGroup;
use super::copy::Copies;
use super::lock;
use super::nexus::{Nexus, NexusName, NexusState};
use super::reservation::NoticeForwarder;
use super::sense::Asc;
use super::space::Space;
use super::token::rod::Tokens;
use crate::view::{AluaState, Target, Targets, Unit};

/// The number of lookups and unit attentions in one step of an announcement.
const SLICE_ITEMS: usize = 256;

/// The state of one logical unit.
#[derive(Debug, Default)]
pub struct UnitState {
    /// Control mode page, D_SENSE: sense data in descriptor format.
    pub descriptor_sense: AtomicBool,
    /// Control mode page, SWP: software write protect.
    pub write_protect: AtomicBool,
}

impl UnitState {
    /// Returns true if sense data uses descriptor format.
    #[must_use]
    pub fn descriptor_sense(&self) -> bool {
        self.descriptor_sense.load(Ordering::Relaxed)
    }

    /// Restores the default mode parameters.
    fn reset(&self) {
        self.descriptor_sense.store(false, Ordering::Relaxed);
        self.write_protect.store(false, Ordering::Relaxed);
    }
}

/// The most recently announced configuration.
#[derive(Debug, Default)]
struct Announced {
    targets: Targets,
    /// For each volume, the targets that export it and its port group in each.
    reached_by: BTreeMap<VolumeId, Vec<(String, u16)>>,
}

impl Announced {
    /// Replaces the configuration, and returns the previous one.
    fn replace(&mut self, targets: &Targets) -> Targets {
        for Change { name, before, after } in targets.targets.changes_since(&self.targets.targets) {
            for unit in paths_only_in(before, after) {
                let paths = self.reached_by.entry(unit.volume.id).or_default();
                paths.retain(|(other, _)| other != name);
                if paths.is_empty() {
                    self.reached_by.remove(&unit.volume.id);
                }
            }
            for unit in paths_only_in(after, before) {
                let paths = self.reached_by.entry(unit.volume.id).or_default();
                paths.push((name.to_owned(), unit.port_group));
                paths.sort();
            }
        }
        std::mem::replace(&mut self.targets, targets.clone())
    }
}

/// Returns the units of `target`, except those that `other` has with the same LUN, volume and port group.
fn paths_only_in<'a>(
    target: Option<&'a Target>,
    other: Option<&'a Target>,
) -> impl Iterator<Item = &'a Unit> {
    let path = |unit: &Unit| (unit.volume.id, unit.port_group);
    let units = target.into_iter().flat_map(|target| &target.units);
    units
        .filter(move |(lun, unit)| other.and_then(|it| it.units.get(lun)).map(path) != Some(path(unit)))
        .map(|(_, unit)| unit)
}

/// The SCSI state of one node, shared by all targets and reactors.
#[derive(Debug, Default)]
pub struct Shared {
    /// By target and session.
    nexuses: Mutex<BTreeMap<(String, u64), Arc<NexusState>>>,
    units: Mutex<BTreeMap<VolumeId, Arc<UnitState>>>,
    announced: Mutex<Announced>,
    /// The last reported usage of the space that thin units share.
    space: Mutex<Option<Space>>,
    /// Forwards reservation notices to other protocols.
    pub(super) forwarder: NoticeForwarder,
    /// Copies in flight and retained copy results.
    pub copies: Copies,
    /// ROD tokens.
    pub tokens: Tokens,
}

impl Shared {
    /// Creates a nexus and raises POWER ON, RESET on every unit of `target`. `session` must be unique for the
    /// lifetime of the node. Returns `None` if the initiator name is too long or contains an invalid
    /// character.
    #[must_use]
    pub fn begin(self: &Arc<Self>, name: NexusName, session: u64, target: &Target) -> Option<Nexus> {
        let port = target.port_at(name.portal_tag);
        let state = Arc::new(NexusState::new(name, port, session)?);
        for unit in target.units.values() {
            state.raise(unit.volume.id, Asc::POWER_ON);
        }
        lock(&self.nexuses).insert((state.name.target.clone(), session), Arc::clone(&state));
        Some(Nexus::new(state, Arc::clone(self)))
    }

    pub(super) fn end(&self, nexus: &NexusState) {
        lock(&self.nexuses).remove(&(nexus.name.target.clone(), nexus.issuer.session));
        self.copies.end_session(nexus.issuer.session);
    }

    /// Returns the state of a logical unit, creating it on first use.
    #[must_use]
    pub fn unit(&self, volume: VolumeId) -> Arc<UnitState> {
        Arc::clone(lock(&self.units).entry(volume).or_default())
    }

    /// Returns the current nexuses, ordered by target and session.
    #[must_use]
    pub fn nexuses(&self) -> Vec<Arc<NexusState>> {
        lock(&self.nexuses).values().inspect(|_| count_visit()).cloned().collect()
    }

    fn nexuses_of(&self, target: &str) -> Vec<Arc<NexusState>> {
        let [first, last] = [0, u64::MAX].map(|session| (target.to_owned(), session));
        lock(&self.nexuses)
            .range(first..=last)
            .inspect(|_| count_visit())
            .map(|(_, it)| Arc::clone(it))
            .collect()
    }

    /// Returns the nexuses whose targets export `volume` in the announced configuration.
    #[must_use]
    pub fn nexuses_with(&self, volume: VolumeId) -> Vec<Arc<NexusState>> {
        self.targets_with(volume).iter().flat_map(|target| self.nexuses_of(target)).collect()
    }

    /// Raises a unit attention on `volume` for each nexus that matches `concerns` and whose target exports
    /// the volume in the announced configuration.
    pub fn raise(&self, volume: VolumeId, what: Asc, concerns: impl Fn(&NexusState) -> bool) {
        for nexus in self.nexuses_with(volume) {
            if concerns(&nexus) {
                nexus.raise(volume, what);
            }
        }
    }

    /// Records the usage of the space that thin units share. When it becomes low, raises THIN PROVISIONING
    /// SOFT THRESHOLD REACHED on those units. Any reactor may call this at any rate.
    pub fn set_space(&self, space: Space) {
        let before = lock(&self.space).replace(space);
        if !space.is_low || before.is_some_and(|before| before.is_low) {
            return;
        }
        let announced = lock(&self.announced).targets.targets.clone();
        for nexus in self.nexuses() {
            let units =
                announced.get(&nexus.name.target).into_iter().flat_map(|target| target.units.values());
            for unit in units.filter(|unit| unit.shares_space && unit.volume.thin) {
                nexus.raise(unit.volume.id, Asc::SOFT_THRESHOLD);
            }
        }
    }

    /// Returns the usage of the space that thin units share, or `None` before the first report.
    pub(super) fn space(&self) -> Option<Space> {
        *lock(&self.space)
    }

    fn targets_with(&self, volume: VolumeId) -> BTreeSet<String> {
        let announced = lock(&self.announced);
        announced.reached_by.get(&volume).into_iter().flatten().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the port groups of other targets through which the nexus's initiator may reach `volume`.
    pub(super) fn other_port_groups(&self, volume: VolumeId, nexus: &NexusName) -> Vec<PortGroup> {
        let announced = lock(&self.announced);
        let Targets { targets, portals } = &announced.targets;
        let others = announced.reached_by.get(&volume).into_iter().flatten();
        let others = others.filter(|(name, _)| *name != nexus.target).filter_map(|(name, number)| {
            let target = &targets[name.as_str()];
            // An initiator must not see, let alone change, the groups of a target that it cannot access.
            target.access.allowed_host(&nexus.initiator)?;
            let local = PortGroup::new(name, target, portals, *number);
            Some(std::iter::once(local).chain(PortGroup::remote(name, target, *number)))
        });
        others.flatten().filter(PortGroup::is_reached).collect()
    }

    /// Returns the volumes in a port group.
    pub(super) fn members(&self, target: &str, port_group: u16) -> Vec<VolumeId> {
        let announced = lock(&self.announced);
        let units =
            announced.targets.targets.get(target).into_iter().flat_map(|target| target.units.values());
        units.filter(|unit| unit.port_group == port_group).map(|unit| unit.volume.id).collect()
    }

    /// Performs LOGICAL UNIT RESET: restores the default mode parameters and raises a unit attention for all
    /// nexuses, including the requesting one (SAM-5, section 6.3.3). The sessions are responsible for
    /// aborting commands and copies and for releasing an SPC-2 reservation.
    pub fn reset_unit(&self, volume: VolumeId) {
        self.unit(volume).reset();
        self.raise(volume, Asc::DEVICE_RESET, |_| true);
    }

    /// Performs a warm or cold target reset: resets every unit and raises POWER ON, RESET for all its
    /// nexuses.
    pub fn reset_target(&self, target: &Target) {
        for unit in target.units.values() {
            self.unit(unit.volume.id).reset();
            self.raise(unit.volume.id, Asc::POWER_ON, |_| true);
        }
    }

    /// Raises POWER ON, RESET for `volume` in all sessions of `target`.
    pub fn announce_power_on(&self, target: &str, volume: VolumeId) {
        self.nexuses_of(target).iter().for_each(|nexus| nexus.raise(volume, Asc::POWER_ON));
    }

    /// Records the current configuration and raises unit attentions for the changes since the previous one.
    /// Reactors may call this in any order; announcing a configuration twice has no further effect.
    /// Other tasks run between slices of the units.
    pub async fn announce(&self, targets: &Targets) {
        let previous = lock(&self.announced).replace(targets);
        let mut changed_paths = BTreeSet::new();
        let mut pacer = Pacer::new(SLICE_ITEMS);
        for Change { name, before, after } in targets.targets.changes_since(&previous.targets) {
            let Some((before, after)) = before.zip(after) else { continue };
            let nexuses = self.nexuses_of(name);
            let is_remapped = !luns(before).eq(luns(after));
            for (&lun, unit) in &after.units {
                for what in changes(before, after, lun, is_remapped) {
                    match what {
                        Asc::ALUA_CHANGED => _ = changed_paths.insert(unit.volume.id),
                        _ => nexuses.iter().for_each(|nexus| nexus.raise(unit.volume.id, what)),
                    }
                }
                pacer.advance(1 + nexuses.len() + after.remote_nodes.len()).await;
            }
        }
        // Nexuses of other targets that export the volume also see this path in REPORT TARGET PORT GROUPS.
        for volume in changed_paths {
            let nexuses = self.nexuses_with(volume);
            nexuses.iter().for_each(|nexus| nexus.raise(volume, Asc::ALUA_CHANGED));
            pacer.advance(1 + nexuses.len()).await;
        }
    }
}

fn luns(target: &Target) -> impl Iterator<Item = (u16, VolumeId)> {
    target.units.iter().map(|(lun, unit)| (*lun, unit.volume.id))
}

/// Returns the state of the unit's port group on this node, and on each other node that exports it.
fn path_states<'a>(target: &'a Target, unit: &'a Unit) -> impl Iterator<Item = AluaState> + 'a {
    let remote =
        target.remote_nodes.iter().filter_map(|node| Some(node.port_groups.get(&unit.port_group)?.1));
    target.port_groups.get(&unit.port_group).copied().into_iter().chain(remote)
}

/// Returns the unit attentions that a change in a target's configuration requires for the unit at `lun` of `after`.
fn changes(before: &Target, after: &Target, lun: u16, is_remapped: bool) -> Vec<Asc> {
    let unit = &after.units[&lun];
    let Some(old) = before.units.get(&lun).filter(|old| old.volume.id == unit.volume.id) else {
        return vec![Asc::POWER_ON];
    };
    let capacity = |unit: &Unit| (unit.volume.blocks, unit.volume.block_size);
    // The other volume properties that the VPD pages report, and the port group.
    let vpd_fields = |unit: &Unit| {
        let info = unit.volume;
        let writes = (info.thin, info.unmap_granularity_blocks, info.atomic_write_blocks);
        (unit.port_group, info.preferred_write_blocks, info.volatile_cache, writes)
    };
    let causes = [
        (is_remapped, Asc::LUNS_CHANGED),
        (capacity(old) != capacity(unit), Asc::CAPACITY_CHANGED),
        (vpd_fields(old) != vpd_fields(unit), Asc::INQUIRY_CHANGED),
        // The WP bit in the mode parameter header.
        (old.volume.read_only != unit.volume.read_only, Asc::MODE_CHANGED),
        (!path_states(before, old).eq(path_states(after, unit)), Asc::ALUA_CHANGED),
    ];
    causes.into_iter().filter_map(|(has_changed, what)| has_changed.then_some(what)).collect()
}
