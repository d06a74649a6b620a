//! The guarantees of one store. Node 1 is the server, and nodes 0 and 2 are owners.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_chunk_service::{Clients, Cluster as _, services};
use ashlar_engine::chunks::{Chunk, Chunks, Inventory, Reservation, Seal, StoreError, StoreNumbers};
use ashlar_engine::ids::{
    ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret,
};
use ashlar_engine::remote::{PeerPools, RemoteChunk, RemoteStore};
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::DiskError;
use ashlar_env::timeout::within;
use ashlar_env::{Buf, BufPool, Clock, Rng};
use ashlar_peer::{Encryption, Outgoing, ReplySpace};
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{DiskFaults, Profile, Rate};

use crate::cluster::{CHUNK_BYTES, Cluster, REACTORS, device, driver_of, ms, run, run_with_slots};

pub const LANE: LaneId = LaneId { key: LaneKey(7), index: 0 };
pub const GONE: StoreError = StoreError::Disk(DiskError::Gone);
/// The reactor of node 1 that has neither the pool nor a device.
const INTAKE: u16 = 3;
pub const FIRST: Epoch = Epoch(1);
const INDEXES: StoreNumbers = StoreNumbers { active: 1 << 1, retained: 0 };

pub fn id(segment: u64) -> ChunkId {
    ChunkId::original(LANE, SegmentId(segment), SegmentKind::Log, 1)
}

pub fn page(byte: u8) -> Buf {
    Buf::from_heap(vec![byte; 4096].into())
}

fn seal_at(length: u32) -> Seal {
    Seal { length }
}

fn segments(segments: u32) -> Reservation {
    Reservation { segments, replicas: 1 }
}

pub async fn read(chunk: &RemoteChunk, offset: u32, len: usize) -> Result<Vec<u8>, StoreError> {
    let buf = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(len).await;
    Ok(chunk.read(offset, buf).await?.to_vec())
}

impl Cluster {
    fn store(&self, owner: usize) -> RemoteStore {
        self.node(owner).clients.store(1, LANE, 1, INDEXES).unwrap()
    }

    /// Returns a store that is fenced and listed.
    pub async fn take_over(&self, owner: usize, epoch: Epoch) -> RemoteStore {
        let store = self.store(owner);
        store.fence(LANE.key, epoch).await.unwrap();
        store.refresh_listing(LANE.key).await.unwrap();
        store
    }

    /// Returns node 0's store, and a chunk on it with one page of ones.
    async fn written(&self) -> (RemoteStore, RemoteChunk) {
        let store = self.take_over(0, FIRST).await;
        let chunk = store.create(id(1), FIRST, SegmentSecret::NONE).await.unwrap();
        chunk.append(FIRST, 0, &[page(1)]).await.unwrap();
        (store, chunk)
    }
}

/// Returns the index of the device of node 1 that holds `chunk`.
fn device_of(chunk: &RemoteChunk) -> usize {
    usize::from(chunk.device() == Some(device(1, 1)))
}

