//! The loop of an established connection, for both sides: frames in, frames out, keepalives.
//!
//! Receiving never waits for a service, for memory or for sending. Each side therefore always drains its
//! socket, which is why flow control cannot deadlock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_codec::crc32c_append;
use ashlar_env::buf::MAX_BYTES;
use ashlar_env::{Buf, BufMut, Env, Stream};

use crate::config::Planted;
use crate::error::ConnectionError;
use crate::frame::{Args, HEADER_BYTES, Header, Kind, Message};
use crate::identity::NodeId;
use crate::link::Link;
use crate::shared::Shared;
use crate::timer::Timer;

/// The bytes received, and the bytes sent, after which a connection yields to other tasks.
const SLICE_BYTES: usize = 256 << 10;
/// The least that one read or write counts toward a time slice, in bytes.
const STEP_BYTES_MIN: usize = 1024;
/// The outbox accepts frames while it holds fewer bytes. Keeping it short keeps requests revocable, and
/// limits how long one service's frames delay another's.
const BATCH_BYTES: usize = 64 << 10;
/// The maximum number of slices per send.
const SLICES_MAX: usize = 64;

/// The client's or the server's half of the protocol.
pub(crate) trait Role {
    /// Registers the task for new frames to send. An error closes the connection.
    fn register(&self, cx: &Context<'_>) -> Result<(), ConnectionError>;

    /// Validates a header before any memory is allocated for it. May return the buffer for the payload.
    fn admit(&self, header: &Header) -> Result<Option<BufMut>, ConnectionError>;

    /// Handles an admitted frame whose CRCs are correct.
    fn deliver(&self, kind: Kind, message: Message);

    /// Adds frames to `outbox` while it has space.
    fn fill(&self, outbox: &mut Outbox);
}

/// Runs a connection to `peer` until it fails.
pub(crate) async fn run<E: Env>(
    shared: &Shared<E>,
    peer: NodeId,
    mut link: Link<impl Stream>,
    role: &impl Role,
) -> ConnectionError {
    let env = &shared.env;
    let config = &shared.config;
    let mut reader = Reader::default();
    let mut timer = Timer::default();
    let mut outbox = Outbox { is_encrypted: link.is_encrypted(), ..Outbox::default() };
    // Silence is counted in ticks, so that a pause of this process does not look like a dead peer.
    let mut silence = Duration::ZERO;
    let mut tick_at = env.now().plus(config.keepalive_interval);
    let mut poll = |cx: &mut Context<'_>| -> Result<(), ConnectionError> {
        shared.authorize(peer)?;
        if link.peer_key.is_some_and(|key| !shared.membership.is_key_of(peer, &key)) {
            return Err(ConnectionError::unknown_key());
        }
        role.register(cx)?;
        let has_more_input = reader.poll(cx, shared, &mut link, role)?.is_ready();
        if link.take_has_received() {
            silence = Duration::ZERO;
        }
        while timer.poll_until(env, cx, tick_at).is_ready() {
            if silence >= config.idle_timeout {
                return Err(ConnectionError::Unresponsive);
            }
            silence += config.keepalive_interval;
            if outbox.segments.is_empty() {
                outbox.push(Kind::Keepalive, &Args::default(), []);
            }
            tick_at = env.now().plus(config.keepalive_interval);
        }
        let has_more_output = outbox.poll(cx, &mut link, role, &shared.sent_bytes)?.is_ready();
        if has_more_input || has_more_output {
            env.yield_task(cx);
        }
        Ok(())
    };
    poll_fn(|cx| poll(cx).err().map_or(Poll::Pending, Poll::Ready)).await
}

/// Assembles frames.
#[derive(Default)]
struct Reader {
    header_bytes: [u8; HEADER_BYTES],
    /// The admitted header of the current frame, once it is complete.
    header: Option<Header>,
    message: Message,
    /// The current piece of the body: 0 for the arguments, then the payload's buffers.
    piece: usize,
    /// The received bytes of the header or the current piece.
    filled: usize,
    /// The CRC32C of the received part of an unencrypted payload.
    crc: u32,
}

impl Reader {
    /// Receives and delivers frames. Returns `Ready` at the end of the time slice.
    fn poll<E: Env>(
        &mut self,
        cx: &mut Context<'_>,
        shared: &Shared<E>,
        link: &mut Link<impl Stream>,
        role: &impl Role,
    ) -> Poll<Result<(), ConnectionError>> {
        let mut spent = 0;
        while spent < SLICE_BYTES {
            let target = match (&self.header, self.piece) {
                (None, _) => &mut self.header_bytes[..],
                (Some(header), 0) => self.message.args.resize(header.args_bytes as usize),
                (Some(_), piece) => &mut self.message.payload[piece - 1][..],
            };
            let rest = &mut target[self.filled..];
            if rest.is_empty() {
                self.next_piece(shared, link, role)?;
                continue;
            }
            let len = ready!(link.poll_recv(cx, rest))?;
            if self.header.is_some() && self.piece > 0 && !link.is_encrypted() {
                self.crc = crc32c_append(self.crc, &rest[..len]);
            }
            self.filled += len;
            spent += len.max(STEP_BYTES_MIN);
        }
        Poll::Ready(Ok(()))
    }

