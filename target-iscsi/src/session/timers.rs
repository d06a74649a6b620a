//! Session timeouts, and the pings for keep-alive and for confirmations.

use std::time::Duration;

use ashlar_env::clock::Instant;

use super::reply::Reply;
use super::tasks::State;
use super::{Closed, Event, Phase, Session};
use crate::wire::NO_TAG;

/// Timeout for receiving the rest of a PDU, for Data-Out after an R2T, and for an initiator that does not
/// read.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending the remaining output on close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for tasks to complete on logout.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(60);
/// After this much silence, the initiator may soon declare the connection lost and retry its in-flight
/// commands on another path. open-iscsi does so when its own ping gets no response for 5 s.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(3);
/// The target pings the initiator after this much silence.
const PING_AFTER: Duration = Duration::from_secs(30);
/// Silence timeout for an initiator that has responded to a ping before.
const SILENCE_MAX: Duration = Duration::from_secs(60 + 5);
/// Silence timeout for an initiator that has never responded to a ping. Some working initiators never do.
const SILENCE_MAX_NO_PING_RESPONSE: Duration = Duration::from_secs(600);
/// Timeout for a command that is waiting for memory.
const BUFFER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The target transfer tag of the target's pings. Only one is outstanding at a time.
const PING_TAG: u32 = 0xFFFF_0000;

/// The session's timers. `None` means that a timer is not running.
pub(super) struct Timeouts {
    /// The deadline for login, logout, or sending the remaining output.
    step_deadline: Option<Instant>,
    /// The time at which to send a delayed authentication failure.
    pub refuse_at: Option<Instant>,
    /// The time at which the incomplete PDU started.
    pub pdu_since: Option<Instant>,
    /// The time of the last progress on outstanding Data-Out.
    pub data_since: Option<Instant>,
    /// The time of the last send progress while output is pending.
    pub unread_since: Option<Instant>,
    /// The time since which the oldest command has been waiting for memory.
    pub awaiting_buffer_since: Option<Instant>,
    /// The time at which bytes were last received; set only in full feature phase.
    pub last_received: Option<Instant>,
    pinged: bool,
    /// True if the initiator has ever responded to a ping.
    pub ping_answered: bool,
    /// True if the initiator has sent any bytes after a ping. Without `ping_answered`, it may be ignoring
    /// pings.
    ping_ignored: bool,
}

impl Timeouts {
    pub fn new(now: Instant, login: Duration) -> Self {
        Self {
            step_deadline: Some(now.plus(login)),
            refuse_at: None,
            pdu_since: None,
            data_since: None,
            unread_since: None,
            awaiting_buffer_since: None,
            last_received: None,
            pinged: false,
            ping_answered: false,
            ping_ignored: false,
        }
    }

    pub fn established(&mut self, now: Instant) {
        self.step_deadline = None;
        self.last_received = Some(now);
    }

    pub fn record_receive(&mut self, now: Instant) {
        if self.last_received.is_some() {
            self.last_received = Some(now);
            self.ping_ignored |= std::mem::take(&mut self.pinged);
        }
    }

    pub fn logging_out(&mut self, now: Instant) {
        let login = Self::new(now, LOGOUT_TIMEOUT);
        *self = Self { unread_since: self.unread_since, ..login };
    }

    pub fn closing(&mut self, now: Instant) {
        *self = Self::new(now, CLOSE_TIMEOUT);
    }

    fn stall(&self) -> Option<Instant> {
        let since = [self.pdu_since, self.data_since, self.unread_since];
        since.into_iter().flatten().min().map(|since| since.plus(STALL_TIMEOUT))
    }

    fn silence(&self) -> Option<Instant> {
        let limit = if self.ping_answered { SILENCE_MAX } else { SILENCE_MAX_NO_PING_RESPONSE };
        self.last_received
            .map(|last_received| last_received.plus(if self.pinged { limit } else { PING_AFTER }))
    }

