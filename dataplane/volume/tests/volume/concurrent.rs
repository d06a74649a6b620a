//! Concurrent commands on one block volume: no torn writes, lost updates or leaked locks. The disk
//! transfers one block at a time in random order, which exposes any missing lock.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::common::{MemoryDisk, disk_info, filled, issuer, new_env, range, serve, serve_with, volume_id};
use ashlar_env::disk::Durability;
use ashlar_env::reservation::{
    Access, Nexus, NexusAction, NoticeKind, ReservationAction as Action, ReservationType as Type,
};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockSize, Lba, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Rng, Spawn, Volume, VolumeError};
use ashlar_sim::script::ScriptEnv;
use ashlar_volume::{BlockVolume, ReservationStore, Reservations, StoreError};

type Served = BlockVolume<ScriptEnv, MemoryDisk>;

async fn read(volume: &Served, first: u64, blocks: u64) -> Vec<u8> {
    match volume.execute(issuer(1), Operation::Read { range: range(first, blocks) }).await {
        Ok(Outcome::Data(data)) => data.to_vec(),
        other => panic!("not data: {other:?}"),
    }
}

fn write(env: &ScriptEnv, first: u64, bytes: &[u8], block: usize) -> Operation {
    let range = range(first, (bytes.len() / block) as u64);
    Operation::Write { range, data: filled(env, bytes), durability: Durability::Cached }
}

/// Runs `count` tasks concurrently to completion.
fn all(env: &ScriptEnv, count: usize, mut task: impl FnMut(usize, Rc<Cell<usize>>)) {
    let done = Rc::new(Cell::new(0));
    (0..count).for_each(|n| task(n, Rc::clone(&done)));
    env.run(async {
        while done.get() < count {
            yield_now().await;
        }
    });
}

#[test]
fn concurrent_writes_within_one_disk_block_are_not_lost() {
    for seed in 0..40 {
        let env = new_env(seed);
        let (volume, disk) = serve(&env, disk_info(64 << 10, 4096), BlockSize::B512);
        all(&env, 8, |n, done| {
            let (env, volume) = (env.clone(), volume.clone());
            env.clone().spawn(async move {
                // Extents of three blocks: they share the disk's blocks and some cross from one to the next.
                let first = n as u64 * 3;
                for round in 1..6_u8 {
                    let stamp = n as u8 * 16 + round;
                    let write = write(&env, first, &[stamp; 3 * 512], 512);
                    volume.execute(issuer(1), write).await.unwrap();
                    assert_eq!(read(&volume, first, 3).await, [stamp; 3 * 512]);
                }
                done.set(done.get() + 1);
            });
        });
        for n in 0..8 {
            assert_eq!(disk.bytes()[n * 1536..][..1536], [n as u8 * 16 + 5; 1536], "seed {seed}");
        }
        assert_eq!(volume.in_flight(), 0);
    }
}

#[test]
fn a_read_never_sees_a_partial_write() {
    for seed in 0..40 {
        let env = new_env(seed);
        let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
        all(&env, 6, |n, done| {
            let (env, volume) = (env.clone(), volume.clone());
            env.clone().spawn(async move {
                for round in 0..5_u8 {
                    if n % 2 == 0 {
                        let write = write(&env, 1, &[n as u8 * 16 + round; 3 * 4096], 4096);
                        volume.execute(issuer(1), write).await.unwrap();
                    }
                    let seen = read(&volume, 1, 3).await;
                    assert!(seen.iter().all(|byte| *byte == seen[0]), "seed {seed}: torn");
                }
                done.set(done.get() + 1);
            });
        });
    }
}

