//! Hot-removal and reinsertion of a disk that is in use.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::buf::Buf;
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Instant};
use ashlar_sim::script::ScriptEnv;
use ashlar_volume::Replaceable;
use proptest::prelude::*;

use crate::common::{MemoryDisk, disk_info, filled, new_env};

const RANGE: ByteRange = ByteRange { start: 0, len: 4096 };

fn replaceable(env: &ScriptEnv, info: DiskInfo) -> (Replaceable<MemoryDisk>, MemoryDisk) {
    let disk = MemoryDisk::new(env, info);
    (Replaceable::new(env.clone(), disk.clone()), disk)
}

fn write(env: &ScriptEnv, disk: &Replaceable<MemoryDisk>, durability: Durability) -> Result<(), DiskError> {
    env.run(disk.write(0, filled(env, &[7; 4096]), durability))
}

fn read(env: &ScriptEnv, disk: &Replaceable<MemoryDisk>) -> Result<Vec<u8>, DiskError> {
    use ashlar_env::Env;
    env.run(disk.read(0, env.buffers().try_alloc(4096).unwrap())).map(|buf| buf.to_vec())
}

#[test]
fn a_flushed_disk_resumes_after_reinsertion() {
    let env = new_env(1);
    let (disk, there) = replaceable(&env, disk_info(64 << 10, 4096));
    write(&env, &disk, Durability::Cached).unwrap();
    env.run(disk.flush()).unwrap();
    write(&env, &disk, Durability::Fua).unwrap();
    assert_eq!((disk.hot_remove(), disk.is_removed()), (None, true));
    assert_eq!(disk.info(), there.info());
    assert_eq!(write(&env, &disk, Durability::Fua), Err(DiskError::Gone));
    assert_eq!(read(&env, &disk), Err(DiskError::Gone));
    assert_eq!(env.run(disk.flush()), Err(DiskError::Gone));
    disk.reinsert(there).unwrap();
    assert_eq!(read(&env, &disk).unwrap(), [7; 4096]);
    assert_eq!((env.run(disk.flush()), disk.is_removed()), (Ok(()), false));
}

#[test]
fn a_disk_without_a_cache_loses_nothing() {
    let env = new_env(1);
    let info = DiskInfo { volatile_cache: false, ..disk_info(64 << 10, 4096) };
    let (disk, _) = replaceable(&env, info);
    write(&env, &disk, Durability::Cached).unwrap();
    assert_eq!(disk.hot_remove(), None);
}

/// A flush covers only the writes that had completed when it started.
#[test]
fn a_write_concurrent_with_a_flush_may_be_lost() {
    let env = new_env(1);
    let (disk, _) = replaceable(&env, disk_info(64 << 10, 4096));
    let mut flush = pin!(disk.flush());
    let mut cx = Context::from_waker(Waker::noop());
    assert!(flush.as_mut().poll(&mut cx).is_pending());
    write(&env, &disk, Durability::Cached).unwrap();
    env.run(flush).unwrap();
    assert!(disk.hot_remove().is_some());
}

#[test]
fn a_failed_disk_is_not_reported_as_merely_missing() {
    let env = new_env(1);
    let (disk, there) = replaceable(&env, disk_info(64 << 10, 4096));
    there.fail_next(DiskError::Medium("injected failure".into()));
    assert!(env.run(disk.flush()).is_err());
    assert_eq!(disk.hot_remove().as_deref(), Some("injected failure"));
    assert_eq!(env.run(disk.flush()), Err(DiskError::Latched("injected failure".into())));
    // An error other than a medium error does not mark the disk as failed.
    disk.reinsert(there.clone()).unwrap();
    there.fail_next(DiskError::NoSpace);
    assert_eq!(write(&env, &disk, Durability::Fua), Err(DiskError::NoSpace));
    assert_eq!(disk.hot_remove(), None);
}

/// A clock that stands still until the test releases it.
struct Stopped(Rc<Cell<bool>>);

