//! The guarantees of one store. Node 1 is the server, and nodes 0 and 2 are owners.

use std::rc::Rc;
use std::time::Duration;

use ashlar_chunk_service::{Clients, Cluster as _, service};
use ashlar_engine::chunks::{Chunk, Chunks, Indexes, Inventory, Seal, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind};
use ashlar_engine::remote::{PeerChunk, PeerPools, PeerStore};
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::DiskError;
use ashlar_env::timeout::within;
use ashlar_env::{Buf, BufPool, Clock, Rng};
use ashlar_peer::{Encryption, Outgoing, ReplySpace};
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{DiskFaults, Profile};

use crate::cluster::{CHUNK_BYTES, Cluster, device, ms, run, run_with_slots};

const LANE: LaneId = LaneId { key: LaneKey(7), index: 0 };
const GONE: StoreError = StoreError::Disk(DiskError::Gone);
const FIRST: Epoch = Epoch(1);
const INDEXES: Indexes = Indexes { active: 1 << 1, draining: 0 };

fn id(segment: u32) -> ChunkId {
    ChunkId { lane: LANE, segment: SegmentId(segment), kind: SegmentKind::Log, replica_index: 1 }
}

fn page(byte: u8) -> Buf {
    Buf::from_heap(vec![byte; 4096].into())
}

fn seal_at(length: u32) -> Seal {
    Seal { length, next: None }
}

async fn read(chunk: &dyn PeerChunk, offset: u32, len: usize) -> Result<Vec<u8>, StoreError> {
    let buf = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(len).await;
    Ok(chunk.read(offset, buf).await?.to_vec())
}

impl Cluster {
    fn store(&self, owner: usize) -> Rc<dyn PeerStore> {
        self.node(owner).clients.store(1, LANE, 1, INDEXES, Rc::new(|_| ())).unwrap()
    }

    /// Returns a store that is fenced and listed.
    async fn take_over(&self, owner: usize, epoch: Epoch) -> Rc<dyn PeerStore> {
        let store = self.store(owner);
        store.fence(epoch).await.unwrap();
        store.refresh_listing().await.unwrap();
        store
    }

    /// Returns node 0's store, and a chunk on it with one page of ones.
    async fn written(&self) -> (Rc<dyn PeerStore>, Rc<dyn PeerChunk>) {
        let store = self.take_over(0, FIRST).await;
        let chunk = store.create(id(1), FIRST, false).await.unwrap();
        chunk.append(FIRST, 0, &[page(1)]).await.unwrap();
        (store, chunk)
    }
}

/// Returns the index of the device of node 1 that holds `chunk`.
fn device_of(chunk: &dyn PeerChunk) -> usize {
    usize::from(chunk.device() == device(1, 1))
}

#[test]
fn data_survives_any_buffer_boundaries_and_padding() {
    run(1, async |cluster| {
        let store = cluster.take_over(0, FIRST).await;
        let chunk = store.create(id(1), FIRST, false).await.unwrap();
        let header = |used: usize, len: usize| {
            Buf::from_heap(
                (0..len).map(|at| if (used..4096).contains(&at) { 0 } else { at as u8 | 1 }).collect(),
            )
        };
        let appends = [
            vec![header(100, 8192)],
            vec![header(0, 4096)],
            vec![header(2048, 4096), page(2), page(3)],
            vec![header(2049, 8192)],
            vec![header(64, 4096), header(4096, 32 << 10)],
        ];
        let (mut expected, mut calls) = (Vec::new(), Vec::new());
        for data in &appends {
            calls.push(chunk.append(FIRST, expected.len() as u32, data));
            data.iter().for_each(|buf| expected.extend_from_slice(buf));
        }
        let seal = seal_at(expected.len() as u32);
        chunk.seal(FIRST, seal).await.unwrap();
        assert!(join_all(calls).await.iter().all(Result::is_ok));
        assert!(read(&*chunk, 0, expected.len()).await.unwrap() == expected);
        assert_eq!(store.stat(id(1)).unwrap().sealed, Some(seal));
        assert_eq!(chunk.device_slot().await.unwrap().0, chunk.device());
        store.delete(id(1), FIRST).await.unwrap();
        assert_eq!((store.list(), read(&*chunk, 0, 4096).await), (vec![], Err(StoreError::NotFound)));
    });
}

