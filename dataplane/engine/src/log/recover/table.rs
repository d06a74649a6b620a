//! The decision table that alone determines how recovery treats a replica.
//!
//! The *agreed end* is the end of the segment as found by the walk.

/// The epoch of a replica's chunk, relative to those of the records and of the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochState {
    /// Below the epoch of the segment's records: a superseded writer created the chunk under the same number.
    Older,
    /// Between the records' epoch and the recovery's, inclusive. A replica rebuilt by an earlier recovery has
    /// that recovery's epoch.
    Current,
    /// Above the recovery's epoch.
    Newer,
}

/// The seal state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealState {
    /// Not sealed.
    Open,
    /// Sealed at the agreed end.
    Agreeing,
    /// Sealed at a different end, which a decision has replaced.
    Overruled,
    /// Sealed at a different end, without such a decision.
    Differing,
}

/// The contents of a replica, relative to the agreed end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Its valid records end before the agreed end.
    Shorter,
    /// Its valid records end at the agreed end.
    Equal,
    /// It has more data after the agreed end.
    Longer,
    /// A record before the agreed end is corrupt or belongs to another chain.
    Mismatch,
}

/// The inputs of the decision table for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The coordinator has excluded the replica, or the segment never had it.
    pub excluded: bool,
    /// The store has no chunk for the replica.
    pub missing: bool,
    /// The chunk's epoch.
    pub epoch: EpochState,
    /// The chunk's seal state.
    pub seal: SealState,
    /// The chunk's contents.
    pub content: Content,
}

/// The action that recovery takes for a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do nothing: the replica is excluded.
    Ignore,
    /// Do nothing: the replica is complete and sealed.
    Keep,
    /// Seal the replica at the agreed end, truncating any data after it.
    Seal,
    /// Rebuild the replica from the others and seal it.
    Rebuild,
    /// Abort recovery: there is a newer owner.
    Yield,
    /// Abort recovery: valid replicas contradict each other.
    Conflict,
}

/// A row of the decision table: a pattern over replica states, and the resulting action.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The required value; `None` matches both.
    pub excluded: Option<bool>,
    /// The required value; `None` matches both.
    pub missing: Option<bool>,
    /// The matching epoch states.
    pub epoch: &'static [EpochState],
    /// The matching seal states.
    pub seal: &'static [SealState],
    /// The matching contents.
    pub content: &'static [Content],
    /// The action for a matching replica.
    pub action: Action,
    /// The rationale for the action.
    pub rationale: &'static str,
}

use Content::{Equal, Longer, Mismatch, Shorter};
use EpochState::{Current, Newer, Older};
use SealState::{Agreeing, Differing, Open, Overruled};

const ANY_EPOCH: &[EpochState] = &[Older, Current, Newer];
const ANY_SEAL: &[SealState] = &[Open, Agreeing, Overruled, Differing];
const ANY_CONTENT: &[Content] = &[Shorter, Equal, Longer, Mismatch];

/// The decision table. Every replica state matches exactly one row.
pub const ROWS: [Row; 10] = [
    Row {
        excluded: Some(true),
        missing: None,
        epoch: ANY_EPOCH,
        seal: ANY_SEAL,
        content: ANY_CONTENT,
        action: Action::Ignore,
        rationale: "it may lack acknowledged records",
    },
    Row {
        excluded: Some(false),
        missing: Some(true),
        epoch: ANY_EPOCH,
        seal: ANY_SEAL,
        content: ANY_CONTENT,
        action: Action::Rebuild,
        rationale: "a store was replaced, or an earlier recovery stopped while rebuilding it",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Newer],
        seal: ANY_SEAL,
        content: ANY_CONTENT,
        action: Action::Yield,
        rationale: "only a newer owner creates chunks with a newer epoch",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Older],
        seal: ANY_SEAL,
        content: ANY_CONTENT,
        action: Action::Rebuild,
        rationale: "it is left over from an unused segment with the same number",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Differing],
        content: ANY_CONTENT,
        action: Action::Conflict,
        rationale: "a writer excludes a replica before sealing at another length, so state was lost",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Overruled],
        content: ANY_CONTENT,
        action: Action::Rebuild,
        rationale: "a salvage or a later recovery has ended the segment elsewhere, and a seal cannot be changed",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Agreeing],
        content: &[Equal, Longer],
        action: Action::Keep,
        rationale: "it is complete; bytes after the sealed length are ignored",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Agreeing],
        content: &[Shorter, Mismatch],
        action: Action::Rebuild,
        rationale: "it was complete when it was sealed and has since been corrupted",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Open],
        content: &[Equal, Longer],
        action: Action::Seal,
        rationale: "it is complete",
    },
    Row {
        excluded: Some(false),
        missing: Some(false),
        epoch: &[Current],
        seal: &[Open],
        content: &[Shorter, Mismatch],
        action: Action::Rebuild,
        rationale: "its last records were lost in the crash, or it is corrupt",
    },
];

impl Row {
    /// Returns true if `state` matches this row.
    #[must_use]
    pub fn matches(&self, state: &ReplicaState) -> bool {
        self.excluded.is_none_or(|excluded| excluded == state.excluded)
            && self.missing.is_none_or(|missing| missing == state.missing)
            && self.epoch.contains(&state.epoch)
            && self.seal.contains(&state.seal)
            && self.content.contains(&state.content)
    }
}

/// Returns the action for a replica in `state`.
#[must_use]
pub fn action(state: &ReplicaState) -> Action {
    ROWS.iter().find(|row| row.matches(state)).expect("every replica state matches a row").action
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<ReplicaState> {
        let mut all = Vec::new();
        for excluded in [false, true] {
            for missing in [false, true] {
                for &epoch in ANY_EPOCH {
                    for &seal in ANY_SEAL {
                        for &content in ANY_CONTENT {
                            all.push(ReplicaState { excluded, missing, epoch, seal, content });
                        }
                    }
                }
            }
        }
        all
    }

    #[test]
    fn every_state_matches_exactly_one_row_and_every_row_is_used() {
        assert_eq!(all().len(), 2 * 2 * 3 * 4 * 4);
        for state in all() {
            let rows: Vec<_> =
                ROWS.iter().filter(|row| row.matches(&state)).map(|row| row.rationale).collect();
            assert_eq!(rows.len(), 1, "{state:?} matches {rows:?}");
        }
        for row in &ROWS {
            assert!(
                all().iter().any(|state| row.matches(state)),
                "no replica state matches: {}",
                row.rationale
            );
        }
    }

    #[test]
    fn only_complete_replicas_are_sealed_and_none_is_discarded() {
        for state in all() {
            let complete = matches!(state.content, Equal | Longer);
            match action(&state) {
                Action::Seal | Action::Keep => {
                    assert!(complete && !state.missing && !state.excluded && state.epoch == Current);
                }
                Action::Rebuild => {
                    let is_outdated = state.epoch == Older || state.seal == Overruled;
                    assert!(state.missing || !complete || is_outdated, "{state:?}")
                }
                Action::Ignore => assert!(state.excluded),
                Action::Yield => assert_eq!(state.epoch, Newer),
                Action::Conflict => assert_eq!(state.seal, Differing),
            }
        }
    }
}
