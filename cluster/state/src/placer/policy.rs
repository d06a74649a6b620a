//! Changes of a group's policy, and the copysets that follow from them.

use std::collections::BTreeMap;

use super::Placer;
use super::stores::too_many_stores;
use crate::error::unavailable;
use crate::model::storage::erasure::{requested_replicas, thick_conflict};
use crate::model::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{ApiErrorKind, Compression, ErasureCode, FailureDomain, Group, Name, Policy, Reason};
use crate::{MoveCause, Store, StoreKind, StoreMove, store_mask};

/// How a group gets another policy.
pub(crate) enum PolicyChange {
    /// Only the compression of future writes changes.
    Compression(Policy),
    /// The replica counts, the erasure code or the failure domain change, and the group becomes this one.
    Layout(Box<Group>),
}

impl Placer<'_> {
    /// Returns how the group `name` gets the requested policy, or `None` if it already has it.
    pub(crate) fn plan_policy(
        &self,
        name: &Name,
        compression: Option<Compression>,
        replicas: Option<u8>,
        erasure_code: Option<ErasureCode>,
        min_replicas: Option<u8>,
        domain: Option<&FailureDomain>,
    ) -> Result<Option<PolicyChange>, Reason> {
        let group = self.catalog.find_group(name)?;
        let before = group.policy;
        let (Policy { replicas, erasure_code, .. }, domain) =
            self.requested_layout(group, replicas, erasure_code, domain)?;
        // The minimum follows the count and the kind of failure domain, unless it is requested.
        let is_same = replicas == before.replicas && domain.is_device() == group.failure_domain.is_device();
        let (default_min, avoids_single_copy) = match is_same {
            true => (before.min_replicas, before.avoids_single_copy),
            false => (default_min_replicas(&domain, replicas), avoids_single_copy(&domain, replicas)),
        };
        let avoids_single_copy = avoids_single_copy && min_replicas.is_none();
        let min_replicas = min_replicas.unwrap_or(default_min);
        let compression = compression.unwrap_or(before.compression);
        let policy =
            Policy { compression, replicas, min_replicas, avoids_single_copy, erasure_code, ..before };
        if policy == before && domain == group.failure_domain {
            return Ok(None);
        }
        self.catalog.check_created(name)?;
        self.check_conversion(group, &policy, &domain)?;
        if policy == (Policy { compression, ..before }) && domain == group.failure_domain {
            return Ok(Some(PolicyChange::Compression(policy)));
        }
        check_replica_counts(replicas, min_replicas)?;
        let mut after = Group { failure_domain: domain, policy, ..group.revised() };
        if replicas > before.replicas || after.failure_domain != group.failure_domain {
            after.usage.converting_from.get_or_insert(before.replicas);
        }
        after.usage.converting_from = after.usage.converting_from.map(|count| count.min(replicas));
        if let Some(former) = before.erasure_code.filter(|code| Some(*code) != erasure_code) {
            after.usage.outdated_parity =
                Some(group.usage.outdated_parity.unwrap_or(u8::MAX).min(former.parity()));
        }
        if replicas > before.replicas && self.lacks_minimum(group) {
            let cause = format!("fewer than {} of its replica nodes are up", before.min_replicas);
            return Err(unavailable(cause)
                .hint("restore a node, or first lower the minimum with `ashlar group set --min-replicas`"));
        }
        self.check_devices(group, &after)?;
        self.assign_copysets(group, StoreKind::Replicas, &mut after)?;
        if !after.is_replica_node(after.owner) {
            after.owner =
                self.successor(&after).ok_or_else(|| unavailable("the nodes of its replicas are down"))?;
        }
        if policy.erasure_code.or(before.erasure_code).is_some() {
            self.assign_copysets(group, StoreKind::Shards, &mut after)?;
        }
        self.mark_stores(&mut after, |_, _| None);
        self.master_keys.check_new_owner(self.membership, group, &after)?;
        Ok(Some(PolicyChange::Layout(Box::new(after))))
    }

    /// Returns the policy of `group` with the requested replica count or erasure code, and its failure domain.
    pub(crate) fn requested_layout(
        &self,
        group: &Group,
        replicas: Option<u8>,
        code: Option<ErasureCode>,
        domain: Option<&FailureDomain>,
    ) -> Result<(Policy, FailureDomain), Reason> {
        let before = group.policy;
        let own = &group.failure_domain;
        let requested = requested_replicas(replicas, code, own)?;
        let spreads = own.is_device()
            && requested.is_some_and(|replicas| replicas > before.replicas)
            && self.suitable_nodes(group.filter()).nth(1).is_some();
        let domain = domain.unwrap_or(if spreads { &FailureDomain::Node } else { own }).clone();
        let erasure_code = if requested.is_some() { code } else { before.erasure_code };
        let replicas =
            erasure_code.map(|code| code.replicas(&domain)).or(replicas).unwrap_or(before.replicas);
        Ok((Policy { replicas, erasure_code, ..before }, domain))
    }

    /// Checks that `group` can be converted to the erasure code of `policy`, or to its replicas.
    fn check_conversion(&self, group: &Group, policy: &Policy, domain: &FailureDomain) -> Result<(), Reason> {
        match policy.erasure_code {
            // The engine reads stripes only in replicated lanes.
            None if policy.replicas == 1 && !group.shard_layout.stores.is_empty() => Err(Reason::new(
                ApiErrorKind::Conflict,
                "a group with erasure-coded data needs at least 2 replicas",
            )
            .hint("convert it with --replicas 2, and wait until `ashlar group show` lists no shards")),
            Some(_) if self.catalog.has_thick_volume(group) => Err(thick_conflict()),
            Some(code) if group.policy.erasure_code != Some(code) && !domain.is_device() => {
                self.check_domain_count(code, domain, group.filter())
            }
            _ => Ok(()),
        }
    }

    /// Checks that the owner of `group` can take all replicas and shards, if `after` demands that.
    fn check_devices(&self, group: &Group, after: &Group) -> Result<(), Reason> {
        let keeps_domain = after.failure_domain == group.failure_domain;
        if !after.failure_domain.is_device() || (keeps_domain && after.policy.width() <= group.policy.width())
        {
            return Ok(());
        }
        if !keeps_domain && self.membership.is_leaving(after.owner) {
            let cause = format!(
                "its owner, node {}, is draining or in maintenance",
                self.membership.node_name(after.owner)
            );
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint("first choose the node that is to store it, with `ashlar group move`"));
        }
        self.check_class_devices(after.owner, after.filter(), after.policy.width())?;
        match after.policy.erasure_code {
            Some(code) => self.devices.check_enough_for(self.membership, code, after.owner),
            None => self.devices.check_replica_count(after.policy.replicas, after.owner),
        }
    }

    /// Sets the copysets of one `kind` of `after`, which is `group` with another policy or failure domain. The stores that lose
    /// their places leave once the owner has moved, converted or verified their data.
    fn assign_copysets(&self, group: &Group, kind: StoreKind, after: &mut Group) -> Result<(), Reason> {
        let old = group.layout_of(kind);
        let is_replicas = kind == StoreKind::Replicas;
        let mut copysets = Vec::new();
        let mut given = BTreeMap::new();
        for position in 0..old.copysets.len().max(1) {
            let mut copyset = match copysets.first() {
                // Further copysets on the devices of one node would gain nothing.
                Some(first) if after.failure_domain.is_device() => Vec::clone(first),
                _ => self.staying_stores(group, kind, position, after)?,
            };
            let mut nodes: Vec<_> =
                after.layout_of(kind).stores_in(store_mask(copyset.clone())).map(|it| it.node).collect();
            self.complete_copyset(&mut nodes, &mut given, after, kind, |node| {
                self.membership.incarnation_of(node).is_some()
            })?;
            for node in nodes.split_off(copyset.len()) {
                copyset.push(
                    after.layout_mut(kind).find_or_add_store(node, &copyset).ok_or_else(too_many_stores)?,
                );
            }
            // A store that was leaving without a successor has its place back.
            after.layout_mut(kind).moves.retain(|it| it.to.is_some() || !copyset.contains(&it.from));
            let mut added =
                copyset.iter().copied().filter(|number| old.copyset(position).all(|it| it.number != *number));
            for store in old.copyset(position).filter(|store| !copyset.contains(&store.number)) {
                let to = added.next();
                let bytes = self.catalog.copyset_bytes(group, kind, position);
                self.check_is_up(
                    to.and_then(|to| after.layout_of(kind).store(to)).filter(|_| is_replicas),
                    "",
                )?;
                after.layout_mut(kind).record_move(StoreMove {
                    from: store.number,
                    to,
                    cause: MoveCause::Convert,
                    bytes,
                });
                after.usage.rebuild_bytes = after.usage.rebuild_bytes.saturating_add(bytes);
                if self.working_stores(group, kind) >> store.number & 1 == 0 {
                    *after.usage.incomplete_mut(kind) |= store_mask(to);
                }
            }
            // A further store of shards lacks nothing, because only the stripes of the new code need it.
            after.usage.incomplete |= store_mask(added.filter(|_| is_replicas));
            copysets.push(copyset);
        }
        copysets.retain(|copyset| !copyset.is_empty());
        after.layout_mut(kind).copysets = copysets;
        after.settle_copysets(kind);
        self.check_copysets(after, kind)
    }

    /// Checks that the node of `store` is up. The error says that it is not, after `role`.
    fn check_is_up(&self, store: Option<&Store>, role: &str) -> Result<(), Reason> {
        match store.filter(|store| self.membership.incarnation_of(store.node).is_none()) {
            Some(down) => {
                Err(unavailable(format!("node {} {role}is down", self.membership.node_name(down.node)))
                    .hint("retry when the group is healthy"))
            }
            None => Ok(()),
        }
    }

    /// Returns the stores of the copyset of `group` at `position` that keep their places under the policy of `after`. That of
    /// the owner has precedence, and then those that are complete.
    fn staying_stores(
        &self,
        group: &Group,
        kind: StoreKind,
        position: usize,
        after: &Group,
    ) -> Result<Vec<u8>, Reason> {
        let layout = group.layout_of(kind);
        let is_replicas = kind == StoreKind::Replicas;
        let complete = self.complete_stores(group, kind);
        let lagging = if is_replicas { self.lagging_stores(group) } else { layout.receiving_stores() };
        let mut stores: Vec<_> = layout.copyset(position).collect();
        stores.sort_by_key(|it| {
            (
                it.node != group.owner,
                !complete >> it.number & 1,
                lagging >> it.number & 1,
                it.misplaced.is_some(),
            )
        });
        let mut staying: Vec<&Store> = Vec::new();
        for store in stores.into_iter().filter(|store| after.admits(store.node)) {
            let nodes = staying.iter().chain([&store]).map(|it| &self.membership.nodes()[&it.node]);
            if staying.len() < after.copyset_size(kind).into() && after.check_copyset(kind, nodes).is_ok() {
                if is_replicas && after.policy.replicas < group.policy.replicas {
                    self.check_is_up(Some(store), "would keep its replica, but ")?;
                }
                staying.push(store);
            }
        }
        Ok(layout
            .copyset(position)
            .filter(|store| staying.contains(store))
            .map(|store| store.number)
            .collect())
    }
}
