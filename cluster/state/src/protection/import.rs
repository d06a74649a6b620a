//! Imports: groups that receive their data from a backup or from another cluster.
//!
//! Only the holder of the current *session* changes an importing group. Actions are checked when they are submitted.
//! That suffices because the session cannot change while one of them is pending as an intent.

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{Action, ApiErrorKind, Event, Map, Name, Reason, State, Volume};

/// Maximum number of imports in a cluster.
pub const IMPORTS_MAX: usize = 100_000;
/// The session numbers that are skipped after a rollback, because the lost history may have issued them.
const SKIPPED_SESSIONS: u64 = 1 << 32;

/// Why a group is importing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportPurpose {
    /// A backup is being restored into it.
    Restore,
    /// It is the replica of a group in another cluster.
    Replica,
}

/// The import into a group. It reserves the group's name, so the group need not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Import {
    /// The current session. It exceeds all earlier ones of the cluster.
    pub session: u64,
    /// Why the group is importing.
    pub purpose: ImportPurpose,
    /// True from a rollback of the control state until an operator decides. In the lost history, the import may
    /// have ended, and hosts may have written to the group.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_suspended: bool,
}

/// The imports of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Imports {
    groups: Map<Name, Import>,
    last_session: u64,
}

impl Imports {
    pub(crate) fn is_unused(&self) -> bool {
        self.last_session == 0 && self.groups.is_empty()
    }
}

/// A change of an import, or of an importing group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImportAction {
    /// Close a group to hosts and operators, and start the first session.
    Begin {
        /// A group without attached volumes, or an unused name.
        group: Name,
        /// Why it is importing.
        purpose: ImportPurpose,
    },
    /// Start a new session, which fences the current one.
    Renew {
        /// The group.
        group: Name,
        /// The current session.
        session: u64,
    },
    /// Continue a suspended import in a new session. Only an operator may decide this.
    Resume {
        /// The group.
        group: Name,
    },
    /// Open the group to hosts and operators, with its current contents.
    End {
        /// The group.
        group: Name,
        /// The current session, which may be suspended.
        session: u64,
    },
    /// Suspend all imports, because the control state is older than the data.
    SuspendAll,
    /// Change the volumes or snapshots of an importing group. See [`Action::in_import`].
    Change {
        /// The current session.
        session: u64,
        /// The change.
        action: Box<Action>,
    },
}

impl ImportAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Begin { group, .. } => format!("begin an import into group {group}"),
            Self::Renew { group, .. } => format!("renew the import into group {group}"),
            Self::Resume { group } => format!("resume the import into group {group}"),
            Self::End { group, .. } => format!("end the import into group {group}"),
            Self::SuspendAll => "suspend all imports".to_owned(),
            Self::Change { action, .. } => action.describe(),
        }
    }
}

impl Action {
    /// Returns this action as one of the holder of an import `session`. The holder may create, resize, rename and
    /// delete volumes, and create, delete and restore snapshots.
    #[must_use]
    pub fn in_import(self, session: u64) -> Self {
        Self::Import(ImportAction::Change { session, action: Box::new(self) })
    }

    /// Reverses [`Action::in_import`]. Returns any other action as it is.
    pub fn without_session(&self) -> &Self {
        match self {
            Self::Import(ImportAction::Change { action, .. }) => action,
            _ => self,
        }
    }

    /// Like [`Action::without_session`], for changing the action.
    pub fn without_session_mut(&mut self) -> &mut Self {
        match self {
            Self::Import(ImportAction::Change { action, .. }) => action,
            other => other,
        }
    }

    fn is_allowed_in_import(&self) -> bool {
        match self {
            Self::CreateVolume(new) => new.backing.is_log(),
            Self::RenameVolume { volume, to } => volume.group() == to.group(),
            Self::CreateSnapshot { .. }
            | Self::DeleteSnapshot { .. }
            | Self::DeleteVolume { .. }
            | Self::ResizeVolume { .. }
            | Self::RestoreSnapshot { .. } => true,
            _ => false,
        }
    }
}

impl State {
    /// Returns all imports by the name of their group.
    pub fn imports(&self) -> &Map<Name, Import> {
        &self.imports.groups
    }

    /// Returns the import into `group`, if there is one.
    pub fn import(&self, group: &Name) -> Option<&Import> {
        self.imports.groups.get(group)
    }

    /// Checks that the holder of `session` may change `group`.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`] if the import has ended, is suspended, or has another session.
    pub fn check_session(&self, group: &Name, session: u64) -> Result<(), Reason> {
        check_current(self.active_import(group)?, group, session)
    }

    fn find_import(&self, group: &Name) -> Result<&Import, Reason> {
        let cause = || format!("group {group} is neither a replica nor being restored");
        self.import(group).ok_or_else(|| Reason::new(ApiErrorKind::Conflict, cause()))
    }

