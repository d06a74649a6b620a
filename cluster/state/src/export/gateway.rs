//! Which nodes export a target, and at which addresses.

use core::net::SocketAddr;

use crate::{AnaState, Group, Name, Node, NodeId, NodeProfile, NodeRole, State, Target, Volume};

impl State {
    /// Returns the nodes that export the targets, in the order of their ids.
    pub fn gateways(&self) -> impl Iterator<Item = &Node> {
        self.nodes().values().filter(|node| !node.removed && node.profile.roles.contains(&NodeRole::Gateway))
    }

    /// Returns the targets that the local node exports: all of them, unless it lacks the gateway role.
    pub fn local_targets(&self) -> impl Iterator<Item = &Target> {
        let is_gateway = self.node().is_none_or(|node| node.profile.roles.contains(&NodeRole::Gateway));
        self.targets.values().filter(move |_| is_gateway)
    }

    /// Returns the only node through which hosts can reach `volume`, or `None` if every gateway exports it.
    pub fn bound_node(&self, volume: &Volume) -> Option<NodeId> {
        (!volume.backing.is_log()).then(|| self.owner_of(volume))
    }

    /// Returns the node that owns all volumes of `target`, or `None` if they have no common owner.
    pub fn node_of_target(&self, target: &Target) -> Option<NodeId> {
        let mut owners = target.namespaces.values().map(|volume| self.owner_of(&self.volumes[volume]));
        owners.next().filter(|first| owners.all(|owner| owner == *first))
    }
}

impl Target {
    /// Returns the state of the paths to `group` through `node`. Only the owner's paths are optimized; the state
    /// that an operator has set applies to all nodes.
    pub fn path_state(&self, name: &Name, group: &Group, node: NodeId) -> AnaState {
        match self.ana_state(name) {
            AnaState::Optimized if group.owner != node => AnaState::NonOptimized,
            configured => configured,
        }
    }

    /// Returns the addresses at which hosts reach this target on `node`, each with the index of its entry in
    /// `recorded`, which is one of the node's two lists of addresses.
    pub fn addresses_on(&self, node: &NodeProfile, recorded: &[SocketAddr]) -> Vec<(usize, SocketAddr)> {
        let is_listed = |address: &SocketAddr| {
            let covers = |listen: &SocketAddr| {
                listen == address || listen.ip().is_unspecified() && listen.port() == address.port()
            };
            self.listen.is_empty() || self.listen.iter().any(covers)
        };
        let resolved = recorded.iter().map(|address| node.resolve(*address)).enumerate();
        resolved.filter(|(_, address)| !address.ip().is_unspecified() && is_listed(address)).collect()
    }
}