#[test]
fn a_compare_and_write_counter_loses_no_increment() {
    for (seed, disk_block) in (0..30).map(|seed| (seed, if seed % 2 == 0 { 512 } else { 4096 })) {
        let env = new_env(seed);
        let (volume, _) = serve(&env, disk_info(64 << 10, disk_block), BlockSize::B512);
        let misses = Rc::new(Cell::new(0));
        all(&env, 4, |_, done| {
            let (env, volume, misses) = (env.clone(), volume.clone(), Rc::clone(&misses));
            env.clone().spawn(async move {
                let mut counted = 0;
                while counted < 5 {
                    let old = read(&volume, 3, 2).await;
                    let operation = Operation::CompareAndWrite {
                        range: range(3, 2),
                        expected: filled(&env, &old),
                        data: filled(&env, &[old[0] + 1; 1024]),
                        durability: Durability::Cached,
                    };
                    match volume.execute(issuer(1), operation).await {
                        Ok(_) => counted += 1,
                        Err(VolumeError::Miscompare { at_bytes: 0 }) => misses.set(misses.get() + 1),
                        Err(error) => panic!("{error}"),
                    }
                }
                done.set(done.get() + 1);
            });
        });
        assert_eq!(env.run(read(&volume, 3, 2)), [20; 1024]);
        assert!(misses.get() > 0, "the hosts never contended");
    }
}

#[test]
fn a_write_issued_after_an_unmap_survives() {
    for seed in 0..40 {
        let env = new_env(seed);
        let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B512);
        let ranges = Box::new([range(0, 20), range(40, 8), range(44, 10)]);
        // The host aborts it immediately; it continues in the background.
        let mut unmap = Box::pin(volume.execute(issuer(1), Operation::Unmap { ranges }));
        assert!(unmap.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(unmap);
        env.run(async {
            volume.execute(issuer(1), write(&env, 50, &[7; 512], 512)).await.unwrap();
            while volume.in_flight() > 0 {
                yield_now().await;
            }
            assert_eq!(read(&volume, 50, 1).await, [7; 512], "seed {seed}");
        });
    }
}

#[test]
fn crossing_copies_do_not_deadlock() {
    for (seed, disk_block) in (0..40).map(|seed| (seed, if seed % 2 == 0 { 512 } else { 4096 })) {
        let env = new_env(seed);
        let (volume, _) = serve(&env, disk_info(64 << 10, disk_block), BlockSize::B512);
        all(&env, 6, |n, done| {
            let volume = volume.clone();
            env.spawn(async move {
                for round in 0..4 {
                    let (from, to) = if (n + round) % 2 == 0 { (0, 9) } else { (9, 0) };
                    let sources = Box::new([range(from, 9)]);
                    let copy = Operation::Copy { sources, to: Lba(to), durability: Durability::Cached };
                    volume.execute(issuer(1), copy).await.unwrap();
                }
                done.set(done.get() + 1);
            });
        });
        assert_eq!(volume.in_flight(), 0);
    }
}

#[test]
fn dropped_operations_complete_and_release_their_locks() {
    for seed in 0..60 {
        let env = new_env(seed);
        let (volume, disk) = serve(&env, disk_info(64 << 10, 4096), BlockSize::B512);
        // Sub-block writes, each dropped after a few polls, on the same block of the disk.
        for n in 0..8_u64 {
            let polls = env.random_below(4) + 1;
            let write = write(&env, n, &[n as u8 + 1; 512], 512);
            let mut execution = Box::pin(volume.execute(issuer(1), write));
            env.run(async {
                for _ in 0..polls {
                    let polled = poll_fn(|cx| Poll::Ready(execution.as_mut().poll(cx))).await;
                    if polled.is_ready() {
                        break;
                    }
                    yield_now().await;
                }
            });
        }
        // This one comes last, so it waits for all of them.
        let seen = env.run(read(&volume, 0, 8));
        let expected: Vec<u8> = (0..4096).map(|at| (at / 512) as u8 + 1).collect();
        assert_eq!(seen, expected, "seed {seed}");
        assert_eq!(disk.bytes()[..4096], expected);
        assert_eq!(volume.in_flight(), 0);
    }
}

#[test]
fn an_unpolled_operation_has_no_effect() {
    let env = new_env(1);
    let (volume, disk) = serve(&env, disk_info(64 << 10, 512), BlockSize::B512);
    drop(volume.execute(issuer(1), write(&env, 0, &[1; 512], 512)));
    env.run(read(&volume, 0, 1));
    assert_eq!(disk.bytes()[..512], [0; 512]);
    assert_eq!(volume.in_flight(), 0);
}