#[test]
fn data_survives_any_buffer_boundaries_and_padding() {
    run(1, async |cluster| {
        let store = cluster.take_over(0, FIRST).await;
        let chunk = store.create(id(1), FIRST, SegmentSecret::NONE).await.unwrap();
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
        assert!(read(&chunk, 0, expected.len()).await.unwrap() == expected);
        assert_eq!(store.stat(id(1)).unwrap().sealed, Some(seal));
        assert_eq!(chunk.device_slot().await.map(|(device, _)| device), chunk.device());
        store.delete(id(1), FIRST).await.unwrap();
        assert_eq!((store.list(None), read(&chunk, 0, 4096).await), (vec![], Err(StoreError::NotFound)));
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
fn a_listing_spans_pages_and_shows_only_its_store() {
    run_with_slots(1, 640, async |cluster| {
        let server = cluster.node(1);
        let ids = (1..=1100)
            .map(|segment| ChunkId { store_number: [0, 1, 1][segment as usize % 3], ..id(segment) });
        for id in ids.chain([ChunkId { lane: LaneId { key: LaneKey(8), index: 0 }, ..id(1) }]) {
            server.pool().create(id, FIRST, SegmentSecret::NONE).await.unwrap();
        }
        let mut expected = server.pool().list(Some(LANE.key));
        expected.retain(|stat| stat.id.store_number != 0);
        assert_eq!(cluster.take_over(0, Epoch(2)).await.list(None), expected);
    });
}

#[test]
fn a_range_and_a_repeated_listing_read_only_some_pages() {
    run_with_slots(1, 1800, async |cluster| {
        let (server, store) = (cluster.node(1), cluster.store(0));
        for segment in 1..=3300 {
            server.pool().create(id(segment), FIRST, SegmentSecret::NONE).await.unwrap();
        }
        store.fence(LANE.key, FIRST).await.unwrap();
        store.refresh_range(LANE.key, 3201..=u64::MAX).await.unwrap();
        assert_eq!(store.chunk_count(LANE), 100);
        store.refresh_range(LANE.key, 500..=1600).await.unwrap();
        assert_eq!(store.chunk_count(LANE), 100 + 2 * 1024);
        assert_eq!([499, 500, 1600].map(|segment| store.stat(id(segment)).is_some()), [false, true, true]);
        store.refresh_listing(LANE.key).await.unwrap();
        assert_eq!(store.list(None), server.pool().list(None));

        // Only another writer could have deleted a chunk, and it would have raised the fence.
        server.pool().delete(id(1500), FIRST).await.unwrap();
        server.pool().create(id(3301), FIRST, SegmentSecret::NONE).await.unwrap();
        store.refresh_listing(LANE.key).await.unwrap();
        assert_eq!(store.chunk_count(LANE), 3301);
        store.fence(LANE.key, Epoch(2)).await.unwrap();
        store.refresh_listing(LANE.key).await.unwrap();
        assert_eq!(store.list(None), server.pool().list(None));
    });
}

#[test]
fn replies_update_the_listing_after_their_futures_were_dropped() {
    run(1, async |cluster| {
        let store = cluster.take_over(0, FIRST).await;
        drop(store.create(id(1), FIRST, SegmentSecret::NONE));
        cluster.until("the chunk is listed", || store.stat(id(1)).is_some()).await;
    });
}

#[test]
fn a_fence_waits_for_an_older_append_on_a_slow_device() {
    run(1, async |cluster| {
        let (old, chunk) = cluster.written().await;
        // Only the append is slow. The fence itself becomes durable at once.
        let disk = cluster.disks[1][device_of(&chunk)];
        let slow = DiskFaults { latency_mean: Duration::from_secs(3), ..Profile::fault_free().disk };
        cluster.control.set_disk_faults(disk, Some(slow));
        let data = [page(2)];
        let appends: Vec<_> = (1..8).map(|at| chunk.append(FIRST, at * 4096, &data)).collect();
        assert_eq!(old.refresh_listing(LANE.key).await, Ok(Inventory::Complete), "the appends have arrived");
        cluster.control.set_disk_faults(disk, None);
        let (new, started) = (cluster.store(2), cluster.env.now());
        while new.fence(LANE.key, Epoch(2)).await.is_err() {}
        assert!(cluster.env.now().since(started) > ms(1000), "the appends outlast the pool's grace period");
        new.refresh_listing(LANE.key).await.unwrap();
        assert_eq!(read(&new.open(id(1)).unwrap(), 4096, 7 * 4096).await.unwrap(), [2; 7 * 4096]);
        drop(appends);
        let fenced = Err(StoreError::Fenced { fence: 2 });
        assert_eq!(chunk.seal(FIRST, seal_at(4096)).await, fenced);
        assert_eq!(old.create(id(2), FIRST, SegmentSecret::NONE).await.map(drop), fenced);
        assert_eq!(old.delete(id(1), FIRST).await, fenced);
        assert_eq!(old.fence(LANE.key, FIRST).await, fenced);
    });
}

#[test]
fn a_fence_holds_on_a_device_that_missed_it() {
    run(1, async |cluster| {
        let (old, chunk) = cluster.written().await;
        let (missed, other) = (device_of(&chunk), 1 - device_of(&chunk));
        cluster.lose_device(1, missed);
        cluster.store(2).fence(LANE.key, Epoch(2)).await.unwrap();
        cluster.lose_device(1, other);
        cluster.open_device(1, missed).await;
        assert_eq!(cluster.node(1).stores()[0].fence_of(LANE.key), Epoch(2));
        assert_eq!(old.delete(id(1), FIRST).await, Err(StoreError::Fenced { fence: 2 }));
    });
}

#[test]
fn the_control_state_rejects_old_epochs_and_reserved_keys() {
    run(1, async |cluster| {
        let (store, _) = cluster.written().await;
        cluster.node(1).epoch_min.set(Epoch(3));
        assert_eq!(store.delete(id(1), FIRST).await, Err(StoreError::Fenced { fence: 3 }));
        assert_eq!(store.fence(LANE.key, Epoch(2)).await, Err(StoreError::Fenced { fence: 3 }));
        assert_eq!(store.delete(id(1), Epoch(3)).await, Err(GONE), "the writer has not fenced the lane");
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
        assert_eq!(within(&cluster.env, ms(1), read(&chunk, 0, 4096)).await, Some(Err(GONE)));
        cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, false);
        cluster.until("the node is reachable", || !chunk.is_failing()).await;
        assert_eq!(read(&chunk, 4096, 4096).await.unwrap(), [2; 4096]);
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
        let (created, deleted) =
            (store.create(id(2), FIRST, SegmentSecret::NONE), store.delete(id(1), FIRST));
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
        let mut append = Box::pin(chunk.append(FIRST, 4096, &[page(2)]));
        assert_eq!(within(&cluster.env, ms(100), &mut append).await, None);
        cluster.set_down(1, true);
        assert_eq!(within(&cluster.env, ms(1), append).await, Some(Err(GONE)));
        assert_eq!(within(&cluster.env, ms(1), store.fence(LANE.key, FIRST)).await, Some(Err(GONE)));
        assert_eq!((store.info().chunk_bytes, store.info().align_bytes), (CHUNK_BYTES, 4096));
        cluster.set_down(1, false);
        cluster.until("the node is reachable", || store.can_hold(0)).await;
    });
}

#[test]
fn requests_to_a_hung_device_end_and_release_the_window() {
    for reactor in 0..REACTORS {
        run(1, async move |cluster| {
            cluster.node(1).routing.reactor.set(Some(reactor));
            let (store, chunk) = cluster.written().await;
            cluster.control.replace_disk(cluster.disks[1][device_of(&chunk)]);
            // Together they exceed the connection's window.
            let reads = join_all((0..600).map(|_| read(&chunk, 0, CHUNK_BYTES as usize))).await;
            assert!(reads.iter().all(|read| *read == Err(GONE)));
            assert_eq!(store.refresh_listing(LANE.key).await, Ok(Inventory::Complete));
        });
    }
}

/// Runs a test in which `request` is still on its way from the reactor that has received it when `overtake` runs. Afterwards the
/// pool must still have chunk 1, and its data must be unchanged.
fn overtaken(
    request: fn(&RemoteStore, &RemoteChunk),
    overtake: impl AsyncFnOnce(&Cluster, &RemoteStore) + 'static,
) {
    run(1, async move |cluster| {
        let routing = Rc::clone(&cluster.node(1).routing);
        routing.reactor.set(Some(INTAKE));
        let (store, chunk) = cluster.written().await;
        routing.held_links.borrow_mut().extend((0..REACTORS).map(|to| (INTAKE, to)));
        routing.reactor.set(Some(0));
        request(&store, &chunk);
        sleep(&cluster.env, ms(100)).await;
        overtake(cluster, &store).await;
        routing.held_links.take();
        sleep(&cluster.env, ms(100)).await;
        let stored = cluster.node(1).pool().open(id(1)).expect("the chunk was not deleted");
        let buf = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(4096).await;
        assert!(stored.read(4096, buf).await.unwrap()[..] != [2; 4096], "the late append was written");
    });
}

async fn reconnect(cluster: &Cluster, store: &RemoteStore) {
    cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, true);
    cluster.until("the connection is lost", || !store.can_hold(0)).await;
    cluster.control.set_path_down(cluster.machines[1], cluster.machines[0], None, false);
    cluster.until("the node is reachable", || store.can_hold(0)).await;
    store.refresh_listing(LANE.key).await.unwrap();
}

#[test]
fn a_request_on_another_reactor_does_not_follow_those_of_the_next_connection() {
    overtaken(
        |store, _| drop(store.delete(id(1), FIRST)),
        async |cluster, store| reconnect(cluster, store).await,
    );
}

#[test]
fn an_append_on_another_reactor_does_not_follow_the_requests_of_the_next_connection() {
    overtaken(
        |_, chunk| drop(chunk.append(FIRST, 4096, &[page(2)])),
        async |cluster, store| reconnect(cluster, store).await,
    );
}

#[test]
fn a_fence_stops_an_append_that_another_reactor_has_received() {
    overtaken(
        |_, chunk| drop(chunk.append(FIRST, 4096, &[page(2)])),
        async |cluster, _| drop(cluster.take_over(2, Epoch(2)).await),
    );
}

/// Runs `test` on a written chunk whose requests arrive on [`INTAKE`]. Also passes the reactor that drives it.
fn with_three_reactors(test: impl AsyncFnOnce(&Cluster, RemoteStore, RemoteChunk, u16) + 'static) {
    run(1, async move |cluster| {
        cluster.node(1).routing.reactor.set(Some(INTAKE));
        let (store, chunk) = cluster.written().await;
        let driver = driver_of(1, device_of(&chunk));
        test(cluster, store, chunk, driver).await;
    });
}

impl Cluster {
    /// Holds back the messages on `links` of node 1, and releases those on all others.
    fn hold(&self, links: impl IntoIterator<Item = (u16, u16)>) {
        self.node(1).routing.held_links.replace(links.into_iter().collect());
    }

    /// Returns the output of `future`, which must not complete before all links of node 1 are released.
    async fn blocked<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = Box::pin(future);
        assert!(within(&self.env, ms(900), &mut future).await.is_none(), "it did not wait");
        self.hold([]);
        future.await
    }
}

