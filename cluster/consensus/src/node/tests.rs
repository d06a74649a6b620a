//! Scripted exchanges of frames between nodes.

use bytes::Bytes;

use crate::config::Bug;
use crate::testing::{Cluster, Zero};
use crate::{Config, NodeId, Request};

const KEY: &[u8] = b"a key for the remaining members";

/// Persists all writes, and delivers the frames that are in flight for which `passes` accepts the sender and the receiver.
/// Returns true if node 4 has received the [`KEY`].
fn exchange(cluster: &mut Cluster, passes: impl Fn(u64, u64) -> bool) -> bool {
    (0..4).for_each(|at| cluster.persist(at));
    cluster.collect();
    let mut has_leaked = false;
    for (from, transmit) in std::mem::take(&mut cluster.frames) {
        let to = transmit.to.get();
        if passes(from.get(), to) {
            has_leaked |= to == 4 && transmit.frame.windows(KEY.len()).any(|bytes| bytes == KEY);
            cluster.deliver(from, to, &transmit.frame);
        }
    }
    has_leaked
}

/// Node 1 commits the removal of node 4, and fails before any other node learns of that commit. Node 2 or 3 becomes the leader,
/// and appends a key. Returns true if node 4 receives that key.
fn leaks_to_a_removed_node(planted: Option<Bug>) -> bool {
    let mut cluster = Cluster::of(4);
    let removed = NodeId::new(4).unwrap();
    (0..100).for_each(|_| cluster.tick());
    cluster.settle();
    cluster
        .nodes
        .iter_mut()
        .for_each(|(node, _)| node.planted = Config { planted, ..Config::default() }.planted());
    cluster.nodes[0].0.propose(cluster.now, Request::Remove(removed)).unwrap();
    let knows = |cluster: &Cluster, at: usize| cluster.nodes[at].0.members().is_removed(removed);
    for round in 0.. {
        assert!(round < 10_000, "the removal is not committed");
        exchange(&mut cluster, |_, _| true);
        if knows(&cluster, 0) {
            break;
        }
        if round % 10 == 0 {
            cluster.now = cluster.now.plus(crate::config::TICK);
            cluster.nodes.iter_mut().for_each(|(node, _)| node.tick(cluster.now, &Zero));
        }
    }
    assert!(!knows(&cluster, 1) && !knows(&cluster, 2));

    let without_first = |from, to| from != 1 && to != 1;
    for round in 0..2000 {
        if round % 10 == 0 {
            cluster.now = cluster.now.plus(crate::config::TICK);
            cluster.nodes[1..3].iter_mut().for_each(|(node, _)| node.tick(cluster.now, &Zero));
        }
        exchange(&mut cluster, without_first);
        let Some((leader, _)) = cluster.nodes[1..3].iter_mut().find(|(node, _)| node.leader.is_some()) else {
            continue;
        };
        leader.propose(cluster.now, Request::Command(Bytes::from_static(KEY))).unwrap();
        // The other voter is slow to answer, so the leader commits nothing.
        let other = 5 - leader.id().get();
        return (0..10).any(|_| exchange(&mut cluster, |from, to| without_first(from, to) && from != other));
    }
    panic!("no other node has become the leader");
}

#[test]
fn a_new_leader_sends_no_entry_to_a_node_whose_removal_it_has_not_applied() {
    assert!(!leaks_to_a_removed_node(None));
    assert!(leaks_to_a_removed_node(Some(Bug::NewLeaderSendsToRemoved)));
}
