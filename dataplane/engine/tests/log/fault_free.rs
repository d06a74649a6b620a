//! The log on in-memory stores, without faults. Appends are applied in order and recovered.

use std::cell::RefCell;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, StoreError};
use ashlar_engine::format::record::{Extent, control_checksum, decode_header, encode_header};
use ashlar_engine::ids::{Epoch, SegmentId, SegmentKind, SegmentSecret, StoreSet};
use ashlar_engine::log::{
    Applied, AppliedOp, BlockChecksum, BlockNumbers, Coordinator, LocalCoordinator, Log, LogConfig, LogError,
    Op, Planted, RecoverError, Root, RunEnd, Sink,
};
use ashlar_engine::segment::{SegmentWriter, Segments};
use ashlar_engine::testing::Medium;
use ashlar_env::buf::PoolPlan;
use ashlar_env::timeout::within;
use ashlar_env::{Buf, BufMut, BufPool, Clock, Spawn};
use ashlar_sim::{Failure, Profile, Sim, SimEnv};
use smallvec::SmallVec;

use super::store::Store;
use super::support::{AnySink, LANE, SEED, TestLog, create_log, recover, root_at, take_over};
use crate::seeds::{assert_trips, reproducible};

/// The applied operations and the opened segments, in order.
#[derive(Clone, Default)]
pub struct Seen(pub Rc<RefCell<Vec<String>>>, Rc<RefCell<Vec<SegmentId>>>);

impl Seen {
    fn note(&self, op: &AppliedOp<'_>) {
        let what = match op.op {
            Applied::Control(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
            other => format!("{other:?}"),
        };
        self.0.borrow_mut().push(what);
    }
}

impl Sink for Seen {
    fn applied(&self, op: &AppliedOp<'_>) {
        self.note(op);
    }

    fn segment_opened(&self, segment: SegmentId) {
        self.1.borrow_mut().push(segment);
    }

    fn segment_sealed(&self, _: SegmentId, _: u32) {}
}

fn buf(len: usize, fill: u8) -> BufMut {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 1, 1, 1, 1] });
    let mut buf = pool.try_alloc(len).unwrap();
    buf.fill(fill);
    buf
}

pub fn data(first: u64, blocks: usize, fill: u8) -> Op {
    let payload = buf(blocks * 4096, fill).freeze();
    let checksums: SmallVec<BlockChecksum, 4> = payload
        .chunks(4096)
        .map(|block| BlockChecksum { value: SEED.checksum(block), granules: 64 })
        .collect();
    Op::Data { volume: 1, blocks: BlockNumbers::From(first), payload, checksums, control: None }
}

pub fn control(text: &str) -> Op {
    Op::Control(Buf::from_heap(text.as_bytes().into()))
}

/// Takes over `media` under `epoch`.
pub async fn segments(
    env: &SimEnv,
    media: &[Medium],
    coordinator: &LocalCoordinator,
    epoch: u64,
) -> Segments<Store> {
    let stores = Store::in_memory(env, media);
    take_over(env, stores, coordinator, Epoch(epoch), &LogConfig::default()).await.unwrap()
}

/// Runs `body` on one simulated node, without disk faults.
pub fn run<F: Future<Output = ()> + 'static>(body: impl FnOnce(SimEnv) -> F) {
    simulate(body).unwrap_or_else(|failure| panic!("{failure}"));
}

fn simulate<F: Future<Output = ()> + 'static>(body: impl FnOnce(SimEnv) -> F) -> Result<(), Failure> {
    let sim = reproducible(Sim::new(1, Profile::swarm(1)));
    let node = sim.node("node", 1);
    sim.goal_on(node, 0, body);
    sim.run().map(drop)
}

pub fn media(count: u128, slots: u32) -> Vec<Medium> {
    let media: Vec<_> = (0..count).map(|n| Medium::new(n, 1 << 20, 512, slots)).collect();
    media.iter().for_each(|medium| delay(medium, 10..100));
    media
}

/// Sets the latency range, in microseconds, of new operations on the medium.
pub fn delay(medium: &Medium, micros: Range<u64>) {
    medium.set_faults(|faults| {
        faults.delay_min = Duration::from_micros(micros.start);
        faults.delay_max = Duration::from_micros(micros.end);
    });
}

pub async fn create(
    env: &SimEnv,
    segments: &Segments<Store>,
    coordinator: &LocalCoordinator,
    seen: &Seen,
) -> TestLog {
    let (coordinator, config) = (Rc::new(coordinator.clone()), LogConfig::default());
    create_log(env, segments, coordinator, config, AnySink::new(seen.clone())).await.unwrap()
}

