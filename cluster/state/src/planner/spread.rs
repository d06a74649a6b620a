//! The copysets that a group gains as it grows, so that its data and the repair of a lost node use many nodes.

use super::balance::WINDOW_NODES;
use super::pass::Pass;
use super::repair::SPARE_PERCENT;
use crate::model::layout::stores::COPYSETS_MAX;
use crate::{Group, MoveCause, NodeId, StoreKind};

impl Pass<'_> {
    /// Gives a further copyset to each group that has more than [`spread_bytes`](super::PlannerSettings::spread_bytes) of
    /// data per copyset. Its owner then puts new data there.
    pub fn spread(&mut self) {
        let state = self.state;
        let due: Vec<_> = state.catalog.layouts_denser_than(self.settings.spread_bytes).collect();
        // Groups that find no further nodes stay due, and must not make each pass expensive.
        let windows = due.len().div_ceil(WINDOW_NODES).max(1) as u64;
        for &(id, kind) in
            due.chunks(WINDOW_NODES).nth((self.seen.pass % windows) as usize).unwrap_or_default()
        {
            let (name, group) = state.catalog().group_by_id(id).expect("the index lists existing groups");
            let layout = group.layout_of(kind);
            if layout.copysets.len() >= COPYSETS_MAX || !self.may_change(name) || !self.is_at_rest(group) {
                continue;
            }
            let Some(nodes) = self.further_copyset(group, kind) else { continue };
            let to = nodes.iter().copied().find(|node| layout.copyset_with(*node) != Some(0));
            let reason = match layout.copysets.len() {
                1 => "it has outgrown its copyset".into(),
                count => format!("it has outgrown its {count} copysets"),
            };
            self.add_copyset(name, kind, nodes, MoveCause::Balance, (None, to), reason);
        }
    }

    /// Returns the nodes of a new copyset for `group`, or `None` if there is no such copyset with enough space.
    ///
    /// Among the replicas, the owner keeps its place for as long as it has space, so that it reads its own disks. Each other place goes to the
    /// node that is in the fewest copysets of the group, and then to the least utilised one.
    fn further_copyset(&self, group: &Group, kind: StoreKind) -> Option<Vec<NodeId>> {
        let layout = group.layout_of(kind);
        let data_bytes =
            self.settings.spread_bytes.min(group.data_bytes(kind) / (layout.copysets.len() as u64 + 1));
        let bytes = data_bytes / u64::from(group.stores_needed_for_reads(kind));
        let has_space = |node: NodeId| {
            group.admits(node)
                && self.node(node).is_eligible
                && self.node(node).free_bytes(SPARE_PERCENT) > bytes
        };
        let copysets_on =
            |node: NodeId| layout.copyset_masks().filter(|it| it & layout.stores_on(node) != 0).count();
        let mut candidates: Vec<_> =
            self.eligible().map(|(node, _)| node).filter(|node| has_space(*node)).collect();
        candidates.sort_by_cached_key(|node| copysets_on(*node));

        let mut nodes: Vec<_> = layout.copyset_nodes(0).collect();
        for place in 0..nodes.len() {
            if kind == StoreKind::Replicas && nodes[place] == group.owner && has_space(group.owner) {
                continue;
            }
            let suits = |node: &NodeId| {
                let mut changed = nodes.clone();
                changed[place] = *node;
                changed.iter().filter(|other| *other == node).count() == 1
                    && self.state.placer().with_copyset(group, kind, &changed).is_ok()
            };
            if let Some(node) = candidates.iter().copied().find(suits) {
                nodes[place] = node;
            }
        }
        let is_new = self.state.placer().with_copyset(group, kind, &nodes).is_ok();
        (is_new && nodes.iter().all(|node| has_space(*node))).then_some(nodes)
    }
}
