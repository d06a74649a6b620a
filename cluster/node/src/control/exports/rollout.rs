//! Takes the data reactors from one configuration of the targets to the next, in steps that each change few targets.
//!
//! A failover changes the path states of thousands of targets. Those, new targets and changes that only iSCSI hosts see
//! are spread over the steps. Everything else is in the first one:
//!
//! * The keys of NVMe hosts and the rules of the subsystems change together. A mixture could admit a host that neither
//!   configuration admits. An iSCSI target contains its own credentials.
//! * A volume loses its attachments no later than it gets others. Otherwise the reactors would not notice that it was
//!   detached, and would not abort the operations of its former hosts.
//!
//! One thing must not be in the first step. Suppose that a configuration both denies host H on a target and attaches volume V to
//! it. A reactor serves V before the connections of H have ended. Such a target thus gets its new volumes in a later step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ashlar_iscsi::view::{self as iscsi, Access, Host, Target};
use ashlar_nvmeof::view::{self as nvmeof, Subsystem, TargetMap};

use crate::control::slices;

/// A step takes no further target once it has this many volumes, so that hosts see the first targets early.
const STEP_VOLUMES: usize = 64;

/// The configuration of both protocols.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Configuration {
    pub nvmeof: Arc<nvmeof::Targets>,
    pub iscsi: Arc<iscsi::Targets>,
}

/// Both views of one target. They change in the same step, because they share the handles of its volumes.
#[derive(Clone)]
struct Views {
    nqn: String,
    subsystem: Subsystem,
    iqn: String,
    target: Target,
}

impl Views {
    /// Returns these views with only those volumes that `before` has too, or `None` if `before` has them all.
    fn without_new_volumes(&self, before: &Subsystem) -> Option<Self> {
        let known: BTreeSet<_> = before.namespaces.values().map(|it| it.volume.id).collect();
        let mut views = self.clone();
        views.subsystem.namespaces.retain(|_, it| known.contains(&it.volume.id));
        views.target.units.retain(|_, it| known.contains(&it.volume.id));
        (views.subsystem.namespaces.len() < self.subsystem.namespaces.len()).then_some(views)
    }
}

impl Configuration {
    fn insert(&mut self, views: Views) {
        Arc::make_mut(&mut self.nvmeof).subsystems.insert(views.nqn, views.subsystem);
        Arc::make_mut(&mut self.iscsi).targets.insert(views.iqn, views.target);
    }

    /// Returns the hosts that may use CHAP at the first target that admits any host. Most such targets share them.
    fn optional_credentials(&self) -> Option<&Arc<BTreeMap<String, Host>>> {
        self.iscsi.targets.values().find_map(|target| match &target.access {
            Access::AnyHost(known) => Some(known),
            Access::Hosts(_) => None,
        })
    }
}

/// Yields at least one configuration. Each shares its unchanged targets with the one before.
pub(super) struct Rollout {
    /// The next step, without its share of `deferred`.
    next: Option<Configuration>,
    deferred: VecDeque<Views>,
    /// True if the next step gets no share of `deferred`.
    withholds_volumes: bool,
}

impl Rollout {
    /// Returns a rollout that only repeats `current`.
    pub fn unchanged(current: Configuration) -> Self {
        Self { next: Some(current), deferred: VecDeque::new(), withholds_volumes: false }
    }

