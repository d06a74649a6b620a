//! Loom's models of reactors. They run the real poller, wakers, links and inbox, on a stand-in for glommio.
//!
//! The reactors never spin and have no timer, so each lost wakeup is a deadlock.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use ashlar_env::buf::PoolPlan;
use ashlar_env::cross_thread::model::{Memory, check, spawn};
use ashlar_env::spawn::yield_now;
use ashlar_env::{BufPool, Mesh, ReactorId, Spawn};

use crate::config::Spin;
use crate::cross_thread::run_tasks;
use crate::disk::queues::RingConfig;
use crate::env::ReactorEnv;
use crate::inbox::{Inbox, Job};
use crate::messaging::doorbell::Doorbell;
use crate::messaging::mesh::{Endpoints, MeshEnd, links};
use crate::poller::Poller;
use crate::reactor::Reactor;

const A: ReactorId = ReactorId(0);
const B: ReactorId = ReactorId(1);
const LINK_CAPACITY: usize = 2;

/// A reactor before it runs.
struct Unstarted {
    doorbell: Arc<Doorbell>,
    endpoints: Endpoints<usize>,
    inbox: Arc<Inbox<usize>>,
    pool: BufPool,
}

fn reactors<const N: usize>() -> [Unstarted; N] {
    let doorbells = [(); N].map(|()| Arc::new(Doorbell::new().unwrap()));
    let mut endpoints = links(doorbells.to_vec(), LINK_CAPACITY).into_iter();
    doorbells.map(|doorbell| Unstarted {
        endpoints: endpoints.next().unwrap(),
        inbox: Arc::new(Inbox::new(4, Arc::clone(&doorbell))),
        doorbell,
        pool: BufPool::on_heap(PoolPlan { limits: [0; _] }),
    })
}

impl Unstarted {
    /// Runs the reactor on this thread, until it is stopped or the tasks that `begin` spawns have ended.
    fn run(self, begin: impl FnOnce(&ReactorEnv, &MeshEnd<usize>)) {
        let reactor = Rc::new(Reactor::new(self.doorbell, Arc::default()).unwrap());
        let rings = RingConfig { depth: 1, workers_max: None, slabs: Arc::default(), memory: Arc::default() };
        let env = ReactorEnv::new(A, reactor, rings, self.pool.clone(), self.pool, None);
        let mesh = MeshEnd::new(self.endpoints, Arc::clone(env.stats()));
        begin(&env, &mesh);
        let mut poller = Poller::new(env, mesh, self.inbox, Spin::NEVER);
        let mut cx = Context::from_waker(Waker::noop());
        while run_tasks() > 0 && Pin::new(&mut poller).poll(&mut cx).is_pending() {}
    }

    /// Runs the reactor on this thread until it is stopped, and closes its inbox.
    fn serve(self) {
        let inbox = Arc::clone(&self.inbox);
        self.run(|env, _| env.spawn(std::future::pending()));
        inbox.close();
    }
}

async fn send(mesh: MeshEnd<usize>, to: ReactorId, messages: impl IntoIterator<Item = usize>) {
    for message in messages {
        while mesh.try_send(to, message).is_err() {
            poll_fn(|cx| mesh.poll_capacity(cx, to)).await;
        }
    }
}

async fn expect(mesh: MeshEnd<usize>, from: ReactorId, messages: impl IntoIterator<Item = usize>) {
    for message in messages {
        assert_eq!(poll_fn(|cx| mesh.poll_recv(cx)).await, (from, message));
    }
}

#[test]
fn a_request_and_its_response_wake_their_reactors() {
    check(Some(3), || {
        let [a, b] = reactors();
        spawn(|| {
            b.run(|env, mesh| {
                let mesh = mesh.clone();
                env.spawn(async move {
                    expect(mesh.clone(), A, [1]).await;
                    send(mesh, A, [2]).await;
                });
            });
        });
        a.run(|env, mesh| {
            env.spawn(send(mesh.clone(), B, [1]));
            env.spawn(expect(mesh.clone(), B, [2]));
        });
    });
}

#[test]
fn a_sender_that_fills_a_link_is_woken_and_its_messages_arrive_in_order() {
    const COUNT: usize = LINK_CAPACITY + 2;
    check(Some(3), || {
        let [a, b] = reactors();
        spawn(|| b.run(|env, mesh| env.spawn(expect(mesh.clone(), A, 0..COUNT))));
        a.run(|env, mesh| env.spawn(send(mesh.clone(), B, 0..COUNT)));
    });
}

