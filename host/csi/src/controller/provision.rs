//! Creation, cloning and deletion of volumes.

use std::collections::BTreeMap;

use ashlar_api::{GroupView, UpdateGroupRequest, UpdateVolumeRequest, VolumeView};
use ashlar_attach::{Access, OWNER_LABEL, Takeover, VolumeOptions};
use ashlar_state::STRIPED_BYTES_MIN;
use tonic::Code;
use uuid::Uuid;

use super::Controller;
use super::snapshots::{self, VolumeSnapshot};
use crate::error::{Error, Result, lock};
use crate::grouping::Grouping;
use crate::ids::{self, SnapshotId, existing_volume_id};
use crate::proto::*;
use crate::request::{Capability, Sizes, creation_options};
use crate::topology;

const DEFAULT_SIZE_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u32 = 512;
/// The parameters that the node service needs, and that the cluster does not store.
const CONTEXT_KEYS: [&str; 2] = ["fs", "transport"];

/// A validated `CreateVolume` request.
struct NewVolume<'a> {
    /// The volume's name in the cluster, and that of its group. They are equal unless the volume shares its group.
    name: String,
    group: String,
    options: VolumeOptions,
    sizes: Sizes,
    /// The minimum size of its file system.
    needed_bytes: u64,
    /// A [temporary](SnapshotId::temporary) snapshot if the source is a volume.
    source: Option<SnapshotId>,
    preferred_node: Option<&'a str>,
}

impl<'a> NewVolume<'a> {
    fn parse(request: &'a CreateVolumeRequest, controller: &Controller) -> Result<Self> {
        let Controller { cluster, prefix, segments, .. } = controller;
        let own_name = ids::volume_name(prefix, &request.name)?;
        let Grouping { group, other_parameters } = Grouping::parse(&request.parameters)?;
        let shared_group = group.map(|group| ids::volume_name(prefix, &group)).transpose()?;
        let options = creation_options(&other_parameters, &request.mutable_parameters)?;
        let capabilities = Capability::parse_all(&request.volume_capabilities, &options)?;
        let needed_bytes = capabilities.iter().map(Capability::min_bytes).max();
        let needed_bytes = needed_bytes.ok_or_else(|| Error::missing("volume_capabilities"))?;
        let sizes = Sizes::parse(request.capacity_range.as_ref())?;
        let source =
            request.volume_content_source.as_ref().map(|it| parse_source(it, &own_name)).transpose()?;
        let preferred_node = topology::place(segments, request.accessibility_requirements.as_ref())?;
        // A content source overrides the template of a storage class.
        let snapshot = options.snapshot.filter(|_| source.is_none());
        let shared = capabilities.iter().any(Capability::is_share);
        let options = VolumeOptions { snapshot, shared, ..options };
        let is_blank = source.is_none() && options.snapshot.is_none();
        if is_blank && capabilities.iter().all(|it| it.access == Access::ReadOnly) {
            return Err(Error::invalid(
                "a read-only volume would stay empty; give it a snapshot or a volume as its source",
            ));
        }
        let group = cluster.qualify(shared_group.as_ref().unwrap_or(&own_name))?;
        let name = if shared_group.is_some() { format!("{group}/{own_name}") } else { group.clone() };
        Ok(Self { name, group, options, sizes, needed_bytes, source, preferred_node })
    }

    /// Returns the size of a volume without a content source; `None` for that of its template.
    fn size_bytes(&self) -> Result<Option<u64>> {
        let Sizes { min_bytes, max_bytes } = self.sizes;
        let limit_bytes = max_bytes - max_bytes % u64::from(BLOCK_BYTES);
        let default_bytes = match (min_bytes, &self.options.snapshot) {
            (0, Some(_)) if max_bytes == ashlar_state::VOLUME_BYTES_MAX => return Ok(None),
            (0, Some(_)) => limit_bytes,
            (0, None) => limit_bytes.min(DEFAULT_SIZE_BYTES),
            _ => 0,
        };
        self.sizes.smallest(self.needed_bytes.max(default_bytes), BLOCK_BYTES).map(Some)
    }
}

fn parse_source(source: &VolumeContentSource, name: &str) -> Result<SnapshotId> {
    match (&source.snapshot, &source.volume) {
        (Some(SourceId { id }), None) => SnapshotId::parse(id)?
            .filter(|it| !it.is_temporary())
            .ok_or_else(|| Error::not_found("snapshot", id)),
        (None, Some(SourceId { id })) => Ok(SnapshotId::temporary(existing_volume_id(id)?, name)),
        _ => Err(Error::invalid("the content source must be either a snapshot or a volume")),
    }
}