    /// Plans the steps from `current` to `wanted`. `names` has the NQN and the IQN of each target of `wanted`.
    pub async fn plan(
        current: Configuration,
        wanted: Configuration,
        names: impl Iterator<Item = (String, String)>,
    ) -> Self {
        // Otherwise each comparison would visit all hosts, and each new target would retain a copy of them.
        let credentials =
            current.optional_credentials().filter(|it| Some(*it) == wanted.optional_credentials());
        let replaced = wanted.optional_credentials().cloned();
        let mut first = wanted;
        let mut subsystems =
            exchange(&mut Arc::make_mut(&mut first.nvmeof).subsystems, &current.nvmeof.subsystems).await;
        let mut targets =
            exchange(&mut Arc::make_mut(&mut first.iscsi).targets, &current.iscsi.targets).await;
        // The reactors check the connections of each host whose credentials the configurations do not share.
        let hosts = &mut Arc::make_mut(&mut first.nvmeof).hosts;
        slices::for_each(current.nvmeof.hosts.keys(), |nqn| hosts.share_if_equal(nqn, &current.nvmeof.hosts))
            .await;
        let has_other_keys = hosts.changes_since(&current.nvmeof.hosts).next().is_some();
        let mut deferred = VecDeque::new();
        let mut withholds_volumes = false;
        let mut pacer = slices::pacer();
        for (nqn, iqn) in names {
            let (subsystem, mut target) =
                subsystems.remove(&nqn).zip(targets.remove(&iqn)).expect("each target has unique names");
            pacer.advance(1 + subsystem.namespaces.len() + target.remote_nodes.len()).await;
            if let (Access::AnyHost(known), Some(same)) = (&mut target.access, credentials)
                && replaced.as_ref().is_some_and(|it| Arc::ptr_eq(it, known))
            {
                *known = Arc::clone(same);
            }
            let before = (current.nvmeof.subsystems.get(&nqn), current.iscsi.targets.get(&iqn));
            let (may_wait, restricted) = match before {
                _ if before == (Some(&subsystem), Some(&target)) => continue,
                (Some(old), Some(old_target)) => {
                    let admits_same_hosts = !has_other_keys
                        && has_same_rules(old, &subsystem)
                        && (&old_target.access, &old_target.listen) == (&target.access, &target.listen);
                    (has_same_access(old, &subsystem), (!admits_same_hosts).then_some(old))
                }
                _ => (before == (None, None), None),
            };
            let views = Views { nqn, subsystem, iqn, target };
            if let Some(partial) = restricted.and_then(|old| views.without_new_volumes(old)) {
                first.insert(partial);
                deferred.push_back(views);
                withholds_volumes = true;
            } else if may_wait {
                deferred.push_back(views);
            } else {
                first.insert(views);
            }
        }
        assert!(subsystems.is_empty() && targets.is_empty(), "all targets are named");
        Self { next: Some(first), deferred, withholds_volumes }
    }
}

impl Iterator for Rollout {
    type Item = Configuration;

    fn next(&mut self) -> Option<Configuration> {
        let mut step = self.next.take()?;
        let mut volumes = 0;
        let volumes_max = if std::mem::take(&mut self.withholds_volumes) { 0 } else { STEP_VOLUMES };
        while volumes < volumes_max
            && let Some(views) = self.deferred.pop_front()
        {
            volumes += views.subsystem.namespaces.len().max(1);
            step.insert(views);
        }
        self.next = (!self.deferred.is_empty()).then(|| step.clone());
        Some(step)
    }
}

/// Takes the entries of `wanted`, and leaves those of `current` that have one of their names.
async fn exchange<T: Clone>(wanted: &mut TargetMap<T>, current: &TargetMap<T>) -> TargetMap<T> {
    let taken = std::mem::replace(wanted, current.clone());
    slices::for_each(current.keys(), |name| {
        if taken.get(name).is_none() {
            wanted.remove(name);
        }
    })
    .await;
    taken
}

/// Returns true if at most the path states, the ports of other nodes and the project differ.
fn has_same_access(before: &Subsystem, after: &Subsystem) -> bool {
    let Subsystem {
        serial,
        volatile_cache,
        namespaces,
        access: _,
        listen: _,
        tls: _,
        project: _,
        ana_groups: _,
        remote_ports: _,
    } = before;
    (serial, volatile_cache, namespaces) == (&after.serial, &after.volatile_cache, &after.namespaces)
        && has_same_rules(before, after)
}

/// Returns true if both subsystems admit the same hosts. The project of a subsystem that admits any host decides whose keys apply.
fn has_same_rules(before: &Subsystem, after: &Subsystem) -> bool {
    (&before.access, &before.listen, &before.tls) == (&after.access, &after.listen, &after.tls)
        && (before.project == after.project || before.access != nvmeof::Access::AnyHost)
}

#[cfg(test)]
mod tests {
    use ashlar_env::Volume;
    use ashlar_env::units::{BlockSize, VolumeId};
    use ashlar_nvmeof::view::{AnaState, HostCredentials, Namespace, TlsPolicy};
    use futures_lite::future::block_on;

    use super::*;

    /// Returns `count` targets, each named by its number in both protocols.
    fn configuration(count: u128, path: AnaState) -> Configuration {
        let mut all = Configuration::default();
        for number in 0..count {
            let (name, id) = (format!("{number:03}"), VolumeId(uuid::Uuid::from_u128(number)));
            let volume = ashlar_volume::Null::new(id, BlockSize::B512, 8).unwrap().info();
            let subsystem = Subsystem {
                serial: name.clone(),
                volatile_cache: false,
                access: nvmeof::Access::AnyHost,
                listen: BTreeSet::new(),
                namespaces: [(1, Namespace { volume, ana_group: 1 })].into(),
                ana_groups: [(1, path)].into(),
                remote_ports: Vec::new(),
                project: None,
                tls: TlsPolicy::Off,
            };
            let (nqn, iqn, access) = (name.clone(), name.clone(), Access::any_host());
            let (alias, listen, units, ports, port_groups, remote_nodes) = Default::default();
            let target = Target {
                name,
                alias,
                access,
                listen,
                units,
                ports,
                port_groups,
                remote_nodes,
                project: None,
            };
            all.insert(Views { nqn, subsystem, iqn, target });
        }
        all
    }

