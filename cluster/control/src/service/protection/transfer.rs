//! Reads of snapshots and writes to importing groups, from any node. The owner of the group validates and performs
//! them. `docs/design/transfer.md` has the design.

use std::time::Duration;

use ashlar_env::Env;
use ashlar_state::{ApiErrorKind, Group, GroupId, Reason, Snapshot, Volume, VolumeId};

use crate::service::message::{Request, Response, Transfer, unexpected_response};
use crate::service::replica::Replica;
use crate::service::storage::transfer::{ChangesQuery, ImportWrite, SnapshotRead, not_found, owned_group};
use crate::service::{ControlHandle, Diff, Storage, Transfers};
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
    let state = replica.state();
    let phase = replica.handle().phase();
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
    let expected = total_bytes(&write.extents);
    let actual = write.data.len() as u64;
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
