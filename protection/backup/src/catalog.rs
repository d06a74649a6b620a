//! Transactions on the catalog of a group, its rebuild, and the leases of running jobs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroUsize;
use std::time::Duration;

use ashlar_state::{ApiErrorKind, GroupId, Labels, Name};
use object_store::path::Path;
use tokio::time::Instant;
use uuid::Uuid;

use crate::error::if_intact;
use crate::format::{Catalog, ENTRIES_MAX, Entry, Kind, Reference, group_path, to_json};
use crate::register::{CONFLICTS_MAX, Observation, Register, back_off};
use crate::{Error, Repository, Result, now_ms};

/// How long an interrupted backup can be resumed, whatever pruners do.
pub(crate) const WRITE_LEASE_MS: u64 = 24 * 3_600_000;
/// How long a killed reader keeps its backup from being pruned.
pub(crate) const READ_LEASE_MS: u64 = 3_600_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);
/// The object in which format 1 has the catalog.
const FORMAT_1_CATALOG: &str = "catalog";

impl Catalog {
    /// Returns a catalog that has never been stored. Its numbers exceed those of any lost one, so pruners leave the
    /// objects of that alone.
    fn new(group: &Name) -> Self {
        let first = now_ms() * 1000;
        Self {
            group: group.clone(),
            revision: Uuid::nil(),
            first,
            next: first,
            trusted_from: 0,
            backups: Vec::new(),
            leases: [].into(),
            damage: [].into(),
            rebuilt: false,
            unreadable: None,
            labels: Labels::default(),
        }
    }

    /// Returns true if the catalog was rebuilt in memory only.
    pub(crate) fn is_lost(&self) -> bool {
        self.rebuilt && self.revision.is_nil()
    }

    /// Returns the backup with the newest snapshot for each lineage: each group that has had the catalog's name.
    pub(crate) fn latest_by_lineage(&self) -> BTreeMap<GroupId, &Entry> {
        let mut latest = BTreeMap::new();
        for entry in &self.backups {
            let newest = latest.entry(entry.summary.origin.group).or_insert(entry);
            if entry.summary.origin.created_ms >= newest.summary.origin.created_ms {
                *newest = entry;
            }
        }
        latest
    }

    /// Adds the backups whose numbers the catalog has not issued. Any other that it lacks was deleted or abandoned.
    fn adopt(&mut self, found: &Found) {
        let issued = self.first..self.next;
        for entry in found.entries.iter().rev().filter(|it| !issued.contains(&it.manifest.number)) {
            let (mut entry, number) = (entry.clone(), entry.manifest.number);
            // A job that has started again has left two manifests.
            if self.backups.iter().any(|it| it.summary.id == entry.summary.id) {
                continue;
            }
            if self.backups.iter().any(|it| it.summary.name == entry.summary.name) {
                entry.summary.name = Name::parse(&format!("recovered-{number}")).expect("the name is valid");
            }
            self.backups.push(entry);
            // Its damage is unknown, and a slow pruner may still be deleting it.
            (self.next, self.trusted_from) = (self.next.max(number + 1), self.trusted_from.max(number + 1));
        }
        self.backups.sort_by_key(|entry| entry.manifest.number);
    }
}

/// The backups that a listing of manifests has shown.
#[derive(Default)]
struct Found {
    /// In ascending order of their numbers.
    entries: Vec<Entry>,
    /// Those of the last entry.
    labels: Labels,
    unreadable: usize,
}

