//! A host's end of a TCP connection, which a task of its own drives.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use ashlar_env::{Rng, Stream};
use ashlar_sim::conformance::sleep;
use ashlar_sim::{SimEnv, SimStream};

/// Removes the complete PDUs from the received bytes and handles them. An error describes a protocol violation.
type Parser<'a> = &'a dyn Fn(&mut Vec<u8>) -> Result<(), String>;

pub struct Socket {
    env: SimEnv,
    stream: SimStream,
    /// The longest of the occasional pauses in reading; zero for none.
    pause_max: Duration,
    tx: RefCell<VecDeque<u8>>,
    /// Number of bytes that the stream has accepted.
    sent_bytes: Cell<usize>,
    is_closing: Cell<bool>,
    is_dead: Cell<bool>,
    task: RefCell<Option<Waker>>,
}

/// Why the socket's task stops polling the stream.
enum Stop {
    Closed,
    Pause(Duration),
}

impl Socket {
    pub fn new(env: &SimEnv, stream: SimStream, pause_max: Duration) -> Self {
        Self {
            env: env.clone(),
            stream,
            pause_max,
            tx: RefCell::default(),
            sent_bytes: Cell::new(0),
            is_closing: Cell::new(false),
            is_dead: Cell::new(false),
            task: RefCell::default(),
        }
    }

    /// Queues `bytes`, and returns the offset of their end in the stream. Outside the parser, call [`Self::wake`] next.
    pub fn send(&self, bytes: &[u8]) -> usize {
        let mut tx = self.tx.borrow_mut();
        tx.extend(bytes);
        self.sent_bytes.get() + tx.len()
    }

    pub fn sent_bytes(&self) -> usize {
        self.sent_bytes.get()
    }

    pub fn wake(&self) {
        if let Some(waker) = self.task.take() {
            waker.wake();
        }
    }

    /// Ends [`Self::run`] without sending what is queued.
    pub fn close(&self) {
        self.is_closing.set(true);
        self.wake();
    }

    pub fn is_dead(&self) -> bool {
        self.is_dead.get()
    }

    /// Sends and receives until either side closes the connection.
    pub async fn run(&self, parse: Parser<'_>) {
        let mut rx = Vec::new();
        while let Stop::Pause(time) = poll_fn(|cx| self.poll_io(cx, &mut rx, parse)).await {
            sleep(&self.env, time).await;
        }
        self.is_dead.set(true);
    }

    fn poll_io(&self, cx: &mut Context<'_>, rx: &mut Vec<u8>, parse: Parser<'_>) -> Poll<Stop> {
        self.task.replace(Some(cx.waker().clone()));
        if self.is_closing.get() || !self.flush(cx) {
            return Poll::Ready(Stop::Closed);
        }
        match self.receive(cx, rx, parse) {
            Poll::Pending if !self.flush(cx) => Poll::Ready(Stop::Closed),
            other => other,
        }
    }

    /// Sends until the stream would block. Returns false if it has failed.
    fn flush(&self, cx: &mut Context<'_>) -> bool {
        let mut tx = self.tx.borrow_mut();
        while !tx.is_empty() {
            let (front, back) = tx.as_slices();
            match self.stream.poll_send(cx, &[IoSlice::new(front), IoSlice::new(back)]) {
                Poll::Ready(Ok(count)) => {
                    tx.drain(..count);
                    self.sent_bytes.update(|sent| sent + count);
                }
                Poll::Ready(Err(_)) => return false,
                Poll::Pending => break,
            }
        }
        true
    }

    fn receive(&self, cx: &mut Context<'_>, rx: &mut Vec<u8>, parse: Parser<'_>) -> Poll<Stop> {
        let mut bytes = [0; 8192];
        while let Ok(count @ 1..) = ready!(self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut bytes)])) {
            rx.extend_from_slice(&bytes[..count]);
            if let Err(reason) = parse(rx) {
                self.env.fail("wire", reason);
                break;
            }
            if !self.pause_max.is_zero() && self.env.random_below(16) == 0 {
                // Long pauses are rare, or the run would make no progress.
                let longest_us = self.pause_max.as_micros() as u64;
                let bound = if self.env.random_below(16) == 0 { longest_us } else { longest_us.min(10_000) };
                return Poll::Ready(Stop::Pause(Duration::from_micros(self.env.random_below(bound))));
            }
        }
        Poll::Ready(Stop::Closed)
    }
}
