//! Groups whose volumes are spread over several reactors. Each lane is a group of its own to the engine, with its own log and
//! one writer; what concerns all of them at one moment is done by the first one's reactor.

use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::api::ExtentView;
use ashlar_control::service::{Diff, DiffQuery};
use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane::LaneError;
use ashlar_engine::lane::multi_lane::{self, GroupMember, RestoreError};
use ashlar_engine::lane_set::PoolLane;
use ashlar_env::Clock;
use ashlar_env::stripes::{PARTS_MAX, Stripes, part_id};
use ashlar_env::units::VolumeId;
use ashlar_runtime::{Device, ReactorEnv};
use ashlar_state::{self as state, ApiErrorKind, LANES_MAX, Reason};

use super::home::{Home, reason};
use super::seats::Seats;

/// How long to wait before a reactor that was too busy is asked again.
const AGAIN: Duration = Duration::from_millis(10);

/// A lane of a volume group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lane {
    /// The volume group, which has the identity of its first lane.
    pub of: LaneKey,
    /// The lane, as the engine knows it.
    pub group: LaneKey,
    /// Its number in the volume group.
    pub number: usize,
    /// How volumes are dealt out, in bytes.
    pub stripes: Stripes,
}

const _: () = assert!(PARTS_MAX == LANES_MAX as usize);

impl Lane {
    /// Lane `number` of so many of the volume group `of`.
    pub fn new(of: LaneKey, number: usize, lanes: usize) -> Self {
        let group = LaneKey(of.0 + number as u64);
        Self { of, group, number, stripes: Stripes::of_bytes(lanes) }
    }

    /// What it has of a volume of `size_bytes`, in bytes.
    pub fn share_of(&self, size_bytes: u64) -> u64 {
        self.stripes.len_in_part(self.number, size_bytes)
    }

    /// The name under which reactors know its part of a volume.
    pub fn part_of(&self, volume: VolumeId) -> VolumeId {
        if self.stripes.parts() == 1 { volume } else { part_id(volume, self.number) }
    }

    /// Where in the volume block `block` (4 KiB) of its share is.
    pub fn whole_block(&self, block: u64) -> u64 {
        const SHIFT: u32 = 12;
        self.stripes.volume_offset(self.number, block << SHIFT) >> SHIFT
    }
}

/// A lane wherever it is, as the reactor of the first one asks it.
struct Far {
    env: ReactorEnv,
    seats: Arc<Seats>,
    group: LaneKey,
}

type EngineLane = PoolLane<ReactorEnv, Device>;

impl Far {
    async fn ask<T, F>(&self, act: impl FnOnce(EngineLane) -> F + Send + 'static) -> Result<T, LaneError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, LaneError>> + 'static,
    {
        let group = self.group;
        let asked = self.seats.run_in(group, move |home| async move {
            act(home.groups.lane(group).ok_or(LaneError::Closed)?).await
        });
        asked.await.unwrap_or_else(|reason| Err(LaneError::Unavailable(reason.cause)))
    }
}

impl GroupMember for Far {
    async fn pause(&self) -> Result<SnapshotNumber, LaneError> {
        self.ask(|lane| async move { GroupMember::pause(&lane).await }).await
    }

    async fn resume(&self) {
        let resume = |lane: EngineLane| async move {
            GroupMember::resume(&lane).await;
            Ok(())
        };
        // Its reactor may be too busy to hear it at once. One that is closed keeps nobody waiting.
        while let Err(LaneError::Unavailable(_)) = self.ask(resume).await {
            self.env.sleep_until(self.env.now().plus(AGAIN)).await;
        }
    }

    async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.ask(move |lane| async move { GroupMember::take_snapshot(&lane, number).await }).await
    }

    async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.ask(|lane| async move { GroupMember::reclaim_space(&lane).await }).await
    }

    async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.ask(move |lane| async move { lane.delete_snapshot(number).await }).await
    }

    async fn prepare_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.ask(move |lane| async move { GroupMember::prepare_restore(&lane, number).await }).await
    }

    async fn check_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.ask(move |lane| async move { GroupMember::check_restore(&lane, number).await }).await
    }

    async fn begin_restore(&self) -> Result<(), LaneError> {
        self.ask(|lane| async move { GroupMember::begin_restore(&lane).await }).await
    }

    async fn restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.ask(move |lane| async move { GroupMember::restore(&lane, number).await }).await
    }

    async fn pending_restore(&self) -> Result<Option<SnapshotNumber>, LaneError> {
        self.ask(|lane| async move { lane.pending_restore().await }).await
    }
}

/// These run as tasks of the first lane's reactor: writers that wait are let go on whatever becomes of who asked.
impl Home {
    fn far(&self, lanes: &[Lane]) -> Vec<Far> {
        let far =
            |lane: &Lane| Far { env: self.env().clone(), seats: Arc::clone(&self.seats), group: lane.group };
        lanes.iter().map(far).collect()
    }

    /// Cuts a snapshot of all lanes at one moment.
    pub async fn snapshot_all(self: Rc<Self>, lanes: Vec<Lane>) -> Result<u64, Reason> {
        multi_lane::snapshot(&self.far(&lanes)).await.map(u64::from).map_err(|error| reason(&error))
    }

