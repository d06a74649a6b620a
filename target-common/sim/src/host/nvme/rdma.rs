//! One queue of the host model over NVMe/RDMA. It shares no code with the target's transport, and strictly validates
//! everything it receives.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_env::{Rng, Spawn};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin};
use ashlar_nvmeof::wire::{Cqe, Sqe, Status};
use ashlar_sim::SimEnv;
use ashlar_sim::rdma::{Message, RdmaHost, Refused};
use zerocopy::{FromBytes, IntoBytes};

use super::queue::{CID_LIMIT, Options, Reply};

/// Maximum in-capsule data size in bytes, as the target reports in Identify.
const IN_CAPSULE_BYTES: usize = 4096;

/// The host's end of a queue. Dropping it closes the connection.
pub struct RdmaQueue {
    inner: Rc<Inner>,
}

struct Inner {
    env: SimEnv,
    host: RdmaHost,
    options: Options,
    commands: RefCell<BTreeMap<u16, Command>>,
    /// The command ID of the Asynchronous Event Request.
    event_cid: Cell<Option<u16>>,
    is_dead: Cell<bool>,
}

#[derive(Default)]
struct Command {
    /// The key of its memory, and whether the response must invalidate it.
    key: Option<(u32, bool)>,
    /// The number of bytes that the target must write if the command succeeds.
    into: usize,
    is_fabrics: bool,
    reply: Option<Reply>,
    waker: Option<Waker>,
}

impl RdmaQueue {
    /// Connects the queue `qid`. Returns `None` if the connection fails.
    pub async fn open(env: &SimEnv, address: SocketAddr, qid: u16, options: Options) -> Option<Self> {
        let mut request = [0, qid, options.entries, options.entries - 1].map(u16::to_le_bytes).concat();
        request.resize(56, 0);
        let read_depth = 1 + env.random_below(4) as u8;
        let (host, accept) = match RdmaHost::connect(env, address, &request, read_depth).await {
            Ok(connected) => connected,
            // Only the target's limits may reject a request.
            Err(Refused::Rejected(status)) if status != [0, 0, 6, 0] => {
                env.fail("wire", format!("rejected with {status:?}"));
                return None;
            }
            Err(_) => return None,
        };
        if !accept.starts_with(&[0, options.entries].map(u16::to_le_bytes).concat()) {
            env.fail("wire", format!("accepted with {accept:?}"));
        }
        let (commands, event_cid, is_dead) = Default::default();
        let inner = Rc::new(Inner { env: env.clone(), host, options, commands, event_cid, is_dead });
        env.spawn(Rc::clone(&inner).run());
        Some(Self { inner })
    }

    pub fn is_dead(&self) -> bool {
        self.inner.is_dead.get()
    }

    pub fn options(&self) -> &Options {
        &self.inner.options
    }

    pub fn close(&self) {
        self.inner.host.close();
    }

    pub fn request_events(&self) {
        self.inner.event_cid.set(Some(self.submit(event_request(), Vec::new(), 0)));
    }

    pub fn submit(&self, sqe: Sqe, out: Vec<u8>, into: usize) -> u16 {
        let inner = &self.inner;
        let is_free = |cid: &u16| !inner.commands.borrow().contains_key(cid);
        let mut cids = std::iter::repeat_with(|| inner.env.random_below(CID_LIMIT) as u16);
        let cid = cids.find(is_free).expect("the iterator is endless");
        inner.send(cid, sqe, out, into);
        cid
    }

