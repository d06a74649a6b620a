//! Removes backups from the catalog, and then deletes the objects that no backup uses.
//!
//! A new backup references only its own objects and those of its parent, which its lease keeps in the catalog. An
//! object that is garbage under one version of the catalog therefore stays garbage, and pruners need no lock.

use std::collections::BTreeSet;
use std::fmt;

use ashlar_api::BackupList;
use ashlar_state::{ApiErrorKind, GroupId, Name, Retention, ScheduleId, SnapshotName};
use futures_util::future::try_join_all;
use object_store::ObjectMeta;
use object_store::path::Path;
use uuid::Uuid;

use crate::error::if_intact;
use crate::findings::Findings;
use crate::format::{Catalog, Entry, Object, REGION_BLOCKS, REGIONS_MAX, Reference, group_path, region_path};
use crate::repository::extend_list;
use crate::store::CONCURRENT_DELETES;
use crate::{Error, Progress, Repository, Result, now_ms};

/// Approximate maximum of index references in memory. Larger groups are swept in several passes.
const REFERENCES_PER_PASS: u64 = if cfg!(test) { 5 } else { 1 << 19 };

/// The backups to remove.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Selection<'a> {
    /// Those that the rule does not retain.
    Expired(Retention),
    /// Those backups of one group that belong only to these schedules, and that none of them retains.
    Scheduled(GroupId, &'a [(ScheduleId, Retention)]),
    One(Uuid),
}

/// The result of deleting backups.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The number of deleted backups.
    pub backups: usize,
    /// The number of selected backups that remain because a job reads them.
    pub in_use: usize,
    /// The number of selected backups that remain because the catalog awaits its repair.
    pub frozen: usize,
    /// The size of the deleted objects.
    pub freed_bytes: u64,
}

impl fmt::Display for Pruned {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "backups deleted: {}", self.backups)?;
        if self.in_use > 0 {
            write!(formatter, ", retained because they are in use: {}", self.in_use)?;
        }
        if self.frozen > 0 {
            write!(formatter, ", retained until `ashlar backup repair`: {}", self.frozen)?;
        }
        Ok(())
    }
}

/// Returns the numbers of the `entries` that `retention` selects, either among all or among the intact ones. A damaged
/// backup thus displaces no intact one, and lasts as long as it would have, because most of its data is still there.
fn retained(entries: &[&Entry], retention: Retention) -> Vec<u64> {
    let intact: Vec<&Entry> = entries.iter().copied().filter(|it| !it.corrupt).collect();
    let mut numbers = Vec::new();
    for entries in [entries, &intact[..]] {
        let times: Vec<u64> = entries.iter().map(|it| it.summary.origin.created_ms / 1000).collect();
        let chosen = entries.iter().zip(retention.select(&times)).filter(|(_, is_retained)| *is_retained);
        numbers.extend(chosen.map(|(entry, _)| entry.manifest.number));
    }
    numbers
}

impl Selection<'_> {
    /// Returns the numbers of the selected backups.
    fn select(self, catalog: &Catalog) -> BTreeSet<u64> {
        let is_subject = |it: &&Entry| match self {
            Self::One(id) => it.summary.id == id,
            Self::Expired(_) => true,
            Self::Scheduled(group, _) => it.summary.scheduled && it.summary.origin.group == group,
        };
        let mut entries: Vec<&Entry> = catalog.backups.iter().filter(is_subject).collect();
        entries.sort_by_key(|it| (it.summary.origin.group, it.summary.origin.snapshot, it.manifest.number));
        let mut spared = BTreeSet::new();
        // Another group of the same name must not displace a backup.
        for lineage in entries.chunk_by(|a, b| a.summary.origin.group == b.summary.origin.group) {
            // Until a backup is known to avoid the damage, any of them may be the best one left.
            let is_in_doubt = lineage.iter().any(|it| it.corrupt)
                && lineage.iter().all(|it| it.corrupt || it.manifest.number < catalog.trusted_from);
            match self {
                Self::One(_) => {}
                _ if is_in_doubt => spared.extend(lineage.iter().map(|it| it.manifest.number)),
                Self::Expired(retention) => spared.extend(retained(lineage, retention)),
                Self::Scheduled(_, schedules) => {
                    for (id, retention) in schedules {
                        let own = lineage.iter().copied().filter(|it| it.summary.schedules().contains(id));
                        spared.extend(retained(&own.collect::<Vec<_>>(), *retention));
                    }
                    let is_gone = |id: &ScheduleId| schedules.iter().all(|(other, _)| other != id);
                    let orphans = lineage.iter().filter(|it| it.summary.schedules().iter().any(is_gone));
                    spared.extend(orphans.map(|it| it.manifest.number));
                }
            }
        }
        entries.iter().map(|it| it.manifest.number).filter(|number| !spared.contains(number)).collect()
    }
}

