//! Every write to a full lane used to repeat all the compaction rounds that had just failed for the previous write. On
//! a slow device, each of a host's writes then took half a minute to fail.

use ashlar_env::Buf;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::ByteRange;

use crate::harness::helpers::{filled, id, read, run};

const PIECE_BYTES: usize = 8 << 10;

#[test]
fn further_writes_to_a_full_lane_do_not_repeat_futile_compaction() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let disk = lane.disk(lane.create_volume(id(1), 1 << 30).await.unwrap(), 4096);
        let write =
            |piece: u64| disk.write(piece * PIECE_BYTES as u64, filled(PIECE_BYTES, 1), Durability::Fua);
        let mut piece = 0;
        let mut failures_in_a_row = 0;
        while failures_in_a_row < 5 {
            failures_in_a_row = if write(piece).await.is_ok() { 0 } else { failures_in_a_row + 1 };
            piece += 1;
        }

        let before = lane.activity().checkpoints;
        for _ in 0..10 {
            assert_eq!(write(piece).await, Err(DiskError::NoSpace));
        }
        // A round that gains nothing writes a full checkpoint.
        let checkpoints = lane.activity().checkpoints - before;
        assert!(checkpoints <= 10, "10 failed writes have caused {checkpoints} full checkpoints");
    });
}

#[test]
fn a_full_lane_takes_a_batch_of_zeros_like_single_writes_of_zeros() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 30).await.unwrap();
        let disk = lane.disk(volume, 4096);
        let (mut start, mut failures_in_a_row) = (0, 0);
        while failures_in_a_row < 5 {
            let written = disk.write(start, filled(PIECE_BYTES, 1), Durability::Fua).await;
            failures_in_a_row = if written.is_ok() { 0 } else { failures_in_a_row + 1 };
            start += PIECE_BYTES as u64;
        }
        let ranges = [8192, 0].map(|start| ByteRange { start, len: 4096 });
        let write = |data| disk.write_scattered(&ranges, &data).unwrap();
        assert_eq!(write(filled(8192, 2)).await, Err(DiskError::NoSpace));
        assert_eq!(write(Buf::zeroes(8192)).await, Ok(()));
        let expected = [&[0; 4096], &filled(PIECE_BYTES, 1)[4096..], &[0; 4096]].concat();
        assert!(read(&lane, volume, 0, expected.len()).await == expected);
    });
}