#[test]
fn more_reads_than_the_link_has_slots_fail_neither_themselves_nor_an_append() {
    run(1, async |cluster| {
        let (_store, chunk) = cluster.written().await;
        let pool = BufPool::on_heap(PoolPlan { limits: [5000, 0, 0, 0, 0] });
        let reads: Vec<_> = (0..5000).map(|_| chunk.read(0, pool.try_alloc(4096).unwrap())).collect();
        chunk.append(FIRST, 4096, &[page(2)]).await.unwrap();
        for read in reads {
            assert_eq!(read.await.unwrap()[0], 1);
        }
    });
}

#[test]
fn a_listing_spans_pages_and_shows_only_its_replica_index() {
    run_with_slots(1, 640, async |cluster| {
        let server = cluster.node(1);
        let ids = (1..=1100)
            .map(|segment| ChunkId { replica_index: [0, 1, 5][segment as usize % 3], ..id(segment) });
        for id in ids.chain([ChunkId { lane: LaneId { key: LaneKey(8), index: 0 }, ..id(1) }]) {
            server.pool().create(id, FIRST).await.unwrap();
        }
        let mut expected = server.pool().list(Some(LANE.key));
        expected.retain(|stat| stat.id.replica_index != 0);
        assert_eq!(cluster.take_over(0, Epoch(2)).await.list(), expected);
    });
}

#[test]
fn replies_update_the_listing_after_their_futures_were_dropped() {
    run(1, async |cluster| {
        let store = cluster.take_over(0, FIRST).await;
        drop(store.create(id(1), FIRST, false));
        cluster.until("the chunk is listed", || store.stat(id(1)).is_some()).await;
    });
}

#[test]
fn a_fence_waits_for_an_older_append_on_a_slow_device() {
    run(1, async |cluster| {
        let (old, chunk) = cluster.written().await;
        // Only the append is slow. The fence itself becomes durable at once.
        let disk = cluster.disks[1][device_of(&*chunk)];
        let slow = DiskFaults { latency_mean: Duration::from_secs(3), ..Profile::fault_free().disk };
        cluster.control.set_disk_faults(disk, Some(slow));
        let appends: Vec<_> = (1..8).map(|at| chunk.append(FIRST, at * 4096, &[page(2)])).collect();
        assert_eq!(old.refresh_listing().await, Ok(Inventory::Complete), "the appends have arrived");
        cluster.control.set_disk_faults(disk, None);
        let (new, started) = (cluster.store(2), cluster.env.now());
        while new.fence(Epoch(2)).await.is_err() {}
        assert!(cluster.env.now().since(started) > ms(1000), "the appends outlast the pool's grace period");
        new.refresh_listing().await.unwrap();
        assert_eq!(read(&*new.open(id(1)).unwrap(), 4096, 7 * 4096).await.unwrap(), [2; 7 * 4096]);
        drop(appends);
        let fenced = Err(StoreError::Fenced { fence: 2 });
        assert_eq!(chunk.seal(FIRST, seal_at(4096)).await, fenced);
        assert_eq!(old.create(id(2), FIRST, false).await.map(drop), fenced);
        assert_eq!(old.delete(id(1), FIRST).await, fenced);
        assert_eq!(old.fence(FIRST).await, fenced);
    });
}

#[test]
fn a_fence_holds_on_a_device_that_missed_it() {
    run(1, async |cluster| {
        let (old, chunk) = cluster.written().await;
        let (missed, other) = (device_of(&*chunk), 1 - device_of(&*chunk));
        cluster.lose_device(1, missed);
        cluster.store(2).fence(Epoch(2)).await.unwrap();
        cluster.lose_device(1, other);
        cluster.open_device(1, missed).await;
        assert_eq!(cluster.node(1).pool().stores()[0].fence_of(LANE.key), Epoch(2));
        assert_eq!(old.delete(id(1), FIRST).await, Err(StoreError::Fenced { fence: 2 }));
    });
}

