//! Conformance checks for a reactor's buffer pool.

use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::buf::{ALIGN_BYTES, BufPool, CLASS_BYTES, MAX_BYTES, PoolPlan};
use ashlar_env::timeout::within;

use super::sleep;

/// Runs all buffer pool checks. No other task may use the reactor's buffers meanwhile.
pub async fn all<E: Env>(env: E) {
    every_class_is_aligned(&env);
    an_exhausted_pool_makes_callers_wait(&env).await;
    a_dropped_waiter_takes_nothing(&env).await;
    pools_are_bounded_and_independent(&env);
}

fn every_class_is_aligned<E: Env>(env: &E) {
    for len in CLASS_BYTES {
        let buf = env.buffers().try_zeroed(len).expect("a fresh pool has a buffer of each class");
        assert!(buf.as_ptr().addr().is_multiple_of(ALIGN_BYTES));
        assert!(buf.len() == len && buf.iter().all(|&byte| byte == 0));
    }
    assert!(env.buffers().try_alloc(MAX_BYTES + 1).is_none(), "an oversized allocation succeeded");
}

async fn an_exhausted_pool_makes_callers_wait<E: Env>(env: &E) {
    let free = env.buffers().free_count();
    let mut held: Vec<_> = std::iter::from_fn(|| env.buffers().try_alloc(MAX_BYTES)).collect();
    assert!(!held.is_empty(), "no buffer of the largest class");
    let waiting = env.buffers().alloc(MAX_BYTES);
    let early = within(env, Duration::from_millis(20), env.buffers().alloc(MAX_BYTES)).await;
    assert!(early.is_none(), "an exhausted pool returned a buffer");
    let last = held.pop();
    let clock = env.clone();
    env.spawn(async move {
        sleep(&clock, Duration::from_millis(10)).await;
        drop(last);
    });
    let late = within(env, Duration::from_secs(10), waiting).await;
    assert!(late.is_some(), "a buffer was freed and the waiter was not woken");
    drop((held, late));
    assert_eq!(env.buffers().free_count(), free, "buffers leaked");
}

async fn a_dropped_waiter_takes_nothing<E: Env>(env: &E) {
    let free = env.buffers().free_count();
    let held: Vec<_> = std::iter::from_fn(|| env.buffers().try_alloc(MAX_BYTES)).collect();
    let waited = within(env, Duration::from_millis(5), env.buffers().alloc(MAX_BYTES)).await;
    assert!(waited.is_none());
    drop(held);
    assert_eq!(env.buffers().free_count(), free, "a cancelled waiter kept a buffer");
}

fn pools_are_bounded_and_independent<E: Env>(env: &E) {
    let all = |pool: &BufPool| std::iter::from_fn(|| pool.try_alloc(MAX_BYTES)).collect::<Vec<_>>();
    let host_buffers = all(env.buffers());
    // Together the extra pools may hold more buffers than the host I/O pool.
    let pools = [1, host_buffers.len() + 1].map(|limit| env.pool(PoolPlan { limits: [2, 0, 0, 0, limit] }));
    for _ in 0..2 {
        let held = pools.each_ref().map(all);
        assert_eq!(
            held.each_ref().map(Vec::len),
            [1, host_buffers.len() + 1],
            "the pools are not independent"
        );
        assert!(pools.iter().all(|pool| pool.free_count() == 2 && pool.try_alloc(1).is_some()));
    }
    assert_eq!(pools.map(|pool| pool.free_count()), [3, host_buffers.len() + 3], "buffers leaked");
}