impl Repository {
    fn register(&self, group: &Name) -> Register<'_> {
        Register { store: &self.store, directory: group_path(group, "catalogs") }
    }

    /// Reads the catalog of `group`. A group that has never been backed up has an empty one, without a version. A lost
    /// or corrupt one is rebuilt from the manifests, and the next update stores it.
    pub(crate) async fn catalog(&self, group: &Name) -> Result<(Catalog, Observation)> {
        let register = self.register(group);
        let bytes_max = Kind::Catalog.object_bytes_max();
        let (mut bytes, mut seen) = register.read(bytes_max).await?;
        if self.is_format_1 {
            bytes =
                if_intact(self.store.get(&group_path(group, FORMAT_1_CATALOG), bytes_max).await)?.flatten();
        }
        if !seen.has_version() && bytes.is_none() {
            if !self.has_objects(group).await? {
                return Ok((Catalog::new(group), seen));
            }
            // The first version may have been stored in the meantime.
            (bytes, seen) = register.read(bytes_max).await?;
        }
        let opened = match bytes {
            Some(bytes) => if_intact(self.unseal(&register.directory, Kind::Catalog, bytes).await)?,
            None => None,
        };
        let decoded = opened.and_then(|(_, content)| Catalog::decode(&content));
        if let Some(catalog) = decoded.filter(|catalog| catalog.group == *group) {
            return Ok((catalog, seen));
        }
        let found = self.find_backups(group).await?;
        let mut catalog = Catalog::new(group);
        catalog.adopt(&found);
        catalog.unreadable = NonZeroUsize::new(found.unreadable);
        Ok((Catalog { first: catalog.next, rebuilt: true, labels: found.labels, ..catalog }, seen))
    }

    /// Returns true if `group` has neither a catalog nor a backup. Deleting all its backups leaves the catalog.
    pub(crate) async fn lacks(&self, group: &Name) -> Result<bool> {
        let (catalog, _) = self.catalog(group).await?;
        Ok(catalog.revision.is_nil() && catalog.backups.is_empty())
    }

    /// Returns true if `group` has a manifest, an index or a pack. A backup writes its catalog before any of those.
    async fn has_objects(&self, group: &Name) -> Result<bool> {
        let mut objects = self.store.list(&Path::from(format!("groups/{group}")));
        while let Some(object) = objects.next().await? {
            if Reference::parse(object.location.filename().unwrap_or_default(), 0).is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn find_backups(&self, group: &Name) -> Result<Found> {
        let mut found = Found::default();
        for reference in self.listing(&group_path(group, "manifests")).await?.into_keys() {
            // The number is only part of the name, and no checksum covers it.
            match if_intact(self.manifest(group, reference).await)?.filter(|_| reference.number < 1 << 62) {
                Some(manifest) => {
                    found.entries.push(Entry::new(manifest.summary, reference));
                    found.labels = manifest.labels;
                }
                None => found.unreadable += 1,
            }
        }
        Ok(found)
    }

    /// Adds the backups that the catalog lacks, and lets pruners delete whatever no backup needs. The operator vouches
    /// that the store shows all manifests. Returns the number of backups, and that of unreadable manifests.
    pub(crate) async fn repair(&self, group: &Name) -> Result<(usize, usize)> {
        let found = self.find_backups(group).await?;
        let mut accept = |catalog: &mut Catalog| {
            if catalog.revision.is_nil() && !catalog.rebuilt {
                let cause = format!("the repository has no backup of group {group}");
                return Err(Error::Refused(ApiErrorKind::NotFound, cause));
            }
            catalog.adopt(&found);
            if catalog.rebuilt && catalog.backups.last() == found.entries.last() {
                catalog.labels = found.labels.clone();
            }
            (catalog.first, catalog.rebuilt, catalog.unreadable) = (0, false, None);
            Ok(())
        };
        Ok((self.update(group, &mut accept).await?.backups.len(), found.unreadable))
    }

    /// Changes the catalog of `group` atomically, and returns the result. `change` must be idempotent, because it
    /// may see its own effect after a conflict.
    pub(crate) async fn update(
        &self,
        group: &Name,
        change: &mut dyn FnMut(&mut Catalog) -> Result<()>,
    ) -> Result<Catalog> {
        if self.is_format_1 {
            // A program that writes format 1 would not see the change, and would issue the same backup numbers.
            let cause = "the repository has format 1, which this release only reads. Its backups can be restored; \
                         create another repository for new backups";
            return Err(Error::Refused(ApiErrorKind::Conflict, cause.into()));
        }
        let register = self.register(group);
        for conflicts in 0..CONFLICTS_MAX {
            let began = Instant::now();
            let (old, seen) = self.catalog(group).await?;
            let mut new = old.clone();
            change(&mut new)?;
            // A pruner acts on the result, so even an unchanged catalog must be final.
            if new == old && !old.is_lost() && (old.revision.is_nil() || register.confirm(&seen).await?) {
                return Ok(new);
            }
            new.revision = Uuid::new_v4();
            let content = to_json(&new);
            if new.backups.len() + new.leases.len() > ENTRIES_MAX
                || content.len() > Kind::Catalog.content_bytes_max()
            {
                let cause = format!(
                    "the catalog of group {group} is full, with {} backups; prune them",
                    old.backups.len()
                );
                return Err(Error::Refused(ApiErrorKind::Limit, cause));
            }
            let (_, object) = self.seal(Kind::Catalog, content).await?;
            if register.swap(&seen, object).await? {
                return Ok(new);
            }
            back_off(began, conflicts).await;
        }
        Err(register.contended())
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
