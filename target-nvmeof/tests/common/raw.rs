//! A byte-level host for the simulator. It does not validate outgoing bytes, and frames incoming PDUs by PLEN
//! only, so that a test sees everything the target sent.

use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::{Clock, Net, Stream};
use ashlar_nvmeof::wire::pdu::{CapsuleResp, DataPdu, Header, R2t, TermReq, kind};
use ashlar_nvmeof::wire::sqe::SGL_IN_CAPSULE;
use ashlar_nvmeof::wire::{Cqe, Sqe, Status};
use ashlar_sim::{SimEnv, SimStream};
use zerocopy::FromBytes;

use super::bytes::{self, Digests, Identity};
use super::tunnel::Tunnel;

/// Response timeout. The target must meet it regardless of what other hosts do.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of waiting for a PDU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// A complete PDU.
    Pdu(Vec<u8>),
    /// The target closed the connection, or reset it.
    Closed,
    /// The wait timed out.
    TimedOut,
}

/// A completed command.
#[derive(Clone, Debug)]
pub struct Done {
    /// The completion.
    pub cqe: Cqe,
    /// The data received before the completion.
    pub data: Vec<u8>,
}

impl Done {
    /// Returns the completion status.
    pub fn status(&self) -> Status {
        Status::from_field(self.cqe.status.get())
    }

    /// Fails unless the command succeeded.
    pub fn ok(self) -> Result<Self, String> {
        if self.status().is_success() {
            Ok(self)
        } else {
            Err(format!("command failed: {:?}", self.status()))
        }
    }
}

/// One connection.
pub struct Raw {
    env: SimEnv,
    /// The socket, for direct use by tests.
    pub stream: SimStream,
    /// The TLS session, if any. Every write begins a new record.
    pub tunnel: Option<Tunnel>,
    /// The received bytes after the last complete PDU.
    pub unread: Vec<u8>,
    /// The negotiated digests.
    pub digests: Digests,
    /// Sends the first 100 bytes of each write, which cover the headers, in one segment per byte.
    pub bytewise: bool,
}

impl Raw {
    /// Opens a TCP connection. Fails if the target refuses it.
    pub async fn open(env: &SimEnv, address: SocketAddr) -> Result<Self, String> {
        let stream = env.connect(address).await.map_err(|error| error.to_string())?;
        Ok(Self {
            env: env.clone(),
            stream,
            tunnel: None,
            unread: Vec::new(),
            digests: Digests::NONE,
            bytewise: false,
        })
    }