    pub async fn reply(&self, cid: u16) -> Option<Reply> {
        poll_fn(|cx| {
            let mut commands = self.inner.commands.borrow_mut();
            let command = commands.get_mut(&cid).expect("a command is tracked until its reply is taken");
            if let Some(reply) = command.reply.take() {
                commands.remove(&cid);
                return Poll::Ready(Some(reply));
            }
            command.waker = Some(cx.waker().clone());
            if self.is_dead() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }
}

impl Drop for RdmaQueue {
    fn drop(&mut self) {
        self.close();
    }
}

fn event_request() -> Sqe {
    Sqe { opcode: admin::ASYNC_EVENT, ..Sqe::zeroed() }
}

impl Inner {
    fn send(&self, cid: u16, mut sqe: Sqe, out: Vec<u8>, into: usize) {
        (sqe.cid, sqe.flags) = (cid.into(), sqe.flags | 0x40);
        let mut command = Command { into, is_fabrics: sqe.opcode == admin::FABRICS, ..Command::default() };
        let (mut capsule, len) = (sqe.as_bytes().to_vec(), out.len().max(into));
        capsule[24..40].fill(0);
        capsule[32..35].copy_from_slice(&(len as u32).to_le_bytes()[..3]);
        capsule[39] = 0x40;
        if (1..=IN_CAPSULE_BYTES).contains(&out.len()) && self.env.random_below(2) == 0 {
            capsule[39] = SGL_IN_CAPSULE;
            capsule.extend(out);
        } else if len > 0 {
            let memory = self.host.register(if into > 0 { vec![0xEE; into] } else { out });
            let invalidate = self.env.random_below(2) == 0;
            capsule[24..32].copy_from_slice(&memory.address.to_le_bytes());
            capsule[35..39].copy_from_slice(&memory.key.to_le_bytes());
            capsule[39] = if invalidate { 0x4F } else { 0x40 };
            command.key = Some((memory.key, invalidate));
        }
        self.commands.borrow_mut().insert(cid, command);
        self.host.send(&capsule);
    }

    /// Receives responses, and wakes all waiters when the connection has closed.
    async fn run(self: Rc<Self>) {
        while let Some(message) = self.host.receive().await {
            if let Err(reason) = self.complete(&message) {
                self.env.fail("wire", reason);
            }
        }
        if let Some(violation) = self.host.violation() {
            self.env.fail("wire", format!("an invalid access: {violation}"));
        }
        self.is_dead.set(true);
        self.commands
            .borrow_mut()
            .values_mut()
            .filter_map(|command| command.waker.take())
            .for_each(Waker::wake);
    }

    fn complete(&self, message: &Message) -> Result<(), String> {
        let wrong = |what: &str| format!("{what}: {message:?}");
        let cqe = Cqe::read_from_bytes(&message.bytes).map_err(|_| wrong("not a response"))?;
        let (cid, head) = (cqe.cid.get(), cqe.sq_head.get());
        let success = Status::from_field(cqe.status.get()).is_success();
        if success && self.event_cid.get() == Some(cid) {
            self.send(cid, event_request(), Vec::new(), 0);
            return Ok(());
        }
        let mut commands = self.commands.borrow_mut();
        let command = commands.get_mut(&cid).filter(|command| command.reply.is_none());
        let command = command.ok_or_else(|| wrong("a response without a command"))?;
        // A Connect may be rejected before the parameters of its queue apply.
        let is_valid_head =
            if self.options.has_flow_control { head < self.options.entries } else { head == 0xFFFF };
        if !is_valid_head && (success || !command.is_fabrics) {
            return Err(wrong("a wrong queue head"));
        }
        if message.invalidated != command.key.filter(|(_, invalidate)| *invalidate).map(|(key, _)| key) {
            return Err(wrong("a wrong invalidation"));
        }
        let mut region = command.key.and_then(|(key, _)| self.host.deregister(key)).unwrap_or_default();
        if region.written_bytes != if success { command.into } else { 0 } {
            return Err(wrong("a wrong amount of data"));
        }
        region.bytes.truncate(region.written_bytes);
        if message.invalidated.is_some() {
            self.env.marks().hit("host: the target has invalidated a key");
        }
        command.reply = Some(Reply { cqe, data: region.bytes });
        if let Some(waker) = command.waker.take() {
            waker.wake();
        }
        Ok(())
    }
}
