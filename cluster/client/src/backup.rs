//! The routes of backups.

use ashlar_api::{
    AddRepositoryRequest, BackupJobRequest, BackupList, OperationView, RepositoryList, RepositoryView,
    SelectorScheduleRequest,
};
use ashlar_state::{BackupSchedule, Retention, Selector};
use ureq::http::Method;

use crate::objects::with_selector;
use crate::{Client, Reply, segment};

const REPOSITORIES: &str = "/v1/backup/repositories";

impl Client {
    /// Lists the backup repositories.
    pub fn backup_repositories(&self) -> Reply<RepositoryList> {
        self.get(REPOSITORIES)
    }

    /// Adds a backup repository, or changes how it is accessed.
    pub fn add_backup_repository(&self, request: &AddRepositoryRequest) -> Reply<RepositoryView> {
        self.send(Method::POST, REPOSITORIES, request)
    }

    /// Removes a backup repository from the cluster.
    pub fn remove_backup_repository(&self, name: &str) -> Reply<RepositoryView> {
        self.call(Method::DELETE, &format!("{REPOSITORIES}/{}", segment(name)))
    }

    /// Lists the backups of `group`, or of all groups.
    pub fn backups(&self, repository: &str, group: Option<&str>) -> Reply<BackupList> {
        let query = group.map(|group| format!("?group={}", segment(group))).unwrap_or_default();
        self.get(&format!("{REPOSITORIES}/{}/backups{query}", segment(repository)))
    }

    /// Lists the backups of `group` that a pruning with `retention` would delete.
    pub fn expired_backups(&self, repository: &str, group: &str, retention: Retention) -> Reply<BackupList> {
        let retention = serde_json::json!(retention).to_string();
        let query = format!("group={}&expired_under={}", segment(group), segment(&retention));
        self.get(&format!("{REPOSITORIES}/{}/backups?{query}", segment(repository)))
    }

    /// Lists the backups of the groups whose labels matched `selector` at their last backup.
    pub fn select_backups(&self, repository: &str, selector: &Selector) -> Reply<BackupList> {
        self.get(&with_selector(&format!("{REPOSITORIES}/{}/backups", segment(repository)), Some(selector)))
    }

    /// Sets the backup schedule of all groups that match a selector, now or later.
    pub fn set_selector_schedule(
        &self,
        repository: &str,
        request: &SelectorScheduleRequest,
    ) -> Reply<RepositoryView> {
        self.send(Method::PUT, &format!("{REPOSITORIES}/{}/schedules", segment(repository)), request)
    }

    /// Removes the backup schedule of a selector.
    pub fn remove_selector_schedule(&self, repository: &str, selector: &Selector) -> Reply<RepositoryView> {
        let path = format!("{REPOSITORIES}/{}/schedules", segment(repository));
        self.call(Method::DELETE, &with_selector(&path, Some(selector)))
    }

    /// Sets or removes the backup schedule of a group.
    pub fn set_backup_schedule(
        &self,
        repository: &str,
        group: &str,
        schedule: Option<BackupSchedule>,
    ) -> Reply<RepositoryView> {
        let path = format!("{REPOSITORIES}/{}/schedules/{}", segment(repository), segment(group));
        match schedule {
            Some(schedule) => self.send(Method::PUT, &path, &schedule),
            None => self.call(Method::DELETE, &path),
        }
    }

    /// Starts a backup job, and returns its operation.
    pub fn start_backup_job(&self, repository: &str, request: &BackupJobRequest) -> Reply<OperationView> {
        self.send(Method::POST, &format!("{REPOSITORIES}/{}/jobs", segment(repository)), request)
    }
}
