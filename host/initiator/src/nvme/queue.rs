//! One queue pair over one connection.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use ashlar_codec::crc32c;
use ashlar_nvmeof::wire::pdu::{CapsuleCmd, DataPdu, Header, IcReq, IcResp, R2t, flags, kind};
use ashlar_nvmeof::wire::{Cqe, Sqe, Status};
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromZeros, IntoBytes};

use super::fabrics::{sgl_in_capsule, sgl_transport};
use super::rx::{CARRY_BYTES_MAX, Rx, Sink};
use super::{ClientError, Digests, Result, Socket, wait_readable};
use crate::error::protocol;
use crate::payload::random_bytes;
use crate::tx::Tx;

/// Number of CID bits for the slot index. The remaining bits are a generation counter that exposes duplicate
/// and stale completions.
const SLOT_BITS: u32 = 12;
const SLOT_MASK: u16 = (1 << SLOT_BITS) - 1;

/// The parameters of a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// Maximum number of commands in flight: 1 to 4096.
    pub depth: u16,
    /// Maximum transfer size in bytes. Each slot has a payload buffer of this size.
    pub payload_bytes: usize,
    /// Maximum in-capsule data size in bytes. Larger transfers use R2T.
    pub in_capsule_bytes: u32,
    /// The digests to request.
    pub digests: Digests,
    /// HPDA: requests that controller-to-host data be aligned to (HPDA + 1) * 4 bytes.
    pub hpda: u8,
    /// Copies read data into the payload buffer. Otherwise it is discarded.
    pub keep_read_data: bool,
}

/// A command's data transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// No data.
    None,
    /// Controller to host, with the length in bytes.
    FromController(u32),
    /// Host to controller: this many bytes from the start of the slot's payload buffer.
    ToController(u32),
}

/// A finished command.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    /// The command's slot, which is now free.
    pub slot: u16,
    /// Completion status. A data digest error is reported as Transient Transport Error.
    pub status: Status,
    /// Dword 0 of the completion.
    pub dw0: u32,
    /// Dword 1 of the completion.
    pub dw1: u32,
    /// SQHD as sent by the controller; 0 if the SUCCESS flag replaced the response capsule.
    pub sq_head: u16,
}

/// The result of [`Queue::call`].
#[derive(Clone, Debug)]
pub struct Reply {
    /// The completion.
    pub completion: Completion,
    /// Controller-to-host data.
    pub data: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Slot {
    cid: u16,
    busy: bool,
    data: Data,
    /// Bytes received, or requested by R2T, so far.
    moved: u32,
    digest_wrong: bool,
}

/// The negotiated transport parameters.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The negotiated digests.
    pub digests: Digests,
    /// MAXH2CDATA: maximum data length of an H2CData PDU, in bytes.
    pub h2c_data_bytes_max: u32,
}

/// A queue pair.
pub struct Queue {
    stream: Socket,
    rx: Rx,
    carry: [u8; CARRY_BYTES_MAX],
    carry_len: usize,
    state: State,
}

/// A queue's state apart from its socket and parser. It is the parser's sink.
struct State {
    tx: Tx,
    options: QueueOptions,
    shape: Option<Shape>,
    slots: Vec<Slot>,
    payloads: Vec<Box<[u8]>>,
    free: Vec<u16>,
    done: Vec<Completion>,
}

impl Queue {
    /// Creates a queue over `stream` and exchanges ICReq and ICResp.
    ///
    /// # Errors
    /// If the options are invalid, or the controller violates the protocol or does not respond within
    /// `timeout`.
    pub fn open(stream: impl Into<Socket>, options: QueueOptions, timeout: Duration) -> Result<Self> {
        let mut queue = Self::new(stream.into(), options)?;
        let mut request = IcReq::new_zeroed();
        request.header = Header { kind: kind::IC_REQ, flags: 0, hlen: 128, pdo: 0, plen: U32::new(128) };
        request.hpda = options.hpda;
        request.dgst = options.digests.field();
        queue.state.tx.header(request.as_bytes());
        let deadline = Instant::now() + timeout;
        let mut buffer = vec![0; 4096];
        while queue.state.shape.is_none() {
            queue.flush()?;
            queue.wait(deadline, "ICReq")?;
            queue.poll(&mut buffer, &mut Vec::new())?;
        }
        Ok(queue)
    }

