//! Turns work into requests for the device, which can only access registered memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{mem, ptr, slice};

use ashlar_env::Buf;
use ashlar_env::buf::MAX_BYTES;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::rdma::{Completion, RemoteMemory, SEND_BYTES, Setup, Work};

use super::abi::{self, Segment, WorkRequest};
use crate::uring::SlabRange;

/// The ID of a request for a whole send, write or read. Smaller IDs are indexes of receive buffers.
const WHOLE: u64 = 1 << 16;
/// The ID of a request that uses the bounce buffer.
const PIECE: u64 = WHOLE + 1;

const BOUNCE_BYTES: usize = 32 << 10;
const CACHE_LINE_BYTES: usize = 64;

/// The keys and capabilities that all queue pairs of a listener share.
pub(super) struct Shared {
    /// The registered slabs and their keys, by ascending address.
    pub slabs: Vec<(SlabRange, u32)>,
    /// [`MAX_BYTES`] registered zeros, which stand in for [`Buf::zeroes`].
    pub zeroes: Segment,
    pub can_invalidate: bool,
}

impl Shared {
    /// Returns registered memory with the contents of the `bytes` bytes at `address`, if there is any.
    fn locate(&self, address: usize, bytes: usize) -> Option<Segment> {
        let lies_in =
            |slab: SlabRange| slab.address <= address && address + bytes <= slab.address + slab.bytes;
        let following = self.slabs.partition_point(|(slab, _)| slab.address <= address);
        if let Some(&(slab, key)) = self.slabs[..following].last()
            && lies_in(slab)
        {
            return Some(Segment { address: address as u64, bytes: bytes as u32, key });
        }
        let zeroes = SlabRange { address: Buf::zeroes(MAX_BYTES).as_ptr().addr(), bytes: MAX_BYTES };
        (bytes == 0 || lies_in(zeroes)).then_some(Segment { bytes: bytes as u32, ..self.zeroes })
    }
}

/// The registered memory of one queue pair: a bounce buffer, a ring of outgoing messages, and the receive buffers.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub address: usize,
    pub key: u32,
    pub send_depth: usize,
    pub receives: usize,
    pub receive_bytes: usize,
}

impl Layout {
    /// Returns the layout for `setup`, without an address and a key.
    pub fn new(setup: &Setup) -> Self {
        let send_depth = setup.send_depth.into();
        let receives = setup.receives.into();
        Self { address: 0, key: 0, send_depth, receives, receive_bytes: setup.receive_bytes }
    }

    pub fn total_bytes(&self) -> usize {
        self.receive_offset(self.receives)
    }

    fn receive_offset(&self, index: usize) -> usize {
        let first = (BOUNCE_BYTES + self.send_depth * SEND_BYTES).next_multiple_of(CACHE_LINE_BYTES);
        first + index * self.receive_bytes.next_multiple_of(CACHE_LINE_BYTES)
    }

    fn segment(&self, offset: usize, bytes: usize) -> Segment {
        Segment { address: (self.address + offset) as u64, bytes: bytes as u32, key: self.key }
    }

    pub fn receive_buffer(&self, index: u16) -> Segment {
        assert!(usize::from(index) < self.receives, "the receive buffer exists");
        self.segment(self.receive_offset(index.into()), self.receive_bytes)
    }
}

/// Returns the memory of `segment`.
///
/// # Safety
/// It must be mapped for `'a`, and nothing else may access it meanwhile, not even the device.
unsafe fn memory_of<'a>(segment: Segment) -> &'a mut [u8] {
    let start = ptr::with_exposed_provenance_mut(segment.address as usize);
    // SAFETY: the caller guarantees validity and exclusive access.
    unsafe { slice::from_raw_parts_mut(start, segment.bytes as usize) }
}

/// The incomplete sends, writes and reads of a queue pair. Each has at most one request at the device.
///
/// Data outside the slabs, such as that of admin commands, passes through the bounce buffer piece by piece. Later work
/// waits until the last piece has been issued.
pub(super) struct SendQueue {
    shared: Arc<Shared>,
    layout: Layout,
    work: VecDeque<Work>,
    /// The number of entries at the front of `work` that need no further request.
    issued: usize,
    /// The place of the next message in the ring.
    next_message: usize,
    /// The length of the piece that occupies the bounce buffer; 0 if it is free.
    piece_bytes: usize,
    /// The length of the completed pieces of a transfer that has more.
    bounced_bytes: usize,
}

