//! The logical units that a reactor serves for each target, and the I/O counters of their volumes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::counts::VolumeCounter;
use ashlar_env::spawn::Pacer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Volume;
use ashlar_target_common::stats::VolumeStats;
use ashlar_target_common::target_map::SLICE_VOLUMES;

use crate::scsi::copy::env::CopyEnv;
use crate::scsi::units::{ChangeGroup, MappedUnit};
use crate::scsi::{Shared, Units, lun};
use crate::view::{CurrentTargets, Portal, Target, Targets};

/// The targets of a reactor.
pub struct Exports<V> {
    shared: Arc<Shared>,
    copy_env: CopyEnv,
    change_group: RefCell<Option<ChangeGroup>>,
    targets: CurrentTargets,
    by_name: RefCell<BTreeMap<String, Rc<Export<V>>>>,
    /// The targets that lack a unit, which each update tries to open again.
    incomplete: RefCell<BTreeSet<String>>,
    stats: VolumeStats,
}

/// The I/O counters of one volume.
pub type Counter = Rc<VolumeCounter>;

/// One target. Sessions hold a reference; configuration changes update it in place.
pub struct Export<V> {
    /// Its logical units.
    pub units: RefCell<Units<V>>,
    counts: RefCell<BTreeMap<u16, Counter>>,
}

impl<V> Export<V> {
    /// Returns the I/O counters of the volume at an 8-byte LUN.
    pub fn counter(&self, lun: u64) -> Option<Counter> {
        self.counts.borrow().get(&lun::decode(lun)?).cloned()
    }
}

impl<V: Volume> Exports<V> {
    /// Creates an empty set of targets.
    #[must_use]
    pub fn new(shared: Arc<Shared>, copy_env: CopyEnv) -> Self {
        Self {
            shared,
            copy_env,
            change_group: RefCell::default(),
            targets: CurrentTargets::default(),
            by_name: RefCell::default(),
            incomplete: RefCell::default(),
            stats: VolumeStats::default(),
        }
    }

    /// Sets the SET TARGET PORT GROUPS callback for targets created from now on.
    pub fn on_change_group(&self, callback: ChangeGroup) {
        self.change_group.replace(Some(callback));
    }

    /// Returns the SCSI state that all reactors share.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn targets(&self) -> CurrentTargets {
        self.targets.clone()
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume; units for which it returns
    /// `None` are omitted. A target that the previous configuration shares keeps its handles.
    ///
    /// The units of a target are opened in slices, and then take effect together.
    pub async fn update(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        let portals: Arc<[Portal]> = targets.portals.clone().into();
        let before = self.targets.get();
        let mut outdated = self.incomplete.take();
        outdated.extend(targets.targets.changes_since(&before.targets).map(|it| it.name.to_owned()));
        if targets.portals != before.portals {
            outdated.extend(targets.targets.keys().cloned());
        }
        let mut pacer = Pacer::new(SLICE_VOLUMES);
        for name in outdated {
            pacer.step().await;
            let Some(target) = targets.targets.get_shared(&name) else {
                // A removed target keeps its units until its sessions have ended, so that their reservations can be
                // released.
                self.by_name.borrow_mut().remove(&name);
                continue;
            };
            let mut units = BTreeMap::new();
            let mut counts = BTreeMap::new();
            for (&lun, unit) in &target.units {
                pacer.step().await;
                counts.insert(lun, self.stats.counter(unit.volume.id));
                units.extend(
                    open(unit.volume.id)
                        .map(|volume| (lun, MappedUnit::new(&self.shared, lun, unit, volume))),
                );
            }
            if units.len() < target.units.len() {
                self.incomplete.borrow_mut().insert(name.clone());
            }
            // A host must not write to another volume at a familiar LUN before the announcement, which comes some steps later.
            for (lun, old) in before.targets.get(&name).into_iter().flat_map(|old| &old.units) {
                if let Some(new) = target.units.get(lun).filter(|new| new.volume.id != old.volume.id) {
                    self.shared.announce_power_on(&name, new.volume.id);
                }
            }
            let mut by_name = self.by_name.borrow_mut();
            let export = by_name.entry(name).or_insert_with(|| self.new_export(&target, &portals));
            export.units.borrow_mut().replace(target, Arc::clone(&portals), units);
            export.counts.replace(counts);
        }
        self.targets.set(Arc::clone(targets));
    }

    /// Returns an export of `target` that has no units yet.
    fn new_export(&self, target: &Arc<Target>, portals: &Arc<[Portal]>) -> Rc<Export<V>> {
        let mut units =
            Units::new(Arc::clone(&self.shared), Arc::clone(target), Arc::clone(portals), |_| None);
        units.set_env(self.copy_env.clone());
        if let Some(callback) = &*self.change_group.borrow() {
            units.on_change_group(Rc::clone(callback));
        }
        Rc::new(Export { units: RefCell::new(units), counts: RefCell::default() })
    }

    /// Returns the target with the lower-case name `name`.
    #[must_use]
    pub fn target(&self, name: &str) -> Option<Rc<Export<V>>> {
        self.by_name.borrow().get(name).cloned()
    }

    /// Returns the per-volume I/O counts of this reactor's sessions.
    #[must_use]
    pub fn stats(&self) -> &VolumeStats {
        &self.stats
    }

    /// Drops the counters of a deleted volume.
    pub fn forget(&self, volume: VolumeId) {
        self.stats.remove(volume);
    }
}