    fn active_import(&self, group: &Name) -> Result<&Import, Reason> {
        let import = self.find_import(group)?;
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

    /// Returns true if an operator may not apply `action` to an importing group. Bases are exempt, because they
    /// belong to the clones in other groups.
    fn conflicts_with_import(&self, action: &Action) -> bool {
        match action {
            Action::CloneVolume(new) => !new.is_base,
            // A former primary has snapshots of its own, and those of the replication are held.
            Action::DeleteSnapshot { snapshot } => !self.replications().contains_key(&snapshot.group),
            Action::DeleteVolume { volume } => !self.volume(volume).is_some_and(Volume::is_base),
            Action::AttachVolume { .. }
            | Action::CreateVolume(_)
            | Action::FlattenVolume { .. }
            | Action::RenameGroup { .. }
            | Action::RenameVolume { .. } => true,
            _ => action.is_allowed_in_import(),
        }
    }

    /// Checks a submitted action against the imports. [`Action::without_session`] is then the one to apply.
    pub(crate) fn check_import_access(&self, action: &Action) -> Result<(), Reason> {
        if let Action::Import(ImportAction::Change { session, action }) = action {
            let group = self.group_of_action(action).filter(|_| action.is_allowed_in_import());
            return self.check_session(&group.ok_or_else(not_allowed)?, *session);
        }
        if self.imports.groups.is_empty() || !self.conflicts_with_import(action) {
            return Ok(());
        }
        self.group_of_action(action).map_or(Ok(()), |group| self.check_not_importing(&group))
    }

    /// Checks that `group` is open to hosts and operators.
    ///
    /// # Errors
    /// [`ApiErrorKind::InUse`] if it is importing.
    pub fn check_not_importing(&self, group: &Name) -> Result<(), Reason> {
        let (activity, hint) = match self.import(group).map(|import| import.purpose) {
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

    /// Checks that no intent would be performed under another session than the one that admitted it.
    fn check_settled(&self, group: &Name) -> Result<(), Reason> {
        let mut pending = self.index.group_intents.get(group).map(|id| &self.intents[id].action);
        let Some(action) = pending.find(|action| self.conflicts_with_import(action)) else { return Ok(()) };
        let cause = format!("the request to {} is still in progress", action.describe());
        Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry in a few seconds"))
    }

    pub(crate) fn apply_import(&mut self, action: &ImportAction) -> Outcome {
        match action {
            ImportAction::Begin { group, purpose } => self.begin_import(group, *purpose),
            ImportAction::Renew { group, session } => {
                self.check_session(group, *session)?;
                self.renew_import(group)
            }
            ImportAction::Resume { group } => self.resume_import(group),
            ImportAction::End { group, session } => {
                check_current(self.find_import(group)?, group, *session)?;
                self.end_import(group)
            }
            ImportAction::SuspendAll if self.imports().values().all(|it| it.is_suspended) => Ok(Vec::new()),
            ImportAction::SuspendAll => Ok(self.suspend_imports()),
            ImportAction::Change { .. } => Err(not_allowed()),
        }
    }

    /// Implements [`ImportAction::Begin`].
    pub(crate) fn begin_import(&mut self, group: &Name, purpose: ImportPurpose) -> Outcome {
        self.check_not_importing(group)?;
        if self.imports.groups.len() >= IMPORTS_MAX {
            let cause = format!("the limit of {IMPORTS_MAX} replicas and restores has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        self.check_importable(group)?;
        self.start_session(group, purpose)
    }

    fn check_importable(&self, group: &Name) -> Result<(), Reason> {
        for volume in self.visible_volumes_of(group) {
            let name = &volume.name;
            if !volume.backing.is_log() || !self.is_listed(volume) {
                let cause = format!("volume {name} does not support snapshots");
                return Err(Reason::new(ApiErrorKind::Conflict, cause).hint("choose another group"));
            }
            if let Some((target, _)) = self.attachments(volume.id).first() {
                let cause = format!("volume {name} is attached to target {target}");
                return Err(Reason::new(ApiErrorKind::InUse, cause).hint(format!(
                    "unmount it on every host, then run `ashlar target detach {target} {name}`"
                )));
            }
        }
        Ok(())
    }

    /// Starts a new session of an import that is not suspended.
    pub(crate) fn renew_import(&mut self, group: &Name) -> Outcome {
        let purpose = self.active_import(group)?.purpose;
        self.start_session(group, purpose)
    }

    /// Implements [`ImportAction::Resume`]. Changes nothing unless the import is suspended.
    pub(crate) fn resume_import(&mut self, group: &Name) -> Outcome {
        let import = *self.find_import(group)?;
        if import.is_suspended { self.start_session(group, import.purpose) } else { Ok(Vec::new()) }
    }

    fn start_session(&mut self, group: &Name, purpose: ImportPurpose) -> Outcome {
        self.check_settled(group)?;
        let session = self.imports.last_session.saturating_add(1);
        self.imports.last_session = session;
        self.imports.groups.insert(group.clone(), Import { session, purpose, is_suspended: false });
        Ok(vec![Event::ImportChanged { group: group.clone() }])
    }

    /// Ends an import, even a suspended one, regardless of its session.
    pub(crate) fn end_import(&mut self, group: &Name) -> Outcome {
        self.find_import(group)?;
        self.check_settled(group)?;
        self.imports.groups.remove(group);
        Ok(vec![Event::ImportEnded { group: group.clone() }])
    }

    /// Suspends all imports after a rollback of the control state.
    pub(crate) fn suspend_imports(&mut self) -> Vec<Event> {
        self.suspend_replications();
        if !self.imports.is_unused() {
            self.imports.last_session = self.imports.last_session.saturating_add(SKIPPED_SESSIONS);
        }
        self.imports.groups = self.imports.groups.map_values(|it| Import { is_suspended: true, ..it });
        self.imports.groups.keys().map(|group| Event::ImportChanged { group: group.clone() }).collect()
    }

    pub(crate) fn check_imports(&self) -> Result<(), String> {
        for (group, import) in &self.imports.groups {
            ensure((1..=self.imports.last_session).contains(&import.session), || {
                format!("the import into group {group} has an invalid session")
            })?;
            let is_detached = self.volumes_of(group).all(|volume| self.attachments(volume.id).is_empty());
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

fn not_allowed() -> Reason {
    Reason::new(ApiErrorKind::Invalid, "an import cannot make this change")
}
