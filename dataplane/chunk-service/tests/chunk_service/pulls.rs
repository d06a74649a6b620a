//! Pulls. Node 0 is the owner, and node 1 has the new chunks.

use std::time::Duration;

use ashlar_chunk_service::{Cluster as _, services};
use ashlar_codec::data_checksum;
use ashlar_engine::chunks::{
    Chunk, Chunks, CopyError, CopySpec, Pull, RepairRank, Seal, StoreError, StoreNumbers, Verification,
};
use ashlar_engine::ids::{ChunkId, Epoch, SegmentSecret};
use ashlar_engine::remote::{PeerPools, RemoteChunk, RemoteStore};
use ashlar_env::timeout::within;
use ashlar_env::{Buf, Clock, Rng};
use ashlar_peer::{Encryption, Outgoing, ReplySpace};
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{DiskFaults, Profile};

use crate::cluster::{CHUNK_BYTES, Cluster, ms, run};
use crate::service::{FIRST, GONE, LANE, id, page, read};

/// The contents of the source.
fn contents() -> Vec<u8> {
    [page(1), page(2)].iter().flat_map(|page| page.to_vec()).collect()
}

async fn create(store: &RemoteStore, segment: u64) -> RemoteChunk {
    store.create(id(segment), FIRST, SegmentSecret::NONE).await.unwrap()
}

impl Cluster {
    /// Returns the store on node 1, and the pull of a sealed chunk on `node`.
    async fn source_on(&self, node: u64) -> (RemoteStore, Pull) {
        let store =
            self.node(0).clients.store(node, LANE, 2, StoreNumbers { active: 1 << 2, retained: 0 }).unwrap();
        store.fence(LANE.key, FIRST).await.unwrap();
        let source =
            store.create(ChunkId { store_number: 2, ..id(99) }, FIRST, SegmentSecret::NONE).await.unwrap();
        source.append(FIRST, 0, &[page(1), page(2)]).await.unwrap();
        source.seal(FIRST, Seal { length: 8192 }).await.unwrap();
        let verification = Verification::Checksum { value: data_checksum(0, &contents()) };
        let spec = CopySpec { length: 8192, verification, reads_back: true, rank: RepairRank::MOVE };
        (self.take_over(0, FIRST).await, Pull { source_node: node, source: source.address().unwrap(), spec })
    }

    fn hang_disks(&self, node: usize) {
        let hung = DiskFaults { latency_mean: Duration::from_secs(1_000_000), ..Profile::fault_free().disk };
        self.disks[node].iter().for_each(|disk| self.control.set_disk_faults(*disk, Some(hung)));
    }

    /// Makes the next pulls of node 1 wait for 8 s before they read.
    async fn delay_pulls(&self, store: &RemoteStore, pull: Pull) {
        self.node(1).budget.set_rate(1024);
        create(store, 50).await.pull(FIRST, pull).await.unwrap();
    }
}

#[test]
fn a_chunk_is_pulled_from_another_node_or_from_another_device_and_verified() {
    for (seed, node) in [(1, 1), (2, 1), (3, 2), (4, 2)] {
        run(seed, async move |cluster| {
            let (store, pull) = cluster.source_on(node).await;
            let copy = create(&store, 1).await;
            assert_eq!(copy.pull(FIRST, pull).await, Ok(()));
            copy.seal(FIRST, Seal { length: 8192 }).await.unwrap();
            assert_eq!(read(&copy, 0, 8192).await, Ok(contents()));

            let (mut absent, spec) = (pull, pull.spec);
            absent.source.id.store_number = 3;
            let invalid = [
                CopySpec { verification: Verification::Checksum { value: 0 }, ..spec },
                CopySpec { verification: Verification::Structures { secret: SegmentSecret::NONE }, ..spec },
                CopySpec { length: 4096, ..spec },
                CopySpec { length: 12288, ..spec },
            ];
            for (segment, pull) in
                (2..).zip(invalid.map(|spec| Pull { spec, ..pull }).into_iter().chain([absent]))
            {
                assert_eq!(create(&store, segment).await.pull(FIRST, pull).await, Err(CopyError::NotIntact));
            }
            let too_long = Pull { spec: CopySpec { length: CHUNK_BYTES + 1, ..spec }, ..pull };
            assert_eq!(
                create(&store, 9).await.pull(FIRST, too_long).await,
                Err(StoreError::OutOfRange.into())
            );
        });
    }
}