#[test]
fn the_control_state_rejects_old_epochs_and_reserved_keys() {
    run(1, async |cluster| {
        let (store, _) = cluster.written().await;
        cluster.node(1).epoch_min.set(Some(Epoch(3)));
        assert_eq!(store.delete(id(1), FIRST).await, Err(StoreError::Fenced { fence: 3 }));
        assert_eq!(store.fence(Epoch(2)).await, Err(StoreError::Fenced { fence: 3 }));
        assert_eq!(store.delete(id(1), Epoch(3)).await, Err(GONE), "the writer has not fenced the lane");
        cluster.node(1).epoch_min.set(None);
        assert_eq!(store.fence(Epoch(3)).await, Err(GONE));
        assert_eq!(cluster.node(1).pool().fence_of(LANE.key), FIRST);
    });
}

#[test]
fn no_append_succeeds_after_one_was_lost() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        // The second page reaches the device, but its reply is lost.
        cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, true);
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Err(GONE));
        assert!(chunk.is_failing() && store.info().failed && !store.can_hold(0));
        assert_eq!(within(&cluster.env, ms(1), read(&*chunk, 0, 4096)).await, Some(Err(GONE)));
        cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, false);
        cluster.until("the node is reachable", || !chunk.is_failing()).await;
        assert_eq!(read(&*chunk, 4096, 4096).await.unwrap(), [2; 4096]);
        assert_eq!(chunk.append(FIRST, 8192, &[page(3)]).await, Err(GONE));
        assert_eq!(chunk.seal(FIRST, seal_at(8192)).await, Err(GONE));
        assert_eq!(chunk.seal(FIRST, seal_at(4096)).await, Ok(()));
    });
}

#[test]
fn a_change_with_an_unknown_outcome_reloads_the_listing() {
    run(1, async |cluster| {
        let (store, _) = cluster.written().await;
        cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, true);
        let (created, deleted) = (store.create(id(2), FIRST, false), store.delete(id(1), FIRST));
        assert_eq!((created.await.map(drop), deleted.await), (Err(GONE), Err(GONE)));
        assert!(store.stat(id(1)).is_some(), "unreachable is not deleted");
        cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, false);
        cluster
            .until("the listing is current", || store.stat(id(2)).is_some() && store.stat(id(1)).is_none())
            .await;
    });
}

#[test]
fn requests_to_a_node_that_is_down_fail_at_once() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        cluster.control.pause(cluster.machines[1], ms(1000));
        let mut append = chunk.append(FIRST, 4096, &[page(2)]);
        assert_eq!(within(&cluster.env, ms(100), &mut append).await, None);
        cluster.set_down(1, true);
        assert_eq!(within(&cluster.env, ms(1), append).await, Some(Err(GONE)));
        assert_eq!(within(&cluster.env, ms(1), store.fence(FIRST)).await, Some(Err(GONE)));
        assert_eq!((store.info().chunk_bytes, store.info().align_bytes), (CHUNK_BYTES, 4096));
        cluster.set_down(1, false);
        cluster.until("the node is reachable", || store.can_hold(0)).await;
    });
}

#[test]
fn requests_to_a_hung_device_end_and_release_the_window() {
    for reactor in [0, 1] {
        run(1, async move |cluster| {
            cluster.node(1).routing.reactor.set(Some(reactor));
            let (store, chunk) = cluster.written().await;
            cluster.control.replace_disk(cluster.disks[1][device_of(&*chunk)]);
            // Together they exceed the connection's window.
            let reads = join_all((0..600).map(|_| read(&*chunk, 0, CHUNK_BYTES as usize))).await;
            assert!(reads.iter().all(|read| *read == Err(GONE)));
            assert_eq!(store.refresh_listing().await, Ok(Inventory::Complete));
        });
    }
}

