//! Changes of the classes of groups and devices, and of the node selectors of groups.
//!
//! Such a change opens no group again. The owner moves the chunks within each node that still suits the group. The store on any
//! other node becomes [misplaced](crate::Store::misplaced), and the planner replaces it.

use uuid::Uuid;

use super::State;
use crate::model::event::Outcome;
use crate::{DeviceClass, DeviceFilter, DeviceState, Event, Group, Name, NodeId, NodeSelector};

impl State {
    /// Applies [`Action::SetGroupDevices`](crate::Action::SetGroupDevices).
    pub(super) fn set_group_devices(
        &mut self,
        name: &Name,
        class: Option<DeviceClass>,
        selector: Option<&NodeSelector>,
        any_node: bool,
    ) -> Outcome {
        let filter = self.catalog.find_group(name)?.filter().changed(class, selector, any_node);
        let Some(after) = self.placer().with_filter(name, filter)? else { return Ok(Vec::new()) };
        let mut events = self.commit_layout(name, after);
        events.push(Event::GroupPolicyChanged { group: name.clone() });
        Ok(events)
    }

    /// Applies [`Action::SetDeviceClass`](crate::Action::SetDeviceClass).
    pub(super) fn set_device_class(&mut self, id: Uuid, class: DeviceClass) -> Outcome {
        let device = self.devices.find(id)?;
        let node = device.node;
        let former = device.class;
        let is_active = device.state == DeviceState::Active;
        if former == class {
            return Ok(Vec::new());
        }
        self.devices.check_class(class, Some(device))?;
        self.devices.set_class(id, class);
        let successor =
            |on, used: DeviceClass| (on == node && is_active && used.includes(former)).then_some(class);
        let mut events = vec![Event::DeviceClassChanged { device: id }];
        events.extend(self.mark_groups(self.stored_names(node), successor));
        Ok(events)
    }

    /// Follows a change of the labels of `node`.
    pub(super) fn follow_labels(&mut self, node: NodeId) -> Vec<Event> {
        self.mark_groups(self.stored_names(node), |_, _| None)
    }

    /// Follows a change of the active devices of `node`, which may now suit its misplaced stores.
    pub(super) fn follow_active_devices(&mut self, node: NodeId) -> Vec<Event> {
        self.rerank(node);
        let groups = self.catalog.misplaced_groups().filter(|(_, group)| group.is_stored_on(node));
        self.mark_groups(groups.map(|(name, _)| name.clone()).collect(), |_, _| None)
    }

    fn stored_names(&self, node: NodeId) -> Vec<Name> {
        self.catalog.stored_groups_of(node).map(|(name, _)| name.clone()).collect()
    }

    /// Runs [`Placer::mark_stores`](crate::Placer::mark_stores) for the groups `names`.
    pub(super) fn mark_groups(
        &mut self,
        names: Vec<Name>,
        successor: impl Fn(NodeId, DeviceClass) -> Option<DeviceClass>,
    ) -> Vec<Event> {
        let mut groups = Vec::new();
        for name in &names {
            let before = &self.catalog.groups()[name];
            let mut after = before.revised();
            self.placer().mark_stores(&mut after, &successor);
            if !after.has_placement_of(before) {
                groups.push(after.id);
                let revision = self.history.revise();
                self.catalog.reindex_group(name, |group| *group = Group { revision, ..after });
            }
        }
        Vec::from_iter((!groups.is_empty()).then(|| self.groups_reassigned(groups)))
    }
}

impl<'a> DeviceFilter<'a> {
    /// Returns this filter with the changes of an [`Action::SetGroupDevices`](crate::Action::SetGroupDevices).
    #[must_use]
    pub fn changed(
        self,
        class: Option<DeviceClass>,
        selector: Option<&'a NodeSelector>,
        any_node: bool,
    ) -> Self {
        Self { class: class.unwrap_or(self.class), nodes: selector.or(self.nodes.filter(|_| !any_node)) }
    }
}
