//! Answers the requests of remotes.
//!
//! A remote can read the recovery points, labels, targets and hosts of the groups that are mirrored with it, and create
//! an empty replica under an unused name. It can change nothing else, and never names an existing group.

use ashlar_api::Phase;
use ashlar_control::service::{Scope, status_view};
use ashlar_state::{
    ApiErrorKind, Group, MIRRORED_VOLUMES_MAX, Mirror, MirrorChange, MirroredVolume, Name, NewMirror,
    PointLayout, Reason, RecoveryPoint, SecretKey, Snapshot, State, VolumeId,
};
use uuid::Uuid;

use crate::service::{MirrorService, failed_step, require_master_key};
use crate::wire::{self, PAGE_EXTENTS_MAX, Request, Response, Side};

impl MirrorService {
    /// Answers a request that arrived through a [`Link`](crate::environment::Link) with `secret`.
    pub async fn serve(&self, secret: &SecretKey, request: &[u8]) -> Vec<u8> {
        wire::encode_response(self.answer(secret, request).await)
    }

    async fn answer(&self, secret: &SecretKey, request: &[u8]) -> Result<Response, Reason> {
        // A starting node has yet to find out whether its state was rolled back.
        if self.control.phase() != Phase::Ready {
            return Err(Reason::new(ApiErrorKind::Unavailable, "the node is starting or stopping"));
        }
        let state = self.current_state().await?;
        let unpaired = || Reason::new(ApiErrorKind::Unauthenticated, "it is not paired with this cluster");
        let remote = state.mirrors().remote_with_secret(secret).ok_or_else(unpaired);
        match wire::decode_request(request)? {
            Request::Pair(caller) => self.redeem(&state, secret, caller).await.map(|()| Response::Done),
            Request::Health => {
                remote?;
                let live = self.control.live(&state, Scope::Summary).await;
                let cluster = self.control.cluster_status().await?;
                Ok(Response::Health(status_view(&state, &live, Some(&cluster), Phase::Ready).health))
            }
            Request::Authorities => {
                remote?;
                let certificates = state
                    .membership()
                    .cluster()
                    .into_iter()
                    .flat_map(|cluster| cluster.certificates_for_remotes());
                Ok(Response::Authorities(certificates.map(<[u8]>::to_vec).collect()))
            }
            Request::UpdateAuthorities => {
                self.update_authorities(&state, remote?).await.map(Response::Trusted)
            }
            Request::Sides { id } => {
                let wanted =
                    state.mirrors().with_remote(remote?).filter(|(_, it)| id.is_none_or(|id| id == it.id));
                Ok(Response::Sides(wanted.map(|(group, it)| side_of(&state, group, it)).collect()))
            }
            Request::CheckEncryption => {
                remote.and_then(|_| require_master_key(&state)).map(|()| Response::Done)
            }
            Request::Invite { id, group, interval_ms } => {
                let remote = remote?;
                if state.mirrors().with_remote(remote).all(|(_, it)| it.id != id) {
                    let remote = remote.clone();
                    let volume_mask = self.new_uuid();
                    let new = NewMirror { id, remote, volume_mask, interval_ms, is_primary: false };
                    self.change(&group, MirrorChange::Create(new)).await.map_err(failed_step)?;
                }
                Ok(Response::Done)
            }
            Request::Layout { id, point, base } => {
                let source = Source::find(&state, remote?, id, &point, base.as_ref())?;
                let age_ms = self.runtime.now_ms().saturating_sub(source.point.time_ms);
                Ok(Response::Layout { layout: source.layout(&state)?, age_ms })
            }
            Request::Description { id } => {
                let found = state.mirrors().with_remote(remote?).find(|(_, it)| it.id == id);
                let (group, _) = found.ok_or_else(|| not_offered("group"))?;
                let description =
                    state.mirrors().describe(state.catalog(), state.exports(), self.control.keys(), group)?;
                Ok(Response::Description(Box::new(description)))
            }
            Request::Changes { id, point, base, volume, offset_bytes } => {
                let source = Source::find(&state, remote?, id, &point, base.as_ref())?;
                let volume = source.volume(volume)?;
                let from = source.base.map(|it| it.id);
                let to = source.snapshot.id;
                let page = self.control.snapshot_changes(
                    source.group.id,
                    volume,
                    from,
                    to,
                    offset_bytes,
                    PAGE_EXTENTS_MAX,
                );
                page.await.map(Response::Changes)
            }
            Request::Read { id, point, volume, extents } => {
                let source = Source::find(&state, remote?, id, &point, None)?;
                let data = self.control.read_snapshot(
                    source.group.id,
                    source.volume(volume)?,
                    source.snapshot.id,
                    extents,
                );
                data.await.map(Response::Data)
            }
        }
    }
}

