//! One session over one connection.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use super::capacity::{CAPACITY_BYTES, Capacity};
use super::cdb::{self, Cdb};
use super::login::{self, Negotiated};
use super::rx::{CARRY_BYTES_MAX, Rx};
use super::state::{Completion, Data, State};
use super::wire::lun_field;
use super::{InitiatorOptions, Outcome, Residual, SessionOptions};
use crate::{ClientError, Result, dial, wait_readable};

/// Maximum number of consecutive unit attentions to clear at the start of a session.
const ATTENTIONS_MAX: u32 = 32;

/// The result of [`Session::call`].
#[derive(Clone, Debug)]
pub struct Reply {
    /// The command's outcome.
    pub outcome: Outcome,
    /// The data received, excluding the residual.
    pub data: Vec<u8>,
}

/// A session in the full feature phase.
pub struct Session {
    stream: TcpStream,
    rx: Rx,
    carry: Box<[u8]>,
    carry_len: usize,
    state: State,
    timeout: Duration,
}

impl Session {
    /// Connects, logs in, and clears the new session's unit attentions.
    ///
    /// # Errors
    /// If the options are invalid, the connection or login fails, or the logical unit does not become ready.
    pub fn log_in(initiator: &InitiatorOptions, options: SessionOptions) -> Result<Self> {
        let Some(lun) = lun_field(initiator.lun) else {
            return Err(ClientError::Setup(format!("LUN {} is not between 0 and 16383", initiator.lun)));
        };
        let stream = dial(&initiator.addr, initiator.timeout)?;
        let (negotiated, numbers) = login::log_in(&stream, initiator, options.index)?;
        stream.set_nonblocking(true)?;
        let mut session = Self {
            stream,
            rx: Rx::new(negotiated.digests),
            carry: vec![0; CARRY_BYTES_MAX].into_boxed_slice(),
            carry_len: 0,
            state: State::new(options, initiator.data_segment_bytes, negotiated, numbers, lun)?,
            timeout: initiator.timeout,
        };
        session.await_ready()?;
        Ok(session)
    }

    /// Repeats TEST UNIT READY until no unit attention is pending.
    fn await_ready(&mut self) -> Result<()> {
        let mut outcome = Outcome::SUCCESS;
        for _ in 0..ATTENTIONS_MAX {
            outcome = self.call(&cdb::TEST_UNIT_READY, Data::None, &[])?.outcome;
            if !outcome.is_unit_attention() {
                break;
            }
        }
        expect("TEST UNIT READY", outcome)
    }

    /// Returns the parameters negotiated at login.
    #[must_use]
    pub fn negotiated(&self) -> Negotiated {
        self.state.negotiated()
    }

    /// Returns the capacity of the logical unit.
    ///
    /// # Errors
    /// As for [`call`](Self::call), or if the command fails or returns invalid data.
    ///
    /// # Panics
    /// If a slot's payload buffer is smaller than 32 bytes.
    pub fn capacity(&mut self) -> Result<Capacity> {
        let reply = self.call(&cdb::read_capacity(CAPACITY_BYTES), Data::In(CAPACITY_BYTES), &[])?;
        let short = matches!(reply.outcome.residual, Residual::Underflow(_));
        expect("READ CAPACITY(16)", Outcome { residual: Residual::None, ..reply.outcome })?;
        // Older targets stop after 12 bytes.
        if short && reply.data.len() < 12 {
            return Err(ClientError::Scsi { what: "READ CAPACITY(16)", outcome: reply.outcome });
        }
        Capacity::parse(&reply.data)
    }

    /// Returns how many commands can be submitted now, limited by free slots and the command window.
    #[inline]
    #[must_use]
    pub fn available_slots(&self) -> usize {
        self.state.available_slots()
    }

