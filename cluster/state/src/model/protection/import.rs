//! Imports: groups that receive their data from a backup or from another cluster.
//!
//! Only the holder of the current *session* changes an importing group. Actions are checked when they are submitted.
//! That suffices because the session cannot change while one of them is pending as an intent.

use serde::{Deserialize, Serialize};

use crate::{Action, Name};

/// Maximum number of imports in a cluster.
pub const IMPORTS_MAX: usize = 100_000;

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

    pub(crate) fn is_allowed_in_import(&self) -> bool {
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
