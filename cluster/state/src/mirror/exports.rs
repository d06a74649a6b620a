//! Rules for what a mirror copies besides data: labels, targets and hosts.

use std::collections::BTreeMap;

use ashlar_env::share;
use uuid::Uuid;

use super::{CHANGED, Mirrors, require};
use crate::catalog::Catalog;
use crate::error::truncate_failure;
use crate::exports::Exports;
use crate::model::event::Outcome;
use crate::secret::value::Secrets;
use crate::{
    ApiErrorKind, Attachment, Event, ExportCopy, GroupDescription, Host, KeyRing, MirrorExports, MirrorRole,
    Name, ProjectName, Reason, SecretHash, TargetCopy, Withheld,
};

/// The size up to which the copy for a group always fits, in bytes. Only admins create mirrors, and a cluster has at most
/// [`MIRRORS_MAX`](crate::MIRRORS_MAX), so these take at most 16 MiB.
const RESERVED_COPY_BYTES: usize = 16 << 10;

/// The space for what the copies from one remote have beyond [`RESERVED_COPY_BYTES`], in bytes. Each project gets its
/// [`share`] of it.
const SHARED_COPY_BYTES: usize = 16 << 20;

/// Maximum number of attachments that a group remembers.
const DETACHED_MAX: usize = 4096;

impl Mirrors {
    /// Returns what the mirror of `group` has to export it, if it has anything.
    pub fn exports_of(&self, group: &Name) -> Option<&MirrorExports> {
        self.exports.get(group)
    }

    /// Changes the record of `group`, which must be mirrored.
    pub(crate) fn update_exports(&mut self, group: &Name, change: impl FnOnce(&mut MirrorExports)) {
        let mut record = self.exports.remove(group).unwrap_or_default();
        change(&mut record);
        if record != MirrorExports::default() {
            self.exports.insert(group.clone(), record);
        }
    }

    /// Checks that an operator may change the labels of `group`.
    pub(crate) fn check_own_labels(&self, group: &Name) -> Result<(), Reason> {
        let Some(mirror) = self.all().get(group).filter(|it| it.role == MirrorRole::Replica) else {
            return Ok(());
        };
        Err(Reason::new(ApiErrorKind::Conflict, "a replica has the labels of its primary")
            .hint(format!("change them on remote {}", mirror.remote)))
    }

    /// Stores the `description` that the worker of a replica has fetched in `epoch`.
    pub(crate) fn receive(&mut self, group: &Name, epoch: u64, description: &GroupDescription) -> Outcome {
        let mirror = self.find(group)?;
        require(mirror.epoch == epoch && mirror.role == MirrorRole::Replica, CHANGED)?;
        let copy_bytes = description.exports.iter().flatten().next().map_or(Ok(0), ExportCopy::check)?;
        // A copy that does not grow needs no space, even if other projects have taken more since it was stored.
        if copy_bytes > self.exports_of(group).map_or(0, |record| record.copy_bytes) {
            let others = self.with_remote(&mirror.remote).filter(|(other, _)| *other != group);
            let others = others.filter_map(|(other, _)| Some((other, self.exports_of(other)?.copy_bytes)));
            check_space(group, copy_bytes, others)?;
        }
        self.update_exports(group, |record| {
            record.labels = Some(description.labels.clone());
            match &description.exports {
                Ok(copy) => {
                    (record.copy, record.copy_bytes, record.failure) = (copy.clone(), copy_bytes, None)
                }
                Err(cause) => record.failure = Some(truncate_failure(cause)),
            }
        });
        Ok(vec![Event::MirrorChanged])
    }