impl SendQueue {
    /// Creates an empty queue.
    ///
    /// # Safety
    /// The memory of `layout` must stay mapped while the queue is in use, and only its requests may access the part
    /// before the receive buffers. [`Self::completed`] must be called only when the oldest request has completed.
    pub unsafe fn new(shared: Arc<Shared>, layout: Layout) -> Self {
        let work = VecDeque::with_capacity(layout.send_depth);
        Self { shared, layout, work, issued: 0, next_message: 0, piece_bytes: 0, bounced_bytes: 0 }
    }

    pub fn push(&mut self, work: Work) {
        assert!(self.work.len() < self.layout.send_depth, "the send queue overflows");
        self.work.push_back(work);
    }

    /// Returns the incomplete work, whose buffers the device may still access.
    pub fn take_work(&mut self) -> VecDeque<Work> {
        mem::take(&mut self.work)
    }

    /// Returns the next request to post, unless it has to wait for the bounce buffer.
    pub fn next_request(&mut self) -> Option<(WorkRequest, Segment)> {
        let work = self.work.get_mut(self.issued)?;
        let (opcode, address, bytes, remote) = match work {
            Work::Send { message, invalidate } => {
                let segment = self.layout.segment(BOUNCE_BYTES + self.next_message * SEND_BYTES, SEND_BYTES);
                // SAFETY: the ring has a place for each entry of `work`, so the previous send from here has completed.
                let place = unsafe { memory_of(segment) };
                place.copy_from_slice(message.as_slice());
                self.next_message = (self.next_message + 1) % self.layout.send_depth;
                self.issued += 1;
                let (opcode, invalidated_key) = match *invalidate {
                    Some(key) if self.shared.can_invalidate => (abi::OPCODE_SEND_INVALIDATE, key),
                    _ => (abi::OPCODE_SEND, 0),
                };
                return Some((
                    WorkRequest { id: WHOLE, opcode, invalidated_key, ..WorkRequest::default() },
                    segment,
                ));
            }
            Work::Write(data, remote) => {
                (abi::OPCODE_WRITE, data.as_ptr().expose_provenance(), data.len(), *remote)
            }
            Work::Read(buf, remote) => {
                (abi::OPCODE_READ, buf.as_mut_ptr().expose_provenance(), buf.len(), *remote)
            }
            Work::Receive(_) => unreachable!("receives have their own queue"),
        };
        if let Some(segment) = self.shared.locate(address, bytes) {
            self.issued += 1;
            return Some((transfer(WHOLE, opcode, remote, 0), segment));
        }
        if self.piece_bytes > 0 {
            return None;
        }
        let offset = self.bounced_bytes;
        self.piece_bytes = BOUNCE_BYTES.min(bytes - offset);
        let segment = self.layout.segment(0, self.piece_bytes);
        if let Work::Write(data, _) = work {
            // SAFETY: the bounce buffer was free.
            let bounce = unsafe { memory_of(segment) };
            memcpy::copy(CopyPath::Bounce, bounce, &data[offset..][..self.piece_bytes]);
        }
        self.issued += usize::from(offset + self.piece_bytes == bytes);
        Some((transfer(PIECE, opcode, remote, offset), segment))
    }

    /// Records that the oldest request, which has `id`, has completed. Returns `None` if its work has more pieces.
    pub fn completed(&mut self, id: u64) -> Option<Completion> {
        if id == PIECE {
            let offset = self.bounced_bytes;
            let piece_bytes = mem::take(&mut self.piece_bytes);
            let bytes = match self.work.front_mut() {
                Some(Work::Read(buf, _)) => {
                    // SAFETY: the only request that uses the bounce buffer has completed.
                    let bounce = unsafe { memory_of(self.layout.segment(0, piece_bytes)) };
                    memcpy::copy(CopyPath::Bounce, &mut buf[offset..][..piece_bytes], bounce);
                    buf.len()
                }
                Some(Work::Write(data, _)) => data.len(),
                _ => unreachable!("requests complete in order"),
            };
            self.bounced_bytes = (offset + piece_bytes) % bytes;
            if self.bounced_bytes > 0 {
                return None;
            }
        }
        self.issued -= 1;
        match self.work.pop_front() {
            Some(Work::Send { .. }) => Some(Completion::Sent),
            Some(Work::Write(data, _)) => Some(Completion::Written(data)),
            Some(Work::Read(buf, _)) => Some(Completion::Read(buf)),
            Some(Work::Receive(_)) | None => unreachable!("only issued work completes"),
        }
    }
}

