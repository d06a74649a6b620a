//! Checks that the engine's on-disk format matches `FORMATS.md`: field by field for each structure, and end
//! to end by reading whole volumes using only the document.

mod document;
mod encryption;
mod fuzz_corpus;
mod reader;
pub mod structures;

use std::collections::BTreeMap;

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_env::Rng;
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::ByteRange;
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use self::document::Document;
use self::reader::Reader;
use crate::harness::helpers::id;
use crate::harness::world::{LANE, SimLane, World, tiny};
use crate::seeds::reproducible;

const DISK_BYTES: u64 = 16 << 20;
const VOLUME_BYTES: usize = 1 << 20;
const BLOCK: u64 = 4096;

/// Volume contents by volume number.
type Contents = BTreeMap<u64, Vec<u8>>;

/// A lane and its expected contents.
struct Work {
    env: SimEnv,
    lane: SimLane,
    volumes: Contents,
    snapshots: BTreeMap<u64, Contents>,
}

impl Work {
    fn below(&self, end: u64) -> u64 {
        self.env.random_below(end)
    }

    fn any_volume(&self) -> u64 {
        *self.volumes.keys().nth(self.below(self.volumes.len() as u64) as usize).expect("there is one")
    }

    /// Returns a random volume, and the offset and length in bytes of a block-aligned range in it.
    fn any_range(&self) -> (u64, usize, usize) {
        let blocks = 1 + self.below(8);
        let first = self.below(VOLUME_BYTES as u64 / BLOCK - blocks);
        (self.any_volume(), (first * BLOCK) as usize, (blocks * BLOCK) as usize)
    }

    async fn write(&mut self) {
        let (volume, start, len) = self.any_range();
        let mut buf = BufPool::on_heap(PoolPlan::for_bytes(1 << 20)).try_alloc(len).unwrap();
        // Make the data partly compressible.
        for (at, byte) in buf.iter_mut().enumerate() {
            *byte = if at / 1024 % 4 < 2 { self.env.random_u64() as u8 } else { at as u8 / 64 };
        }
        self.volumes.get_mut(&volume).unwrap()[start..start + len].copy_from_slice(&buf);
        let disk = self.lane.disk(volume as u32, 512);
        disk.write(start as u64, buf.freeze(), Durability::Fua).await.unwrap();
    }

    async fn step(&mut self) {
        match self.below(100) {
            0..4 => {
                let (volume, start, len) = self.any_range();
                let range = ByteRange { start: start as u64, len: len as u64 };
                self.lane.disk(volume as u32, 512).discard(range).await.unwrap();
                self.volumes.get_mut(&volume).unwrap()[start..start + len].fill(0);
            }
            4..7 => {
                let ((from, start, len), to) = (self.any_range(), self.any_volume());
                let at = (start + VOLUME_BYTES / 2) % VOLUME_BYTES;
                if at + len <= VOLUME_BYTES {
                    let source = ByteRange { start: start as u64, len: len as u64 };
                    self.lane.copy(from as u32, &[source], to as u32, at as u64).await.unwrap();
                    let copied = self.volumes[&from][start..start + len].to_vec();
                    self.volumes.get_mut(&to).unwrap()[at..at + len].copy_from_slice(&copied);
                }
            }
            7..9 if self.snapshots.len() < 2 => {
                let number = self.lane.snapshot().await.unwrap();
                self.snapshots.insert(number.into(), self.volumes.clone());
            }
            9 if self.snapshots.len() == 2 => {
                let (number, _) = self.snapshots.pop_first().unwrap();
                // A snapshot with clones cannot be deleted.
                if self.lane.delete_snapshot(SnapshotNumber(number as u32)).await.is_err() {
                    self.lane.set_compression(Compression::None).await.unwrap();
                }
            }
            10 => {
                let method = Compression::ALL[self.below(3) as usize];
                self.lane.set_compression(method).await.unwrap();
            }
            11 if let Some((number, held)) = self.snapshots.last_key_value() => {
                let (number, of) = (*number, *held.keys().next().unwrap());
                if self.volumes.len() == 2 {
                    let clone = self
                        .lane
                        .clone_volume(id(9), SnapshotNumber(number as u32), of as u32)
                        .await
                        .unwrap();
                    self.volumes.insert(clone.into(), held[&of].clone());
                } else {
                    self.lane.restore(SnapshotNumber(number as u32)).await.unwrap();
                    let held = held.iter().filter(|(volume, _)| self.volumes.contains_key(volume));
                    let held: Vec<_> = held.map(|(volume, held)| (*volume, held.clone())).collect();
                    self.volumes.extend(held);
                }
            }
            _ => self.write().await,
        }
    }
}

/// Runs a random workload and periodically decodes the device using the document. Returns how often each
/// format feature was encountered.
fn decode_during_workload(seed: u64) -> BTreeMap<&'static str, u64> {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    // With every other seed, checkpoints store volumes and snapshots in separate parts.
    let config = LaneConfig { table_bytes_max: [200, 4 << 20][(seed % 2) as usize], ..tiny(seed) };
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(DISK_BYTES));
    world.slot_bytes = 128 << 10;
    let node = control.node("driver", 1);
    let coverage = std::rc::Rc::new(std::cell::RefCell::new(BTreeMap::new()));
    let all = std::rc::Rc::clone(&coverage);
    control.goal_on(node, 0, |env| async move {
        let lane = world.create(&world.format().await).await;
        let (mut volumes, document) = (BTreeMap::new(), Document::load());
        for number in 1..3 {
            let volume = lane.create_volume(id(number), VOLUME_BYTES as u64).await.unwrap();
            volumes.insert(volume.into(), vec![0; VOLUME_BYTES]);
        }
        let mut work = Work { env, lane, volumes, snapshots: BTreeMap::new() };
        for step in 1..=1200 {
            work.step().await;
            if step % 450 == 0 {
                // A takeover starts another run.
                world.restart(Crash::Power);
                work.lane = world.open().await.unwrap().0;
            }
            if step % 150 > 0 {
                continue;
            }
            let device = world.control.image(world.disks[0]).read(0, DISK_BYTES as usize);
            let reader = Reader::open(&document, &device, LANE.key.0);
            assert!(reader.volumes() == work.volumes, "seed {seed}, step {step}: volumes differ");
            for (number, held) in &work.snapshots {
                assert!(
                    reader.snapshot(*number) == *held,
                    "seed {seed}, step {step}: snapshot {number} differs"
                );
            }
            for (what, times) in reader.coverage() {
                *all.borrow_mut().entry(what).or_default() += times;
            }
        }
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    coverage.take()
}

#[test]
fn volumes_can_be_read_using_only_the_document() {
    let mut coverage = BTreeMap::<_, u64>::new();
    for seed in 0..6 {
        for (what, times) in decode_during_workload(seed) {
            *coverage.entry(what).or_default() += times;
        }
    }
    for what in [
        "LZ4",
        "control",
        "delta",
        "copy of a header",
        "ended run",
        "relocated",
        "page",
        "part",
        "record",
        "lists in parts",
        "zstd",
    ] {
        assert!(
            coverage.get(what).is_some_and(|times| *times > 0),
            "{what} was never encountered; {coverage:?}"
        );
    }
}
