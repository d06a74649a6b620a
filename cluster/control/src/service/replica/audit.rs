//! Copies the requests in the event log to the process log, on every node.

use std::cell::Cell;

use ashlar_state::{State, format_utc};

/// The target of the log lines about requests. No log level suppresses them.
pub const AUDIT_TARGET: &str = "audit";

/// A node's position in the event log.
pub(super) struct AuditTrail {
    last_id: Cell<u64>,
}

impl AuditTrail {
    /// Begins after the entries of the stored `state`, which an earlier process has logged.
    pub fn after(state: &State) -> Self {
        Self { last_id: Cell::new(state.event_log().last_id()) }
    }

    /// Logs the requests that `state` has gained since the previous call.
    pub fn advance(&self, state: &State) {
        let log = state.event_log();
        let mut previous = self.last_id.replace(log.last_id());
        if previous >= log.last_id() {
            return;
        }
        let new: Vec<_> = log.before(u64::MAX).take_while(|(id, _)| *id > previous).collect();
        for (id, entry) in new.into_iter().rev() {
            if id > previous + 1 {
                let first = previous + 1;
                let last = id - 1;
                tracing::warn!(target: AUDIT_TARGET, first, last, "events were evicted before this node received them");
            }
            previous = id;
            // Strings are quoted and escaped, so a name or a path cannot imitate another field.
            if let Some(actor) = &entry.actor {
                tracing::info!(
                    target: AUDIT_TARGET,
                    id,
                    time = entry.time_ms.map(format_utc).as_deref(),
                    actor = actor.as_str(),
                    node = entry.node.as_str(),
                    kind = entry.kind.as_str(),
                    request = entry.message.as_str(),
                    "event"
                );
            }
        }
    }
}
