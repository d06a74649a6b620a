//! The event log: a bounded history of operators' changes and of failures.
//!
//! No other rule reads it, so a release may reword the messages without a new cluster version.

use serde::{Deserialize, Serialize};

use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{Event, LogAction, LogEntry, Map, Name, Severity};

/// Number of retained entries with the severity [`Severity::Info`].
const INFOS_MAX: usize = 2000;

/// Number of retained warnings and errors. They are counted apart, so that routine changes cannot evict them.
const PROBLEMS_MAX: usize = 1000;

/// Maximum length of a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 512;

/// The entries by number, from 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventLog {
    infos: Map<u64, LogEntry>,
    problems: Map<u64, LogEntry>,
}

impl EventLog {
    /// Returns true if nothing was ever logged.
    pub fn is_empty(&self) -> bool {
        self.infos.is_empty() && self.problems.is_empty()
    }

    /// Returns the entries with a number below `before`, newest first.
    pub fn before(&self, before: u64) -> impl Iterator<Item = (u64, &LogEntry)> {
        let mut infos = self.infos.range(..before).rev().peekable();
        let mut problems = self.problems.range(..before).rev().peekable();
        std::iter::from_fn(move || {
            let is_info = infos.peek().map(|next| *next.0) > problems.peek().map(|next| *next.0);
            let (id, entry) = if is_info { infos.next() } else { problems.next() }?;
            Some((*id, entry))
        })
    }

    /// Returns true if an entry has no time yet.
    pub fn needs_timestamp(&self) -> bool {
        self.newest().is_some_and(|(_, entry)| entry.time_ms.is_none())
    }

    fn newest(&self) -> Option<(&u64, &LogEntry)> {
        self.infos
            .last_key_value()
            .into_iter()
            .chain(self.problems.last_key_value())
            .max_by_key(|last| *last.0)
    }

    /// Sets the time of the entries that have none. These are always the newest.
    pub(crate) fn timestamp(&mut self, time_ms: u64) {
        if !self.needs_timestamp() {
            return;
        }
        for entries in [&mut self.infos, &mut self.problems] {
            let pending = entries.iter().rev().take_while(|(_, entry)| entry.time_ms.is_none());
            let ids: Vec<u64> = pending.map(|(id, _)| *id).collect();
            for id in ids {
                entries.get_mut(&id).expect("listed above").time_ms = Some(time_ms);
            }
        }
    }

    /// Appends `entry`, and evicts the oldest of its class if there are too many.
    pub(crate) fn append(&mut self, entry: LogEntry) {
        if let Some(time_ms) = entry.time_ms {
            self.timestamp(time_ms);
        }
        let id = self.newest().map_or(0, |(id, _)| *id).saturating_add(1);
        let (entries, entries_max) = match entry.severity {
            Severity::Info => (&mut self.infos, INFOS_MAX),
            Severity::Warning | Severity::Error => (&mut self.problems, PROBLEMS_MAX),
        };
        entries.insert(
            id,
            LogEntry { kind: sanitized(&entry.kind), message: sanitized(&entry.message), ..entry },
        );
        if entries.len() > entries_max {
            let oldest = *entries.first_key_value().expect("it is not empty").0;
            entries.remove(&oldest);
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let is_bounded = self.infos.len() <= INFOS_MAX && self.problems.len() <= PROBLEMS_MAX;
        ensure(is_bounded, || "the event log has too many entries".into())
    }

    /// Appends an entry about the node with the name `node`.
    pub(crate) fn record(
        &mut self,
        node: String,
        actor: Option<Name>,
        severity: Severity,
        kind: &str,
        message: String,
        time_ms: u64,
    ) {
        self.append(LogEntry { time_ms: Some(time_ms), severity, kind: kind.into(), actor, node, message });
    }

    /// Applies an `action` that the node with the name `node` has submitted.
    pub(crate) fn apply(&mut self, node: String, action: &LogAction, time_ms: u64) -> Outcome {
        match action {
            LogAction::Append { severity, kind, actor, message } => {
                self.record(node, actor.clone(), *severity, kind, message.clone(), time_ms);
            }
            LogAction::Timestamp if self.needs_timestamp() => self.timestamp(time_ms),
            LogAction::Timestamp => return Ok(Vec::new()),
        }
        Ok(vec![Event::Logged])
    }
}

/// Truncates `text` and replaces its control characters. It may quote a remote server or a path.
pub(super) fn sanitized(text: &str) -> String {
    let kept = text.char_indices().take_while(|(start, c)| start + c.len_utf8() <= MESSAGE_BYTES_MAX);
    kept.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::*;

    #[test]
    fn log_is_bounded_and_changes_do_not_evict_failures() {
        let mut state = State::default();
        state.log(Severity::Error, "failure", format!("\n{}", "\u{e4}".repeat(1000)), 1);
        for _ in 0..2 * INFOS_MAX {
            state.log(Severity::Info, "change", String::new(), 2);
        }
        let ids: Vec<u64> = state.event_log.before(2004).map(|(id, _)| id).collect();
        assert_eq!((ids, state.event_log.before(u64::MAX).count()), (vec![2003, 2002, 1], INFOS_MAX + 1));
        assert_eq!(state.event_log.problems[&1].message, format!(" {}", "\u{e4}".repeat(255)));
        assert_eq!(State::decode(&state.encode()).unwrap(), state);

        let mut next = state.clone();
        let cost = allocation_counter::measure(|| next.log(Severity::Info, "change", String::new(), 3));
        assert!(cost.count_total < 200, "an entry must not copy the log: {} allocations", cost.count_total);
    }
}
