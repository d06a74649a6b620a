//! The receive path: parses bytes into PDUs. Every header field is validated before use. A violation
//! terminates the connection with a Fatal Error Status and the offset of the field.

use std::io::IoSliceMut;

use ashlar_codec::{crc32c, crc32c_append};
use ashlar_env::buf::ALIGN_BYTES;
use ashlar_env::clock::Instant;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::{Buf, BufMut};
use zerocopy::{FromBytes, little_endian::U16, little_endian::U32};

use super::commands::{InsertError, State};
use super::send::Reply;
use super::{Admission, Closed, Event, LARGE_BYTES, Phase, Slot, Transfer, Transport};
use crate::limits::{IN_CAPSULE_BYTES, MAX_H2C_DATA_BYTES};
use crate::wire::pdu::{CapsuleCmd, DataPdu, FatalError, Header, IcReq, IcResp, flags, kind};
use crate::wire::{Cqe, Status};

/// The parser's position in the PDU stream.
#[derive(Clone, Copy)]
pub(super) enum Receive {
    /// At the start of a PDU.
    Header,
    /// At the start of a staged capsule of `plen` bytes whose command has been reported. Its `len` data bytes
    /// are at offset `at`. It stays staged while that data waits for a buffer (`wants_buffer`).
    Capsule { slot: Slot, at: usize, len: usize, plen: usize, wants_buffer: bool },
    /// In the data of an H2CData PDU; `crc` covers the data received so far.
    Payload { slot: Slot, remaining: u32, crc: u32 },
    /// Before the data digest of an H2CData PDU; `crc` is the expected value.
    DataDigest { slot: Slot, crc: u32 },
    /// At the end of an H2CData PDU.
    PayloadEnd { slot: Slot },
    /// Nothing more is received. `reported` is true once [`Event::Closed`] has been returned.
    Closed { reported: bool },
}

enum Step {
    Event(Event),
    /// The PDU was handled without an event.
    Continue,
    /// The PDU is incomplete.
    Incomplete,
}

/// A protocol violation: the Fatal Error Status (FES) and Fatal Error Information (FEI) to send.
struct ProtocolViolation(FatalError, u32);

const fn invalid_field(offset: u32) -> ProtocolViolation {
    ProtocolViolation(FatalError::InvalidHeader, offset)
}

const DIGEST_BYTES: usize = 4;

/// Size in bytes of an H2CData header. No other PDU header is shorter.
const HEADER_BYTES: usize = size_of::<DataPdu>();

/// A remaining payload of at least this many bytes counts as large.
const LARGE_PAYLOAD_BYTES: usize = 16 << 10;
/// Maximum number of bytes staged after a large payload.
const STAGED_AFTER_LARGE_BYTES: usize = 2048;

impl Transport {
    /// Returns the buffers for the next receive call, in order: a command's data buffer, then the staging
    /// buffer. Both are empty if nothing should be received now.
    pub fn recv_slices(&mut self) -> [IoSliceMut<'_>; 2] {
        let before_data = if self.receiving_large > 0 { self.bytes_before_data() } else { usize::MAX };
        let mut direct: &mut [u8] = &mut [];
        match self.receive {
            Receive::Closed { .. } => return [IoSliceMut::new(&mut []), IoSliceMut::new(&mut [])],
            Receive::Payload { slot, remaining, .. } => {
                assert_eq!(self.staging.len(), 0, "staged bytes must be consumed before more are received");
                if let State::Receiving { buf, received, .. } = &mut self.commands.get_mut(slot).state {
                    let at = *received as usize;
                    direct = &mut buf[at..at + remaining as usize];
                }
            }
            _ => {}
        }
        // A large payload is usually followed by another, so stage as little of the next one as possible.
        let staging_limit =
            if direct.len() >= LARGE_PAYLOAD_BYTES { STAGED_AFTER_LARGE_BYTES } else { usize::MAX };
        let spare = self.staging.spare();
        let staging_limit = staging_limit.min(before_data).min(spare.len());
        [IoSliceMut::new(direct), IoSliceMut::new(&mut spare[..staging_limit])]
    }

