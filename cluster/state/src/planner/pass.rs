//! One pass of the planner: its view of the nodes, and the moves that it has chosen so far.
//!
//! A pass applies its rules once for each class that groups have. It then sees only the groups of that class, and of each node
//! only the devices of that class.

use std::collections::{BTreeMap, BTreeSet};

use super::destination::{Domains, Request};
use super::{Move, Observations, PlannerSettings};
use crate::{Action, DeviceClass, Group, MoveCause, Name, NodeId, NodeLoad, State, Store, StoreKind};

/// Maximum number of moves of a pass.
const MOVES_MAX: usize = 256;

/// One percentage point of utilisation, in the unit of [`level`].
pub(super) const POINT: u64 = 10_000;

/// Returns the utilisation of `load` with `bytes` of data, in parts per million.
pub(super) fn level(load: &NodeLoad, bytes: u64) -> u64 {
    let level = u128::from(bytes) * u128::from(100 * POINT) / u128::from(load.capacity_bytes.max(1));
    level.min(u32::MAX.into()) as u64
}

/// A node, as if the moves that are queued or chosen had been committed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NodeView {
    pub load: NodeLoad,
    /// True if it is up and has a working device of the class.
    pub is_working: bool,
    /// True if the node may get work, provided that it has a device: it has been up for long enough, is
    /// reachable, and is neither draining nor in maintenance.
    pub is_in_service: bool,
    /// True if the node is working and in service, so that it may get replicas and groups of the class.
    pub is_eligible: bool,
    /// The number of groups that the node owns, of all classes.
    pub owned: usize,
    /// The number of groups of the class that the node stores.
    pub stored: usize,
    /// The number of intents that the node must perform. Each handover of a group is one.
    pub intents: usize,
    /// The moves whose destination is the node.
    pub receiving: InFlight,
}

impl NodeView {
    pub fn level(&self) -> u64 {
        level(&self.load, self.load.bytes)
    }

    /// Returns the data that the node can take until it has a utilisation of `percent`, in bytes.
    pub fn free_bytes(&self, percent: u64) -> u64 {
        self.load.bytes_at(percent).saturating_sub(self.load.bytes)
    }
}

/// The number of moves to one node. Healing moves are also counted apart, because they do not wait for other
/// moves.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct InFlight {
    healing: usize,
    all: usize,
}

impl InFlight {
    fn add(&mut self, cause: MoveCause) {
        self.healing += usize::from(cause == MoveCause::Heal);
        self.all += 1;
    }

    /// Returns the number of moves that count against the limit for a new move with this `cause`.
    pub fn ahead_of(self, cause: MoveCause) -> usize {
        if cause == MoveCause::Heal { self.healing } else { self.all }
    }
}

/// The place of a node in a copyset of a group.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub name: &'a Name,
    pub group: &'a Group,
    pub kind: StoreKind,
    /// The size of the node's data of that copyset, in bytes.
    pub bytes: u64,
}

/// The data of a replacement that is queued or chosen, and thus not part of the loads in the state.
#[derive(Clone, Copy)]
struct Shift {
    class: DeviceClass,
    from: NodeId,
    to: NodeId,
    bytes: u64,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub(super) struct Proposed {
    pub moves: Vec<Move>,
    /// The groups that must leave a node but cannot, with the reason.
    pub stuck: BTreeMap<Name, &'static str>,
}

/// The working state of one pass. Its rules are in `repair`, `spread` and `balance`.
pub(super) struct Pass<'a> {
    pub state: &'a State,
    pub seen: &'a Observations,
    pub settings: &'a PlannerSettings,
    /// The class whose groups and devices the rules currently see.
    pub class: DeviceClass,
    /// The replacements that are queued or chosen, of all classes.
    shifts: Vec<Shift>,
    nodes: BTreeMap<NodeId, NodeView>,
    /// The eligible nodes by utilisation, then by their number of groups.
    by_level: BTreeSet<(u64, usize, NodeId)>,
    /// A cache of failed searches. An entry says that no eligible node below this utilisation is in a
    /// permitted failure domain.
    pub unsatisfiable: BTreeMap<Domains<'a>, u64>,
    /// The groups for which this pass has chosen a move. Later rules leave these groups alone, because the
    /// state does not show the move yet.
    chosen: BTreeSet<&'a Name>,
    /// The most urgent cause among the moves of replicas that are in flight or chosen.
    most_urgent: Option<MoveCause>,
    proposed: Proposed,
}

