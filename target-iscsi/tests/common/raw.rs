//! A byte-level initiator for the simulator. It sends anything, but validates all that it receives.

use std::future::{Future, poll_fn};
use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::{Clock, Net, Stream};
use ashlar_iscsi::wire::request::ScsiCommand;
use ashlar_iscsi::wire::response::{DataIn, LoginResponse, R2t, ScsiResponse};
use ashlar_iscsi::wire::{NO_TAG, opcode};
use ashlar_sim::conformance::send_all;
use ashlar_sim::{SimEnv, SimStream};

use super::bytes::{self, Digests, Received};
use super::requests::{self, Ctx};

/// The target's maximum response latency, which no other host's behaviour may cause it to exceed.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of waiting for a PDU.
#[derive(Clone, Debug)]
pub enum Incoming {
    /// A complete PDU.
    Pdu(Received),
    /// The target closed the connection, or reset it.
    Closed,
    /// The wait timed out.
    Nothing,
}

/// A completed command.
#[derive(Clone, Debug)]
pub struct Done {
    pub status: u8,
    /// Sense key, additional sense code and its qualifier.
    pub sense: (u8, u8, u8),
    /// The residual in bytes: positive for overflow, negative for underflow.
    pub residual: i64,
    pub data: Vec<u8>,
}

impl Done {
    /// Fails unless the command succeeded.
    pub fn ok(self) -> Result<Self, String> {
        if self.status == 0 {
            Ok(self)
        } else {
            Err(format!("status {:02X}h, {:X?}", self.status, self.sense))
        }
    }
}

/// Returns the sense key, ASC and ASCQ from a response's fixed format sense data.
pub fn sense(data: &[u8]) -> (u8, u8, u8) {
    match data {
        [_, _, sense @ ..] if sense.len() >= 14 => (sense[2] & 0xF, sense[12], sense[13]),
        _ => (0, 0, 0),
    }
}

/// One connection.
pub struct Raw {
    env: SimEnv,
    /// The socket, for tests that manipulate it directly.
    pub stream: SimStream,
    unread: Vec<u8>,
    /// If set, the first 100 bytes of each send, which cover the headers, go out one byte per TCP segment.
    pub bytewise: bool,
    /// The context from which requests are built.
    pub ctx: Ctx,
    /// The TSIH from the last Login Response.
    pub tsih: u16,
}

impl Raw {
    /// Opens a connection.
    pub async fn open(env: &SimEnv, address: SocketAddr) -> Result<Self, String> {
        let stream = env.connect(address).await.map_err(|error| error.to_string())?;
        let (env, ctx) = (env.clone(), Ctx::default());
        Ok(Self { env, stream, unread: Vec::new(), bytewise: false, ctx, tsih: 0 })
    }

    /// Logs in with a single request.
    pub async fn log_in_with(&mut self, digests: Digests, keys: &str) -> Result<(), String> {
        let named = |on| if on { "CRC32C" } else { "None" };
        let keys =
            format!("{keys} HeaderDigest={} DataDigest={}", named(digests.header), named(digests.data));
        let (status, _) = self.login(0x87, &keys).await?;
        if status != 0 {
            return Err(format!("login status {status:04X}h"));
        }
        self.ctx.digests = digests;
        Ok(())
    }

    /// Sends one Login Request and returns the status and text of the response.
    pub async fn login(&mut self, flags: u8, keys: &str) -> Result<(u16, String), String> {
        self.send(&requests::login(&self.ctx, flags, &bytes::text(keys))).await?;
        // An authentication failure is delayed.
        let received = self.expect(RESPONSE_TIMEOUT * 2).await?;
        if received.bhs.kind() != opcode::LOGIN_RESPONSE {
            return Err(describe(&received));
        }
        let response: LoginResponse = received.header();
        self.tsih = response.tsih.get();
        Ok((response.status.get(), received.text()))
    }