    /// Brings the record and the labels of `group` in line with the role of its mirror, if it has one.
    pub(crate) fn align_exports(&mut self, catalog: &mut Catalog, group: &Name) -> Option<Event> {
        let role = self.all().get(group)?.role;
        let record = self.exports_of(group)?;
        let labels = record.labels.clone().filter(|_| catalog.groups().contains_key(group));
        let is_stepping_down = matches!(role, MirrorRole::HandingOver | MirrorRole::Demoting);
        let is_cancelled = record.is_activation_due && role != MirrorRole::Promoting;
        if labels.is_some() || is_stepping_down || is_cancelled {
            self.update_exports(group, |record| {
                record.is_activation_due &= !is_cancelled;
                record.labels.take_if(|_| labels.is_some());
                if is_stepping_down {
                    let shares_secrets = record.shares_secrets;
                    let detached = std::mem::take(&mut record.detached);
                    *record = MirrorExports { shares_secrets, detached, ..MirrorExports::default() };
                }
            });
        }
        catalog.set_labels(group, labels?)
    }

    /// Returns the attachments of `group`, with those that it remembers and could get back.
    fn attachments(&self, catalog: &Catalog, exports: &Exports, group: &Name) -> Vec<Attachment> {
        let mut found = BTreeMap::new();
        for known in self.exports_of(group).into_iter().flat_map(|record| &record.detached) {
            let target = exports.targets().get(&known.target).filter(|it| it.id == known.target_id);
            if target.is_some_and(|it| it.nsid_of(known.volume).is_none())
                && catalog.volumes().contains_key(&known.volume)
            {
                found.insert((&known.target, known.nsid), known.clone());
            }
        }
        for volume in catalog.visible_volumes_of(group) {
            // A driver names its targets after the volume's UUID. They are locks, which it takes again where it runs.
            let uuid = volume.id.0.simple().to_string();
            for (name, nsid) in exports.attachments(volume.id) {
                if !name.as_str().contains(&uuid) {
                    let target = name.clone();
                    let target_id = exports.targets()[name].id;
                    found.insert((name, nsid), Attachment { target, target_id, nsid, volume: volume.id });
                }
            }
        }
        found.into_values().collect()
    }

    /// Implements [`ExportChange::RememberAttachments`](crate::ExportChange).
    pub(crate) fn remember_attachments(
        &mut self,
        catalog: &Catalog,
        exports: &Exports,
        group: &Name,
    ) -> Outcome {
        self.find(group)?;
        let attachments = self.attachments(catalog, exports, group);
        if attachments.len() > DETACHED_MAX {
            let cause = format!("the group has more than {DETACHED_MAX} attachments");
            return Err(Reason::new(ApiErrorKind::Limit, cause).hint("detach its volumes by hand"));
        }
        self.update_exports(group, |record| record.detached = attachments);
        Ok(vec![Event::MirrorChanged])
    }

    /// Returns what the remote may know about `group`. The secrets are plain if it may read them, and else withheld.
    ///
    /// # Errors
    /// If the group is not mirrored, or `keys` lacks the master key.
    pub fn describe(
        &self,
        catalog: &Catalog,
        exports: &Exports,
        keys: &KeyRing,
        group: &Name,
    ) -> Result<GroupDescription, Reason> {
        let mirror = self.find(group)?;
        let record = self.exports_of(group);
        let labels = catalog.find_group(group)?.labels.clone();
        let mut copy = ExportCopy::default();
        for Attachment { target: name, nsid, volume, .. } in self.attachments(catalog, exports, group) {
            let target = &exports.targets()[&name];
            let entry = copy.targets.entry(name).or_insert_with(|| TargetCopy {
                volumes: BTreeMap::new(),
                hosts: target.access.hosts.clone(),
                tls: target.tls,
                any_host: target.access.any_host,
                read_only: target.read_only,
                has_listen: !target.listen.is_empty(),
            });
            entry.volumes.insert(nsid, mirror.volume_key(volume));
        }
        if copy.targets.is_empty() && record.is_some_and(|it| it.copy.is_some()) {
            return Ok(GroupDescription { labels, exports: Ok(None) });
        }
        let shares_secrets = record.is_some_and(|it| it.shares_secrets);
        for name in copy.targets.values().flat_map(|target| &target.hosts) {
            copy.hosts
                .entry(name.clone())
                .or_insert_with(|| portable(&exports.hosts()[name], shares_secrets));
        }
        let copy = copy.revealed(keys)?;
        Ok(GroupDescription { labels, exports: copy.check().map(|_| Some(copy)).map_err(|it| it.cause) })
    }