    /// Returns how many bytes can be staged without including H2CData payload, which would have to be copied.
    /// Bytes received directly into a command's buffer do not count.
    fn bytes_before_data(&self) -> usize {
        let next = HEADER_BYTES + if self.header_digest { DIGEST_BYTES } else { 0 };
        let trailer = if self.data_digest { DIGEST_BYTES } else { 0 };
        let staged = self.staging.len();
        match self.receive {
            Receive::Payload { .. } => trailer + next,
            Receive::DataDigest { .. } => (trailer + next).saturating_sub(staged),
            Receive::Header => match Header::read_from_prefix(self.staging.staged()) {
                Ok((header, _)) if header.kind == kind::H2C_DATA => {
                    usize::from(header.pdo).saturating_sub(staged).max(1)
                }
                Ok((header, _)) => (header.plen.get() as usize).saturating_sub(staged).saturating_add(next),
                Err(_) => next - staged,
            },
            // A capsule waits for a buffer, which is rare.
            _ => usize::MAX,
        }
    }

    /// Records that `n` bytes were received into [`Self::recv_slices`]. 0 means end of stream.
    pub fn received(&mut self, n: usize, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        if n == 0 {
            return self.close(Closed::ByHost, now);
        }
        let direct = match self.receive {
            Receive::Payload { remaining, .. } => n.min(remaining as usize),
            _ => 0,
        };
        if direct > 0 {
            self.payload_arrived(direct, now);
        }
        self.staging.filled(n - direct);
    }

    /// Returns the next event, or `None` if the transport needs more bytes or a requested buffer.
    pub fn next_event(&mut self, now: Instant) -> Option<Event> {
        loop {
            if let Some((slot, data)) = self.in_capsule_ready.take() {
                return Some(Event::Data(slot, data));
            }
            match self.receive {
                Receive::Closed { reported } => {
                    self.receive = Receive::Closed { reported: true };
                    return self.closed.filter(|_| !reported).map(Event::Closed);
                }
                Receive::Capsule { wants_buffer: true, .. } => return None,
                Receive::Capsule { plen, .. } => {
                    self.staging.consume(plen);
                    self.receive = Receive::Header;
                }
                Receive::Payload { slot, remaining, .. } => {
                    let staged = self.staging.len().min(remaining as usize);
                    if staged == 0 {
                        return None;
                    }
                    if let State::Receiving { buf, received, .. } = &mut self.commands.get_mut(slot).state {
                        let at = *received as usize;
                        memcpy::copy(
                            CopyPath::NvmeReceive,
                            &mut buf[at..at + staged],
                            self.staging.front(staged),
                        );
                    }
                    self.staging.consume(staged);
                    self.payload_arrived(staged, now);
                }
                Receive::DataDigest { slot, crc } => {
                    if self.staging.len() < DIGEST_BYTES {
                        return None;
                    }
                    let digest_matches = read_u32(self.staging.staged(), 0) == crc;
                    self.staging.consume(DIGEST_BYTES);
                    if let State::Receiving { digest_ok, .. } = &mut self.commands.get_mut(slot).state {
                        *digest_ok &= digest_matches;
                    }
                    self.receive = Receive::PayloadEnd { slot };
                }
                Receive::PayloadEnd { slot } => {
                    self.receive = Receive::Header;
                    self.timeouts.pdu_since = None;
                    if let Some(event) = self.transfer_progress(slot, now) {
                        return Some(event);
                    }
                }
                Receive::Header => match self.next_pdu(now) {
                    Ok(Step::Event(event)) => return Some(event),
                    Ok(Step::Continue) => {}
                    Ok(Step::Incomplete) => {
                        self.track_partial_pdu(now);
                        return None;
                    }
                    Err(ProtocolViolation(fatal, fei)) => self.terminate(fatal, fei, now),
                },
            }
        }
    }

    fn track_partial_pdu(&mut self, now: Instant) {
        if self.staging.is_empty() {
            self.timeouts.pdu_since = None;
        } else {
            self.timeouts.pdu_since.get_or_insert(now);
        }
    }

    /// Accounts for `n` bytes of H2CData payload placed in the command's buffer.
    fn payload_arrived(&mut self, n: usize, now: Instant) {
        let Receive::Payload { slot, remaining, mut crc } = self.receive else {
            unreachable!("payload arrives inside an H2CData PDU")
        };
        if let State::Receiving { buf, received, .. } = &mut self.commands.get_mut(slot).state {
            let at = *received as usize;
            *received += n as u32;
            if self.data_digest {
                crc = crc32c_append(crc, &buf[at..at + n]);
            }
        }
        self.timeouts.data_since = Some(now);
        let remaining = remaining - n as u32;
        self.receive = match remaining {
            0 if self.data_digest => Receive::DataDigest { slot, crc },
            0 => Receive::PayloadEnd { slot },
            _ => Receive::Payload { slot, remaining, crc },
        };
    }

