//! Compaction on the replicas: what crosses the network, and what happens if a node cannot gather its part.
//!
//! The owner is node 0. The auditor verifies every chunk that a checkpoint lists.

use ashlar_env::units::ByteRange;

use super::rebuild::{LARGE_SEGMENTS, WRITE_BYTES, unique, with_default_sizes};
use super::*;
use crate::harness::helpers::pool;

/// The lanes of these seeds are unencrypted and encrypted.
const PLAIN: u64 = 1;
const ENCRYPTED: u64 = 3;

/// The pieces of [`Cluster::fill`] that stay live. They are a fifth of the 100.
fn live_pieces() -> impl Iterator<Item = u8> {
    (5..=100).step_by(5)
}

const LIVE_BYTES: u64 = 20 * WRITE_BYTES as u64;

/// What compaction has caused on nodes 1 and 2, in bytes.
#[derive(Debug)]
struct Traffic {
    sent: [u64; 2],
    gathered: [u64; 2],
}

impl Cluster {
    /// Creates a lane whose sealed segments are a fifth live.
    async fn create_with_garbage(&self) -> SimLane {
        let lane = self.create().await;
        self.fill(&lane).await;
        for piece in (1..=100).filter(|piece| live_pieces().all(|live| live != *piece)) {
            let range = ByteRange { start: u64::from(piece) * WRITE_BYTES as u64, len: WRITE_BYTES as u64 };
            lane.disk(3, 4096).discard(range).await.unwrap();
        }
        lane.roll().await.unwrap();
        lane
    }

    /// Compacts the lane, which must keep all its replicas. Then node 2 takes the lane over, and reads its own replicas.
    async fn compact_and_verify(mut self, lane: SimLane) -> Traffic {
        self.wire.appended.take();
        lane.reclaim_space().await.unwrap();
        let (sent, gathered) = (self.wire.appended.take(), self.wire.gathered.take());
        assert!(lane.activity().relocated >= LIVE_BYTES / 4096, "{:?}", lane.activity());
        lane.update_status().await;
        assert_eq!(lane.replication_status().degraded_segments, 0);
        lane.close().await.unwrap();

        self.set_owner(2);
        let lane = self.open(None).await.unwrap();
        // The first read of a relocated segment loads metadata, also from other nodes. No test damages these blocks.
        for piece in live_pieces() {
            let last_block = (u64::from(piece) + 1) * WRITE_BYTES as u64 - 4096;
            lane.disk(3, 4096).read(last_block, pool().alloc(4096).await).await.unwrap();
        }
        let remote_reads = self.wire.remote_reads.get();
        for piece in live_pieces() {
            let (start, buf) = (u64::from(piece) * WRITE_BYTES as u64, pool().alloc(WRITE_BYTES).await);
            assert!(lane.disk(3, 4096).read(start, buf).await.unwrap()[..] == unique(piece)[..]);
        }
        assert_eq!(self.wire.remote_reads.get(), remote_reads, "a block on node 2 was not intact");
        let [sent, gathered] =
            [sent, gathered].map(|it| [1, 2].map(|at| it.get(&self.nodes[at]).map_or(0, |it| *it)));
        Traffic { sent, gathered }
    }
}

#[test]
fn live_data_stays_on_its_node() {
    script_on(LARGE_SEGMENTS, PLAIN, with_default_sizes, |cluster| async move {
        let lane = cluster.create_with_garbage().await;
        let traffic = cluster.compact_and_verify(lane).await;
        // The rest is checkpoints.
        assert!(traffic.sent.iter().all(|bytes| *bytes < LIVE_BYTES / 4), "{traffic:?}");
        assert!(traffic.gathered.iter().all(|bytes| *bytes >= LIVE_BYTES), "{traffic:?}");
    });
}

#[test]
fn an_encrypted_lane_is_compacted_through_its_owner() {
    script_on(LARGE_SEGMENTS, ENCRYPTED, with_default_sizes, |cluster| async move {
        let lane = cluster.create_with_garbage().await;
        assert_eq!(cluster.compact_and_verify(lane).await.gathered, [0, 0]);
    });
}

#[test]
fn a_node_with_a_corrupt_victim_gets_intact_data_from_the_owner() {
    script_on(LARGE_SEGMENTS, PLAIN, with_default_sizes, |cluster| async move {
        let (lane, control) = (cluster.create_with_garbage().await, cluster.world.control.clone());
        cluster.corrupt(2, &unique(50)).await;
        let traffic = cluster.compact_and_verify(lane).await;
        assert_eq!(control.marks().missing(&["gather: its source was not intact"]), [""; 0]);
        assert!(traffic.gathered[0] >= LIVE_BYTES && traffic.gathered[1] < LIVE_BYTES, "{traffic:?}");
    });
}

#[test]
fn a_node_that_is_slow_to_read_keeps_its_replicas() {
    script_on(LARGE_SEGMENTS, PLAIN, with_default_sizes, |cluster| async move {
        let lane = cluster.create_with_garbage().await;
        cluster.wire.unanswered_gathers.set(Some(cluster.nodes[2]));
        let traffic = cluster.compact_and_verify(lane).await;
        assert!(traffic.gathered[0] >= LIVE_BYTES && traffic.sent[1] >= LIVE_BYTES, "{traffic:?}");
    });
}
