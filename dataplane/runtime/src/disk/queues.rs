//! The queues through which one reactor reaches its disks: io_uring rings and NVMe controllers.

use std::cell::{OnceCell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use super::nvme::NvmeDevice;
use super::op::Op;
use super::passthrough::Command;
use crate::memory::BufferMemory;
use crate::reactor::Reactor;
use crate::uring::{Ring, RingOp, SlabRange};

/// The configuration of a reactor's rings.
#[derive(Clone, Debug)]
pub(crate) struct RingConfig {
    /// Maximum number of operations in flight.
    pub(crate) depth: u32,
    /// Maximum number of io_uring worker threads.
    pub(crate) workers_max: Option<u32>,
    /// The slabs to register, in index order; empty to register none.
    pub(crate) slabs: Arc<[SlabRange]>,
    /// The memory to map for DMA.
    pub(crate) memory: Arc<BufferMemory>,
}

/// The disk queues of one reactor.
pub(crate) struct DiskQueues {
    reactor: Rc<Reactor>,
    /// Created for the first file or block device.
    ring: OnceCell<Rc<Ring<Op>>>,
    /// Created for the first passthrough namespace.
    passthrough_ring: OnceCell<Rc<Ring<Command>>>,
    ring_config: RingConfig,
    /// The controllers driven by this reactor. A controller with no other reference is closed.
    devices: RefCell<Vec<Rc<NvmeDevice>>>,
}

impl DiskQueues {
    pub(crate) fn new(reactor: Rc<Reactor>, ring_config: RingConfig) -> Self {
        let (ring, passthrough_ring, devices) = Default::default();
        Self { reactor, ring, passthrough_ring, ring_config, devices }
    }

    pub(crate) fn reactor(&self) -> &Rc<Reactor> {
        &self.reactor
    }

    /// Returns the memory to map for DMA.
    pub(crate) fn memory(&self) -> &Arc<BufferMemory> {
        &self.ring_config.memory
    }

    /// Returns the ring for files and block devices, which is created on first use.
    pub(crate) fn ring(&self) -> io::Result<Rc<Ring<Op>>> {
        self.ensure_ring(&self.ring)
    }

    /// Returns the ring for NVMe passthrough commands, which is created on first use.
    pub(crate) fn passthrough_ring(&self) -> io::Result<Rc<Ring<Command>>> {
        self.ensure_ring(&self.passthrough_ring)
    }

    fn ensure_ring<W: RingOp>(&self, cell: &OnceCell<Rc<Ring<W>>>) -> io::Result<Rc<Ring<W>>> {
        if let Some(ring) = cell.get() {
            return Ok(Rc::clone(ring));
        }
        let config = &self.ring_config;
        let ring = Ring::new(config.depth, &config.slabs, Arc::clone(&self.reactor.stats))?;
        ring.set_worker_limit(config.workers_max);
        self.reactor.wake_on(ring.event())?;
        Ok(Rc::clone(cell.get_or_init(|| Rc::new(ring))))
    }

    /// Submits queued operations and reaps completions. Returns true if there were any.
    #[inline]
    pub(crate) fn poll_rings(&self) -> bool {
        self.ring.get().is_some_and(|ring| ring.poll())
            | self.passthrough_ring.get().is_some_and(|ring| ring.poll())
    }

    /// Operations queued or in the kernel.
    pub(crate) fn ring_ops_in_flight(&self) -> u32 {
        self.ring.get().map_or(0, |ring| ring.running())
            + self.passthrough_ring.get().map_or(0, |ring| ring.running())
    }

    /// Returns true if a kernel worker thread is running an operation for this reactor.
    pub(crate) fn has_worker_ops(&self) -> bool {
        self.ring.get().is_some_and(|ring| ring.has_worker_ops())
    }

    /// Enables completion events. Returns false if work is already pending.
    pub(crate) fn prepare_rings_for_sleep(&self) -> bool {
        let ready = self.ring.get().is_none_or(|ring| ring.prepare_sleep())
            && self.passthrough_ring.get().is_none_or(|ring| ring.prepare_sleep());
        if !ready {
            self.wake_rings();
        }
        ready
    }

    /// Disables completion events.
    pub(crate) fn wake_rings(&self) {
        if let Some(ring) = self.ring.get() {
            ring.cancel_sleep();
        }
        if let Some(ring) = self.passthrough_ring.get() {
            ring.cancel_sleep();
        }
    }

    /// Returns this reactor's controller that matches `matches`, or creates one with `make`.
    pub(crate) fn attach_device(
        &self,
        matches: impl Fn(&NvmeDevice) -> bool,
        make: impl FnOnce(&BufferMemory) -> io::Result<NvmeDevice>,
    ) -> io::Result<Rc<NvmeDevice>> {
        let mut devices = self.devices.borrow_mut();
        if let Some(existing) = devices.iter().find(|device| matches(device)) {
            return Ok(Rc::clone(existing));
        }
        let device = Rc::new(make(&self.ring_config.memory)?);
        device.with_event(|event| self.reactor.wake_on(event))?;
        devices.push(Rc::clone(&device));
        Ok(device)
    }

    /// Polls all controllers. Returns true if there was any work.
    #[inline]
    pub(crate) fn poll_devices(&self) -> bool {
        let mut did_work = false;
        let mut is_closed = false;
        for device in self.devices.borrow().iter() {
            did_work |= device.poll(self.reactor.now_ns());
            is_closed |= Rc::strong_count(device) == 1 && device.close(self.reactor.now_ns());
        }
        if is_closed {
            let is_open = |device: &Rc<NvmeDevice>| {
                Rc::strong_count(device) > 1 || !device.close(self.reactor.now_ns())
            };
            self.devices.borrow_mut().retain(is_open);
        }
        did_work
    }

    /// Closes all controllers and blocks until they have stopped. Called when the reactor exits.
    pub(crate) fn close_devices(&self) {
        drop(self.devices.take());
    }

    /// Returns the earliest time at which a controller must be polled even without an interrupt.
    pub(crate) fn next_device_ns(&self) -> u64 {
        let now = self.reactor.now_ns();
        let devices = self.devices.borrow();
        devices.iter().map(|device| device.next_ns(now)).min().unwrap_or(u64::MAX)
    }
}
