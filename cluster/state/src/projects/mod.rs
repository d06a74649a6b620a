//! Projects. `docs/design/projects.md` has the design.
//!
//! No object records its project: its name implies it. This domain therefore stores only the limits, and [`Tenancy`]
//! derives everything else from the other domains.

mod charge;
mod confinement;
mod quota;
mod shares;
mod templates;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use ashlar_env::share::ProjectNumber;
use serde::{Deserialize, Serialize};

pub use self::charge::ChargeRate;
use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::error::{conflict, ensure, list_names, not_found};
use crate::exports::Exports;
use crate::imports::Imports;
use crate::intents::Intents;
use crate::map::Value;
use crate::mirror::Mirrors;
use crate::model::event::Outcome;
use crate::operations::Operations;
use crate::tokens::Tokens;
use crate::{
    Action, ApiErrorKind, Event, Host, Map, MirrorAction, MirrorChange, Name, NewToken, NodeReport,
    PROJECT_OBJECTS_DEFAULT, PROJECTS_MAX, Project, ProjectAction, ProjectLimits, ProjectName, ProjectUsage,
    Reason, RemoteChange, Role, Target, Temporaries,
};

/// The projects by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Projects(Map<ProjectName, Project>);

impl Projects {
    /// Returns true if there is nothing to store.
    pub(crate) fn is_unused(&self) -> bool {
        self.0.is_empty()
    }

    fn find(&self, name: &ProjectName) -> Result<&Project, Reason> {
        let missing = || not_found("project", name.as_str(), self.0.keys().map(ProjectName::as_str));
        self.0.get(name).ok_or_else(missing)
    }

    /// Returns [`Project::objects_max`], if the project exists.
    pub(crate) fn objects_max(&self, name: &ProjectName) -> Option<u32> {
        self.0.get(name).map(|project| project.objects_max)
    }

    /// Applies a `step` that [`Tenancy::admit`] has accepted.
    pub(crate) fn apply(&mut self, name: &ProjectName, step: &ProjectAction, time_ms: u64) -> Outcome {
        let with_limits = |project: Project, limits: &ProjectLimits| Project {
            quota_bytes: limits.quota_bytes.or(project.quota_bytes).filter(|bytes| *bytes > 0),
            objects_max: limits.objects_max.unwrap_or(project.objects_max),
            ..project
        };
        match step {
            ProjectAction::Create { .. } if self.0.contains_key(name) => {
                return Err(Reason::new(ApiErrorKind::Exists, "a project with that name already exists"));
            }
            ProjectAction::Create { .. } if self.0.len() >= PROJECTS_MAX => {
                let cause = format!("the limit of {PROJECTS_MAX} projects has been reached");
                return Err(Reason::new(ApiErrorKind::Limit, cause));
            }
            ProjectAction::Create { limits, .. } => {
                let used: BTreeSet<u16> = self.0.values().map(|project| project.number).collect();
                let number = (1..=ProjectNumber::MAX).find(|it| !used.contains(it)).expect("checked above");
                let new = Project {
                    number,
                    quota_bytes: None,
                    objects_max: PROJECT_OBJECTS_DEFAULT,
                    created_ms: time_ms,
                };
                self.0.insert(name.clone(), with_limits(new, limits));
            }
            ProjectAction::Set(limits) => {
                let before = *self.find(name)?;
                if with_limits(before, limits) == before {
                    return Ok(Vec::new());
                }
                self.0.insert(name.clone(), with_limits(before, limits));
            }
            ProjectAction::Delete => {
                self.find(name)?;
                self.0.remove(name);
            }
        }
        Ok(vec![Event::ProjectChanged])
    }

    /// Checks that `remote` may give a new object this `name`.
    pub(crate) fn check_consent(&self, mirrors: &Mirrors, remote: &Name, name: &Name) -> Result<(), Reason> {
        let is_closed =
            |it: &ProjectName| self.0.contains_key(it) && !mirrors.limits_of(remote).projects.contains(it);
        let Some(project) = ProjectName::of(name.as_str()).filter(is_closed) else { return Ok(()) };
        // The other cluster gets only the cause.
        let cause = format!(
            "the name {name} belongs to a project, which needs the consent of `ashlar remote set {remote} --projects \
             {project}`"
        );
        Err(Reason::new(ApiErrorKind::Forbidden, cause))
    }

    /// Checks the numbers of the projects, and that each confined token has a project and is no admin.
    pub(crate) fn check(&self, tokens: &Tokens) -> Result<(), String> {
        let numbers: BTreeSet<_> = self.0.values().filter_map(|it| ProjectNumber::new(it.number)).collect();
        ensure(numbers.len() == self.0.len(), || "a project has an invalid or duplicate number".into())?;
        tokens.all().values().try_for_each(|token| {
            let is_valid = |project| self.0.contains_key(project) && token.role != Role::Admin;
            ensure(token.project.as_ref().is_none_or(is_valid), || {
                format!("token {} is an admin in a project, or its project does not exist", token.name)
            })
        })
    }
}

/// The projects, and the domains that have their objects.
#[derive(Debug, Clone, Copy)]
pub struct Tenancy<'a> {
    pub(crate) projects: &'a Projects,
    pub(crate) tokens: &'a Tokens,
    pub(crate) intents: &'a Intents,
    pub(crate) catalog: &'a Catalog,
    pub(crate) operations: &'a Operations,
    pub(crate) exports: &'a Exports,
    pub(crate) imports: &'a Imports,
    pub(crate) mirrors: &'a Mirrors,
    pub(crate) temporaries: &'a Map<Name, Temporaries>,
    pub(crate) devices: &'a Devices,
}

