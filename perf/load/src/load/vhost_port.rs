//! A queue of a vhost-user-blk device, as a connection of the load generator.

use std::os::fd::{AsFd, BorrowedFd};
use std::rc::Rc;

use ashlar_env::ipc::SharedMemory;
use ashlar_vhost::block::{RANGE_BYTES, SECTOR_BYTES, kind};
use ashlar_vhost::driver::{self, DriverQueue};
use ashlar_vhost::wire::EventKind;

use super::connections::{Kind, Op};
use super::options::Options;
use super::pattern::Random;
use super::port::{Failure, Finished};
use crate::client::Result;
use crate::vhost::{Device, Guest};

/// The number of polls without a completion after which the connection is checked: without and with `--sleep`.
const POLLS_PER_CHECK: [u32; 2] = [1 << 16, 16];
const WITHIN: &str = "a slot's buffer lies within the memory";

/// Like a guest, it asks for an interrupt whenever it has seen all completions, also if it polls.
pub(super) struct VhostPort {
    guest: Rc<Guest>,
    device: Rc<Device>,
    index: u16,
    queue: DriverQueue,
    pub(super) free: Vec<u16>,
    /// Private copies of the slots' buffers. Empty unless the data is verified.
    pub(super) payloads: Vec<Vec<u8>>,
    sleeps: bool,
    empty_polls: u32,
}

impl VhostPort {
    pub(super) fn new(guest: Rc<Guest>, device: Rc<Device>, index: u16, options: &Options) -> Self {
        let (layout, mut random) = (guest.layout, Random::new(index.into()));
        let mut payloads = Vec::new();
        for slot in 0..layout.depth {
            let data: Vec<u8> = (0..layout.payload_bytes).map(|_| random.next() as u8).collect();
            guest.memory.write(layout.payload(index, slot), &data).expect(WITHIN);
            payloads.extend(options.verify.then_some(data));
        }
        let (queue, free) = (DriverQueue::new(layout, index), (0..layout.depth).collect());
        Self { guest, device, index, queue, free, payloads, sleeps: options.sleep, empty_polls: 0 }
    }

    pub(super) fn in_flight(&self) -> usize {
        usize::from(self.guest.layout.depth) - self.free.len()
    }

    #[inline]
    pub(super) fn issue(&mut self, op: &Op) -> Option<u16> {
        let (slot, Guest { layout, memory, .. }) = (self.free.pop()?, &*self.guest);
        let (buffer, bytes) = (layout.payload(self.index, slot), layout.payload_bytes);
        let sector = op.unit * u64::from(bytes) / SECTOR_BYTES;
        let request = match op.kind {
            Kind::Read => (kind::READ, sector, bytes),
            Kind::Write => {
                if let Some(data) = self.payloads.get(usize::from(slot)) {
                    memory.write(buffer, data).expect(WITHIN);
                }
                (kind::WRITE, sector, bytes)
            }
            Kind::Zero => {
                memory.write(buffer, &driver::range(sector, bytes / SECTOR_BYTES as u32, 0)).expect(WITHIN);
                (kind::WRITE_ZEROES, 0, RANGE_BYTES)
            }
            Kind::Flush => (kind::FLUSH, 0, 0),
        };
        let table = self.queue.prepare(memory, slot, request);
        self.queue.submit(memory, slot, &table);
        Some(slot)
    }

    #[inline]
    pub(super) fn flush(&mut self) -> Result<bool> {
        if self.queue.needs_kick(&self.guest.memory) {
            self.guest.kick(self.index)?;
        }
        Ok(true)
    }

    /// Appends the completions to `done`, and returns their number.
    #[inline]
    pub(super) fn poll(&mut self, done: &mut Vec<Finished>) -> Result<usize> {
        let (Guest { layout, memory, .. }, before) = (&*self.guest, done.len());
        let was_interrupted = self.sleeps && self.guest.take_event(self.index, EventKind::Call);
        while let Some((slot, status)) = self.queue.reap(memory) {
            if let Some(data) = self.payloads.get_mut(usize::from(slot)) {
                memory.read(layout.payload(self.index, slot), data).expect(WITHIN);
            }
            self.free.push(slot);
            done.push(Finished { slot, failure: (status != 0).then_some(Failure::Virtio(status)) });
        }
        let count = done.len() - before;
        self.empty_polls = if count > 0 || was_interrupted { 0 } else { self.empty_polls + 1 };
        if self.empty_polls >= POLLS_PER_CHECK[usize::from(self.sleeps)] {
            self.empty_polls = 0;
            self.device.socket.check_idle()?;
        }
        Ok(count)
    }
}

impl AsFd for VhostPort {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.guest.event(self.index, EventKind::Call)
    }
}
