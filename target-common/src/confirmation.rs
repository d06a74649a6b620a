//! The parts of session confirmation that both protocols share.
//!
//! A session is *confirmed* if a round trip shows that its host still used it after some moment. The target
//! sends a probe, and the host answers it. `docs/design/forwarding.md` explains why writes need this.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::time::Duration;

use ashlar_env::clock::{Clock, Instant};
use ashlar_env::sync::WaitList;

/// How long a target waits for the answer to a probe.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the session of a host that answers no probes must stay open to be reported as such. In this time the
/// reactors read the end of any connection that the host has already closed, and its first event request.
const FALLBACK_DELAY: Duration = Duration::from_millis(10);

/// The minimum interval between two observations of a host that is active but does not answer.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// The number of such observations after which a host is exempt from probes. One is not enough: a node that
/// resumes after a pause reads old traffic of a host that may be gone.
const OBSERVATIONS_MIN: u8 = 2;

/// The state of a requested confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// The host has not answered yet.
    Pending,
    /// The host used the session after the request.
    Proven,
    /// The session is open, but its host answers no probes. The host may have abandoned the session, so this alone
    /// never permits a write.
    Unprovable {
        /// A time before which the host sent no command in the session.
        began: Instant,
    },
    /// The session has ended.
    Ended,
}

/// Waits for the outcome of a confirmation, which stays pending if the host is silent. `waiters` must
/// be notified whenever the result of `state` may have changed.
pub async fn outcome(
    clock: &impl Clock,
    waiters: &WaitList,
    state: impl Fn() -> Confirmation,
) -> Confirmation {
    let has_answer = || state() != Confirmation::Pending;
    wait_for_answer(clock, waiters, has_answer).await;
    if let Confirmation::Unprovable { .. } = state() {
        clock.sleep_until(clock.now().plus(FALLBACK_DELAY)).await;
        // The host may have turned out to answer probes after all.
        wait_for_answer(clock, waiters, has_answer).await;
    }
    state()
}

async fn wait_for_answer(clock: &impl Clock, waiters: &WaitList, has_answer: impl FnMut() -> bool) {
    let mut answered = pin!(waiters.wait_until(has_answer));
    let mut expired = pin!(clock.sleep_until(clock.now().plus(ANSWER_TIMEOUT)));
    poll_fn(|cx| match answered.as_mut().poll(cx) {
        ready if ready.is_ready() => ready,
        _ => expired.as_mut().poll(cx),
    })
    .await;
}

/// Detects a host that never answers probes, so that it can still write.
#[derive(Debug, Default)]
pub struct ProbeHistory {
    has_answered: bool,
    observations: u8,
    /// The time of the first probe, or of the latest observation.
    since: Option<Instant>,
}

impl ProbeHistory {
    /// Records that a confirmation was requested at `now`. `last_traffic` is when the host was last heard from.
    pub fn record_request(&mut self, now: Instant, last_traffic: Instant) {
        let since = self.since.get_or_insert(now);
        if last_traffic >= since.plus(OBSERVATION_INTERVAL) {
            *since = now;
            self.observations = self.observations.saturating_add(1);
        }
    }

    /// Records an answer to a probe. The host is never exempt afterwards.
    pub fn record_answer(&mut self) {
        self.has_answered = true;
    }

    /// Returns true if the host has stayed active without ever answering a probe.
    #[must_use]
    pub fn ignores_probes(&self) -> bool {
        !self.has_answered && self.observations >= OBSERVATIONS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000_000)
    }

    #[test]
    fn only_an_active_host_that_never_answered_is_exempt() {
        let mut silent = ProbeHistory::default();
        (1..10).for_each(|second| silent.record_request(at(second * 2), at(1)));
        assert!(!silent.ignores_probes());

        let mut resumed = ProbeHistory::default();
        resumed.record_request(at(1), at(1));
        (0..10).for_each(|second| resumed.record_request(at(60 + second), at(60)));
        assert!(!resumed.ignores_probes());

        let mut active = ProbeHistory::default();
        (1..=3).for_each(|second| active.record_request(at(second * 2), at(second * 2)));
        assert!(active.ignores_probes());
        active.record_answer();
        assert!(!active.ignores_probes());
    }
}
