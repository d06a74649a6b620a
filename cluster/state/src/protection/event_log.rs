//! The event log: a bounded history of operators' changes and of failures.
//!
//! No other rule reads it, so a release may reword the messages without a new cluster version.

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{Event, Map, Name, State};

/// Number of retained entries with the severity [`Severity::Info`].
const INFOS_MAX: usize = 2000;
/// Number of retained warnings and errors. They are counted apart, so that routine changes cannot evict them.
const PROBLEMS_MAX: usize = 1000;
/// Maximum length of a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 512;

/// How much attention an event needs.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// A change, or a recovery.
    #[default]
    Info,
    /// A fault that the cluster can tolerate, or a request that failed.
    Warning,
    /// A failure that needs an operator.
    Error,
}

impl Severity {
    /// All severities, from the lowest.
    pub const ALL: [Self; 3] = [Self::Info, Self::Warning, Self::Error];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogEntry {
    /// Its time, in milliseconds since 1970 UTC. Consensus reports changes of membership without a time, so it
    /// is `None` until the next proposal.
    pub time_ms: Option<u64>,
    /// How much attention it needs.
    pub severity: Severity,
    /// Its type, such as `node_down` or the [label](crate::Action::label) of an action.
    pub kind: String,
    /// The name of the API token that requested the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
    /// The name of the node that received the request, or that the entry is about.
    pub node: String,
    /// What happened.
    pub message: String,
}

/// A change of the event log alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LogAction {
    /// Append an entry about something that no other action records.
    Append {
        /// See [`LogEntry::severity`].
        severity: Severity,
        /// See [`LogEntry::kind`].
        kind: String,
        /// See [`LogEntry::actor`].
        actor: Option<Name>,
        /// See [`LogEntry::message`].
        message: String,
    },
    /// Give this proposal's time to the entries that have none.
    Timestamp,
}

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
    pub(super) fn timestamp(&mut self, time_ms: u64) {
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

    pub(super) fn append(&mut self, entry: LogEntry) {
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
}

/// Truncates `text` and replaces its control characters. It may quote a remote server or a path.
pub(super) fn sanitized(text: &str) -> String {
    let kept = text.char_indices().take_while(|(start, c)| start + c.len_utf8() <= MESSAGE_BYTES_MAX);
    kept.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect()
}

impl State {
    /// Returns the event log.
    pub fn event_log(&self) -> &EventLog {
        &self.event_log
    }

    /// Appends an entry about the local node, from a rule that has succeeded and returns an event.
    pub(crate) fn log(&mut self, severity: Severity, kind: &str, message: String, time_ms: u64) {
        self.log_as(None, severity, kind, message, time_ms);
    }

    pub(crate) fn log_as(
        &mut self,
        actor: Option<Name>,
        severity: Severity,
        kind: &str,
        message: String,
        time_ms: u64,
    ) {
        let node = self.node_name(self.local_node());
        self.event_log.append(LogEntry {
            time_ms: Some(time_ms),
            severity,
            kind: kind.into(),
            actor,
            node,
            message,
        });
    }

    pub(crate) fn apply_log(&mut self, action: &LogAction, time_ms: u64) -> Outcome {
        match action {
            LogAction::Append { severity, kind, actor, message } => {
                self.log_as(actor.clone(), *severity, kind, message.clone(), time_ms);
            }
            LogAction::Timestamp if self.event_log.needs_timestamp() => self.event_log.timestamp(time_ms),
            LogAction::Timestamp => return Ok(Vec::new()),
        }
        Ok(vec![Event::Logged])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
