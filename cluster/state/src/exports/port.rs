//! SCSI identifiers of ports and target port groups. They are assigned once and persisted, because
//! reservations and multipath drivers remember them.
//!
//! There are three kinds:
//!
//! | Identifier | Identifies | Unique |
//! |---|---|---|
//! | portal group tag | an address of `[iscsi] listen` | in the cluster |
//! | relative target port identifier | a target at a portal group | in the cluster, while any are free |
//! | target port group | a volume group in a target on a node | among all paths to that volume group |

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use uuid::Uuid;

use super::Exports;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{ApiErrorKind, Event, Map, Name, NodeId, Reason, ScsiPortIds, Target};

/// Minimum size of the contiguous block of port identifiers per target.
const BLOCK_LEN_MIN: u16 = 4;

impl Exports {
    /// Returns the address of each portal group of the cluster, by tag.
    pub fn portals(&self) -> &Map<u16, SocketAddr> {
        &self.portals
    }

    /// Returns the node of each portal group, by tag.
    pub fn portal_nodes(&self) -> &Map<u16, NodeId> {
        &self.portal_nodes
    }

    /// Returns the tags of the portal groups of other nodes than `local`.
    fn foreign_tags(&self, local: NodeId) -> BTreeSet<u16> {
        self.portal_nodes.iter().filter(|(_, node)| **node != local).map(|(tag, _)| *tag).collect()
    }

    /// Returns the portal group tag of each of the addresses of `node` in `listen`. A known address keeps
    /// its tag at any position. A new one gets its position in the list as its tag, or else the first free tag.
    pub fn portal_tags(&self, node: NodeId, listen: &[SocketAddr]) -> Vec<u16> {
        let mut taken = self.foreign_tags(node);
        let known = |address: &SocketAddr| {
            let own = self.portals.iter().find(|(tag, at)| *at == address && !taken.contains(*tag));
            own.map(|(&tag, _)| tag).filter(|&tag| taken.insert(tag))
        };
        let known: Vec<_> = listen.iter().map(known).collect();
        let mut position = 0;
        let tag = |known: Option<u16>| {
            position += 1;
            known.unwrap_or_else(|| {
                let free = std::iter::once(position).chain(1..).find(|tag| !taken.contains(tag));
                let tag = free.expect("fewer addresses than numbers");
                taken.insert(tag);
                tag
            })
        };
        known.into_iter().map(tag).collect()
    }

    /// Returns true if all of `listen` are recorded as portals.
    pub fn has_portals(&self, node: NodeId, listen: &[SocketAddr]) -> bool {
        let tags = self.portal_tags(node, listen);
        listen.iter().zip(tags).all(|(address, tag)| self.portals.get(&tag) == Some(address))
    }

    /// Records the portals. An address that is no longer listed may return, so it keeps its tag until another
    /// address needs it.
    pub(crate) fn set_portals(&mut self, node: NodeId, listen: &[SocketAddr]) -> Outcome {
        if self.foreign_tags(node).len() + listen.len() >= usize::from(u16::MAX) {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                "there are more iSCSI portals than portal group tags",
            ));
        }
        if self.has_portals(node, listen) {
            return Ok(Vec::new());
        }
        let tags = self.portal_tags(node, listen);
        for (tag, address) in tags.into_iter().zip(listen) {
            self.portals.insert(tag, *address);
            self.portal_nodes.insert(tag, node);
        }
        // The oldest target wins if several prefer the same identifier.
        let mut targets: Vec<_> =
            self.targets.values().map(|target| (target.created_ms, target.id, target.name.clone())).collect();
        targets.sort_unstable();
        for (_, _, name) in targets {
            self.assign_port_ids(&name);
        }
        Ok(vec![Event::PortalsChanged])
    }

    /// Gives the portal groups of node `from` to node `to`.
    pub(crate) fn reassign_portals(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        self.portal_nodes = self.portal_nodes.map_values(one);
    }

    /// Assigns identifiers to the ports of a target that have none. Does nothing while there are no portals.
    pub(super) fn assign_port_ids(&mut self, name: &Name) {
        let Some((&last, _)) = self.portals.last_key_value() else { return };
        let block_len = last.checked_next_power_of_two().unwrap_or(u16::MAX).max(BLOCK_LEN_MIN);
        let target = self.targets.get_mut(name).expect("the target exists");
        let id = target.id;
        let index = &mut self.index;
        let numbers = target.port_ids.get_or_insert_with(|| ScsiPortIds {
            ports: BTreeMap::new(),
            port_group_offset: take_id(&mut index.port_group_offsets, candidate_offsets(id)),
            node_offsets: BTreeMap::new(),
        });
        for node in self.portal_nodes.values().filter(|node| **node != NodeId::FIRST) {
            let take = || take_id(&mut index.port_group_offsets, candidate_offsets(id));
            numbers.node_offsets.entry(node.0).or_insert_with(take);
        }
        for &tag in self.portals.keys() {
            let take = || take_id(&mut index.ports, candidate_ports(id, tag, block_len));
            numbers.ports.entry(tag).or_insert_with(take);
        }
    }

    pub(super) fn check_port_ids(&self, target: &Target) -> Result<(), String> {
        let Some(numbers) = &target.port_ids else {
            return ensure(self.portals.is_empty(), || "its ports have no identifiers".into());
        };
        ensure(numbers.ports.keys().eq(self.portals.keys()), || "its ports do not match the portals".into())?;
        let zero = numbers.port_group_offset == 0 || numbers.ports.values().any(|port| *port == 0);
        ensure(!zero, || "a port has identifier 0".into())
    }
}

/// Allocates an identifier from 1 to 65535 and counts it in `used`: the first free one of `candidates`, or
/// else the next free one after its first entry, or that entry if none is free.
fn take_id(used: &mut Map<u16, usize>, mut candidates: impl Iterator<Item = u16> + Clone) -> u16 {
    let first = candidates.clone().next().unwrap_or(1);
    let is_free = |number: &u16| !used.contains_key(number);
    let number = if used.len() == usize::from(u16::MAX) {
        first
    } else {
        candidates.find(is_free).or_else(|| (first..=u16::MAX).chain(1..first).find(is_free)).unwrap_or(first)
    };
    used.update(number, |users| *users += 1);
    number
}

/// Returns a target's candidate port identifiers at the portal group `tag`, in order of preference.
/// `block_len` is the size of each target's block of identifiers.
fn candidate_ports(id: Uuid, tag: u16, block_len: u16) -> impl Iterator<Item = u16> + Clone {
    let blocks = u16::MAX / block_len;
    let own = (id.as_u128() % u128::from(blocks)) as u16;
    (own..blocks).chain(0..own).map(move |position| position * block_len + (tag - 1) % block_len + 1)
}

/// Returns a target's candidate offsets for target port group ids, in order of preference.
fn candidate_offsets(id: Uuid) -> impl Iterator<Item = u16> + Clone {
    let own = ((id.as_u128() as u32).saturating_sub(1) % u32::from(u16::MAX)) as u16 + 1;
    (own..=u16::MAX).chain(1..own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_shared_only_when_exhausted() {
        let mut used = (1..=u16::MAX).filter(|number| *number != 7).map(|number| (number, 1)).collect();
        let candidates = || candidate_ports(Uuid::from_u128(9), 1, 4);
        assert_eq!(take_id(&mut used, candidates()), 7);
        assert_eq!(take_id(&mut used, candidates()), 37);
    }
}