impl Clock for Stopped {
    fn now(&self) -> Instant {
        Instant(0)
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    fn sleep_until(&self, _: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        let resumed = Rc::clone(&self.0);
        poll_fn(move |_| if resumed.get() { Poll::Ready(()) } else { Poll::Pending })
    }
}

/// The kernel fails I/O in flight before it reports the removal.
#[test]
fn a_failure_during_removal_is_retryable() {
    let env = new_env(1);
    let (there, resumed) = (MemoryDisk::new(&env, disk_info(64 << 10, 4096)), Rc::new(Cell::new(false)));
    let disk = Replaceable::new(Stopped(Rc::clone(&resumed)), there.clone());
    let mut cx = Context::from_waker(Waker::noop());
    for is_removed in [true, false] {
        resumed.set(false);
        there.fail_next(DiskError::Medium("no answer".into()));
        let mut write = pin!(disk.write(0, Buf::zeroes(4096), Durability::Fua));
        assert!(write.as_mut().poll(&mut cx).is_pending());
        if is_removed {
            assert_eq!(disk.hot_remove(), None);
        }
        resumed.set(true);
        let ended = env.run(write);
        if is_removed {
            assert_eq!(ended, Err(DiskError::Gone));
            disk.reinsert(there.clone()).unwrap();
        } else {
            assert_eq!(ended, Err(DiskError::Medium("no answer".into())));
            assert_eq!(disk.failure().as_deref(), Some("no answer"));
        }
    }
}

#[test]
fn a_different_disk_is_rejected() {
    let env = new_env(1);
    let before = disk_info(64 << 10, 4096);
    let (disk, there) = replaceable(&env, before);
    disk.hot_remove();
    let larger = MemoryDisk::new(&env, disk_info(128 << 10, 4096));
    assert_eq!(disk.reinsert(larger).unwrap_err(), "its size is 131072 bytes, expected 65536");
    let uncached = MemoryDisk::new(&env, DiskInfo { volatile_cache: false, ..before });
    assert!(disk.reinsert(uncached).is_err() && disk.is_removed());
    disk.reinsert(there).unwrap();
}

/// A write in flight at the removal does not count for the reinserted disk.
#[test]
fn a_completion_after_removal_is_retryable() {
    let env = new_env(1);
    let (disk, there) = replaceable(&env, disk_info(64 << 10, 4096));
    let mut late = pin!(disk.write(0, Buf::zeroes(4096), Durability::Cached));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(late.as_mut().poll(&mut cx).is_pending());
    assert_eq!(disk.hot_remove(), None);
    disk.reinsert(there).unwrap();
    assert_eq!(env.run(late), Err(DiskError::Gone));
    assert_eq!(disk.hot_remove(), None);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Durability),
    Zero(Durability),
    Discard,
    Flush,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let durability = || prop_oneof![Just(Durability::Cached), Just(Durability::Fua)];
    let step = prop_oneof![
        durability().prop_map(Step::Write),
        durability().prop_map(Step::Zero),
        Just(Step::Discard),
        Just(Step::Flush),
    ];
    proptest::collection::vec(step, 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// No flush succeeds after a disk was removed with unflushed writes.
    #[test]
    fn no_flush_succeeds_after_writes_were_lost(steps in steps()) {
        let env = new_env(7);
        let (disk, _) = replaceable(&env, disk_info(64 << 10, 4096));
        let mut is_dirty = false;
        for step in steps {
            let (done, after) = match step {
                Step::Write(how) => (write(&env, &disk, how), is_dirty || how == Durability::Cached),
                Step::Zero(how) => {
                    (env.run(disk.write_zeroes(RANGE, false, how)), is_dirty || how == Durability::Cached)
                }
                Step::Discard => (env.run(disk.discard(RANGE)), true),
                Step::Flush => (env.run(disk.flush()), false),
            };
            done.unwrap();
            is_dirty = after;
        }
        prop_assert_eq!(disk.hot_remove().is_some(), is_dirty);
        let is_reported = matches!(env.run(disk.flush()), Err(DiskError::Latched(_)));
        prop_assert_eq!(is_reported, is_dirty);
        prop_assert_eq!(matches!(read(&env, &disk), Err(DiskError::Latched(_))), is_dirty);
    }
}