impl Controller {
    pub(crate) fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse> {
        let new = NewVolume::parse(&request, self)?;
        let _guard = lock(&self.locks, format!("volume {}", new.name))?;
        // Waits, because the claims of one pod arrive together. No call waits for this lock while it holds one that this call
        // may wait for.
        let _group_guard = self.locks.lock(&format!("group {}", new.group));
        self.owner.check_name(&new.name)?;
        let volume = match new.source.as_ref().filter(|source| source.is_temporary()) {
            Some(temporary) => {
                // Waits, so that concurrent clones of one volume do not abort each other.
                let _source_guard = self.locks.lock(&temporary.volume.to_string());
                let created = self.provision(&new);
                self.remove_snapshot(temporary).and(created)?
            }
            None => self.provision(&new)?,
        };
        tracing::info!(volume = %volume.id, name = volume.name, "volume created");
        let is_share = new.options.shared;
        let mut volume_context = request.parameters;
        let content_source = request.volume_content_source;
        volume_context.retain(|key, _| CONTEXT_KEYS.contains(&key.as_str()));
        // A share has the same directories under all access modes, so a single node must use it as a share too.
        volume_context.extend(is_share.then(|| ("shared".to_owned(), "true".to_owned())));
        Ok(CreateVolumeResponse {
            volume: Some(Volume { volume_context, content_source, ..self.describe(&volume) }),
        })
    }

    fn provision(&self, new: &NewVolume<'_>) -> Result<VolumeView> {
        let mut options = self.owner.mark(new.options.clone());
        match (self.cluster.volume(&new.name)?, &new.source) {
            (Some(existing), _) => self.check_compatible(new, &existing)?,
            (None, None) => options.size_bytes = new.size_bytes()?,
            (None, Some(source)) => match self.prepare_source(source, new.sizes) {
                Ok((path, size_bytes)) => {
                    (options.snapshot, options.size_bytes) = (Some(path), Some(size_bytes))
                }
                Err(error) => {
                    // The orchestrator may not retry, and knows no ID by which to delete an interrupted clone.
                    self.cluster.discard_incomplete(&new.name)?;
                    return Err(error);
                }
            },
        }
        Ok(self.cluster.create(&new.name, &options, new.preferred_node)?)
    }

    /// Returns the cluster's name for `source`, and the size of its clone. Creates a temporary snapshot.
    fn prepare_source(&self, source: &SnapshotId, sizes: Sizes) -> Result<(String, u64)> {
        let not_found = || Error::not_found("snapshot", &source.to_string());
        if source.is_temporary() {
            snapshots::create(&self.cluster, &self.live_volume(source.volume)?, source)?;
        }
        let volume = self.find_volume(source.volume)?.ok_or_else(not_found)?;
        let snapshot = snapshots::find(&self.cluster, &volume, source)?.ok_or_else(not_found)?;
        let member = volume.name.rsplit('/').next().unwrap_or_default();
        let size_bytes = sizes.smallest(snapshot.size_bytes, volume.block_size_bytes)?;
        Ok((format!("{}/{member}", snapshot.cluster_name), size_bytes))
    }

    /// Compares size and content source. The source may have been deleted since the first call.
    fn check_compatible(&self, new: &NewVolume<'_>, existing: &VolumeView) -> Result<()> {
        let origin = existing.cloned_from().and_then(|it| it.trim_end_matches(" (deleted)").split_once('@'));
        let has_source = match (&new.source, origin) {
            (Some(source), Some((group, name))) => {
                ids::split_source(name).0 == source.name
                    && self.cluster.volume_by_id(source.volume)?.is_none_or(|it| it.group == group)
            }
            (Some(_), None) => false,
            (None, origin) => origin.is_some() == new.options.snapshot.is_some(),
        };
        if has_source && new.sizes.contains(existing.size_bytes) {
            return Ok(());
        }
        let property = if has_source { "size" } else { "content source" };
        Err(Error::new(Code::AlreadyExists, format!("volume {} exists with another {property}", new.name)))
    }

    pub(crate) fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse> {
        if let Some(id) = ids::volume_id(&request.volume_id)? {
            let _guard = lock(&self.locks, id)?;
            self.find_volume(id)?.map_or(Ok(()), |volume| self.delete_or_retain(&volume))?;
        }
        Ok(DeleteVolumeResponse {})
    }

    /// Deletes the retained volumes in the group of the volume `id` that no permanent snapshot contains any more.
    pub(super) fn release_retained(&self, id: Uuid) -> Result<()> {
        let Some(volume) = self.find_volume(id)? else { return Ok(()) };
        let mut names = self.cluster.call(|client| client.group(&volume.group))?.volumes;
        names.retain(|name| ids::is_retained_name(name));
        // A retry finds the group through `id`, so that volume goes last.
        names.sort_by_key(|name| *name == volume.name);
        for name in names {
            if let Some(volume) =
                self.cluster.volume(&name)?.filter(|it| ids::is_retained(it) && !it.protected)
            {
                self.delete_or_retain(&volume)?;
            }
        }
        Ok(())
    }