    /// Returns the data event if the H2CData PDU that just ended completed the command's transfer.
    fn transfer_progress(&mut self, slot: Slot, now: Instant) -> Option<Event> {
        let entry = self.commands.get_mut(slot);
        let State::Receiving { buf, received, digest_ok } = &entry.state else {
            unreachable!("data arrives only for a command in state Receiving")
        };
        let len = buf.len() as u32;
        let digest_ok = *digest_ok;
        if *received < len {
            return None;
        }
        let State::Receiving { buf, .. } = std::mem::replace(&mut entry.state, State::Executing) else {
            unreachable!("the state was checked above")
        };
        self.receiving_bytes -= len;
        self.receiving_large -= usize::from(len >= LARGE_BYTES);
        self.timeouts.data_since = (self.receiving_bytes > 0).then_some(now);
        self.send_r2ts(now);
        Some(if digest_ok { Event::Data(slot, buf.freeze()) } else { Event::DataDigestError(slot) })
    }

    /// Copies the current capsule's data into a buffer, or waits for one if none is available.
    pub(super) fn take_in_capsule_data(&mut self) -> Admission {
        let Receive::Capsule { slot, len, wants_buffer, .. } = &mut self.receive else {
            unreachable!("a capsule stays staged while its command is admitted")
        };
        let slot = *slot;
        // The data for the buffers of outstanding R2Ts is behind this capsule, and they may be all that the pool has.
        let buf = match self.receiving_bytes {
            0 => self.urgent_buffers.try_alloc(*len),
            _ => Some(self.urgent_buffers.alloc_now(*len)),
        };
        let Some(buf) = buf else {
            *wants_buffer = true;
            self.commands.get_mut(slot).state = State::WaitInCapsuleBuffer;
            return Admission::Waiting;
        };
        Admission::Ready(Some(self.copy_in_capsule_data(buf)))
    }

    /// See [`super::QueueTransport::batch_buffer`].
    #[must_use]
    pub fn batch_buffer(&self, bytes_max: usize) -> Option<BufMut> {
        let Receive::Capsule { len, plen, .. } = self.receive else { return None };
        let following_bytes = self.staging.len() - plen;
        // The headers of the following capsules are no data. Leaving them out often saves a size class.
        let data_bytes = (len + following_bytes) / ALIGN_BYTES * ALIGN_BYTES;
        (len > 0 && data_bytes > len).then(|| self.buffers.try_alloc(data_bytes.min(bytes_max)))?
    }

    /// See [`super::QueueTransport::admit_into`].
    pub fn admit_into(&mut self, slot: Slot, out: &mut [u8]) -> bool {
        let entry = self.commands.get(slot);
        let (State::Arrived { in_capsule_bytes, digest_ok: true }, Receive::Capsule { at, len, .. }) =
            (&entry.state, self.receive)
        else {
            return false;
        };
        if len != out.len()
            || self.check_sgl(&entry.sqe, *in_capsule_bytes, Transfer::FromHost(len as u32)).is_err()
        {
            return false;
        }
        memcpy::copy(CopyPath::NvmeReceive, out, &self.staging.staged()[at..at + len]);
        self.commands.get_mut(slot).state = State::Executing;
        true
    }

    pub(super) fn copy_in_capsule_data(&mut self, mut buf: BufMut) -> Buf {
        let Receive::Capsule { slot, at, len, wants_buffer, .. } = &mut self.receive else {
            unreachable!("a capsule stays staged while it waits for a buffer")
        };
        *wants_buffer = false;
        memcpy::copy(CopyPath::NvmeReceive, &mut buf, &self.staging.staged()[*at..*at + *len]);
        self.commands.get_mut(*slot).state = State::Executing;
        buf.freeze()
    }

