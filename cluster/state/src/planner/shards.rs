//! The moves of shards off nodes that are lost, leaving or full. Unlike a replica, a shard never spans nodes.

use super::destination::{Part, Request, Search};
use super::pass::Pass;
use super::repair::{HEAL_PERCENT, SPARE_PERCENT, order_by_fit};
use crate::{FULL_PERCENT, Group, MoveCause, Name, NodeId};

impl<'a> Pass<'a> {
    /// Returns the groups of whose shards `node` is a home, with their size on it in bytes, the smallest first.
    pub fn shards_on(&self, node: NodeId) -> Vec<(u64, &'a Name, &'a Group)> {
        let homes = self.movable_groups(node).filter(|(_, group)| group.shard_nodes.contains(&node));
        let mut shards: Vec<_> = homes.map(|(name, group)| (group.usage.shard_bytes, name, group)).collect();
        shards.sort_by_key(|(bytes, ..)| *bytes);
        shards
    }

    /// Returns a request to replace `from` as the home of a shard of `group`.
    pub fn shard_request(
        &self,
        group: &'a Group,
        from: NodeId,
        cause: MoveCause,
        percent_max: u64,
    ) -> Request<'a> {
        let bytes = group.usage.shard_bytes;
        Request { part: Part::Shard, bytes, ..self.request(group, from, cause, percent_max) }
    }

    /// Replaces the homes that are down or have no working device, the most endangered group first.
    pub fn heal_shards(&mut self) {
        let (state, mut endangered) = (self.state, Vec::new());
        for node in self.nodes_where(|_, view| !view.is_working && view.stored > 0) {
            let Some(is_overdue) = self.is_lost(node) else { continue };
            for (_, name, group) in self.shards_on(node) {
                let needed = group.policy.erasure_code.map_or(0, |code| code.data());
                let spare = state.placer().complete_shards(group).saturating_sub(needed);
                endangered.extend((is_overdue || spare == 0).then_some((spare, name, node)));
            }
        }
        endangered.sort_unstable();
        for (_, name, node) in endangered {
            if self.may_change(name) {
                let request =
                    self.shard_request(&state.catalog().groups()[name], node, MoveCause::Heal, FULL_PERCENT);
                self.evacuate_shard(name, request, self.loss_reason(node));
            }
        }
    }

    /// Moves the shards off `node`, which is being drained.
    pub fn drain_shards(&mut self, node: NodeId, reason: &str) {
        for (_, name, group) in self.shards_on(node).into_iter().rev() {
            if self.is_idle(name) {
                let request = self.shard_request(group, node, MoveCause::Drain, FULL_PERCENT);
                self.evacuate_shard(name, request, reason.to_owned());
            }
        }
    }

    /// Moves shards off the full `node`, and returns the part of `excess_bytes` that remains.
    pub fn relieve_shards(&mut self, node: NodeId, mut excess_bytes: u64, reason: &str) -> u64 {
        let mut shards = self.shards_on(node);
        order_by_fit(&mut shards, excess_bytes);
        for (bytes, name, group) in shards.into_iter().filter(|(bytes, ..)| *bytes > 0) {
            if excess_bytes == 0 {
                break;
            }
            let request = self.shard_request(group, node, MoveCause::Full, SPARE_PERCENT);
            match self.search(request, |_| true) {
                Search::Found(to) if self.is_idle(name) => {
                    self.replace_part(name, request, to, reason.to_owned())
                }
                Search::Found(_) | Search::Busy => {}
                Search::NoSpace | Search::NoDomain => continue,
            }
            excess_bytes = excess_bytes.saturating_sub(bytes);
        }
        excess_bytes
    }

    /// Finds a place for a shard that must leave its node.
    pub fn evacuate_shard(&mut self, name: &'a Name, request: Request<'a>, reason: String) {
        let Request { group, from, cause, .. } = request;
        let index = group.shard_index(from).expect("the node is a home");
        // A former home still has most of the shards.
        let former = group.draining_shard_nodes(index).find(|node| self.can_take_back(request, *node));
        let mut search = former.map_or_else(|| self.search(request, |_| true), Search::Found);
        if search == Search::NoSpace && cause == MoveCause::Heal {
            search = self.search(Request { percent_max: HEAL_PERCENT, ..request }, |_| true);
        }
        match search {
            Search::Found(to) => self.replace_part(name, request, to, reason),
            Search::Busy => {}
            Search::NoSpace => self.mark_stuck(name, "no suitable node has enough free space for its shard"),
            Search::NoDomain => self.mark_stuck(name, "no further failure domain is available for its shard"),
        }
    }
}
