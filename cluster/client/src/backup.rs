//! The routes of backups.

use ashlar_api::{
    AddRepositoryRequest, BackupJobRequest, BackupList, OperationView, RepositoryList, RepositoryView,
};
use ashlar_state::BackupSchedule;
use ureq::http::Method;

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