impl<'a> Pass<'a> {
    pub fn run(state: &'a State, seen: &'a Observations, settings: &'a PlannerSettings) -> Proposed {
        // A newer copy of the control state may still replace this one.
        if state.history.is_recovering() {
            return Proposed::default();
        }
        let (nodes, by_level, unsatisfiable, chosen, proposed) = Default::default();
        let mut pass = Self {
            state,
            seen,
            settings,
            class: DeviceClass::ANY,
            shifts: Vec::new(),
            nodes,
            by_level,
            unsatisfiable,
            chosen,
            most_urgent: None,
            proposed,
        };
        pass.view_nodes();
        // The planner remembers nothing between passes, so the limits on moves start from what the state
        // shows.
        pass.count_moves_in_flight();
        // All classes share the limits on moves. Without these first rounds, the ordinary repairs of one
        // class could use up the limits while a group of a later class has no redundancy left.
        if state.catalog().group_classes().nth(1).is_some() {
            for redundancy_max in [0, 1] {
                for class in state.catalog().group_classes() {
                    pass.view_class(class);
                    pass.follow_keys();
                    pass.heal(redundancy_max);
                }
            }
        }
        for class in state.catalog().group_classes() {
            pass.view_class(class);
            pass.apply_all_rules();
        }
        pass.proposed
    }

    /// Applies the rules to the current class. The order is their priority: an earlier rule gets the first
    /// choice of the groups, the destinations and the limits on moves.
    fn apply_all_rules(&mut self) {
        self.follow_keys();
        self.heal(u8::MAX);
        self.swap_back();
        self.gather_stores();
        self.hand_over();
        self.drain();
        self.relieve();
        self.replace_misplaced();
        self.follow_preferences();
        self.spread();
        if self.settings.balance {
            self.balance_utilisation();
            self.balance_ownership();
        }
    }

    /// Fills in the parts of each [`NodeView`] that do not depend on the class, and ends expired maintenance.
    fn view_nodes(&mut self) {
        let state = self.state;
        let seen = self.seen;
        for (&node, record) in state.membership().nodes() {
            if record.maintenance_until_ms.is_some_and(|until| until <= seen.now_ms) && !record.removed {
                let reason = format!("the maintenance of node {} has expired", record.name);
                let action = Action::SetMaintenance { node, until_ms: None };
                let cause = MoveCause::Drain;
                self.push(None, Move { action, cause, group: None, from: None, to: None, bytes: 0, reason });
            }
            let is_settled = seen.up_ms.get(&node).is_none_or(|up| *up >= self.settings.settle_ms);
            let view = NodeView {
                is_in_service: is_settled
                    && !state.membership().is_leaving(node)
                    && !seen.excluded.contains(&node),
                owned: state.catalog.owned_count(node),
                intents: state.intents.count_of(node),
                ..NodeView::default()
            };
            self.update(node, |it| *it = view);
        }
    }

    /// Makes `class` the current class, and recomputes the parts of each [`NodeView`] that depend on it.
    fn view_class(&mut self, class: DeviceClass) {
        let state = self.state;
        self.class = class;
        self.unsatisfiable.clear();
        for node in self.nodes_where(|_, _| true) {
            self.update(node, |it| {
                it.load = state.placer().class_load(node, class);
                it.is_working =
                    state.membership().incarnation_of(node).is_some() && it.load.capacity_bytes > 0;
                it.is_eligible = it.is_working && it.is_in_service;
                it.stored = state.catalog().class_group_count(node, class);
            });
        }
        // The loads have just been read from the state, which lacks the queued and chosen replacements.
        self.shifts.clone().into_iter().for_each(|shift| self.apply_shift(shift));
    }

