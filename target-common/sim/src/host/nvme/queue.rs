//! One queue of the host model. Its NVMe/TCP connection is written from the specification, independently of
//! the target's transport, and strictly validates everything it receives.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_codec::crc32c;
use ashlar_env::{Net, Rng, Spawn};
use ashlar_nvmeof::wire::pdu::{CapsuleResp, DataPdu, Header, IcResp, R2t, flags, kind};
use ashlar_nvmeof::wire::sqe::{Fuse, SGL_IN_CAPSULE, SGL_TRANSPORT, admin, fabrics};
use ashlar_nvmeof::wire::{Cqe, Sqe, Status};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::{receive, send_all};
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U32};

use super::bytes::{self, Digests};
use super::rdma::RdmaQueue;
use crate::host::socket::Socket;

/// A rough host draws its command IDs from below this value, so that it reuses them quickly.
pub const CID_LIMIT: u64 = 48;
/// The size of the largest PDU that the target may send.
const PDU_BYTES_MAX: usize = (1 << 20) + 256;
/// Maximum in-capsule data size in bytes, as the target reports in Identify.
const IN_CAPSULE_BYTES: usize = 8192;

/// The parameters that the host requests in ICReq and Connect, and its behaviour.
#[derive(Clone, Debug)]
pub struct Options {
    pub uses_rdma: bool,
    pub digests: Digests,
    pub hpda: u8,
    pub max_r2t: u8,
    pub entries: u16,
    pub has_flow_control: bool,
    pub is_rough: bool,
    pub read_pause_max: Duration,
    /// The command IDs that were outstanding on the host's closed connections.
    pub lost_cids: Rc<RefCell<BTreeSet<u16>>>,
}

/// The host's end of a queue. Dropping it closes the connection.
pub enum Queue {
    Tcp(TcpQueue),
    Rdma(RdmaQueue),
}

pub struct TcpQueue {
    inner: Rc<Inner>,
}

struct Inner {
    env: SimEnv,
    socket: Socket,
    options: Options,
    max_h2c: usize,
    commands: RefCell<BTreeMap<u16, Command>>,
    next_cid: Cell<u16>,
    /// The command ID of the Asynchronous Event Request.
    event_cid: Cell<Option<u16>>,
}

#[derive(Default)]
struct Command {
    out: Vec<u8>,
    /// Number of bytes of `out` that were in the capsule or have been requested.
    requested: usize,
    into: Vec<u8>,
    received: usize,
    /// A Connect may be rejected before the parameters of its queue apply.
    is_connect: bool,
    /// The ranges of the outgoing stream in which a broken connection leaves the command incomplete, for coverage.
    exposed: Vec<(Range<usize>, &'static str)>,
    cqe: Option<Cqe>,
    waker: Option<Waker>,
}

/// A completion and the data that came before it.
pub struct Reply {
    pub cqe: Cqe,
    pub data: Vec<u8>,
}

impl Reply {
    pub fn status(&self) -> Status {
        Status::from_field(self.cqe.status.get())
    }
}

impl Queue {
    /// Opens the connection of the queue `qid`. Returns `None` if that fails.
    pub async fn open(env: &SimEnv, address: SocketAddr, qid: u16, options: Options) -> Option<Self> {
        if options.uses_rdma {
            RdmaQueue::open(env, address, qid, options).await.map(Self::Rdma)
        } else {
            TcpQueue::open(env, address, options).await.map(Self::Tcp)
        }
    }

    pub fn is_dead(&self) -> bool {
        match self {
            Self::Tcp(queue) => queue.inner.socket.is_dead(),
            Self::Rdma(queue) => queue.is_dead(),
        }
    }

    pub fn options(&self) -> &Options {
        match self {
            Self::Tcp(queue) => &queue.inner.options,
            Self::Rdma(queue) => queue.options(),
        }
    }

    /// Closes the connection, with all commands that are in flight.
    pub fn close(&self) {
        match self {
            Self::Tcp(queue) => queue.inner.socket.close(),
            Self::Rdma(queue) => queue.close(),
        }
    }

