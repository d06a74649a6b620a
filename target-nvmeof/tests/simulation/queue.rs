//! A queue of the host model: one connection, its commands, and a task that sends and receives. Everything
//! the target sends is checked against the transport specification.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::{Net, Rng, Spawn, Stream};
use ashlar_nvmeof::wire::pdu::{IcResp, kind};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, SGL_TRANSPORT, admin, fabrics};
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_sim::conformance::{receive, send_all, sleep};
use ashlar_sim::{SimEnv, SimStream};
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U32};

use crate::bytes::{self, Digests};

/// Maximum in-capsule data size in bytes (IOCCSZ).
const IN_CAPSULE_BYTES: usize = 8192;
/// CIDs are drawn from below this value, so that they are reused quickly.
pub const CID_LIMIT: u64 = 48;

/// How a host behaves on its connections.
#[derive(Clone, Copy, Debug)]
pub struct QueueConfig {
    pub digests: Digests,
    /// HPDA: controller-to-host data is aligned to (HPDA + 1) * 4 bytes.
    pub alignment: u8,
    /// Entries of an I/O queue.
    pub entries: u16,
    pub no_flow_control: bool,
    /// Maximum duration of the host's occasional pauses in reading.
    pub read_pause_max: Duration,
}

/// The connection was lost, so the command will never complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost;

/// A command's completion.
#[derive(Debug)]
pub struct Reply {
    pub status: Status,
    pub dw0: u32,
    pub data: Vec<u8>,
}

/// A host-side queue. Clones share the same state.
#[derive(Clone)]
pub struct Queue {
    pub(super) inner: Rc<Inner>,
}

pub(super) struct Inner {
    pub env: SimEnv,
    pub queue_config: QueueConfig,
    /// MAXH2CDATA, in bytes.
    pub data_bytes_max: usize,
    pub state: RefCell<State>,
}

pub(super) struct State {
    pub out: VecDeque<u8>,
    /// Total bytes appended to `out`, and total bytes sent.
    pub queued: u64,
    pub sent: u64,
    pub input: Vec<u8>,
    pub pending: BTreeMap<u16, Pending>,
    /// Identifiers that were outstanding when an earlier connection broke.
    lost_cids: BTreeSet<u16>,
    pump: Option<Waker>,
    pub closed: bool,
    /// True once the host has stopped sending Keep Alive commands.
    pub silent: bool,
}

/// An outstanding command.
pub(super) struct Pending {
    /// Offset of the capsule's end in the outgoing stream.
    capsule_end: u64,
    /// True for Connect, which may be rejected before the requested queue settings apply.
    pub connect: bool,
    /// True for the first command of a fused pair; the second follows immediately.
    is_first_fused: bool,
    /// Host-to-controller data; `requested` is the number of bytes the target has requested.
    pub output: Vec<u8>,
    pub requested: usize,
    pub requested_end: u64,
    /// Controller-to-host data; `filled` is the number of bytes received.
    pub input: Vec<u8>,
    pub filled: usize,
    pub ended: Option<Result<Reply, Lost>>,
    pub waker: Option<Waker>,
}

enum PollResult {
    Over,
    Pause(Duration),
}