    /// Restores all lanes, or none. Where it is neither they are to be closed and opened again.
    pub async fn restore_all(self: Rc<Self>, lanes: Vec<Lane>, snapshot: u64) -> Result<(), RestoreError> {
        let number = u32::try_from(snapshot).map_or(SnapshotNumber::MAX, SnapshotNumber);
        multi_lane::restore(&self.far(&lanes), number).await
    }

    /// Ends a restore of all lanes that a crash or a failure has interrupted.
    pub async fn finish_restore(self: Rc<Self>, lanes: Vec<Lane>) -> Result<(), RestoreError> {
        multi_lane::finish(&self.far(&lanes)).await
    }
}

/// Why lanes were not restored, for whoever asked.
pub(super) fn unrestored(error: &RestoreError) -> Reason {
    match error {
        RestoreError::NotStarted(error) => reason(error),
        RestoreError::Incomplete(_) => Reason::new(ApiErrorKind::Failed, error.to_string())
            .hint("see `ashlar status` for the cause; host I/O waits until the restore completes"),
    }
}

/// What a lane's volume is asked for where the whole volume is asked for `query`.
pub(super) fn query_of(lane: &Lane, query: &DiffQuery) -> DiffQuery {
    let group = state::GroupId(lane.group.0);
    DiffQuery { group, offset_bytes: lane.share_of(query.offset_bytes), ..*query }
}

/// What lanes told of their shares, as one answer.
pub(super) fn joined(lanes: &[Lane], told: Vec<Diff>, query: &DiffQuery) -> Diff {
    let whole = |at: usize, byte: u64| lanes[at].stripes.volume_offset(lanes[at].number, byte);
    // What lies behind the first place that one of them has not looked at comes with the next answer.
    let next =
        told.iter().enumerate().filter_map(|(at, diff)| Some(whole(at, diff.next_offset_bytes?))).min();
    let stripe = lanes[0].stripes.stripe_len();
    let mut rest: Vec<_> = told.into_iter().map(|diff| diff.extents.into_iter().peekable()).collect();
    let mut diff = Diff { next_offset_bytes: next, ..Diff::default() };
    loop {
        let first = |(at, extents): (usize, &mut Peekable<_>)| {
            let extent: &ExtentView = extents.peek()?;
            Some((whole(at, extent.offset_bytes), at))
        };
        let Some((start, at)) = rest.iter_mut().enumerate().filter_map(first).min() else { return diff };
        if next.is_some_and(|next| start >= next) {
            return diff;
        }
        let extent = rest[at].peek_mut().expect("it was the first");
        // The share goes on after a stripe, the volume does not.
        let length = extent.length_bytes.min(stripe - extent.offset_bytes % stripe);
        (extent.offset_bytes, extent.length_bytes) =
            (extent.offset_bytes + length, extent.length_bytes - length);
        if extent.length_bytes == 0 {
            rest[at].next();
        }
        let is_full = diff.extents.len() >= query.extents_max;
        match diff.extents.last_mut() {
            Some(last) if last.offset_bytes + last.length_bytes == start => last.length_bytes += length,
            _ if is_full => {
                diff.next_offset_bytes = Some(start);
                return diff;
            }
            _ => diff.extents.push(ExtentView { offset_bytes: start, length_bytes: length }),
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_state::{GroupId as StateGroup, VolumeId as StateVolume};
    use uuid::Uuid;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn told(extents: &[(u64, u64)], next: Option<u64>) -> Diff {
        let extent = |&(offset_bytes, length_bytes): &(u64, u64)| ExtentView { offset_bytes, length_bytes };
        Diff { extents: extents.iter().map(extent).collect(), next_offset_bytes: next }
    }

    #[test]
    fn differences_of_lanes_are_put_together() {
        let lanes = [0, 1].map(|number| Lane::new(LaneKey(7), number, 2));
        let query = |extents_max| DiffQuery {
            group: StateGroup(7),
            volume: StateVolume(Uuid::nil()),
            from: 1,
            to: None,
            offset_bytes: 0,
            extents_max,
        };
        // Stripes of 2 MiB: the first lane has 0..2, 4..6, 8..10 and the second 2..4, 6..8.
        let shares = || vec![told(&[(MIB, 3 * MIB)], None), told(&[(0, 2 * MIB), (3 * MIB, MIB)], None)];
        let all = joined(&lanes, shares(), &query(9));
        assert_eq!(all, told(&[(MIB, 5 * MIB), (7 * MIB, MIB)], None));
        assert_eq!(joined(&lanes, shares(), &query(1)), told(&[(MIB, 5 * MIB)], Some(7 * MIB)));
        // The second has not looked beyond 6 MiB of the volume.
        let short = vec![told(&[(0, 6 * MIB)], None), told(&[(0, 2 * MIB)], Some(2 * MIB))];
        assert_eq!(joined(&lanes, short, &query(9)), told(&[(0, 6 * MIB)], Some(6 * MIB)));
        assert_eq!(
            query_of(&lanes[1], &DiffQuery { offset_bytes: 7 * MIB, ..query(1) }).offset_bytes,
            3 * MIB
        );
    }

    #[test]
    fn blocks_are_named_as_hosts_know_them() {
        let lane = Lane::new(LaneKey(7), 1, 4);
        assert_eq!((lane.group, lane.whole_block(0), lane.whole_block(513)), (LaneKey(8), 512, 5 * 512 + 1));
        assert_eq!((lane.share_of(3 * MIB), lane.share_of(64 * MIB)), (MIB, 16 * MIB));
    }
}
