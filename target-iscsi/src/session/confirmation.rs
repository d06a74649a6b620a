//! Session confirmation: a NOP-In ping proves that the initiator still used the session after a given moment.

use std::time::Duration;

use ashlar_env::clock::Instant;
use ashlar_target_common::confirmation::ProbeHistory;

/// The upper half of the target transfer tags of probes. The lower half counts them.
const PROBE_TAGS: u32 = 0xFFFD_0000;

/// The age at which a probe is replaced. Linux drops a ping if it has no free task for the response.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// The confirmations of one session. The caller numbers them in ascending order.
#[derive(Default)]
pub(super) struct Probes {
    requested: u64,
    /// True if a confirmation was requested after the latest probe.
    is_due: bool,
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

impl Probes {
    /// Starts confirmation `number`. Returns false if the initiator ignores pings, and so cannot prove it.
    pub fn request(&mut self, number: u64, now: Instant, last_received: Instant) -> bool {
        (self.requested, self.is_due) = (number, true);
        self.history.record_request(now, last_received);
        let is_provable = !self.history.ignores_probes();
        self.outstanding.take_if(|probe| !is_provable || now.since(probe.sent) >= RESEND_AFTER);
        is_provable
    }

    /// Returns true if receiving must not wait for buffers: the writes that hold them may be waiting for a
    /// response that is further back in the stream.
    pub fn awaits_response(&self) -> bool {
        self.outstanding.is_some()
    }

    /// Returns the target transfer tag of a new probe, if one is due and no other probe is outstanding.
    pub fn poll_probe(&mut self, now: Instant) -> Option<u32> {
        if self.outstanding.is_some() || !self.is_due {
            return None;
        }
        (self.count, self.is_due) = (self.count.wrapping_add(1), false);
        let ttt = PROBE_TAGS | u32::from(self.count);
        self.outstanding = Some(Probe { ttt, number: self.requested, sent: now });
        Some(ttt)
    }

    /// Records the response to any ping. Returns the latest confirmation that it proves, if it answers the probe.
    pub fn record_response(&mut self, ttt: u32) -> Option<u64> {
        self.history.record_answer();
        self.outstanding.take_if(|probe| probe.ttt == ttt).map(|probe| probe.number)
    }
}