impl Queue {
    /// Connects and negotiates the transport parameters.
    pub async fn open(
        env: &SimEnv,
        address: SocketAddr,
        queue_config: QueueConfig,
        lost_cids: BTreeSet<u16>,
    ) -> Option<Self> {
        let stream = within(env, Duration::from_secs(60), env.connect(address)).await?.ok()?;
        let initialize = async {
            let mut request = bytes::ic_req(queue_config.digests);
            request[10] = queue_config.alignment;
            request[12] = env.random_below(4) as u8;
            send_all(&stream, &request).await.ok()?;
            let mut response = [0; 128];
            (receive(&stream, &mut response).await.ok()? == 128).then_some(response)
        };
        let response = within(env, Duration::from_secs(30), initialize).await??;
        let response = IcResp::read_from_bytes(&response).expect("128 bytes");
        let digests = Digests::of_field(response.dgst);
        let valid = response.header.kind == kind::IC_RESP
            && response.header.plen.get() == 128
            && response.pfv.get() == 0
            && response.cpda == 0
            && digests == queue_config.digests
            && response.max_h2c_data.get() >= 4096;
        if !valid {
            env.fail("wire", format!("unexpected ICResp: {response:?}"));
            return None;
        }
        let state = State {
            out: VecDeque::new(),
            queued: 0,
            sent: 0,
            input: Vec::new(),
            pending: BTreeMap::new(),
            lost_cids,
            pump: None,
            closed: false,
            silent: false,
        };
        let inner = Inner {
            env: env.clone(),
            queue_config,
            data_bytes_max: response.max_h2c_data.get() as usize,
            state: RefCell::new(state),
        };
        let queue = Self { inner: Rc::new(inner) };
        env.spawn(queue.clone().pump(stream));
        Some(queue)
    }

    pub fn is_closed(&self) -> bool {
        self.inner.state.borrow().closed
    }

    /// Closes the connection. Outstanding commands are lost.
    pub fn close(&self) {
        let mut state = self.inner.state.borrow_mut();
        state.closed = true;
        if let Some(waker) = state.pump.take() {
            waker.wake();
        }
    }

    /// Returns the CIDs of the commands lost with the connection.
    pub fn lost_cids(&self) -> BTreeSet<u16> {
        self.inner.state.borrow().lost_cids.clone()
    }

    /// Sends a command with `output` as its data and returns its CID. `input_bytes` is the expected read
    /// length.
    pub fn start(&self, mut sqe: Sqe, output: Vec<u8>, input_bytes: usize) -> Result<u16, Lost> {
        let env = &self.inner.env;
        let in_capsule = output.len() <= IN_CAPSULE_BYTES && !output.is_empty();
        let in_capsule = in_capsule && (env.random_below(2) == 0 || sqe.opcode == admin::FABRICS);
        let mut state = self.inner.state.borrow_mut();
        if state.closed {
            return Err(Lost);
        }
        let cid = (0..).map(|_| env.random_below(CID_LIMIT) as u16);
        let cid = cid.into_iter().find(|cid| !state.pending.contains_key(cid)).expect("a CID is free");
        if state.lost_cids.remove(&cid) {
            env.marks().hit("host: reused the CID of a lost command");
        }
        sqe.cid = U16::new(cid);
        sqe.flags |= 0x40;
        sqe.sgl.identifier = if in_capsule { SGL_IN_CAPSULE } else { SGL_TRANSPORT };
        sqe.sgl.length = U32::new((output.len() + input_bytes) as u32);
        let inline = if in_capsule { &output[..] } else { &[] };
        let capsule = bytes::capsule(self.inner.queue_config.digests, &sqe, inline);
        state.send(&capsule);
        let pending = Pending {
            capsule_end: state.queued,
            connect: sqe.opcode == admin::FABRICS && sqe.fabrics_type() == fabrics::CONNECT,
            is_first_fused: sqe.flags & 3 == 1,
            requested: if in_capsule { output.len() } else { 0 },
            requested_end: 0,
            output,
            input: vec![0; input_bytes],
            filled: 0,
            ended: None,
            waker: None,
        };
        state.pending.insert(cid, pending);
        Ok(cid)
    }

    /// Waits for a command's completion.
    pub async fn finish(&self, cid: u16) -> Result<Reply, Lost> {
        let answer = poll_fn(|cx| {
            let state = &mut *self.inner.state.borrow_mut();
            let Some(pending) = state.pending.get_mut(&cid) else { return Poll::Ready(Err(Lost)) };
            if let Some(ended) = pending.ended.take() {
                state.pending.remove(&cid);
                return Poll::Ready(ended);
            }
            pending.waker = Some(cx.waker().clone());
            Poll::Pending
        });
        let timeout = Duration::from_secs(90);
        match within(&self.inner.env, timeout, answer).await {
            Some(answer) => answer,
            None => {
                self.inner.env.marks().hit("host: command timed out");
                self.close();
                Err(Lost)
            }
        }
    }