/// Runs a test in which `request` is still on its way from a relay to the pool when `overtake` runs. Afterwards the
/// pool must still have chunk 1, and its data must be unchanged.
fn overtaken(
    request: fn(&dyn PeerStore, &dyn PeerChunk),
    overtake: impl AsyncFnOnce(&Cluster, &dyn PeerStore) + 'static,
) {
    run(1, async move |cluster| {
        let routing = Rc::clone(&cluster.node(1).routing);
        routing.reactor.set(Some(1));
        let (store, chunk) = cluster.written().await;
        routing.is_delayed.set(true);
        routing.reactor.set(Some(0));
        request(&*store, &*chunk);
        sleep(&cluster.env, ms(100)).await;
        overtake(cluster, &*store).await;
        routing.is_delayed.set(false);
        sleep(&cluster.env, ms(100)).await;
        let stored = cluster.node(1).pool().open(id(1)).expect("the chunk was not deleted");
        let buf = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(4096).await;
        assert!(stored.read(4096, buf).await.unwrap()[..] != [2; 4096], "the late append was written");
    });
}

#[test]
fn a_relayed_request_does_not_follow_those_of_the_next_connection() {
    overtaken(
        |store, _| drop(store.delete(id(1), FIRST)),
        async |cluster, store| {
            cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, true);
            cluster.until("the connection is lost", || !store.can_hold(0)).await;
            cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, false);
            cluster.until("the node is reachable", || store.can_hold(0)).await;
            store.refresh_listing().await.unwrap();
        },
    );
}

#[test]
fn a_fence_stops_an_append_that_another_reactor_has_received() {
    overtaken(
        |_, chunk| drop(chunk.append(FIRST, 4096, &[page(2)])),
        async |cluster, _| drop(cluster.take_over(2, Epoch(2)).await),
    );
}

#[test]
fn repeated_fences_on_a_hung_device_leave_the_server_responsive() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        cluster.control.replace_disk(cluster.disks[1][device_of(&*chunk)]);
        assert_eq!(store.fence(Epoch(100)).await, Err(GONE));
        for round in 0..5 {
            let fences = join_all((0..1000).map(|_| store.fence(Epoch(101 + round)))).await;
            assert!(fences.iter().all(|fence| *fence == Err(GONE)));
        }
        assert_eq!(store.refresh_listing().await, Ok(Inventory::Complete));
    });
}

#[test]
fn a_restarted_node_is_unreachable_until_its_devices_are_open() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        store.reserve_space(10, false).await.unwrap();
        let refused = store.reserve_space(1 << 20, false).await;
        assert!(refused.is_err_and(|possible| possible > 10));
        cluster.restart(1);
        for _ in 0..20 {
            assert_eq!(store.refresh_listing().await, Err(GONE));
            sleep(&cluster.env, ms(20)).await;
        }
        cluster.open_device(1, 1 - device_of(&*chunk)).await;
        assert_eq!(store.refresh_listing().await, Ok(Inventory::Partial));
        assert!(store.stat(id(1)).is_some() && chunk.is_failing(), "its device is only missing");
        assert_eq!(read(&*chunk, 0, 4096).await, Err(GONE));
        cluster.open_device(1, device_of(&*chunk)).await;
        cluster.until("the chunk has returned", || !chunk.is_failing()).await;
        assert_eq!(read(&*chunk, 0, 4096).await.unwrap(), [1; 4096]);
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Err(GONE));
        cluster.until("the reservation is restored", || cluster.node(1).pool().reserved_chunks() == 9).await;
    });
}

#[test]
fn chunks_of_an_abandoned_device_leave_the_listing() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        cluster.lose_device(1, device_of(&*chunk));
        cluster.until("the owner notices the loss", || chunk.is_failing()).await;
        assert_eq!(store.list().len(), 1);
        cluster.node(1).inventory.set(Some(Inventory::Complete));
        cluster.until("the chunk is lost", || store.list().is_empty()).await;
        cluster.lose_device(1, 1 - device_of(&*chunk));
        assert!(store.create(id(2), FIRST, false).await.is_err_and(|error| error.is_device_error()));
    });
}

