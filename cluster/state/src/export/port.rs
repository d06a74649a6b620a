//! SCSI identifiers of ports and target port groups. They are assigned once and persisted, because
//! reservations and multipath drivers remember them.
//!
//! There are three kinds:
//!
//! | Identifier | Identifies | Unique |
//! |---|---|---|
//! | portal group tag | an address of `[iscsi] listen` | in the node |
//! | relative target port identifier | a target at a portal group | in the node, while any are free |
//! | target port group | a volume group in a target | among the targets with that volume group |

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::model::Target;
use crate::{Event, Name, State};

/// Minimum size of the contiguous block of port identifiers per target.
const BLOCK_LEN_MIN: u16 = 4;

/// The SCSI identifiers of a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScsiPortIds {
    /// The relative target port identifier at each portal group, by portal group tag.
    pub ports: BTreeMap<u16, u16>,
    /// Offset added to a volume group's number to form its target port group id. It differs per target,
    /// because hosts treat a volume as one logical unit across all targets, and assume that port groups with
    /// the same id have the same state.
    #[serde(rename = "groups_behind")]
    pub port_group_offset: u16,
}

/// The set of identifiers in use, from 1 to 65535.
struct UsedIds(Vec<bool>, usize);

impl UsedIds {
    fn new(numbers: impl Iterator<Item = u16>) -> Self {
        let mut used = Self(vec![false; 1 << 16], 0);
        numbers.for_each(|number| used.add(number));
        used
    }

    fn add(&mut self, number: u16) {
        self.1 += usize::from(!std::mem::replace(&mut self.0[usize::from(number)], true));
    }

    /// Allocates the first free identifier of `candidates`, or else the next free one after its first entry.
    /// Returns that first entry if none is free.
    fn take(&mut self, mut candidates: impl Iterator<Item = u16> + Clone) -> u16 {
        let first = candidates.clone().next().unwrap_or(1);
        if self.1 == usize::from(u16::MAX) {
            return first;
        }
        let is_free = |number: &u16| !self.0[usize::from(*number)];
        let found = candidates.find(is_free).or_else(|| (first..=u16::MAX).chain(1..first).find(is_free));
        let number = found.unwrap_or(first);
        self.add(number);
        number
    }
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

impl State {
    /// Returns the address of each portal group, by tag.
    pub fn portals(&self) -> &BTreeMap<u16, SocketAddr> {
        &self.portals
    }

    /// Returns the portal group tag of each address in `listen`. A known address keeps its tag at any
    /// position. A new one gets its position in the list as its tag, or else the first free tag.
    pub fn portal_tags(&self, listen: &[SocketAddr]) -> Vec<u16> {
        let mut taken = BTreeSet::new();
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
    pub fn has_portals(&self, listen: &[SocketAddr]) -> bool {
        let tags = self.portal_tags(listen);
        listen.iter().zip(tags).all(|(address, tag)| self.portals.get(&tag) == Some(address))
    }

    /// Records the portals. An address that is no longer listed may return, so it keeps its tag until another
    /// address needs it.
    pub(crate) fn set_portals(&mut self, listen: &[SocketAddr]) -> Outcome {
        if self.has_portals(listen) {
            return Ok(Vec::new());
        }
        let tags = self.portal_tags(listen);
        self.portals.extend(tags.into_iter().zip(listen.iter().copied()));
        self.assign_port_ids();
        Ok(vec![Event::PortalsChanged])
    }

    /// Assigns identifiers to all ports that have none, oldest target first. Does nothing until the node has
    /// recorded its listen addresses. States of earlier releases then get the identifiers that those releases
    /// computed at every startup.
    pub(crate) fn assign_port_ids(&mut self) {
        let Some((&last, _)) = self.portals.last_key_value() else { return };
        let needs_ids = |target: &&Target| {
            target.port_ids.as_ref().is_none_or(|numbers| numbers.ports.len() < self.portals.len())
        };
        let pending = self.targets.values().filter(needs_ids);
        let mut pending: Vec<(u64, Uuid, Name)> =
            pending.map(|target| (target.created_ms, target.id, target.name.clone())).collect();
        pending.sort_unstable();
        let numbers = || self.targets.values().filter_map(|target| target.port_ids.as_ref());
        let mut ports = UsedIds::new(numbers().flat_map(|numbers| numbers.ports.values().copied()));
        let mut groups = UsedIds::new(numbers().map(|numbers| numbers.port_group_offset));
        let block_len = last.checked_next_power_of_two().unwrap_or(u16::MAX).max(BLOCK_LEN_MIN);
        for (_, id, name) in pending {
            let target = self.targets.get_mut(&name).expect("listed above");
            let numbers = target.port_ids.get_or_insert_with(|| ScsiPortIds {
                ports: BTreeMap::new(),
                port_group_offset: groups.take(candidate_offsets(id)),
            });
            for &tag in self.portals.keys() {
                numbers.ports.entry(tag).or_insert_with(|| ports.take(candidate_ports(id, tag, block_len)));
            }
        }
    }

    pub(crate) fn check_port_ids(&self, target: &Target) -> Result<(), String> {
        let Some(numbers) = &target.port_ids else {
            return ensure(self.portals.is_empty(), || "its ports have no identifiers".into());
        };
        ensure(numbers.ports.keys().eq(self.portals.keys()), || {
            "its ports do not match the node's portals".into()
        })?;
        let zero = numbers.port_group_offset == 0 || numbers.ports.values().any(|port| *port == 0);
        ensure(!zero, || "a port has identifier 0".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_shared_only_when_exhausted() {
        let mut used = UsedIds::new((1..=u16::MAX).filter(|number| *number != 7));
        let candidates = || candidate_ports(Uuid::from_u128(9), 1, 4);
        assert_eq!(used.take(candidates()), 7);
        assert_eq!(used.take(candidates()), 37);
    }
}