/// Makes the log drop the second medium, then heals that medium.
pub async fn drop_second_replica(log: &TestLog, media: &[Medium]) {
    media[1].set_faults(|faults| faults.failed = true);
    log.append(control("on one")).await.unwrap();
    assert_eq!(log.store_set(), StoreSet::single(0));
    media[1].set_faults(|faults| faults.failed = false);
}

#[test]
fn appends_are_applied_in_order_over_many_segments_and_recovered() {
    run(|env| async move {
        let media = media(3, 64);
        let seen = Seen::default();
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &seen).await;
        let start = log.position();
        let mut waiting = Vec::new();
        for n in 0..200u64 {
            waiting.push(log.append(control(&format!("control {n}"))));
            waiting.push(log.append(data(n * 8, 1 + (n % 40) as usize, n as u8)));
            if n % 7 == 0 {
                waiting.push(log.append(Op::Unmap { volume: 1, first: n, count: 3 }));
            }
        }
        for one in waiting {
            one.await.unwrap();
        }
        let end = log.sealed_position().await.unwrap();
        assert!(end.segment.0 > 10, "{end:?}");
        let written = seen.0.borrow().clone();
        assert_eq!(written.len(), 429);
        // The empty record of the idle log leaves no operation in the tail, so all data stays in place.
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        drop(log);

        let again = Seen::default();
        let segments = self::segments(&env, &media, &coordinator, 2).await;
        let config = LogConfig::default();
        let recovered = recover(&env, &segments, &coordinator, start, &config, &again).await.unwrap();
        assert_eq!(*again.0.borrow(), written);
        assert_eq!(recovered.position.sequence, end.sequence + 1, "a marker follows");

        let log = Log::resume(
            env.clone(),
            segments.clone(),
            Rc::new(coordinator),
            Epoch(2),
            config,
            AnySink::new(again.clone()),
            recovered,
        );
        log.append(control("after")).await.unwrap();
        assert_eq!(again.0.borrow().last().unwrap(), "after");
    });
}

#[test]
fn data_is_at_the_location_reported_to_the_sink() {
    run(|env| async move {
        let media = media(1, 8);
        let seen = Seen::default();
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &seen).await;
        log.append(data(5, 2, 0x77)).await.unwrap();
        log.append(data(9, 100, 0x78)).await.unwrap();
        let sink = seen.0.borrow().clone();
        assert!(sink[1].contains("granule"), "{sink:?}");
        let granule: u32 =
            sink[1].rsplit("granule: ").next().unwrap().split(' ').next().unwrap().parse().unwrap();
        let bytes = segments.read(SegmentId(1), granule * 64, buf(4096 * 100, 0)).await.unwrap();
        assert!(bytes.iter().all(|&byte| byte == 0x78));
    });
}

#[test]
fn invalid_operation_does_not_fail_the_log() {
    run(|env| async move {
        let media = media(1, 8);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let torn = Op::Data {
            volume: 1,
            blocks: BlockNumbers::From(1),
            payload: buf(64, 1).freeze(),
            checksums: SmallVec::new(),
            control: None,
        };
        assert_eq!(log.append(torn).await, Err(LogError::Invalid));
        assert_eq!(log.append(data(1, 256, 1)).await, Err(LogError::Invalid), "a segment is a MiB here");
        assert_eq!(log.append(Op::Zero { volume: 0, first: 0, count: 0 }).await, Err(LogError::Invalid));
        log.append(control("fine")).await.unwrap();
        log.roll().await.unwrap();
        assert_eq!(log.position().segment, SegmentId(2));
    });
}

/// Returns the byte offset of each record in a chunk, followed by the offset at which the records end.
pub fn records(secret: SegmentSecret, bytes: &[u8]) -> Vec<usize> {
    let (mut starts, mut at) = (vec![0], 0);
    while let Ok(record) = decode_header(&bytes[at..], secret.at(at as u32)) {
        at += record.total_bytes();
        starts.push(at);
    }
    starts
}

