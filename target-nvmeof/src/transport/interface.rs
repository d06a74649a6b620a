//! The interface between a transport and the execution of commands.

use ashlar_env::clock::Instant;
use ashlar_env::share::ProjectNumber;
use ashlar_env::{Buf, BufMut};

use super::{Admission, Event, Slot, Transfer, Transport};
use crate::view::Fabric;
use crate::wire::{Cqe, Sqe};

/// One queue's commands and their data, whichever fabric carries them. The methods of [`Transport`] with the same names
/// have the details.
pub trait QueueTransport {
    /// The fabric.
    const FABRIC: Fabric;

    /// Returns the next event, if any.
    fn next_event(&mut self, now: Instant) -> Option<Event>;

    /// Returns the SQE of the command in `slot`. Its SGL's length is that of the data, on every fabric.
    fn sqe(&self, slot: Slot) -> &Sqe;

    /// Returns the slot of the outstanding command with identifier `cid`.
    fn find(&self, cid: u16) -> Option<Slot>;

    /// Validates the SGL of the command of the latest [`Event::Command`], and starts its data transfer.
    fn admit(&mut self, slot: Slot, transfer: Transfer, now: Instant) -> Admission;

    /// Returns a buffer of at most `bytes_max` for the in-capsule data of the command of the latest [`Event::Command`] and
    /// of the commands that have been received behind it. Returns `None` if no further data has been received, or if no
    /// buffer is free.
    fn batch_buffer(&self, bytes_max: usize) -> Option<BufMut> {
        let _ = bytes_max;
        None
    }

    /// Admits the command of the latest [`Event::Command`] and copies its data to `out`, if its capsule holds exactly that
    /// much valid data. Otherwise changes nothing and returns false, and the caller must call [`Self::admit`].
    fn admit_into(&mut self, slot: Slot, out: &mut [u8]) -> bool {
        let _ = (slot, out);
        false
    }

    /// Lets the host abandon the executing command in `slot` by reusing its identifier.
    fn park(&mut self, slot: Slot);

    /// Completes a command. `data` is sent first, zero-padded to the command's SGL length.
    fn complete(&mut self, slot: Slot, cqe: Cqe, data: Option<Buf>, now: Instant);

    /// Starts the timeout for authentication after Connect.
    fn authenticating(&mut self, entries: u16, no_flow_control: bool, now: Instant);

    /// Sizes the connection for a queue of `entries` after Connect has succeeded. `io` is true for an I/O queue.
    fn connected(&mut self, entries: u16, no_flow_control: bool, io: bool);

    /// Makes the buffers that it allocates from now on count for `project`.
    fn set_project(&mut self, project: Option<ProjectNumber>);

    /// Returns true if a command's data waits for a buffer.
    fn waits_for_buffer(&self) -> bool;

    /// Returns the number of reply bytes that the transport still holds.
    fn pending_bytes(&self) -> usize;

    /// Returns true if it holds so many that it accepts no commands.
    fn is_congested(&self) -> bool;

    /// Returns true if closing the connection now could lose a reply.
    fn has_output(&self) -> bool;

    /// Returns when to call [`Self::handle_timeout`]. Any other call may change the deadline.
    fn deadline(&self) -> Instant;

    /// Acts on the deadline, if it has passed.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns true if the connection must be closed now.
    fn is_finished(&self) -> bool;
}

impl QueueTransport for Transport {
    const FABRIC: Fabric = Fabric::Tcp;

    #[inline]
    fn next_event(&mut self, now: Instant) -> Option<Event> {
        Self::next_event(self, now)
    }

    #[inline]
    fn sqe(&self, slot: Slot) -> &Sqe {
        Self::sqe(self, slot)
    }

    fn find(&self, cid: u16) -> Option<Slot> {
        Self::find(self, cid)
    }

    #[inline]
    fn admit(&mut self, slot: Slot, transfer: Transfer, now: Instant) -> Admission {
        Self::admit(self, slot, transfer, now)
    }

    #[inline]
    fn batch_buffer(&self, bytes_max: usize) -> Option<BufMut> {
        Self::batch_buffer(self, bytes_max)
    }

    #[inline]
    fn admit_into(&mut self, slot: Slot, out: &mut [u8]) -> bool {
        Self::admit_into(self, slot, out)
    }

    fn park(&mut self, slot: Slot) {
        Self::park(self, slot);
    }

    #[inline]
    fn complete(&mut self, slot: Slot, cqe: Cqe, data: Option<Buf>, now: Instant) {
        Self::complete(self, slot, cqe, data, now);
    }

    fn authenticating(&mut self, entries: u16, no_flow_control: bool, now: Instant) {
        Self::authenticating(self, entries, no_flow_control, now);
    }

    fn connected(&mut self, entries: u16, no_flow_control: bool, io: bool) {
        Self::connected(self, entries, no_flow_control, io);
    }

    fn set_project(&mut self, project: Option<ProjectNumber>) {
        self.buffers.set_project(project);
        self.urgent_buffers.set_project(project);
    }

    #[inline]
    fn waits_for_buffer(&self) -> bool {
        self.wants_buffer().is_some()
    }

    #[inline]
    fn pending_bytes(&self) -> usize {
        Self::pending_bytes(self)
    }

    #[inline]
    fn is_congested(&self) -> bool {
        Self::is_congested(self)
    }

    #[inline]
    fn has_output(&self) -> bool {
        Self::has_output(self)
    }

    #[inline]
    fn deadline(&self) -> Instant {
        Self::deadline(self)
    }

    fn handle_timeout(&mut self, now: Instant) {
        Self::handle_timeout(self, now);
    }

    #[inline]
    fn is_finished(&self) -> bool {
        Self::is_finished(self)
    }
}