    /// Sends a command and waits for its completion.
    pub async fn execute(&self, sqe: Sqe, output: Vec<u8>, input_bytes: usize) -> Result<Reply, Lost> {
        let cid = self.start(sqe, output, input_bytes)?;
        self.finish(cid).await
    }

    async fn pump(self, stream: SimStream) {
        loop {
            match poll_fn(|cx| self.poll_io(cx, &stream)).await {
                PollResult::Over => break,
                PollResult::Pause(time) => sleep(&self.inner.env, time).await,
            }
        }
        stream.shutdown();
        drop(stream);
        self.fail_outstanding();
    }

    /// Fails all outstanding commands after the connection is lost.
    fn fail_outstanding(&self) {
        let marks = self.inner.env.marks();
        let state = &mut *self.inner.state.borrow_mut();
        state.closed = true;
        let sent = state.sent;
        for (cid, pending) in &mut state.pending {
            if pending.ended.is_some() {
                continue;
            }
            if pending.requested_end > sent {
                marks.hit("host: connection lost within the data of an R2T");
            }
            if pending.is_first_fused && pending.capsule_end <= sent && sent < state.queued {
                marks.hit("host: connection lost within a fused pair");
            }
            state.lost_cids.insert(*cid);
            pending.ended = Some(Err(Lost));
            if let Some(waker) = pending.waker.take() {
                waker.wake();
            }
        }
    }

    fn poll_io(&self, cx: &Context<'_>, stream: &SimStream) -> Poll<PollResult> {
        let mut cx = Context::from_waker(cx.waker());
        let state = &mut *self.inner.state.borrow_mut();
        state.pump = Some(cx.waker().clone());
        if state.closed {
            return Poll::Ready(PollResult::Over);
        }
        loop {
            let mut buffer = [0; 8192];
            match stream.poll_recv(&mut cx, &mut [IoSliceMut::new(&mut buffer)]) {
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(PollResult::Over),
                Poll::Ready(Ok(n)) => {
                    state.input.extend_from_slice(&buffer[..n]);
                    if let Err(what) = self.inner.process_input(state) {
                        self.inner.env.fail("wire", what);
                        return Poll::Ready(PollResult::Over);
                    }
                    if let Some(time) = self.read_pause() {
                        return Poll::Ready(PollResult::Pause(time));
                    }
                }
                Poll::Pending => break,
            }
        }
        while !state.out.is_empty() {
            let (front, back) = state.out.as_slices();
            match stream.poll_send(&mut cx, &[IoSlice::new(front), IoSlice::new(back)]) {
                Poll::Ready(Ok(n)) => {
                    state.out.drain(..n);
                    state.sent += n as u64;
                }
                Poll::Ready(Err(_)) => return Poll::Ready(PollResult::Over),
                Poll::Pending => break,
            }
        }
        Poll::Pending
    }

    fn read_pause(&self) -> Option<Duration> {
        let env = &self.inner.env;
        let longest = self.inner.queue_config.read_pause_max.as_micros() as u64;
        if longest == 0 || env.random_below(16) > 0 {
            return None;
        }
        // Keep long pauses rare, or the run would make no progress.
        let most = if env.random_below(16) == 0 { longest } else { longest.min(10_000) };
        Some(Duration::from_micros(env.random_below(most)))
    }
}

impl State {
    /// Queues bytes for sending.
    pub fn send(&mut self, bytes: &[u8]) {
        self.out.extend(bytes);
        self.queued += bytes.len() as u64;
        if let Some(waker) = self.pump.take() {
            waker.wake();
        }
    }
}
