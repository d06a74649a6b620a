//! The state generation, which advances with changes that the storage engine stores data for. Devices record
//! it, so that a rollback to a state restored from a backup can be detected.
//!
//! Each node has its own generation. With a common one, changes on other nodes would advance a restored state
//! past the value that an offline node has recorded.
//!
//! A node records a generation only when it applies the entry, but stores chunks of groups regardless. After
//! the loss of a quorum, the state is therefore *unconfirmed* until it has been compared with the stored data.

use crate::{Map, NodeId, StateGeneration};

/// The state generation of each node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Generations {
    generations: Map<NodeId, StateGeneration>,
    unconfirmed_pool: Option<NodeId>,
}

impl Generations {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(generations: Map<NodeId, StateGeneration>, unconfirmed_pool: Option<NodeId>) -> Self {
        Self { generations, unconfirmed_pool }
    }

    /// Returns the generation of each node that has one.
    pub(crate) fn all(&self) -> &Map<NodeId, StateGeneration> {
        &self.generations
    }

    /// Returns the state generation of `node`.
    pub(crate) fn of(&self, node: NodeId) -> StateGeneration {
        self.generations.get(&node).copied().unwrap_or_default()
    }

    /// Advances the generation of `node`. `applied` is the number of commands applied so far.
    pub(crate) fn advance(&mut self, applied: u64, node: NodeId) {
        self.generations.update(node, |it| it.current = applied.max(it.current.saturating_add(1)));
    }

    /// Advances the generation of `node`, which has added a device.
    pub(crate) fn advance_for_device(&mut self, applied: u64, node: NodeId) {
        self.advance(applied, node);
        self.generations.update(node, |generation| generation.at_last_device = generation.current);
    }

    /// Adopts the `generation` that the devices of `node` have recorded. Returns false unless it is newer.
    pub(crate) fn adopt(&mut self, node: NodeId, generation: StateGeneration) -> bool {
        let is_newer = self.of(node).current < generation.current;
        if is_newer {
            self.generations.insert(node, generation);
            self.unconfirmed_pool = None;
        }
        is_newer
    }

    /// Drops the generation of a node whose record is deleted.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.generations.remove(&node);
    }

    /// Gives the generation of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        self.generations =
            self.generations.iter().map(|(node, generation)| (one(*node), *generation)).collect();
    }

    /// Returns the node that has recovered a lost quorum, until it has found no unlisted lane on its devices.
    pub(crate) fn unconfirmed_pool(&self) -> Option<NodeId> {
        self.unconfirmed_pool
    }

    /// Returns true if the devices of `node` may have lanes that only a lost part of the log lists.
    pub(crate) fn is_pool_unconfirmed(&self, node: NodeId) -> bool {
        self.unconfirmed_pool == Some(node)
    }

    /// Records that the devices of `node` may have lanes that the state does not list.
    pub(crate) fn unconfirm_pool(&mut self, node: NodeId) {
        self.unconfirmed_pool = Some(node);
    }

    /// Records that the state lists every lane of `node`. Returns false if that was known.
    pub(crate) fn confirm_pool(&mut self, node: NodeId) -> bool {
        self.unconfirmed_pool.take_if(|unconfirmed| *unconfirmed == node).is_some()
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    #[test]
    fn generation_advances_only_with_changes_that_the_engine_stores() {
        let mut state = State::default();
        let mut step = |action, current, at_last_device| {
            run(&mut state, [action]);
            assert_eq!(state.generation(), StateGeneration { current, at_last_device });
            assert_eq!(State::decode(&state.encode()).unwrap(), state);
        };
        step(Action::AddDevice(new_device("/dev/x")), 1, 1);
        step(Action::CreateVolume(log_volume("db")), 3, 1);
        step(Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: Some(1) }, 4, 1);
        step(Action::CreateVolume(new_volume("memory")), 4, 1);
        step(Action::DeleteSnapshot { snapshot: snapshot_name("db@a") }, 4, 1);
        step(Action::AddDevice(new_device("/dev/y")), 6, 6);
        step(Action::AcceptRollback { generation: StateGeneration { current: 3, at_last_device: 1 } }, 6, 6);
        step(Action::AcceptRollback { generation: StateGeneration { current: 9, at_last_device: 6 } }, 9, 6);
    }
}
