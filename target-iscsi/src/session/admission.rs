//! Command admission: allocates Data-Out buffers and decides when to send R2Ts.

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::clock::Instant;
use ashlar_env::{BufMut, BufPool};

use super::data_out_buffer::DataOutBuffer;
use super::incoming::{Incoming, Solicitation};
use super::receive::{LARGE_BYTES, PDUS_BETWEEN_LARGE, Sink};
use super::reply::Reply;
use super::tasks::State;
use super::{Event, Phase, RECEIVING_BYTES_MAX, Receive, Session, TaskId, UNSOLICITED_BYTES_MAX};
use crate::login::parameters::Parameters;
use crate::scsi::{Completion, Data, Status};
use crate::wire::NO_TAG;

/// While a session's Data-Out buffers total at most this many bytes, a command gets buffers for its whole
/// transfer on arrival, unless older commands are waiting for theirs. Otherwise it gets them for its
/// unsolicited data only, and for the rest with its first R2T.
const EAGER_BYTES_MAX: usize = 8 << 20;

/// Tells whether an admitted command may start.
#[derive(Debug)]
pub enum Admission {
    /// The command has no Data-Out and may start now.
    Ready,
    /// The command may start after [`Event::Data`].
    Waiting,
}

/// The bytes that a dormant command's received data still charges to the session's budgets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Held {
    bytes: usize,
    unsolicited_bytes: usize,
}

impl Session {
    /// Admits a newly arrived command and starts receiving the `wanted` bytes of Data-Out that it needs.
    ///
    /// # Panics
    /// If the command was not announced by [`Event::Command`], or has already been admitted.
    pub fn admit(&mut self, id: TaskId, wanted: u32, now: Instant) -> Admission {
        let immediate = match self.receive {
            Receive::Command { id: announced, len } if announced == id => len,
            _ => 0,
        };
        let task = self.tasks.get(id);
        assert!(matches!(task.state, State::Arrived), "a command must be admitted only once");
        let out_bytes = task.request.out_bytes;
        let unsolicited = task.unsolicited;
        let first_end = if unsolicited { self.first_burst(out_bytes) } else { immediate };
        let take = wanted.min(out_bytes);
        let task = self.tasks.get_mut(id);
        task.wanted = wanted;
        if take == 0 && first_end == 0 {
            task.state = State::Executing;
            return Admission::Ready;
        }
        let incoming = Incoming::new(DataOutBuffer::None, take, immediate, unsolicited, first_end);
        task.state = State::Incoming(incoming);
        if first_end == 0 {
            self.waiting.insert(id, &self.tasks);
            self.send_r2ts(now);
        } else {
            self.allocate_first_burst(id, now);
        }
        Admission::Waiting
    }

    /// Allocates buffers for a command's immediate and unsolicited data, and resumes receiving.
    fn allocate_first_burst(&mut self, id: TaskId, now: Instant) {
        let others = self.incoming_bytes;
        let unsolicited_bytes = self.unsolicited_bytes;
        let may_pause = others == 0 && !self.probes.awaits_response();
        let is_enabled = self.is_enabled(id, self.task_order());
        let Some(incoming) = self.tasks.incoming(id) else { return };
        let take = incoming.take as usize;
        let first = incoming.take.min(incoming.burst_end) as usize;
        let eager = is_enabled && take > first && others + take <= EAGER_BYTES_MAX && self.waiting.is_empty();
        if unsolicited_bytes > 0 && unsolicited_bytes + first > UNSOLICITED_BYTES_MAX {
            incoming.waited_for_buffer = true;
            return self.resume_receiving(id, now);
        }
        let buffer = if eager { DataOutBuffer::try_new(&self.buffers, take) } else { None };
        let pool =
            if take > first || !is_enabled { &self.first_burst_buffers } else { &self.unsolicited_buffers };
        let buffer = buffer.or_else(|| DataOutBuffer::try_new(pool, first));
        match buffer {
            Some(buffer) => {
                self.incoming_bytes += buffer.len();
                incoming.buffer = buffer;
                incoming.unsolicited_bytes = first;
                self.unsolicited_bytes += first;
                self.resume_receiving(id, now);
            }
            None if may_pause => self.awaiting_buffer = Some(id),
            None => {
                incoming.waited_for_buffer = true;
                self.resume_receiving(id, now);
            }
        }
    }

    /// Resumes receiving if it is paused for a buffer. The command that needed the buffer fails with BUSY.
    pub(super) fn stop_waiting_for_buffer(&mut self, now: Instant) {
        if let Some(id) = self.awaiting_buffer.take()
            && let Some(incoming) = self.tasks.incoming(id)
        {
            incoming.waited_for_buffer = true;
            self.resume_receiving(id, now);
        }
    }