    /// Creates a queue over `stream` without a handshake, for a peer such as `ashlar-echo`.
    ///
    /// # Errors
    /// If the options are invalid or the socket cannot be made non-blocking.
    pub fn open_unnegotiated(stream: TcpStream, options: QueueOptions) -> Result<Self> {
        let mut queue = Self::new(stream.into(), options)?;
        queue.state.shape = Some(Shape { digests: options.digests, h2c_data_bytes_max: u32::MAX });
        Ok(queue)
    }

    fn new(stream: Socket, options: QueueOptions) -> Result<Self> {
        if options.depth == 0 || options.depth > SLOT_MASK + 1 {
            return Err(ClientError::Setup(format!(
                "queue depth {} is not between 1 and 4096",
                options.depth
            )));
        }
        stream.tcp.set_nonblocking(true)?;
        let depth = usize::from(options.depth);
        let slot = Slot { cid: 0, busy: false, data: Data::None, moved: 0, digest_wrong: false };
        let slots = (0..options.depth).map(|cid| Slot { cid, ..slot }).collect();
        let state = State {
            tx: Tx::default(),
            options,
            shape: None,
            slots,
            payloads: (0..depth as u64).map(|slot| random_bytes(options.payload_bytes, slot)).collect(),
            free: (0..options.depth).rev().collect(),
            done: Vec::with_capacity(depth),
        };
        let rx = Rx::new(options.digests);
        Ok(Self { stream, rx, carry: [0; CARRY_BYTES_MAX], carry_len: 0, state })
    }

    /// Sets the maximum in-capsule data size in bytes.
    pub fn set_in_capsule_bytes(&mut self, bytes: u32) {
        self.state.options.in_capsule_bytes = bytes;
    }

    /// Sets [`QueueOptions::keep_read_data`], and returns its previous value.
    pub(super) fn replace_keep_read_data(&mut self, keep: bool) -> bool {
        std::mem::replace(&mut self.state.options.keep_read_data, keep)
    }