#[test]
fn a_handle_does_not_pass_an_incomplete_duplicate_for_its_chunk() {
    run(1, async |cluster| {
        let (store, incomplete) = cluster.written().await;
        cluster.lose_device(1, device_of(&*incomplete));
        let rebuilt = store.create(id(1), FIRST, false).await.unwrap();
        rebuilt.append(FIRST, 0, &[page(1), page(2)]).await.unwrap();
        rebuilt.seal(FIRST, seal_at(8192)).await.unwrap();
        cluster.lose_device(1, device_of(&*rebuilt));
        cluster.open_device(1, device_of(&*incomplete)).await;
        store.refresh_listing().await.unwrap();
        assert!(rebuilt.is_failing() && store.stat(id(1)).unwrap().sealed.is_none());
    });
}

#[test]
fn a_pool_with_another_chunk_size_is_unreachable() {
    run(1, async |cluster| {
        let node = cluster.node(0);
        let clients = Clients::new(node.env.clone(), 2 * CHUNK_BYTES, node.view.clone());
        let store = clients.store(1, LANE, 1, INDEXES, Rc::new(|_| ())).unwrap();
        assert_eq!((store.refresh_listing().await, store.can_hold(0)), (Err(GONE), false));
    });
}

#[test]
fn a_discard_spares_a_later_owner_and_is_final() {
    run(1, async |cluster| {
        let ((store, _), server) = (cluster.written().await, cluster.node(1));
        server.pool().discard(LANE.key, Epoch(0)).await.unwrap();
        assert_eq!(server.pool().list(None).len(), 1);
        store.reserve_space(10, false).await.unwrap();
        server.pool().discard(LANE.key, FIRST).await.unwrap();
        assert_eq!(store.create(id(2), FIRST, false).await.map(drop), Err(GONE));
        let pool = server.pool();
        assert_eq!((pool.list(None), pool.fence_of(LANE.key), pool.reserved_chunks()), (vec![], Epoch(0), 0));
    });
}

#[test]
fn arbitrary_requests_are_answered_and_leave_other_lanes_intact() {
    run(1, async |cluster| {
        let ((_, chunk), env) = (cluster.written().await, &cluster.env);
        let client = cluster.node(2).view.connect(1).unwrap();
        // The lengths of the requests, by tag. Small values make most fields valid.
        let lengths = [1, 1, 31, 21, 34, 30, 25, 25, 12, 17, 32, 11, 2];
        for _ in 0..3000 {
            let tag = env.random_below(lengths.len() as u64) as usize;
            let mut args = vec![0; lengths[tag]];
            args[0] = tag as u8;
            for at in [1, 11, 15, 17].into_iter().filter(|at| *at < lengths[tag]) {
                args[at] = 1;
            }
            for _ in 0..env.random_below(3).min(args.len() as u64 - 1) {
                let at = 1 + env.random_below(args.len() as u64 - 1) as usize;
                args[at] = [0, 1, 2, 16, 255][env.random_below(5) as usize];
            }
            if tag == 7 {
                args[9..17].copy_from_slice(&1_u64.to_le_bytes());
            }
            let size = || [0, 1, 4096, 5000, 20 << 10][env.random_below(5) as usize];
            let (payload, service) = ([Buf::zeroes(size())], service(Encryption::Optional).id);
            let deadline = cluster.node(2).env.now().plus(Duration::from_secs(5));
            let reply_bytes =
                if tag == 8 { 64 << 10 } else { [size(), 2 << 20][env.random_below(2) as usize] };
            let request = Outgoing { service, args: &args, payload: &payload, deadline };
            client.call(request, ReplySpace::UpTo(reply_bytes)).await.unwrap();
        }
        assert!(cluster.node(1).pool().lane_keys().contains(&LaneKey(1)), "some requests were valid");
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Ok(()));
        assert_eq!(read(&*chunk, 0, 4096).await.unwrap(), [1; 4096]);
    });
}