    /// Resumes receiving after the command's header, starting with any immediate data.
    fn resume_receiving(&mut self, id: TaskId, now: Instant) {
        let Receive::Command { id: announced, len } = self.receive else {
            unreachable!("the receiver is paused at a command while its buffers are allocated")
        };
        assert_eq!(announced, id, "buffers must be allocated for the current command");
        let unsolicited = self.tasks.get(id).unsolicited;
        self.timeouts.data_since = Some(now);
        if len > 0 {
            self.receive = Receive::payload(Sink::Task { id, ends: !unsolicited }, len);
        } else {
            self.receive = Receive::Header;
            self.timeouts.pdu_since = None;
        }
    }

    /// Handles the end of a data segment for a command. `ends` is true if the PDU ends its sequence.
    pub(super) fn data_pdu_ended(&mut self, id: TaskId, ends: bool, now: Instant) {
        let burst = self.parameters.burst_bytes;
        let Some(incoming) = self.tasks.incoming(id) else { return };
        if ends {
            incoming.close_burst(burst);
        }
        if incoming.is_open() {
            if ends {
                self.solicit(id, now);
            }
            return;
        }
        if incoming.waited_for_buffer {
            return self.fail(id, Completion { status: Status::Busy, sense: None, data: Data::None }, now);
        }
        if incoming.is_complete() {
            return self.data_complete(id, now);
        }
        if incoming.buffer.len() >= incoming.take as usize {
            // An older command in the queue may be waiting for this command's buffers.
            return self.send_first_r2t(id, now);
        }
        self.waiting.insert(id, &self.tasks);
        self.send_r2ts(now);
    }

    fn data_complete(&mut self, id: TaskId, now: Instant) {
        let task = self.tasks.get_mut(id);
        let State::Incoming(incoming) = std::mem::replace(&mut task.state, State::Executing) else {
            unreachable!("only a command that is receiving can complete its Data-Out")
        };
        task.r2ts = incoming.r2t_sn;
        // The buffers stay charged to the session while the command is dormant.
        task.held = Held { bytes: incoming.buffer.len(), unsolicited_bytes: incoming.unsolicited_bytes };
        if self.is_enabled(id, self.task_order()) {
            self.uncharge(id);
        }
        self.events.push_back(Event::Data(id, incoming.buffer.freeze()));
        self.send_r2ts(now);
    }

    /// Uncharges a command's buffers from the session's budgets, when it starts or is dropped.
    pub(super) fn uncharge(&mut self, id: TaskId) {
        let held = std::mem::take(&mut self.tasks.get_mut(id).held);
        self.incoming_bytes -= held.bytes;
        self.unsolicited_bytes -= held.unsolicited_bytes;
    }

    /// Fails a command that is still receiving Data-Out. Any further data for it is discarded.
    pub(super) fn fail(&mut self, id: TaskId, completion: Completion, now: Instant) {
        self.end(id, completion, now);
    }

    /// Sends R2Ts for the waiting commands, as long as buffers are available.
    pub(super) fn send_r2ts(&mut self, now: Instant) {
        while let Some(id) = self.next_waiting() {
            let Some(incoming) = self.tasks.incoming(id) else { return };
            let take = incoming.take as usize;
            let held = incoming.buffer.len();
            if held < take {
                let Some(whole) = DataOutBuffer::try_new(&self.buffers, take) else {
                    self.timeouts.awaiting_buffer_since.get_or_insert(now);
                    return;
                };
                self.replace_buffer(id, whole);
            }
            self.send_r2t(id, now);
        }
    }

    /// Returns the command that gets the next R2T, unless other commands have used up the memory budget.
    fn next_waiting(&self) -> Option<TaskId> {
        // The data would be behind the paused command, and could take the buffer that this is waiting for.
        let id = self.waiting.oldest_enabled(&self.tasks).filter(|_| self.awaiting_buffer.is_none())?;
        let State::Incoming(incoming) = &self.tasks.get(id).state else {
            unreachable!("a command that waits for an R2T is in state Incoming")
        };
        let others = self.incoming_bytes - incoming.buffer.len();
        let fits = others + incoming.take as usize <= RECEIVING_BYTES_MAX;
        (self.phase == Phase::Full && (fits || !self.has_outstanding_r2t())).then_some(id)
    }

    /// Returns true if any R2T is outstanding. If none is, the next enabled command must get its R2T
    /// regardless of the memory held by later commands, or the session would deadlock.
    fn has_outstanding_r2t(&self) -> bool {
        self.tasks
            .iter()
            .any(|(_, task)| matches!(&task.state, State::Incoming(incoming) if incoming.ttt != NO_TAG))
    }

