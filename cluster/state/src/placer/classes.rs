//! Which nodes suit the class and the node selector of a group, and how much space a class has on a node.

use std::collections::BTreeSet;

use super::Placer;
use crate::error::conflict;
use crate::model::layout::usage::saturate;
use crate::{
    DedupRole, DeviceClass, DeviceFilter, ErrorCode, FailureDomain, Group, Name, NewVolume, Node, NodeId,
    NodeLoad, NodeSelector, REPLICAS_DEFAULT, Reason, Store, StoreKind,
};

impl<'a> Placer<'a> {
    /// Returns the capacity of the devices of `class` on `node`, and the data that is assigned to them.
    pub fn class_load(&self, node: NodeId, class: DeviceClass) -> NodeLoad {
        let loads = || self.catalog.stored_loads(node);
        NodeLoad {
            capacity_bytes: self.capacity_bytes(node, class),
            bytes: saturate(self.share_of(node, class, loads().map(|(of, load)| (of, load.bytes)))),
            draining_bytes: saturate(self.share_of(
                node,
                class,
                loads().map(|(of, load)| (of, load.draining_bytes)),
            )),
        }
    }

    /// Returns the live data that the working devices of `class` on `node` can hold, in bytes.
    fn capacity_bytes(&self, node: NodeId, class: DeviceClass) -> u64 {
        let reported = |own| self.membership.reported_capacity(node)?.get(&own).copied();
        let parts = self.devices.class_sizes(node, class);
        saturate(parts.map(|(own, bytes)| bytes.min(reported(own).map_or(bytes, u128::from))).sum())
    }

    /// Returns how many bytes of the `data` of several classes are on the devices of `class` on `node`. The data of a wider class
    /// is assumed to be spread over its devices in proportion to their sizes.
    pub(super) fn share_of(
        &self,
        node: NodeId,
        class: DeviceClass,
        data: impl Iterator<Item = (DeviceClass, u128)>,
    ) -> u128 {
        let size = |class| self.devices.class_bytes(node, class);
        let share = |(of, bytes): (DeviceClass, u128)| match of {
            _ if class.includes(of) => bytes,
            _ if of.includes(class) => (bytes * (size(class) << 16).checked_div(size(of)).unwrap_or(0)) >> 16,
            _ => 0,
        };
        data.map(share).sum()
    }

    /// Returns true if `node` is up and has a working device of `class`.
    pub fn works_for(&self, node: NodeId, class: DeviceClass) -> bool {
        self.membership.incarnation_of(node).is_some() && self.capacity_bytes(node, class) > 0
    }

    /// Returns true if `store` of `group` can take chunks, and all nodes that may have its chunks work.
    pub fn store_works(&self, group: &Group, store: &Store) -> bool {
        self.works_for(store.node, group.class_of(store))
            && store.other_nodes.iter().all(|node| self.is_working(*node))
    }

    /// Returns true if `node` matches the selector of `filter`, and has an active device of its class.
    pub fn suits(&self, node: NodeId, filter: DeviceFilter<'_>) -> bool {
        self.devices.active_count(node, filter.class) > 0
            && self.membership.nodes().get(&node).is_some_and(|record| filter.admits(&record.profile.labels))
    }

