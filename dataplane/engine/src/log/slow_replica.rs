//! Detection of slow replicas.
//!
//! A replica is slow if its oldest append has taken longer than both a multiple of its own recent p99.9
//! latency and a floor. A slow replica is treated as failed, provided that another one is not slow: timeouts
//! affect performance, never durability. A single timer is armed for the earliest deadline, so there is no
//! per-record cost. If that timer fires far too late, the node itself was paused (see [`crate::timeout`]).
//!
//! Replicas without which too few would remain are dropped only after a much longer timeout, because the log
//! must then wait for other stores.

use std::future::Future;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use ashlar_env::disk::DiskError;
use ashlar_env::{Env, Instant};

use super::op::Sink;
use super::writer::Shared;
use crate::chunks::{Chunks, StoreError};
use crate::ids::StoreSet;
use crate::segment::ReplicaError;
use crate::timeout::STEPS;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Keeps `timer` armed while a replica can time out, and marks timed-out replicas as broken.
    pub fn detect_slow_replicas<T: Future<Output = ()> + Unpin>(
        &self,
        timer: &mut Option<T>,
        sleep: &impl Fn(Instant) -> T,
        cx: &mut Context<'_>,
    ) {
        loop {
            if timer.is_none() {
                let Some(deadline) = self.earliest_deadline() else { return };
                self.timer_deadline.set(deadline.max(self.env.now()));
                *timer = Some(sleep(deadline));
            }
            let armed = timer.as_mut().expect("it was just armed");
            if Pin::new(armed).poll(cx).is_pending() {
                return;
            }
            *timer = None;
            self.restart_timeouts_after_pause(self.env.now().since(self.timer_deadline.get()));
            self.mark_timed_out();
        }
    }

    /// Restarts all append timeouts if the timer fired so late (`delay`) that the node must have been
    /// paused. The start of the pause is unknown, so the replicas may have had no time to respond before it
    /// either.
    fn restart_timeouts_after_pause(&self, delay: Duration) {
        if delay > self.config.latency_floor / STEPS {
            let now = self.env.now();
            self.state.borrow_mut().in_flight.iter_mut().for_each(|record| record.started = now);
        }
    }

    /// Returns the earliest append deadline, or `None` if no replica can be dropped.
    fn earliest_deadline(&self) -> Option<Instant> {
        let state = self.state.borrow();
        let healthy = state.healthy();
        if state.is_proving() || (healthy.len() < 2 && self.config.last_store_timeout.is_none()) {
            return None;
        }
        let pending = state.in_flight.iter().flat_map(|record| {
            let store_set = record.pending.and(healthy);
            store_set
                .iter()
                .map(|store_number| record.started.plus(self.timeout(state.latency.of(store_number))))
        });
        pending.min()
    }

    /// Marks the timed-out replicas as broken, unless all replicas have timed out.
    fn mark_timed_out(&self) {
        let now = self.env.now();
        let mut state = self.state.borrow_mut();
        if state.is_proving() {
            return;
        }
        let healthy = state.healthy();
        let mut timed_out = StoreSet::EMPTY;
        for record in &state.in_flight {
            for store_number in record.pending.and(healthy).iter() {
                if now >= record.started.plus(self.timeout(state.latency.of(store_number))) {
                    timed_out = timed_out.with(StoreSet::single(store_number));
                }
            }
        }
        let remaining = healthy.without(timed_out);
        if !timed_out.is_empty() && !self.segments.can_continue_on(remaining, state.current.store_set()) {
            let timeouts = timed_out.iter().map(|index| self.timeout(state.latency.of(index)));
            let restarts = state.in_flight.iter().map(|record| record.restarts).max().unwrap_or(0);
            let waited = timeouts.min().unwrap_or_default().saturating_mul(restarts + 1);
            let limit = match remaining.is_empty() {
                true => self.config.last_store_timeout,
                false => self.config.needed_store_timeout.or(Some(self.config.response_timeout)),
            };
            if limit.is_none_or(|limit| waited < limit) {
                // Restart all timeouts, so that the first replicas to respond survive.
                for record in &mut state.in_flight {
                    (record.started, record.restarts) = (now, record.restarts + 1);
                }
                return;
            }
            state.timed_out_after = waited;
        }
        for store_number in timed_out.iter() {
            let timeout = self.timeout(state.latency.of(store_number));
            let error = StoreError::Disk(DiskError::Medium(format!("append timed out after {timeout:?}")));
            state.mark_broken(ReplicaError { store_number, error });
        }
        if !timed_out.is_empty() {
            self.segments.note_lag();
        }
    }

    fn timeout(&self, latency: Option<&super::latency::Latency>) -> Duration {
        let floor = self.config.latency_floor * self.segments.lag_factor();
        let limit = self.config.response_timeout;
        latency.map_or(floor, |it| it.timeout(self.config.latency_multiple, floor)).min(limit.max(floor))
    }
}
