//! Session confirmation: a NOP-In ping proves that the initiator still used the session after a given moment.

use std::time::Duration;

use ashlar_env::clock::Instant;
use ashlar_target_common::confirmation::ProbeHistory;

use super::reply::Reply;
use super::{Event, Phase, Session};
use crate::wire::NO_TAG;

/// The upper half of the target transfer tags of probes. The lower half counts them.
const PROBE_TAGS: u32 = 0xFFFD_0000;

/// The age at which a probe is replaced. Linux drops a ping if it has no free task for the response.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// The confirmations of one session. The caller numbers them in ascending order.
#[derive(Default)]
pub(super) struct Probes {
    requested: u64,
    outstanding: Option<Probe>,
    count: u16,
    history: ProbeHistory,
}

struct Probe {
    ttt: u32,
    /// The latest confirmation that was requested before the probe.
    number: u64,
    sent: Instant,
}

impl Session {
    /// Starts confirmation `number`. [`Event::Confirmed`] or [`Event::IgnoresPings`] follows, unless the
    /// initiator stays silent. Concurrent confirmations share round trips.
    pub fn confirm(&mut self, number: u64, now: Instant) {
        self.probes.requested = number;
        self.probes.history.record_request(now, self.timeouts.last_received.unwrap_or(now));
        if self.probes.history.ignores_probes() {
            self.probes.outstanding = None;
            self.events.push_back(Event::IgnoresPings);
        } else if self.probes.outstanding.as_ref().is_none_or(|probe| now.since(probe.sent) >= RESEND_AFTER) {
            self.send_probe(now);
        }
    }

    /// Returns true if receiving must not wait for buffers: the writes that hold them may be waiting for a
    /// response that is further back in the stream.
    pub(super) fn awaits_probe_response(&self) -> bool {
        self.probes.outstanding.is_some()
    }

    fn send_probe(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Full | Phase::LoggingOut { .. }) {
            return;
        }
        self.probes.count = self.probes.count.wrapping_add(1);
        let ttt = PROBE_TAGS | u32::from(self.probes.count);
        self.probes.outstanding = Some(Probe { ttt, number: self.probes.requested, sent: now });
        self.push(Reply::Nop { tag: NO_TAG, ttt, data: Box::default() }, now);
        self.stop_waiting_for_buffer(now);
    }

    /// Handles a NOP-Out that responds to the ping with target transfer tag `ttt`.
    pub(super) fn ping_response(&mut self, ttt: u32, now: Instant) {
        self.timeouts.ping_answered = true;
        self.probes.history.record_answer();
        if let Some(Probe { number, .. }) = self.probes.outstanding.take_if(|probe| probe.ttt == ttt) {
            self.events.push_back(Event::Confirmed(number));
            if number < self.probes.requested {
                self.send_probe(now);
            }
        }
    }
}
