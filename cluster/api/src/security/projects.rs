//! The requests and responses of `/v1/projects`.

use ashlar_state::{Project, ProjectName, State};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A project to create.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateProjectRequest {
    /// Name, 1 to 32 of `a-z 0-9 -`. The names of its objects start with it and a dot.
    pub name: String,
    /// Its quota in bytes of pool space; by default none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Maximum number of its volumes, of its targets, and of its hosts; 1000 by default. It may have 10 times as
    /// many snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects_max: Option<u32>,
    /// Whether existing objects with such names become part of it. Otherwise they cause a conflict.
    #[serde(default)]
    pub adopt: bool,
}

/// New limits of a project. Omitted fields are unchanged. A limit below the usage deletes nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateProjectRequest {
    /// Its quota in bytes of pool space; 0 for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Maximum number of its volumes, of its targets, and of its hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects_max: Option<u32>,
}

/// A project, with its limits and its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectView {
    /// Name.
    pub name: String,
    /// Its quota in bytes of pool space; null if it has none.
    pub quota_bytes: Option<u64>,
    /// The pool space that it takes if its hosts overwrite every volume, with snapshots, redundancy and lanes. A request
    /// that would raise this above the quota is refused.
    pub charged_bytes: u64,
    /// The size of its volumes.
    pub provisioned_bytes: u64,
    /// One copy of its data after compression, with snapshots and metadata.
    pub stored_bytes: u64,
    /// Maximum number of its volumes, of its targets, and of its hosts.
    pub objects_max: u32,
    /// Maximum number of its snapshots.
    pub snapshots_max: u64,
    /// Number of its volumes.
    pub volumes: u64,
    /// Number of its snapshots.
    pub snapshots: u64,
    /// Number of its targets.
    pub targets: u64,
    /// Number of its hosts.
    pub hosts: u64,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}

impl ProjectView {
    /// Returns the view of the project `name`.
    pub fn of(state: &State, name: &ProjectName, project: &Project) -> Self {
        let usage = state.tenancy().usage(name);
        Self {
            name: name.to_string(),
            quota_bytes: project.quota_bytes,
            charged_bytes: state.tenancy().charged_bytes(name).try_into().unwrap_or(u64::MAX),
            provisioned_bytes: usage.provisioned_bytes.try_into().unwrap_or(u64::MAX),
            stored_bytes: usage.stored_bytes.try_into().unwrap_or(u64::MAX),
            objects_max: project.objects_max,
            snapshots_max: project.snapshots_max(),
            volumes: usage.volumes,
            snapshots: usage.snapshots,
            targets: usage.targets,
            hosts: usage.hosts,
            created_ms: project.created_ms,
        }
    }

    /// Returns true if its charge exceeds its quota.
    pub fn is_over_quota(&self) -> bool {
        self.quota_bytes.is_some_and(|quota| self.charged_bytes > quota)
    }
}

/// Projects, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectList {
    /// The projects.
    pub projects: Vec<ProjectView>,
}

/// A snapshot that all projects may clone. The view has nothing about its clones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateView {
    /// `group@snapshot`.
    pub name: String,
    /// Creation time, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Whether it is encrypted at rest, and thus its clones.
    pub encrypted: bool,
    /// Its volumes, ordered by name.
    pub volumes: Vec<TemplateVolumeView>,
}

/// A volume of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateVolumeView {
    /// `group@snapshot/volume`, as the source of a clone.
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
}

/// All templates, ordered by group name and then oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateList {
    /// The templates.
    pub templates: Vec<TemplateView>,
}
