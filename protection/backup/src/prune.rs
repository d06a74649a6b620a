//! Removes backups from the catalog, and then deletes the objects that no backup uses.
//!
//! A new backup references only its own objects and those of its parent, which its lease keeps in the catalog. An
//! object that is garbage under one version of the catalog therefore stays garbage, and pruners need no lock.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_state::{ApiErrorKind, GroupId, Name, Retention};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use object_store::ObjectMeta;
use object_store::path::Path;
use uuid::Uuid;

use crate::format::{Catalog, Entry, REGION_BLOCKS, REGIONS_MAX, Reference, group_path, region_path};
use crate::{Error, Repository, Result, now_ms};

/// Approximate maximum of index references in memory. Larger groups are swept in several passes.
const REFERENCES_PER_PASS: u64 = if cfg!(test) { 5 } else { 1 << 19 };
const CONCURRENT_DELETES: usize = 16;

/// The backups to remove.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Selection {
    /// Those that the rule does not retain.
    Expired(Retention),
    /// Those scheduled backups of one group that the rule does not retain.
    Scheduled(GroupId, Retention),
    One(Uuid),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Pruned {
    pub backups: usize,
    /// The number of selected backups that remain because a job reads them.
    pub in_use: usize,
    pub freed_bytes: u64,
}

impl Selection {
    fn select(self, catalog: &Catalog) -> Vec<&Entry> {
        let (only, retention) = match self {
            Self::One(id) => return catalog.backups.iter().filter(|it| it.summary.id == id).collect(),
            Self::Expired(retention) => (None, retention),
            Self::Scheduled(group, retention) => (Some(group), retention),
        };
        let is_subject =
            |it: &&Entry| only.is_none_or(|id| it.summary.scheduled && it.summary.origin.group == id);
        let mut entries: Vec<&Entry> = catalog.backups.iter().filter(is_subject).collect();
        entries.sort_by_key(|it| (it.summary.origin.group, it.manifest.number));
        let mut selected = Vec::new();
        // Neither another group of the same name nor a corrupt backup may displace a good one.
        for lineage in entries.chunk_by(|a, b| a.summary.origin.group == b.summary.origin.group) {
            let (corrupt, mut good): (Vec<&Entry>, Vec<&Entry>) =
                lineage.iter().copied().partition(|it| it.corrupt);
            // Until a backup shares nothing with a corrupt one, any of the others may be the last intact one.
            if !corrupt.is_empty() && good.iter().all(|it| it.manifest.number < catalog.trusted_from) {
                continue;
            }
            good.sort_by_key(|it| it.summary.origin.snapshot);
            let times: Vec<u64> = good.iter().map(|it| it.summary.origin.created_ms / 1000).collect();
            let retained = retention.select(&times);
            selected.extend(good.iter().zip(retained).filter(|(_, retain)| !retain).map(|(entry, _)| *entry));
            let newest =
                good.last().filter(|_| !retention.is_empty()).map_or(0, |it| it.summary.origin.snapshot);
            selected.extend(corrupt.into_iter().filter(|it| it.summary.origin.snapshot < newest));
        }
        selected
    }
}

impl Repository {
    pub(crate) async fn prune(&self, group: &Name, selection: Selection) -> Result<Pruned> {
        let mut pruned = Pruned::default();
        let mut remove = |catalog: &mut Catalog| {
            catalog.leases.retain(|_, lease| lease.expires_ms > now_ms());
            let numbers = selection.select(catalog).into_iter().map(|entry| entry.manifest.number);
            let (in_use, unused): (BTreeSet<u64>, BTreeSet<u64>) =
                numbers.partition(|number| catalog.leases.values().any(|lease| lease.reads == Some(*number)));
            if matches!(selection, Selection::One(_)) && !in_use.is_empty() {
                return Err(Error::Refused(
                    ApiErrorKind::InUse,
                    "a running or interrupted job uses the backup".into(),
                ));
            }
            catalog.backups.retain(|entry| !unused.contains(&entry.manifest.number));
            (pruned.backups, pruned.in_use) = (unused.len(), in_use.len());
            Ok(())
        };
        let mut catalog = self.update(group, &mut remove).await?;
        loop {
            let cause = match self.sweep(&catalog, &mut pruned.freed_bytes).await {
                Err(Error::Corrupt(cause)) => cause,
                other => return other.map(|()| pruned),
            };
            // Another pruner may have deleted a backup that this one retains.
            let (current, _) = self.catalog(group).await?;
            if current.backups == catalog.backups {
                return Err(Error::Corrupt(format!(
                    "{cause}; space is freed only after that backup is deleted"
                )));
            }
            catalog = current;
        }
    }

