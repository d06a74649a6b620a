//! The chunk store on the simulator's disk.

mod classes;
mod concurrent_writers;
mod corruption;
mod crash;
mod descriptions;
mod file;
mod full_file_system;
mod grow;
mod model;
mod ordering;
mod patrol;
mod pool;
mod recorder;
mod removal;
mod saved_table;
mod semantics;
mod state_area;

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use ashlar_engine::store::FormatOptions;
use ashlar_sim::{DiskGeometry, Profile, Sim, SimEnv};
use uuid::Uuid;

use crate::body::{Body, boxed};

/// Slots are 32 KiB, of which 24 KiB hold data.
const SLOT_BYTES: u32 = 32 << 10;
const SLOTS: u64 = 6;

fn options() -> FormatOptions {
    let options = FormatOptions::new(Uuid::from_u128(1), Uuid::from_u128(2));
    FormatOptions { slot_bytes: SLOT_BYTES, fence_entries: 10, ..options }
}

/// Returns the geometry of a disk with `SLOTS` slots.
fn geometry() -> DiskGeometry {
    geometry_of(SLOTS)
}

fn geometry_of(slots: u64) -> DiskGeometry {
    DiskGeometry::of_bytes((slots + 1) * u64::from(SLOT_BYTES) + 4096)
}

/// Runs `test` in a simulation without faults.
fn fault_free<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv, ashlar_sim::DiskId) -> F) {
    fault_free_on(geometry(), test);
}

/// Runs `test` in a simulation without faults, on a disk with the given `geometry`.
fn fault_free_on<F: Future<Output = ()> + 'static>(
    geometry: DiskGeometry,
    test: impl FnOnce(SimEnv, ashlar_sim::DiskId) -> F,
) {
    fault_free_boxed(geometry, boxed(|(env, disk)| test(env, disk)));
}

fn fault_free_boxed(geometry: DiskGeometry, test: Body<'_, (SimEnv, ashlar_sim::DiskId)>) {
    let sim = Sim::new(1, Profile::fault_free());
    let node = sim.node("node", 1);
    let disk = sim.disk("disk", geometry);
    sim.goal_on(node, 0, |env| test((env, disk)));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// Polls all `futures` concurrently and returns their outputs in order.
async fn join<T>(futures: Vec<Boxed<T>>) -> Vec<T> {
    let mut futures: Vec<_> = futures.into_iter().map(|future| (future, None)).collect();
    poll_fn(|cx| {
        for (future, output) in &mut futures {
            if output.is_none()
                && let Poll::Ready(ended) = future.as_mut().poll(cx)
            {
                *output = Some(ended);
            }
        }
        let is_done = futures.iter().all(|(_, output)| output.is_some());
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    futures.into_iter().filter_map(|(_, output)| output).collect()
}
