//! Node B is left behind in the middle of an open segment, and the part that B has is damaged on A. The lane is reopened
//! before any rebuild, and must still use the unsealed chunk on B.

use std::ops::Range;

use ashlar_engine::ids::{SegmentId, SegmentKind};

use super::switch::{A, B, SEED, without_checkpoints};
use super::*;
use crate::harness::cold_start::slots;
use crate::harness::helpers::{id, pool, write};

const VOLUME: u32 = 3;

/// The blocks that are written before B is left behind, and those that are written after. They share no leaf of the map.
const EARLY: Range<u64> = 0..3;
const LATE: Range<u64> = 64..67;

/// Writes `blocks`, so that they or their map pages end up in the open segment of `kind`.
async fn write_to(lane: &SimLane, kind: SegmentKind, blocks: Range<u64>) {
    for block in blocks {
        write(lane, VOLUME, block * 4096, 4096, 1 + block as u8).await;
    }
    if kind == SegmentKind::Relocated {
        // Fills the log segment with garbage.
        for _ in 0..24 {
            write(lane, VOLUME, 127 * 4096, 4096, 0xFF).await;
        }
        lane.maps().await.unwrap();
        lane.reclaim_space().await.unwrap();
    } else if kind == SegmentKind::Map {
        lane.maps().await.unwrap();
    }
}

async fn has_all_blocks(lane: &SimLane) -> bool {
    for block in EARLY.chain(LATE) {
        let Ok(data) = lane.disk(VOLUME, 4096).read(block * 4096, pool().alloc(4096).await).await else {
            return false;
        };
        assert!(data[..] == filled(4096, 1 + block as u8)[..], "block {block}");
    }
    true
}

impl Cluster {
    /// Returns the offset on the disk of node `at` of the chunk of `segment`, and the bytes of that chunk.
    fn chunk_bytes(&self, at: usize, segment: SegmentId) -> (u64, Vec<u8>) {
        let image = self.world.control.image(self.world.disks[at]);
        let slot = slots(&image).into_iter().find(|slot| slot.label.id.segment == segment).unwrap();
        (slot.start, image.read(slot.start, self.info.get().unwrap().chunk_bytes as usize))
    }

    /// Leaves B behind in an open segment of `kind`, and overwrites the part that B has on the `damaged` nodes. Returns
    /// with A and B restarted.
    async fn leave_b_behind(&self, kind: SegmentKind, has_checkpoint: bool, damaged: &[usize]) {
        let lane = self.create_on(2).await;
        assert_eq!(lane.create_volume(id(9), 128 * 4096).await, Ok(VOLUME));
        write_to(&lane, kind, EARLY).await;
        let chunks = self.chunks_on(B);
        let open = chunks.iter().filter(|stat| stat.id.kind == kind && stat.sealed.is_none());
        let segment = open.map(|stat| stat.id.segment).min().expect("a segment of this kind is open");
        self.crash(B);
        write_to(&lane, kind, LATE).await;
        if has_checkpoint {
            lane.maps().await.unwrap();
        }
        self.crash(A);
        self.world.control.restart(self.nodes[A]);
        self.world.control.restart(self.nodes[B]);

        let [(_, on_a), (_, on_b)] = [A, B].map(|at| self.chunk_bytes(at, segment));
        let shared_sectors = on_a.chunks(512).zip(on_b.chunks(512)).take_while(|(a, b)| a == b).count();
        // The log switches to another segment instead.
        assert!(kind == SegmentKind::Log || on_a != on_b, "the segment has not continued on A");
        for &at in damaged {
            let disk = self.world.control.env(self.nodes[at], 0).open_disk(self.world.disks[at]);
            let start = self.chunk_bytes(at, segment).0;
            self.control_state.auditor.note_damage(at, start);
            disk.write(start, filled(shared_sectors * 512, 0xEE), Durability::Fua).await.unwrap();
        }
        self.start(A);
        self.start(B);
    }
}

fn assert_b_supplies_the_damaged_part(kind: SegmentKind, has_checkpoint: bool) {
    let configure = |config: &mut Setup| {
        without_checkpoints(config);
        config.min_replicas = 1;
    };
    for survivor in [A, B] {
        script(SEED, configure, |mut cluster| async move {
            cluster.leave_b_behind(kind, has_checkpoint, &[A]).await;
            // The first opening must not discard what the second one needs.
            cluster.open_on(2, None).await.unwrap().abandon().await;
            let lane = cluster.open_on(2, None).await.unwrap();
            assert!(has_all_blocks(&lane).await);
            cluster.rebuild_all(&lane).await;
            for _ in 0..2 {
                lane.scrub(1 << 40).await;
            }
            assert_eq!(lane.report().scrub.corruptions, []);
            assert!(lane.check().await.unwrap().is_valid());

            cluster.crash(A);
            cluster.crash(B);
            assert!(has_all_blocks(&cluster.open_alone(survivor).await).await);
        });
    }
    script(SEED, configure, |cluster| async move {
        cluster.leave_b_behind(kind, has_checkpoint, &[A, B]).await;
        if let Ok(lane) = cluster.open_on(2, None).await {
            assert!(!has_all_blocks(&lane).await, "the damage hits nothing that the lane needs");
        }
    });
}

#[test]
fn chunk_that_was_left_behind_supplies_a_log_segment() {
    assert_b_supplies_the_damaged_part(SegmentKind::Log, false);
    assert_b_supplies_the_damaged_part(SegmentKind::Log, true);
}

#[test]
fn chunk_that_was_left_behind_supplies_a_map_segment() {
    assert_b_supplies_the_damaged_part(SegmentKind::Map, true);
}

#[test]
fn chunk_that_was_left_behind_supplies_a_relocation_segment() {
    assert_b_supplies_the_damaged_part(SegmentKind::Relocated, true);
}
