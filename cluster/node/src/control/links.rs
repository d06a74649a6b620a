//! Findings about the links to other nodes.

use std::collections::BTreeSet;

use ashlar_api::{Definition, Finding, codes};
use ashlar_peer::{BadLink, Routes, Symptom};
use ashlar_state::{NodeId, State};

/// Maximum number of links that one finding names.
const LINKS_LISTED_MAX: usize = 5;

/// Returns both ends of each faulty link from this node.
pub(crate) fn bad_links(routes: &Routes, state: &State) -> BTreeSet<(NodeId, NodeId)> {
    routes.bad_links().into_iter().map(|link| (state.local_node(), NodeId(link.peer.0))).collect()
}

/// Returns one finding for each kind of fault that the links from this node have. Its impact lists the relayed links.
pub(crate) fn findings(routes: &Routes, state: &State) -> Vec<Finding> {
    let membership = state.membership();
    let local = membership.node_name(state.local_node());
    let name = |node: ashlar_peer::NodeId| membership.node_name(NodeId(node.0));
    let far_end = |link: &BadLink| match membership
        .nodes()
        .get(&NodeId(link.peer.0))
        .and_then(|node| node.profile.peer_address)
    {
        Some(address) => format!("node {} ({address})", name(link.peer)),
        None => format!("node {}", name(link.peer)),
    };
    let detour = |link: &BadLink| {
        Some(format!("The traffic to node {} goes through node {}.", name(link.peer), name(link.relay?)))
    };
    let finding = |links: &[BadLink]| {
        let (definition, fault) = classify(links[0].symptom);
        let listed = links.iter().take(LINKS_LISTED_MAX);
        let mut peers = listed.clone().map(far_end).collect::<Vec<_>>().join(", ");
        if links.len() > LINKS_LISTED_MAX {
            peers += &format!(" and {} more", links.len() - LINKS_LISTED_MAX);
        }
        let finding = Finding::new(definition, &local, format!("Node {local} {fault} {peers}."));
        listed.filter_map(detour).fold(finding, Finding::impact)
    };
    let code = |link: &BadLink| classify(link.symptom).0.code;
    let mut links = routes.bad_links();
    links.sort_by_key(code);
    links.chunk_by(|a, b| code(a) == code(b)).map(finding).collect()
}

/// Returns the definition for `symptom`, and the words that stand between the two ends of the link.
fn classify(symptom: Symptom) -> (&'static Definition, &'static str) {
    match symptom {
        Symptom::Unreachable => (&codes::node::LINK_DOWN, "cannot connect to"),
        // A handshake can fill a packet.
        Symptom::Silent | Symptom::DropsLargePackets => {
            (&codes::node::LINK_DROPS_LARGE_PACKETS, "cannot exchange full-size packets with")
        }
        Symptom::Slow => (&codes::node::LINK_SLOW, "has a very slow link to"),
    }
}