#[test]
fn appends_and_reads_do_not_need_the_reactor_of_the_pool() {
    with_three_reactors(async |cluster, _store, chunk, _| {
        cluster.hold((0..REACTORS).flat_map(|other| [(other, 0), (0, other)]));
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Ok(()));
        assert_eq!(read(&chunk, 4096, 4096).await.unwrap(), [2; 4096]);
    });
}

#[test]
fn a_seal_and_a_deletion_do_not_overtake_an_append() {
    with_three_reactors(async |cluster, store, chunk, driver| {
        cluster.hold([(INTAKE, driver)]);
        let appended = chunk.append(FIRST, 4096, &[page(2)]);
        let (sealed, deleted) = (chunk.seal(FIRST, seal_at(8192)), store.delete(id(1), FIRST));
        assert_eq!((cluster.blocked(sealed).await, appended.await, deleted.await), (Ok(()), Ok(()), Ok(())));
    });
}

#[test]
fn an_append_does_not_overtake_a_seal() {
    with_three_reactors(async |cluster, _store, chunk, driver| {
        cluster.hold([(0, driver)]);
        let (sealed, appended) = (chunk.seal(FIRST, seal_at(4096)), chunk.append(FIRST, 4096, &[page(2)]));
        assert_eq!((cluster.blocked(appended).await, sealed.await), (Err(GONE), Ok(())));
    });
}

