//! Whether the data of a group fits in the form to which it would be converted.

use std::collections::BTreeMap;

use super::Placer;
use crate::model::layout::usage::saturate;
use crate::{
    ApiErrorKind, ErasureCode, FULL_PERCENT, FailureDomain, Group, NodeId, NodeLoad, Policy, Reason,
    StoreKind,
};

/// The space figures of a group that only its owner knows.
#[derive(Debug, Clone, Copy)]
pub struct MeasuredSpace {
    /// One copy of its live data, in bytes. Its reported usage does not tell that while it has stripes of another code.
    pub data_bytes: u64,
    /// In a cluster of one node, which reports no usage: the load of that node, and the group's part of it in bytes.
    pub single_node: Option<(NodeLoad, u64)>,
}

impl Placer<'_> {
    /// Checks that `group` fits with the requested replica count, erasure code and failure domain, on any of the storage
    /// nodes. A change that only drops replicas always fits.
    ///
    /// # Errors
    /// If it would fill nodes beyond [`FULL_PERCENT`]. The error has the space that is needed and available.
    pub fn check_conversion_space(
        &self,
        group: &Group,
        replicas: Option<u8>,
        code: Option<ErasureCode>,
        domain: Option<&FailureDomain>,
        space: MeasuredSpace,
    ) -> Result<(), Reason> {
        let (policy, domain) = self.requested_layout(group, replicas, code, domain)?;
        if (policy.erasure_code, &domain) == (group.policy.erasure_code, &group.failure_domain)
            && policy.replicas <= group.policy.replicas
        {
            return Ok(());
        }
        let data_shards = policy.erasure_code.map_or(1, ErasureCode::data);
        let part_bytes = space.data_bytes.div_ceil(data_shards.into());
        let needed_bytes = part_bytes.saturating_mul(policy.width().into());
        let available_bytes = match (domain.is_device(), space.single_node) {
            (true, Some((load, own_bytes))) => Some(room_bytes(load, own_bytes)),
            (true, None) => Some(self.room_on(group, group.owner)),
            (false, _) => self.room_in_domains(group, &policy, &domain, part_bytes),
        };
        let Some(available_bytes) = available_bytes.filter(|bytes| *bytes < needed_bytes) else {
            return Ok(());
        };
        let (form, parts) = match policy.erasure_code {
            Some(code) => (format!("the erasure code {code}"), "shards"),
            None => (format!("{} replicas", policy.replicas), "replicas"),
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
        part_bytes: u64,
    ) -> Option<u64> {
        let mut rooms = BTreeMap::<&str, u64>::new();
        for (own, node) in self
            .devices
            .storage_nodes(self.membership)
            .filter_map(|node| Some((domain.of(node)?, node.node_id)))
        {
            let total = rooms.entry(own).or_default();
            *total = total.saturating_add(self.room_on(group, node));
        }
        let kind = if policy.erasure_code.is_some() { StoreKind::Shards } else { StoreKind::Replicas };
        let per_domain = domain.stores_per_domain(kind, policy.width());
        if rooms.len() * per_domain < policy.width().into() {
            return None;
        }
        let usable_bytes = part_bytes.saturating_mul(per_domain as u64);
        Some(rooms.into_values().map(|bytes| bytes.min(usable_bytes)).fold(0, u64::saturating_add))
    }

    /// Returns the space that `group` may have on `node`, in bytes.
    fn room_on(&self, group: &Group, node: NodeId) -> u64 {
        let of_kind = |kind| {
            u128::from(self.catalog.share_bytes(group, kind, node))
                * group.layout_of(kind).regular_count(node) as u128
        };
        let own_bytes = saturate(group.store_kinds().map(of_kind).sum());
        room_bytes(self.node_load(node), own_bytes)
    }
}

/// Returns the space that a group may have on a node with `load`, of which it has `own_bytes`. It may always keep
/// those, so that a conversion can relieve a full node.
fn room_bytes(load: NodeLoad, own_bytes: u64) -> u64 {
    load.bytes_at(FULL_PERCENT).saturating_sub(load.bytes).saturating_add(own_bytes)
}
