//! Records damaged objects in the catalog, and marks the backups that need them.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_state::{BackupProblems, GroupId, Name};
use uuid::Uuid;

use crate::error::if_intact;
use crate::findings::Findings;
use crate::format::{Catalog, DAMAGE_MAX, Entry, Object, REGION_BLOCKS, Reference, region_path};
use crate::{Error, Repository, Result};

const ROUNDS_MAX: u32 = 16;

/// Which backups need which of the damaged objects.
#[derive(Default)]
struct Assessment {
    /// The damage that the catalog listed when the assessment began.
    listed: BTreeSet<Object>,
    damage: BTreeSet<Object>,
    /// The part of `damage` that a backup needs.
    needed: BTreeSet<Object>,
    /// By the number of each assessed backup, whether it needs any.
    is_affected: BTreeMap<u64, bool>,
    /// The last index that was read in each region, and its verdict. Consecutive backups share most indexes.
    verdicts: BTreeMap<(Uuid, u64), (Reference, bool)>,
}

impl Assessment {
    fn new(catalog: &Catalog, findings: &Findings) -> Self {
        let damage =
            catalog.damage.difference(&findings.intact).chain(findings.damaged.keys()).copied().collect();
        Self { listed: catalog.damage.clone(), damage, ..Self::default() }
    }

    /// Returns true if no other job has changed the damage, or removed an affected backup. The objects of such a
    /// backup may be missing because they were pruned.
    fn is_valid(&self, catalog: &Catalog) -> bool {
        let mut affected = self.is_affected.iter().filter(|(_, is_affected)| **is_affected);
        catalog.damage == self.listed && affected.all(|(number, _)| catalog.entry(*number).is_some())
    }

    fn is_complete(&self, catalog: &Catalog) -> bool {
        self.needed.is_empty()
            || catalog.backups.iter().all(|it| self.is_affected.contains_key(&it.manifest.number))
    }

    /// Returns true if `object` is damaged, and then retains it as needed.
    fn needs(&mut self, object: Object) -> bool {
        let is_damaged = self.damage.contains(&object);
        self.needed.extend(is_damaged.then_some(object));
        is_damaged
    }

    /// Reads the manifest of a backup, and its indexes of the regions with damage.
    async fn assess(&mut self, repository: &Repository, group: &Name, entry: &Entry) -> Result<bool> {
        let manifest = if_intact(repository.manifest(group, entry.manifest).await)?;
        self.damage.extend(manifest.is_none().then_some(Object::manifest(entry.manifest)));
        let mut is_affected = self.needs(Object::manifest(entry.manifest));
        let regions: BTreeSet<(Uuid, u64)> = self.damage.iter().filter_map(|object| object.region).collect();
        for (volume, number) in regions {
            let volumes = manifest.iter().flat_map(|it| &it.volumes);
            let Some(&reference) =
                volumes.filter(|it| it.id == volume).find_map(|it| it.regions.get(&number))
            else {
                continue;
            };
            if self.verdicts.get(&(volume, number)).is_none_or(|(last, _)| *last != reference) {
                let object = |reference| Object { region: Some((volume, number)), reference };
                let directory = region_path(group, volume, number);
                let index = if_intact(repository.index(&directory, reference, REGION_BLOCKS).await)?;
                self.damage.extend(index.is_none().then_some(object(reference)));
                let packs = index.iter().flat_map(|it| &it.packs).map(|pack| pack.object);
                let count = packs.chain([reference]).filter(|it| self.needs(object(*it))).count();
                self.verdicts.insert((volume, number), (reference, count > 0));
            }
            is_affected |= self.verdicts[&(volume, number)].1;
        }
        Ok(is_affected)
    }

    /// Replaces the damage and the marks of `catalog`.
    ///
    /// Objects that it has no room for count against every backup that could need them. No new backup builds on those,
    /// and each keeps its mark until it passes a verification.
    fn apply(&self, catalog: &mut Catalog, findings: &Findings) {
        catalog.damage = self.needed.iter().take(DAMAGE_MAX).copied().collect();
        let mut unlisted = findings.unlisted.clone();
        unlisted.extend(self.needed.iter().skip(DAMAGE_MAX).map(|object| object.reference.number));
        // A reader without a lease finds everything missing if its backup is pruned.
        unlisted.retain(|_| !self.needed.is_empty());
        if unlisted.last().is_some_and(|number| *number >= catalog.trusted_from) {
            catalog.trusted_from = catalog.next;
        }
        for entry in &mut catalog.backups {
            let number = entry.manifest.number;
            let is_suspect = (entry.corrupt || unlisted.first().is_some_and(|first| *first <= number))
                && number < catalog.trusted_from
                && findings.passed != Some(number);
            entry.corrupt = is_suspect || self.is_affected.get(&number) == Some(&true);
        }
    }
}

impl Repository {
    /// Merges `findings` into the catalog of `group`, checks all its manifests, and marks exactly the backups that need
    /// a damaged object. Forgets the objects that no backup needs.
    pub(crate) async fn record(&self, group: &Name, findings: &Findings) -> Result<Catalog> {
        let mut previous: Option<Assessment> = None;
        for _ in 0..ROUNDS_MAX {
            let (catalog, _) = self.catalog(group).await?;
            let mut assessment = previous
                .take()
                .filter(|it| it.is_valid(&catalog))
                .unwrap_or_else(|| Assessment::new(&catalog, findings));
            for entry in &catalog.backups {
                if !assessment.is_affected.contains_key(&entry.manifest.number) {
                    let is_affected = assessment.assess(self, group, entry).await?;
                    assessment.is_affected.insert(entry.manifest.number, is_affected);
                }
            }
            // A backup either commits before this swap and is assessed, or sees the damage when it commits.
            let mut is_applied = false;
            let mut apply = |catalog: &mut Catalog| {
                is_applied = assessment.is_valid(catalog) && assessment.is_complete(catalog);
                if is_applied {
                    assessment.apply(catalog, findings);
                }
                Ok(())
            };
            let catalog = self.update(group, &mut apply).await?;
            if is_applied {
                return Ok(catalog);
            }
            previous = Some(assessment);
        }
        Err(Error::Unavailable(format!("other jobs keep changing the catalog of group {group}")))
    }

    /// Returns what the catalog of `group` says is wrong. `own` is this cluster's group of that name.
    pub(crate) async fn problems(&self, group: &Name, own: Option<GroupId>) -> Result<BackupProblems> {
        let (catalog, _) = self.catalog(group).await?;
        let damaged_backups = catalog.backups.iter().filter(|entry| entry.corrupt).count() as u32;
        let is_latest_damaged =
            own.and_then(|id| catalog.latest_by_lineage().remove(&id)).is_some_and(|entry| entry.corrupt);
        Ok(BackupProblems { damaged_backups, is_latest_damaged, is_rebuilt: catalog.rebuilt })
    }
}