    /// Returns the number of outstanding commands.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.state.in_flight()
    }

    /// Returns the slot that the next command will use, if one is free.
    #[inline]
    #[must_use]
    pub fn next_slot(&self) -> Option<u16> {
        self.state.next_slot()
    }

    /// Returns the payload buffer of `slot`, which holds its write or read data.
    #[must_use]
    pub fn payload(&self, slot: u16) -> &[u8] {
        &self.state.payloads[self.state.place(slot)]
    }

    /// Returns the payload buffer of `slot`, to fill before submitting a write.
    pub fn payload_mut(&mut self, slot: u16) -> &mut [u8] {
        let place = self.state.place(slot);
        &mut self.state.payloads[place]
    }

    /// Queues a command for the next [`flush`](Self::flush). Returns its slot, or `None` if
    /// [`available_slots`](Self::room) is 0.
    ///
    /// # Panics
    /// If `data` exceeds a slot's payload buffer.
    #[inline]
    pub fn submit(&mut self, cdb: &Cdb, data: Data) -> Option<u16> {
        self.state.submit(cdb, data)
    }

    /// Sends queued output. Returns true if all of it was sent.
    ///
    /// # Errors
    /// If the connection has failed.
    #[inline]
    pub fn flush(&mut self) -> Result<bool> {
        self.state.flush(&self.stream)
    }

    /// Receives once into the scratch space `buffer` and appends completions to `done`. `buffer` needs at
    /// least 16 KiB; [`RX_BYTES`](crate::nvme::RX_BYTES) is fastest. Returns the number of bytes received,
    /// or 0 if none are available.
    ///
    /// # Errors
    /// If the connection has failed, or the target requests the end of the session or violates the protocol.
    #[inline]
    pub fn poll(&mut self, buffer: &mut [u8], done: &mut Vec<Completion>) -> Result<usize> {
        let carried = self.carry_len;
        buffer[..carried].copy_from_slice(&self.carry[..carried]);
        let received = match (&self.stream).read(&mut buffer[carried..]) {
            Ok(0) => return Err(ClientError::Closed),
            Ok(received) => received,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return Ok(0);
            }
            Err(error) => return Err(error.into()),
        };
        let bytes = &buffer[..carried + received];
        let used = self.rx.parse(bytes, &mut self.state)?;
        let rest = &bytes[used..];
        self.carry[..rest.len()].copy_from_slice(rest);
        self.carry_len = rest.len();
        done.append(&mut self.state.done);
        Ok(received)
    }

    /// Sends one command with `payload` and waits for its completion. Discards other completions, so the
    /// session must otherwise be idle.
    ///
    /// # Errors
    /// If the command cannot be submitted, the connection fails, or the timeout expires. An error status is
    /// returned in the reply.
    ///
    /// # Panics
    /// If `data` or `payload` exceeds a slot's payload buffer.
    pub fn call(&mut self, cdb: &Cdb, data: Data, payload: &[u8]) -> Result<Reply> {
        if let Some(slot) = self.next_slot() {
            self.payload_mut(slot)[..payload.len()].copy_from_slice(payload);
        }
        let kept = self.state.keep_read_data(true);
        let reply = self.call_keeping_data(cdb, data);
        self.state.keep_read_data(kept);
        reply
    }

    fn call_keeping_data(&mut self, cdb: &Cdb, data: Data) -> Result<Reply> {
        let Some(slot) = self.submit(cdb, data) else {
            return Err(ClientError::Setup("the session cannot queue another command".into()));
        };
        let mut done = Vec::new();
        self.wait("a command", |session, buffer| {
            session.poll(buffer, &mut done)?;
            let Some(ended) = done.drain(..).find(|completion| completion.slot == slot) else {
                return Ok(None);
            };
            let Data::In(expected) = data else {
                return Ok(Some(Reply { outcome: ended.outcome, data: Vec::new() }));
            };
            let moved = match ended.outcome.residual {
                Residual::Underflow(missing) => expected.saturating_sub(missing),
                Residual::None | Residual::Overflow(_) => expected,
            };
            let moved = if ended.outcome.is_good() { moved as usize } else { 0 };
            Ok(Some(Reply { outcome: ended.outcome, data: session.payload(slot)[..moved].to_vec() }))
        })
    }

    /// Logs out, abandoning any commands in flight.
    ///
    /// # Errors
    /// If the connection fails or the logout times out.
    pub fn log_out(mut self) -> Result<()> {
        self.state.log_out();
        let mut done = Vec::new();
        self.wait("a logout", |session, buffer| match session.poll(buffer, &mut done) {
            Err(ClientError::Closed) => Ok(Some(())),
            Err(error) => Err(error),
            Ok(_) => Ok(session.state.is_logged_out().then_some(())),
        })
    }

    /// Flushes and calls `step` until it has a result.
    fn wait<T>(
        &mut self,
        what: &'static str,
        mut step: impl FnMut(&mut Self, &mut [u8]) -> Result<Option<T>>,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        let mut buffer = vec![0; 64 << 10];
        loop {
            self.flush()?;
            if let Some(result) = step(self, &mut buffer)? {
                return Ok(result);
            }
            if Instant::now() > deadline {
                return Err(ClientError::Timeout(what));
            }
            if self.flush()? {
                wait_readable([self.as_fd()], Duration::from_millis(10));
            } else {
                std::thread::yield_now();
            }
        }
    }
}

impl AsFd for Session {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Returns an error unless the command succeeded without a residual.
fn expect(what: &'static str, outcome: Outcome) -> Result<()> {
    if outcome == Outcome::SUCCESS { Ok(()) } else { Err(ClientError::Scsi { what, outcome }) }
}
