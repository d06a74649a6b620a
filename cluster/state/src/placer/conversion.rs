//! Whether the data of a group fits in the form to which it would be converted.

use std::collections::BTreeMap;

use super::Placer;
use crate::model::layout::usage::saturate;
use crate::{
    ApiErrorKind, DeviceClass, DeviceFilter, ErasureCode, FULL_PERCENT, FailureDomain, Group, NodeId,
    NodeLoad, Policy, Reason, StoreKind,
};

/// The space figures of a group that only its owner knows.
#[derive(Debug, Clone, Copy)]
pub struct MeasuredSpace {
    /// One copy of its live data, in bytes. Its reported usage does not tell that while it has stripes of another code.
    pub data_bytes: u64,
    /// In a cluster of one node, which reports no usage: the load of its devices of the requested class, and the space
    /// that the group takes on all its devices, in bytes.
    pub single_node: Option<(NodeLoad, u64)>,
}

impl Placer<'_> {
    /// Checks that `group` fits with the requested replica count, erasure code and failure domain, on the devices of
    /// `filter`. A change that only drops replicas, or permits further devices, always fits.
    ///
    /// # Errors
    /// If it would fill nodes beyond [`FULL_PERCENT`]. The error has the space that is needed and available.
    pub fn check_conversion_space(
        &self,
        group: &Group,
        replicas: Option<u8>,
        code: Option<ErasureCode>,
        domain: Option<&FailureDomain>,
        filter: DeviceFilter<'_>,
        space: MeasuredSpace,
    ) -> Result<(), Reason> {
        let (policy, domain) = self.requested_layout(group, replicas, code, domain)?;
        if (policy.erasure_code, &domain) == (group.policy.erasure_code, &group.failure_domain)
            && policy.replicas <= group.policy.replicas
            && filter.class.includes(group.class)
            && (filter.nodes.is_none() || filter.nodes == group.node_selector.as_ref())
        {
            return Ok(());
        }
        let data_shards = policy.erasure_code.map_or(1, ErasureCode::data);
        // The reservations of thick volumes move to the new devices too.
        let space = match filter == group.filter() {
            true => space,
            false => {
                MeasuredSpace { data_bytes: space.data_bytes.max(self.catalog.thick_bytes(group)), ..space }
            }
        };
        let part_bytes = space.data_bytes.div_ceil(data_shards.into());
        let needed_bytes = part_bytes.saturating_mul(policy.width().into());
        let available_bytes = match (domain.is_device(), space.single_node) {
            (true, Some((load, own_bytes))) => {
                // The load includes the reservations.
                let reserved_bytes =
                    self.catalog.thick_bytes(group).saturating_mul(group.policy.replicas.into());
                let own = [(group.class_on(group.owner), own_bytes.max(reserved_bytes).into())];
                Some(room_bytes(load, saturate(self.share_of(group.owner, filter.class, own.into_iter()))))
            }
            (true, None) => Some(self.room_on(group, group.owner, filter.class)),
            (false, _) => self.room_in_domains(group, &policy, &domain, filter, part_bytes),
        };
        let Some(available_bytes) = available_bytes.filter(|bytes| *bytes < needed_bytes) else {
            return Ok(());
        };
        let (form, parts) = match policy.erasure_code {
            Some(code) => (format!("the erasure code {code}"), "shards"),
            None => (format!("{} replicas", policy.replicas), "replicas"),
        };
        let form = if self.devices.classes().len() > 1 || filter.nodes.is_some() {
            format!("{form} on {filter}")
        } else {
            form
        };
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        let cause = format!(
            "with {form}, its {} MiB of data need {} MiB: {} {parts} of {} MiB, in different failure domains. There \
             is room for only {} MiB of that before a node is {FULL_PERCENT} % full. The group is unchanged",
            mib(space.data_bytes),
            mib(needed_bytes),
            policy.width(),
            mib(part_bytes),
            available_bytes >> 20,
        );
        let hint = "add devices to the fullest nodes, delete volumes or snapshots, or choose a policy that takes less space";
        Err(Reason::new(ApiErrorKind::Conflict, cause).hint(hint))
    }

    /// Returns how many bytes of the replicas or shards of `policy` fit, each of which has `part_bytes`. Returns
    /// `None` if there are too few failure domains, for which the change itself has the better error.
    fn room_in_domains(
        &self,
        group: &Group,
        policy: &Policy,
        domain: &FailureDomain,
        filter: DeviceFilter<'_>,
        part_bytes: u64,
    ) -> Option<u64> {
        let mut rooms = BTreeMap::<&str, u64>::new();
        for (own, node) in
            self.suitable_nodes(filter).filter_map(|node| Some((domain.of(node)?, node.node_id)))
        {
            let total = rooms.entry(own).or_default();
            *total = total.saturating_add(self.room_on(group, node, filter.class));
        }
        let kind = if policy.erasure_code.is_some() { StoreKind::Shards } else { StoreKind::Replicas };
        let per_domain = domain.stores_per_domain(kind, policy.width());
        if rooms.len() * per_domain < policy.width().into() {
            return None;
        }
        let usable_bytes = part_bytes.saturating_mul(per_domain as u64);
        Some(rooms.into_values().map(|bytes| bytes.min(usable_bytes)).fold(0, u64::saturating_add))
    }

    /// Returns the space that `group` may have on the devices of `class` on `node`, in bytes.
    fn room_on(&self, group: &Group, node: NodeId, class: DeviceClass) -> u64 {
        let of_kind = |kind| {
            u128::from(self.catalog.share_bytes(group, kind, node))
                * group.layout_of(kind).regular_count(node) as u128
        };
        let own = group.store_kinds().map(|kind| (group.class_on(node), of_kind(kind)));
        room_bytes(self.class_load(node, class), saturate(self.share_of(node, class, own)))
    }
}

/// Returns the space that a group may have on a node with `load`, of which it has `own_bytes`. It may always keep
/// those, so that a conversion can relieve a full node.
fn room_bytes(load: NodeLoad, own_bytes: u64) -> u64 {
    load.bytes_at(FULL_PERCENT).saturating_sub(load.bytes).saturating_add(own_bytes)
}
