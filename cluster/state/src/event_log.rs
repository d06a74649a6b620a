//! The event log: a bounded history of operators' changes and of failures.
//!
//! Actors share each class of entries fairly, and nothing evicts a held entry of a destructive change for [`HOLD_MS`].
//! `docs/design/operations.md` has the reasons. No other rule reads the log, so a release may reword the
//! messages without a new cluster version.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{Event, LogAction, LogEntry, Map, Name, Severity};

/// Number of retained entries with the severity [`Severity::Info`], apart from the destructive ones.
const INFOS_MAX: usize = 2000;

/// Number of retained warnings and errors. They are counted apart, so that routine changes cannot evict them.
const PROBLEMS_MAX: usize = 1000;

/// Number of retained destructive changes that are not held.
const DESTRUCTIVE_MAX: usize = 1000;

/// Maximum number of held entries.
const HELD_MAX: usize = 24_000;

/// Maximum number of holds that one append ends.
const RELEASES_MAX: usize = 4;

const HOUR_MS: u64 = 3_600_000;

/// The time for which a destructive change is held, and for which each actor keeps [`SHARE_MIN`] entries of a class.
const HOLD_MS: u64 = 12 * HOUR_MS;
const SHARE_MIN: usize = 50;

/// The age from which an entry no longer counts as a part of its actor's share. Otherwise, the entries of former actors
/// would fill the log.
const STALE_MS: u64 = 30 * 24 * HOUR_MS;

/// Maximum length of a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 512;

type Entries = Map<u64, LogEntry>;

/// The entries by number, from 1. The newest is always present, so a missing number is an evicted entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventLog {
    infos: Entries,
    problems: Entries,
    /// The recent destructive changes, which nothing evicts.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    held: Entries,
    /// The other destructive changes.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    destructive: Entries,
}

impl EventLog {
    fn classes(&self) -> [&Entries; 4] {
        [&self.infos, &self.problems, &self.held, &self.destructive]
    }

    /// Returns true if nothing was ever logged.
    pub fn is_empty(&self) -> bool {
        self.newest().is_none()
    }

    /// Returns the number of the newest entry, or 0 if there is none.
    pub fn last_id(&self) -> u64 {
        self.newest().map_or(0, |(id, _)| *id)
    }

    /// Returns the entries with a number below `before`, newest first.
    pub fn before(&self, before: u64) -> impl Iterator<Item = (u64, &LogEntry)> {
        let mut classes = self.classes().map(|entries| entries.range(..before).rev().peekable());
        std::iter::from_fn(move || {
            let next_ids = classes.each_mut().map(|class| class.peek().map(|next| *next.0));
            let (newest, _) = next_ids.into_iter().enumerate().max_by_key(|(_, id)| *id)?;
            classes[newest].next().map(|(id, entry)| (*id, entry))
        })
    }

    /// Returns the number of evicted entries between the entry `id` and the retained one before it.
    pub fn evicted_before(&self, id: u64) -> u64 {
        id.saturating_sub(1 + self.before(id).next().map_or(0, |(previous, _)| previous))
    }

    /// Returns true if an entry has no time yet.
    pub fn needs_timestamp(&self) -> bool {
        self.newest().is_some_and(|(_, entry)| entry.time_ms.is_none())
    }

    fn newest(&self) -> Option<(&u64, &LogEntry)> {
        self.classes().into_iter().filter_map(Map::last_key_value).max_by_key(|last| *last.0)
    }