fn transfer(id: u64, opcode: u32, remote: RemoteMemory, offset: usize) -> WorkRequest {
    let remote_address = remote.address.wrapping_add(offset as u64);
    WorkRequest { id, opcode, remote_address, remote_key: remote.key, ..WorkRequest::default() }
}

#[cfg(test)]
mod tests {
    use ashlar_env::BufPool;
    use ashlar_env::buf::PoolPlan;

    use super::*;

    const OWN_KEY: u32 = 1;
    const SLAB_KEY: u32 = 2;
    const ZEROES_KEY: u32 = 3;
    const START: RemoteMemory = RemoteMemory { address: 0, key: 9 };

    fn leaked(bytes: usize) -> usize {
        vec![0_u8; bytes].leak().as_mut_ptr().expose_provenance()
    }

    fn queue(slab: &[u8], can_invalidate: bool) -> SendQueue {
        let slab = SlabRange { address: slab.as_ptr().addr(), bytes: slab.len() };
        let zeroes = Segment { address: leaked(MAX_BYTES) as u64, bytes: 0, key: ZEROES_KEY };
        let shared = Arc::new(Shared { slabs: vec![(slab, SLAB_KEY)], zeroes, can_invalidate });
        let layout = Layout { address: 0, key: OWN_KEY, send_depth: 4, receives: 0, receive_bytes: 0 };
        // SAFETY: the memory is leaked, and the tests complete requests in order.
        unsafe { SendQueue::new(shared, Layout { address: leaked(layout.total_bytes()), ..layout }) }
    }

    fn issue(queue: &mut SendQueue) -> Vec<(WorkRequest, Segment)> {
        std::iter::from_fn(|| queue.next_request()).collect()
    }

    #[test]
    fn registered_data_and_zeros_are_not_copied() {
        let data = Buf::from_heap(vec![7_u8; 8192].into());
        for (can_invalidate, send) in [(true, abi::OPCODE_SEND_INVALIDATE), (false, abi::OPCODE_SEND)] {
            let mut queue = queue(&data, can_invalidate);
            queue.push(Work::Write(data.slice(4096, 4096), START));
            queue.push(Work::Write(Buf::zeroes(MAX_BYTES).slice(512, 65536), START));
            queue.push(Work::Write(Buf::from_static(&[]), START));
            queue.push(Work::Send { message: [5; SEND_BYTES], invalidate: Some(9) });
            let requests = issue(&mut queue);
            let summary: Vec<_> =
                requests.iter().map(|(it, local)| (it.opcode, local.key, local.bytes)).collect();
            assert_eq!(
                summary,
                [(0, SLAB_KEY, 4096), (0, ZEROES_KEY, 65536), (0, ZEROES_KEY, 0), (send, OWN_KEY, 16)]
            );
            assert_eq!(requests[0].1.address as usize, data.as_ptr().addr() + 4096);
            assert!(requests.iter().all(|(request, _)| queue.completed(request.id).is_some()));
        }
    }

    #[test]
    fn other_data_is_bounced_in_order() {
        let bytes = 2 * BOUNCE_BYTES + 100;
        let data: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
        let mut queue = queue(&[], true);
        queue.push(Work::Write(Buf::from_heap(data.clone().into()), START));
        queue.push(Work::Send { message: [5; SEND_BYTES], invalidate: None });
        queue.push(Work::Read(BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc_now(bytes), START));
        let (mut peer, mut posted, mut completions) =
            (vec![0_u8; bytes], VecDeque::from(issue(&mut queue)), Vec::new());
        while let Some((request, segment)) = posted.pop_front() {
            // SAFETY: the test is the device, and this is the memory of its request.
            let local = unsafe { memory_of(segment) };
            let remote = request.remote_address as usize..request.remote_address as usize + local.len();
            match request.opcode {
                abi::OPCODE_WRITE => peer[remote].copy_from_slice(local),
                abi::OPCODE_READ => local.copy_from_slice(&peer[remote]),
                _ => assert!(*local == [5; SEND_BYTES] && peer == data, "the message follows the data"),
            }
            completions.extend(queue.completed(request.id));
            posted.extend(issue(&mut queue));
        }
        let [Completion::Written(_), Completion::Sent, Completion::Read(read)] = &completions[..] else {
            panic!("{completions:?}");
        };
        assert!(read[..] == data[..]);
    }
}
