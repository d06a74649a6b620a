//! Warnings about the links to other nodes.

use std::collections::BTreeSet;

use ashlar_peer::{BadLink, Routes, Symptom};
use ashlar_state::{NodeId, State};

/// Returns both ends of each faulty link from this node.
pub(crate) fn bad_links(routes: &Routes, state: &State) -> BTreeSet<(NodeId, NodeId)> {
    routes.bad_links().into_iter().map(|link| (state.local_node(), NodeId(link.peer.0))).collect()
}

/// Returns a warning for each faulty link from this node.
pub(crate) fn warnings(routes: &Routes, state: &State) -> Vec<String> {
    let name = |node: ashlar_peer::NodeId| state.membership().node_name(NodeId(node.0));
    let warning = |BadLink { peer, symptom, relay }| {
        let (local, other) = (state.membership().node_name(state.local_node()), name(peer));
        let route = match relay {
            Some(relay) => format!("its traffic goes through node {} until it works again", name(relay)),
            None => "no other node offers a better path".to_owned(),
        };
        let address =
            state.membership().nodes().get(&NodeId(peer.0)).and_then(|node| node.profile.peer_address);
        let address = address.map_or_else(|| "its peer address".to_owned(), |address| address.to_string());
        let advice = match symptom {
            Symptom::Unreachable => {
                format!("Check the cables, routes and firewalls between node {local} and {address}")
            }
            // A handshake can fill a packet.
            Symptom::Silent => format!("Check the firewalls and the MTU between node {local} and {address}"),
            Symptom::DropsLargePackets => {
                "Check that both nodes and all switches between them have the same MTU".to_owned()
            }
            Symptom::Slow => {
                "Check the interfaces and switches between them for errors and congestion".to_owned()
            }
        };
        format!("the link from node {local} to node {other} {symptom}; {route}. {advice}")
    };
    routes.bad_links().into_iter().map(warning).collect()
}