/// A store that saves asynchronously, or fails on demand.
#[derive(Clone, Default)]
struct Store {
    saved: Rc<RefCell<Vec<Reservations>>>,
    fail: Rc<Cell<bool>>,
}

impl ReservationStore for Store {
    fn save(
        &self,
        volume: VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        assert_eq!(volume, volume_id(1));
        let (this, state) = (self.clone(), state.clone());
        async move {
            yield_now().await;
            if this.fail.get() {
                return Err(StoreError::NoSpace);
            }
            this.saved.borrow_mut().push(state);
            Ok(())
        }
    }
}

#[test]
fn a_reservation_is_acknowledged_once_stored_and_survives_a_restart() {
    let env = new_env(2);
    let store = Store::default();
    let fresh = Reservations::default();
    let info = disk_info(64 << 10, 512);
    let (volume, _) = serve_with(&env, info, BlockSize::B512, fresh, store.clone());
    let act = |by, action| env.run(volume.execute(issuer(by), Operation::Reserve(action)));
    act(1, Action::Register { key: 1, persist: None }).unwrap();
    assert!(store.saved.borrow().is_empty(), "persistence has not been requested yet");
    act(1, Action::SetPersist(true)).unwrap();
    act(1, Action::Acquire { key: 1, kind: Type::WriteExclusive }).unwrap();
    act(1, Action::Acquire { key: 1, kind: Type::WriteExclusive }).unwrap();
    assert_eq!(store.saved.borrow().len(), 2, "an unchanged state is not stored");
    store.fail.set(true);
    let failed = act(1, Action::Release { key: 1, kind: Type::WriteExclusive });
    assert_eq!(failed.unwrap_err(), VolumeError::NoSpace);
    assert_eq!(volume.reservations().report().kind, Some(Type::WriteExclusive), "the state is unchanged");
    // After a restart.
    let saved = store.saved.borrow().last().unwrap().clone().after_power_loss();
    let (volume, _) = serve_with(&env, info, BlockSize::B512, saved, store.clone());
    let intruder = env.run(volume.execute(issuer(2), write(&env, 0, &[1; 512], 512)));
    assert_eq!(intruder.unwrap_err(), VolumeError::ReservationConflict);
    // Turning persistence off is stored too.
    store.fail.set(false);
    env.run(volume.execute(issuer(1), Operation::Reserve(Action::SetPersist(false)))).unwrap();
    assert!(!store.saved.borrow().last().unwrap().persists());
}

#[test]
fn a_persistent_nexus_registration_survives_a_restart() {
    let env = new_env(5);
    let (store, info) = (Store::default(), disk_info(64 << 10, 512));
    let (volume, _) = serve_with(&env, info, BlockSize::B512, Reservations::default(), store.clone());
    let nexus = Arc::new(Nexus::new("iqn.2026-01.test:a", [7; 6], 3).unwrap());
    let me = Issuer::new(nexus.host(), 1);
    let register = NexusAction::Register {
        nexus: Arc::clone(&nexus),
        key: 0,
        new_key: 9,
        ignore_key: false,
        persist: true,
    };
    env.run(volume.execute(me, Operation::ReserveNexus(Box::new(register)))).unwrap();
    let kind = Type::WriteExclusiveRegistrantsOnly;
    env.run(volume.execute(me, Operation::Reserve(Action::Acquire { key: 9, kind }))).unwrap();
    let before = volume.reservations().report();
    let saved = store.saved.borrow().last().unwrap().clone().after_power_loss();
    let text = serde_json::to_string(&saved).unwrap();
    let (volume, _) = serve_with(&env, info, BlockSize::B512, serde_json::from_str(&text).unwrap(), store);
    let after = volume.reservations().report();
    assert_eq!(after, before);
    assert_eq!((after.generation, after.registrants[0].nexus.as_ref()), (1, Some(&nexus)));
    assert_eq!(
        env.run(volume.execute(issuer(2), write(&env, 0, &[1; 512], 512))).unwrap_err(),
        VolumeError::ReservationConflict
    );
}