    /// Returns true if another entry of `actor` can be held. An actor may hold as many entries as remain free, so each
    /// one that floods the log leaves half of the space to the others.
    fn can_hold(&self, actor: Option<&Name>) -> bool {
        let free = HELD_MAX.saturating_sub(self.held.len());
        let own = self.held.values().filter(|entry| entry.actor.as_ref() == actor);
        self.held.len() < free || own.take(free).count() < free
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

    /// Appends `entry`, and evicts one of its class if that is full.
    pub(crate) fn append(&mut self, entry: LogEntry) {
        let id = self.last_id().saturating_add(1);
        let now_ms = entry.time_ms;
        if let Some(time_ms) = now_ms {
            self.timestamp(time_ms);
        }
        self.release(now_ms);
        let entry = LogEntry { kind: sanitized(&entry.kind), message: sanitized(&entry.message), ..entry };
        match entry.severity {
            Severity::Info if entry.is_destructive && now_ms.is_some() => {
                if self.can_hold(entry.actor.as_ref()) {
                    self.held.insert(id, entry);
                } else {
                    insert(&mut self.destructive, DESTRUCTIVE_MAX, id, entry, now_ms);
                }
            }
            Severity::Info => insert(&mut self.infos, INFOS_MAX, id, entry, now_ms),
            Severity::Warning | Severity::Error => {
                insert(&mut self.problems, PROBLEMS_MAX, id, entry, now_ms)
            }
        }
    }

    /// Ends some of the holds that have expired.
    fn release(&mut self, now_ms: Option<u64>) {
        for _ in 0..RELEASES_MAX {
            let oldest = self.held.first_key_value().filter(|(_, it)| age_ms(it, now_ms) >= HOLD_MS);
            let Some(id) = oldest.map(|(id, _)| *id) else { return };
            let entry = self.held.remove(&id).expect("found above");
            insert(&mut self.destructive, DESTRUCTIVE_MAX, id, entry, now_ms);
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let mut classes =
            self.classes().into_iter().zip([INFOS_MAX, PROBLEMS_MAX, HELD_MAX, DESTRUCTIVE_MAX]);
        ensure(classes.all(|(entries, max)| entries.len() <= max), || {
            "the event log has too many entries".into()
        })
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
        // Consensus removes a node, so no action stands for that request.
        let is_destructive = kind == "remove_node";
        self.append(LogEntry {
            time_ms: Some(time_ms),
            severity,
            kind: kind.into(),
            actor,
            node,
            message,
            is_destructive,
        });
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

/// Returns 0 if a time is unknown. An entry from the future ages too, so that a wrong clock cannot preserve it.
fn age_ms(entry: &LogEntry, now_ms: Option<u64>) -> u64 {
    entry.time_ms.zip(now_ms).map_or(0, |(then, now)| now.abs_diff(then))
}

fn insert(entries: &mut Entries, count_max: usize, id: u64, entry: LogEntry, now_ms: Option<u64>) {
    if entries.len() >= count_max
        && let Some(victim) = victim(entries, now_ms)
    {
        entries.remove(&victim);
    }
    entries.insert(id, entry);
}

/// Chooses the entry to evict from a full class. Scans the class, whose size is constant.
fn victim(entries: &Entries, now_ms: Option<u64>) -> Option<u64> {
    let ((oldest_id, oldest), (_, newest)) = (entries.first_key_value()?, entries.last_key_value()?);
    if age_ms(oldest, now_ms) >= STALE_MS {
        return Some(*oldest_id);
    }
    // The number of entries and the oldest entry of each actor.
    let mut shares = BTreeMap::new();
    for (id, entry) in entries.iter() {
        shares.entry(entry.actor.as_ref()).or_insert((0_usize, *id)).0 += 1;
    }
    let (count, id) = *shares.values().max()?;
    Some(match count > SHARE_MIN {
        true => id,
        false if age_ms(oldest, now_ms) >= HOLD_MS => *oldest_id,
        // Many actors have filled the class recently. The latest of them pays for its own entry.
        false => shares[&newest.actor.as_ref()].1,
    })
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

        // In tests, each step of a scan allocates once.
        let mut next = state.clone();
        let cost = allocation_counter::measure(|| next.log(Severity::Info, "change", String::new(), 3));
        let count = cost.count_total - INFOS_MAX as u64;
        assert!(count < 200, "an entry must not copy the log: {count} allocations");
    }

    fn append(log: &mut EventLog, actor: &str, is_destructive: bool, time_ms: u64) -> u64 {
        let (actor, [kind, node, message]) = (Some(testing::name(actor)), Default::default());
        let severity = Severity::Info;
        log.append(LogEntry { time_ms: Some(time_ms), severity, kind, actor, node, message, is_destructive });
        log.last_id()
    }

    fn ids_of(log: &EventLog, actor: &str) -> Vec<u64> {
        let own = log.before(u64::MAX).filter(|(_, entry)| entry.actor == Some(testing::name(actor)));
        own.map(|(id, _)| id).collect()
    }

    /// Adds `count` held entries at once, because each append to a log that is half full scans it.
    fn flood(log: &mut EventLog, actor: &str, count: usize, time_ms: u64) {
        let first = append(log, actor, true, time_ms);
        let entry = log.held[&first].clone();
        for id in first + 1..first + count as u64 {
            log.held.insert(id, entry.clone());
        }
    }

    #[test]
    fn a_flood_evicts_only_the_routine_entries_of_its_actor() {
        let mut log = EventLog::default();
        (0..900).for_each(|_| _ = append(&mut log, "alice", false, 0));
        let (others, deletion) = (ids_of(&log, "alice"), append(&mut log, "intruder", true, 0));
        (0..INFOS_MAX).for_each(|_| _ = append(&mut log, "intruder", false, 2 * HOLD_MS));
        assert_eq!(ids_of(&log, "alice"), others);
        assert_eq!(ids_of(&log, "intruder").last(), Some(&deletion));
        let gaps = log.before(u64::MAX).map(|(id, _)| (id, log.evicted_before(id))).filter(|gap| gap.1 > 0);
        assert_eq!(gaps.collect::<Vec<_>>(), [(deletion + 901, 900)]);
    }

    #[test]
    fn many_tokens_leave_each_actor_its_minimum_until_that_expires() {
        let mut log = EventLog::default();
        (0..2 * SHARE_MIN).for_each(|_| _ = append(&mut log, "alice", false, 0));
        let newest = ids_of(&log, "alice")[..SHARE_MIN].to_vec();
        (0..INFOS_MAX + 100)
            .for_each(|number| _ = append(&mut log, &format!("t{number}"), false, HOLD_MS - 1));
        assert_eq!(ids_of(&log, "alice"), newest);
        (0..SHARE_MIN).for_each(|_| _ = append(&mut log, "bob", false, HOLD_MS));
        assert_eq!((ids_of(&log, "alice").len(), ids_of(&log, "bob").len()), (0, SHARE_MIN));
        // Former actors do not keep a busy one at its minimum.
        (0..200).for_each(|_| _ = append(&mut log, "bob", false, HOLD_MS + STALE_MS));
        assert_eq!((ids_of(&log, "bob").len(), log.check()), (SHARE_MIN + 200, Ok(())));
    }

    #[test]
    fn a_destructive_flood_evicts_no_held_entry_and_leaves_room_to_others() {
        let mut log = EventLog::default();
        flood(&mut log, "t0", HELD_MAX / 2, 0);
        let (excess, other) = (append(&mut log, "t0", true, 0), append(&mut log, "alice", true, 0));
        assert!(log.destructive.contains_key(&excess) && log.held.contains_key(&other));

        flood(&mut log, "t1", HELD_MAX / 2 - 1, 0);
        let late = append(&mut log, "bob", true, HOLD_MS - 1);
        (0..DESTRUCTIVE_MAX).for_each(|_| _ = append(&mut log, "t1", true, HOLD_MS - 1));
        assert_eq!((log.held.len(), ids_of(&log, "bob"), log.check()), (HELD_MAX, vec![late], Ok(())));

        let next = append(&mut log, "bob", true, HOLD_MS);
        assert!(log.held.contains_key(&next) && !log.held.contains_key(&1));
    }

    #[test]
    fn a_full_log_refuses_no_request() {
        let mut state = testing::cluster_with_volumes();
        flood(&mut state.event_log, "flooder", HELD_MAX, testing::TIME_MS);
        for actor in ["flooder", "csi"] {
            let action = Action::DeleteVolume { volume: testing::volume_name("v1") };
            let change = Change::submit(&state, action, Placement::default());
            let proposal = Proposal { time_ms: testing::TIME_MS, actor: Some(testing::name(actor)), change };
            state.clone().apply_proposal(testing::N1, &proposal).unwrap();
        }
    }
}