    /// Returns how many more commands can be submitted.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        self.state.free.len()
    }

    /// Returns the slot that the next command will use, if one is free.
    #[must_use]
    pub fn next_slot(&self) -> Option<u16> {
        self.state.free.last().copied()
    }

    /// Returns the payload buffer of `slot`, which holds its write or read data.
    #[must_use]
    pub fn payload(&self, slot: u16) -> &[u8] {
        &self.state.payloads[usize::from(slot)]
    }

    /// Returns the payload buffer of `slot`, to fill before submitting a write.
    pub fn payload_mut(&mut self, slot: u16) -> &mut [u8] {
        &mut self.state.payloads[usize::from(slot)]
    }

    /// Returns the negotiated transport parameters.
    ///
    /// # Panics
    /// Never: the constructors return only after the parameters are set.
    #[must_use]
    pub fn shape(&self) -> Shape {
        self.state.shape.expect("the connection is set up")
    }

    /// Queues `sqe` for the next [`flush`](Self::flush), setting its CID and SGL. Returns its slot, or `None`
    /// if no slot is free.
    ///
    /// # Panics
    /// If `data` exceeds a slot's payload buffer.
    #[inline]
    pub fn submit(&mut self, sqe: Sqe, data: Data) -> Option<u16> {
        self.state.submit(sqe, data)
    }

    /// Queues a command without data under the CID of the command that completed last, as Linux does for
    /// Asynchronous Event Requests.
    pub(super) fn resubmit(&mut self, sqe: Sqe) -> Option<u16> {
        let index = self.next_slot()?;
        let slot = &mut self.state.slots[usize::from(index)];
        slot.cid = slot.cid.wrapping_sub(1 << SLOT_BITS);
        self.submit(sqe, Data::None)
    }

    /// Sends queued output. Returns true if all of it was sent.
    ///
    /// # Errors
    /// If the connection has failed.
    #[inline]
    pub fn flush(&mut self) -> Result<bool> {
        if self.state.tx.is_empty() {
            return Ok(true);
        }
        self.state.tx.flush(&mut self.stream, &self.state.payloads)
    }

    /// Receives once into the scratch space `buffer` and appends completions to `done`. `buffer` needs at
    /// least 4096 bytes; [`RX_BYTES`](super::RX_BYTES) is fastest. Returns the number of bytes received, or 0
    /// if none are available.
    ///
    /// # Errors
    /// If the connection has failed or the controller violated the protocol.
    #[inline]
    pub fn poll(&mut self, buffer: &mut [u8], done: &mut Vec<Completion>) -> Result<usize> {
        let mut received = self.receive(buffer, done)?;
        // The caller may wait on the descriptor next.
        while self.stream.has_input() {
            received += self.receive(buffer, done)?;
        }
        Ok(received)
    }

    #[inline]
    fn receive(&mut self, buffer: &mut [u8], done: &mut Vec<Completion>) -> Result<usize> {
        let carried = self.carry_len;
        buffer[..carried].copy_from_slice(&self.carry[..carried]);
        let received = match self.stream.read(&mut buffer[carried..]) {
            Ok(0) => return Err(ClientError::Closed),
            Ok(received) => received,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return Ok(0);
            }
            Err(error) => return Err(error.into()),
        };
        let bytes = &buffer[..carried + received];
        let used = self.rx.parse(bytes, &mut self.state)?;
        let rest = &bytes[used..];
        self.carry[..rest.len()].copy_from_slice(rest);
        self.carry_len = rest.len();
        done.append(&mut self.state.done);
        Ok(received)
    }

    /// Sends one command with `payload` and waits for its completion. Discards other completions, so the
    /// queue must otherwise be idle.
    ///
    /// # Errors
    /// If no slot is free, the connection fails, or `timeout` expires. An error status is returned in the
    /// reply.
    pub fn call(&mut self, sqe: Sqe, data: Data, payload: &[u8], timeout: Duration) -> Result<Reply> {
        self.call_polling(sqe, data, payload, timeout, |_| Ok(()))
    }

    /// Runs [`call`](Self::call). Calls `poll` with scratch space before the command is sent, and every 10 ms.
    pub(super) fn call_polling(
        &mut self,
        sqe: Sqe,
        data: Data,
        payload: &[u8],
        timeout: Duration,
        mut poll: impl FnMut(&mut [u8]) -> Result<()>,
    ) -> Result<Reply> {
        let Some(slot) = self.next_slot() else {
            return Err(ClientError::Setup("all slots of the queue are in use".into()));
        };
        self.payload_mut(slot)[..payload.len()].copy_from_slice(payload);
        self.submit(sqe, data);
        let deadline = Instant::now() + timeout;
        let mut buffer = vec![0; 16 << 10];
        let mut done = Vec::new();
        loop {
            poll(&mut buffer)?;
            self.flush()?;
            self.poll(&mut buffer, &mut done)?;
            if let Some(completion) = done.drain(..).find(|completion| completion.slot == slot) {
                let len = match data {
                    Data::FromController(len) => len as usize,
                    Data::None | Data::ToController(_) => 0,
                };
                return Ok(Reply { completion, data: self.payload(slot)[..len].to_vec() });
            }
            self.wait(deadline, "a command")?;
        }
    }

    /// Waits briefly for input, unless output is queued.
    fn wait(&self, deadline: Instant, what: &'static str) -> Result<()> {
        if Instant::now() > deadline {
            return Err(ClientError::Timeout(what));
        }
        if self.state.tx.is_empty() {
            wait_readable([self.as_fd()], Duration::from_millis(10));
        } else {
            std::thread::yield_now();
        }
        Ok(())
    }
}

impl AsFd for Queue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.tcp.as_fd()
    }
}

