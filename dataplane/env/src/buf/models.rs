//! Loom's models of buffers that other threads free.

use std::net::Ipv4Addr;

use super::{BufOwner, BufPool, Page, PoolPlan};
use crate::cross_thread::model::{Memory, block_on, check, spawn};

fn pool(count: usize) -> BufPool {
    BufPool::on_heap(PoolPlan { limits: [count, 0, 0, 0, 0] })
}

#[test]
fn a_buffer_whose_references_two_threads_drop_returns_once_and_wakes_the_waiter() {
    check(Some(3), || {
        let pool = pool(1);
        let buf = pool.try_alloc(1).unwrap().freeze();
        let users = [buf.clone(), buf].map(|buf| {
            let last_use = Memory::default();
            let used = last_use.clone();
            let thread = spawn(move || {
                used.write();
                drop(buf);
            });
            (thread, last_use)
        });
        let reused = block_on(pool.alloc(1));
        assert!(users.iter().all(|(_, last_use)| last_use.is_written()), "the buffer is still in use");
        users.into_iter().for_each(|(thread, _)| thread.join().unwrap());
        assert_eq!(pool.free_count(), 0);
        drop(reused);
        assert_eq!(pool.free_count(), 1);
    });
}

#[test]
fn buffers_that_two_threads_free_at_once_can_both_be_allocated() {
    check(Some(2), || {
        let pool = pool(2);
        let threads = [(); 2].map(|()| pool.try_alloc(1).unwrap()).map(|buf| spawn(move || drop(buf)));
        let [first, second] = [(); 2].map(|()| block_on(pool.alloc(1)));
        assert_ne!(first.as_ptr(), second.as_ptr());
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!(pool.free_count(), 0);
    });
}

#[test]
fn a_host_at_its_quota_is_woken_by_its_own_buffer() {
    check(None, || {
        let pool = pool(1).for_owner(BufOwner::for_address(Ipv4Addr::LOCALHOST.into()));
        let buf = pool.try_alloc(1).unwrap();
        let thread = spawn(move || drop(buf));
        let reused = block_on(pool.alloc(1));
        thread.join().unwrap();
        drop(reused);
        assert_eq!(pool.free_count(), 1);
    });
}

#[test]
fn borrowed_memory_returns_to_its_slab_and_wakes_the_borrower() {
    check(Some(4), || {
        let plan = PoolPlan { limits: [1, 0, 0, 0, 0] };
        let parent = BufPool::on_slab(plan, vec![Page::ZERO].leak(), 0);
        let pool = BufPool::borrowing(plan, &parent);
        let buf = pool.try_alloc(1).unwrap();
        let thread = spawn(move || drop(buf));
        let reused = block_on(pool.alloc(1));
        thread.join().unwrap();
        // A borrower that finds its parent empty or locked uses the heap.
        assert_eq!((pool.free_count(), parent.free_count()), (0, usize::from(reused.slab().is_none())));
        drop(reused);
        assert_eq!((pool.free_count(), parent.free_count()), (1, 1));
    });
}
