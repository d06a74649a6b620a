//! Configuration updates: computes the differences, notifies hosts and terminates controllers that lost
//! access.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_env::clock::Instant;

use crate::view::{DISCOVERY_NQN, Subsystem, Targets};

use super::controller::{Controller, ControllerKey};
use super::events::Event;
use super::shared::IoTotals;
use super::{ControllerManager, ana, discovery};

/// Runtime state of a subsystem.
#[derive(Debug, Default)]
pub(super) struct SubsystemState {
    /// Number of ANA changes so far (CHGCNT of the ANA log page).
    pub ana_changes: u64,
    /// For each non-empty ANA group, the change count at its last change.
    pub group_changes: BTreeMap<u32, u64>,
    /// Accumulated I/O counters of terminated controllers.
    pub retired: IoTotals,
    /// Accumulated media errors of terminated controllers.
    pub retired_media_errors: u64,
}

/// The changes that a configuration update made to one subsystem.
#[derive(Debug, Default, PartialEq, Eq)]
struct SubsystemDiff {
    namespaces: BTreeSet<u32>,
    removed: BTreeSet<u32>,
    ana_groups: BTreeSet<u32>,
}

fn difference(before: &Subsystem, after: &Subsystem) -> SubsystemDiff {
    if (&before.namespaces, &before.ana_groups) == (&after.namespaces, &after.ana_groups) {
        return SubsystemDiff::default();
    }
    let (old, new): (BTreeMap<_, _>, BTreeMap<_, _>) =
        (ana::active_namespaces(before).collect(), ana::active_namespaces(after).collect());
    let old_groups = ana::groups(before);
    let new_groups = ana::groups(after);
    SubsystemDiff {
        namespaces: changed_keys(&old, &new),
        removed: old.keys().filter(|nsid| !new.contains_key(nsid)).copied().collect(),
        ana_groups: changed_keys(&old_groups, &new_groups),
    }
}

/// Returns the keys that have different values or are present in only one map.
fn changed_keys<V: PartialEq>(old: &BTreeMap<u32, V>, new: &BTreeMap<u32, V>) -> BTreeSet<u32> {
    old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)).copied().collect()
}

impl SubsystemState {
    fn record_ana_changes(&mut self, difference: &SubsystemDiff, after: &Subsystem) {
        if difference.ana_groups.is_empty() {
            return;
        }
        self.ana_changes += 1;
        let groups = ana::groups(after);
        for &id in &difference.ana_groups {
            if groups.contains_key(&id) {
                self.group_changes.insert(id, self.ana_changes);
            } else {
                self.group_changes.remove(&id);
            }
        }
    }
}

impl ControllerManager {
    /// Replaces the configuration. Terminates a controller if its subsystem was removed or no longer listens
    /// on the address it connected to, if its host is no longer allowed, or if it no longer meets the rules
    /// for authentication and TLS. Notifies the other hosts of the changes.
    ///
    /// Visits only the controllers of the subsystems and the hosts that the previous configuration does not share, and the
    /// discovery controllers if their log pages may have changed.
    pub fn set_targets(&mut self, targets: Arc<Targets>, _now: Instant) {
        let before = std::mem::replace(&mut self.targets, Arc::clone(&targets));
        let subsystems = targets.subsystems.changes_since(&before.subsystems);
        let mut affected: BTreeSet<_> = subsystems.flat_map(|it| self.controllers_of(it.name)).collect();
        for host in targets.hosts.changes_since(&before.hosts) {
            let [first, last] = [0, u64::MAX].map(|key| (host.name.to_owned(), ControllerKey(key)));
            affected.extend(self.by_host.range(first..=last).map(|(_, key)| *key));
        }
        for key in affected {
            let controller = self.controller(key);
            if self.is_revoked(controller) || self.is_unauthenticated(controller) {
                self.terminate_controller(key);
            } else if self.subsystem_of(key).is_some_and(|subsystem| !subsystem.volatile_cache) {
                // The host may set up its block device through another controller, which reports no volatile cache.
                controller.shared.volatile_cache_reported.store(false, Ordering::Relaxed);
            }
        }
        let mut differences = BTreeMap::new();
        for change in targets.subsystems.changes_since(&before.subsystems) {
            let Some(after) = change.after else {
                self.subsystems.remove(change.name);
                continue;
            };
            let state = self.subsystems.entry(change.name.to_owned()).or_default();
            let Some(before) = change.before else { continue };
            let difference = difference(before, after);
            if difference != SubsystemDiff::default() {
                state.record_ana_changes(&difference, after);
                differences.insert(change.name, difference);
            }
        }
        self.notify_subsystem_changes(&differences);
        self.notify_discovery_change(&before, &targets);
    }

    fn controllers_of(&self, subsystem: &str) -> impl Iterator<Item = ControllerKey> {
        self.cntlids.of(subsystem).map(|(_, key)| key)
    }

    fn is_revoked(&self, controller: &Controller) -> bool {
        let has_access = controller.discovery
            || self.targets.subsystems.get(&controller.subsystem).is_some_and(|subsystem| {
                subsystem.access.allows(&controller.host_nqn) && subsystem.is_exported_at(controller.local)
            });
        let tls = controller.tls.as_deref();
        !has_access || self.targets.check_tls(&controller.host_nqn, &controller.subsystem, tls).is_err()
    }

    fn notify_subsystem_changes(&mut self, differences: &BTreeMap<&str, SubsystemDiff>) {
        let affected: Vec<_> = (differences.iter())
            .flat_map(|(nqn, difference)| self.controllers_of(nqn).map(move |key| (key, difference)))
            .collect();
        for (key, difference) in affected {
            let controller = self.controller_mut(key);
            for &nsid in &difference.namespaces {
                controller.events.changed.add(nsid);
            }
            for &nsid in &difference.removed {
                controller.notifications.forget(nsid);
            }
            if !difference.namespaces.is_empty() {
                controller.events.raise(Event::Namespaces);
            }
            if !difference.ana_groups.is_empty() {
                controller.events.raise(Event::Ana);
            }
            self.deliver_events(key);
        }
    }

    fn notify_discovery_change(&mut self, before: &Targets, after: &Targets) {
        let Some(changes) = discovery::Changes::between(before, after) else { return };
        self.discovery_generation += 1;
        let affected: Vec<_> =
            self.controllers_of(DISCOVERY_NQN).filter(|key| changes.concern(self.controller(*key))).collect();
        for key in affected {
            self.controller_mut(key).events.raise(Event::Discovery);
            self.deliver_events(key);
        }
    }
}
