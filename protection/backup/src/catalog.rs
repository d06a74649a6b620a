//! Transactions on the catalog of a group, and the leases of running jobs.

use std::convert::Infallible;
use std::time::Duration;

use ashlar_state::{ApiErrorKind, Name};
use uuid::Uuid;

use crate::format::{Catalog, ENTRIES_MAX, Kind, group_path, to_json};
use crate::store::Version;
use crate::{Error, Repository, Result, now_ms};

/// How long an interrupted backup can be resumed, whatever pruners do.
pub(crate) const WRITE_LEASE_MS: u64 = 24 * 3_600_000;
/// How long a killed reader keeps its backup from being pruned.
pub(crate) const READ_LEASE_MS: u64 = 3_600_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);
const CONFLICTS_MAX: u64 = 32;

impl Repository {
    /// Reads the catalog of `group`. A group that has never been backed up has an empty one, without a version.
    pub(crate) async fn catalog(&self, group: &Name) -> Result<(Catalog, Option<Version>)> {
        let (path, bytes_max) = (group_path(group, "catalog"), Kind::Catalog.object_bytes_max());
        let mut version = self.store.get(&path, bytes_max).await?;
        if version.is_none() {
            if self.listing(&group_path(group, "manifests")).await?.is_empty() {
                // If a catalog was lost after all, its numbers are lower, and pruners leave their objects alone.
                let first = now_ms() * 1000;
                let (group, revision, backups, leases) = (group.clone(), Uuid::nil(), Vec::new(), [].into());
                return Ok((
                    Catalog { group, revision, first, next: first, trusted_from: 0, backups, leases },
                    None,
                ));
            }
            // The first backup may have run in the meantime.
            version = self.store.get(&path, bytes_max).await?;
        }
        let version = version.ok_or_else(|| Error::corrupt(&path, "is missing"))?;
        let (_, content) = self.unseal(&path, Kind::Catalog, version.bytes.clone()).await?;
        let catalog = Catalog::decode(&content).filter(|catalog| catalog.group == *group);
        Ok((catalog.ok_or_else(|| Error::corrupt(&path, "is malformed"))?, Some(version)))
    }

    /// Changes the catalog of `group` atomically, and returns the result. `change` must be idempotent, because it
    /// sees its own effect after a lost reply.
    pub(crate) async fn update(
        &self,
        group: &Name,
        change: &mut dyn FnMut(&mut Catalog) -> Result<()>,
    ) -> Result<Catalog> {
        for conflicts in 0..CONFLICTS_MAX {
            let (old, version) = self.catalog(group).await?;
            let mut new = old.clone();
            change(&mut new)?;
            if new == old {
                return Ok(new);
            }
            if new.backups.len() + new.leases.len() > ENTRIES_MAX {
                let cause =
                    format!("group {group} has reached the limit of {ENTRIES_MAX} backups; prune them");
                return Err(Error::Refused(ApiErrorKind::Limit, cause));
            }
            new.revision = Uuid::new_v4();
            let (_, object) = self.seal(Kind::Catalog, to_json(&new)).await?;
            if self.store.swap(&group_path(group, "catalog"), version.as_ref(), object).await? {
                return Ok(new);
            }
            let jitter_ms = u64::from(new.revision.as_bytes()[0] % 32);
            tokio::time::sleep(Duration::from_millis(conflicts * jitter_ms)).await;
        }
        Err(Error::Unavailable(format!("other jobs keep changing the catalog of group {group}")))
    }

    /// Keeps a lease valid for `duration_ms` at a time, until the future is dropped.
    pub(crate) async fn renew(&self, group: &Name, id: Uuid, duration_ms: u64) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let expires_ms = now_ms() + duration_ms;
            let mut extend = |catalog: &mut Catalog| {
                catalog.leases.entry(id).and_modify(|lease| lease.expires_ms = expires_ms);
                Ok(())
            };
            // A job that loses its lease fails; it never produces wrong data.
            let _ = self.update(group, &mut extend).await;
        }
    }

    /// Ends a lease. If that fails, the lease expires instead.
    pub(crate) async fn release(&self, group: &Name, id: Uuid) {
        let mut remove = |catalog: &mut Catalog| {
            catalog.leases.remove(&id);
            Ok(())
        };
        let _ = self.update(group, &mut remove).await;
    }
}