/// Writes three records, followed by a copy of the second. As after a misdirected write, the copy is exact, unless
/// `is_retagged`. Returns the operations that recovery finds.
async fn misdirected(env: SimEnv, is_retagged: bool, planted: Planted) -> Vec<String> {
    let media = media(1, 8);
    let seen = Seen::default();
    let coordinator = LocalCoordinator::default();
    let segments = segments(&env, &media, &coordinator, 1).await;
    let log = create(&env, &segments, &coordinator, &seen).await;
    let start = log.position();
    for n in 0..3 {
        log.append(control(&format!("record {n}"))).await.unwrap();
    }
    drop(log);
    let id = segments.chunk_id(SegmentId(1), SegmentKind::Log, 0);
    let (bytes, _) = media[0].chunk(id).unwrap();
    let starts = records(segments.secret(SegmentId(1)).unwrap(), &bytes);
    assert_eq!(starts.len(), 4);
    let mut copy = bytes[starts[1]..starts[2]].to_vec();
    if is_retagged {
        let secret = segments.secret(SegmentId(1)).unwrap();
        let (record, key) =
            (decode_header(&copy, secret.at(starts[1] as u32)).unwrap(), secret.at(starts[3] as u32));
        let extent = Extent::Control { bytes: 8, checksum: control_checksum(key, b"record 1") };
        let mut header = Vec::new();
        encode_header(&record.header, [extent].into_iter(), key, &mut header);
        copy[..header.len()].copy_from_slice(&header);
    }
    for (at, byte) in (starts[3]..).zip(copy) {
        media[0].corrupt(id, at as u32, byte ^ bytes[at]);
    }
    let again = Seen::default();
    let config = LogConfig { planted, ..LogConfig::default() };
    let segments = self::segments(&env, &media, &coordinator, 2).await;
    recover(&env, &segments, &coordinator, start, &config, &again).await.unwrap();
    again.0.take()
}

#[test]
fn misdirected_record_is_not_replayed() {
    let planted = Planted { skip_chain: true, ..Planted::default() };
    let failure = simulate(|env| async move { drop(misdirected(env, true, planted).await) }).unwrap_err();
    assert_trips(&failure, "replayed out of sequence");
    run(|env| async move {
        // The tag and the chain link each suffice.
        for (is_retagged, planted) in [(false, planted), (true, Planted::default())] {
            let found = misdirected(env.clone(), is_retagged, planted).await;
            assert_eq!(found, ["record 0", "record 1", "record 2"]);
        }
        let fooled = misdirected(env, true, Planted { skip_assertions: true, ..planted }).await;
        assert_eq!(
            fooled,
            ["record 0", "record 1", "record 2", "record 1"],
            "only the chain link detects this"
        );
    });
}

/// Writes 5 records, and damages the headers of the `damaged` ones. Returns the number of operations that recovery finds.
async fn damage_headers(env: SimEnv, damaged: &[usize]) -> Result<usize, RecoverError> {
    let media = media(1, 8);
    let coordinator = LocalCoordinator::default();
    let segments = segments(&env, &media, &coordinator, 1).await;
    let log = create(&env, &segments, &coordinator, &Seen::default()).await;
    let start = log.position();
    for n in 0..5 {
        log.append(control(&format!("record {n}"))).await.unwrap();
    }
    drop(log);
    let id = segments.chunk_id(SegmentId(1), SegmentKind::Log, 0);
    let starts = records(segments.secret(SegmentId(1)).unwrap(), &media[0].chunk(id).unwrap().0);
    damaged.iter().for_each(|nth| media[0].corrupt(id, starts[*nth] as u32 + 30, 1));
    let (segments, seen) = (self::segments(&env, &media, &coordinator, 2).await, Seen::default());
    recover(&env, &segments, &coordinator, start, &LogConfig::default(), &seen).await?;
    Ok(seen.0.take().len())
}

#[test]
fn corrupt_acknowledged_record_is_not_mistaken_for_the_log_end() {
    run(|env| async move {
        assert_eq!(damage_headers(env.clone(), &[0, 2]).await, Ok(5));
        let corrupt = RecoverError::Corrupt { segment: SegmentId(1), at: 2048, length: 2048 };
        assert_eq!(damage_headers(env, &[2, 3]).await, Err(corrupt), "the copy is lost too");
    });
}

#[test]
fn large_header_at_the_end_of_a_segment_leaves_room_for_its_copy() {
    for (free_sectors, is_idle) in (4..16).flat_map(|free| [(free, false), (free, true)]) {
        run(move |env| async move {
            let (media, coordinator) = (media(1, 8), LocalCoordinator::default());
            let segments = segments(&env, &media, &coordinator, 1).await;
            let log = create(&env, &segments, &coordinator, &Seen::default()).await;
            log.append(control(&"a".repeat((1 << 20) - free_sectors * 512))).await.unwrap();
            let unmaps: Vec<_> =
                (0..100).map(|first| log.append(Op::Unmap { volume: 1, first, count: 1 })).collect();
            for unmap in unmaps {
                unmap.await.unwrap();
            }
            if is_idle {
                env.sleep_until(env.now().plus(2 * LogConfig::default().idle_delay)).await;
            }
            log.roll().await.unwrap();
            assert_eq!(log.record().runs.len(), 1, "an append has failed");

            let mut previous = Vec::new();
            for segment in (1..log.position().segment.0).map(SegmentId) {
                let secret = segments.secret(segment).unwrap();
                let (bytes, _) = media[0].chunk(segments.chunk_id(segment, SegmentKind::Log, 0)).unwrap();
                for at in records(secret, &bytes).windows(2).map(|pair| pair[0]) {
                    let record = decode_header(&bytes[at..], secret.at(at as u32)).unwrap();
                    let copy = &bytes[at + record.encoded().len()..][..record.header.copy_bytes.into()];
                    assert!(copy == previous, "the copy at byte {at} of {segment:?}");
                    previous = record.encoded().to_vec();
                }
            }
        });
    }
}