    /// Returns the group and the name of each copied host.
    pub(crate) fn copied_hosts(&self) -> impl Iterator<Item = (&Name, &Name)> {
        let copies = self.exports.iter().filter_map(|(group, record)| Some((group, record.copy.as_ref()?)));
        copies.flat_map(|(group, copy)| copy.hosts.keys().map(move |host| (group, host)))
    }

    /// Returns the secrets of a copied host, if it exists.
    pub(crate) fn copied_secrets(&mut self, group: &Name, host: &Name) -> Option<Secrets<'_>> {
        self.exports.get_mut(group)?.copy.as_mut()?.hosts.get_mut(host).map(Host::secrets_mut)
    }
}

/// Returns `host` without what belongs to this cluster.
fn portable(host: &Host, shares_secrets: bool) -> Host {
    let mut copy = Host { id: Uuid::nil(), node: None, created_ms: 0, provenance: None, ..host.clone() };
    for (index, secret) in copy.secrets_mut().into_iter().enumerate() {
        if !shares_secrets || secret.withheld().is_some() {
            // The trace does not depend on the secret. Those of one host must differ, like its secrets.
            secret.withhold(Withheld::new(&SecretHash::of(&[]), &[index as u8]));
        }
    }
    copy
}

/// Checks that a copy for `group` fits in addition to those of the `others` from the same remote.
fn check_space<'a>(
    group: &Name,
    copy_bytes: usize,
    others: impl Iterator<Item = (&'a Name, usize)>,
) -> Result<(), Reason> {
    // The project need not exist here: its tenant is one of the remote.
    let project = ProjectName::of(group.as_str());
    let mut free_bytes = SHARED_COPY_BYTES;
    let mut held_bytes = 0;
    for (other, bytes) in others {
        let bytes = bytes.saturating_sub(RESERVED_COPY_BYTES);
        free_bytes = free_bytes.saturating_sub(bytes);
        if project.as_ref().is_some_and(|it| it.contains(other.as_str())) {
            held_bytes += bytes;
        }
    }
    let added_bytes = copy_bytes.saturating_sub(RESERVED_COPY_BYTES);
    let cause = match project {
        Some(project) if !share::fits(held_bytes, added_bytes, free_bytes) => {
            format!(
                "the targets and hosts of the groups {project}.* need more than their share of the space for copies"
            )
        }
        _ if added_bytes > free_bytes => {
            format!("the remote's targets and hosts need more than {} MiB", SHARED_COPY_BYTES >> 20)
        }
        _ => return Ok(()),
    };
    Err(Reason::new(ApiErrorKind::Limit, cause))
}

#[cfg(test)]
mod tests {
    use super::{RESERVED_COPY_BYTES, SHARED_COPY_BYTES, check_space};
    use crate::EXPORT_COPY_BYTES_MAX;
    use crate::testing::name;

    #[test]
    fn no_number_of_projects_takes_the_space_for_the_copy_of_another() {
        let mut copies = Vec::new();
        let mut store = |group: String, bytes: usize| {
            let others = copies.iter().map(|(other, bytes)| (other, *bytes));
            let fits = check_space(&name(&group), bytes, others).is_ok();
            copies.extend(fits.then(|| (name(&group), bytes)));
            fits
        };
        let mut counts = Vec::new();
        for prefix in ["a.", "b.", "c.", "d.", "e.", "f.", "g.", "no-project-"] {
            let fits = |number: &usize| store(format!("{prefix}{number}"), EXPORT_COPY_BYTES_MAX);
            counts.push((0..).take_while(fits).count());
        }
        assert_eq!(counts, [34, 17, 8, 4, 2, 1, 1, 1]);
        let left_bytes = SHARED_COPY_BYTES % (EXPORT_COPY_BYTES_MAX - RESERVED_COPY_BYTES);
        assert!(store("rest".into(), RESERVED_COPY_BYTES + left_bytes));
        for group in ["shop.db", "db"] {
            assert!(
                !store(group.into(), RESERVED_COPY_BYTES + 1) && store(group.into(), RESERVED_COPY_BYTES)
            );
        }
    }
}
