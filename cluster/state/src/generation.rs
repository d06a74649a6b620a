//! The state generation, which advances with changes that the storage engine stores data for. Devices record
//! it, so that a rollback to a state restored from a backup can be detected.
//!
//! Each node has its own generation. With a common one, changes on other nodes would advance a restored state
//! past the value that an offline node has recorded.
//!
//! A node records a generation only when it applies the entry, but stores chunks of shared groups regardless. After
//! the loss of a quorum, the state is therefore *unconfirmed* until it has been compared with the stored data.

use serde::{Deserialize, Serialize};

use super::machine::apply::Outcome;
use super::{Event, Group, GroupId, NodeId, State};

/// Monotonic generation counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateGeneration {
    /// Advances when a log-structured volume, snapshot or device is added, or such a volume is resized or
    /// restored, on every node that stores it. Also advances when the node becomes a replica node of a group,
    /// and when an import ends.
    pub current: u64,
    /// The value of `current` when the last device was added.
    pub at_last_device: u64,
}

impl State {
    /// Returns the state generation of the local node.
    pub fn generation(&self) -> StateGeneration {
        self.generations.get(&self.local_node()).copied().unwrap_or_default()
    }

    /// Advances the generation of the nodes that store the data that `events` add or change.
    pub(super) fn advance_generation(&mut self, events: &[Event]) {
        let local = self.local_node();
        if events.iter().any(|event| matches!(event, Event::DeviceAdded { .. })) {
            self.advance_generation_of(local);
            self.generations.update(local, |generation| generation.at_last_device = generation.current);
        }
        let Some(group) = events.iter().find_map(|event| self.group_with_new_data(event)) else { return };
        // Any node can end an import. The other changes are made by the node that stores the group.
        let has_import_ended = events.iter().any(|event| matches!(event, Event::ImportEnded { .. }));
        let owner = if has_import_ended { group.owner } else { local };
        for node in if group.is_shared() { group.nodes().collect() } else { vec![owner] } {
            self.advance_generation_of(node);
        }
    }

    fn group_with_new_data(&self, event: &Event) -> Option<&Group> {
        match event {
            Event::DedupDomainJoined { group }
            | Event::ImportEnded { group }
            | Event::SnapshotCreated { group, .. }
            | Event::SnapshotRestored { group, .. } => self.groups.get(group),
            Event::VolumeCreated { volume } | Event::VolumeResized { volume, .. } => {
                self.groups.get(&self.volumes.get(volume).filter(|volume| volume.backing.is_log())?.group())
            }
            _ => None,
        }
    }

    pub(crate) fn advance_generation_of(&mut self, node: NodeId) {
        let applied = self.applied;
        self.generations.update(node, |it| it.current = applied.max(it.current.saturating_add(1)));
    }

    /// Adopts the `generation` that the devices have recorded, so that the state counts as current.
    pub(super) fn accept_rollback(&mut self, generation: StateGeneration) -> Outcome {
        if self.generation().current >= generation.current {
            return Ok(Vec::new());
        }
        self.generations.insert(self.local_node(), generation);
        self.unconfirmed_pool = None;
        self.groups = self.groups.map_values(|group| Group { is_unconfirmed: false, ..group });
        Ok([vec![Event::RollbackAccepted], self.suspend_imports()].concat())
    }

    /// Returns true if the devices of the local node may have lanes that only a lost part of the log lists.
    pub fn is_pool_unconfirmed(&self) -> bool {
        self.unconfirmed_pool == Some(self.local_node())
    }

    /// Marks the pool of `bootstrap_node`, and all groups that have lanes, as unconfirmed.
    pub(crate) fn require_confirmation(&mut self, bootstrap_node: NodeId) {
        self.unconfirmed_pool = Some(bootstrap_node);
        for name in self.groups.keys().filter(|name| self.has_log_volume(name)).cloned().collect::<Vec<_>>() {
            self.groups.get_mut(&name).expect("listed above").is_unconfirmed = true;
        }
    }

    /// Records that the state lists everything in `group`, or else every lane of the local node.
    pub(super) fn confirm_listed(&mut self, group: Option<GroupId>) -> Vec<Event> {
        let local = self.local_node();
        let was_unconfirmed = match group {
            None => self.unconfirmed_pool.take_if(|node| *node == local).is_some(),
            Some(id) => {
                let name = self.group_by_id(id).map(|(name, _)| name.clone());
                let group = name.and_then(|name| self.groups.get_mut(&name));
                group.is_some_and(|group| std::mem::take(&mut group.is_unconfirmed))
            }
        };
        Vec::from_iter(was_unconfirmed.then_some(Event::ListingConfirmed))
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
        step(Action::CreateVolume(log_volume("db")), 2, 1);
        step(Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: Some(1) }, 3, 1);
        step(Action::CreateVolume(new_volume("memory")), 3, 1);
        step(Action::DeleteSnapshot { snapshot: snapshot_name("db@a") }, 3, 1);
        step(Action::AddDevice(new_device("/dev/y")), 6, 6);
        step(Action::AcceptRollback { generation: StateGeneration { current: 3, at_last_device: 1 } }, 6, 6);
        step(Action::AcceptRollback { generation: StateGeneration { current: 9, at_last_device: 6 } }, 9, 6);
    }
}
