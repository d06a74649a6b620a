//! One session of the host model. This initiator is written from the specification, independently of the
//! target's session code, and strictly validates everything it receives.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::{Net, Rng, Spawn};
use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{DataOut, Login, NopOut, ScsiCommand, TaskManagement};
use ashlar_iscsi::wire::response::{
    DataIn, LoginResponse, NopIn, OVERFLOW, R2t, ScsiResponse, TaskManagementResponse, UNDERFLOW,
};
use ashlar_iscsi::wire::{NO_TAG, opcode};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use zerocopy::FromZeros;
use zerocopy::big_endian::{U16, U32, U64};

use super::bytes::{self, Digests, Received};
use crate::host::socket::Socket;

/// The parameters of a session. The initiator proposes most of them at login.
#[derive(Clone, Debug)]
pub struct Options {
    pub digests: Digests,
    pub initial_r2t: bool,
    pub immediate_data: bool,
    pub segment: u32,
    pub burst: u32,
    pub first_burst: u32,
    /// MaxOutstandingR2T.
    pub r2ts: u32,
    /// The logical unit that all commands of the session address; below 256.
    pub lun: u32,
    pub read_pause_max: Duration,
    pub ignores_pings: bool,
}

/// A session. Dropping it closes the connection.
pub struct Session {
    inner: Rc<Inner>,
}

struct Inner {
    env: SimEnv,
    socket: Socket,
    options: Options,
    active_digests: Cell<Digests>,
    commands: RefCell<BTreeMap<u32, Command>>,
    login: RefCell<Option<Received>>,
    login_waker: RefCell<Option<Waker>>,
    next_tag: Cell<u32>,
    cmd_sn: Cell<u32>,
    max_cmd_sn: Cell<u32>,
    stat_sn: Cell<Option<u32>>,
}

#[derive(Default)]
struct Command {
    out: Vec<u8>,
    into: u32,
    data: Vec<u8>,
    data_sn: u32,
    r2t_sn: u32,
    done: Option<Reply>,
    waker: Option<Waker>,
}

/// The result of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The SCSI status, or the response to a task management function.
    pub status: u8,
    pub data: Vec<u8>,
    /// The sense data, preceded by its 2-byte length.
    pub sense: Vec<u8>,
}

impl Reply {
    pub fn is_good(&self) -> bool {
        self.status == 0
    }

    /// Returns true for NOT READY, LOGICAL UNIT NOT ACCESSIBLE, in any of the ALUA states.
    pub fn is_path_error(&self) -> bool {
        self.key() == Some(2) && matches!(self.sense.get(14..16), Some([0x04, 0x0A..=0x0C]))
    }

    /// Returns the sense key if the status is CHECK CONDITION.
    pub fn key(&self) -> Option<u8> {
        (self.status == 2).then(|| self.sense.get(4).map_or(0, |key| key & 15))
    }
}

impl Session {
    /// Connects and logs in, following redirects. Returns `None` if the network or the target refuses.
    pub async fn open(
        env: &SimEnv,
        mut address: SocketAddr,
        name: &str,
        isid: [u8; 6],
        target: &str,
        options: Options,
    ) -> Option<Self> {
        loop {
            let session = Self::connect(env, address, options.clone()).await?;
            let Some(redirect) = session.log_in(name, isid, target).await? else { return Some(session) };
            env.marks().hit("host: login redirected");
            if redirect == address {
                env.fail("login", format!("{address} redirected to itself"));
            }
            address = redirect;
        }
    }

    async fn connect(env: &SimEnv, address: SocketAddr, options: Options) -> Option<Self> {
        let stream = env.connect(address).await.ok()?;
        let cmd_sn = if env.random_below(4) == 0 { u32::MAX - 5 } else { env.random_u64() as u32 };
        let inner = Rc::new(Inner {
            env: env.clone(),
            socket: Socket::new(env, stream, options.read_pause_max),
            options,
            active_digests: Cell::default(),
            commands: RefCell::default(),
            login: RefCell::default(),
            login_waker: RefCell::default(),
            next_tag: Cell::new(0),
            cmd_sn: Cell::new(cmd_sn),
            max_cmd_sn: Cell::new(cmd_sn),
            stat_sn: Cell::default(),
        });
        env.spawn(Rc::clone(&inner).run());
        Some(Self { inner })
    }

