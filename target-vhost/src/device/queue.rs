//! One queue of a device, as the front end has set it up.

use ashlar_env::ipc::{EventSender, Ipc, MemoryFault};

use crate::memory::GuestMemory;
use crate::ring::Ring;
use crate::wire::{RingAddresses, feature};

pub(super) struct Queue<E: Ipc> {
    /// The settings with which the queue will next start.
    pub size: Option<u16>,
    pub addresses: Option<RingAddresses>,
    /// The reply to the request that stops the queue. A ring does not start from it.
    pub base: u16,
    pub is_enabled: bool,
    /// Present from when the front end starts the queue until it asks to stop it.
    pub kick: Option<E::EventReceiver>,
    pub call: Option<E::EventSender>,
    pub error: Option<E::EventSender>,
    /// Present from when the queue is both started and enabled until it has stopped.
    pub ring: Option<Ring>,
    pub has_failed: bool,
    pub in_flight: usize,
    /// True if an interrupt may have been lost, with an earlier process or an earlier `call`.
    pub owes_interrupt: bool,
}

impl<E: Ipc> Queue<E> {
    pub fn new() -> Self {
        Self {
            size: None,
            addresses: None,
            base: 0,
            is_enabled: false,
            kick: None,
            call: None,
            error: None,
            ring: None,
            has_failed: false,
            in_flight: 0,
            owes_interrupt: false,
        }
    }

    /// Returns true if the queue is started and enabled. A front end without protocol `features` enables no queue.
    pub fn is_running(&self, features: u64) -> bool {
        self.kick.is_some() && (self.is_enabled || features & feature::PROTOCOL == 0)
    }

    /// Returns true if every request that was taken from the queue has completed, or never will.
    pub fn is_idle(&self) -> bool {
        self.in_flight == 0 && (self.has_failed || !self.ring.as_ref().is_some_and(Ring::has_unfinished))
    }

    /// Interrupts the guest if it waits for a completion that it has been given.
    #[inline]
    pub fn interrupt(&mut self, memory: &GuestMemory<E::SharedMemory>) -> Result<(), MemoryFault> {
        let Some(ring) = &mut self.ring else { return Ok(()) };
        let is_owed = std::mem::take(&mut self.owes_interrupt);
        if (ring.needs_interrupt(memory)? || is_owed)
            && let Some(call) = &self.call
        {
            call.signal();
        }
        Ok(())
    }

    /// Marks the queue as failed, and tells the front end. Returns false if it had failed before.
    pub fn fail(&mut self) -> bool {
        let is_new = !std::mem::replace(&mut self.has_failed, true);
        if is_new && let Some(error) = &self.error {
            error.signal();
        }
        is_new
    }
}
