//! Reads of snapshots and writes to importing groups, from any node. The owner of the group validates and performs
//! them. `docs/design/transfer.md` has the design.

use std::time::Duration;

use ashlar_env::Env;
use ashlar_state::{ApiErrorKind, Group, GroupId, Name, Reason, Snapshot, State, Volume, VolumeId};
use serde::{Deserialize, Serialize};

use crate::service::peer::{Request, Response, unexpected_response};
use crate::service::replica::Replica;
use crate::service::{ControlHandle, Diff, LocalBoxFuture, Storage};
use ashlar_api::{ExtentView, Phase};

/// Maximum amount of data in one read or write, in bytes.
pub const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// Maximum number of extents in each list of a read or write.
pub const TRANSFER_EXTENTS_MAX: usize = 256;
/// Maximum total length of the zero extents of one write, in bytes.
pub const TRANSFER_ZERO_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of extents in a page of changes.
const CHANGES_MAX: usize = 1 << 16;
/// The time limit on the owner. It is shorter than that of a call between nodes.
const TIMEOUT: Duration = Duration::from_secs(25);

/// The arguments of [`ControlHandle::snapshot_changes`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangesQuery {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot to compare with, or `None` for zeros.
    pub from: Option<u64>,
    /// The snapshot whose extents are listed.
    pub to: u64,
    /// Start offset in the volume, in bytes.
    pub offset_bytes: u64,
    /// Maximum number of extents.
    pub extents_max: usize,
}

/// The arguments of [`ControlHandle::read_snapshot`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRead {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot's sequence number.
    pub snapshot: u64,
    /// The extents to read.
    pub extents: Vec<ExtentView>,
}

/// The arguments of [`ControlHandle::write_import`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportWrite {
    /// The writer's session.
    pub session: u64,
    /// The volume.
    pub volume: VolumeId,
    /// The extents to write.
    pub extents: Vec<ExtentView>,
    /// Their concatenated contents. Between nodes, they follow the serialized request.
    #[serde(skip)]
    pub data: Vec<u8>,
    /// The extents to deallocate.
    pub zeros: Vec<ExtentView>,
}

impl std::fmt::Debug for ImportWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportWrite").field("session", &self.session).finish_non_exhaustive()
    }
}

impl ImportWrite {
    /// Returns the volume, if `state` lets this write change it.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`] if its session is fenced.
    pub fn authorize<'a>(&self, state: &'a State, group: GroupId) -> Result<&'a Volume, Reason> {
        let (name, _) = owned_group(state, group)?;
        state.imports().check_session(name, self.session)?;
        let volume =
            state.catalog().volumes().get(&self.volume).filter(|it| it.group() == *name && !it.is_base());
        volume.ok_or_else(|| not_found(format!("group {name} has no volume {}", self.volume)))
    }
}

/// The engine's side of transfers. The arguments have been validated. Every method may be called at any time, and may
/// be cancelled.
pub trait Transfers {
    /// Returns a page of changes, in whole 4 KiB blocks.
    fn changes(&self, group: GroupId, query: ChangesQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>>;

    /// Returns the concatenated contents of the extents.
    fn read(&self, group: GroupId, read: SnapshotRead) -> LocalBoxFuture<'_, Result<Vec<u8>, Reason>>;

    /// Writes durably, after all writes of hosts and of earlier sessions, and before those of later ones.
    fn write(&self, group: GroupId, write: ImportWrite) -> LocalBoxFuture<'_, Result<(), Reason>>;
}

/// A request to the owner of a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::service) enum Transfer {
    Changes(ChangesQuery),
    Read(SnapshotRead),
    Write(ImportWrite),
}

