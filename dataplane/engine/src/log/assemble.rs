//! Assembles a record into the buffers that are passed to the stores.
//!
//! Small payloads are copied once, after the header. Large aligned payloads are passed through without a
//! copy. The log has its own buffer pool: callers waiting for an operation hold buffers of the reactor's
//! pool, so waiting for one of those here could deadlock.
//!
//! A record is encrypted here, once for all replicas. The payloads stay unchanged, because they may be sent again.

use ashlar_env::buf::PoolPlan;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::{Buf, BufMut, BufPool, Env};
use smallvec::SmallVec;

use crate::encryption::LaneCipher;
use crate::ids::{GRANULE_BYTES, SegmentId};

use super::op::Op;

/// Maximum size of a buffer that data is copied into, in bytes.
const COPY_BYTES_MAX: usize = 256 << 10;

/// Enough buffers for 4 windows of 8 records. Memory is allocated on demand.
const PLAN: PoolPlan = PoolPlan { limits: [512, 256, 128, 64, 0] };

/// The buffers of one record; usually just one.
pub(super) type RecordBuffers = SmallVec<Buf, 2>;

/// Assembles records, reusing its vectors between them.
pub(super) struct Assembler {
    pool: BufPool,
    /// Creates a replacement pool.
    make_pool: Box<dyn Fn() -> BufPool>,
    align: usize,
    zero_copy_bytes_min: usize,
    /// For each operation, the length of the payload prefix that is passed through without a copy.
    zero_copy_bytes: Vec<usize>,
    /// Lengths of the copied runs before, between and after the zero-copy buffers, in reverse order.
    runs: Vec<usize>,
    buffers: RecordBuffers,
    buffer: Option<BufMut>,
    filled: usize,
    run_left: usize,
    cipher: LaneCipher,
    /// The segment of the record, and the offset of its next buffer in bytes.
    segment: SegmentId,
    offset: u32,
}

impl Assembler {
    pub fn new(env: &impl Env, cipher: LaneCipher, align: usize, zero_copy_bytes_min: usize) -> Self {
        let env = env.clone();
        let make_pool = move || env.pool(PLAN);
        Self {
            pool: make_pool(),
            make_pool: Box::new(make_pool),
            align,
            zero_copy_bytes_min,
            zero_copy_bytes: Vec::new(),
            runs: Vec::new(),
            buffers: RecordBuffers::new(),
            buffer: None,
            filled: 0,
            run_left: 0,
            cipher,
            segment: SegmentId(0),
            offset: 0,
        }
    }

    /// Returns the buffers of the record with `header`, a `copy` of the preceding one, and the payloads of `ops`. Each is a
    /// multiple of the alignment. They are valid only at byte `offset` of `segment`.
    pub fn assemble<'a>(
        &mut self,
        segment: SegmentId,
        offset: u32,
        header: &[u8],
        copy: &[u8],
        ops: impl Iterator<Item = &'a Op> + Clone,
    ) -> RecordBuffers {
        (self.segment, self.offset) = (segment, offset);
        self.plan(header.len() + copy.len(), ops.clone());
        self.run_left = self.runs.pop().expect("the header has a run");
        self.copy(header);
        self.copy(copy);
        self.pad(self.align);
        for (at, op) in ops.enumerate() {
            if let Op::Data { payload, .. } = op {
                self.push(payload, self.zero_copy_bytes[at]);
            }
            if let Some(bytes) = op.control() {
                self.copy(bytes);
                self.pad(GRANULE_BYTES);
            }
        }
        self.pad(self.align);
        self.flush();
        std::mem::take(&mut self.buffers)
    }

    fn plan<'a>(&mut self, header: usize, ops: impl Iterator<Item = &'a Op>) {
        self.zero_copy_bytes.clear();
        self.runs.clear();
        let mut run = header.next_multiple_of(self.align);
        let mut at = 0;
        for op in ops {
            let mut zero_copy_bytes = 0;
            if let Op::Data { payload, .. } = op {
                let aligned = at % self.align == 0 && payload.is_aligned(self.align);
                if aligned && payload.len() >= self.zero_copy_bytes_min.max(self.align) {
                    zero_copy_bytes = payload.len() - payload.len() % self.align;
                    self.runs.push(run);
                    run = 0;
                }
                run += payload.len() - zero_copy_bytes;
                at += payload.len();
            }
            run += op.control_bytes();
            at += op.control_bytes();
            self.zero_copy_bytes.push(zero_copy_bytes);
        }
        self.runs.push(run.next_multiple_of(self.align));
        self.runs.reverse();
    }

    fn push(&mut self, payload: &Buf, zero_copy_bytes: usize) {
        memcpy::count(CopyPath::LogWrite, payload.len() - zero_copy_bytes);
        if zero_copy_bytes == 0 {
            self.copy(payload);
            return;
        }
        self.flush();
        self.run_left = self.runs.pop().expect("a run follows each zero-copy buffer");
        self.buffers.push(self.cipher.encrypted(
            self.segment,
            self.offset,
            payload.slice(0, zero_copy_bytes),
        ));
        self.offset += zero_copy_bytes as u32;
        self.copy(&payload[zero_copy_bytes..]);
    }

    fn copy(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.buffer.is_none() {
                let length = self.run_left.min(COPY_BYTES_MAX);
                self.run_left -= length;
                self.buffer = Some(self.take(length.next_multiple_of(self.align)));
            }
            let buffer = self.buffer.as_mut().expect("the buffer was allocated above");
            let part = bytes.len().min(buffer.len() - self.filled);
            // architecture: allows copy_from_slice, because this also copies headers; `push` counts data
            buffer[self.filled..self.filled + part].copy_from_slice(&bytes[..part]);
            self.filled += part;
            bytes = &bytes[part..];
            if self.filled == buffer.len() {
                self.flush();
            }
        }
    }

    /// Pads with zeros to a multiple of `unit` bytes.
    fn pad(&mut self, unit: usize) {
        let to = self.filled.next_multiple_of(unit);
        let zeros = Buf::zeroes(to - self.filled);
        self.copy(&zeros);
    }

    fn flush(&mut self) {
        if let Some(mut buffer) = self.buffer.take() {
            assert!(self.filled.is_multiple_of(self.align), "buffers are aligned");
            buffer.truncate(self.filled);
            self.cipher.encrypt(self.segment, self.offset, &mut buffer);
            self.offset += self.filled as u32;
            self.buffers.push(buffer.freeze());
        }
        self.filled = 0;
    }

    /// Allocates a buffer. Replaces an exhausted pool, because an unresponsive store may hold its buffers
    /// indefinitely.
    fn take(&mut self, bytes: usize) -> BufMut {
        if let Some(buffer) = self.pool.try_alloc(bytes) {
            return buffer;
        }
        self.pool = (self.make_pool)();
        self.pool.try_alloc(bytes).expect("a new pool has a buffer of each size")
    }
}
