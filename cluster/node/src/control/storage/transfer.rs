//! Reads of snapshots and writes of imports, on the lanes of a group. See `docs/design/transfer.md`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_api::ExtentView;
use ashlar_control::service::{
    ChangesQuery, ControlHandle, Diff, ImportWrite, LocalBoxFuture, SnapshotRead, TRANSFER_BYTES_MAX,
    Transfers,
};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneError, VolumeNumber};
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::{DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::stripes::{STRIPE_BYTES, Stripes};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Clock, Instant};
use ashlar_state::{ApiErrorKind, Backing, GroupId, Reason};

use super::diff::{BLOCK_BYTES, merge, page};
use super::dispatch::Dispatcher;
use super::error::reason;
use super::placement::GroupLane;
use crate::data::engine::snapshot_number;
use crate::data::interface::{DynEngine, DynLane};
use crate::data::{Claim, Writer};
use crate::platform::Platform;

/// Maximum size of one write to a lane, in bytes.
const PIECE_BYTES: u64 = 256 << 10;
/// Maximum number of concurrent writes of one request to a lane. Small ones share a flush of the log.
const PIECES_IN_FLIGHT: usize = 32;
/// Maximum number of unfinished requests that write to one volume. On a hung disk, they outlive their callers.
const WRITES_PER_VOLUME_MAX: usize = 64;

const _: () = assert!(STRIPE_BYTES.is_multiple_of(PIECE_BYTES));

/// A part of a request that is contiguous in one lane.
struct Piece {
    lane: usize,
    /// Its place in the lane's part of the volume.
    range: ByteRange,
    /// Its offset in the request's data, in bytes.
    data_offset: usize,
}

/// Splits `extents` into pieces, in order.
fn split(extents: &[ExtentView], stripes: Stripes) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut data_offset = 0;
    for extent in extents {
        let mut at = extent.offset_bytes;
        let end = extent.offset_bytes + extent.length_bytes;
        while at < end {
            let ((lane, start), len) = (stripes.locate(at), (PIECE_BYTES - at % PIECE_BYTES).min(end - at));
            pieces.push(Piece { lane, range: ByteRange { start, len }, data_offset });
            at += len;
            data_offset += len as usize;
        }
    }
    pieces
}

/// A write that has its turn. The lanes share it, so its claim lasts until the last of them has finished.
struct ClaimedWrite {
    write: ImportWrite,
    control: ControlHandle,
    _claim: Claim,
}

/// The node's implementation of [`Transfers`].
pub(super) struct LaneTransfers<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    /// The time until which each importing group may be written without another check of the host reserve.
    admitted_until: RefCell<BTreeMap<GroupId, Instant>>,
}

impl<P: Platform> LaneTransfers<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Self {
        Self { env, dispatcher, control, admitted_until: RefCell::default() }
    }

    /// Refuses a write that needs new space, if a pool of `group` has only its host reserve left.
    async fn admit(&self, group: GroupId, write: &ImportWrite) -> Result<(), Reason> {
        let is_thick = write.authorize(&self.control.state(), group)?.backing == Backing::Log { thick: true };
        let began = self.env.now();
        let is_admitted = self.admitted_until.borrow().get(&group).is_some_and(|until| began < *until);
        if is_admitted || is_thick || write.data.is_empty() {
            return Ok(());
        }
        let interval = self.control.check_space(group, 0).await?;
        let now = self.env.now();
        let mut admitted_until = self.admitted_until.borrow_mut();
        admitted_until.retain(|_, until| now < *until);
        // A node that is slow to answer costs the import at most half of its time.
        admitted_until.insert(group, now.plus(interval.max(now.since(began))));
        Ok(())
    }

    /// Returns the striping of an open group. A call to the lanes of any other group would place them.
    fn stripes(&self, id: GroupId) -> Result<Stripes, Reason> {
        let state = self.control.state();
        let placement = self.dispatcher.placement();
        let (_, group) = state.catalog().group_by_id(id).ok_or_else(not_open)?;
        let lanes = usize::from(group.policy.lanes);
        let is_placed = placement.lanes(id).len() == lanes
            && group.lanes().all(|lane| placement.reactor_of(LaneKey(lane.0)).is_some());
        if is_placed { Ok(Stripes::of_bytes(lanes)) } else { Err(not_open()) }
    }
}

impl<P: Platform> Transfers for LaneTransfers<P> {
    fn changes(&self, group: GroupId, query: ChangesQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>> {
        Box::pin(async move {
            self.stripes(group)?;
            let pages = self.dispatcher.on_group(group, async move |engine, part| {
                changes_of_part(engine, part, query).await.map(|page| (part, page))
            });
            let pages = pages.await?.into_iter().collect::<Result<Vec<_>, _>>().map_err(reason)?;
            Ok(merge(pages, query.extents_max))
        })
    }

    fn read(&self, group: GroupId, read: SnapshotRead) -> LocalBoxFuture<'_, Result<Vec<u8>, Reason>> {
        Box::pin(async move {
            let pieces = split(&read.extents, self.stripes(group)?);
            let parts = self
                .dispatcher
                .on_group(group, async move |engine, part| read_part(engine, part, &read).await);
            let mut parts = parts.await?.into_iter().collect::<Result<Vec<_>, _>>().map_err(reason)?;
            let first = pieces.first().map_or(0, |piece| piece.lane);
            if pieces.iter().all(|piece| piece.lane == first) {
                return Ok(parts.swap_remove(first));
            }
            let mut unread: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            let slices = pieces.iter().map(|piece| {
                unread[piece.lane]
                    .split_off(..piece.range.len as usize)
                    .expect("the lane has read its pieces")
            });
            Ok(slices.collect::<Vec<_>>().concat())
        })
    }