#[test]
fn a_fence_stops_the_pull_of_an_older_owner() {
    run(1, async |cluster| {
        let (store, pull) = cluster.source_on(2).await;
        cluster.delay_pulls(&store, pull).await;
        let copy = create(&store, 1).await;
        let pulled = copy.pull(FIRST, pull);
        sleep(&cluster.env, ms(1000)).await;
        cluster.take_over(2, Epoch(2)).await;
        assert_eq!(pulled.await, Err(StoreError::Fenced { fence: 2 }.into()));
        assert_ne!(read(&copy, 0, 8192).await, Ok(contents()));
    });
}

#[test]
fn a_pull_ends_when_its_owner_drops_it_or_learns_that_its_node_is_down() {
    for is_down in [false, true] {
        run(1, async move |cluster| {
            let (store, pull) = cluster.source_on(2).await;
            cluster.delay_pulls(&store, pull).await;
            let copy = create(&store, 1).await;
            let mut pulled = Box::pin(copy.pull(FIRST, pull));
            assert_eq!(within(&cluster.env, ms(1000), &mut pulled).await, None);
            if is_down {
                cluster.set_down(1, true);
                assert_eq!(within(&cluster.env, ms(1), &mut pulled).await, Some(Err(GONE.into())));
                cluster.set_down(1, false);
            }
            drop(pulled);
            sleep(&cluster.env, Duration::from_secs(20)).await;
            assert_eq!(copy.append(FIRST, 0, &[page(3)]).await, Ok(()), "the chunk is still empty");
        });
    }
}

#[test]
fn a_pull_ends_in_time_and_tells_which_of_its_nodes_hangs() {
    for (node, is_paused) in [(1, false), (1, true), (2, false), (2, true)] {
        run(1, async move |cluster| {
            let (store, pull) = cluster.source_on(2).await;
            let copy = create(&store, 1).await;
            match is_paused {
                true => cluster.control.pause(cluster.machines[node], Duration::from_secs(60)),
                false => cluster.hang_disks(node),
            }
            let error = within(&cluster.env, ms(6000), copy.pull(FIRST, pull)).await.unwrap().unwrap_err();
            match node {
                1 => assert!(matches!(error, CopyError::Target(StoreError::Disk(_))), "{error:?}"),
                _ => assert_eq!(error, CopyError::SourceUnreachable),
            }
        });
    }
}

#[test]
fn pulls_that_wait_delay_no_append() {
    run(1, async |cluster| {
        let (store, pull) = cluster.source_on(2).await;
        cluster.delay_pulls(&store, pull).await;
        let (copy, other) = (create(&store, 1).await, create(&store, 2).await);
        let waiting: Vec<_> = (0..4096).map(|_| copy.pull(FIRST, pull)).collect();
        let mut waiting = Box::pin(join_all(waiting));
        assert!(within(&cluster.env, ms(1000), &mut waiting).await.is_none());
        assert_eq!(within(&cluster.env, ms(100), other.append(FIRST, 0, &[page(3)])).await, Some(Ok(())));
    });
}

#[test]
fn arbitrary_pulls_are_answered_and_leave_other_chunks_intact() {
    run(1, async |cluster| {
        let ((store, pull), env) = (cluster.source_on(2).await, &cluster.env);
        let copy = create(&store, 1).await;
        copy.pull(FIRST, pull).await.unwrap();
        let (client, service) =
            (cluster.node(2).view.connect(1).unwrap(), services(Encryption::Optional)[1].id);
        let mut errors = std::collections::BTreeSet::new();
        for _ in 0..300 {
            // Small values make most fields valid. These are the segments, the kinds, the epoch and the verification.
            let mut bytes = vec![0; 127];
            [10, 18, 50, 76, 84, 120].into_iter().for_each(|at| bytes[at] = 1);
            (bytes[117], bytes[120]) = (16, 2);
            for _ in 0..env.random_below(3) {
                // The harness knows no further nodes.
                let at =
                    Some(env.random_below(127) as usize).filter(|at| !(58..66).contains(at)).unwrap_or(0);
                bytes[at] = [0, 1, 2, 16, 255][env.random_below(5) as usize];
            }
            bytes.truncate(127 - usize::from(env.random_below(10) == 0));
            let (payload, deadline) =
                ([Buf::from_heap(bytes.into())], cluster.node(2).env.now().plus(ms(5000)));
            let reply = client
                .call(Outgoing { service, args: &[], payload: &payload, deadline }, ReplySpace::UpTo(0));
            errors.insert(reply.await.unwrap().args.to_vec());
        }
        assert!(errors.len() >= 3, "some requests were valid: {errors:?}");
        assert_eq!(read(&copy, 0, 8192).await, Ok(contents()));
    });
}