    /// Returns the members that [suit](Self::suits) `filter`.
    pub fn suitable_nodes<'f>(
        &self,
        filter: DeviceFilter<'f>,
    ) -> impl Iterator<Item = &'a Node> + use<'a, 'f> {
        let this = *self;
        self.devices.storage_nodes(self.membership).filter(move |node| this.suits(node.node_id, filter))
    }

    /// Returns the number of failure domains in which `filter` has devices, up to `limit`. Those of the kind `device` are all on
    /// one node, which is the `owner` if that is given.
    pub(super) fn domain_count(
        &self,
        filter: DeviceFilter<'_>,
        domain: &FailureDomain,
        owner: Option<NodeId>,
        limit: usize,
    ) -> usize {
        let nodes = self.suitable_nodes(filter);
        if domain.is_device() {
            let possible =
                nodes.map(|node| node.node_id).filter(|node| owner.is_none_or(|owner| owner == *node));
            return possible
                .map(|node| self.devices.active_count(node, filter.class))
                .max()
                .unwrap_or(0)
                .min(limit);
        }
        let mut seen = BTreeSet::new();
        nodes.filter_map(|node| domain.of(node)).filter(|own| seen.insert(*own)).take(limit).count()
    }

    /// Returns the class of a new group that names none. That is `flash`, unless the hard disks have more of the failure domains
    /// that it needs. A class that an operator has named is chosen only if the cluster has neither. `any` is never chosen.
    pub fn default_class(&self) -> DeviceClass {
        self.best_class(None, &FailureDomain::Node, None, REPLICAS_DEFAULT)
    }

    fn best_class(
        &self,
        nodes: Option<&NodeSelector>,
        domain: &FailureDomain,
        owner: Option<NodeId>,
        needed: u8,
    ) -> DeviceClass {
        let count = |class: &DeviceClass| {
            self.domain_count(DeviceFilter { class: *class, nodes }, domain, owner, needed.into())
        };
        // Reversed, so that the first of equal classes wins.
        let best = |classes: Vec<DeviceClass>| {
            classes.into_iter().rev().max_by_key(count).filter(|it| count(it) > 0)
        };
        if self.devices.classes().all(|class| DeviceClass::FLASH.includes(class)) {
            return DeviceClass::FLASH;
        }
        best(vec![DeviceClass::FLASH, DeviceClass::HDD])
            .or_else(|| best(self.devices.classes().filter(|class| class.is_custom()).collect()))
            .unwrap_or(DeviceClass::FLASH)
    }

    /// Returns the devices of the group that `new` creates in `domain`. `owner` is the node that must own it, if any.
    pub(super) fn filter_for<'n>(
        &self,
        new: &'n NewVolume,
        domain: &FailureDomain,
        owner: Option<NodeId>,
    ) -> DeviceFilter<'n> {
        let default = if domain.is_device() { 1 } else { REPLICAS_DEFAULT };
        let needed = new.erasure_code.map(|code| code.shards()).or(new.replicas).unwrap_or(default);
        let nodes = new.node_selector.as_ref();
        let of_dedup_domain =
            || Some(self.catalog.dedup_participants(new.dedup.as_ref()?.domain()).next()?.1.class);
        DeviceFilter {
            class: new
                .class
                .or_else(of_dedup_domain)
                .unwrap_or_else(|| self.best_class(nodes, domain, owner, needed)),
            nodes,
        }
    }

    /// Checks that the group which `new` creates may have `filter`.
    pub(super) fn check_new_filter(&self, new: &NewVolume, filter: DeviceFilter<'_>) -> Result<(), Reason> {
        if let Some(DedupRole::Participant(domain)) = &new.dedup {
            self.catalog.check_domain_devices(domain, filter)?;
        }
        self.check_filter(filter)
    }

    /// Checks that some node suits `filter`. A cluster without any device passes, because other rules have the better error.
    pub(super) fn check_filter(&self, filter: DeviceFilter<'_>) -> Result<(), Reason> {
        let has_nodes = |filter| self.suitable_nodes(filter).next().is_some();
        let DeviceFilter { class, nodes } = filter;
        if has_nodes(filter) || !has_nodes(DeviceFilter::of_class(DeviceClass::ANY)) {
            return Ok(());
        }
        if let Some(selector) = nodes.filter(|_| has_nodes(DeviceFilter::of_class(class))) {
            return Err(conflict(format!(
                "no node with a device of class {class} matches the node selector {selector}"
            ))
            .hint("`ashlar node list` shows the labels, and `ashlar node set` changes them"));
        }
        let known = self.devices.classes().filter(|it| has_nodes(DeviceFilter::of_class(*it)));
        let known: Vec<_> = known.map(String::from).collect();
        let cause = format!(
            "the cluster has no active device of class {class}; its classes are: {}",
            known.join(", ")
        );
        Err(Reason::new(ErrorCode::NotEnoughDevices, cause).hint(format!(
            "choose one of these, or give devices that class with `ashlar device set PATH --class {class}`"
        )))
    }

    /// Adds to the report of a `shortage` of nodes that only those count which suit `filter`, if that excludes any.
    pub(super) fn explain(&self, filter: DeviceFilter<'_>, shortage: Reason) -> Reason {
        if self.devices.storage_nodes(self.membership).all(|node| self.suits(node.node_id, filter)) {
            return shortage;
        }
        let cause = format!("{}; only {filter} count", shortage.cause);
        let hint = format!(
            "{}; or choose another --class or --node-selector (--class any mixes all devices)",
            shortage.hint
        );
        Reason { cause, ..shortage }.hint(hint)
    }

    /// Checks that `node` suits `filter` with `needed` devices. A node with too few devices of any class passes, because other
    /// rules have the better error.
    pub(super) fn check_class_devices(
        &self,
        node: NodeId,
        filter: DeviceFilter<'_>,
        needed: u8,
    ) -> Result<(), Reason> {
        let count = |class| self.devices.active_count(node, class);
        if count(DeviceClass::ANY) < needed.into() {
            return Ok(());
        }
        if let Some(record) = self.membership.nodes().get(&node) {
            self.devices.check_suits(record, filter)?;
        }
        if count(filter.class) >= needed.into() {
            return Ok(());
        }
        let name = self.membership.node_name(node);
        let class = filter.class;
        let cause = format!(
            "it needs {needed} active devices of class {class}, but node {name} has {}",
            count(class)
        );
        Err(Reason::new(ErrorCode::NotEnoughDevices, cause)
            .hint("add such devices, request fewer replicas or shards, or mix all devices with --class any"))
    }

    /// Checks that `filter` has devices in enough failure domains for `group`.
    ///
    /// # Errors
    /// The shortage, with the classes or labels that exist.
    pub fn check_placeable(&self, group: &Group, filter: DeviceFilter<'_>) -> Result<(), Reason> {
        self.check_filter(filter)?;
        if !group.failure_domain.is_device() {
            return self.check_domains_for(&group.policy, &group.failure_domain, filter);
        }
        self.check_class_devices(group.owner, filter, 1)?;
        self.check_class_devices(group.owner, filter, group.policy.width())
    }

    /// Returns the group `name` as it would be after [`Action::SetGroupDevices`](crate::Action::SetGroupDevices), or `None` if
    /// it has that `filter` already.
    pub(crate) fn with_filter(&self, name: &Name, filter: DeviceFilter<'_>) -> Result<Option<Group>, Reason> {
        let group = self.catalog.find_group(name)?;
        self.catalog.check_created(name)?;
        if filter == group.filter() {
            return Ok(None);
        }
        self.check_placeable(group, filter)?;
        if let Some(record) = group.pinned.and_then(|node| self.membership.nodes().get(&node)) {
            self.devices.check_suits(record, filter).map_err(|reason| {
                conflict(format!("it is pinned to node {}, but {}", record.name, reason.cause))
                    .hint(format!("first run `ashlar group unpin {name}`"))
            })?;
        }
        let class = filter.class;
        let node_selector = filter.nodes.cloned();
        let mut after = Group { class, node_selector, ..group.revised() };
        for kind in group.store_kinds() {
            after
                .layout_mut(kind)
                .stores
                .iter_mut()
                .for_each(|store| store.misplaced = Some(group.class_of(store)));
        }
        self.mark_stores(&mut after, |_, _| None);
        let is_excluded = |own: DeviceClass| group.class.includes(own) && !class.includes(own);
        if self.devices.classes().any(is_excluded) {
            // The owner's next report replaces this estimate.
            let bytes_of = |kind| {
                self.catalog
                    .part_bytes(group, kind)
                    .saturating_mul(group.layout_of(kind).copyset(0).count() as u64)
            };
            let bytes = group.store_kinds().map(bytes_of).fold(0, u64::saturating_add);
            after.usage.rebuild_bytes = after.usage.rebuild_bytes.saturating_add(bytes).max(1);
            after.usage.converting_from.get_or_insert(group.policy.replicas);
        }
        Ok(Some(after))
    }

    /// Marks the stores of `group` as [misplaced](Store::misplaced) whose nodes do not suit it, and no others. A store whose
    /// devices have only failed is not misplaced, so that it never falls back on another class.
    ///
    /// `successor` receives a node and the class of a store on it. It returns the class to which devices of that class have just
    /// changed, if any. A store that has too few devices left then uses those.
    pub(crate) fn mark_stores(
        &self,
        group: &mut Group,
        successor: impl Fn(NodeId, DeviceClass) -> Option<DeviceClass>,
    ) {
        let needed = group.failure_domain.stores_per_node(group.policy.width());
        let mark = |store: &Store| {
            let has_devices = |class: &DeviceClass| self.devices.active_count(store.node, *class) >= needed;
            let matches = self
                .membership
                .nodes()
                .get(&store.node)
                .is_none_or(|it| group.filter().admits(&it.profile.labels));
            let former = group.class_on(store.node);
            let class = match successor(store.node, former).filter(|_| !has_devices(&former)) {
                _ if matches && has_devices(&group.class) => group.class,
                Some(new) => Some(new).filter(has_devices).unwrap_or(former.common(new)),
                None => former,
            };
            (!matches || class != group.class).then_some(class)
        };
        let marks = StoreKind::ALL.map(|kind| Vec::from_iter(group.layout_of(kind).stores.iter().map(mark)));
        for (kind, marks) in StoreKind::ALL.into_iter().zip(marks) {
            if !group.layout_of(kind).stores.iter().map(|store| &store.misplaced).eq(&marks) {
                group
                    .layout_mut(kind)
                    .stores
                    .iter_mut()
                    .zip(marks)
                    .for_each(|(store, mark)| store.misplaced = mark);
            }
        }
    }
}
