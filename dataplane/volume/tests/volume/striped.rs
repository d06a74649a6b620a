//! Compares a volume striped over 3 reactors with a byte array, and tests operations that span several parts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::common::mesh::{Message, TestMesh, mesh};
use crate::common::part::Part;
use crate::common::{MemoryDisk, disk_info, filled, issuer, new_env, range, volume_id};
use ashlar_env::buf::{Buf, BufPool, PoolPlan};
use ashlar_env::disk::Durability;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::reservation::{ReservationAction as Action, ReservationType};
use ashlar_env::stripes::{Stripes, part_id};
use ashlar_env::units::{BlockRange, BlockSize, Lba};
use ashlar_env::volume::{Extent, Operation, Outcome};
use ashlar_env::vote::Ballot;
use ashlar_env::{Rng, Spawn, Volume, VolumeError};
use ashlar_sim::script::ScriptEnv;
use ashlar_volume::striped::{Components, assembly_pool, info_of};
use ashlar_volume::{
    BlockVolume, Exchange, NoStore, Reservations, Settings, SharedReservations, Striped, scratch_pool,
};
use futures_lite::future::zip;

const PARTS: usize = 3;
const SHIFT: u32 = 2;
/// The last stripe is partial.
const BLOCKS: u64 = 50;
const BLOCK: usize = 512;

type Whole = Striped<ScriptEnv, Part<ScriptEnv, MemoryDisk, TestMesh<Message>>>;

/// Returns each reactor's handle to the volume.
fn volumes(env: &ScriptEnv) -> Vec<Whole> {
    let ends = mesh(PARTS as u16, 2);
    let nodes: Vec<Exchange<_, _, _>> = ends.iter().map(|end| Exchange::new(end.clone())).collect();
    nodes.iter().for_each(|node| env.spawn(node.clone().run(|_| {})));
    let shared = SharedReservations::of_parts(volume_id(1), Reservations::default());
    let stripes = Stripes::new(PARTS, SHIFT);
    let part = |at: usize| {
        let settings = Settings {
            id: part_id(volume_id(1), at),
            block_size: BlockSize::B512,
            read_only: false,
            reservations: shared.clone(),
            scratch: scratch_pool(),
        };
        let disk = MemoryDisk::new(env, disk_info(stripes.len_in_part(at, BLOCKS) * BLOCK as u64, 512));
        BlockVolume::new(env.clone(), disk, settings, NoStore).unwrap()
    };
    let parts: Vec<_> = (0..PARTS).map(part).collect();
    for (node, part) in nodes.iter().zip(&parts) {
        node.publish(part.clone());
    }
    let volume = |(node, end): (&Exchange<_, _, _>, &TestMesh<_>)| {
        let reach = |at: usize| match ReactorId(at as u16) {
            here if here == end.local_id() => Part::Here(parts[at].clone()),
            there => Part::Remote(node.remote(there, parts[at].info())),
        };
        let info = info_of(volume_id(1), 1 << SHIFT, &parts.iter().map(Volume::info).collect::<Vec<_>>());
        let parts = (0..PARTS).map(reach).collect();
        let pieces = Components { info, stripes, parts, coordinator: None, assembly_pool: assembly_pool() };
        Striped::new(env.clone(), pieces)
    };
    nodes.iter().zip(&ends).map(volume).collect()
}

fn random_range(env: &ScriptEnv) -> BlockRange {
    let first = env.random_below(BLOCKS);
    range(first, 1 + env.random_below((BLOCKS - first).min(20)))
}

/// Runs all tasks until `is_done` returns true. Panics on a deadlock.
fn run_until(env: &ScriptEnv, is_done: impl Fn() -> bool) {
    env.run(async {
        for _ in 0..1_000_000 {
            if is_done() {
                return;
            }
            ashlar_env::spawn::yield_now().await;
        }
        panic!("deadlock");
    });
}

