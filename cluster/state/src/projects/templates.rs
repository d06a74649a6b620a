//! Templates: the snapshots that all projects may clone.
//!
//! A template is outside all projects. Its name would otherwise reveal one project to the others, and their clones would
//! keep that project's data charged to its quota.

use super::{Tenancy, within};
use crate::error::conflict;
use crate::{Action, Name, ProjectAction, Reason, Snapshot, SnapshotName, Volume};

impl<'a> Tenancy<'a> {
    /// Returns the templates in the group `name`, oldest first.
    pub fn templates_of(self, name: &Name) -> impl Iterator<Item = &'a Snapshot> + use<'a> {
        // A rename that was queued before the offer can still take the group into a project.
        let group = self.catalog.groups().get(name).filter(|_| self.project_of(name.as_str()).is_none());
        group.into_iter().flat_map(|group| group.templates())
    }

    /// Returns true if the snapshot `name` exists, and is offered to all projects.
    pub fn is_template(self, name: &SnapshotName) -> bool {
        self.templates_of(&name.group).any(|template| template.name == name.snapshot)
    }

    pub(super) fn is_base_of_template(self, base: &Volume) -> bool {
        base.origin.is_some_and(|origin| self.templates_of(&base.group()).any(|it| it.id == origin.snapshot))
    }

    /// Refuses an action that would give the group of a template to a project.
    pub(super) fn check_templates_stay_outside(self, action: &Action) -> Result<(), Reason> {
        let check = |group: &Name| match self.templates_of(group).next() {
            Some(template) => {
                Err(conflict(format!("template {group}@{} would belong to a project", template.name))
                    .hint("first withdraw it with `ashlar template withdraw`"))
            }
            None => Ok(()),
        };
        match action {
            Action::RenameGroup { group, to } if self.project_of(to.as_str()).is_some() => check(group),
            Action::RenameVolume { volume, to } if self.project_of(to.as_str()).is_some() => {
                check(&volume.group())
            }
            Action::Project { project, step: ProjectAction::Create { .. } } => {
                within(self.catalog.groups(), project).try_for_each(|(group, _)| check(group))
            }
            _ => Ok(()),
        }
    }
}
