//! Groups with several copysets. A group gains copysets as it grows, so that its data is on many nodes. A
//! lost node is then replaced in all its copysets at once, so that the repair uses many nodes too.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::balance::WINDOW_NODES;
use super::destination::{Request, Search};
use super::pass::Pass;
use super::repair::SPARE_PERCENT;
use crate::model::layout::stores::COPYSETS_MAX;
use crate::{Group, MoveCause, Name, NodeId, StoreKind};

impl<'a> Pass<'a> {
    /// Gives a further copyset to each group that has more than [`spread_bytes`](super::PlannerSettings::spread_bytes) in
    /// the average store of a copyset. Its owner then puts new data there.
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
    /// Among the replicas, the owner keeps its place for as long as it has space, so that it reads its own disks. Each other place
    /// goes to the node that shares the fewest copysets with the nodes of the earlier places, so that the data of a lost node has
    /// many sources. Then it goes to the node that is in the fewest copysets, and then to the least utilised one.
    fn further_copyset(&self, group: &Group, kind: StoreKind) -> Option<Vec<NodeId>> {
        let layout = group.layout_of(kind);
        let bytes =
            self.settings.spread_bytes.min(group.used_bytes(kind) / (layout.copysets.len() as u64 + 1));
        let has_space = |node: NodeId| {
            group.admits(node)
                && self.node(node).is_eligible
                && self.node(node).free_bytes(SPARE_PERCENT) > bytes
        };
        let copysets_with = |stores: u64| layout.copyset_masks().filter(move |it| it & stores != 0);
        let is_kept = |node: NodeId| kind == StoreKind::Replicas && node == group.owner && has_space(node);
        let candidates: Vec<_> =
            self.eligible().map(|(node, _)| node).filter(|node| has_space(*node)).collect();

        // Start from the first copyset, and replace one place after the other. The state machine can judge
        // only a whole copyset, and this way each candidate is tested in one.
        let (mut nodes, mut chosen_stores): (Vec<_>, _) = (layout.copyset_nodes(0).collect(), 0);
        for place in 0..nodes.len() {
            if is_kept(nodes[place]) {
                continue;
            }
            let mut candidates = candidates.clone();
            // The sort is stable, so the least utilised node wins a tie.
            candidates.sort_by_cached_key(|node| {
                let own = copysets_with(layout.stores_on(*node));
                (own.clone().filter(|it| it & chosen_stores != 0).count(), own.count())
            });
            let suits = |node: &NodeId| {
                let mut changed = nodes.clone();
                changed[place] = *node;
                // The state machine refuses a copyset that exists already. As an intermediate result it is
                // acceptable, provided that a later place can still change.
                let is_step = || {
                    nodes[place + 1..].iter().any(|later| !is_kept(*later))
                        && layout
                            .copyset_masks()
                            .any(|it| changed.iter().all(|node| it & layout.stores_on(*node) != 0))
                };
                changed.iter().filter(|other| *other == node).count() == 1
                    && (is_step() || self.state.placer().with_copyset(group, kind, &changed).is_ok())
            };
            if let Some(node) = candidates.into_iter().find(suits) {
                nodes[place] = node;
            }
            chosen_stores |= layout.stores_on(nodes[place]);
        }
        let is_new = self.state.placer().with_copyset(group, kind, &nodes).is_ok();
        (is_new && nodes.iter().all(|node| has_space(*node))).then_some(nodes)
    }

    /// Replaces a node that must leave a group in every copyset for which a destination exists, so that these
    /// copysets are rebuilt at the same time. `first` is the request for the node's first copyset.
    ///
    /// Each move is planned on the layout that the earlier moves lead to, so they must be submitted in order.
    pub fn evacuate(&mut self, name: &'a Name, first: Request<'_>, reason: &str) {
        let Request { kind, from, cause, .. } = first;
        let mut group = Cow::Borrowed(first.group);
        let mut skip = 0;
        // Replacing the owner in the first copyset changes the owner. A later pass handles the node's other
        // copysets, when it is an ordinary node.
        let count = match kind == StoreKind::Replicas && from == group.owner {
            true => 1,
            false => group.layout_of(kind).copysets_with(from).count(),
        };
        for remaining in (0..count).rev() {
            let request = self.skipping(Request { group: &group, ..first }, skip);
            // A copyset that keeps the node must be skipped from now on. A copyset in which the node was
            // replaced no longer counts among the node's copysets, so `skip` then stays as it is.
            match self.evacuate_copyset(name, request, reason) {
                _ if remaining == 0 => {}
                None => skip += 1,
                Some(to) => match self.state.placer().with_replacement(&group, kind, (from, skip), to, cause)
                {
                    Ok(after) => group = Cow::Owned(after),
                    Err(_) => return,
                },
            }
        }
    }

    /// Searches like [`Self::search`], and prefers the nodes that send and receive the fewest other parts of the group. It also
    /// avoids a node with which the copyset would merge with another, because the group would only have to spread again.
    pub fn search_least_involved(&mut self, name: &Name, request: Request<'_>) -> Search {
        let layout = request.group.layout_of(request.kind);
        let from = request.from;
        // The moves of this pass have not changed the committed layout, so it shows all sources.
        let committed = self.state.catalog().groups()[name].layout_of(request.kind);
        let sources = committed.copyset_masks().filter(|it| it & committed.stores_on(from) != 0);
        let staying = layout.copyset_masks().nth(request.position()).unwrap_or(0) & !layout.stores_on(from);
        let merges = layout.copyset_masks().filter(|it| it & staying == staying);
        let receivers = layout.moves.iter().filter_map(|it| Some(1 << it.to?));
        // A node counts once for each copyset that has to send data, for each copyset that would become equal
        // to the changed one, and for each move that the node receives.
        let mut involvement = BTreeMap::<NodeId, usize>::new();
        for stores in sources.chain(merges).chain(receivers).filter(|_| layout.copysets.len() > 1) {
            layout.stores_in(stores).for_each(|store| *involvement.entry(store.node).or_default() += 1);
        }
        // Avoid all involved nodes at first, and then admit the less involved ones step by step.
        for least in involvement.values().copied().collect::<BTreeSet<_>>() {
            let avoided: Vec<_> =
                involvement.iter().filter(|(_, it)| **it >= least).map(|(node, _)| *node).collect();
            if let found @ Search::Found(_) = self.search(Request { avoided: &avoided, ..request }, |_| true)
            {
                return found;
            }
        }
        self.search(request, |_| true)
    }
}
