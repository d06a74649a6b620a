//! Projects: the tenants of a cluster, with their limits.

use ashlar_env::share::ProjectNumber;
use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// Maximum number of projects in a cluster.
pub const PROJECTS_MAX: usize = ProjectNumber::MAX as usize;

/// The default of [`Project::objects_max`].
pub const PROJECT_OBJECTS_DEFAULT: u32 = 1000;

/// The number of snapshots that a project may have for each volume that it may have.
pub const SNAPSHOTS_PER_OBJECT: u64 = 10;

/// The sizes with which records count for [`ProjectUsage::state_bytes`], in bytes. Each exceeds what a record with the
/// longest random names adds to the compressed copy of the control state. Labels and reservations count with their length.
pub(crate) mod record_bytes {
    /// A volume, or the base of a clone.
    pub const VOLUME: usize = 320;
    /// A lane, with its part of its group.
    pub const LANE: usize = 384;
    /// Each group in a dedup domain, for the block store that the cluster may create for it. Nothing can refuse that store
    /// later, so it counts from the request that joins the domain.
    pub const DEDUP_PARTICIPANT: usize = VOLUME + LANE;
    /// A snapshot without its volumes.
    pub const SNAPSHOT: usize = 160;
    /// Each volume in each snapshot.
    pub const SNAPSHOT_VOLUME: usize = 32;
    /// A target without its volumes and hosts.
    pub const TARGET: usize = 512;
    /// A host with all its secrets.
    pub const HOST: usize = 1536;
    /// Each attached volume and each allowed host of each target.
    pub const LINK: usize = 160;
    /// Each member of each share, with a lease.
    pub const SHARE_MEMBER: usize = 4 * LINK;
}

/// The limits of the objects whose names start with the name of a project and a dot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    /// Its [`ProjectNumber`], which no other existing project has.
    pub number: u16,
    /// Limits its [charge](crate::Tenancy::charged_bytes), in bytes of pool space; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// Maximum number of its volumes, of its targets, and of its hosts.
    pub objects_max: u32,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}

impl Project {
    /// Returns the maximum number of its snapshots.
    pub fn snapshots_max(&self) -> u64 {
        u64::from(self.objects_max) * SNAPSHOTS_PER_OBJECT
    }
}

/// Totals over the objects of a project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProjectUsage {
    /// Size of its volumes, in bytes.
    pub provisioned_bytes: u128,
    /// One copy of the data of its volumes, snapshots and dedup domains, as last reported, in bytes.
    pub stored_bytes: u128,
    /// Number of its volumes.
    pub volumes: u64,
    /// Number of the hidden volumes from which clones inherit.
    pub bases: u64,
    /// Number of its snapshots.
    pub snapshots: u64,
    /// Number of its targets.
    pub targets: u64,
    /// Number of its hosts.
    pub hosts: u64,
    /// An estimate of what its objects add to the copy of the control state on each device, in bytes.
    pub state_bytes: usize,
}

/// A change of a project's limits. Omitted fields are unchanged, or have their defaults in a new project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectLimits {
    /// See [`Project::quota_bytes`]; `Some(0)` for no limit.
    pub quota_bytes: Option<u64>,
    /// See [`Project::objects_max`].
    pub objects_max: Option<u32>,
}

/// A change of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ProjectAction {
    /// Create it.
    Create {
        /// Its limits.
        limits: ProjectLimits,
        /// Whether existing objects may have names within it.
        adopt: bool,
    },
    /// Change its limits. They may be below its usage.
    Set(ProjectLimits),
    /// Delete it, unless a token is confined to it. Its objects remain.
    Delete,
}

impl ProjectAction {
    pub(crate) fn describe(&self, project: &ProjectName) -> String {
        match self {
            Self::Create { .. } => format!("create project {project}"),
            Self::Set(_) => format!("change the limits of project {project}"),
            Self::Delete => format!("delete project {project}"),
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Create { .. } => "create_project",
            Self::Set(_) => "set_project",
            Self::Delete => "delete_project",
        }
    }
}