    /// Deletes the objects that are garbage under `catalog`. Listings only supply candidates.
    async fn sweep(&self, catalog: &Catalog, freed_bytes: &mut u64) -> Result<()> {
        let group = &catalog.group;
        let mut alive: BTreeSet<u64> = catalog.backups.iter().map(|entry| entry.manifest.number).collect();
        alive.extend(catalog.leases.values().filter_map(|lease| Some(lease.writes?.0)));
        let candidate = |object: &ObjectMeta| {
            let (Reference { number, checksum, .. }, _) = Reference::parse(object.location.filename()?, 0)?;
            ((catalog.first..catalog.next).contains(&number) && !alive.contains(&number))
                .then_some((number, checksum))
        };
        // Manifests go first, so that each remaining one is complete if the catalog is lost.
        let mut manifests = self.store.objects().list(Some(&group_path(group, "manifests")));
        while let Some(object) = manifests.try_next().await? {
            if candidate(&object).is_some() {
                *freed_bytes += self.delete_all(&mut vec![object]).await?;
            }
        }
        // The counts are untrusted, and only size the passes.
        let regions = |entry: &Entry| u64::from(entry.summary.regions).min(REGIONS_MAX as u64);
        let references: u64 = catalog.backups.iter().map(regions).sum();
        let passes = references.div_ceil(REFERENCES_PER_PASS).max(1);
        for pass in 0..passes {
            let is_in_pass =
                |(volume, region): (Uuid, u64)| volume.as_u64_pair().0.wrapping_add(region) % passes == pass;
            let mut indexes: BTreeMap<((Uuid, u64), Reference), &Entry> = BTreeMap::new();
            for entry in &catalog.backups {
                for volume in
                    self.manifest(group, entry.manifest).await.map_err(|it| blame(it, entry))?.volumes
                {
                    let all = volume.regions.iter().map(|(region, index)| ((volume.id, *region), *index));
                    indexes.extend(all.filter(|(key, _)| is_in_pass(*key)).map(|key| (key, entry)));
                }
            }
            // A listing has the objects of a directory together, so each region is marked once.
            let (mut marked, mut used, mut garbage) = (None, BTreeSet::new(), Vec::new());
            let mut objects = self.store.objects().list(Some(&group_path(group, "data")));
            while let Some(object) = objects.try_next().await? {
                let key = region_of(&object.location).filter(|key| is_in_pass(*key));
                let (Some(name), Some(key)) = (candidate(&object), key) else { continue };
                if marked.replace(key) != Some(key) {
                    used.clear();
                    let (directory, lowest) = (region_path(group, key.0, key.1), Reference::default());
                    for ((_, reference), entry) in
                        indexes.range((key, lowest)..).take_while(|(it, _)| it.0 == key)
                    {
                        let index = self
                            .index(&directory, *reference, REGION_BLOCKS)
                            .await
                            .map_err(|it| blame(it, entry))?;
                        let all = index.packs.iter().map(|pack| pack.object).chain([*reference]);
                        used.extend(all.map(|object| (object.number, object.checksum)));
                    }
                }
                garbage.extend((!used.contains(&name)).then_some(object));
                if garbage.len() == CONCURRENT_DELETES {
                    *freed_bytes += self.delete_all(&mut garbage).await?;
                }
            }
            *freed_bytes += self.delete_all(&mut garbage).await?;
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

/// Names the backup to which a corrupt object belongs.
fn blame(error: Error, entry: &Entry) -> Error {
    match error {
        Error::Corrupt(cause) => Error::Corrupt(format!("backup {} is corrupt: {cause}", entry.summary.name)),
        other => other,
    }
}