    /// Parses the next staged PDU: only the header for H2CData, otherwise the entire PDU.
    fn next_pdu(&mut self, now: Instant) -> Result<Step, ProtocolViolation> {
        let Ok((header, _)) = Header::read_from_prefix(self.staging.staged()) else {
            return Ok(Step::Incomplete);
        };
        match header.kind {
            kind::IC_REQ => self.ic_req(&header, now),
            kind::H2C_TERM => {
                // The host is disconnecting. An H2CTermReq is never answered, so the rest of it is not read.
                self.close(Closed::HostTerminated, now);
                Ok(Step::Continue)
            }
            kind::CAPSULE_CMD | kind::H2C_DATA if self.phase == Phase::Initial => {
                Err(ProtocolViolation(FatalError::Sequence, 0))
            }
            kind::CAPSULE_CMD => self.capsule(&header, now),
            kind::H2C_DATA => self.h2c_data(&header, now),
            _ => Err(invalid_field(0)),
        }
    }

    /// Handles an ICReq, which initializes the connection (TCP, sections 3.1 and 3.6.2.1).
    fn ic_req(&mut self, header: &Header, now: Instant) -> Result<Step, ProtocolViolation> {
        const BYTES: usize = size_of::<IcReq>();
        if self.phase != Phase::Initial {
            return Err(ProtocolViolation(FatalError::Sequence, 0));
        }
        if header.plen.get() as usize != BYTES {
            return Err(invalid_field(4));
        }
        if usize::from(header.hlen) != BYTES {
            return Err(invalid_field(2));
        }
        if header.flags != 0 {
            return Err(invalid_field(1));
        }
        let Ok((request, _)) = IcReq::read_from_prefix(self.staging.staged()) else {
            return Ok(Step::Incomplete);
        };
        if request.pfv.get() != 0 {
            return Err(invalid_field(8));
        }
        if request.hpda > 31 {
            return Err(invalid_field(10));
        }
        self.staging.consume(BYTES);
        self.header_digest = request.dgst & 1 != 0;
        self.data_digest = request.dgst & 2 != 0;
        self.sender.negotiated(self.header_digest, self.data_digest, request.hpda);
        let response = IcResp {
            header: Header {
                kind: kind::IC_RESP,
                flags: 0,
                hlen: BYTES as u8,
                pdo: 0,
                plen: U32::new(BYTES as u32),
            },
            pfv: U16::ZERO,
            cpda: 0,
            dgst: request.dgst & 3,
            max_h2c_data: U32::new(MAX_H2C_DATA_BYTES),
            reserved: [0; 112],
        };
        self.push(Reply::Initialize(Box::new(response)), now);
        self.phase = Phase::Connecting;
        self.timeouts.step_deadline = Some(now.plus(self.step_timeout));
        self.timeouts.pdu_since = None;
        Ok(Step::Continue)
    }

    /// Checks that the digest flags match the negotiated settings (TCP, section 3.6.1).
    fn check_flags(&self, header: &Header, data_len: u32, allowed: u8) -> Result<(), ProtocolViolation> {
        let header_digest = header.flags & flags::HDGST != 0;
        let data_digest = header.flags & flags::DDGST != 0;
        let unknown = header.flags & !(flags::HDGST | flags::DDGST | allowed) != 0;
        let ddgst_mismatch =
            if data_len > 0 { data_digest != self.data_digest } else { data_digest && !self.data_digest };
        if unknown || header_digest != self.header_digest || ddgst_mismatch {
            Err(invalid_field(1))
        } else {
            Ok(())
        }
    }

    fn check_header_digest(&self, hlen: usize) -> Result<(), ProtocolViolation> {
        if self.header_digest {
            let received_digest = read_u32(self.staging.staged(), hlen);
            if received_digest != crc32c(&self.staging.staged()[..hlen]) {
                return Err(ProtocolViolation(FatalError::HeaderDigest, received_digest));
            }
        }
        Ok(())
    }

    /// Returns the offset and length in bytes of a PDU's data, computed from its common header. PDO must be a
    /// multiple of 4 and lie beyond the header and header digest.
    fn data_range(&self, header: &Header, hlen: usize) -> Result<(usize, u32), ProtocolViolation> {
        let digest = if self.header_digest { DIGEST_BYTES } else { 0 };
        let plen = header.plen.get() as usize;
        let first = hlen + digest;
        if plen < first {
            return Err(invalid_field(4));
        }
        if plen == first {
            return Ok((first, 0));
        }
        let pdo = usize::from(header.pdo);
        if pdo < first || !pdo.is_multiple_of(4) {
            return Err(invalid_field(3));
        }
        let trailer = if self.data_digest { DIGEST_BYTES } else { 0 };
        match plen.checked_sub(pdo + trailer) {
            Some(len) if len > 0 => Ok((pdo, len as u32)),
            _ => Err(invalid_field(4)),
        }
    }

