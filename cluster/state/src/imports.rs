//! The imports and their sessions. The machine checks actions and pending intents against them.

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::error::ensure;
use crate::exports::Exports;
use crate::{ApiErrorKind, Event, IMPORTS_MAX, Import, ImportPurpose, Map, Name, Reason};

/// The session numbers that are skipped after a rollback, because the lost history may have issued them.
const SKIPPED_SESSIONS: u64 = 1 << 32;

/// The imports of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Imports {
    groups: Map<Name, Import>,
    last_session: u64,
}

impl Imports {
    /// Returns true if there is nothing to store.
    pub(crate) fn is_unused(&self) -> bool {
        self.last_session == 0 && self.groups.is_empty()
    }

    /// Returns all imports by the name of their group.
    pub fn all(&self) -> &Map<Name, Import> {
        &self.groups
    }

    /// Returns the import into `group`, if there is one.
    pub fn get(&self, group: &Name) -> Option<&Import> {
        self.groups.get(group)
    }

    /// Looks up the import into `group`, which may be suspended.
    pub(crate) fn find(&self, group: &Name) -> Result<&Import, Reason> {
        let cause = || format!("group {group} is neither a replica nor being restored");
        self.get(group).ok_or_else(|| Reason::new(ApiErrorKind::Conflict, cause()))
    }

    /// Looks up the import into `group`, and refuses a suspended one.
    pub(crate) fn active(&self, group: &Name) -> Result<&Import, Reason> {
        let import = self.find(group)?;
        if import.is_suspended {
            let cause = format!(
                "the import into group {group} is suspended, because the control state was rolled back and the \
                 group may have newer data"
            );
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint("end the import to retain the group's data, or resume it to overwrite that data"));
        }
        Ok(import)
    }

    /// Checks that the holder of `session` may change `group`.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`] if the import has ended, is suspended, or has another session.
    pub fn check_session(&self, group: &Name, session: u64) -> Result<(), Reason> {
        check_current(self.active(group)?, group, session)
    }

    /// Checks that `session` is the current one of the import into `group`, which may be suspended.
    pub(crate) fn check_holder(&self, group: &Name, session: u64) -> Result<(), Reason> {
        check_current(self.find(group)?, group, session)
    }

    /// Checks that `group` is open to hosts and operators.
    ///
    /// # Errors
    /// [`ApiErrorKind::InUse`] if it is importing.
    pub(crate) fn check_not_importing(&self, group: &Name) -> Result<(), Reason> {
        let (activity, hint) = match self.get(group).map(|import| import.purpose) {
            None => return Ok(()),
            Some(ImportPurpose::Restore) => {
                ("being restored from a backup", "wait for the restore to complete, or cancel it")
            }
            Some(ImportPurpose::Replica) => (
                "the replica of a group in another cluster",
                "promote it first, or clone one of its snapshots into another group",
            ),
        };
        Err(Reason::new(ApiErrorKind::InUse, format!("group {group} is {activity}")).hint(hint))
    }

    /// Checks that an import into `group` can be added.
    pub(crate) fn check_new(&self, group: &Name) -> Result<(), Reason> {
        self.check_not_importing(group)?;
        if self.groups.len() >= IMPORTS_MAX {
            let cause = format!("the limit of {IMPORTS_MAX} replicas and restores has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        Ok(())
    }

    /// Starts a session of the import into `group`, which fences all earlier ones.
    pub(crate) fn open_session(&mut self, group: &Name, purpose: ImportPurpose) -> Event {
        let session = self.last_session.saturating_add(1);
        self.last_session = session;
        self.groups.insert(group.clone(), Import { session, purpose, is_suspended: false });
        Event::ImportChanged { group: group.clone() }
    }

    /// Ends the import into `group`, which must exist.
    pub(crate) fn close(&mut self, group: &Name) -> Event {
        self.groups.remove(group).expect("the import exists");
        Event::ImportEnded { group: group.clone() }
    }

    /// Suspends all imports, and skips the session numbers that a lost history may have issued.
    pub(crate) fn suspend_all(&mut self) -> Vec<Event> {
        if !self.is_unused() {
            self.last_session = self.last_session.saturating_add(SKIPPED_SESSIONS);
        }
        self.groups = self.groups.map_values(|it| Import { is_suspended: true, ..it });
        self.groups.keys().map(|group| Event::ImportChanged { group: group.clone() }).collect()
    }

    /// Checks that each import has an issued session, and no attached volume.
    pub(crate) fn check(&self, catalog: &Catalog, exports: &Exports) -> Result<(), String> {
        for (group, import) in &self.groups {
            ensure((1..=self.last_session).contains(&import.session), || {
                format!("the import into group {group} has an invalid session")
            })?;
            let is_detached =
                catalog.visible_volumes_of(group).all(|volume| exports.attachments(volume.id).is_empty());
            ensure(is_detached, || format!("the importing group {group} has an attached volume"))?;
        }
        Ok(())
    }
}

fn check_current(import: &Import, group: &Name, session: u64) -> Result<(), Reason> {
    if import.session == session {
        return Ok(());
    }
    let cause = format!("the import into group {group} has session {}, not {session}", import.session);
    Err(Reason::new(ApiErrorKind::Conflict, cause))
}