#[test]
fn a_fence_waits_for_the_driver_of_a_chunk_even_if_its_device_is_removed() {
    for is_removed in [false, true] {
        with_three_reactors(async move |cluster, _store, chunk, driver| {
            cluster.hold([(0, driver)]);
            if is_removed {
                cluster.lose_device(1, device_of(&chunk));
            }
            let fenced = cluster.store(2).fence(LANE.key, Epoch(2));
            sleep(&cluster.env, ms(100)).await;
            assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Ok(()), "the driver knows nothing yet");
            assert_eq!(cluster.blocked(fenced).await, Ok(()));
            assert!(chunk.append(FIRST, 8192, &[page(3)]).await.is_err());
        });
    }
}

#[test]
fn a_removed_device_with_a_hung_driver_delays_no_fence_of_another_lane() {
    with_three_reactors(async |cluster, _store, chunk, driver| {
        cluster.hold([(0, driver)]);
        cluster.lose_device(1, device_of(&chunk));
        let fenced = cluster.node(1).pool().fence(LaneKey(8), FIRST);
        assert_eq!(within(&cluster.env, ms(900), fenced).await, Some(Ok(())));
    });
}

#[test]
fn a_listing_after_a_fence_shows_the_changes_that_were_in_flight() {
    with_three_reactors(async |cluster, old, chunk, _| {
        cluster.hold((0..2).map(|at| (driver_of(1, at), 0)));
        drop((chunk.seal(FIRST, seal_at(4096)), old.create(id(2), FIRST, SegmentSecret::NONE)));
        sleep(&cluster.env, ms(100)).await;
        let listed = cluster.blocked(cluster.take_over(2, Epoch(2))).await.list(None);
        assert_eq!(listed.iter().map(|stat| stat.sealed).collect::<Vec<_>>(), [Some(seal_at(4096)), None]);
    });
}