    /// Returns `current` and the steps that follow it.
    fn steps(current: Configuration, wanted: &Configuration) -> Vec<Configuration> {
        let names = wanted.iscsi.targets.keys().map(|name| (name.clone(), name.clone()));
        let mut steps = vec![current.clone()];
        steps.extend(block_on(Rollout::plan(current, wanted.clone(), names)));
        assert_eq!(steps.last(), Some(wanted));
        steps
    }

    #[test]
    fn a_step_has_only_changed_targets_and_few_of_them() {
        let changes = |pair: &[Configuration]| {
            let count = pair[1].nvmeof.subsystems.changes_since(&pair[0].nvmeof.subsystems).count();
            assert_eq!(pair[1].iscsi.targets.changes_since(&pair[0].iscsi.targets).count(), count);
            count
        };
        let wanted = configuration(150, AnaState::Optimized);
        let from =
            |count, path| Vec::from_iter(steps(configuration(count, path), &wanted).windows(2).map(changes));
        assert_eq!([149, 150, 151].map(|count| from(count, AnaState::Optimized)), [[1], [0], [1]]);
        assert_eq!([0, 150].map(|count| from(count, AnaState::NonOptimized)), [[64, 64, 22]; 2]);
    }

    #[test]
    fn only_changed_credentials_are_new_to_the_reactors() {
        let with_hosts = |unavailable| {
            let mut all = configuration(1, AnaState::Optimized);
            let changed = HostCredentials { unavailable, ..HostCredentials::default() };
            Arc::make_mut(&mut all.nvmeof).hosts =
                [("a".into(), HostCredentials::default()), ("b".into(), changed)].into();
            all
        };
        let steps = steps(with_hosts(false), &with_hosts(true));
        assert!(steps[1].nvmeof.hosts.changes_since(&steps[0].nvmeof.hosts).map(|it| it.name).eq(["b"]));
    }

    #[test]
    fn a_target_keeps_its_own_optional_credentials() {
        let mut wanted = configuration(2, AnaState::Optimized);
        let known = BTreeMap::from([("host".to_owned(), Host::default())]);
        Arc::make_mut(&mut wanted.iscsi).targets.get_mut("001").unwrap().access =
            Access::AnyHost(Arc::new(known));
        assert_eq!(steps(configuration(2, AnaState::Optimized), &wanted).len(), 2);
    }

    #[test]
    fn a_host_loses_its_access_before_its_target_gains_a_volume() {
        let (mut current, mut wanted) =
            (configuration(1, AnaState::Optimized), configuration(1, AnaState::Optimized));
        Arc::make_mut(&mut current.nvmeof).subsystems.get_mut("000").unwrap().namespaces.clear();
        let summary = |step: &Configuration| {
            let subsystem = step.nvmeof.subsystems.get("000").unwrap();
            (subsystem.access == nvmeof::Access::AnyHost, subsystem.namespaces.len())
        };
        assert!(steps(current.clone(), &wanted).iter().map(summary).eq([(true, 0), (true, 1)]));
        Arc::make_mut(&mut wanted.nvmeof).subsystems.get_mut("000").unwrap().access =
            nvmeof::Access::Hosts(BTreeSet::new());
        assert!(steps(current, &wanted).iter().map(summary).eq([(true, 0), (false, 0), (false, 1)]));
    }

    #[test]
    fn revocations_and_keys_are_in_the_first_step() {
        let mut wanted = configuration(150, AnaState::Optimized);
        let nvmeof::Targets { subsystems, hosts, .. } = Arc::make_mut(&mut wanted.nvmeof);
        hosts.insert("host".into(), HostCredentials::default());
        subsystems.get_mut("147").unwrap().tls = TlsPolicy::Required;
        subsystems.get_mut("148").unwrap().access = nvmeof::Access::Hosts(BTreeSet::new());
        subsystems.get_mut("149").unwrap().namespaces.clear();
        let first = &steps(configuration(151, AnaState::NonOptimized), &wanted)[1].nvmeof;
        let is_applied = |name| first.subsystems.get(name) == wanted.nvmeof.subsystems.get(name);
        assert_eq!(["146", "147", "148", "149", "150"].map(is_applied), [false, true, true, true, true]);
        assert_eq!(first.hosts, wanted.nvmeof.hosts);
    }
}