impl ControlHandle {
    /// Returns a page of the extents of `volume` in snapshot `to` that may differ from snapshot `from`. A copy of
    /// `from` that is resized and receives these extents equals `to`. Without `from`, or if that lacks the volume,
    /// returns all extents that may not be zero.
    ///
    /// An extent may read as zeros or be unchanged, and a page that is not the last may be empty.
    ///
    /// # Errors
    /// [`ApiErrorKind::NotFound`] if a snapshot was deleted, and [`ApiErrorKind::Unavailable`] if a retry may succeed.
    pub async fn snapshot_changes(
        &self,
        group: GroupId,
        volume: VolumeId,
        from: Option<u64>,
        to: u64,
        offset_bytes: u64,
        extents_max: usize,
    ) -> Result<Diff, Reason> {
        let query = ChangesQuery { volume, from, to, offset_bytes, extents_max };
        match self.transfer(group, Transfer::Changes(query)).await? {
            Response::Diff(diff) => Ok(diff),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the concatenated contents of `extents` of `volume` in `snapshot`. They must be aligned to the volume's
    /// blocks, and within [`TRANSFER_EXTENTS_MAX`] and [`TRANSFER_BYTES_MAX`].
    ///
    /// # Errors
    /// As for [`ControlHandle::snapshot_changes`].
    pub async fn read_snapshot(
        &self,
        group: GroupId,
        volume: VolumeId,
        snapshot: u64,
        extents: Vec<ExtentView>,
    ) -> Result<Vec<u8>, Reason> {
        let length_bytes = total_bytes(&extents);
        match self.transfer(group, Transfer::Read(SnapshotRead { volume, snapshot, extents })).await? {
            Response::Data(data) if data.len() as u64 == length_bytes => Ok(data),
            _ => Err(unexpected_response()),
        }
    }

    /// Durably writes `data` to `extents` of a volume of an importing group, and deallocates `zeros`. The limits are
    /// those of [`ControlHandle::read_snapshot`], and [`TRANSFER_ZERO_BYTES_MAX`]. Extents must not overlap.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`] if `session` is fenced. After any error, and if the future is dropped, parts of
    /// the write may still take effect, but only before everything that follows the end of the session.
    pub async fn write_import(
        &self,
        group: GroupId,
        session: u64,
        volume: VolumeId,
        extents: Vec<ExtentView>,
        data: Vec<u8>,
        zeros: Vec<ExtentView>,
    ) -> Result<(), Reason> {
        match self
            .transfer(group, Transfer::Write(ImportWrite { session, volume, extents, data, zeros }))
            .await?
        {
            Response::Done => Ok(()),
            _ => Err(unexpected_response()),
        }
    }

    async fn transfer(&self, group: GroupId, transfer: Transfer) -> Result<Response, Reason> {
        self.ask_owner(group, Request::Transfer { group, transfer }).await
    }
}

/// Performs `transfer` on the owner of `group`.
pub(in crate::service) async fn execute<E: Env>(
    replica: &Replica<E>,
    storage: &dyn Storage,
    group: GroupId,
    transfer: Transfer,
) -> Result<Response, Reason> {
    let (state, phase) = (replica.state(), replica.handle().phase());
    let unavailable = |what: String| {
        Reason::new(
            ApiErrorKind::Unavailable,
            format!("node {} {what}", state.membership().node_name(replica.id())),
        )
        .hint("see `ashlar status`, then retry")
    };
    if phase != Phase::Ready {
        return Err(unavailable(format!("is {}", phase.as_str())));
    }
    let engine = storage.transfers().ok_or_else(|| unavailable("has no storage engine".to_owned()))?;
    let work = async {
        let (_, found) = owned_group(&state, group)?;
        if found.has_lanes() {
            replica.await_group(storage, group, found.epoch).await?;
        }
        match transfer {
            Transfer::Changes(query) => changes(engine, found, query).await.map(Response::Diff),
            Transfer::Read(read) => {
                let size_bytes = size_in(find_snapshot(found, read.snapshot)?, read.volume)?;
                let block_bytes = state.catalog().volumes()[&read.volume].block_size_bytes;
                check_extents(&read.extents, block_bytes, size_bytes, TRANSFER_BYTES_MAX as u64)?;
                engine.read(group, read).await.map(Response::Data)
            }
            Transfer::Write(write) => {
                check_write(&write, write.authorize(&state, group)?)?;
                // The targets must have withdrawn the volume from its former hosts.
                replica.reconciled(state.applied()).await;
                engine.write(group, write).await.map(|()| Response::Done)
            }
        }
    };
    let result = replica.timeout(TIMEOUT, work).await;
    result.unwrap_or_else(|| {
        Err(unavailable(format!("did not complete the transfer in {} s", TIMEOUT.as_secs())))
    })
}

async fn changes(engine: &dyn Transfers, group: &Group, query: ChangesQuery) -> Result<Diff, Reason> {
    let size_bytes = size_in(find_snapshot(group, query.to)?, query.volume)?;
    let from = query.from.map(|from| find_snapshot(group, from)).transpose()?;
    let from = from.filter(|from| from.volumes.contains_key(&query.volume)).map(|from| from.id);
    if query.offset_bytes >= size_bytes {
        return Ok(Diff::default());
    }
    let extents_max = query.extents_max.clamp(1, CHANGES_MAX);
    let mut diff = engine.changes(group.id, ChangesQuery { from, extents_max, ..query }).await?;
    diff.next_offset_bytes.take_if(|next| *next >= size_bytes);
    diff.extents.retain(|extent| extent.offset_bytes < size_bytes);
    if let Some(last) = diff.extents.last_mut() {
        last.length_bytes = last.length_bytes.min(size_bytes - last.offset_bytes);
    }
    Ok(diff)
}

fn not_found(cause: String) -> Reason {
    Reason::new(ApiErrorKind::NotFound, cause)
}

fn owned_group(state: &State, id: GroupId) -> Result<(&Name, &Group), Reason> {
    let (name, group) =
        state.catalog().group_by_id(id).ok_or_else(|| not_found("the group was deleted".to_owned()))?;
    if group.owner != state.local_node() {
        let cause = format!("group {name} has moved to node {}", state.membership().node_name(group.owner));
        return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry"));
    }
    Ok((name, group))
}

fn find_snapshot(group: &Group, id: u64) -> Result<&Snapshot, Reason> {
    group
        .snapshots
        .get(&id)
        .ok_or_else(|| not_found(format!("the snapshot with the number {id} was deleted")))
}

fn size_in(snapshot: &Snapshot, volume: VolumeId) -> Result<u64, Reason> {
    let size_bytes = snapshot.volumes.get(&volume).copied();
    size_bytes.ok_or_else(|| not_found(format!("snapshot {} has no volume {volume}", snapshot.name)))
}

fn total_bytes(extents: &[ExtentView]) -> u64 {
    extents.iter().map(|extent| extent.length_bytes).fold(0, u64::saturating_add)
}

fn check_write(write: &ImportWrite, volume: &Volume) -> Result<(), Reason> {
    check_extents(&write.extents, volume.block_size_bytes, volume.size_bytes, TRANSFER_BYTES_MAX as u64)?;
    check_extents(&write.zeros, volume.block_size_bytes, volume.size_bytes, TRANSFER_ZERO_BYTES_MAX)?;
    let (expected, actual) = (total_bytes(&write.extents), write.data.len() as u64);
    if expected != actual {
        let cause = format!("the extents have {expected} bytes, but the data has {actual}");
        return Err(Reason::new(ApiErrorKind::Invalid, cause));
    }
    Ok(())
}

fn check_extents(
    extents: &[ExtentView],
    block_bytes: u32,
    size_bytes: u64,
    bytes_max: u64,
) -> Result<(), Reason> {
    let is_invalid = |it: &&ExtentView| {
        !(it.offset_bytes | it.length_bytes).is_multiple_of(u64::from(block_bytes))
            || it.offset_bytes.checked_add(it.length_bytes).is_none_or(|end| end > size_bytes)
    };
    let cause = if extents.len() > TRANSFER_EXTENTS_MAX || total_bytes(extents) > bytes_max {
        format!("a transfer is limited to {TRANSFER_EXTENTS_MAX} extents with {bytes_max} bytes")
    } else if let Some(ExtentView { offset_bytes, length_bytes }) = extents.iter().find(is_invalid) {
        format!(
            "the {length_bytes} bytes at offset {offset_bytes} are not whole blocks of {block_bytes} bytes \
             within the volume's {size_bytes} bytes"
        )
    } else {
        return Ok(());
    };
    Err(Reason::new(ApiErrorKind::Invalid, cause))
}
