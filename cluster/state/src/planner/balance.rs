//! The moves that even out utilisation and ownership.

use std::cmp::Reverse;

use super::destination::{Request, Search};
use super::pass::{NodeView, POINT, Pass, Place, level};
use super::repair::order_by_fit;
use crate::model::layout::usage::saturate;
use crate::{FULL_PERCENT, MoveCause, NodeId, NodeLoad, StoreKind};

/// The difference in utilisation above which two nodes are out of balance.
const SPREAD_LEVEL: u64 = 8 * POINT;

/// The least by which a move narrows the difference between its two nodes. Each move thus lowers the variance of
/// the utilisation, and no sequence of moves can return to its start.
const GAIN_LEVEL: u64 = 2 * POINT;

/// Maximum number of nodes whose groups one rule of a pass examines. An imbalance that cannot be fixed, as between
/// racks of different sizes, therefore costs the same in a cluster of any size.
pub(super) const WINDOW_NODES: usize = 32;

impl Pass<'_> {
    /// Returns the at most [`WINDOW_NODES`] of `nodes` that this pass examines. Successive passes cover them
    /// all.
    pub fn window<'n>(&self, nodes: &'n [NodeId]) -> &'n [NodeId] {
        let windows = nodes.len().div_ceil(WINDOW_NODES).max(1) as u64;
        nodes.chunks(WINDOW_NODES).nth((self.seen.pass % windows) as usize).unwrap_or_default()
    }

    /// Moves replicas and shards from the fullest nodes to the emptiest, unless more urgent moves are in flight.
    pub fn balance_utilisation(&mut self) {
        // Balancing would compete with those moves for bandwidth, and they will change the utilisation
        // anyway.
        if self.most_urgent().is_some_and(|cause| cause < MoveCause::Locality) {
            return;
        }
        let Some(lowest) = self.eligible().next().map(|(_, view)| view.level()) else { return };
        let sources = self.eligible().rev().take_while(|(_, view)| view.level() > lowest + SPREAD_LEVEL);
        let sources: Vec<_> = sources.map(|(node, _)| node).collect();
        let total = |part: fn(&NodeLoad) -> u64| {
            saturate(self.eligible().map(|it| u128::from(part(&it.1.load))).sum())
        };
        let all = NodeLoad { capacity_bytes: total(|it| it.capacity_bytes), ..NodeLoad::default() };
        let mean = level(&all, total(|it| it.bytes));
        for &node in self.window(&sources) {
            self.shed(node, mean, true);
        }
        // A move that overshoots the mean may have to be corrected later. Such a move is therefore made only
        // while no other move is in flight or chosen, and thus one at a time.
        for &node in self.window(&sources) {
            if self.most_urgent().is_none() {
                self.shed(node, mean, false);
            }
        }
    }

    /// Moves one shard or replica off `node` if that improves the balance. With `is_direct`, both nodes must
    /// also move towards the `mean` utilisation, and end at most half of [`SPREAD_LEVEL`] beyond it.
    fn shed(&mut self, node: NodeId, mean: u64, is_direct: bool) {
        let state = self.state;
        let source = self.node(node);
        let high = source.level();
        if is_direct && high <= mean {
            return;
        }
        let floor = mean.saturating_sub(SPREAD_LEVEL / 2);
        let mut places = self.places_on(node);
        order_by_fit(&mut places, source.load.bytes.saturating_sub(source.load.bytes_at(mean / POINT)));
        for Place { name, group, kind, bytes } in places {
            let after = level(&source.load, source.load.bytes.saturating_sub(bytes));
            // Two kinds of store stay where they are. A small group has several copysets only because it has
            // outgrown a node, which it is then meant to fill. And the owner of a wide group stays in its
            // copysets, so that it reads from its own disks.
            let is_wide = group.used_bytes(kind) > self.settings.spread_bytes;
            let is_replica = kind == StoreKind::Replicas;
            let is_bound =
                group.layout_of(kind).copysets.len() > 1 && (!is_wide || (is_replica && node == group.owner));
            let must_stay = is_bound || (is_replica && group.preferred_owner() == Some(node));
            if bytes == 0 || (is_direct && after < floor) || must_stay {
                continue;
            }
            if !self.may_optimise(name, group) || !self.is_at_rest(group) {
                continue;
            }
            // The two nodes must not merely trade places, or the next pass would move the replica back. The
            // destination must end below the source's former level, and the source above the destination's.
            let improves = |view: &NodeView| {
                let raised = level(&view.load, view.load.bytes.saturating_add(bytes));
                raised + GAIN_LEVEL <= high
                    && view.level() + GAIN_LEVEL <= after
                    && (!is_direct || raised <= mean + SPREAD_LEVEL / 2)
            };
            let request = self.request(group, kind, node, MoveCause::Balance, FULL_PERCENT);
            let request = Request { level_max: high.saturating_sub(SPREAD_LEVEL), ..request };
            if let Search::Found(to) = self.search(request, improves) {
                let reason = format!(
                    "node {} is {} % full, and node {} {} %",
                    state.membership().node_name(node),
                    source.load.percent(),
                    state.membership().node_name(to),
                    self.node(to).load.percent()
                );
                return self.replace(name, request, to, reason);
            }
        }
    }

    /// Moves the ownership of groups to replica nodes that own clearly fewer groups.
    pub fn balance_ownership(&mut self) {
        let state = self.state;
        // Moving one group evens nothing out unless the difference is at least 2. The ratio keeps nodes with
        // hundreds of groups from pausing I/O for a negligible gain.
        let is_uneven = |high: usize, low: usize| high >= low + 2 && 3 * high > 4 * low;
        let fewest = self.eligible().filter(|(_, view)| view.stored > 0).map(|(_, view)| view.owned).min();
        let mut sources = self
            .nodes_where(|_, view| view.is_eligible && fewest.is_some_and(|low| is_uneven(view.owned, low)));
        sources.sort_by_key(|node| Reverse(self.node(*node).owned));
        for &node in self.window(&sources) {
            for (name, group) in state
                .catalog()
                .groups_of(node)
                .filter(|(_, it)| it.can_fail_over() && it.preferred_owner().is_none())
            {
                let source = self.node(node);
                if source.intents >= self.settings.moves_per_node {
                    break;
                }
                let others = group.replica_nodes().filter(|to| {
                    is_uneven(source.owned, self.node(*to).owned)
                        && self.may_own(*to)
                        && state.master_keys().can_open(*to, group)
                        && !self.lacks_data(group, *to)
                });
                if let Some(to) = others.min_by_key(|to| self.node(*to).owned)
                    && self.may_optimise(name, group)
                    && self.is_at_rest(group)
                {
                    let from = state.membership().node_name(node);
                    let owned = self.node(to).owned;
                    let reason = format!(
                        "node {from} owns {} groups, and node {} {owned}",
                        source.owned,
                        state.membership().node_name(to)
                    );
                    self.move_owner(name, to, MoveCause::Balance, reason);
                }
            }
        }
    }
}
