//! Dumps of maps and checkpoints are complete, even if the structure is split into several pieces.

use std::time::Duration;

use ashlar_engine::debug::DumpTarget;
use ashlar_engine::ids::SegmentId;
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_env::Clock;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use uuid::Uuid;

use super::{KEY, World, run, volume};

/// Parses the first segment number and byte offset in `line`.
fn place(line: &str) -> (SegmentId, u32) {
    let words: Vec<_> = line.split([' ', ',']).collect();
    let after = |name| words[words.iter().position(|word| *word == name).expect("it is named") + 1];
    (SegmentId(after("segment").parse().unwrap()), after("byte").parse().unwrap())
}

/// Walks the volume's map from the newest checkpoint, and returns the dump line for `block`.
async fn entry(world: &World, block: u64) -> Option<String> {
    let text = world.dump(DumpTarget::Checkpoint(KEY, 0)).await;
    let volume = text.lines().skip_while(|line| !line.contains(&volume().0.to_string()));
    let mut found = volume.into_iter().find(|line| line.contains("root of level")).unwrap().to_owned();
    let mut level: u32 = found.split("level ").nth(1).unwrap().split(':').next().unwrap().parse().unwrap();
    loop {
        let (segment, byte) = place(&found);
        let page = world.dump(DumpTarget::Page(KEY, 0, segment, byte)).await;
        let name = match level {
            0 => format!("    block {block}: "),
            _ => format!("    child {}: ", block >> (9 * level) & 511),
        };
        found = page.lines().find(|line| line.starts_with(&name))?.to_owned();
        if level == 0 {
            return Some(found);
        }
        level -= 1;
    }
}

#[test]
fn dumps_lead_from_the_checkpoint_to_a_block() {
    run(|world| async move {
        world.fill(true).await;
        for (block, with) in [(30, 130), (5, 5), (59, 159)] {
            let (segment, byte) = place(&entry(&world, block).await.expect("it was written"));
            let start = world.data_start(segment.0).await;
            assert_eq!(start + u64::from(byte), world.find(with), "block {block}");
        }
        assert_eq!(
            (entry(&world, 1).await, entry(&world, 600).await),
            (None, None),
            "unmapped blocks have no entry"
        );
    });
}

#[test]
fn multipart_checkpoint_is_dumped_completely() {
    run(|world| async move {
        // Limit each checkpoint part to a single item.
        let lane_set = world.format(LaneConfig { table_bytes_max: 1, ..LaneConfig::default() }).await;
        lane_set.create_volume(KEY, volume(), 4 << 20, Compression::None).await.unwrap();
        let other = VolumeId(Uuid::from_u128(6));
        lane_set.create_volume(KEY, other, 1 << 20, Compression::None).await.unwrap();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        let lane = lane_set.lane(KEY).unwrap();
        let snapshot = lane.snapshot().await.unwrap();
        lane.persist_snapshot(snapshot).await.unwrap();
        // Keep writing, so that incremental checkpoints follow the last full checkpoint.
        for nth in 0..60 {
            disk.write(nth * 4096, world.block(nth as u8), Durability::Fua).await.unwrap();
            world.env.sleep_until(world.env.now().plus(Duration::from_millis(500))).await;
        }
        assert!(lane.activity().incremental_checkpoints > 1, "{:?}", lane.activity());
        let text = world.dump(DumpTarget::Checkpoint(KEY, 0)).await;
        for words in [
            "part in segment",
            "earlier delta in segment",
            "volume 1 (00000000-",
            "volume 2 (00000000-",
            "volume 2 in snapshot 1",
            "segment 1 (log)",
            "log: data: volume 1, 1 blocks from 20, at segment",
        ] {
            assert!(text.contains(words), "{words}:\n{text}");
        }
        assert!(!text.contains("corrupt"), "{text}");
        lane_set.close().await;
    });
}