impl State {
    #[inline]
    fn submit(&mut self, mut sqe: Sqe, data: Data) -> Option<u16> {
        let index = self.free.pop()?;
        let slot = &mut self.slots[usize::from(index)];
        slot.cid = slot.cid.wrapping_add(1 << SLOT_BITS);
        (slot.busy, slot.data, slot.moved, slot.digest_wrong) = (true, data, 0, false);
        sqe.cid = U16::new(slot.cid);
        let mut in_capsule = 0;
        match data {
            Data::None => {}
            Data::FromController(bytes) => sqe.sgl = sgl_transport(bytes),
            Data::ToController(bytes) if bytes <= self.options.in_capsule_bytes => {
                sqe.sgl = sgl_in_capsule(bytes);
                in_capsule = bytes;
                slot.moved = bytes;
            }
            Data::ToController(bytes) => sqe.sgl = sgl_transport(bytes),
        }
        self.send_capsule(&sqe, index, in_capsule);
        Some(index)
    }

    #[inline]
    fn send_capsule(&mut self, sqe: &Sqe, slot: u16, in_capsule: u32) {
        let digests = self.options.digests;
        let hlen = size_of::<CapsuleCmd>();
        let pdo = hlen + digests.header_bytes();
        let mut header = Header {
            kind: kind::CAPSULE_CMD,
            flags: if digests.header { flags::HDGST } else { 0 },
            hlen: hlen as u8,
            pdo: 0,
            plen: U32::new(pdo as u32),
        };
        if in_capsule > 0 {
            header.flags |= if digests.data { flags::DDGST } else { 0 };
            header.pdo = pdo as u8;
            header.plen = U32::new((pdo + in_capsule as usize + digests.data_bytes()) as u32);
        }
        let capsule = CapsuleCmd { header, sqe: *sqe };
        self.send_header(capsule.as_bytes());
        if in_capsule > 0 {
            self.send_data(slot, 0, in_capsule);
        }
    }

    #[inline]
    fn send_header(&mut self, bytes: &[u8]) {
        self.tx.header(bytes);
        if self.options.digests.header {
            self.tx.header(&crc32c(bytes).to_le_bytes());
        }
    }

    #[inline]
    fn send_data(&mut self, slot: u16, offset: u32, len: u32) {
        self.tx.payload(slot, offset, len);
        if self.options.digests.data {
            let data = &self.payloads[usize::from(slot)][offset as usize..(offset + len) as usize];
            self.tx.header(&crc32c(data).to_le_bytes());
        }
    }

    /// Returns the slot of the outstanding command `cid`.
    #[inline]
    fn slot_of(&self, cid: u16, what: &str) -> Result<u16> {
        let index = cid & SLOT_MASK;
        match self.slots.get(usize::from(index)) {
            Some(slot) if slot.busy && slot.cid == cid => Ok(index),
            _ => protocol(format!("{what} for command {cid:#06x}, which is not outstanding")),
        }
    }
}

impl Sink for State {
    fn ic_resp(&mut self, resp: &IcResp) -> Result<()> {
        if self.shape.is_some() {
            return protocol("a second ICResp");
        }
        if resp.pfv.get() != 0 || resp.cpda != 0 {
            return protocol(format!("ICResp with PFV {} and CPDA {}", resp.pfv, resp.cpda));
        }
        if resp.dgst != self.options.digests.field() {
            return protocol(format!(
                "ICResp with digests {:#x}, requested {:#x}",
                resp.dgst,
                self.options.digests.field()
            ));
        }
        let max = resp.max_h2c_data.get();
        if max < 4096 || !max.is_multiple_of(4) {
            return protocol(format!("ICResp with MAXH2CDATA {max}"));
        }
        self.shape = Some(Shape { digests: self.options.digests, h2c_data_bytes_max: max });
        Ok(())
    }