impl Repository {
    /// Returns false if the store denies deletions. An outage says nothing about that, and is an error. Deletes nothing.
    pub async fn may_delete(&self) -> Result<bool> {
        match self.store.delete(&Path::from("groups/.probe")).await {
            Err(Error::Refused(..)) => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Fails unless the store permits deletions. Deletes nothing.
    pub async fn check_may_delete(&self) -> Result<()> {
        if self.may_delete().await? {
            return Ok(());
        }
        let cause = "the access key may not delete objects, or the directory is read-only. Use a key that may delete, with \
                     the repository's URL as --repository";
        Err(Error::Refused(ApiErrorKind::Failed, cause.into()))
    }

    /// Lists the backups of `group` that a pruning with `retention` would delete now, unless a job reads them.
    pub async fn expired(&self, group: &Name, retention: Retention) -> Result<BackupList> {
        let (mut catalog, _) = self.catalog(group).await?;
        let mut numbers = Selection::Expired(retention).select(&catalog);
        numbers.retain(|number| !catalog.is_frozen(*number));
        catalog.backups.retain(|entry| numbers.contains(&entry.manifest.number));
        let mut list = BackupList::default();
        extend_list(&mut list, catalog);
        Ok(list)
    }

    /// Deletes the backups of `group` that `retention` does not retain, and all unused objects of the group.
    pub async fn delete_expired(&self, group: &Name, retention: Retention) -> Result<Pruned> {
        self.prune(group, Selection::Expired(retention), &Progress::default()).await
    }

    /// Deletes one backup, and all unused objects of its group.
    pub async fn delete(&self, backup: &SnapshotName) -> Result<Pruned> {
        self.prune(&backup.group, Selection::One(self.backup_id(backup).await?), &Progress::default()).await
    }

    /// Deletes the selected backups. `progress` counts the freed bytes as transferred.
    pub(crate) async fn prune(
        &self,
        group: &Name,
        selection: Selection<'_>,
        progress: &Progress,
    ) -> Result<Pruned> {
        // A key that cannot delete could still remove the backups from the catalog.
        self.check_may_delete().await?;
        let is_one = matches!(selection, Selection::One(_));
        let mut findings = Findings::default();
        // No backup may expire in favour of one whose manifest is damaged.
        if !is_one && !selection.select(&self.catalog(group).await?.0).is_empty() {
            self.record(group, &findings).await?;
        }
        let mut pruned = Pruned::default();
        let mut remove = |catalog: &mut Catalog| {
            catalog.leases.retain(|_, lease| lease.expires_ms > now_ms());
            let (frozen, numbers): (Vec<u64>, Vec<u64>) =
                selection.select(catalog).into_iter().partition(|number| catalog.is_frozen(*number));
            let (in_use, unused): (BTreeSet<u64>, BTreeSet<u64>) = numbers
                .into_iter()
                .partition(|number| catalog.leases.values().any(|lease| lease.reads == Some(*number)));
            if is_one && !frozen.is_empty() {
                let cause =
                    format!("the catalog was lost and rebuilt; first run `ashlar backup repair {group}`");
                return Err(Error::Refused(ApiErrorKind::Conflict, cause));
            }
            if is_one && !in_use.is_empty() {
                return Err(Error::Refused(
                    ApiErrorKind::InUse,
                    "a running or interrupted job uses the backup".into(),
                ));
            }
            catalog.backups.retain(|entry| !unused.contains(&entry.manifest.number));
            (pruned.backups, pruned.in_use, pruned.frozen) = (unused.len(), in_use.len(), frozen.len());
            Ok(())
        };
        let catalog = self.update(group, &mut remove).await?;
        self.sweep(&catalog, &mut findings, progress).await?;
        pruned.freed_bytes = progress.get().transferred_bytes;
        if !findings.is_empty() || !catalog.damage.is_empty() {
            self.record(group, &findings).await?;
        }
        Ok(pruned)
    }

    /// Deletes the objects that are garbage under `catalog`. Listings only supply candidates.
    ///
    /// An unreadable manifest or index retains all objects that it could refer to: those with its number or a lower one,
    /// in the group or in the region.
    async fn sweep(&self, catalog: &Catalog, findings: &mut Findings, progress: &Progress) -> Result<()> {
        let group = &catalog.group;
        let mut alive: BTreeSet<u64> = catalog.backups.iter().map(|entry| entry.manifest.number).collect();
        alive.extend(catalog.leases.values().filter_map(|lease| Some(lease.writes?.0)));
        let candidate = |object: &ObjectMeta| {
            let (Reference { number, checksum, .. }, _) = Reference::parse(object.location.filename()?, 0)?;
            ((catalog.first..catalog.next).contains(&number) && !alive.contains(&number))
                .then_some((number, checksum))
        };
        // Manifests go first, so that each remaining one is complete if the catalog is lost.
        let mut manifests = self.store.list(&group_path(group, "manifests"));
        while let Some(object) = manifests.next().await? {
            if candidate(&object).is_some() {
                progress.add(0, self.delete_all(&mut vec![object]).await?);
            }
        }
        // The counts are untrusted, and only size the passes.
        let regions = |entry: &Entry| u64::from(entry.summary.regions).min(REGIONS_MAX as u64);
        let references: u64 = catalog.backups.iter().map(regions).sum();
        let passes = references.div_ceil(REFERENCES_PER_PASS).max(1);
        for pass in 0..passes {
            let is_in_pass =
                |(volume, region): (Uuid, u64)| volume.as_u64_pair().0.wrapping_add(region) % passes == pass;
            let mut indexes: BTreeSet<((Uuid, u64), Reference)> = BTreeSet::new();
            let mut unknown_in_group: Option<u64> = None;
            for entry in &catalog.backups {
                let manifest = self.manifest(group, entry.manifest).await;
                match if_intact(findings.note(&catalog.damage, Object::manifest(entry.manifest), manifest))? {
                    None => unknown_in_group = unknown_in_group.max(Some(entry.manifest.number)),
                    Some(manifest) => {
                        for volume in manifest.volumes {
                            let all =
                                volume.regions.iter().map(|(region, index)| ((volume.id, *region), *index));
                            indexes.extend(all.filter(|(key, _)| is_in_pass(*key)));
                        }
                    }
                }
            }
            // A listing has the objects of a directory together, so each region is marked once.
            let mut marked = None;
            let mut used = BTreeSet::new();
            let mut unknown = None;
            let mut garbage = Vec::new();
            let mut objects = self.store.list(&group_path(group, "data"));
            while let Some(object) = objects.next().await? {
                let key = region_of(&object.location).filter(|key| is_in_pass(*key));
                let (Some(name), Some(key)) = (candidate(&object), key) else { continue };
                if marked.replace(key) != Some(key) {
                    used.clear();
                    unknown = unknown_in_group;
                    let directory = region_path(group, key.0, key.1);
                    let lowest = Reference::default();
                    for &(_, reference) in indexes.range((key, lowest)..).take_while(|it| it.0 == key) {
                        let index = self.index(&directory, reference, REGION_BLOCKS).await;
                        let index =
                            findings.note(&catalog.damage, Object { region: Some(key), reference }, index);
                        match if_intact(index)? {
                            None => unknown = unknown.max(Some(reference.number)),
                            Some(index) => {
                                let all = index.packs.iter().map(|pack| pack.object).chain([reference]);
                                used.extend(all.map(|object| (object.number, object.checksum)));
                            }
                        }
                    }
                }
                garbage.extend((Some(name.0) > unknown && !used.contains(&name)).then_some(object));
                if garbage.len() == CONCURRENT_DELETES {
                    progress.add(0, self.delete_all(&mut garbage).await?);
                }
            }
            progress.add(0, self.delete_all(&mut garbage).await?);
        }
        Ok(())
    }

    /// Deletes and drains `objects`, and returns their size.
    async fn delete_all(&self, objects: &mut Vec<ObjectMeta>) -> Result<u64> {
        try_join_all(objects.iter().map(|object| self.store.delete(&object.location))).await?;
        Ok(objects.drain(..).map(|object| object.size).sum())
    }
}

/// Returns the volume and the region of an index or a pack.
fn region_of(object: &Path) -> Option<(Uuid, u64)> {
    let directory = object.parent()?;
    Some((directory.parent()?.filename()?.parse().ok()?, directory.filename()?.parse().ok()?))
}
