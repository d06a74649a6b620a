//! A reactor's exports: the volumes of each subsystem, by NSID.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::counts::VolumeCounter;
use ashlar_env::spawn::Pacer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Volume, VolumeInfo};
use ashlar_target_common::stats::VolumeStats;
use ashlar_target_common::target_map::SLICE_VOLUMES;

use crate::view::{AnaState, Targets};
use crate::wire::Status;

/// The subsystems of a reactor.
pub struct Exports<V> {
    subsystems: RefCell<BTreeMap<String, Rc<Namespaces<V>>>>,
    targets: RefCell<Arc<Targets>>,
    /// The subsystems that lack a namespace, which each update tries to open again.
    incomplete: RefCell<BTreeSet<String>>,
    stats: VolumeStats,
}

/// The namespaces of one subsystem. Connections hold a reference; configuration changes update it in place.
pub struct Namespaces<V> {
    by_id: RefCell<BTreeMap<u32, Export<V>>>,
}

/// A volume as a namespace of a subsystem.
pub struct Export<V> {
    /// The volume.
    pub volume: V,
    /// The volume's I/O counters on this reactor.
    pub counter: Rc<VolumeCounter>,
    ana: AnaState,
    read_only: bool,
}

impl<V: Volume> Export<V> {
    /// Returns the volume's current geometry. It is also read-only if only this subsystem exports it so.
    pub fn info(&self) -> VolumeInfo {
        let info = self.volume.info();
        VolumeInfo { read_only: info.read_only || self.read_only, ..info }
    }
}

impl<V: Volume> Exports<V> {
    /// Creates an empty export table.
    #[must_use]
    pub fn new() -> Self {
        let (subsystems, targets, incomplete, stats) = Default::default();
        Self { subsystems, targets, incomplete, stats }
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume; a namespace is omitted if
    /// it returns `None`. A subsystem that the previous configuration shares keeps its handles.
    ///
    /// The namespaces of a subsystem are opened in slices, and then take effect together.
    pub async fn update(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        let before = self.targets.replace(Arc::clone(targets));
        let mut outdated = self.incomplete.take();
        outdated.extend(targets.subsystems.changes_since(&before.subsystems).map(|it| it.name.to_owned()));
        let mut pacer = Pacer::new(SLICE_VOLUMES);
        for nqn in outdated {
            let Some(subsystem) = targets.subsystems.get(&nqn) else {
                let removed = self.subsystems.borrow_mut().remove(&nqn);
                pacer.advance(removed.map_or(0, |it| it.by_id.take().len()) + 1).await;
                continue;
            };
            let mut by_id = BTreeMap::new();
            for (&nsid, namespace) in &subsystem.namespaces {
                pacer.step().await;
                let Some(volume) = open(namespace.volume.id) else { continue };
                let ana = subsystem.ana_groups.get(&namespace.ana_group).copied();
                let counter = self.stats.counter(namespace.volume.id);
                let ana = ana.unwrap_or(AnaState::Optimized);
                let read_only = namespace.volume.read_only;
                by_id.insert(nsid, Export { volume, counter, ana, read_only });
            }
            if by_id.len() < subsystem.namespaces.len() {
                self.incomplete.borrow_mut().insert(nqn.clone());
            }
            let empty = || Rc::new(Namespaces { by_id: RefCell::default() });
            self.subsystems.borrow_mut().entry(nqn).or_insert_with(empty).by_id.replace(by_id);
            pacer.step().await;
        }
    }

    /// Returns the per-volume I/O counters of this reactor.
    #[must_use]
    pub fn stats(&self) -> &VolumeStats {
        &self.stats
    }

    /// Drops the counters of a deleted volume. A detached volume retains its counters, which continue when it
    /// is attached again.
    pub fn forget(&self, volume: VolumeId) {
        self.stats.remove(volume);
    }

    /// Returns this reactor's handle for a volume, if any subsystem exports it.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<V> {
        let subsystems = self.subsystems.borrow();
        let find = |namespaces: &Rc<Namespaces<V>>| {
            let by_id = namespaces.by_id.borrow();
            let found = by_id.values().find(|export| export.volume.info().id == id);
            found.map(|export| export.volume.clone())
        };
        subsystems.values().find_map(find)
    }

    /// Returns the namespaces of the subsystem `nqn`.
    #[must_use]
    pub fn subsystem(&self, nqn: &str) -> Option<Rc<Namespaces<V>>> {
        self.subsystems.borrow().get(nqn).cloned()
    }
}

