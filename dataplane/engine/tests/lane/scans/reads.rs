//! The number, concurrency and copies of the device reads of a scan.

use std::cell::Cell;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_env::memcpy::{CopyPath, thread_copied_bytes};
use ashlar_env::timeout::with_deadline;
use ashlar_env::units::ByteRange;
use ashlar_sim::{DiskFaults, Profile};

use super::{BLOCK, BLOCKS, Fixture, RANGE, RANGES, four_plus_two, run};

const LATENCY: Duration = Duration::from_millis(10);

async fn reads_a_scattered_range_at_once(mut fixture: Fixture) {
    fixture.scatter(1).await;
    fixture.lane.encode_all().await.unwrap();
    let snapshot = fixture.lane.snapshot().await.unwrap();
    fixture.set_latency(LATENCY);
    let (began, before) = (fixture.env.now(), fixture.device_reads());
    fixture.read(0..RANGE).await;
    assert_eq!(fixture.device_reads() - before, RANGE);
    assert!(fixture.env.now().since(began) < 2 * LATENCY);

    let (began, range) = (fixture.env.now(), ByteRange { start: 0, len: (RANGE / 2 * BLOCK) as u64 });
    let exported = fixture.lane.read_snapshot(1, snapshot, &[range]).await.unwrap();
    assert!(exported == fixture.contents[..RANGE / 2 * BLOCK]);
    assert!(fixture.env.now().since(began) < 2 * LATENCY);
}

#[test]
fn a_fragmented_read_issues_its_device_reads_together() {
    run(1, |_| {}, reads_a_scattered_range_at_once);
    run(3, |world| world.reactor = 1, reads_a_scattered_range_at_once);
    run(6, four_plus_two, reads_a_scattered_range_at_once);
}

#[test]
fn the_device_reads_of_a_lane_are_bounded_and_cancellation_releases_them() {
    run(
        1,
        |_| {},
        async |mut fixture: Fixture| {
            fixture.scatter(1).await;
            fixture.lane.snapshot().await.unwrap();
            fixture.set_latency(LATENCY);
            for _ in 0..2 {
                let before = fixture.device_reads();
                assert_eq!(with_deadline(fixture.sleep(LATENCY / 2), fixture.scan()).await, None);
                assert!((256..=256 + RANGES).contains(&(fixture.device_reads() - before)));
            }
            assert_eq!(fixture.scan().await, RANGES * RANGE);
        },
    );
}

#[test]
fn one_device_read_covers_record_headers_and_overwritten_blocks() {
    run(
        1,
        |_| {},
        async |mut fixture: Fixture| {
            fixture.fill(8).await;
            fixture.scatter(RANGE / 2).await;
            // The 2 new blocks of a range, and the others in at most 2 segments.
            assert!(fixture.scan().await <= 4 * RANGES);
        },
    );
}

#[test]
fn a_fragmented_read_survives_a_hung_or_corrupt_replica() {
    run(
        2,
        |world| world.replicas = 2,
        async |mut fixture: Fixture| {
            fixture.scatter(1).await;
            fixture.lane.snapshot().await.unwrap();
            for disk in &fixture.world.disk_states {
                disk.hangs.set(true);
                let began = fixture.env.now();
                fixture.scan().await;
                assert!(fixture.env.now().since(began) < 2 * fixture.world.config.log.response_timeout);
                disk.hangs.set(false);
                fixture.sleep(Duration::from_secs(2)).await;
            }
            fixture.world.disk_states[0].corrupt_one_in.set(2);
            fixture.scan().await;
        },
    );
}

#[test]
fn a_healthy_erasure_coded_read_is_one_request_without_a_copy() {
    run(6, four_plus_two, async |mut fixture: Fixture| {
        fixture.fill(RANGE).await;
        fixture.lane.encode_all().await.unwrap();
        assert!(fixture.lane.replication_status().shards.stripes > 0);
        let copied = CopyPath::ALL.map(thread_copied_bytes);
        assert_eq!(fixture.scan().await, RANGES);
        assert_eq!(CopyPath::ALL.map(thread_copied_bytes), copied);
    });
}

#[test]
fn concurrent_exports_at_most_double_the_latency_of_a_single_reader() {
    const READS: usize = 500;
    const EXPORTS: usize = 4;
    run(
        1,
        |_| {},
        async |mut fixture: Fixture| {
            fixture.fill(RANGE).await;
            let snapshot = fixture.lane.snapshot().await.unwrap();
            // An NVMe disk with 2 GB/s and 80 us, slowed down until the simulator's scheduling does not matter.
            let (latency_mean, bytes_per_second) = (Duration::from_micros(3200), 50_000_000);
            let faults = DiskFaults { latency_mean, bytes_per_second, ..Profile::fault_free().disk };
            fixture.world.control.set_disk_faults(fixture.world.disks[0], Some(faults));
            let p99 = async || {
                let mut latencies = Vec::new();
                for block in 0..READS {
                    let began = fixture.env.now();
                    fixture.read(block..block + 1).await;
                    latencies.push(fixture.env.now().since(began));
                }
                latencies.sort();
                latencies[READS * 99 / 100]
            };
            let exports = [(); EXPORTS].map(|()| Cell::new(0));
            let export = async |count: &Cell<u32>| loop {
                let range = ByteRange { start: 0, len: (BLOCKS / 4 * BLOCK) as u64 };
                fixture.lane.read_snapshot(1, snapshot, &[range]).await.unwrap();
                count.update(|count| count + 1);
            };
            let alone = p99().await;
            let exporting = async { drop(join(exports.iter().map(&export)).await) };
            let contended = with_deadline(exporting, p99()).await.unwrap();
            assert!(contended <= 2 * alone, "{contended:?} against {alone:?}");
            assert!(exports.iter().all(|count| count.get() >= 10), "an export is starved: {exports:?}");
        },
    );
}