#[test]
fn an_spc2_reservation_excludes_other_hosts_and_is_not_persisted() {
    let env = new_env(4);
    let store = Store::default();
    let (volume, _) =
        serve_with(&env, disk_info(64 << 10, 512), BlockSize::B512, Reservations::default(), store.clone());
    let run = |by, operation| env.run(volume.execute(issuer(by), operation)).map(drop);
    let unit = |action| Operation::ReserveNexus(Box::new(action));
    run(1, Operation::Reserve(Action::SetPersist(true))).unwrap();
    let stored = store.saved.borrow().len();
    run(1, unit(NexusAction::ReserveUnit)).unwrap();
    for (by, expected) in [(1, Ok(())), (2, Err(VolumeError::ReservationConflict))] {
        assert_eq!(run(by, write(&env, 0, &[1; 512], 512)), expected);
        assert_eq!(run(by, Operation::Flush), expected);
        for access in [Access::Read, Access::Write, Access::NonMedia] {
            assert_eq!(run(by, Operation::CheckAccess(access)), expected);
        }
    }
    run(2, unit(NexusAction::ResetUnit)).unwrap();
    run(2, Operation::CheckAccess(Access::Write)).unwrap();
    assert_eq!(store.saved.borrow().len(), stored);
}

#[test]
fn reservation_actions_produce_reports_and_notifications() {
    let env = new_env(3);
    let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B512);
    let act = |by, action| match env.run(volume.execute(issuer(by), Operation::Reserve(action))).unwrap() {
        Outcome::Reservation { report, notices } => (report, notices),
        other => panic!("{other:?}"),
    };
    act(1, Action::Register { key: 1, persist: None });
    act(2, Action::Register { key: 2, persist: None });
    let (none, notices) = act(1, Action::Clear { key: 1 });
    assert!(none.is_none());
    assert_eq!(notices.len(), 1);
    let notice = notices[0];
    assert_eq!((notice.volume, notice.host), (volume_id(1), crate::common::host(2)));
    assert_eq!(notice.kind, NoticeKind::ReservationPreempted);
    let (report, _) = act(9, Action::Report);
    assert_eq!(report.unwrap().generation, 3);
}

#[test]
fn preempt_and_abort_waits_for_the_preempted_writes() {
    for seed in 0..40 {
        let env = new_env(seed);
        let (volume, disk) = serve(&env, disk_info(256 << 10, 512), BlockSize::B512);
        let act = |by, action| env.run(volume.execute(issuer(by), Operation::Reserve(action))).unwrap();
        act(1, Action::Register { key: 1, persist: None });
        act(2, Action::Register { key: 2, persist: None });
        let ended = Rc::new(RefCell::new(Vec::new()));
        for n in 0..4_u64 {
            // Two are in flight, and the others wait for their ranges.
            let write = write(&env, n % 2 * 32, &[n as u8 + 1; 16 * 512], 512);
            let (volume, ended) = (volume.clone(), Rc::clone(&ended));
            env.spawn(async move {
                let result = volume.execute(issuer(1), write).await;
                ended.borrow_mut().push(result.map(drop));
            });
        }
        env.run(async {
            while volume.in_flight() < 4 && ended.borrow().is_empty() {
                yield_now().await;
            }
        });
        act(2, Action::Acquire { key: 2, kind: Type::WriteExclusive });
        let abort = Action::Preempt { key: 2, victim: 1, kind: Type::WriteExclusive, abort: true };
        act(2, abort);
        let bytes = disk.bytes();
        env.run(async {
            while ended.borrow().len() < 4 {
                yield_now().await;
            }
        });
        for _ in 0..50 {
            env.run(yield_now());
        }
        assert_eq!(disk.bytes(), bytes, "seed {seed}: a preempted host wrote after the abort");
        for result in &*ended.borrow() {
            assert!(matches!(result, Ok(()) | Err(VolumeError::ReservationConflict)));
        }
    }
}

