//! Holds, which protect a snapshot against deletion while a transfer needs it.
//!
//! A hold is derived from the records of its feature, so it cannot outlive them.

use crate::{ApiErrorKind, Name, Reason, Snapshot, State};

/// Describes what a feature needs a snapshot of the named group for, if it does.
type Holder = fn(&State, &Name, &Snapshot) -> Option<String>;

const HOLDERS: &[Holder] = &[super::backup::job::holder, super::replication::holder];

impl State {
    /// Returns what needs `snapshot` of `group`, such as `the replication to site-b`, if it is held.
    pub fn snapshot_holder(&self, group: &Name, snapshot: &Snapshot) -> Option<String> {
        HOLDERS.iter().find_map(|holder| holder(self, group, snapshot))
    }

    pub(crate) fn check_not_held(&self, group: &Name, snapshot: &Snapshot) -> Result<(), Reason> {
        let Some(holder) = self.snapshot_holder(group, snapshot) else { return Ok(()) };
        Err(Reason::new(ApiErrorKind::InUse, format!("it is held by {holder}"))
            .hint("wait until it is no longer needed, or stop what holds it"))
    }
}
