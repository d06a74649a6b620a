//! The send path: encodes replies into batches of PDUs, each sent as one scatter-gather list.

use std::collections::VecDeque;
use std::io::IoSlice;

use ashlar_codec::{crc32c, crc32c_append};
use ashlar_env::Buf;
use ashlar_target_common::batch::Batch;
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U16, U32};

use crate::wire::Cqe;
use crate::wire::pdu::{CapsuleResp, DataPdu, FatalError, Header, IcResp, R2t, TermReq, flags, kind};

/// Maximum number of replies per batch.
const BATCH_REPLIES: usize = 32;
/// Above this many queued replies, batches shrink to [`BATCH_REPLIES_DEEP`], because consecutive large sends
/// outrun the host and overflow the CPU cache. For 4 KiB reads on loopback, batches of 32 reach 1.15x the
/// throughput of batches of 16 at queue depth 32, but 0.65x at queue depth 128 on one connection.
const DEEP_REPLIES: usize = 48;
/// See [`DEEP_REPLIES`].
const BATCH_REPLIES_DEEP: usize = 16;
/// Maximum number of slices per batch: header, data and data digest for each reply.
pub const BATCH_SLICES: usize = 3 * BATCH_REPLIES;

/// A reply to the host. In `Done`, `zeroes` zero bytes follow the data.
pub(super) enum Reply {
    Initialize(Box<IcResp>),
    R2t { cid: u16, slot: u16, len: u32 },
    Done { cqe: Cqe, data: Option<Buf>, zeroes: usize },
    Terminate { fatal: FatalError, fei: u32, offending: Vec<u8> },
}

#[derive(Default)]
pub(super) struct Sender {
    queue: VecDeque<Reply>,
    /// Data bytes in `queue`.
    queued_bytes: usize,
    batch: Batch,
    header_digest: bool,
    data_digest: bool,
    /// PDU data alignment in bytes (from HPDA): up to 128, not necessarily a power of two.
    data_align: usize,
    /// Number of submission queue entries; 0 if SQHD is not reported.
    queue_entries: u16,
    queue_head: u16,
    no_flow_control: bool,
}

impl Sender {
    pub fn negotiated(&mut self, header_digest: bool, data_digest: bool, hpda: u8) {
        self.header_digest = header_digest;
        self.data_digest = data_digest;
        self.data_align = (usize::from(hpda) + 1) * 4;
    }

    pub fn set_flow_control(&mut self, entries: u16, no_flow_control: bool) {
        self.queue_entries = entries;
        self.no_flow_control = no_flow_control;
    }

    pub fn connected(&mut self, entries: u16, no_flow_control: bool) {
        self.set_flow_control(entries, no_flow_control);
        self.queue.reserve(usize::from(entries));
        self.batch.reserve(BATCH_REPLIES * 64, BATCH_SLICES);
    }

    /// Advances the submission queue head by one command.
    pub fn command_arrived(&mut self) {
        self.queue_head = (self.queue_head + 1).checked_rem(self.queue_entries).unwrap_or(0);
    }

    pub fn push(&mut self, reply: Reply) {
        if let Reply::Done { data: Some(data), .. } = &reply {
            self.queued_bytes += data.len();
        }
        self.queue.push_back(reply);
    }

    pub fn has_pending(&self) -> bool {
        self.batch.bytes_left() > 0 || !self.queue.is_empty()
    }

    /// Returns the unsent bytes. Queued replies count with their memory size even without data, because a
    /// host could otherwise leave an unbounded number unread.
    pub fn pending_bytes(&self) -> usize {
        self.batch.bytes_left() + self.queued_bytes + self.queue.len() * size_of::<Reply>()
    }

    pub fn clear(&mut self) {
        self.queue.clear();
        self.queued_bytes = 0;
        self.batch.clear();
    }