    /// Deletes a volume. One that has permanent snapshots is retained for them, and deleted with the last.
    fn delete_or_retain(&self, volume: &VolumeView) -> Result<()> {
        ashlar_attach::Cluster::check_unprotected(volume)?;
        // The API addresses volumes by name, so the name must not be reused meanwhile.
        let _guard = lock(&self.locks, format!("volume {}", volume.name))?;
        let _group_guard = lock(&self.locks, format!("group {}", volume.group))?;
        let has_permanent = |volume: &VolumeView| {
            let cutoff_ms = ids::split_cutoff(&volume.name).1.unwrap_or(u64::MAX);
            let needs_volume = |it: &VolumeSnapshot| it.id.is_permanent() && it.created_ms <= cutoff_ms;
            snapshots::of_volume(&self.cluster, volume).map(|all| all.iter().any(needs_volume))
        };
        let (mut volume, is_needed) = (volume.clone(), has_permanent(volume)?);
        let group = self.cluster.call(|client| client.group(&volume.group))?;
        let is_last = group.volumes.iter().all(|name| *name == volume.name || ids::is_retained_name(name));
        if is_needed || (is_last && group.volumes.len() > 1) {
            self.cluster.vacate(&volume, Takeover::Never)?;
            if is_last {
                volume = self.retire_group(&group, &volume)?;
            }
        }
        if is_needed {
            volume = self.retain(&volume, &group, is_last)?;
            // Another controller may have deleted the last snapshot before it could see the new name.
            if has_permanent(&volume)? {
                tracing::info!(volume = %volume.id, "deleted volume retained for its snapshots");
                return Ok(());
            }
        }
        self.cluster.delete_exactly(&volume, Takeover::Never)?;
        tracing::info!(volume = %volume.id, name = volume.name, "volume deleted");
        Ok(())
    }

    /// Ends the protection of a group whose `last` volume in use is being deleted, and frees the group's name. Returns that volume.
    fn retire_group(&self, group: &GroupView, last: &VolumeView) -> Result<VolumeView> {
        // No selector must find it any more.
        let mut labels: BTreeMap<_, _> = group.labels.keys().map(|key| (key.clone(), None)).collect();
        labels.insert(OWNER_LABEL.to_owned(), Some(self.owner.deleted_label()));
        let request = UpdateGroupRequest { labels, ..Default::default() };
        self.cluster.call(|client| client.update_group(&group.name, &request))?;
        self.cluster.stop_protection(&group.name)?;
        if !ids::is_retained_name(&group.name) {
            let name = self.cluster.qualify(&ids::retained_name(last.id))?;
            // A repetition cannot rename another group, because the new name is then taken.
            self.cluster.call(|client| client.rename_group(&group.name, &name))?;
        }
        let gone = || Error::new(Code::Aborted, format!("volume {} changed concurrently; retry", last.id));
        self.cluster.volume_by_id(last.id)?.ok_or_else(gone)
    }

    /// Frees the name of a volume, and all its data that no permanent snapshot contains. Automatic snapshots stay as long as
    /// another volume of the `group` is in use.
    fn retain(&self, volume: &VolumeView, group: &GroupView, is_last: bool) -> Result<VolumeView> {
        let mut volume = volume.clone();
        if !ids::is_retained(&volume) {
            let name = Some(format!("{}/{}", volume.group, ids::retained_name(volume.id)));
            let rename = UpdateVolumeRequest { name, ..Default::default() };
            // A repetition cannot rename another volume, because the new name is then taken.
            volume = self.cluster.call(|client| client.update_volume(&volume.name, &rename))?;
        }
        let is_spare = |it: &&VolumeSnapshot| it.id.is_temporary() || is_last && !it.id.is_permanent();
        let all = snapshots::of_volume(&self.cluster, &volume)?;
        all.iter().filter(is_spare).try_for_each(|snapshot| snapshot.delete(&self.cluster))?;
        // The cutoff follows the first rename, after which no controller takes a snapshot for this volume's sake.
        if let (name, None) = ids::split_cutoff(&volume.name)
            && let Some(cutoff_ms) = all.iter().map(|it| it.created_ms).max().filter(|_| !is_last)
        {
            let rename =
                UpdateVolumeRequest { name: Some(ids::with_cutoff(name, cutoff_ms)), ..Default::default() };
            volume = self.cluster.call(|client| client.update_volume(name, &rename))?;
        }
        // Snapshots keep their own sizes.
        let min_bytes = match group.lanes {
            0 | 1 => volume.block_size_bytes.into(),
            _ => STRIPED_BYTES_MIN.min(volume.size_bytes),
        };
        let shrink =
            UpdateVolumeRequest { size_bytes: Some(min_bytes), allow_shrink: true, ..Default::default() };
        Ok(self.cluster.call(|client| client.update_volume(&volume.name, &shrink))?)
    }
}
