//! What the results of a log's calls promise about the stores and the coordinator.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{Epoch, SegmentId, SegmentKind};
use ashlar_engine::log::{
    AppliedOp, BlockChecksum, BlockNumbers, Coordinator, LocalCoordinator, LogConfig, LogError, Op, Root,
    Sink,
};
use ashlar_engine::testing::Medium;
use ashlar_env::{Buf, Clock};
use futures_lite::future::zip;

use super::fault_free::{Seen, control, create, data, delay, drop_second_replica, media, run, segments};
use super::support::{AnySink, LANE, create_log, recover, root_at};

/// Counts the operations that the log reports as in doubt.
#[derive(Clone, Default)]
struct Doubts(Rc<Cell<usize>>);

impl Sink for Doubts {
    fn applied(&self, _: &AppliedOp<'_>) {}

    fn in_doubt(&self, _: &Op) {
        self.0.update(|count| count + 1);
    }

    fn segment_opened(&self, _: SegmentId) {}

    fn segment_sealed(&self, _: SegmentId, _: u32) {}
}

/// The operation reaches store A and fails on store B. The deposed writer cannot commit an end before the operation, so
/// its successor may replay the operation from A.
#[test]
fn a_failed_operation_that_a_successor_may_replay_is_reported_as_in_doubt() {
    run(|env| async move {
        let (media, coordinator, doubts) = (media(2, 16), LocalCoordinator::default(), Doubts::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let sink = AnySink::new(doubts.clone());
        let log = create_log(&env, &segments, Rc::new(coordinator.clone()), LogConfig::default(), sink)
            .await
            .unwrap();
        log.append(control("on both")).await.unwrap();
        env.sleep_until(env.now().plus(Duration::from_millis(5))).await;
        coordinator.advance_epoch(LANE, Epoch(2));
        media[1].set_faults(|faults| faults.failed = true);
        assert_eq!(log.append(control("on one")).await, Err(LogError::Fenced { fence: 2 }));
        assert_eq!(doubts.0.get(), 1);
    });
}

#[test]
fn a_sealed_position_is_returned_only_once_the_earlier_segments_are_sealed() {
    run(|env| async move {
        let (media, coordinator) = (media(2, 16), LocalCoordinator::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        let first = log.position().segment;
        delay(&media[1], 10_000..10_000);
        drop(log.roll());
        while log.position().segment == first {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
        let is_sealed = || media[1].chunk(segments.chunk_id(first, SegmentKind::Log, 1)).unwrap().1.is_some();
        assert!(!is_sealed());
        log.sealed_position().await.unwrap();
        assert!(is_sealed());
    });
}

#[test]
fn a_checkpoint_whose_marker_finds_no_space_is_not_committed() {
    run(|env| async move {
        let (media, coordinator) = (media(1, 1), LocalCoordinator::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let config = LogConfig { segment_bytes_max: 4096, ..LogConfig::default() };
        let sink = AnySink::new(Seen::default());
        let log = create_log(&env, &segments, Rc::new(coordinator.clone()), config, sink).await.unwrap();
        // The segment has 8 sectors, and a marker takes at least one.
        let mut last = Ok(());
        for sequence in 1..=9 {
            let root = Root { sequence, ..root_at(log.position()) };
            last = log.commit_root(root).await;
            assert_eq!(
                coordinator.record(LANE).unwrap().root == Some(root),
                last.is_ok(),
                "checkpoint {sequence}"
            );
        }
        assert_eq!((last, media[0].appends() < 9), (Err(LogError::Full), true));
    });
}

#[test]
fn a_log_that_is_dropped_writes_nothing_more() {
    run(|env| async move {
        let (media, coordinator) = (media(1, 16), LocalCoordinator::default());
        let segments = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &segments, &coordinator, &Seen::default()).await;
        log.append(control("last")).await.unwrap();
        drop(log);
        env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
        assert_eq!(media[0].appends(), 1, "an idle log would have added an empty record");
    });
}

/// The segments are so large here that only the limits of a record's header and payload divide the operations.
#[test]
fn every_accepted_operation_is_in_a_record_that_a_recovery_can_read() {
    run(|env| async move {
        let (media, coordinator) = ([Medium::new(0, 16 << 20, 512, 8)], LocalCoordinator::default());
        let first = segments(&env, &media, &coordinator, 1).await;
        let log = create(&env, &first, &coordinator, &Seen::default()).await;
        let start = log.position();
        let blocks = |count: usize, granules: u8, payload_bytes: usize, control_bytes: usize| Op::Data {
            volume: 1,
            blocks: BlockNumbers::From(0),
            payload: Buf::from_heap(vec![0; payload_bytes].into()),
            checksums: std::iter::repeat_n(BlockChecksum { value: 0, granules }, count).collect(),
            control: (control_bytes > 0).then(|| vec![b'a'; control_bytes].into()),
        };
        for invalid in [
            blocks(1, 2, 64, 0),
            blocks(1, 65, 65 * 64, 0),
            blocks(257, 1, 257 * 64, 0),
            blocks(256, 64, 1 << 20, 1),
        ] {
            assert_eq!(log.append(invalid).await, Err(LogError::Invalid));
        }

        let unmaps = (0..3000).map(|first| Op::Unmap { volume: 1, first, count: 1 });
        let appends: Vec<_> =
            unmaps.chain((0..3).map(|first| data(first, 256, 1))).map(|op| log.append(op)).collect();
        for append in appends {
            append.await.unwrap();
        }
        log.stop();
        // The second takeover reads the records into which the first has moved the tail.
        for epoch in [2, 3] {
            let (segments, seen) = (segments(&env, &media, &coordinator, epoch).await, Seen::default());
            recover(&env, &segments, &coordinator, start, &LogConfig::default(), &seen).await.unwrap();
            assert_eq!(seen.0.take().len(), 3003);
        }
    });
}

/// The log is on store A, and gives up its preallocated segment to gain a replica on store B. A fails at each moment of that
/// attempt. If the attempt fails too, the log may preallocate again on its old stores while it switches to B.
#[test]
fn a_switch_does_not_keep_a_segment_that_was_preallocated_for_the_old_run() {
    for step in 0..15 {
        run(move |env| async move {
            let (media, coordinator, seen) = (media(2, 64), LocalCoordinator::default(), Seen::default());
            let first = segments(&env, &media, &coordinator, 1).await;
            let log = create(&env, &first, &coordinator, &seen).await;
            let start = log.position();
            drop_second_replica(&log, &media).await;
            delay(&media[1], 50_000..50_000);
            media[1].set_faults(|faults| faults.is_pinned = true);
            let widen = async {
                assert!(!log.add_replicas().await);
                media[1].set_faults(|faults| faults.is_pinned = false);
                delay(&media[1], 10..100);
            };
            let fail = async {
                env.sleep_until(env.now().plus(Duration::from_millis(10) * step)).await;
                media[0].set_faults(|faults| faults.failed = true);
                log.append(control("in flight")).await.unwrap();
            };
            zip(widen, fail).await;
            log.roll().await.unwrap();
            log.append(control("after the roll")).await.unwrap();
            log.stop();

            media[0].set_faults(|faults| faults.failed = false);
            let (segments, found) = (segments(&env, &media, &coordinator, 2).await, Seen::default());
            recover(&env, &segments, &coordinator, start, &LogConfig::default(), &found).await.unwrap();
            assert_eq!(found.0.take(), ["on one", "in flight", "after the roll"]);
        });
    }
}
