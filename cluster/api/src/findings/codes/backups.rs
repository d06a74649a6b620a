//! Findings about backups and their repositories.

definitions! {
    BACKUP_JOB_RETRYING = "backup_job_retrying", Warning, Operation,
    "A backup, restore, verification or pruning was interrupted, and is being retried. Usually the store is down or full, \
     denies access, or is not mounted on the node that runs the job. The job keeps its progress.",
    remedy "Remove the cause. The job then resumes by itself." ["ashlar operation wait {operation}"];

    BACKUP_FAILED = "backup_failed", Warning, Group,
    "The last backup of a group has failed, or its backups have vanished from the repository. The repository lacks the \
     group's recent writes. A schedule tries again within 15 minutes.",
    remedy "Remove the cause, and back up the group." ["ashlar backup create {group} --repository {repository}"],
    remedy "If the group needs no further backups in this repository, say so. This deletes no backup."
        ["ashlar backup unschedule {group} --repository {repository}"];

    BACKUP_OVERDUE = "backup_overdue", Warning, Group,
    "A schedule has produced no backup of a group for two intervals. Either backups take longer than the interval, or \
     none can start, because the group is unavailable or has become the replica of a mirror.",
    remedy "Look for slow backups. If the repository's bandwidth limit holds them up, raise the limit and cancel them; \
            the schedule then starts new ones." ["ashlar operation list --kind backup --running"],
    remedy "If the group needs no further backups in this repository, remove its schedule. This deletes no backup."
        ["ashlar backup unschedule {group} --repository {repository}"];

    LATEST_BACKUP_DAMAGED = "latest_backup_damaged", Warning, Group,
    "The newest backup of a group needs an object that is missing or corrupt. That backup cannot be restored completely. \
     The group itself is not affected.",
    remedy "Back up the group. The new backup uploads the affected data again, and is complete."
        ["ashlar backup create {group} --repository {repository}"];

    BACKUP_DAMAGED = "backup_damaged", Warning, Group,
    "Earlier backups of a group need an object that is missing or corrupt. `ashlar backup list` marks them. A restore with \
     --skip-damaged recovers their other data. The finding also ends when these backups expire.",
    remedy "If you have copies or earlier versions of the objects, put them back, and verify each marked backup."
        ["ashlar backup verify BACKUP --repository {repository}"],
    remedy "Delete each marked backup once you no longer need its other data. For an append-only repository, give its \
            URL and a key that can delete; the group's next job then clears this finding."
        ["ashlar backup delete BACKUP --repository {repository}"];

    BACKUP_CATALOG_REBUILT = "backup_catalog_rebuilt", Warning, Group,
    "The list of a group's backups was lost, and has been rebuilt from their manifests. Backups and restores work. The \
     repository might be incomplete, so the earlier backups are not pruned.",
    remedy "Make sure that the repository is complete, and is not being copied or recovered. Then accept the catalog."
        ["ashlar backup repair {group} --repository {repository}"];

    BACKUP_JOB_FAILED = "backup_job_failed", Warning, Operation,
    "A restore, verification, deletion, pruning or repair has failed. The finding ends with the next such job for the \
     same group, or after 24 hours.",
    remedy "Remove the cause, and repeat the job. A schedule repeats its jobs by itself." [];

    RESTORE_INCOMPLETE = "restore_incomplete", Warning, Group,
    "A restore has skipped damaged data, which now reads as zeros. `ashlar operation show` lists the ranges. The finding \
     ends with the group, or after 24 hours.",
    remedy "If an intact backup serves you better, set the group aside, and restore that backup in its place."
        ["ashlar group rename {group} NEW_NAME", "ashlar backup restore BACKUP --to {group} --repository {repository}"];

    RESTORE_SUSPENDED = "restore_suspended", Warning, Operation,
    "The control state was rolled back to a time when a restore was running. The restore does not continue, because it \
     may have completed, and hosts may have written to the group since.",
    remedy "Cancel the restore, which opens the group unchanged. Use the group only if the restore had completed."
        ["ashlar operation cancel {operation}"];
}