#[test]
fn a_deletion_by_a_deposed_owner_hides_no_chunk() {
    with_three_reactors(async |cluster, _store, _, driver| {
        let (pool, _new) = (cluster.node(1).pool().clone(), cluster.take_over(2, Epoch(2)).await);
        cluster.hold([(0, driver)]);
        drop(pool.delete(id(1), FIRST));
        sleep(&cluster.env, ms(100)).await;
        assert!(pool.stat(id(1)).is_some());
    });
}

#[test]
fn a_read_finds_a_chunk_whose_device_has_another_driver_and_the_next_one_goes_there() {
    with_three_reactors(async |cluster, _store, chunk, _| {
        let (server, at) = (cluster.node(1), device_of(&chunk));
        chunk.seal(FIRST, seal_at(4096)).await.unwrap();
        cluster.lose_device(1, at);
        cluster.open_device_on(1, at, driver_of(1, 1 - at)).await;

        assert_eq!(read(&chunk, 0, 4096).await.unwrap(), [1; 4096]);
        chunk.device_slot().await.unwrap();
        let messages = || server.drivers[0].counters().pool_messages.load(Ordering::Relaxed);
        let before = messages();
        for _ in 0..100 {
            assert_eq!(read(&chunk, 0, 4096).await.unwrap(), [1; 4096]);
        }
        assert!(messages() < before + 20, "{} messages to the pool", messages() - before);
    });
}

#[test]
fn a_chunk_is_failing_once_an_append_has_failed_and_the_pool_learns_it() {
    with_three_reactors(async |cluster, _store, chunk, _| {
        let faults = DiskFaults { write_error: Rate::ALWAYS, ..Profile::fault_free().disk };
        cluster.control.set_disk_faults(cluster.disks[1][device_of(&chunk)], Some(faults));
        assert!(chunk.append(FIRST, 4096, &[page(2)]).await.is_err() && chunk.is_failing());
        cluster
            .until("the pool knows", || cluster.node(1).pool().writable_devices(DeviceClass::ANY) == 1)
            .await;
    });
}

#[test]
fn repeated_fences_on_a_hung_device_leave_the_server_responsive() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        cluster.control.replace_disk(cluster.disks[1][device_of(&chunk)]);
        assert_eq!(store.fence(LANE.key, Epoch(100)).await, Err(GONE));
        for round in 0..5 {
            let fences = join_all((0..1000).map(|_| store.fence(LANE.key, Epoch(101 + round)))).await;
            assert!(fences.iter().all(|fence| *fence == Err(GONE)));
        }
        assert_eq!(store.refresh_listing(LANE.key).await, Ok(Inventory::Complete));
    });
}

#[test]
fn a_restarted_node_is_unreachable_until_its_devices_are_open() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        store.reserve_space(LANE, segments(10), false).await.unwrap();
        let refused = store.reserve_space(LANE, segments(1 << 20), false).await;
        assert!(refused.is_err_and(|possible| possible > 10));
        cluster.restart(1);
        for _ in 0..20 {
            assert_eq!(store.refresh_listing(LANE.key).await, Err(GONE));
            sleep(&cluster.env, ms(20)).await;
        }
        cluster.open_device(1, 1 - device_of(&chunk)).await;
        assert_eq!(store.refresh_listing(LANE.key).await, Ok(Inventory::Partial));
        assert!(store.stat(id(1)).is_some() && chunk.is_failing(), "its device is only missing");
        assert_eq!(read(&chunk, 0, 4096).await, Err(GONE));
        cluster.open_device(1, device_of(&chunk)).await;
        cluster.until("the chunk has returned", || !chunk.is_failing()).await;
        assert_eq!(read(&chunk, 0, 4096).await.unwrap(), [1; 4096]);
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Err(GONE));
        cluster
            .until("the reservation is restored", || {
                cluster.node(1).pool().reserved_chunks(DeviceClass::ANY) == 9
            })
            .await;
    });
}

