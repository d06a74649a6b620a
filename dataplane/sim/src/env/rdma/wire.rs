//! The packets of simulated RDMA devices, framed on a simulated TCP connection.

use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use ashlar_env::Stream;
use ashlar_env::rdma::RemoteMemory;

use crate::env::stream::SimStream;

/// The kind, the address, the key, the number and the length of the data.
const HEADER_BYTES: usize = 1 + 8 + 4 + 4 + 4;

/// Converts between an RDMA address and the TCP address that carries it.
pub(super) fn carrier(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip(), address.port() ^ 0x8000)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The data is private data, and the number is the read depth.
    Connect,
    Accept,
    Reject,
    Send,
    /// A send that invalidates the key.
    SendInvalidate,
    Write,
    /// The number is the length.
    Read,
    /// The host's response to a send, a write or a read; with data for a read.
    Acknowledge,
}

const KINDS: [Kind; 8] = [
    Kind::Connect,
    Kind::Accept,
    Kind::Reject,
    Kind::Send,
    Kind::SendInvalidate,
    Kind::Write,
    Kind::Read,
    Kind::Acknowledge,
];

pub(super) struct Packet {
    pub kind: Kind,
    pub memory: RemoteMemory,
    pub number: u32,
    pub data: Vec<u8>,
}

impl Packet {
    pub fn new(kind: Kind, data: &[u8]) -> Self {
        Self { kind, memory: RemoteMemory::default(), number: 0, data: data.to_vec() }
    }
}

/// One end of a connection. Dropping it disconnects, and loses the packets that it has not sent.
pub(super) struct Wire {
    pub stream: SimStream,
    output: VecDeque<u8>,
    input: Vec<u8>,
}

impl Wire {
    pub fn new(stream: SimStream) -> Self {
        Self { stream, output: VecDeque::new(), input: Vec::new() }
    }

    /// Queues a packet for the next poll.
    pub fn push(&mut self, packet: &Packet) {
        self.output.push_back(packet.kind as u8);
        self.output.extend(packet.memory.address.to_le_bytes());
        for number in [packet.memory.key, packet.number, packet.data.len() as u32] {
            self.output.extend(number.to_le_bytes());
        }
        self.output.extend(&packet.data);
    }

    /// Sends the queued packets. Returns false if the connection has failed.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while !self.output.is_empty() {
            let (front, back) = self.output.as_slices();
            let sent = ready!(self.stream.poll_send(cx, &[IoSlice::new(front), IoSlice::new(back)]));
            let Ok(count) = sent else { return Poll::Ready(false) };
            self.output.drain(..count);
        }
        Poll::Ready(true)
    }

    /// Sends the queued packets, and polls for the next one of the peer. Returns `None` once the connection has ended.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Packet>> {
        if self.poll_flush(cx) == Poll::Ready(false) {
            return Poll::Ready(None);
        }
        loop {
            if let Some(packet) = self.split_off() {
                return Poll::Ready(Some(packet));
            }
            let mut bytes = [0; 8192];
            let received = ready!(self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut bytes)]));
            let Ok(count @ 1..) = received else { return Poll::Ready(None) };
            self.input.extend_from_slice(&bytes[..count]);
        }
    }

    fn split_off(&mut self) -> Option<Packet> {
        let header = self.input.get(..HEADER_BYTES)?;
        let field = |at: usize, bytes: usize| {
            header[at..at + bytes].iter().rev().fold(0_u64, |value, byte| (value << 8) | u64::from(*byte))
        };
        let end = HEADER_BYTES + field(17, 4) as usize;
        let packet = Packet {
            kind: KINDS[usize::from(header[0])],
            memory: RemoteMemory { address: field(1, 8), key: field(9, 4) as u32 },
            number: field(13, 4) as u32,
            data: self.input.get(HEADER_BYTES..end)?.to_vec(),
        };
        self.input.drain(..end);
        Some(packet)
    }
}