/// Applies one random operation to both the volume and `bytes`, and checks the result.
fn step(env: &ScriptEnv, volume: &Whole, bytes: &mut [u8]) {
    let durability = Durability::Cached;
    let some = random_range(env);
    let at = |range: BlockRange| range.first().0 as usize * BLOCK..range.end().0 as usize * BLOCK;
    let execute_now = |operation| env.run(volume.execute(issuer(1), operation));
    let data: Vec<u8> = (0..at(some).len()).map(|_| env.random_u64() as u8).collect();
    match env.random_below(8) {
        0 => {
            let Ok(Outcome::Data(read)) = execute_now(Operation::Read { range: some }) else {
                panic!("a read failed")
            };
            assert_eq!(read[..], bytes[at(some)]);
        }
        1 => {
            let data = filled(env, &data);
            bytes[at(some)].copy_from_slice(&data);
            execute_now(Operation::Write { range: some, data, durability }).unwrap();
        }
        2 => {
            bytes[at(some)].fill(0);
            execute_now(Operation::WriteZeroes { range: some, free: false, durability }).unwrap();
        }
        3 => {
            let other = random_range(env);
            bytes[at(some)].fill(0);
            bytes[at(other)].fill(0);
            execute_now(Operation::Unmap { ranges: Box::new([some, other]) }).unwrap();
        }
        4 | 5 => {
            let mut expected = bytes[at(some)].to_vec();
            let wrong = env.random_below(2 * expected.len() as u64) as usize;
            let is_equal = wrong >= expected.len();
            if !is_equal {
                expected[wrong] ^= 1;
            }
            let (expected, data) = (filled(env, &expected), filled(env, &data));
            let ended = if env.random_below(2) == 0 {
                execute_now(Operation::Compare { range: some, expected })
            } else {
                if is_equal {
                    bytes[at(some)].copy_from_slice(&data);
                }
                execute_now(Operation::CompareAndWrite { range: some, expected, data, durability })
            };
            let miscompare = VolumeError::Miscompare { at_bytes: wrong as u64 };
            assert_eq!(ended.map(drop), if is_equal { Ok(()) } else { Err(miscompare) });
        }
        6 => {
            let to = Lba(env.random_below(BLOCKS - some.blocks() + 1));
            let target = BlockRange::new(to, some.blocks()).unwrap();
            let copied = execute_now(Operation::Copy { sources: Box::new([some]), to, durability });
            if some.overlaps(target) {
                assert_eq!(copied.unwrap_err(), VolumeError::Invalid);
            } else {
                copied.unwrap();
                bytes.copy_within(at(some), at(target).start);
            }
        }
        _ => {
            execute_now(Operation::Verify { range: some }).unwrap();
            let Ok(Outcome::Extents(reported)) = execute_now(Operation::Allocation { range: some }) else {
                panic!()
            };
            assert_eq!(*reported, [Extent { range: some, allocated: true }]);
        }
    }
}

#[test]
fn a_striped_volume_matches_a_byte_array_model() {
    for seed in 0..12 {
        let env = new_env(seed);
        let volumes = volumes(&env);
        let info = volumes[0].info();
        assert_eq!((info.blocks, info.atomic_boundary_blocks), (BLOCKS, 1 << SHIFT));
        let mut bytes = vec![0; BLOCKS as usize * BLOCK];
        for turn in 0..80 {
            step(&env, &volumes[turn % PARTS], &mut bytes);
        }
        for wrong in [range(BLOCKS - 1, 2), range(BLOCKS, 1), range(BLOCKS + 9, 8), range(u64::MAX - 1, 1)] {
            let read = volumes[1].execute(issuer(1), Operation::Read { range: wrong });
            assert_eq!(env.run(read).unwrap_err(), VolumeError::OutOfRange, "{wrong:?}");
        }
    }
}

/// Two blocks in different parts count the successful compare-and-writes of all hosts.
#[test]
fn compare_and_write_across_parts_is_atomic() {
    for seed in 0..30 {
        let env = ScriptEnv::seeded(seed, BufPool::on_heap(PoolPlan { limits: [200, 0, 0, 0, 0] }));
        let volumes = volumes(&env);
        let (swaps, running) = (Rc::new(Cell::new(0_u8)), Rc::new(Cell::new(0)));
        for host in 0..6_u8 {
            let (env, volume) = (env.clone(), volumes[usize::from(host) % PARTS].clone());
            let (swaps, running) = (Rc::clone(&swaps), Rc::clone(&running));
            running.set(running.get() + 1);
            // The last block of one stripe and the first of the next. The third pair wraps around to the first part.
            let pair = range([3, 7, 11][usize::from(host / 2)], 2);
            env.clone().spawn(async move {
                for _ in 0..8 {
                    let Ok(Outcome::Data(seen)) =
                        volume.execute(issuer(host), Operation::Read { range: pair }).await
                    else {
                        panic!("a read failed")
                    };
                    let (expected, next) = ([seen[0]; 2 * BLOCK], [seen[0] + 1; 2 * BLOCK]);
                    let swap = Operation::CompareAndWrite {
                        range: pair,
                        expected: filled(&env, &expected),
                        data: filled(&env, &next),
                        durability: Durability::Cached,
                    };
                    match volume.execute(issuer(host), swap).await {
                        Ok(_) => swaps.set(swaps.get() + 1),
                        Err(error) => assert!(matches!(error, VolumeError::Miscompare { .. }), "{error}"),
                    }
                }
                running.set(running.get() - 1);
            });
        }
        run_until(&env, || running.get() == 0);
        let sum = [3, 7, 11].map(|first| {
            let read = volumes[0].execute(issuer(1), Operation::Read { range: range(first, 2) });
            let Ok(Outcome::Data(data)) = env.run(read) else { panic!("a read failed") };
            assert!(data.iter().all(|byte| *byte == data[0]), "only one of the two blocks was written");
            data[0]
        });
        assert_eq!(sum.iter().sum::<u8>(), swaps.get());
        assert!(swaps.get() > 1);
    }
}