#[test]
fn chunks_of_an_abandoned_device_leave_the_listing() {
    run(1, async |cluster| {
        let (store, chunk) = cluster.written().await;
        cluster.lose_device(1, device_of(&chunk));
        cluster.until("the owner notices the loss", || chunk.is_failing()).await;
        assert_eq!(store.list(None).len(), 1);
        cluster.node(1).inventory.set(Some(Inventory::Complete));
        cluster.until("the chunk is lost", || store.list(None).is_empty()).await;
        cluster.lose_device(1, 1 - device_of(&chunk));
        assert!(
            store.create(id(2), FIRST, SegmentSecret::NONE).await.is_err_and(|error| error.is_device_error())
        );
    });
}

#[test]
fn a_pool_with_another_chunk_size_is_unreachable() {
    run(1, async |cluster| {
        let node = cluster.node(0);
        let clients = Clients::new(node.env.clone(), 2 * CHUNK_BYTES, node.view.clone());
        let store = clients.store(1, LANE, 1, INDEXES).unwrap();
        assert_eq!((store.refresh_listing(LANE.key).await, store.can_hold(0)), (Err(GONE), false));
    });
}

#[test]
fn a_discard_spares_a_later_owner_and_is_final() {
    run(1, async |cluster| {
        let ((store, _), server) = (cluster.written().await, cluster.node(1));
        server.pool().discard(LANE.key, Epoch(0)).await.unwrap();
        assert_eq!(server.pool().list(None).len(), 1);
        store.reserve_space(LANE, segments(10), false).await.unwrap();
        server.pool().discard(LANE.key, FIRST).await.unwrap();
        assert_eq!(store.create(id(2), FIRST, SegmentSecret::NONE).await.map(drop), Err(GONE));
        let pool = server.pool();
        assert_eq!(
            (pool.list(None), pool.fence_of(LANE.key), pool.reserved_chunks(DeviceClass::ANY)),
            (vec![], Epoch(0), 0)
        );
    });
}

#[test]
fn arbitrary_requests_are_answered_and_leave_other_lanes_intact() {
    run(1, async |cluster| {
        let ((_, chunk), env) = (cluster.written().await, &cluster.env);
        let client = cluster.node(2).view.connect(1).unwrap();
        // The tags and lengths of the requests. Small values make most fields valid.
        let io = [([1, 0], 65), ([2, 0], 55), ([0, 0], 2), ([4, 0], 2)];
        let pool =
            (1..).zip([2, 75, 43, 38, 30, 34, 13, 45, 16, 13, 13, 3]).map(|(tag, len)| ([3, tag], len));
        let kinds: Vec<([u8; 2], usize)> = io.into_iter().chain(pool).collect();
        for _ in 0..3000 {
            let (tags, len) = kinds[env.random_below(kinds.len() as u64) as usize];
            let (mut args, start) = (vec![0; len], if tags[0] == 3 { 2 } else { 1 });
            args[..2].copy_from_slice(&tags);
            for at in [0, 10, 18, 20, 28].map(|at| start + at).into_iter().filter(|at| *at < len) {
                args[at] = 1;
            }
            for _ in 0..env.random_below(3).min((len - start) as u64) {
                let at = start + env.random_below((len - start) as u64) as usize;
                args[at] = [0, 1, 2, 16, 255][env.random_below(5) as usize];
            }
            if tags == [3, 6] {
                args[10..18].copy_from_slice(&1_u64.to_le_bytes());
            }
            let size = || [0, 1, 4096, 5000, 20 << 10][env.random_below(5) as usize];
            let (payload, service) = ([Buf::zeroes(size())], services(Encryption::Optional)[0].id);
            let deadline = cluster.node(2).env.now().plus(Duration::from_secs(5));
            let reply_bytes = [size(), 128 << 10, 2 << 20][env.random_below(3) as usize];
            let request = Outgoing { service, args: &args, payload: &payload, deadline };
            client.call(request, ReplySpace::UpTo(reply_bytes)).await.unwrap();
        }
        assert!(cluster.node(1).pool().lane_keys().contains(&LaneKey(1)), "some requests were valid");
        assert_eq!(chunk.append(FIRST, 4096, &[page(2)]).await, Ok(()));
        assert_eq!(read(&chunk, 0, 4096).await.unwrap(), [1; 4096]);
    });
}