/// Damages a *next* record whose segment has lost its seal, after an acknowledgement in the next segment. Returns the
/// operations that recovery finds.
async fn damage_next_record(env: SimEnv, planted: Planted) -> Result<Vec<String>, RecoverError> {
    let (media, coordinator) = (media(1, 8), LocalCoordinator::default());
    let segments = segments(&env, &media, &coordinator, 1).await;
    let log = create(&env, &segments, &coordinator, &Seen::default()).await;
    let start = log.position();
    log.append(control("before")).await.unwrap();
    let next_at = log.position().offset;
    // The seal that follows the roll takes longer than the rest of the test.
    delay(&media[0], 500_000..500_000);
    drop(log.roll());
    while log.position().segment == start.segment {
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
    env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    delay(&media[0], 10..100);
    log.append(control("after")).await.unwrap();
    log.stop();
    let id = segments.chunk_id(start.segment, SegmentKind::Log, 0);
    media[0].corrupt(id, next_at + 30, 1);
    assert_eq!(media[0].chunk(id).unwrap().1, None);

    let (segments, seen) = (self::segments(&env, &media, &coordinator, 2).await, Seen::default());
    recover(&env, &segments, &coordinator, start, &LogConfig { planted, ..LogConfig::default() }, &seen)
        .await?;
    Ok(seen.0.take())
}

#[test]
fn damaged_next_record_is_not_mistaken_for_the_log_end() {
    run(|env| async move {
        assert_eq!(damage_next_record(env.clone(), Planted::default()).await.unwrap(), ["before", "after"]);
        let planted = Planted { ignore_next_segment: true, ..Planted::default() };
        assert_eq!(damage_next_record(env, planted).await.unwrap(), ["before"]);
    });
}

/// Lets a takeover move an acknowledged write to a new run, damages it there, and leaves only that replica. Returns the
/// operations that recovery finds.
async fn damage_moved_tail(env: SimEnv, planted: Planted) -> Result<Vec<String>, RecoverError> {
    let (media, coordinator) = (media(2, 8), LocalCoordinator::default());
    let config = LogConfig { planted, ..LogConfig::default() };
    let log =
        create(&env, &segments(&env, &media, &coordinator, 1).await, &coordinator, &Seen::default()).await;
    let start = log.position();
    log.append(control("acknowledged")).await.unwrap();
    log.stop();
    let segments = segments(&env, &media, &coordinator, 2).await;
    let moved = recover(&env, &segments, &coordinator, start, &config, &Seen::default()).await.unwrap();
    media[0].crash(|_| 0);
    media[0].corrupt(segments.chunk_id(moved.position.segment, SegmentKind::Log, 0), 30, 1);
    media[1].erase();

    let (segments, seen) = (self::segments(&env, &media, &coordinator, 3).await, Seen::default());
    recover(&env, &segments, &coordinator, start, &config, &seen).await?;
    Ok(seen.0.take())
}

#[test]
fn floor_of_a_new_run_includes_its_tail() {
    run(|env| async move {
        let found = damage_moved_tail(env.clone(), Planted::default()).await;
        assert!(matches!(found, Err(RecoverError::Corrupt { .. })), "{found:?}");
        assert_eq!(
            damage_moved_tail(env, Planted { no_floor: true, ..Planted::default() }).await,
            Ok(Vec::new())
        );
    });
}

#[test]
fn idle_log_proves_its_last_record_even_in_a_full_segment_of_a_full_store() {
    run(|env| async move {
        // The largest record fills a segment, and there is no slot for another segment.
        let config = LogConfig { segment_bytes_max: 4096, ..LogConfig::default() };
        for (count, bytes) in [(1, 512), (2, 512), (1, 2560)] {
            let media = media(1, 1);
            let coordinator = LocalCoordinator::default();
            let segments = segments(&env, &media, &coordinator, 1).await;
            let id = segments.chunk_id(SegmentId(1), SegmentKind::Log, 0);
            let seen = Seen::default();
            let created =
                create_log(&env, &segments, Rc::new(coordinator.clone()), config, AnySink::new(seen));
            let log = created.await.unwrap();
            let start = log.position();
            for _ in 0..count {
                log.append(control(&"a".repeat(bytes))).await.unwrap();
                env.sleep_until(env.now().plus(config.idle_delay / 2)).await;
            }
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            assert_eq!(media[0].appends(), count + 1, "one empty record follows the last write");
            drop(log);

            let at = (count as u32 - 1) * 1024;
            media[0].corrupt(id, at + 30, 1);
            media[0].set_slots(4);
            let segments = self::segments(&env, &media, &coordinator, 2).await;
            let seen = Seen::default();
            recover(&env, &segments, &coordinator, start, &config, &seen).await.unwrap();
            assert_eq!(seen.0.take().len(), count as usize, "the damaged record passes for a torn one");
        }
    });
}

#[test]
fn empty_record_excludes_no_replica_until_an_operation_follows() {
    for hangs in [false, true] {
        run(|env| async move {
            let media = media(2, 16);
            let coordinator = LocalCoordinator::default();
            let segments = segments(&env, &media, &coordinator, 1).await;
            let log = create(&env, &segments, &coordinator, &Seen::default()).await;
            let created = coordinator.record(LANE);
            log.append(control("on both")).await.unwrap();
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
            media[1].set_faults(|faults| (faults.hangs, faults.failed) = (hangs, !hangs));
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            assert_eq!((media[0].appends(), media[1].appends()), (2, 1));
            assert_eq!((coordinator.record(LANE), log.store_set().len()), (created, 2));

            log.append(control("on one")).await.unwrap();
            assert_eq!(log.store_set(), StoreSet::single(0));
        });
    }
}

#[test]
fn committed_end_does_not_depend_on_an_empty_record_that_the_absent_replica_may_lack() {
    run(|env| async move {
        let media = media(2, 16);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let start = log.position();
        log.append(control("on both")).await.unwrap();
        let written = log.position();
        media[1].set_faults(|faults| faults.gone = true);
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        assert_eq!(media[0].appends(), 2);
        drop(log);

        for epoch in [2, 3] {
            let segments = self::segments(&env, &media, &coordinator, epoch).await;
            let found =
                recover(&env, &segments, &coordinator, start, &LogConfig::default(), &Seen::default())
                    .await
                    .unwrap();
            assert_eq!(found.position.sequence, written.sequence + 1, "only a marker follows");
            let runs = coordinator.record(LANE).unwrap().runs;
            assert_eq!(runs[0].end, RunEnd::Ended { segment: start.segment, length: written.offset });
            assert_eq!(runs.len(), 2, "a run without operations is dropped");
        }
    });
}

#[test]
fn full_store_rejects_only_data_and_resumes_when_space_is_freed() {
    run(|env| async move {
        let media = media(2, 4);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let seen = Seen::default();
        let log = create(&env, &segments, &coordinator, &seen).await;
        let mut written = 0;
        let full = loop {
            match log.append(data(written, 50, 1)).await {
                Ok(()) => written += 1,
                Err(error) => break error,
            }
        };
        assert_eq!(full, LogError::Full);
        assert!(written > 12, "{written}");
        // Operations that free space are still accepted for a long time.
        for n in 0..450 {
            log.append(Op::Unmap { volume: 1, first: n, count: 1 }).await.unwrap();
            log.append(control("checkpoint")).await.unwrap();
        }
        assert_eq!(log.append(data(0, 1, 1)).await, Err(LogError::Full));
        assert_eq!(log.failure(), None);
        let position = log.sealed_position().await.unwrap();
        // They leave room for the marker, without which a checkpoint frees nothing.
        while log.append(control("filler")).await.is_ok() {}
        // A rejection releases range locks, so it must not overtake a record that is in flight.
        let rejected = async {
            assert_eq!(log.append(control("filler")).await, Err(LogError::Full));
            assert_eq!(log.backlog(), 0, "the marker is still in flight");
        };
        futures_lite::future::zip(log.commit_root(root_at(position)), rejected).await.0.unwrap();
        for number in 1..position.segment.0 {
            segments.delete(SegmentId(number), Epoch(1)).await.unwrap();
        }
        // The first rejected append makes the log look for space again.
        let _ = log.append(data(0, 1, 1)).await;
        env.sleep_until(env.now().plus(Duration::from_millis(5))).await;
        for n in 0..20 {
            log.append(data(n, 10, 2)).await.unwrap();
        }
    });
}

/// Starts a roll, and makes all `media` disappear while the log seals the previous segment.
async fn disappear_during_a_seal(env: &SimEnv, log: &TestLog, media: &[Medium]) {
    media.iter().for_each(|medium| delay(medium, 10_000..10_000));
    let (segment, rolled) = (log.position().segment, log.roll());
    env.spawn(async move { drop(rolled.await) });
    while log.position().segment == segment {
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
    env.sleep_until(env.now().plus(Duration::from_millis(2))).await;
    media.iter().for_each(|medium| medium.set_faults(|faults| faults.gone = true));
}

#[test]
fn a_checkpoint_does_not_wait_for_the_seal_of_unreachable_replicas() {
    run(|env| async move {
        let media = media(2, 16);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        disappear_during_a_seal(&env, &log, &media).await;
        let limit = LogConfig::default().replica_wait_max + Duration::from_secs(1);
        assert_eq!(within(&env, limit, log.sealed_position()).await, Some(Ok(log.position())));
        media.iter().for_each(|medium| medium.set_faults(|faults| faults.gone = false));
        log.append(control("after")).await.unwrap();
    });
}

/// Lets the only store fail a seal, and an append that it persists nevertheless. Returns the
/// operations that recovery finds.
async fn fail_during_an_append(env: SimEnv, planted: Planted) -> Vec<String> {
    let media = media(1, 16);
    let coordinator = LocalCoordinator::default();
    let config = LogConfig { planted, ..LogConfig::default() };
    let segments = segments(&env, &media, &coordinator, 1).await;
    let created =
        create_log(&env, &segments, Rc::new(coordinator.clone()), config, AnySink::new(Seen::default()));
    let log = created.await.unwrap();
    let start = log.position();
    log.append(control("acknowledged")).await.unwrap();
    delay(&media[0], 10_000..10_000);
    drop(log.roll());
    while log.position().segment == start.segment {
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
    let failed = log.append(control("failed"));
    env.sleep_until(env.now().plus(Duration::from_millis(2))).await;
    media[0].set_faults(|faults| faults.failed = true);
    assert_eq!(failed.await.err(), Some(LogError::TooFewReplicas));
    // The draw 0 persists the append.
    media[0].crash(|_| 0);
    env.sleep_until(env.now().plus(Duration::from_millis(20))).await;
    media[0].set_faults(|faults| faults.failed = false);

    let found = Seen::default();
    let segments = self::segments(&env, &media, &coordinator, 2).await;
    recover(&env, &segments, &coordinator, start, &config, &found).await.unwrap();
    found.0.take()
}

#[test]
fn operation_that_fails_with_its_only_store_is_not_replayed() {
    run(|env| async move {
        assert_eq!(fail_during_an_append(env.clone(), Planted::default()).await, ["acknowledged"]);
        let planted = Planted { fail_uncommitted: true, skip_assertions: true, ..Planted::default() };
        assert_eq!(fail_during_an_append(env, planted).await, ["acknowledged", "failed"]);
    });
}

#[test]
fn write_that_waits_for_pinned_devices_ends_while_they_are_unreachable() {
    run(|env| async move {
        let media = media(2, 16);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        log.roll().await.unwrap();
        env.sleep_until(env.now().plus(Duration::from_millis(5))).await;
        // The preallocation after the next roll fails, and is repeated only after the seal.
        media.iter().for_each(|medium| medium.set_slots(0));
        disappear_during_a_seal(&env, &log, &media).await;
        let limit = LogConfig::default().replica_wait_max + Duration::from_secs(1);
        assert_eq!(within(&env, limit, log.append(data(0, 1, 1))).await, Some(Err(LogError::TooFewReplicas)));
        for medium in &media {
            medium.set_slots(16);
            medium.set_faults(|faults| faults.gone = false);
        }
        log.append(data(0, 1, 1)).await.unwrap();
    });
}

#[test]
fn takeover_commits_only_once_its_new_run_has_the_tail() {
    run(|env| async move {
        let media = media(2, 16);
        let (coordinator, config) = (LocalCoordinator::default(), LogConfig::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let start = log.position();
        log.append(control("acknowledged")).await.unwrap();
        media[1].set_faults(|faults| faults.hangs = true);
        assert_eq!(within(&env, Duration::from_millis(1), log.append(control("on one"))).await, None);
        log.stop();
        // The draw 2 drops the append that is in flight.
        media[1].crash(|_| 2);
        media[1].set_faults(|faults| faults.hangs = false);

        // The longer replica cannot take the new segment, so the tail moves to the other store.
        let segments = self::segments(&env, &media, &coordinator, 2).await;
        media[0].set_faults(|faults| faults.failed = true);
        {
            let seen = Seen::default();
            let mut recovery = pin!(recover(&env, &segments, &coordinator, start, &config, &seen));
            poll_fn(|cx| {
                assert!(recovery.as_mut().poll(cx).is_pending(), "the recovery has committed nothing");
                let committed = coordinator.record(LANE).filter(|record| record.version.epoch == Epoch(2));
                committed.map_or(Poll::Pending, Poll::Ready)
            })
            .await;
        }

        media[0].erase();
        media[0].set_faults(|faults| faults.failed = false);
        let (segments, seen) = (self::segments(&env, &media, &coordinator, 3).await, Seen::default());
        recover(&env, &segments, &coordinator, start, &config, &seen).await.unwrap();
        assert_eq!(*seen.0.borrow(), ["acknowledged", "on one"]);
    });
}

#[test]
fn tail_moves_to_a_store_that_has_a_leftover_with_the_number_of_its_segment() {
    run(|env| async move {
        let media = media(2, 16);
        let (coordinator, config) = (LocalCoordinator::default(), LogConfig::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let start = log.position();
        log.append(control("acknowledged")).await.unwrap();
        log.stop();
        media[0].erase();
        let id = segments.chunk_id(start.segment, SegmentKind::Log, 0);
        segments.store(0).create(id, Epoch(0), SegmentSecret([9; 16])).await.unwrap();
        let segments = self::segments(&env, &media, &coordinator, 2).await;
        recover(&env, &segments, &coordinator, start, &config, &Seen::default()).await.unwrap();

        media[1].erase();
        let (segments, seen) = (self::segments(&env, &media, &coordinator, 3).await, Seen::default());
        recover(&env, &segments, &coordinator, start, &config, &seen).await.unwrap();
        assert_eq!(*seen.0.borrow(), ["acknowledged"]);
    });
}

/// A sealed chunk appears open if the only copy of its slot header that has the seal is unreadable.
#[test]
fn takeover_of_full_stores_deletes_only_the_open_segment_that_nothing_names() {
    for replicas in 1..=3 {
        run(|env| async move {
            let (media, coordinator) = (media(replicas, 16), LocalCoordinator::default());
            let segments = segments(&env, &media, &coordinator, 1).await;
            let open = async || {
                let mut writer = SegmentWriter::create(&segments, SegmentKind::Log, Epoch(1)).await.unwrap();
                writer.append(&[buf(4096, 7).freeze()]).await.unwrap();
                media[0].list().iter().map(|stat| stat.id.segment).max().unwrap()
            };
            let live = open().await;
            let start = create(&env, &segments, &coordinator, &Seen::default()).await.position();
            env.sleep_until(env.now().plus(Duration::from_millis(5))).await;
            let unused = open().await;
            media.iter().for_each(|medium| medium.set_slots(medium.list().len() as u32));

            let segments = self::segments(&env, &media, &coordinator, 2).await;
            segments.open(live, SegmentKind::Log, segments.all());
            recover(&env, &segments, &coordinator, start, &LogConfig::default(), &Seen::default())
                .await
                .unwrap();
            for medium in &media {
                let has = |segment| medium.list().iter().any(|stat| stat.id.segment == segment);
                assert_eq!((has(live), has(unused)), (true, false));
            }
        });
    }
}

#[test]
fn takeover_without_a_slot_sweeps_only_if_no_marker_can_have_another_root() {
    // The replicas that get the marker of an uncommitted checkpoint, and whether the takeover reaches both.
    for (marked, has_both) in [(0, true), (0, false), (1, true), (2, true)] {
        run(|env| async move {
            let (media, coordinator) = (media(2, 1), LocalCoordinator::default());
            let segments = segments(&env, &media, &coordinator, 1).await;
            let log = create(&env, &segments, &coordinator, &Seen::default()).await;
            let start = log.position();
            log.commit_root(root_at(start)).await.unwrap();
            coordinator.advance_epoch(LANE, Epoch(2));
            media[marked..].iter().for_each(|medium| medium.set_faults(|faults| faults.hangs = true));
            let uncommitted = log.commit_root(Root { sequence: 2, ..root_at(start) });
            assert_ne!(within(&env, Duration::from_millis(1), uncommitted).await, Some(Ok(())));
            log.stop();
            for medium in &media {
                // The draw 2 drops the append that is in flight.
                medium.crash(|_| 2);
                medium.set_faults(|faults| faults.hangs = false);
            }
            media[1].set_faults(|faults| faults.gone = !has_both);

            let segments = self::segments(&env, &media, &coordinator, 2).await;
            let found =
                recover(&env, &segments, &coordinator, start, &LogConfig::default(), &Seen::default()).await;
            assert_eq!(found.unwrap().may_sweep, marked == 0 && has_both, "{marked} markers");
        });
    }
}

#[test]
fn fenced_writer_fails_permanently() {
    run(|env| async move {
        let media = media(3, 16);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        log.append(control("mine")).await.unwrap();
        let start = log.position();
        let others = self::segments(&env, &media, &coordinator, 2).await;
        let config = LogConfig::default();
        recover(&env, &others, &coordinator, start, &config, &Seen::default()).await.unwrap();
        assert_eq!(log.append(control("late")).await, Err(LogError::Fenced { fence: 2 }));
        assert_eq!(log.append(control("later")).await, Err(LogError::Fenced { fence: 2 }));
        assert_eq!(log.sealed_position().await, Err(LogError::Fenced { fence: 2 }));
        let older = take_over(
            &env,
            segments.all().iter().map(|at| segments.store(at)).collect(),
            &coordinator,
            Epoch(1),
            &config,
        )
        .await;
        assert_eq!(older.err(), Some(StoreError::Fenced { fence: 2 }));
    });
}

#[test]
fn raw_segments_are_replicated_read_and_deleted() {
    run(|env| async move {
        let media = media(2, 4);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let mut writer = SegmentWriter::create(&segments, SegmentKind::Map, Epoch(1)).await.unwrap();
        let (first, second) = (buf(4096, 1).freeze(), buf(8192, 2).freeze());
        let one = writer.append(std::slice::from_ref(&first));
        assert_eq!(one.await.unwrap(), 0);
        assert_eq!(writer.append(&[second, first]).await.unwrap(), 4096);
        assert!(writer.append(&[buf(100, 1).freeze()]).await.is_err(), "it is not aligned");
        assert_eq!(writer.remaining_bytes(), (1 << 20) - 16384);
        let (segment, length) = writer.seal().await.unwrap();
        assert_eq!(length, 16384);
        for replica in 0..2 {
            let read = segments.read_from(segment, replica, 4096, buf(8192, 0)).await.unwrap();
            assert!(read.iter().all(|&byte| byte == 2));
        }
        assert!(
            segments.read_from(segment, 2, 0, buf(4096, 0)).await.is_ok(),
            "the store number wraps around"
        );
        segments.delete(segment, Epoch(1)).await.unwrap();
        assert!(media.iter().all(|medium| medium.list().is_empty()));
        assert!(segments.read(segment, 0, buf(4096, 0)).await.is_err());
    });
}

#[test]
fn append_that_fails_on_the_last_store_moves_to_another_that_rejoins() {
    run(|env| async move {
        let media = media(2, 16);
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let start = log.position();
        drop_second_replica(&log, &media).await;

        delay(&media[0], 100_000..100_000);
        let slow = log.append(control("moved"));
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        delay(&media[0], 10..100);
        assert!(log.add_replicas().await);
        media[0].set_faults(|faults| faults.failed = true);
        slow.await.unwrap();
        assert_eq!(coordinator.record(LANE).unwrap().last_run().replicas, StoreSet::single(1));
        drop(log);

        // The medium is healthy again after a crash, but lacks the last operation.
        media[0].set_faults(|faults| faults.failed = false);
        media[0].crash(|_| 2);
        let (found, config) = (Seen::default(), LogConfig::default());
        let segments = self::segments(&env, &media, &coordinator, 2).await;
        let recovered = recover(&env, &segments, &coordinator, start, &config, &found).await;
        assert_eq!(recovered.err(), None);
        assert_eq!(*found.0.borrow(), ["on one", "moved"]);
    });
}

#[test]
fn segment_numbers_increase_even_if_adding_a_store_is_slow() {
    run(|env| async move {
        let (media, seen) = (media(2, 64), Seen::default());
        let coordinator = LocalCoordinator::default();
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &seen).await;
        drop_second_replica(&log, &media).await;

        delay(&media[1], 100_000..100_000);
        let mut widened = pin!(log.add_replicas());
        assert!(poll_fn(|cx| Poll::Ready(widened.as_mut().poll(cx).is_pending())).await);
        for n in 0..20 {
            log.append(data(n, 50, 1)).await.unwrap();
        }
        widened.await;
        log.append(control("after")).await.unwrap();
        let opened = seen.1.borrow().clone();
        assert!(opened.len() > 4 && opened.is_sorted(), "{opened:?}");

        delay(&media[1], 10..100);
        assert!(log.add_replicas().await);
        log.append(control("on both")).await.unwrap();
        assert_eq!(log.store_set().len(), 2);
    });
}