    #[inline]
    fn data_begins(&mut self, cid: u16, offset: u32, length: u32, last: bool) -> Result<u16> {
        let index = self.slot_of(cid, "C2HData")?;
        let slot = &mut self.slots[usize::from(index)];
        let Data::FromController(total) = slot.data else {
            return protocol(format!("C2HData for command {cid:#06x}, which reads nothing"));
        };
        let end = u64::from(offset) + u64::from(length);
        if offset != slot.moved || end > u64::from(total) {
            return protocol(format!(
                "C2HData at {offset} of {length} bytes for command {cid:#06x} that has {} of {total}",
                slot.moved
            ));
        }
        if last && end != u64::from(total) {
            return protocol(format!("the last C2HData of command {cid:#06x} ends at {end} of {total}"));
        }
        slot.moved = end as u32;
        Ok(index)
    }

    #[inline]
    fn data(&mut self, slot: u16, offset: u32, bytes: &[u8]) {
        if self.options.keep_read_data {
            let at = offset as usize;
            self.payloads[usize::from(slot)][at..at + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn data_digest_wrong(&mut self, slot: u16) {
        self.slots[usize::from(slot)].digest_wrong = true;
    }

    #[inline]
    fn completion(&mut self, cqe: &Cqe) -> Result<()> {
        let cid = cqe.cid.get();
        let index = self.slot_of(cid, "a completion")?;
        let slot = &mut self.slots[usize::from(index)];
        let mut status = Status::from_field(cqe.status.get());
        if status.is_success()
            && let Data::FromController(total) = slot.data
            && slot.moved != total
        {
            return protocol(format!("command {cid:#06x} succeeded with {} of {total} bytes", slot.moved));
        }
        if slot.digest_wrong && status.is_success() {
            status = Status::TRANSIENT_TRANSPORT;
        }
        slot.busy = false;
        self.free.push(index);
        let dw0 = cqe.dw0.get();
        let dw1 = cqe.dw1.get();
        let sq_head = cqe.sq_head.get();
        self.done.push(Completion { slot: index, status, dw0, dw1, sq_head });
        Ok(())
    }

    fn r2t(&mut self, r2t: &R2t) -> Result<()> {
        let cid = r2t.cccid.get();
        let index = self.slot_of(cid, "R2T")?;
        let slot = &mut self.slots[usize::from(index)];
        let Data::ToController(total) = slot.data else {
            return protocol(format!("R2T for command {cid:#06x}, which writes nothing"));
        };
        let offset = r2t.offset.get();
        let length = r2t.length.get();
        let end = u64::from(offset) + u64::from(length);
        if length == 0 || offset != slot.moved || end > u64::from(total) {
            return protocol(format!(
                "R2T at {offset} of {length} bytes for command {cid:#06x} that sent {} of {total}",
                slot.moved
            ));
        }
        slot.moved = end as u32;
        self.send_h2c_data(index, r2t);
        Ok(())
    }
}

impl State {
    /// Answers `r2t` with H2CData PDUs of at most MAXH2CDATA bytes each.
    fn send_h2c_data(&mut self, slot: u16, r2t: &R2t) {
        let max = self.shape.map_or(u32::MAX, |shape| shape.h2c_data_bytes_max);
        let digests = self.options.digests;
        let pdo = size_of::<DataPdu>() + digests.header_bytes();
        let end = r2t.offset.get() + r2t.length.get();
        let mut offset = r2t.offset.get();
        while offset < end {
            let length = (end - offset).min(max);
            let mut bits = if offset + length == end { flags::LAST } else { 0 };
            bits |= if digests.header { flags::HDGST } else { 0 };
            bits |= if digests.data { flags::DDGST } else { 0 };
            let header = Header {
                kind: kind::H2C_DATA,
                flags: bits,
                hlen: size_of::<DataPdu>() as u8,
                pdo: pdo as u8,
                plen: U32::new((pdo + length as usize + digests.data_bytes()) as u32),
            };
            let pdu = DataPdu {
                header,
                cccid: r2t.cccid,
                ttag: r2t.ttag,
                offset: U32::new(offset),
                length: U32::new(length),
                reserved: [0; 4],
            };
            self.send_header(pdu.as_bytes());
            self.send_data(slot, offset, length);
            offset += length;
        }
    }
}