impl<V: Volume> Default for Exports<V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<V: Volume> Namespaces<V> {
    /// Calls `f` with each volume.
    pub fn for_each(&self, f: impl Fn(&V)) {
        self.by_id.borrow().values().for_each(|export| f(&export.volume));
    }

    /// Returns an arbitrary volume of the subsystem, or `None` if it has none.
    pub fn any(&self) -> Option<V> {
        self.by_id.borrow().values().next().map(|export| export.volume.clone())
    }

    /// Calls `f` with namespace `nsid`.
    ///
    /// # Errors
    /// Invalid Namespace or Format (0/0Bh) if there is no such namespace; a path-related status if its ANA
    /// state does not allow I/O on this path.
    pub fn with<R>(&self, nsid: u32, f: impl FnOnce(&Export<V>) -> R) -> Result<R, Status> {
        let by_id = self.by_id.borrow();
        let export = by_id.get(&nsid).ok_or(Status::INVALID_NAMESPACE)?;
        crate::io::outcome::check_path(export.ana)?;
        Ok(f(export))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::units::BlockSize;
    use ashlar_sim::run_to_end;
    use ashlar_volume::Null;
    use std::time::Duration;

    use super::*;
    use crate::view::{Access, Namespace, Subsystem};

    fn null(number: u128) -> Null {
        Null::new(VolumeId(uuid::Uuid::from_u128(number)), BlockSize::B512, 8).unwrap()
    }

    fn targets(volumes: &[Null]) -> Arc<Targets> {
        let namespace = |volume: &Null| Namespace { volume: volume.info(), ana_group: 1 };
        let namespaces = (1..).zip(volumes.iter().map(namespace)).collect();
        let subsystem = Subsystem {
            serial: "1".into(),
            volatile_cache: false,
            access: Access::AnyHost,
            listen: BTreeSet::new(),
            namespaces,
            ana_groups: BTreeMap::new(),
            remote_ports: Vec::new(),
            project: None,
            tls: Default::default(),
        };
        Arc::new(Targets { subsystems: [("nqn".to_owned(), subsystem)].into(), ..Targets::default() })
    }

    #[test]
    fn an_update_opens_only_the_volumes_of_changed_and_incomplete_subsystems() {
        let (exports, mut all) = (Exports::new(), targets(&[null(1)]));
        let opened = |all: &Arc<Targets>, succeeds: bool| {
            let opened = RefCell::new(Vec::new());
            run_to_end(exports.update(all, |id| {
                opened.borrow_mut().push(id.0.as_u128());
                succeeds.then(|| null(id.0.as_u128()))
            }));
            opened.take()
        };
        assert_eq!(opened(&all, true), [1]);
        Arc::make_mut(&mut all)
            .subsystems
            .insert("other".into(), targets(&[null(2)]).subsystems["nqn"].clone());
        assert_eq!([false, true, true].map(|succeeds| opened(&all, succeeds)), [vec![2], vec![2], vec![]]);
        let connected = exports.subsystem("nqn").unwrap();
        Arc::make_mut(&mut all).subsystems.remove("nqn");
        assert!(opened(&all, true).is_empty() && connected.any().is_none());
    }

    #[test]
    fn counters_survive_a_detach_but_not_a_deletion() {
        let volumes = [null(1), null(2)];
        let open = |id| volumes.iter().find(|volume| volume.info().id == id).cloned();
        let exports = Exports::new();
        run_to_end(exports.update(&targets(&volumes), open));
        for nsid in [1, 2] {
            let subsystem = exports.subsystem("nqn").unwrap();
            let counted = subsystem.with(nsid, |export| export.counter.record_read(512, Duration::ZERO));
            assert_eq!(counted, Ok(()));
        }
        run_to_end(exports.update(&targets(&volumes[..1]), open));
        run_to_end(exports.update(&targets(&volumes), open));
        let read = |exports: &Exports<Null>| {
            exports
                .stats()
                .snapshot()
                .into_iter()
                .map(|(id, counts)| (id, counts.read_bytes))
                .collect::<Vec<_>>()
        };
        let ids = [0, 1].map(|at| volumes[at].info().id);
        assert_eq!(read(&exports), [(ids[0], 512), (ids[1], 512)]);
        run_to_end(exports.update(&targets(&volumes[..1]), open));
        exports.forget(ids[1]);
        assert_eq!(read(&exports), [(ids[0], 512)]);
    }
}