    pub fn gather<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        if self.batch.bytes_left() == 0 {
            self.encode_batch();
        }
        self.batch.gather(slices)
    }

    pub fn advance(&mut self, n: usize) {
        self.batch.advance(n);
    }

    fn encode_batch(&mut self) {
        self.batch.clear();
        let replies_max = if self.queue.len() > DEEP_REPLIES { BATCH_REPLIES_DEEP } else { BATCH_REPLIES };
        for _ in 0..replies_max {
            let Some(reply) = self.queue.pop_front() else { break };
            match reply {
                Reply::Initialize(response) => self.batch.push_header(response.as_bytes(), false),
                Reply::R2t { cid, slot, len } => self.r2t(cid, slot, len),
                Reply::Done { cqe, data, zeroes } => self.done(cqe, data, zeroes),
                Reply::Terminate { fatal, fei, offending } => self.c2h_term_req(fatal, fei, &offending),
            }
        }
    }

    fn digest_flag(&self) -> u8 {
        if self.header_digest { flags::HDGST } else { 0 }
    }

    fn digest_bytes(&self) -> u32 {
        if self.header_digest { 4 } else { 0 }
    }

    fn header(&self, kind: u8, flags: u8, pdo: u8, data: u32) -> Header {
        let plen = 24 + self.digest_bytes() + data;
        Header { kind, flags: flags | self.digest_flag(), hlen: 24, pdo, plen: U32::new(plen) }
    }

    fn r2t(&mut self, cid: u16, slot: u16, len: u32) {
        let pdu = R2t {
            header: self.header(kind::R2T, 0, 0, 0),
            cccid: U16::new(cid),
            ttag: U16::new(slot),
            offset: U32::ZERO,
            length: U32::new(len),
            reserved: [0; 4],
        };
        self.batch.push_header(pdu.as_bytes(), self.header_digest);
    }

    fn done(&mut self, mut cqe: Cqe, data: Option<Buf>, zeroes: usize) {
        let mut needs_response = true;
        if let Some(data) = data {
            self.queued_bytes -= data.len();
            // Omit the response capsule if it would carry no information (TCP, section 3.3.2.1).
            needs_response =
                !self.no_flow_control || cqe.status.get() != 0 || cqe.dw0.get() | cqe.dw1.get() != 0;
            self.c2h_data(cqe.cid, data, zeroes, !needs_response);
        }
        if needs_response {
            cqe.sq_head = U16::new(if self.no_flow_control { u16::MAX } else { self.queue_head });
            let pdu = CapsuleResp { header: self.header(kind::CAPSULE_RESP, 0, 0, 0), cqe };
            self.batch.push_header(pdu.as_bytes(), self.header_digest);
        }
    }

    /// Encodes all of a command's data as one C2HData PDU.
    fn c2h_data(&mut self, cid: U16, data: Buf, zeroes: usize, success: bool) {
        let len = data.len() + zeroes;
        let first = 24 + self.digest_bytes() as usize;
        let pdo = first.next_multiple_of(self.data_align);
        let trailer = if self.data_digest { 4 } else { 0 };
        let mut bits = flags::LAST;
        bits |= if success { flags::SUCCESS } else { 0 };
        bits |= if self.data_digest { flags::DDGST } else { 0 };
        let rest = (pdo - first + len + trailer) as u32;
        let pdu = DataPdu {
            header: self.header(kind::C2H_DATA, bits, pdo as u8, rest),
            cccid: cid,
            ttag: U16::ZERO,
            offset: U32::ZERO,
            length: U32::new(len as u32),
            reserved: [0; 4],
        };
        self.batch.push_header(pdu.as_bytes(), self.header_digest);
        self.batch.push_bytes(&[0; 128][..pdo - first]);
        let mut digest = self.data_digest.then(|| crc32c(&data));
        self.batch.push_data(data);
        if zeroes > 0 {
            let zeroes = Buf::zeroes(zeroes);
            digest = digest.map(|digest| crc32c_append(digest, &zeroes));
            self.batch.push_data(zeroes);
        }
        if let Some(digest) = digest {
            self.batch.push_bytes(&digest.to_le_bytes());
        }
    }

    /// Encodes a C2HTermReq (TCP, section 3.6.2.4), which never carries digests.
    fn c2h_term_req(&mut self, fatal: FatalError, fei: u32, offending: &[u8]) {
        let plen = size_of::<TermReq>() + offending.len();
        let header = Header { kind: kind::C2H_TERM, flags: 0, hlen: 24, pdo: 0, plen: U32::new(plen as u32) };
        let pdu = TermReq { header, fes: U16::new(fatal as u16), fei: U32::new(fei), reserved: [0; 10] };
        self.batch.push_bytes(pdu.as_bytes());
        self.batch.push_bytes(offending);
    }
}