    /// Sends all of `bytes`. Fails if the target has closed the connection or stops reading.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        let (slow, fast) = bytes.split_at(if self.bytewise { bytes.len().min(100) } else { 0 });
        for piece in slow.chunks(1).chain([fast]) {
            let sent = within(&self.env, Duration::from_secs(60), send_all(&self.stream, piece)).await;
            sent.ok_or("the target stopped reading")?.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Waits for a PDU, skipping the target's pings.
    ///
    /// # Errors
    /// Fails if the PDU is malformed or has a wrong digest or padding.
    pub async fn receive(&mut self, wait: Duration) -> Result<Incoming, String> {
        let mut timer = pin!(self.env.sleep_until(self.env.now().plus(wait)));
        loop {
            while let Some(received) = bytes::take(self.ctx.digests, &mut self.unread)? {
                if received.bhs.kind() != opcode::NOP_IN || received.bhs.itt.get() != NO_TAG {
                    return Ok(Incoming::Pdu(received));
                }
            }
            let mut chunk = [0; 4096];
            let got = poll_fn(|cx| match self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut chunk)]) {
                Poll::Ready(result) => Poll::Ready(Some(result)),
                Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
            })
            .await;
            match got {
                Some(Ok(len @ 1..)) => self.unread.extend(&chunk[..len]),
                Some(_) => return Ok(Incoming::Closed),
                None => return Ok(Incoming::Nothing),
            }
        }
    }

    /// Waits for a PDU and fails if none arrives.
    pub async fn expect(&mut self, wait: Duration) -> Result<Received, String> {
        match self.receive(wait).await? {
            Incoming::Pdu(received) => Ok(received),
            other => Err(format!("no PDU: {other:?}")),
        }
    }

    /// Waits until the target closes the connection, and returns the PDUs received before that.
    pub async fn expect_close(&mut self, wait: Duration) -> Result<Vec<Received>, String> {
        let mut responses = Vec::new();
        let until = self.env.now().plus(wait);
        loop {
            match self.receive(until.since(self.env.now())).await? {
                Incoming::Pdu(received) => responses.push(received),
                Incoming::Closed => return Ok(responses),
                Incoming::Nothing => {
                    return Err(format!("still open after {wait:?}; received {responses:?}"));
                }
            }
        }
    }

    /// Sends a command without immediate data and waits for it to complete.
    pub async fn command(
        &mut self,
        unit: u16,
        flags: u8,
        cdb: &[u8],
        data: &[u8],
        expected: u32,
    ) -> Result<Done, String> {
        let mut header = requests::command(&self.ctx, flags, cdb, expected);
        header.lun = (u64::from(unit) << 48).into();
        self.ctx.cmd_sn = self.ctx.cmd_sn.wrapping_add(1);
        self.send(&bytes::pdu(self.ctx.digests, &header, &[])).await?;
        self.finish(self.ctx.tag, data).await
    }

    /// Waits for a command to complete, responding to its R2Ts from `data`. PDUs of other commands are
    /// skipped.
    pub async fn finish(&mut self, tag: u32, data: &[u8]) -> Result<Done, String> {
        let mut got = Vec::new();
        loop {
            let received = self.expect(RESPONSE_TIMEOUT).await?;
            let is_own = received.bhs.itt.get() == tag;
            match received.bhs.kind() {
                opcode::R2T if is_own => {
                    let r2t: R2t = received.header();
                    let at = r2t.offset.get() as usize;
                    let part = data.get(at..at + r2t.wanted_bytes.get() as usize);
                    let part = part.ok_or("an R2T exceeds the command's data")?;
                    let ctx = Ctx { write: tag, ttt: r2t.ttt.get(), ..self.ctx.clone() };
                    self.send(&requests::data_out(&ctx, 0, at as u32, part, true)).await?;
                }
                opcode::DATA_IN if is_own => {
                    let header: DataIn = received.header();
                    if header.offset.get() as usize != got.len() {
                        return Err(format!("data at {} after {}", header.offset.get(), got.len()));
                    }
                    got.extend(&received.data);
                    if header.flags & DataIn::STATUS != 0 {
                        let residual = requests::residual(header.flags, header.residual.get());
                        return Ok(Done { status: header.status, sense: (0, 0, 0), residual, data: got });
                    }
                }
                opcode::SCSI_RESPONSE if is_own => {
                    let header: ScsiResponse = received.header();
                    let residual = requests::residual(header.flags, header.residual.get());
                    let sense = sense(&received.data);
                    return Ok(Done { status: header.status, sense, residual, data: got });
                }
                opcode::R2T | opcode::DATA_IN | opcode::SCSI_RESPONSE => {}
                _ => return Err(format!("unexpected: {}", describe(&received))),
            }
        }
    }

    /// Writes whole blocks.
    pub async fn write(&mut self, unit: u16, lba: u64, data: &[u8]) -> Result<(), String> {
        let cdb = requests::blocks(0x8A, lba, (data.len() / 512) as u32);
        self.command(unit, ScsiCommand::WRITE, &cdb, data, data.len() as u32).await?.ok().map(drop)
    }

    /// Reads whole blocks.
    pub async fn read(&mut self, unit: u16, lba: u64, blocks: u16) -> Result<Vec<u8>, String> {
        let cdb = requests::blocks(0x88, lba, blocks.into());
        Ok(self.command(unit, ScsiCommand::READ, &cdb, &[], u32::from(blocks) * 512).await?.ok()?.data)
    }
}

/// Describes a PDU for error messages.
pub fn describe(received: &Received) -> String {
    let bhs = &received.bhs;
    match bhs.kind() {
        opcode::REJECT => format!("Reject, reason {:02X}h", bhs.specific[0]),
        opcode::LOGIN_RESPONSE => {
            format!("Login Response, status {:04X}h", received.header::<LoginResponse>().status.get())
        }
        opcode::SCSI_RESPONSE => {
            format!("status {:02X}h, {:X?} for {}", bhs.specific[1], sense(&received.data), bhs.itt.get())
        }
        kind => {
            format!("PDU {kind:02X}h for {:X}h, {:02X?}, {:02X?}", bhs.itt.get(), bhs.specific, received.data)
        }
    }
}