    /// Performs a TLS handshake.
    pub async fn secure(&mut self, mut tunnel: Tunnel) -> Result<(), String> {
        self.send(&tunnel.handshake(&[])?).await?;
        while !tunnel.session.is_established() {
            let mut chunk = [0; 4096];
            let received = poll_fn(|cx| self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut chunk)])).await;
            let Ok(len @ 1..) = received else { return Err("closed during the TLS handshake".into()) };
            self.send(&tunnel.handshake(&chunk[..len])?).await?;
        }
        self.tunnel = Some(tunnel);
        Ok(())
    }

    /// Sends all of `bytes`. Fails if the target has closed the connection or stopped reading.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        let (slow, fast) = bytes.split_at(if self.bytewise { bytes.len().min(100) } else { 0 });
        for piece in slow.chunks(1).chain([fast]) {
            let sealed = self.tunnel.as_mut().map(|tunnel| tunnel.seal(piece));
            let piece = sealed.as_deref().unwrap_or(piece);
            let mut sent = 0;
            while sent < piece.len() {
                let mut timer = pin!(self.env.sleep_until(self.env.now().plus(Duration::from_secs(60))));
                let polled = poll_fn(|cx| match self.stream.poll_send(cx, &[IoSlice::new(&piece[sent..])]) {
                    Poll::Ready(result) => Poll::Ready(Some(result)),
                    Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
                })
                .await;
                sent += polled.ok_or("the target stopped reading")?.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Waits for a PDU.
    pub async fn receive(&mut self, wait: Duration) -> Received {
        let mut timer = pin!(self.env.sleep_until(self.env.now().plus(wait)));
        loop {
            if let Some(pdu) = self.split_off() {
                return Received::Pdu(pdu);
            }
            let mut chunk = [0; 4096];
            let got = poll_fn(|cx| match self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut chunk)]) {
                Poll::Ready(result) => Poll::Ready(Some(result)),
                Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
            })
            .await;
            match got {
                Some(Ok(len @ 1..)) => match &mut self.tunnel {
                    Some(tunnel) => self.unread.extend(tunnel.open(&chunk[..len])),
                    None => self.unread.extend(&chunk[..len]),
                },
                Some(_) => return Received::Closed,
                None => return Received::TimedOut,
            }
        }
    }

    fn split_off(&mut self) -> Option<Vec<u8>> {
        let (header, _) = Header::read_from_prefix(&self.unread).ok()?;
        let plen = (header.plen.get() as usize).max(8);
        (self.unread.len() >= plen).then(|| self.unread.drain(..plen).collect())
    }

    /// Returns the next PDU. Fails if none arrives within the response timeout.
    pub async fn expect(&mut self) -> Result<Vec<u8>, String> {
        match self.receive(RESPONSE_TIMEOUT).await {
            Received::Pdu(pdu) => Ok(pdu),
            other => Err(format!("no PDU: {other:?}")),
        }
    }

    /// Waits until the target closes the connection and returns the PDUs received until then.
    pub async fn expect_close(&mut self, wait: Duration) -> Result<Vec<Vec<u8>>, String> {
        let mut responses = Vec::new();
        let until = self.env.now().plus(wait);
        loop {
            match self.receive(until.since(self.env.now())).await {
                Received::Pdu(pdu) => responses.push(pdu),
                Received::Closed => return Ok(responses),
                Received::TimedOut => {
                    return Err(format!("still open after {wait:?}; received {responses:?}"));
                }
            }
        }
    }

    /// Exchanges ICReq and ICResp.
    pub async fn initialize(&mut self, digests: Digests) -> Result<(), String> {
        self.send(&bytes::ic_req(digests)).await?;
        let response = self.expect().await?;
        if response.len() != 128 || response[0] != kind::IC_RESP || response[11] != digests.field() {
            return Err(format!("unexpected ICResp: {response:?}"));
        }
        self.digests = digests;
        Ok(())
    }

    /// Sends a Connect with CID FFF0h and waits for its completion.
    pub async fn connect(
        &mut self,
        qid: u16,
        sqsize: u16,
        host_identity: &Identity,
        cntlid: u16,
        kato_ms: u32,
    ) -> Result<Done, String> {
        let sqe = bytes::connect(0xFFF0, qid, sqsize, kato_ms);
        self.command(&sqe, &bytes::connect_data(host_identity, cntlid)).await
    }

    /// Sends a command and waits for its completion. The SGL determines whether `data` is sent in the capsule
    /// or by R2T.
    pub async fn command(&mut self, sqe: &Sqe, data: &[u8]) -> Result<Done, String> {
        let in_capsule = sqe.sgl.identifier == SGL_IN_CAPSULE;
        let capsule = bytes::capsule(self.digests, sqe, if in_capsule { data } else { &[] });
        self.send(&capsule).await?;
        self.finish(sqe.cid.get(), data).await
    }

    /// Waits for the completion of `cid`, answering its R2T with `data`. Ignores PDUs of other commands.
    pub async fn finish(&mut self, cid: u16, data: &[u8]) -> Result<Done, String> {
        let mut got = Vec::new();
        loop {
            let pdu = self.expect().await?;
            match pdu[0] {
                kind::R2T => {
                    let r2t = read::<R2t>(&pdu)?;
                    if r2t.cccid.get() == cid {
                        let bytes = bytes::h2c_data(self.digests, cid, r2t.ttag.get(), 0, data, true);
                        self.send(&bytes).await?;
                    }
                }
                kind::C2H_DATA => {
                    let header = read::<DataPdu>(&pdu)?;
                    if header.cccid.get() == cid {
                        let (at, len) = (usize::from(pdu[3]), header.length.get() as usize);
                        got.extend(pdu.get(at..at + len).ok_or("C2HData is shorter than its DATAL")?);
                    }
                }
                kind::CAPSULE_RESP => {
                    let cqe = read::<CapsuleResp>(&pdu)?.cqe;
                    if cqe.cid.get() == cid {
                        return Ok(Done { cqe, data: got });
                    }
                }
                _ => return Err(format!("unexpected: {:?}", describe(&pdu))),
            }
        }
    }
}

/// Parses the start of a PDU as a `T`.
pub fn read<T: FromBytes>(pdu: &[u8]) -> Result<T, String> {
    T::read_from_prefix(pdu).map(|(value, _)| value).map_err(|_| format!("a PDU of {} bytes", pdu.len()))
}

/// Formats a PDU for failure messages.
pub fn describe(pdu: &[u8]) -> String {
    match pdu[0] {
        kind::C2H_TERM => read::<TermReq>(pdu)
            .map_or_else(|error| error, |term| format!("T {:02X}@{}", term.fes.get(), term.fei.get())),
        kind::CAPSULE_RESP => read::<CapsuleResp>(pdu).map_or_else(
            |error| error,
            |pdu| format!("{:?} for {}", Status::from_field(pdu.cqe.status.get()), pdu.cqe.cid.get()),
        ),
        kind => format!("PDU of type {kind:02X}h, {} bytes", pdu.len()),
    }
}