    fn write(&self, group: GroupId, write: ImportWrite) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(async move {
            self.admit(group, &write).await?;
            let reactors = self.dispatcher.reactors();
            let volume = VolumeId(write.volume.0);
            // This precedes the claim, because a gate may be waiting for the claims.
            reactors.drain_gates(&[volume]).await;
            // The claim precedes the check, so whatever follows the end of the session finds the claim.
            let claim = reactors.claims().add(volume, Writer::Import(write.session));
            write.authorize(&self.control.state(), group)?;
            if reactors.claims().imports(volume) > WRITES_PER_VOLUME_MAX {
                let cause = format!("{WRITES_PER_VOLUME_MAX} writes to the volume are still in progress");
                return Err(
                    Reason::new(ApiErrorKind::Unavailable, cause).hint("see `ashlar status`, then retry")
                );
            }
            claim.turn().await;
            self.stripes(group)?;
            let write = Arc::new(ClaimedWrite { write, control: self.control.clone(), _claim: claim });
            let parts = self
                .dispatcher
                .on_group(group, async move |engine, part| write_part(engine, part, &write).await);
            parts.await?.into_iter().collect::<Result<(), Reason>>()
        })
    }
}

fn not_open() -> Reason {
    Reason::new(ApiErrorKind::Unavailable, "the volume is not open").hint("see `ashlar status`, then retry")
}

fn find_volume(
    engine: &dyn DynEngine,
    part: GroupLane,
    volume: ashlar_state::VolumeId,
) -> Result<(Box<dyn DynLane>, VolumeNumber), LaneError> {
    let lane = engine.lanes().lane(part.key).ok_or(LaneError::Closed)?;
    let number = lane.number_of(VolumeId(volume.0)).ok_or(LaneError::NoVolume)?;
    Ok((lane, number))
}

async fn changes_of_part(
    engine: &dyn DynEngine,
    part: GroupLane,
    query: ChangesQuery,
) -> Result<Diff, LaneError> {
    let (lane, volume) = find_volume(engine, part, query.volume)?;
    let from = query.from.map(snapshot_number);
    let to = snapshot_number(query.to);
    let offset_bytes = part.part_bytes(query.offset_bytes);
    let (ranges, next) =
        lane.snapshot_changes(volume, from, to, offset_bytes / BLOCK_BYTES, query.extents_max).await?;
    Ok(page(&ranges, next, offset_bytes, query.extents_max))
}

async fn read_part(
    engine: &dyn DynEngine,
    part: GroupLane,
    read: &SnapshotRead,
) -> Result<Vec<u8>, LaneError> {
    let (lane, volume) = find_volume(engine, part, read.volume)?;
    let pieces = split(&read.extents, part.stripes).into_iter().filter(|piece| piece.lane == part.index);
    let ranges: Vec<_> = pieces.map(|piece| piece.range).collect();
    lane.read_snapshot(volume, snapshot_number(read.snapshot), &ranges).await
}

/// Writes below the volume layer, so that neither reservations nor the read-only flag apply.
async fn write_part(engine: &dyn DynEngine, part: GroupLane, claimed: &ClaimedWrite) -> Result<(), Reason> {
    let ClaimedWrite { write, control, .. } = claimed;
    // Called for each piece: the lane may have been reopened after another owner has served a later session.
    let current_disk = || {
        let size_bytes = part.part_bytes(write.authorize(&control.state(), part.group)?.size_bytes);
        let disk = engine.served_disk(part.part_id(VolumeId(write.volume.0)));
        disk.filter(|disk| disk.info().size_bytes == size_bytes).ok_or_else(not_open)
    };
    let zeros = write.zeros.iter().map(|extent| {
        let start = part.part_bytes(extent.offset_bytes);
        (ByteRange { start, len: part.part_bytes(extent.offset_bytes + extent.length_bytes) - start }, None)
    });
    let pieces = split(&write.extents, part.stripes).into_iter().filter(|piece| piece.lane == part.index);
    let pieces = pieces.map(|piece| (piece.range, Some(piece.data_offset)));
    let steps: Vec<_> = zeros.filter(|(range, _)| range.len > 0).chain(pieces).collect();
    // Hosts that wait for this write may hold all buffers of the reactor.
    let buffers = engine.new_buffers(PoolPlan::for_bytes(TRANSFER_BYTES_MAX));
    let perform = async |(range, data_offset): (ByteRange, Option<usize>)| -> Result<(), Reason> {
        let Some(offset) = data_offset else {
            return current_disk()?.discard(range).await.map_err(write_reason);
        };
        let mut buf = buffers.alloc(range.len as usize).await;
        buf.copy_from_slice(&write.data[offset..offset + range.len as usize]);
        current_disk()?.write(range.start, buf.freeze(), Durability::Fua).await.map_err(write_reason)
    };
    for batch in steps.chunks(PIECES_IN_FLIGHT) {
        join(batch.iter().map(|step| perform(*step))).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

fn write_reason(error: DiskError) -> Reason {
    match error {
        DiskError::Gone => not_open(),
        DiskError::NoSpace => Reason::new(ApiErrorKind::NoSpace, "the pool is full")
            .hint("delete or unmap data, or add a device with `ashlar device add PATH --node NODE`"),
        error => Reason::new(ApiErrorKind::Failed, error.to_string()).hint("see `ashlar status`"),
    }
}