    fn next_piece<E: Env>(
        &mut self,
        shared: &Shared<E>,
        link: &mut Link<impl Stream>,
        role: &impl Role,
    ) -> Result<(), ConnectionError> {
        self.filled = 0;
        match self.header {
            None => {
                let header = Header::decode(&self.header_bytes)?;
                let len = header.payload_bytes as usize;
                link.expect_payload(len);
                if let Some(buffer) = role.admit(&header)? {
                    assert_eq!(buffer.len(), len, "the role's buffer fits the payload exactly");
                    self.message.payload.push(buffer);
                } else {
                    let sizes = (0..len).step_by(MAX_BYTES).map(|start| MAX_BYTES.min(len - start));
                    // The windows bound the memory, not the pool: waiting for a buffer would stall the replies on
                    // which the holders of other buffers may depend.
                    self.message.payload.extend(sizes.map(|size| shared.pool.alloc_now(size)));
                }
                (self.header, self.piece, self.crc) = (Some(header), 0, 0);
            }
            Some(_) if self.piece < self.message.payload.len() => self.piece += 1,
            Some(header) => {
                let crc = crc32c_append(self.crc, &self.message.args);
                if crc != header.body_crc && !shared.has_bug(Planted::BodyCrcUnchecked) {
                    return Err(ConnectionError::Protocol("corrupt frame body"));
                }
                self.header = None;
                role.deliver(header.kind, std::mem::take(&mut self.message));
            }
        }
        Ok(())
    }
}

/// The frames that are committed to the connection.
#[derive(Default)]
pub(crate) struct Outbox {
    segments: VecDeque<Segment>,
    /// The sent bytes of the first segment.
    offset: usize,
    /// The unsent bytes of all segments.
    bytes: usize,
    is_encrypted: bool,
}

/// A nonempty part of a frame.
enum Segment {
    Header([u8; HEADER_BYTES]),
    Args(Args),
    Payload(Buf),
}

impl Segment {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Header(bytes) => bytes,
            Self::Args(args) => args,
            Self::Payload(buf) => buf,
        }
    }
}

impl Outbox {
    pub fn has_space(&self) -> bool {
        self.bytes < BATCH_BYTES && self.segments.len() < SLICES_MAX
    }

    pub fn push(&mut self, kind: Kind, args: &Args, payload: impl IntoIterator<Item = Buf>) {
        let mut header = Header { kind, args_bytes: args.len() as u32, payload_bytes: 0, body_crc: 0 };
        let header_at = self.segments.len();
        self.segments.push_back(Segment::Header([0; _]));
        if !args.is_empty() {
            self.segments.push_back(Segment::Args(*args));
        }
        for buf in payload.into_iter().filter(|buf| !buf.is_empty()) {
            header.payload_bytes += buf.len() as u32;
            if !self.is_encrypted {
                header.body_crc = buf.checksum(header.body_crc, crc32c_append);
            }
            self.segments.push_back(Segment::Payload(buf));
        }
        header.body_crc = crc32c_append(header.body_crc, args);
        self.segments[header_at] = Segment::Header(header.encode());
        self.bytes += HEADER_BYTES + args.len() + header.payload_bytes as usize;
    }

    /// Sends the role's frames. Returns `Ready` at the end of the time slice.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        link: &mut Link<impl Stream>,
        role: &impl Role,
        sent_bytes: &AtomicU64,
    ) -> Poll<Result<(), ConnectionError>> {
        let mut spent = 0;
        while spent < SLICE_BYTES {
            role.fill(self);
            if self.segments.is_empty() {
                ready!(link.poll_flush(cx))?;
                return Poll::Pending;
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            for (slice, segment) in slices.iter_mut().zip(&self.segments) {
                *slice = IoSlice::new(segment.bytes());
            }
            slices[0].advance(self.offset);
            let len = ready!(link.poll_send(cx, &slices[..self.segments.len().min(SLICES_MAX)]))?;
            sent_bytes.fetch_add(len as u64, Ordering::Relaxed);
            self.bytes -= len;
            self.offset += len;
            while let Some(sent) = self.segments.pop_front_if(|first| first.bytes().len() <= self.offset) {
                self.offset -= sent.bytes().len();
            }
            spent += len.max(STEP_BYTES_MIN);
        }
        Poll::Ready(Ok(()))
    }
}