    /// Logs in. Returns `None` on failure, and otherwise the redirect address, if there is one.
    async fn log_in(&self, name: &str, isid: [u8; 6], target: &str) -> Option<Option<SocketAddr>> {
        let inner = &self.inner;
        let Options { digests, initial_r2t, immediate_data, segment, burst, first_burst, r2ts, .. } =
            &inner.options;
        let yes = |on: &bool| if *on { "Yes" } else { "No" };
        let digest = |on| if on { "CRC32C" } else { "None" };
        let keys = format!(
            "InitiatorName={name} SessionType=Normal TargetName={target} HeaderDigest={} DataDigest={} InitialR2T={} \
             ImmediateData={} MaxRecvDataSegmentLength={segment} MaxBurstLength={burst} FirstBurstLength={first_burst} \
             MaxOutstandingR2T={r2ts}",
            digest(digests.header),
            digest(digests.data),
            yes(initial_r2t),
            yes(immediate_data),
        );
        let mut header = Login::new_zeroed();
        (header.opcode, header.flags, header.isid) = (0x43, 0x87, isid);
        (header.cid, header.cmd_sn) = (U16::new(1), U32::new(inner.cmd_sn.get()));
        inner.socket.send(&bytes::pdu(Digests::default(), &header, &bytes::text(&keys)));
        inner.socket.wake();
        poll_fn(|cx| {
            if let Some(received) = inner.login.borrow_mut().take() {
                let response: LoginResponse = received.header();
                return Poll::Ready(match response.status.get() {
                    0 => Some(None),
                    0x0101 => {
                        let text = String::from_utf8_lossy(&received.data);
                        let address =
                            text.strip_prefix("TargetAddress=").and_then(|rest| rest.strip_suffix('\0'));
                        Some(Some(address.expect("a redirect has an address").parse().expect("an address")))
                    }
                    _ => None,
                });
            }
            *inner.login_waker.borrow_mut() = Some(cx.waker().clone());
            if inner.socket.is_dead() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }

    pub fn is_dead(&self) -> bool {
        self.inner.socket.is_dead()
    }

    /// Sends a command with the data `out`, and waits for its response and up to `into` bytes of data.
    /// Returns `None` if the connection closes first.
    pub async fn call(&self, cdb: [u8; 16], out: Vec<u8>, into: u32) -> Option<Reply> {
        let inner = &self.inner;
        // The command window is rarely full, so polling is good enough.
        while inner.max_cmd_sn.get().wrapping_sub(inner.cmd_sn.get()) as i32 <= 0 {
            if inner.socket.is_dead() {
                return None;
            }
            sleep(&inner.env, Duration::from_micros(200)).await;
        }
        let tag = inner.new_tag();
        let mut header = ScsiCommand::new_zeroed();
        let reads = if into > 0 { ScsiCommand::READ } else { 0 };
        let writes = if out.is_empty() { 0 } else { ScsiCommand::WRITE };
        (header.opcode, header.flags) = (opcode::SCSI_COMMAND, FINAL | reads | writes | 1);
        (header.lun, header.itt, header.cdb) = (inner.lun(), U32::new(tag), cdb);
        header.expected_bytes = U32::new(into.max(out.len() as u32));
        header.cmd_sn = U32::new(inner.cmd_sn.get());
        inner.cmd_sn.set(inner.cmd_sn.get().wrapping_add(1));
        inner.begin(&mut header, &out);
        let command = Command { out, into, ..Command::default() };
        inner.commands.borrow_mut().insert(tag, command);
        inner.socket.wake();
        inner.reply(tag).await
    }

    /// Sends a task management function for the logical unit and returns its response.
    pub async fn manage(&self, function: u8) -> Option<u8> {
        let inner = &self.inner;
        let tag = inner.new_tag();
        let mut header = TaskManagement::new_zeroed();
        (header.opcode, header.function) = (opcode::TASK_MANAGEMENT | opcode::IMMEDIATE, FINAL | function);
        (header.lun, header.itt) = (inner.lun(), U32::new(tag));
        (header.referenced_tag, header.cmd_sn) = (U32::new(NO_TAG), U32::new(inner.cmd_sn.get()));
        inner.commands.borrow_mut().insert(tag, Command::default());
        inner.socket.send(&bytes::pdu(inner.active_digests.get(), &header, &[]));
        inner.socket.wake();
        inner.reply(tag).await.map(|reply| reply.status)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.inner.socket.close();
    }
}

impl Inner {
    fn lun(&self) -> U64 {
        U64::new(u64::from(self.options.lun) << 48)
    }

    fn new_tag(&self) -> u32 {
        let tag = self.next_tag.get();
        self.next_tag.set(tag + 1);
        tag
    }

    async fn reply(&self, tag: u32) -> Option<Reply> {
        poll_fn(|cx| {
            let mut commands = self.commands.borrow_mut();
            let command = commands.get_mut(&tag).expect("a command is tracked until its reply is taken");
            if let Some(reply) = command.done.take() {
                commands.remove(&tag);
                return Poll::Ready(Some(reply));
            }
            command.waker = Some(cx.waker().clone());
            if self.socket.is_dead() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }

    /// Sends the command with its immediate and unsolicited data.
    fn begin(&self, header: &mut ScsiCommand, out: &[u8]) {
        let options = &self.options;
        let limit = out.len().min(options.first_burst as usize);
        let immediate = match self.env.random_below(3) {
            _ if !options.immediate_data => 0,
            0 => 0,
            1 => limit,
            _ => self.env.random_below(limit as u64 + 1) as usize,
        };
        let unsolicited = !options.initial_r2t && immediate < limit && self.env.random_below(2) == 0;
        if unsolicited {
            header.flags &= !FINAL;
        }
        let tag = header.itt.get();
        self.socket.send(&bytes::pdu(self.active_digests.get(), header, &out[..immediate]));
        if unsolicited {
            self.data_out(tag, NO_TAG, immediate, &out[immediate..limit]);
        }
    }

    fn data_out(&self, tag: u32, ttt: u32, mut offset: usize, mut data: &[u8]) {
        let mut number = 0;
        while !data.is_empty() {
            let n = if self.env.random_below(4) == 0 { data.len().min(700) } else { data.len() };
            let (now, later) = data.split_at(n);
            let mut header = DataOut::new_zeroed();
            (header.opcode, header.flags) = (opcode::DATA_OUT, if later.is_empty() { FINAL } else { 0 });
            (header.itt, header.ttt) = (U32::new(tag), U32::new(ttt));
            (header.data_sn, header.offset) = (U32::new(number), U32::new(offset as u32));
            self.socket.send(&bytes::pdu(self.active_digests.get(), &header, now));
            (number, offset, data) = (number + 1, offset + n, later);
        }
    }

    /// Drives the connection, and wakes all waiters when it has closed.
    async fn run(self: Rc<Self>) {
        self.socket.run(&|rx| self.take_pdus(rx)).await;
        for command in self.commands.borrow_mut().values_mut() {
            if let Some(waker) = command.waker.take() {
                waker.wake();
            }
        }
        if let Some(waker) = self.login_waker.take() {
            waker.wake();
        }
    }

    fn take_pdus(&self, rx: &mut Vec<u8>) -> Result<(), String> {
        while let Some(received) = bytes::take(self.active_digests.get(), rx)? {
            self.pdu(&received).map_err(|reason| format!("{reason}: {:?}", received.bhs))?;
        }
        Ok(())
    }

    /// Checks that StatSN increases by 1 with each status and that MaxCmdSN never decreases.
    fn check_numbers(&self, received: &Received) -> Result<(), String> {
        let field =
            |at: usize| u32::from_be_bytes(received.bhs.rest[at..at + 4].try_into().expect("4 bytes"));
        let (stat_sn, max_cmd_sn) = (field(4), field(12));
        let kind = received.bhs.kind();
        let counts = match kind {
            opcode::R2T => false,
            opcode::DATA_IN => received.bhs.flags & DataIn::STATUS != 0,
            opcode::NOP_IN => received.bhs.itt.get() != NO_TAG,
            _ => true,
        };
        if counts {
            let expected = self.stat_sn.get().unwrap_or(stat_sn);
            if stat_sn != expected {
                return Err(format!("StatSN {stat_sn}, not {expected}"));
            }
            self.stat_sn.set(Some(stat_sn.wrapping_add(1)));
        }
        if (max_cmd_sn.wrapping_sub(self.max_cmd_sn.get()) as i32) < 0 && kind != opcode::LOGIN_RESPONSE {
            return Err("MaxCmdSN decreased".into());
        }
        self.max_cmd_sn.set(max_cmd_sn);
        Ok(())
    }

    fn pdu(&self, received: &Received) -> Result<(), String> {
        self.check_numbers(received)?;
        match received.bhs.kind() {
            opcode::LOGIN_RESPONSE => {
                self.active_digests.set(self.options.digests);
                *self.login.borrow_mut() = Some(received.clone());
                if let Some(waker) = self.login_waker.take() {
                    waker.wake();
                }
                Ok(())
            }
            opcode::R2T => self.r2t(&received.header()),
            opcode::DATA_IN => self.data_in(&received.header(), &received.data),
            opcode::SCSI_RESPONSE => self.response(&received.header(), &received.data),
            opcode::TASK_MANAGEMENT_RESPONSE => {
                let pdu: TaskManagementResponse = received.header();
                self.finish(pdu.itt.get(), |_| Ok(Reply { status: pdu.response, ..Reply::default() }))
            }
            opcode::NOP_IN if self.options.ignores_pings => Ok(()),
            opcode::NOP_IN => {
                let ping: NopIn = received.header();
                let mut header = NopOut::new_zeroed();
                (header.opcode, header.flags) = (opcode::NOP_OUT | opcode::IMMEDIATE, FINAL);
                (header.itt, header.ttt, header.lun) = (U32::new(NO_TAG), ping.ttt, ping.lun);
                self.socket.send(&bytes::pdu(self.active_digests.get(), &header, &[]));
                Ok(())
            }
            opcode::ASYNC => Ok(()),
            _ => Err("unexpected opcode".into()),
        }
    }

    fn finish(
        &self,
        tag: u32,
        reply: impl FnOnce(&mut Command) -> Result<Reply, String>,
    ) -> Result<(), String> {
        let mut commands = self.commands.borrow_mut();
        let command = commands.get_mut(&tag).filter(|command| command.done.is_none());
        let command = command.ok_or("response for an unknown command")?;
        command.done = Some(reply(command)?);
        if let Some(waker) = command.waker.take() {
            waker.wake();
        }
        Ok(())
    }

    fn r2t(&self, pdu: &R2t) -> Result<(), String> {
        let (tag, offset, len) = (pdu.itt.get(), pdu.offset.get() as usize, pdu.wanted_bytes.get() as usize);
        if len == 0 || len > self.options.burst as usize {
            return Err(format!("an R2T of {len} bytes"));
        }
        let data = {
            let mut commands = self.commands.borrow_mut();
            let command = commands.get_mut(&tag).filter(|command| command.done.is_none());
            let command = command.ok_or("R2T for an unknown command")?;
            if pdu.r2t_sn.get() != command.r2t_sn {
                return Err("R2TSN out of order".into());
            }
            command.r2t_sn += 1;
            command.out.get(offset..offset + len).ok_or("R2T past the end of the data")?.to_vec()
        };
        self.data_out(tag, pdu.ttt.get(), offset, &data);
        Ok(())
    }

    fn data_in(&self, pdu: &DataIn, data: &[u8]) -> Result<(), String> {
        let tag = pdu.itt.get();
        {
            let mut commands = self.commands.borrow_mut();
            let command = commands.get_mut(&tag).filter(|command| command.done.is_none());
            let command = command.ok_or("Data-In for an unknown command")?;
            let in_order =
                pdu.data_sn.get() == command.data_sn && pdu.offset.get() as usize == command.data.len();
            let fits = data.len() <= self.options.segment as usize
                && command.data.len() + data.len() <= command.into as usize;
            if !in_order || !fits {
                return Err("Data-In out of order or too long".into());
            }
            command.data_sn += 1;
            command.data.extend(data);
        }
        if pdu.flags & DataIn::STATUS == 0 {
            return Ok(());
        }
        self.finish(tag, |command| {
            let residual = if pdu.flags & UNDERFLOW == 0 { 0 } else { pdu.residual.get() };
            if command.data.len() + residual as usize != command.into as usize {
                return Err("status with a data length that does not match the residual".into());
            }
            Ok(Reply { status: pdu.status, data: std::mem::take(&mut command.data), sense: Vec::new() })
        })
    }

    fn response(&self, pdu: &ScsiResponse, sense: &[u8]) -> Result<(), String> {
        self.finish(pdu.itt.get(), |command| {
            let expected = command.into.max(command.out.len() as u32);
            let residual = pdu.residual.get();
            if pdu.flags & UNDERFLOW != 0 && residual > expected || pdu.flags & OVERFLOW != 0 {
                return Err("invalid residual".into());
            }
            if pdu.status == 0 && command.into > 0 && command.data.len() as u32 + residual != command.into {
                return Err("GOOD status with a data length that does not match the residual".into());
            }
            Ok(Reply { status: pdu.status, data: std::mem::take(&mut command.data), sense: sense.to_vec() })
        })
    }
}
