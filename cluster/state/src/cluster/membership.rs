//! Changes that the consensus layer decides, and that therefore are not actions: the creation of a cluster
//! and the removal of a member.

use std::collections::BTreeSet;

use crate::{
    ApiErrorKind, ApiToken, Cluster, Device, Event, Group, GroupUsage, Index, Map, Member, Name, NewNode,
    Node, NodeId, Operation, Reason, State,
};

impl State {
    /// Makes `bootstrap_node` a member of the new `cluster`, and drops all join tokens. Takes linear time.
    ///
    /// An existing record of the bootstrap node gets only its key and peer address. If that record has another id,
    /// as after the restore of a backup, the bootstrap node takes over everything that it owns.
    ///
    /// # Errors
    /// If the cluster or the bootstrap node is invalid. The state is then unchanged.
    pub fn bootstrap(
        &mut self,
        cluster: Cluster,
        bootstrap_node: NewNode,
        time_ms: u64,
    ) -> Result<(), Reason> {
        cluster.check()?;
        let node_id = bootstrap_node.node_id;
        let former = self.nodes.get(&node_id).or_else(|| self.find_node(&bootstrap_node.name).ok());
        let former =
            former.or_else(|| self.nodes.values().find(|node| node.id == bootstrap_node.id)).cloned();
        let former_id = former.as_ref().map(|node| node.node_id);
        let mut after = self.clone();
        if let Some(from) = former_id.or(self.nodes.is_empty().then_some(NodeId::FIRST))
            && from != node_id
        {
            after.reassign(from, node_id);
        }
        let new = Node::joined(bootstrap_node, after.free_slot(), time_ms);
        let (peer_address, public_key) = (new.profile.peer_address, new.public_key);
        let (removed, abandoned) = (false, false);
        let mut node =
            former.map_or(new, |former| Node { node_id, public_key, removed, abandoned, ..former });
        node.profile.peer_address = peer_address;
        after.store_node(node)?;
        if self.cluster.is_some() {
            // An intent that is pending here may have succeeded in the lost part of the log.
            after.discard_pending_work();
            after.suspend_imports();
            after.require_confirmation(node_id);
        }
        after.skip_lane_writers(time_ms);
        after.require_second_replica();
        (after.cluster, after.join_tokens) = (Some(cluster), Map::default());
        *self = after;
        Ok(())
    }

    /// Gives the objects of node `from` to node `to`, and removes the record of `from`.
    fn reassign(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        let all = |nodes: &BTreeSet<NodeId>| nodes.iter().copied().map(one).collect();
        self.nodes.remove(&from);
        self.incarnations.remove(&from);
        self.capacities.remove(&from);
        self.master_keys.nodes.remove(&from);
        self.groups = self.groups.map_values(|it| Group {
            owner: one(it.owner),
            replica_nodes: it.replica_nodes.iter().copied().map(one).collect(),
            members: it.members.iter().map(|member| Member { node: one(member.node), ..*member }).collect(),
            shard_nodes: it.shard_nodes.iter().copied().map(one).collect(),
            draining_shards: it
                .draining_shards
                .iter()
                .map(|it| Member { node: one(it.node), ..*it })
                .collect(),
            pinned: it.pinned.map(one),
            follows: it.follows.map(one),
            usage: GroupUsage {
                extension_bytes: it
                    .usage
                    .extension_bytes
                    .iter()
                    .map(|(node, bytes)| (one(*node), *bytes))
                    .collect(),
                ..it.usage
            },
            ..it
        });
        self.devices = self.devices.map_values(|it| Device { node: one(it.node), ..it });
        self.operations = self.operations.map_values(|it| Operation {
            nodes: all(&it.nodes),
            pending: all(&it.pending),
            ..it
        });
        self.tokens = self.tokens.map_values(|it| ApiToken { node: it.node.map(one), ..it });
        self.portal_nodes = self.portal_nodes.map_values(one);
        self.generations =
            self.generations.iter().map(|(node, generation)| (one(*node), *generation)).collect();
        self.discard_pending_work();
    }

    /// Drops all intents and tombstones. Required after a restore or a rebuild: the nodes may have completed
    /// them, and repeating them could destroy newer data.
    pub fn discard_pending_work(&mut self) {
        self.index = Index::build(self);
        let is_empty = |name: &&Name| self.volumes_of(name).next().is_none();
        for name in self.groups.keys().filter(is_empty).cloned().collect::<Vec<_>>() {
            self.delete_shared_group(&name);
        }
        (self.intents, self.tombstones) = Default::default();
        self.index = Index::build(self);
    }

    /// Records that `node` has left the cluster for good, and ends everything that waits for it.
    ///
    /// Its groups are never deleted, and its devices only if it was drained. If it keeps any, its record stays and
    /// is marked as removed.
    pub fn remove_node(&mut self, node: NodeId, time_ms: u64) -> Vec<Event> {
        if self.nodes.get(&node).is_none_or(|record| record.removed) {
            return Vec::new();
        }
        let mut ended = self.end_incarnation(node);
        let remove = |state: &mut State| {
            let cause = format!("node {} was removed from the cluster", state.node_name(node));
            let mut events = state.fail_intents(&Reason::new(ApiErrorKind::Unavailable, &cause));
            for id in state.local_operations().map(|operation| operation.id).collect::<Vec<_>>() {
                events.extend(state.finish_operation(id, Some(&cause), time_ms)?);
            }
            if let Some(token) = state.token_of_node(node).map(|token| token.name.clone()) {
                events.extend(state.revoke_token(&token)?);
            }
            state.drop_tombstones();
            // A join token tells its holder to trust the nodes that it names. A reusable one would also
            // readmit the removed node as soon as it started with an empty data directory.
            state.join_tokens = Map::default();
            let has_groups = state.local_groups().chain(state.stored_groups()).next().is_some();
            if has_groups || (state.local_devices().next().is_some() && !state.nodes[&node].draining) {
                state.nodes.get_mut(&node).expect("found above").removed = true;
            } else {
                state.delete_node(node);
            }
            events.push(Event::NodeRemoved { node });
            Ok(events)
        };
        ended.extend(self.transition(node, remove).expect("the node's own operations and token exist"));
        ended
    }
}
