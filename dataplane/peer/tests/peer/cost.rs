//! Allocations and copies per call.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::ready;
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::memcpy::thread_copied_bytes;
use ashlar_env::net::NetError;
use ashlar_env::{BufPool, Clock, Env, Instant, Net, Rng, Spawn, Stream};
use ashlar_peer::{COPY_PATH, Encryption, NodeId, Outgoing, ReplySpace, testing};
use ashlar_sim::no_alloc::{ADDRESS, NoAllocEnv, NoAllocListener};

use crate::cluster::{BULK, pattern};

/// One end of an in-memory connection.
#[derive(Clone, Default)]
struct Duplex {
    input: Rc<RefCell<VecDeque<u8>>>,
    output: Rc<RefCell<VecDeque<u8>>>,
}

impl Stream for Duplex {
    fn peer_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn poll_recv(&self, _: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let mut input = self.input.borrow_mut();
        let len = (&*input.make_contiguous()).read_vectored(bufs).unwrap();
        input.drain(..len);
        if len == 0 { Poll::Pending } else { Poll::Ready(Ok(len)) }
    }

    fn poll_send(&self, _: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        Poll::Ready(Ok(self.output.borrow_mut().write_vectored(bufs).unwrap()))
    }

    fn shutdown(&self) {}
}

/// The allocation-free environment, with one outgoing connection.
#[derive(Clone, Default)]
struct Dialing(NoAllocEnv, Duplex);

impl Clock for Dialing {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        // Allocates, as a reactor's timer does.
        let (sleep, memory) = (self.0.sleep_until(deadline), Box::new(deadline));
        drop(std::hint::black_box(memory));
        sleep
    }
}

impl Rng for Dialing {
    fn random_u64(&self) -> u64 {
        self.0.random_u64()
    }
}

impl Spawn for Dialing {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.spawn(task);
    }
}

impl Net for Dialing {
    type Stream = Duplex;
    type Listener = NoAllocListener;
    type Accepted = usize;

    fn listen(&self, address: SocketAddr) -> Result<NoAllocListener, NetError> {
        self.0.listen(address)
    }

    fn adopt(&self, _: usize) -> Result<Duplex, NetError> {
        Err(NetError::Reset)
    }

    fn connect(&self, _: SocketAddr) -> impl Future<Output = Result<Duplex, NetError>> {
        ready(Ok(self.1.clone()))
    }
}

impl Env for Dialing {
    fn buffers(&self) -> &BufPool {
        self.0.buffers()
    }
}

/// Returns the allocations and the copied bytes of one call with `len` bytes each way, on both sides.
fn cost(encryption: Encryption, len: usize) -> (u64, u64) {
    const CALLS: u64 = 8;
    let env = Dialing::default();
    let endpoint = testing::endpoint(env.clone());
    endpoint.accept(Duplex { input: env.1.output.clone(), output: env.1.input.clone() });
    let (client, payload) = (endpoint.client(NodeId(1), &[ADDRESS], encryption), [pattern(1, len)]);
    let mut deadline = Instant(0);
    let mut calls = || {
        for _ in 0..CALLS {
            deadline.0 += 1000;
            let request = Outgoing { service: BULK, args: b"args", payload: &payload, deadline };
            let call = client.call(request, ReplySpace::UpTo(len));
            env.0.run(endpoint.receive(BULK)).reply(b"args", &payload);
            assert_eq!(env.0.run(call).unwrap().payload[0].len(), len);
        }
    };
    calls();
    let before = thread_copied_bytes(COPY_PATH);
    let allocations = allocation_counter::measure(calls).count_total;
    (allocations.div_ceil(CALLS), (thread_copied_bytes(COPY_PATH) - before) / CALLS)
}

#[test]
fn a_plaintext_call_allocates_nothing_and_copies_only_the_read_ahead() {
    assert_eq!(cost(Encryption::Optional, 4096), (0, 2 * (4096 + 4)));
    assert_eq!(cost(Encryption::Optional, 1 << 20), (0, 2 * (16 << 10)));
}

#[test]
fn an_encrypted_call_allocates_only_in_rustls() {
    let (allocations, copied) = cost(Encryption::Required, 4096);
    assert!(allocations <= 10, "{allocations} allocations");
    assert_eq!(copied, 2 * 4 * (24 + 4 + 4096));
}