    /// Sends a command with the data `out`, and waits for its completion and up to `into` bytes of data.
    /// Returns `None` if the connection closes first.
    pub async fn call(&self, sqe: Sqe, out: Vec<u8>, into: usize) -> Option<Reply> {
        let cid = self.submit(sqe, out, into);
        self.reply(cid).await
    }

    /// Sends two commands back to back, as a fused operation requires.
    pub async fn call_pair(&self, calls: [(Sqe, Vec<u8>); 2]) -> [Option<Reply>; 2] {
        let [first, second] = calls.map(|(sqe, out)| self.submit(sqe, out, 0));
        [self.reply(first).await, self.reply(second).await]
    }

    /// Keeps one Asynchronous Event Request outstanding from now on.
    pub fn request_events(&self) {
        match self {
            Self::Tcp(queue) => queue.request_events(),
            Self::Rdma(queue) => queue.request_events(),
        }
    }

    fn submit(&self, sqe: Sqe, out: Vec<u8>, into: usize) -> u16 {
        match self {
            Self::Tcp(queue) => queue.submit(sqe, out, into),
            Self::Rdma(queue) => queue.submit(sqe, out, into),
        }
    }

    async fn reply(&self, cid: u16) -> Option<Reply> {
        match self {
            Self::Tcp(queue) => queue.reply(cid).await,
            Self::Rdma(queue) => queue.reply(cid).await,
        }
    }
}

impl TcpQueue {
    /// Connects and exchanges ICReq and ICResp. Returns `None` if the connection fails.
    async fn open(env: &SimEnv, address: SocketAddr, options: Options) -> Option<Self> {
        let stream = env.connect(address).await.ok()?;
        let mut request = bytes::ic_req(options.digests);
        (request[10], request[12]) = (options.hpda, options.max_r2t);
        send_all(&stream, &request).await.ok()?;
        let mut bytes = [0; 128];
        (receive(&stream, &mut bytes).await.ok()? == 128).then_some(())?;
        let response = IcResp::read_from_bytes(&bytes).expect("128 bytes are an ICResp");
        let is_valid = (response.header.kind, response.header.plen.get()) == (kind::IC_RESP, 128)
            && (response.pfv.get(), response.cpda, response.dgst) == (0, 0, options.digests.field())
            && response.max_h2c_data.get() >= 4096;
        if !is_valid {
            env.fail("wire", format!("ICResp {response:?}"));
            return None;
        }
        let inner = Rc::new(Inner {
            env: env.clone(),
            socket: Socket::new(env, stream, options.read_pause_max),
            options,
            max_h2c: response.max_h2c_data.get() as usize,
            commands: RefCell::default(),
            next_cid: Cell::new(env.random_u64() as u16),
            event_cid: Cell::new(None),
        });
        env.spawn(Rc::clone(&inner).run());
        Some(Self { inner })
    }

    fn request_events(&self) {
        self.inner.event_cid.set(Some(self.submit(bytes::sqe(admin::ASYNC_EVENT, 0, 0), Vec::new(), 0)));
    }

    fn submit(&self, mut sqe: Sqe, out: Vec<u8>, into: usize) -> u16 {
        let inner = &self.inner;
        let cid = inner.new_cid();
        sqe.cid = U16::new(cid);
        sqe.flags |= 0x40;
        let is_fabrics = sqe.opcode == admin::FABRICS;
        let fits = !out.is_empty() && out.len() <= IN_CAPSULE_BYTES;
        let in_capsule = fits && (is_fabrics || inner.env.random_below(2) == 0);
        sqe.sgl.length = U32::new(out.len().max(into) as u32);
        sqe.sgl.identifier = if in_capsule { SGL_IN_CAPSULE } else { SGL_TRANSPORT };
        let requested = if in_capsule { out.len() } else { 0 };
        let capsule = bytes::capsule(inner.options.digests, &sqe, &out[..requested]);
        let end = inner.socket.send(&capsule);
        let is_connect = is_fabrics && sqe.fabrics_type() == fabrics::CONNECT;
        let mut command = Command { out, requested, into: vec![0; into], is_connect, ..Command::default() };
        if sqe.fuse() == Fuse::Second {
            command.exposed.push((end - capsule.len()..end, "host: connection lost within a fused pair"));
        }
        inner.commands.borrow_mut().insert(cid, command);
        inner.socket.wake();
        cid
    }

