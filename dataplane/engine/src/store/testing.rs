//! A store on a simulated disk, for the unit tests of the layers above it.

use ashlar_sim::{DiskGeometry, Failure, Profile, Sim, SimDisk, SimEnv};
use uuid::Uuid;

use super::{ChunkStore, FormatOptions};
use crate::ids::{Epoch, LaneId, LaneKey};

pub type TestStore = ChunkStore<SimEnv, SimDisk>;

pub const LANE: LaneId = LaneId { key: LaneKey(1), index: 0 };
pub const EPOCH: Epoch = Epoch(1);

/// Runs `test` on an empty store.
pub fn with_store(test: impl AsyncFnOnce(TestStore) + 'static) -> Result<(), Failure> {
    let sim = Sim::new(1, Profile::fault_free());
    let disk = sim.disk("disk", DiskGeometry::of_bytes(1 << 20));
    sim.goal_on(sim.node("node", 1), 0, move |env| async move {
        let options = FormatOptions::new(Uuid::from_u128(1), Uuid::nil());
        let options = FormatOptions { slot_bytes: 64 << 10, fence_entries: 1, ..options };
        test(ChunkStore::format(env.clone(), env.open_disk(disk), options).await.unwrap()).await;
    });
    sim.run().map(drop)
}

/// Asserts that `assertion` has ended a simulation.
#[track_caller]
pub fn assert_trips(outcome: Result<(), Failure>, assertion: &str) {
    let failure = outcome.expect_err("no assertion has failed");
    assert!(failure.message.contains(assertion), "{failure}");
}