impl<'a> Tenancy<'a> {
    /// Returns all projects by name.
    pub fn projects(self) -> &'a Map<ProjectName, Project> {
        &self.projects.0
    }

    /// Looks up a project by name. The error suggests the closest existing name.
    pub fn find(self, name: &ProjectName) -> Result<&'a Project, Reason> {
        self.projects.find(name)
    }

    /// Returns the existing project that contains the name `object`.
    pub fn project_of(self, object: &str) -> Option<(&'a ProjectName, &'a Project)> {
        self.projects().get_key_value(&ProjectName::of(object)?)
    }

    /// Returns the number of the existing project that contains the name `object`.
    pub fn number_of(self, object: &str) -> Option<ProjectNumber> {
        ProjectNumber::new(self.project_of(object)?.1.number)
    }

    /// Returns the totals of `project`, without the requests that are queued.
    pub fn usage(self, project: &ProjectName) -> ProjectUsage {
        let (targets, hosts) = self.exports.project_counts(project);
        let of_groups = self.catalog.project_usage(project);
        let state_bytes = of_groups.state_bytes + self.exports.project_state_bytes(project);
        ProjectUsage { targets, hosts, state_bytes, ..of_groups }
    }

    /// Returns the only hosts that `target` admits although it is open to any, if there is such a restriction. The
    /// TLS key that a project has given its host opens no such target outside that project.
    pub fn key_holders_of(self, target: &'a Target) -> Option<Vec<&'a Host>> {
        let is_outsider = |host: &Host| {
            self.project_of(host.name.as_str())
                .is_some_and(|(project, _)| !project.contains(target.name.as_str()))
        };
        self.exports.key_holders_of(target, is_outsider)
    }

    /// Checks a submitted `action` against the projects and their limits, except for their charges. An intent is not
    /// checked again, because it may already have been performed.
    pub fn admit(self, action: &Action) -> Result<(), Reason> {
        self.check_templates_stay_outside(action)?;
        match action.without_session() {
            Action::Project { project, step: ProjectAction::Create { adopt: false, .. } }
                if !self.projects().contains_key(project) =>
            {
                self.check_unused(project)
            }
            Action::Project { project, step: ProjectAction::Delete } => self.check_no_tokens(project),
            Action::CreateToken(NewToken { project: Some(_), role: Role::Admin, .. }) => {
                Err(Reason::new(ApiErrorKind::Invalid, "an admin token cannot be confined to a project")
                    .hint("choose the role operator or viewer"))
            }
            Action::CreateToken(NewToken { project: Some(project), .. }) => self.find(project).map(drop),
            Action::Mirror(MirrorAction::Remote {
                change: RemoteChange::SetLimits { projects: Some(projects), .. },
                ..
            }) => projects.iter().try_for_each(|project| self.find(project).map(drop)),
            Action::Mirror(MirrorAction::Group { group, change: MirrorChange::Create(new) })
                if !new.is_primary =>
            {
                self.projects.check_consent(self.mirrors, &new.remote, group)
            }
            Action::Report(NodeReport::SetReservation { volume, blob, .. }) => {
                self.check_reservation_share(*volume, blob.len())
            }
            action => self.check_quotas(action).and_then(|()| self.check_operation_share(action)),
        }
    }

    /// Checks that no object has a name within `project`.
    fn check_unused(self, project: &ProjectName) -> Result<(), Reason> {
        fn names<V: Value>(map: &Map<Name, V>, project: &ProjectName) -> Vec<String> {
            within(map, project).map(|(name, _)| name.to_string()).collect()
        }
        let domains = self.catalog.dedup_domains().into_iter().map(Name::to_string);
        let kinds = [
            ("groups", names(self.catalog.groups(), project)),
            ("replicas and restores", names(self.imports.all(), project)),
            ("targets", names(self.exports.targets(), project)),
            ("hosts", names(self.exports.hosts(), project)),
            ("dedup domains", domains.filter(|domain| project.contains(domain)).collect()),
        ];
        let found = kinds.into_iter().filter(|(_, names)| !names.is_empty());
        let found: Vec<_> = found.map(|(kind, names)| format!("{kind}: {}", list_names(names))).collect();
        if found.is_empty() {
            return Ok(());
        }
        Err(conflict(format!("its tokens would control existing objects ({})", found.join("; ")))
            .hint("choose another name, or confirm that it adopts them"))
    }

    fn check_no_tokens(self, project: &ProjectName) -> Result<(), Reason> {
        let confined = self.tokens.all().values().filter(|token| token.project.as_ref() == Some(project));
        let names: Vec<_> = confined.map(|token| token.name.to_string()).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Reason::new(
            ApiErrorKind::InUse,
            format!("these tokens are confined to it: {}", list_names(names)),
        )
        .hint("revoke them first with `ashlar token revoke`"))
    }
}

/// Returns the entries of `map` whose names are within `project`.
fn within<'a, V: Value>(
    map: &'a Map<Name, V>,
    project: &'a ProjectName,
) -> impl Iterator<Item = (&'a Name, &'a V)> {
    map.range(project.first_name()..).take_while(|(name, _)| project.contains(name.as_str()))
}
