//! Findings about free space and quotas.

definitions! {
    PROJECT_OVER_QUOTA = "project_over_quota", Warning, Project,
    "A project is charged more than its quota. The project keeps its data, but cannot create or grow volumes, \
     or take snapshots. Only the project's tokens see this finding.",
    remedy "Ask an administrator to raise the quota above the charge that `ashlar project show` prints."
        ["ashlar project set {project} --quota SIZE"];
}