    async fn reply(&self, cid: u16) -> Option<Reply> {
        poll_fn(|cx| {
            let mut commands = self.inner.commands.borrow_mut();
            let command = commands.get_mut(&cid).expect("a command is tracked until its reply is taken");
            if let Some(cqe) = command.cqe {
                let mut data = std::mem::take(&mut command.into);
                data.truncate(command.received);
                commands.remove(&cid);
                return Poll::Ready(Some(Reply { cqe, data }));
            }
            if self.inner.socket.is_dead() {
                return Poll::Ready(None);
            }
            command.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Drop for TcpQueue {
    fn drop(&mut self) {
        self.inner.socket.close();
    }
}

impl Inner {
    fn new_cid(&self) -> u16 {
        loop {
            let next = self.next_cid.replace(self.next_cid.get().wrapping_add(1));
            let cid = if self.options.is_rough { self.env.random_below(CID_LIMIT) as u16 } else { next };
            if !self.commands.borrow().contains_key(&cid) {
                if self.options.lost_cids.borrow_mut().remove(&cid) {
                    self.env.marks().hit("host: reused the CID of a lost command");
                }
                return cid;
            }
        }
    }

    /// Drives the connection, and wakes all waiters when it has closed.
    async fn run(self: Rc<Self>) {
        self.socket.run(&|rx| self.parse(rx)).await;
        let sent = self.socket.sent_bytes();
        for (cid, command) in self.commands.borrow_mut().iter_mut() {
            if let Some((_, mark)) = command.exposed.iter().find(|(range, _)| range.contains(&sent)) {
                self.env.marks().hit(mark);
            }
            if let Some(waker) = command.waker.take() {
                self.options.lost_cids.borrow_mut().insert(*cid);
                waker.wake();
            }
        }
    }

    fn parse(&self, rx: &mut Vec<u8>) -> Result<(), String> {
        let mut at = 0;
        while let Ok((header, _)) = Header::read_from_prefix(&rx[at..]) {
            let plen = header.plen.get() as usize;
            if !(24..=PDU_BYTES_MAX).contains(&plen) {
                return Err(format!("a PDU of {plen} bytes: {header:?}"));
            }
            if rx.len() - at < plen {
                break;
            }
            self.pdu(header, &rx[at..at + plen])?;
            at += plen;
        }
        rx.drain(..at);
        Ok(())
    }

    fn pdu(&self, header: Header, pdu: &[u8]) -> Result<(), String> {
        if header.kind == kind::C2H_TERM {
            return Err(format!("the target terminated the connection: {pdu:?}"));
        }
        let digest = self.options.digests.header_bytes();
        if header.hlen != 24 || (header.flags & flags::HDGST != 0) != self.options.digests.header {
            return Err(format!("header {header:?}"));
        }
        if digest > 0 && pdu.get(24..28) != Some(&crc32c(&pdu[..24]).to_le_bytes()[..]) {
            return Err(format!("header digest of {header:?}"));
        }
        match header.kind {
            kind::CAPSULE_RESP if pdu.len() == 24 + digest => {
                let response = CapsuleResp::read_from_bytes(&pdu[..24]).expect("24 bytes");
                self.check_head(&response.cqe)?;
                self.complete(response.cqe)
            }
            kind::R2T if pdu.len() == 24 + digest => {
                self.r2t(R2t::read_from_bytes(&pdu[..24]).expect("24 bytes"))
            }
            kind::C2H_DATA => self.data(DataPdu::read_from_bytes(&pdu[..24]).expect("24 bytes"), pdu, digest),
            _ => Err(format!("PDU {header:?}")),
        }
    }

    /// Checks the submission queue head that a response capsule reports.
    fn check_head(&self, cqe: &Cqe) -> Result<(), String> {
        let head = cqe.sq_head.get();
        let is_valid =
            if self.options.has_flow_control { head < self.options.entries } else { head == 0xFFFF };
        let is_connect = self.commands.borrow().get(&cqe.cid.get()).is_some_and(|it| it.is_connect);
        let is_rejection = is_connect && !Status::from_field(cqe.status.get()).is_success();
        if is_valid || is_rejection { Ok(()) } else { Err(format!("the queue head of {cqe:?}")) }
    }

    fn complete(&self, cqe: Cqe) -> Result<(), String> {
        let mut commands = self.commands.borrow_mut();
        let cid = cqe.cid.get();
        let command =
            commands.get_mut(&cid).ok_or_else(|| format!("completion for an unknown command: {cqe:?}"))?;
        if command.cqe.is_some() {
            return Err(format!("duplicate completion: {cqe:?}"));
        }
        let success = Status::from_field(cqe.status.get()).is_success();
        if success && self.event_cid.get() == Some(cid) {
            self.socket.send(&bytes::capsule(
                self.options.digests,
                &bytes::sqe(admin::ASYNC_EVENT, cid, 0),
                &[],
            ));
            return Ok(());
        }
        if success && command.received < command.into.len() {
            return Err(format!("success before the last C2HData PDU: {cqe:?}"));
        }
        command.cqe = Some(cqe);
        if let Some(waker) = command.waker.take() {
            waker.wake();
        }
        Ok(())
    }

    fn r2t(&self, r2t: R2t) -> Result<(), String> {
        let (cid, start) = (r2t.cccid.get(), r2t.offset.get() as usize);
        let end = start + r2t.length.get() as usize;
        let mut commands = self.commands.borrow_mut();
        let command = commands
            .get_mut(&cid)
            .filter(|it| it.cqe.is_none() && start == it.requested && start < end && end <= it.out.len())
            .ok_or_else(|| format!("{r2t:?}"))?;
        while command.requested < end {
            let at = command.requested;
            let limit = (end - at).min(self.max_h2c);
            let len = match self.env.random_below(4) {
                0 if self.options.is_rough => (self.env.random_below(limit as u64) as usize / 4 * 4).max(4),
                0 => 1024,
                _ => limit,
            };
            command.requested += len.min(limit);
            let (piece, is_last) = (&command.out[at..command.requested], command.requested == end);
            let pdu = bytes::h2c_data(self.options.digests, cid, r2t.ttag.get(), at as u32, piece, is_last);
            let sent = self.socket.send(&pdu);
            command.exposed.push((sent - pdu.len()..sent, "host: connection lost within the data of an R2T"));
        }
        Ok(())
    }

    fn data(&self, data: DataPdu, pdu: &[u8], digest: usize) -> Result<(), String> {
        let wrong = || format!("C2HData {data:?}");
        let (pdo, length) = (usize::from(data.header.pdo), data.length.get() as usize);
        let data_digest = self.options.digests.data_bytes();
        let unit = 4 * (usize::from(self.options.hpda) + 1);
        let well_formed = length > 0
            && pdo >= 24 + digest
            && pdo.is_multiple_of(unit)
            && pdu.len() == pdo + length + data_digest
            && (data.header.flags & flags::DDGST != 0) == self.options.digests.data;
        if !well_formed {
            return Err(wrong());
        }
        let bytes = &pdu[pdo..pdo + length];
        if data_digest > 0 && pdu[pdo + length..] != crc32c(bytes).to_le_bytes() {
            return Err(format!("data digest of {data:?}"));
        }
        let cid = data.cccid.get();
        let success = data.header.flags & flags::SUCCESS != 0;
        {
            let mut commands = self.commands.borrow_mut();
            let command = commands.get_mut(&cid).filter(|it| it.cqe.is_none()).ok_or_else(wrong)?;
            let offset = data.offset.get() as usize;
            if offset != command.received {
                return Err(wrong());
            }
            command.into.get_mut(offset..offset + length).ok_or_else(wrong)?.copy_from_slice(bytes);
            command.received += length;
            let is_last = data.header.flags & flags::LAST != 0;
            let may_succeed = is_last && !self.options.has_flow_control;
            if is_last != (command.received == command.into.len()) || success && !may_succeed {
                return Err(wrong());
            }
        }
        if !success {
            return Ok(());
        }
        self.env.marks().hit("host: completion by the C2HData SUCCESS flag");
        self.complete(Cqe::new(cid, Status::SUCCESS, 0, 0))
    }
}
