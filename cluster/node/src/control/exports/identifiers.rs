//! The NVMe identifiers that must differ between the nodes of a cluster. They derive from a node's slot.

use std::ops::RangeInclusive;

use ashlar_state::NODES_MAX;

/// The highest controller id that the specification allows.
const CNTLID_MAX: u16 = 0xFFEF;

/// Tiers of slots: the number of slots, and the controller ids that each has in every subsystem. There are too few ids to give every node
/// of the largest cluster enough, so the first nodes get more.
const CNTLID_TIERS: [(u16, u16); 3] = [(8, 4096), (32, 512), (NODES_MAX as u16 - 40, 16)];

/// The number of port ids per slot. The configuration allows no more addresses.
const PORT_IDS: u16 = 63;

/// Returns the controller ids of the node in `slot`. A node without peers may exceed its range if it is
/// configured for more than that many controllers.
pub(super) fn controller_ids(slot: u16, is_alone: bool, controllers_max: u16) -> RangeInclusive<u16> {
    let mut first = 1;
    let mut index = slot;
    for (slots, ids) in CNTLID_TIERS {
        if index < slots {
            let first = first + index * ids;
            return if is_alone && controllers_max > ids { 1..=CNTLID_MAX } else { first..=first + ids - 1 };
        }
        (first, index) = (first + slots * ids, index - slots);
    }
    unreachable!("the control state has no slot beyond NODES_MAX")
}

/// Returns the port id of the address at `index` of the node in `slot`.
pub(super) fn port_id(slot: u16, index: usize) -> u16 {
    slot * PORT_IDS + index as u16 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_ids_of_all_slots_are_disjoint() {
        let mut next = 1;
        for slot in 0..NODES_MAX as u16 {
            let ids = controller_ids(slot, false, u16::MAX);
            assert!(*ids.start() == next && !ids.is_empty());
            next = ids.end() + 1;
        }
        assert!(next - 1 <= CNTLID_MAX);
        assert_eq!(controller_ids(0, true, 4096), 1..=4096);
        assert_eq!(controller_ids(0, true, 4097), 1..=CNTLID_MAX);
    }
}