    /// Handles a CapsuleCmd PDU, with optional in-capsule data (TCP, section 3.6.2.5).
    fn capsule(&mut self, header: &Header, now: Instant) -> Result<Step, ProtocolViolation> {
        const HLEN: usize = size_of::<CapsuleCmd>();
        if usize::from(header.hlen) != HLEN {
            return Err(invalid_field(2));
        }
        let (pdo, data_len) = self.data_range(header, HLEN)?;
        if data_len > IN_CAPSULE_BYTES {
            return Err(invalid_field(4));
        }
        self.check_flags(header, data_len, 0)?;
        let plen = header.plen.get() as usize;
        if self.staging.len() < plen {
            return Ok(Step::Incomplete);
        }
        self.check_header_digest(HLEN)?;
        let staged = self.staging.staged();
        let (capsule, _) = CapsuleCmd::ref_from_prefix(staged).expect("a whole capsule is staged");
        let data = &staged[pdo..pdo + data_len as usize];
        let digest_ok =
            data_len == 0 || !self.data_digest || crc32c(data) == read_u32(staged, pdo + data_len as usize);
        let arrived = self.commands.arrive(&capsule.sqe, data_len, digest_ok);
        let cid = capsule.sqe.cid.get();
        if matches!(arrived, Err(InsertError::InUse)) && self.commands.release_parked(cid) {
            // The capsule stays staged and arrives with the next event.
            return Ok(Step::Event(Event::Abandoned(cid)));
        }
        self.sender.command_arrived();
        self.timeouts.pdu_since = None;
        match arrived {
            Ok(slot) => {
                let at = pdo;
                let len = data_len as usize;
                self.receive = Receive::Capsule { slot, at, len, plen, wants_buffer: false };
                Ok(Step::Event(Event::Command(slot)))
            }
            Err(InsertError::InUse) => {
                let cqe = Cqe::new(cid, Status::COMMAND_ID_CONFLICT, 0, 0);
                self.staging.consume(plen);
                self.push(Reply::Done { cqe, data: None, zeroes: 0 }, now);
                Ok(Step::Continue)
            }
            Err(InsertError::Full) => Err(ProtocolViolation(FatalError::Sequence, 0)),
        }
    }

    /// Handles an H2CData header (TCP, section 3.6.2.7). Offsets are added in 64 bits to avoid overflow.
    fn h2c_data(&mut self, header: &Header, now: Instant) -> Result<Step, ProtocolViolation> {
        const HLEN: usize = size_of::<DataPdu>();
        if usize::from(header.hlen) != HLEN {
            return Err(invalid_field(2));
        }
        let (pdo, data_len) = self.data_range(header, HLEN)?;
        self.check_flags(header, data_len, flags::LAST)?;
        if self.staging.len() < pdo {
            return Ok(Step::Incomplete);
        }
        self.check_header_digest(HLEN)?;
        let (pdu, _) = DataPdu::read_from_prefix(self.staging.staged()).expect("a whole header is staged");
        let entry = self.commands.by_tag(pdu.ttag.get());
        let Some((entry, State::Receiving { buf, received, .. })) = entry.map(|entry| (entry, &entry.state))
        else {
            return Err(ProtocolViolation(FatalError::Sequence, 0));
        };
        if entry.sqe.cid != pdu.cccid {
            return Err(ProtocolViolation(FatalError::Sequence, 0));
        }
        let len = pdu.length.get();
        if len == 0 || len != data_len {
            return Err(invalid_field(16));
        }
        if len > MAX_H2C_DATA_BYTES {
            return Err(ProtocolViolation(FatalError::LimitExceeded, 0));
        }
        let end = u64::from(pdu.offset.get()) + u64::from(len);
        if pdu.offset.get() != *received || end > buf.len() as u64 {
            return Err(ProtocolViolation(FatalError::DataOutOfRange, 0));
        }
        if (header.flags & flags::LAST != 0) != (end == buf.len() as u64) {
            return Err(invalid_field(1));
        }
        self.staging.consume(pdo);
        self.timeouts.pdu_since = Some(now);
        self.receive = Receive::Payload { slot: Slot(pdu.ttag.get()), remaining: len, crc: 0 };
        Ok(Step::Continue)
    }
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    U32::read_from_prefix(&bytes[at..]).expect("the digest is staged").0.get()
}