#[test]
fn a_compare_and_write_across_parts_follows_the_decision_of_its_caller() {
    let env = new_env(1);
    let (volume, pair) = (volumes(&env).remove(0), range(11, 2));
    for commits in [false, true] {
        let (ballot, vote) = Ballot::open();
        let (expected, data) = (Buf::zeroes(2 * BLOCK), filled(&env, &[1; 2 * BLOCK]));
        let durability = Durability::Cached;
        let swap = Operation::CompareAndWritePart { range: pair, expected, data, durability, vote };
        let decide = async {
            assert!(ballot.vote().await);
            ballot.decide(commits);
        };
        let (result, ()) = env.run(zip(volume.execute(issuer(1), swap), decide));
        assert_eq!(result.err(), (!commits).then_some(VolumeError::Aborted));
        let expected = filled(&env, &[u8::from(commits); 2 * BLOCK]);
        env.run(volume.execute(issuer(1), Operation::Compare { range: pair, expected })).unwrap();
    }
}

#[test]
fn an_aborted_copy_starts_no_further_step() {
    let env = new_env(1);
    let (volume, durability) = (volumes(&env).remove(0), Durability::Cached);
    let data = filled(&env, &[1; 4 * BLOCK]);
    env.run(volume.execute(issuer(1), Operation::Write { range: range(4, 4), data, durability })).unwrap();
    let copy = Operation::Copy { sources: Box::new([range(4, 4)]), to: Lba(8), durability };
    let (result, ()) = env.run(zip(volume.execute(issuer(1), copy), async { volume.abort_all() }));
    assert_eq!(result.err(), Some(VolumeError::NotServed));
    let unchanged = Operation::Compare { range: range(8, 4), expected: Buf::zeroes(4 * BLOCK) };
    env.run(volume.execute(issuer(1), unchanged)).unwrap();
}

#[test]
fn reservations_apply_to_all_parts_immediately() {
    let env = new_env(1);
    let volumes = volumes(&env);
    let execute_now =
        |by: u8, reactor: usize, operation| env.run(volumes[reactor].execute(issuer(by), operation));
    let write = |block| Operation::Write {
        range: range(block, 1),
        data: Buf::zeroes(BLOCK),
        durability: Durability::Cached,
    };
    let kind = ReservationType::WriteExclusive;
    execute_now(1, 2, Operation::Reserve(Action::Register { key: 1, persist: None })).unwrap();
    execute_now(1, 1, Operation::Reserve(Action::Acquire { key: 1, kind })).unwrap();
    for block in [0, 5, 9] {
        for reactor in 0..PARTS {
            assert_eq!(execute_now(2, reactor, write(block)).unwrap_err(), VolumeError::ReservationConflict);
            assert!(execute_now(1, reactor, write(block)).is_ok());
        }
    }
    // Preempt and abort waits for the preempted host's commands in all parts.
    execute_now(2, 0, Operation::Reserve(Action::Register { key: 2, persist: None })).unwrap();
    let ended = Rc::new(RefCell::new(0));
    for block in [0, 5, 9] {
        let (swap, ended) = (volumes[0].execute(issuer(1), write(block)), Rc::clone(&ended));
        env.spawn(async move {
            let _ = swap.await;
            *ended.borrow_mut() += 1;
        });
    }
    let preempt = Operation::Reserve(Action::Preempt { key: 2, victim: 1, kind, abort: true });
    let Ok(Outcome::Reservation { notices, .. }) = execute_now(2, 1, preempt) else {
        panic!("the write was rejected")
    };
    assert_eq!(notices[0].volume, volume_id(1), "notifications name the volume, not a part");
    assert_eq!(execute_now(1, 2, write(9)).unwrap_err(), VolumeError::ReservationConflict);
    run_until(&env, || *ended.borrow() == 3);
}