    /// Counts the moves of earlier passes: those whose data is being copied, and those that are still queued
    /// as intents.
    fn count_moves_in_flight(&mut self) {
        let state = self.state;
        for (_, group) in state.catalog().moving_groups() {
            for layout in group.layouts() {
                for store in layout.stores_in(layout.receiving_stores()) {
                    // A move to a node that is down makes no progress, and must not hold up others.
                    if let Some(cause) = layout.moves_to(store.number).map(|(it, _)| it.cause).min()
                        && self.is_present(group, store)
                    {
                        self.count_move(store.node, cause);
                    }
                }
            }
        }
        // A queued move has not changed the layout yet. Unless it is counted, this pass would promise the
        // same space to another group.
        for intent in state.intents().all().values() {
            match (&intent.action, state.group_of(&intent.action)) {
                (&Action::ReplaceStore { kind, from, skip, to, cause, .. }, Some(group)) => {
                    self.count_replacement(
                        self.skipping(self.request(group, kind, from, cause, 0), skip),
                        to,
                    );
                }
                (Action::MoveGroup { to, .. }, Some(group)) => self.count_handover(group.owner, *to),
                _ => {}
            }
        }
    }

    fn count_move(&mut self, to: NodeId, cause: MoveCause) {
        self.update(to, |it| it.receiving.add(cause));
        self.most_urgent = Some(self.most_urgent.map_or(cause, |other| other.min(cause)));
    }

    fn count_replacement(&mut self, Request { group, from, cause, bytes, .. }: Request<'_>, to: NodeId) {
        let shift = Shift { class: group.class, from, to, bytes };
        self.shifts.push(shift);
        self.apply_shift(shift);
        self.count_move(to, cause);
    }

    /// Adds a replacement to the views of its two nodes, if it concerns devices of the current class.
    fn apply_shift(&mut self, Shift { class, from, to, bytes }: Shift) {
        if !class.overlaps(self.class) {
            return;
        }
        self.update(from, |it| {
            it.load.bytes = it.load.bytes.saturating_sub(bytes);
            it.load.draining_bytes = it.load.draining_bytes.saturating_add(bytes);
        });
        self.update(to, |it| {
            (it.load.bytes, it.stored) = (it.load.bytes.saturating_add(bytes), it.stored + 1)
        });
    }

    fn count_handover(&mut self, from: NodeId, to: NodeId) {
        self.update(from, |it| it.owned = it.owned.saturating_sub(1));
        self.update(to, |it| it.owned += 1);
    }

    /// Changes the view of `node`, and keeps the index by utilisation consistent with it.
    pub fn update(&mut self, node: NodeId, change: impl FnOnce(&mut NodeView)) {
        let view = self.nodes.entry(node).or_default();
        self.by_level.remove(&(view.level(), view.stored, node));
        change(view);
        if view.is_eligible {
            self.by_level.insert((view.level(), view.stored, node));
        }
    }

    pub fn node(&self, node: NodeId) -> NodeView {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Returns the places of `node` in the groups of the current class, the smallest first. If `node` is in
    /// several copysets of a layout, only the first counts. Omits the groups that cannot leave their node.
    pub fn places_on(&self, node: NodeId) -> Vec<Place<'a>> {
        let catalog = self.state.catalog();
        let groups = catalog
            .stored_groups_of(node)
            .filter(|(_, it)| it.class == self.class && !it.failure_domain.is_device());
        let of_group = |(name, group): (&'a Name, &'a Group)| {
            group.store_kinds().filter_map(move |kind| {
                let bytes = catalog.copyset_bytes(group, kind, group.layout_of(kind).copyset_with(node)?);
                Some(Place { name, group, kind, bytes })
            })
        };
        let mut places: Vec<_> = groups.flat_map(of_group).collect();
        places.sort_by_key(|place| place.bytes);
        places
    }

    /// Returns the nodes that match, ordered by id.
    pub fn nodes_where(&self, matches: impl Fn(NodeId, &NodeView) -> bool) -> Vec<NodeId> {
        self.nodes.iter().filter(|(node, view)| matches(**node, view)).map(|(node, _)| *node).collect()
    }