#[test]
fn a_preempted_host_stops_in_the_middle_of_a_long_operation() {
    let env = new_env(5);
    let (volume, disk) = serve(&env, disk_info(8 << 20, 4096), BlockSize::B512);
    disk.forbid_zeroes();
    let act = |by, action| env.run(volume.execute(issuer(by), Operation::Reserve(action))).unwrap();
    act(2, Action::Register { key: 2, persist: None });
    let verify = Operation::Verify { range: range(0, 8 << 11) };
    let mut verify = pin!(volume.execute(issuer(1), verify));
    assert!(verify.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    act(2, Action::Acquire { key: 2, kind: Type::ExclusiveAccess });
    assert_eq!(env.run(verify).unwrap_err(), VolumeError::ReservationConflict);
}

#[test]
fn shrinking_waits_for_commands_beyond_the_new_end() {
    for seed in 0..20 {
        let env = new_env(seed);
        let (volume, disk) = serve(&env, disk_info(64 << 10, 512), BlockSize::B512);
        let beyond = write(&env, 64, &[3; 16 * 512], 512);
        let mut beyond = pin!(volume.execute(issuer(1), beyond));
        assert!(beyond.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let resized = {
            let volume = volume.clone();
            async move { volume.resize(32 << 10, true).await }
        };
        let ended = Rc::new(Cell::new(false));
        let flag = Rc::clone(&ended);
        env.spawn(async move {
            resized.await.unwrap();
            flag.set(true);
        });
        assert!(matches!(env.run(beyond), Ok(Outcome::Done)), "the write started before the resize");
        env.run(async {
            while !ended.get() {
                yield_now().await;
            }
        });
        assert_eq!((volume.info().blocks, disk.bytes().len()), (64, 32 << 10));
    }
}

#[test]
fn reads_wait_for_buffers_without_a_deadlock() {
    for seed in 0..20 {
        let plan = ashlar_env::buf::PoolPlan { limits: [3, 0, 0, 0, 0] };
        let env = ScriptEnv::seeded(seed, ashlar_env::BufPool::on_heap(plan));
        let (volume, _) = serve(&env, disk_info(64 << 10, 4096), BlockSize::B512);
        all(&env, 9, |n, done| {
            let (env, volume) = (env.clone(), volume.clone());
            env.clone().spawn(async move {
                for _ in 0..4 {
                    if n % 3 == 0 {
                        let data = ashlar_env::Env::buffers(&env).alloc(512).await;
                        let write = Operation::Write {
                            range: range(1, 1),
                            data: data.freeze(),
                            durability: Durability::Cached,
                        };
                        volume.execute(issuer(1), write).await.unwrap();
                    } else {
                        read(&volume, 0, 3).await;
                    }
                }
                done.set(done.get() + 1);
            });
        });
    }
}

#[test]
fn memory_reads_are_synchronous_unless_locked_or_reserved() {
    let env = new_env(3);
    let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B512);
    let try_read = |first, host| {
        let read = Operation::Read { range: range(first, 4) };
        match volume.try_execute(issuer(host), &read) {
            Some(Outcome::Data(data)) => Some(data.to_vec()),
            None => None,
            other => panic!("not data: {other:?}"),
        }
    };
    let ones = vec![1; 4 * 512];
    env.run(volume.execute(issuer(1), write(&env, 8, &ones, 512))).unwrap();
    assert_eq!(try_read(8, 1), Some(ones));
    assert_eq!(try_read(126, 1), None, "the range is out of bounds");
    let mut changes = Box::pin(volume.execute(issuer(1), write(&env, 10, &[2; 8 * 512], 512)));
    assert!(changes.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert_eq!(try_read(8, 1), None, "a read during a write could be torn");
    assert!(try_read(18, 1).is_some());
    env.run(changes).unwrap();
    assert!(try_read(8, 1).is_some());
    let register = Action::Register { key: 1, persist: None };
    env.run(volume.execute(issuer(2), Operation::Reserve(register))).unwrap();
    let acquire = Action::Acquire { key: 1, kind: Type::ExclusiveAccess };
    env.run(volume.execute(issuer(2), Operation::Reserve(acquire))).unwrap();
    assert_eq!((try_read(8, 1), try_read(8, 2).is_some()), (None, true));
}