#[test]
fn a_waiting_sender_is_woken_although_another_task_took_the_first_free_place() {
    check(Some(3), || {
        let [a, b] = reactors();
        spawn(|| b.run(|env, mesh| env.spawn(expect(mesh.clone(), A, [0; LINK_CAPACITY + 1]))));
        a.run(|env, mesh| {
            env.spawn(send(mesh.clone(), B, [0; LINK_CAPACITY + 1]));
            let mesh = mesh.clone();
            env.spawn(async move { _ = mesh.try_send(B, 0) });
        });
    });
}

/// Spawns a task that gives its waker to a new thread for each of `threads`, and ends once it sees all `results`.
fn await_results(env: &ReactorEnv, results: Vec<Memory>, mut threads: Vec<Box<dyn FnOnce(Waker) + Send>>) {
    env.spawn(poll_fn(move |cx| {
        for body in threads.drain(..) {
            let waker = cx.waker().clone();
            spawn(move || body(waker));
        }
        if results.iter().all(Memory::is_written) { Poll::Ready(()) } else { Poll::Pending }
    }));
}

/// Returns the body of a thread that writes `results`, with a wakeup after each.
fn publish(results: &[Memory]) -> Box<dyn FnOnce(Waker) + Send> {
    let results = results.to_vec();
    Box::new(move |waker| {
        for result in results {
            result.write();
            waker.wake_by_ref();
        }
    })
}

#[test]
fn a_task_sees_what_preceded_each_wakeup_from_another_thread() {
    check(Some(4), || {
        let ([reactor], results) = (reactors(), [(); 2].map(|()| Memory::default()));
        reactor.run(|env, _| await_results(env, results.to_vec(), vec![publish(&results)]));
    });
}

#[test]
fn two_threads_wake_one_task_at_once() {
    check(Some(3), || {
        let ([reactor], results) = (reactors(), [(); 2].map(|()| Memory::default()));
        reactor.run(|env, _| await_results(env, results.to_vec(), results.chunks(1).map(publish).collect()));
    });
}

#[test]
fn a_wakeup_that_races_with_the_end_of_its_task_and_reactor_leaks_nothing() {
    check(Some(3), || {
        let [reactor] = reactors();
        let doorbell = Arc::downgrade(&reactor.doorbell);
        let thread = Rc::new(std::cell::Cell::new(None));
        let started = Rc::clone(&thread);
        reactor.run(|env, _| {
            env.spawn(async move {
                let (waker, result) =
                    (poll_fn(|cx| Poll::Ready(cx.waker().clone())).await, Memory::default());
                let body = publish(std::slice::from_ref(&result));
                started.set(Some(spawn(|| body(waker))));
                // Loom tries both orders of two threads only if they access the same memory.
                _ = result.is_written();
                yield_now().await;
            });
        });
        thread.take().unwrap().join().unwrap();
        assert_eq!(doorbell.strong_count(), 0, "the reactor's eventfd stays open");
    });
}

/// The numbers of the requests that have run. Each queued request holds a reference.
type Log = Arc<Mutex<Vec<usize>>>;

fn request(log: &Log, number: usize) -> Job<usize> {
    let log = Arc::clone(log);
    Box::new(move |_, _| log.lock().unwrap().push(number))
}

#[test]
fn requests_wake_a_reactor_and_run_once_in_order() {
    check(Some(3), || {
        let ([reactor], log) = (reactors(), Log::default());
        let inbox = Arc::clone(&reactor.inbox);
        let thread = spawn(|| reactor.serve());
        let stopper = Arc::clone(&inbox);
        for job in [request(&log, 1), request(&log, 2), Box::new(move |_, _| stopper.stop())] {
            inbox.push(job).unwrap();
        }
        thread.join().unwrap();
        assert_eq!(*log.lock().unwrap(), [1, 2]);
    });
}

#[test]
fn a_stop_wakes_a_reactor_and_no_request_stays_in_its_inbox() {
    check(Some(3), || {
        let ([reactor], log) = (reactors(), Log::default());
        let inbox = Arc::clone(&reactor.inbox);
        let caller = Arc::clone(&inbox);
        let job = request(&log, 1);
        let threads = [spawn(|| reactor.serve()), spawn(move || _ = caller.push(job))];
        inbox.stop();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!(Arc::strong_count(&log), 1, "the request's caller would wait forever");
    });
}