    /// Moves a command's data into `whole`, which is large enough for the entire transfer.
    fn replace_buffer(&mut self, id: TaskId, mut whole: DataOutBuffer) {
        let Some(incoming) = self.tasks.incoming(id) else { return };
        let old = std::mem::take(&mut incoming.buffer);
        let held = old.len();
        let at = incoming.at as usize;
        whole.copy_from(old, at);
        incoming.buffer = whole;
        let grown = incoming.buffer.len();
        self.incoming_bytes = self.incoming_bytes - held + grown;
    }

    /// Dequeues the waiting command `id`, and solicits its data (RFC 7143, section 11.8).
    fn send_r2t(&mut self, id: TaskId, now: Instant) {
        let was_waiting = self.waiting.remove(id);
        assert!(was_waiting, "only a queued command gets its R2T here");
        self.timeouts.awaiting_buffer_since = None;
        self.send_first_r2t(id, now);
    }

    /// Starts soliciting the data of a command that has buffers for its entire transfer.
    fn send_first_r2t(&mut self, id: TaskId, now: Instant) {
        self.timeouts.data_since = Some(now);
        let Some(incoming) = self.tasks.incoming(id) else { return };
        self.unsolicited_bytes -= std::mem::take(&mut incoming.unsolicited_bytes);
        self.solicit(id, now);
    }

    /// Sends as many R2Ts as MaxOutstandingR2T allows. The command must have buffers for its entire transfer.
    fn solicit(&mut self, id: TaskId, now: Instant) {
        let lun = self.tasks.get(id).request.lun;
        let tag = self.tasks.tag(id);
        let Parameters { burst_bytes, r2ts, .. } = self.parameters;
        while let Some(incoming) = self.tasks.incoming(id).filter(|incoming| incoming.may_solicit(r2ts)) {
            let Solicitation { ttt, number, offset, bytes } = incoming.solicit(id.0, burst_bytes);
            if bytes >= LARGE_BYTES {
                self.large = PDUS_BETWEEN_LARGE;
            }
            self.push(Reply::R2t { lun, tag, ttt, number, offset, bytes }, now);
        }
    }

    /// Returns the size in bytes of the buffer that receiving or the next R2T is waiting for, if any.
    #[must_use]
    pub fn wants_buffer(&self) -> Option<usize> {
        let id = self.awaiting_buffer.or_else(|| self.next_waiting())?;
        let State::Incoming(incoming) = &self.tasks.get(id).state else { return None };
        let all = if self.awaiting_buffer.is_some() {
            incoming.take.min(incoming.burst_end)
        } else {
            incoming.take
        };
        Some(MAX_BYTES.min(all as usize))
    }

    /// Returns the pool from which to allocate the buffer for [`Self::wants_buffer`].
    #[must_use]
    pub fn buffers(&self) -> &BufPool {
        let Some(id) = self.awaiting_buffer else { return &self.buffers };
        let needs_r2t = matches!(&self.tasks.get(id).state, State::Incoming(it) if it.take > it.burst_end);
        if needs_r2t || !self.is_enabled(id, self.task_order()) {
            &self.first_burst_buffers
        } else {
            &self.unsolicited_buffers
        }
    }

    /// Supplies the buffer that [`Self::wants_buffer`] requested.
    pub fn supply_buffer(&mut self, buf: BufMut, now: Instant) {
        if self.wants_buffer() != Some(buf.len()) {
            return;
        }
        if let Some(id) = self.awaiting_buffer.take() {
            if let Some(incoming) = self.tasks.incoming(id) {
                self.incoming_bytes += buf.len();
                incoming.buffer = DataOutBuffer::One(buf);
            }
            return self.resume_receiving(id, now);
        }
        let Some(id) = self.next_waiting() else { return };
        let take = self.tasks.incoming(id).map_or(0, |incoming| incoming.take as usize);
        let whole = if take <= MAX_BYTES {
            Some(DataOutBuffer::One(buf))
        } else {
            drop(buf);
            DataOutBuffer::try_new(&self.buffers, take)
        };
        let Some(whole) = whole else {
            // The session cannot wait for several buffers at once.
            return self.fail(id, Completion { status: Status::Busy, sense: None, data: Data::None }, now);
        };
        self.replace_buffer(id, whole);
        self.send_r2t(id, now);
        self.send_r2ts(now);
    }

    /// Fails the oldest waiting command with BUSY after its wait for memory has timed out. This leaves the
    /// memory to commands that are closer to completion.
    pub(super) fn time_out_buffer_wait(&mut self, now: Instant) {
        self.timeouts.awaiting_buffer_since = None;
        if let Some(id) = self.waiting.oldest_enabled(&self.tasks) {
            self.fail(id, Completion { status: Status::Busy, sense: None, data: Data::None }, now);
        }
    }
}