fn side_of(state: &State, group: &Name, mirror: &Mirror) -> Side {
    let progress = &mirror.progress;
    let points =
        progress.points.iter().filter(|point| state.catalog().snapshot_of_point(group, point).is_some());
    Side {
        id: mirror.id,
        role: mirror.role,
        points: points.map(|point| point.name.clone()).collect(),
        interval_ms: mirror.interval_ms,
        is_paused: mirror.is_paused,
        is_final: progress.is_final,
        has_diverged: progress.has_diverged,
        failure: progress.failure.clone(),
        transfer_bytes: crate::views::transfer_bytes(mirror),
    }
}

/// A recovery point that a remote is entitled to read.
struct Source<'a> {
    mirror: &'a Mirror,
    group: &'a Group,
    point: &'a RecoveryPoint,
    snapshot: &'a Snapshot,
    base: Option<&'a Snapshot>,
}

impl<'a> Source<'a> {
    fn find(
        state: &'a State,
        remote: &'a Name,
        id: Uuid,
        point: &Name,
        base: Option<&Name>,
    ) -> Result<Self, Reason> {
        let found = state.mirrors().with_remote(remote).find(|(_, it)| it.id == id);
        let (group, mirror) = found.ok_or_else(|| not_offered("group"))?;
        let lookup = |name: &Name| {
            let point = mirror.progress.points.iter().find(|point| point.name == *name);
            let snapshot = point.and_then(|point| state.catalog().snapshot_of_point(group, point));
            point.zip(snapshot).ok_or_else(|| not_offered("snapshot"))
        };
        let (point, snapshot) = lookup(point)?;
        let base = base.map(lookup).transpose()?.map(|(_, snapshot)| snapshot);
        Ok(Self { mirror, group: &state.catalog().groups()[group], point, snapshot, base })
    }

    fn volume(&self, key: Uuid) -> Result<VolumeId, Reason> {
        let id = self.mirror.volume_id(key);
        if self.snapshot.volumes.contains_key(&id) { Ok(id) } else { Err(not_offered("volume")) }
    }

    fn layout(&self, state: &State) -> Result<PointLayout, Reason> {
        if self.snapshot.volumes.len() > MIRRORED_VOLUMES_MAX {
            let cause = format!("the group has more than {MIRRORED_VOLUMES_MAX} volumes");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let volumes = self.snapshot.volumes.iter().map(|(id, size_bytes)| {
            let volume = &state.catalog().volumes()[id];
            MirroredVolume {
                key: self.mirror.volume_key(*id),
                name: volume.name.as_str().split_once('/').and_then(|(_, name)| Name::parse(name).ok()),
                size_bytes: *size_bytes,
                block_size_bytes: volume.block_size_bytes,
                read_only: volume.read_only,
                is_incremental: self.base.is_some_and(|base| base.volumes.contains_key(id)),
            }
        });
        let policy = self.group.policy;
        Ok(PointLayout {
            volumes: volumes.collect(),
            compression: policy.compression,
            lanes: policy.lanes,
            tolerated_failures: self.group.policy.tolerated_failures(),
            encrypted: self.group.is_encrypted(),
        })
    }
}

fn not_offered(what: &str) -> Reason {
    Reason::new(ApiErrorKind::NotFound, format!("it mirrors no such {what} with this cluster"))
}