    /// Returns the eligible nodes, the least utilised first.
    pub fn eligible(&self) -> impl DoubleEndedIterator<Item = (NodeId, &NodeView)> {
        self.by_level.iter().map(|(.., node)| (*node, &self.nodes[node]))
    }

    pub fn most_urgent(&self) -> Option<MoveCause> {
        self.most_urgent
    }

    /// Returns true if all nodes of `store` are working.
    pub fn is_present(&self, group: &Group, store: &Store) -> bool {
        self.state.placer().store_works(group, store)
    }

    /// Returns true if `group` has all its replicas and shards, and none of them is moving.
    pub fn is_at_rest(&self, group: &Group) -> bool {
        !group.is_moving()
            && StoreKind::ALL
                .into_iter()
                .all(|kind| self.state.placer().complete_count(group, kind) == group.copyset_size(kind))
    }

    /// Returns true if this pass may still choose a move of the group `name`: the group is of the current
    /// class, has no move in this pass, is not postponed, and the state machine would let its layout change.
    pub fn may_change(&self, name: &Name) -> bool {
        self.proposed.moves.len() < MOVES_MAX
            && !self.chosen.contains(name)
            && !self.seen.postponed.contains(name)
            && self
                .state
                .catalog
                .changeable_group(&self.state.membership, name)
                .is_ok_and(|it| it.class == self.class)
    }

    /// Returns true if the group `name` [may change](Self::may_change) and has no intent. A move then neither
    /// fails a waiting request nor repeats a queued move.
    pub fn is_idle(&self, name: &Name) -> bool {
        self.may_change(name) && !self.state.intents.has_any(name)
    }

    /// Returns true if the group `name` is [idle](Self::is_idle) and is not being checked. Moves that are not
    /// urgent need this, because a new epoch would fail the check.
    pub fn may_optimise(&self, name: &Name, group: &Group) -> bool {
        self.is_idle(name) && self.state.operations.check_covering(group.owner, name).is_none()
    }

    pub fn mark_stuck(&mut self, name: &Name, reason: &'static str) {
        self.proposed.stuck.insert(name.clone(), reason);
    }

    /// Chooses `to` as the destination of `request`. The caller has verified that the state machine permits
    /// it.
    pub fn replace(&mut self, name: &'a Name, request: Request<'_>, to: NodeId, reason: String) {
        let (Request { kind, from, skip, cause, .. }, group) = (request, name.clone());
        let bytes = request.bytes.saturating_sub(request.kept_bytes(to));
        self.count_replacement(request, to);
        let action = Action::ReplaceStore { group, kind, from, skip, to, cause };
        self.push(
            Some(name),
            Move { action, cause, group: None, from: Some(from), to: Some(to), bytes, reason },
        );
    }

    /// Chooses to give a group the copyset `nodes`, in which the node `to` relieves the node `from`.
    pub fn add_copyset(
        &mut self,
        name: &'a Name,
        kind: StoreKind,
        nodes: Vec<NodeId>,
        cause: MoveCause,
        (from, to): (Option<NodeId>, Option<NodeId>),
        reason: String,
    ) {
        to.into_iter().for_each(|to| self.update(to, |it| it.stored += 1));
        let action = Action::AddCopyset { group: name.clone(), kind, nodes };
        self.push(Some(name), Move { action, cause, group: None, from, to, bytes: 0, reason });
    }

    /// Chooses to make the replica node `to` the owner.
    pub fn move_owner(&mut self, name: &'a Name, to: NodeId, cause: MoveCause, reason: String) {
        let from = self.state.catalog().groups()[name].owner;
        self.count_handover(from, to);
        self.update(from, |it| it.intents += 1);
        let action = Action::MoveGroup { group: name.clone(), to };
        self.push(
            Some(name),
            Move { action, cause, group: None, from: Some(from), to: Some(to), bytes: 0, reason },
        );
    }

    fn push(&mut self, name: Option<&'a Name>, step: Move) {
        self.chosen.extend(name);
        self.proposed.moves.push(Move { group: name.cloned(), ..step });
    }
}
