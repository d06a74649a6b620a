//! Invalid frames and requests.

use ashlar_consensus::storage::MemoryStorage;
use ashlar_consensus::{
    COMMAND_BYTES_MAX, ClusterId, Config, FRAME_BYTES_MAX, Node, PENDING_MAX, Profile, ReceiveError,
    Rejection, Request, Stored, prepare_join, testing,
};
use ashlar_env::Instant;
use ashlar_sim::Prng;

use crate::checker::History;
use crate::for_seeds;
use crate::world::{CLUSTER, id};

/// Returns node 2 before its first contact with the cluster.
fn new_node() -> Node<History> {
    let mut storage = MemoryStorage::default();
    prepare_join(&mut storage, CLUSTER, id(2)).unwrap();
    let mut node = Node::new(Config::default(), Stored::load(&storage).unwrap(), Instant(0)).unwrap();
    let proof = node.poll_write().unwrap().persist(&mut storage).unwrap();
    node.persisted(Instant(0), proof);
    node
}

/// Encodes a Raft message without entries. `numbers` are the term, log term, index and commit index.
fn raft_frame(cluster: ClusterId, to: u64, code: u8, numbers: [u64; 4]) -> Vec<u8> {
    let fields = (100_u8, cluster.0.to_le_bytes(), to, [0, code], numbers, [0_u8; 5]);
    postcard::to_vec(&fields).unwrap()
}

#[test]
fn invalid_frames_get_an_error_and_change_nothing() {
    const APPEND: u8 = 0;
    const HEARTBEAT: u8 = 2;
    const VOTE: u8 = 6;
    let mut node = new_node();
    let before = node.status();
    let mut receive = |from, frame: &[u8]| node.receive(Instant(0), id(from), frame).unwrap_err();
    let valid = raft_frame(CLUSTER, 2, HEARTBEAT, [5, 0, 0, 0]);
    assert_eq!(receive(1, &raft_frame(ClusterId(1), 2, HEARTBEAT, [5, 0, 0, 0])), ReceiveError::WrongCluster);
    assert_eq!(
        receive(1, &raft_frame(CLUSTER, 3, HEARTBEAT, [5, 0, 0, 0])),
        ReceiveError::WrongReceiver(id(3))
    );
    assert!(matches!(receive(2, &valid), ReceiveError::Violation(_)));
    assert_eq!(receive(1, &raft_frame(CLUSTER, 2, HEARTBEAT, [5, 0, 0, 9])), ReceiveError::EntriesLost);
    let last_term = raft_frame(CLUSTER, 2, HEARTBEAT, [1 << 62, 0, 0, 0]);
    assert!(matches!(receive(1, &last_term), ReceiveError::Violation(_)));
    let malformed = [
        raft_frame(CLUSTER, 2, HEARTBEAT, [0, 0, 0, 0]),
        raft_frame(CLUSTER, 2, HEARTBEAT, [u64::MAX, 0, 0, 0]),
        raft_frame(CLUSTER, 2, APPEND, [5, 0, 9, 9]),
        raft_frame(CLUSTER, 2, 9, [5, 0, 0, 0]),
        [&[1], &valid[1..]].concat(),
        [&valid[..], &[0]].concat(),
        vec![1; FRAME_BYTES_MAX + 1],
    ];
    for frame in malformed.into_iter().chain((0..valid.len()).map(|length| valid[..length].to_vec())) {
        assert!(matches!(receive(1, &frame), ReceiveError::Malformed(_)));
    }
    assert!(node.status() == before && node.poll_write().is_none() && node.poll_transmit().is_none());

    node.receive(Instant(0), id(1), &valid).unwrap();
    assert_eq!(node.poll_transmit().unwrap().to, id(1), "the response to a heartbeat does not wait");
    node.receive(Instant(0), id(1), &raft_frame(CLUSTER, 2, VOTE, [5, 0, 0, 0])).unwrap();
    assert_eq!(
        node.poll_transmit(),
        None,
        "the response to a candidate waits for the new term to be durable"
    );
    let proof = node.poll_write().unwrap().persist(&mut MemoryStorage::default()).unwrap();
    node.persisted(Instant(0), proof);
    assert_eq!(node.poll_transmit().unwrap().to, id(1));
}

#[test]
fn requests_are_bounded() {
    let command = |size_bytes| Request::Command(vec![0; size_bytes].into());
    let mut node = new_node();
    assert_eq!(node.propose(Instant(0), command(COMMAND_BYTES_MAX + 1)), Err(Rejection::TooLarge));
    let profile = Profile { domain: "x".repeat(256), eligible: true };
    assert_eq!(node.propose(Instant(0), Request::Join(profile)), Err(Rejection::TooLarge));
    for _ in 0..PENDING_MAX {
        node.propose(Instant(0), command(8)).unwrap();
        node.read(Instant(0)).unwrap();
    }
    assert_eq!(node.propose(Instant(0), command(8)), Err(Rejection::Busy));
    assert_eq!(node.read(Instant(0)), Err(Rejection::Busy));
    let mut node = new_node();
    let accepted = (0..100).take_while(|_| node.propose(Instant(0), command(COMMAND_BYTES_MAX)).is_ok());
    assert_eq!(accepted.count(), 16);
}

#[test]
fn edited_and_forged_frames_never_cause_a_panic() {
    for_seeds(300, |seed| {
        let mut rng = Prng::new(seed);
        let mut script = vec![0; 2000];
        rng.fill(&mut script);
        // Zeros run the cluster undisturbed, so that it reaches later states.
        script[..rng.index(30) * 4].fill(0);
        testing::fuzz(&script);
        Ok(())
    });
}
