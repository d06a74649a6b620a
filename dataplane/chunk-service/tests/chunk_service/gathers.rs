//! Gathered appends. Node 0 is the owner, and node 1 has both chunks.

use std::time::Duration;

use ashlar_engine::chunks::{Chunk, ChunkAddress, Chunks, CopyError, Gather, Seal, StoreError};
use ashlar_engine::ids::{ChecksumSeed, Epoch, SegmentSecret};
use ashlar_engine::remote::RemoteChunk;
use ashlar_env::buf::{Buf, BufPool, PoolPlan};
use ashlar_env::timeout::within;
use ashlar_sim::conformance::sleep;

use crate::cluster::{Cluster, device, ms, run};
use crate::service::{FIRST, id, page, read};

/// Returns the bytes that [`gather`] describes.
fn contents() -> Vec<u8> {
    [&b"head"[..], &[0; 60], &[1; 64], &[1; 96], &[2; 4000], &[3; 64], b"tail", &[0; 3900]].concat()
}

fn gather() -> Gather {
    let (head, tail, seed) = (Buf::from_static(b"head"), Buf::from_static(b"tail"), ChecksumSeed(7));
    let ranges = vec![0..64, 4000..8096, 9000..9064];
    Gather { length: 8192, head, ranges_at: 64, ranges, tail, seed, checksum: seed.checksum(&contents()) }
}

impl Cluster {
    /// Returns a sealed source of 3 pages, and an empty chunk.
    async fn source_and_target(&self) -> (ChunkAddress, RemoteChunk) {
        let store = self.take_over(0, FIRST).await;
        let source = store.create(id(1), FIRST, SegmentSecret::NONE).await.unwrap();
        source.append(FIRST, 0, &[page(1), page(2), page(3)]).await.unwrap();
        source.seal(FIRST, Seal { length: 3 * 4096 }).await.unwrap();
        (source.address().unwrap(), store.create(id(2), FIRST, SegmentSecret::NONE).await.unwrap())
    }
}

#[test]
fn a_node_appends_only_a_result_with_the_right_checksum() {
    // The seeds choose the reactor that has the connection.
    for seed in 1..=4 {
        run(seed, async |cluster| {
            let (source, target) = cluster.source_and_target().await;
            let absent = ChunkAddress { id: id(9), ..source };
            for (source, wrong) in [
                (source, Gather { seed: ChecksumSeed(8), ..gather() }),
                (source, Gather { ranges: vec![0..64, 4001..8097, 9000..9064], ..gather() }),
                (source, Gather { ranges: vec![0..64, 4000..8096, 12288..12352], ..gather() }),
                (absent, gather()),
            ] {
                assert_eq!(target.gather(FIRST, 0, source, wrong).await, Err(CopyError::NotIntact));
            }
            let too_short = Gather { length: 4096, ..gather() };
            assert_eq!(target.gather(FIRST, 0, source, too_short).await, Err(StoreError::OutOfRange.into()));
            assert_eq!(target.append(FIRST, 0, &[page(4)]).await, Ok(()), "the chunk is still empty");
            assert_eq!(target.gather(FIRST, 4096, source, gather()).await, Ok(()));
            assert_eq!(read(&target, 4096, 8192).await, Ok(contents()));
        });
    }
}

#[test]
fn a_fence_stops_the_gathered_append_of_an_older_owner() {
    run(1, async |cluster| {
        let (source, target) = cluster.source_and_target().await;
        cluster.take_over(2, Epoch(2)).await;
        let fenced = Err(StoreError::Fenced { fence: 2 }.into());
        assert_eq!(target.gather(FIRST, 0, source, gather()).await, fenced);
        assert_ne!(read(&target, 0, 8192).await, Ok(contents()));
    });
}

/// The node may still be reading when the owner's own bytes arrive, or may have appended already.
#[test]
fn the_owner_may_send_the_bytes_at_any_time_after_a_gathered_append() {
    for (seed, patience_us) in (1..).zip((0..600).step_by(25)) {
        run(seed, async move |cluster| {
            let (source, target) = cluster.source_and_target().await;
            let gathered = target.gather(FIRST, 0, source, gather());
            within(&cluster.env, Duration::from_micros(patience_us), gathered).await;
            let mut bytes = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc_now(8192);
            bytes.copy_from_slice(&contents());
            assert_eq!(target.append(FIRST, 0, &[bytes.freeze()]).await, Ok(()));
            assert_eq!(target.append(FIRST, 8192, &[page(4)]).await, Ok(()));
            sleep(&cluster.env, ms(100)).await;
            assert_eq!(target.append(FIRST, 12288, &[page(5)]).await, Ok(()));
            assert_eq!(
                read(&target, 0, 16384).await,
                Ok([contents(), vec![4; 4096], vec![5; 4096]].concat())
            );
        });
    }
}

#[test]
fn gathered_appends_from_a_hung_device_delay_no_append_to_another_device() {
    for seed in 1..=4 {
        run(seed, async |cluster| {
            let store = cluster.take_over(0, FIRST).await;
            let (source, mut target) = cluster.source_and_target().await;
            let hung = (0..2).find(|at| source.place.device == device(1, *at)).unwrap();
            for segment in 3.. {
                if target.address().unwrap().place.device != source.place.device {
                    break;
                }
                target = store.create(id(segment), FIRST, SegmentSecret::NONE).await.unwrap();
            }
            cluster.control.set_disk_hung(cluster.disks[1][hung], true);
            for _ in 0..200 {
                let result = within(&cluster.env, ms(1), target.gather(FIRST, 0, source, gather())).await;
                assert_ne!(result, Some(Ok(())));
            }
            assert_eq!(
                within(&cluster.env, ms(100), target.append(FIRST, 0, &[page(4)])).await,
                Some(Ok(()))
            );
        });
    }
}