    fn next(&self) -> Instant {
        let awaiting_buffer = self.awaiting_buffer_since.map(|since| since.plus(BUFFER_WAIT_TIMEOUT));
        let all = [self.step_deadline, self.refuse_at, self.stall(), self.silence(), awaiting_buffer];
        all.into_iter().flatten().min().unwrap_or(Instant::FAR_FUTURE)
    }
}

impl Session {
    /// Returns the time at which to call [`Self::handle_timeout`]. Any other call may change it.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.timeouts.next()
    }

    /// Handles expired timers: sends a delayed login failure or a ping, fails a command that is waiting for
    /// memory, or closes the connection of an initiator that timed out.
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = |at: Option<Instant>| at.is_some_and(|at| now >= at);
        if due(self.timeouts.refuse_at) {
            self.timeouts.refuse_at = None;
            return self.refuse_now(now);
        }
        if due(self.timeouts.awaiting_buffer_since.map(|since| since.plus(BUFFER_WAIT_TIMEOUT))) {
            self.time_out_buffer_wait(now);
        }
        if due(self.timeouts.data_since.map(|since| since.plus(STALL_TIMEOUT))) && !self.awaits_data_out() {
            self.timeouts.data_since = None;
        }
        if due(self.timeouts.step_deadline) || due(self.timeouts.stall()) {
            return self.time_out(now);
        }
        if due(self.timeouts.silence()) {
            if self.timeouts.pinged {
                return self.time_out(now);
            }
            self.ping(now);
        }
    }

    /// Returns the time from which the initiator counts as unresponsive and may have abandoned its commands.
    /// Returns the far future if silence proves nothing: the initiator ignores pings, or the target is
    /// waiting for memory.
    #[must_use]
    pub fn unresponsive_at(&self) -> Instant {
        let timeouts = &self.timeouts;
        let ignores_pings = timeouts.ping_ignored && !timeouts.ping_answered;
        let reads = self.awaiting_buffer.is_none() && timeouts.awaiting_buffer_since.is_none();
        let last_received = timeouts.last_received.filter(|_| reads && !ignores_pings);
        last_received.map_or(Instant::FAR_FUTURE, |last_received| last_received.plus(UNRESPONSIVE_AFTER))
    }

    /// Pings the initiator, unless a ping has been sent since bytes were last received.
    pub fn ping(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.timeouts.pinged, true) && self.phase == Phase::Full {
            self.push(Reply::Nop { tag: NO_TAG, ttt: PING_TAG, data: Box::default() }, now);
        }
    }

    /// Starts confirmation `number`. [`Event::Confirmed`] or [`Event::IgnoresPings`] follows, unless the
    /// initiator stays silent. Concurrent confirmations share round trips.
    pub fn confirm(&mut self, number: u64, now: Instant) {
        if self.probes.request(number, now, self.timeouts.last_received.unwrap_or(now)) {
            self.send_probe(now);
        } else {
            self.events.push_back(Event::IgnoresPings);
        }
    }

    fn send_probe(&mut self, now: Instant) {
        if matches!(self.phase, Phase::Full | Phase::LoggingOut { .. })
            && let Some(ttt) = self.probes.poll_probe(now)
        {
            self.push(Reply::Nop { tag: NO_TAG, ttt, data: Box::default() }, now);
            self.stop_waiting_for_buffer(now);
        }
    }

    /// Handles a NOP-Out that responds to the ping with target transfer tag `ttt`.
    pub(super) fn ping_response(&mut self, ttt: u32, now: Instant) {
        self.timeouts.ping_answered = true;
        if let Some(number) = self.probes.record_response(ttt) {
            self.events.push_back(Event::Confirmed(number));
            self.send_probe(now);
        }
    }

    fn awaits_data_out(&self) -> bool {
        self.tasks
            .iter()
            .any(|(_, task)| matches!(&task.state, State::Incoming(incoming) if incoming.is_open()))
    }

    /// Closes the connection on a timeout and discards all unsent output.
    fn time_out(&mut self, now: Instant) {
        self.sender.clear();
        self.close(Closed::TimedOut, now);
        self.timeouts.unread_since = None;
    }
}
