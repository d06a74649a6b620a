//! Reads and writes allocate nothing after warm-up: on the null volume, on a block volume with a
//! synchronous or asynchronous disk, and on a remote volume.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use crate::common::mesh::mesh;
use crate::common::{issuer, range, settings, volume_id};
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::Durability;
use ashlar_env::mesh::ReactorId;
use ashlar_env::slots::Slots;
use ashlar_env::units::BlockSize;
use ashlar_env::volume::{Operation, Outcome};
use ashlar_env::{Env, Volume};
use ashlar_sim::script::{NoAllocDisk, ScriptEnv};
use ashlar_volume::remote::MeshMessage;
use ashlar_volume::{BlockVolume, Exchange, Null, Reservations, VolumeMessage};

const DEPTH: u64 = 32;

fn env() -> ScriptEnv {
    ScriptEnv::seeded(1, BufPool::on_heap(PoolPlan { limits: [3 * DEPTH as usize, 0, 0, 0, 0] }))
}

fn block_volume(env: &ScriptEnv, yields: bool) -> BlockVolume<ScriptEnv, NoAllocDisk> {
    let disk = NoAllocDisk::new(1 << 20, yields);
    let settings = settings(BlockSize::B4096, Reservations::default());
    BlockVolume::new(env.clone(), disk, settings, ashlar_volume::NoStore).unwrap()
}

/// Runs reads, writes and flushes at full queue depth, some of them overlapping. `background` polls other
/// tasks.
fn rounds<F: Future>(
    env: &ScriptEnv,
    slots: &mut Slots<F>,
    mut start: impl FnMut(Operation) -> F,
    mut background: impl FnMut(&mut Context<'_>),
    check: impl Fn(F::Output),
) {
    let mut cx = Context::from_waker(Waker::noop());
    for round in 0..20 {
        for n in 0..DEPTH {
            let range = range(n / 2 * 3, 1);
            let operation = match (n + round) % 3 {
                0 => Operation::Read { range },
                1 => Operation::Flush,
                _ => {
                    let mut data = env.buffers().try_alloc(4096).unwrap();
                    data.fill(round as u8);
                    Operation::Write { range, data: data.freeze(), durability: Durability::Fua }
                }
            };
            let id = slots.insert(start(operation)).ok().unwrap();
            if let Poll::Ready(output) = slots.poll_one(id, &mut cx) {
                check(output);
            }
        }
        let mut polls = 0;
        while !slots.is_empty() {
            background(&mut cx);
            if let Poll::Ready(Some((_, output))) = slots.poll_next(&mut cx) {
                check(output);
            }
            polls += 1;
            assert!(polls < 10_000, "the operations do not complete");
        }
    }
}

fn assert_ok(result: Result<Outcome, ashlar_env::VolumeError>) {
    assert!(matches!(result, Ok(Outcome::Done | Outcome::Data(_))));
}

/// Runs `load` twice and returns the number of allocations in the second run.
fn allocations(mut load: impl FnMut()) -> u64 {
    load();
    allocation_counter::measure(load).count_total
}

#[test]
fn the_counter_detects_allocations() {
    assert_eq!(allocations(|| drop(std::hint::black_box(Box::new(1)))), 1);
}

#[test]
fn the_null_volume_does_not_allocate() {
    let (env, volume) = (env(), Null::new(volume_id(1), BlockSize::B4096, 1000).unwrap());
    let mut slots = Slots::new(DEPTH as usize);
    let start = |operation| volume.execute(issuer(1), operation);
    assert_eq!(allocations(|| rounds(&env, &mut slots, start, |_| {}, assert_ok)), 0);
}

#[test]
fn a_memory_disk_does_not_allocate_whether_or_not_it_yields() {
    for yields in [false, true] {
        let env = env();
        let volume = block_volume(&env, yields);
        let mut slots = Slots::new(DEPTH as usize);
        let start = |operation| volume.execute(issuer(1), operation);
        assert_eq!(allocations(|| rounds(&env, &mut slots, start, |_| {}, assert_ok)), 0, "yields: {yields}");
    }
}

/// A node message type that carries only volume messages.
struct Message(VolumeMessage);

impl From<VolumeMessage> for Message {
    fn from(message: VolumeMessage) -> Self {
        Self(message)
    }
}

impl From<Message> for Result<VolumeMessage, Message> {
    fn from(message: Message) -> Self {
        Ok(message.0)
    }
}

impl TryFrom<Message> for VolumeMessage {
    type Error = Message;

    fn try_from(message: Message) -> Result<Self, Message> {
        message.into()
    }
}

const fn assert_mesh_message<M: MeshMessage>() {}
const _: () = assert_mesh_message::<Message>();

#[test]
fn a_remote_volume_does_not_allocate() {
    let env = env();
    let ends = mesh::<Message>(2, 4);
    let nodes: Vec<Exchange<_, _, _>> = ends.iter().map(|end| Exchange::new(end.clone())).collect();
    let volume = block_volume(&env, true);
    let remote = nodes[1].remote(ReactorId(0), volume.info());
    nodes[0].publish(volume);
    let mut home = pin!(nodes[0].clone().run(|_| {}));
    let mut here = pin!(nodes[1].clone().run(|_| {}));
    let mut slots = Slots::new(DEPTH as usize);
    let mut poll_exchanges = |cx: &mut Context<'_>| {
        for node in [home.as_mut() as Pin<&mut dyn Future<Output = ()>>, here.as_mut()] {
            assert!(node.poll(cx).is_pending());
        }
    };
    let start = |operation| remote.execute(issuer(1), operation);
    assert_eq!(allocations(|| rounds(&env, &mut slots, start, &mut poll_exchanges, assert_ok)), 0);
}
