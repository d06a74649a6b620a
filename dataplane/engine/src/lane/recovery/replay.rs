//! Validates the events that recovery reads from the metadata deltas and the log against the lane's state,
//! and applies them.
//!
//! A valid checksum is not enough to trust an event: one that no writer could have produced is corruption and
//! changes no map. The decoders check that blocks and addresses are in range ([`crate::format::record`],
//! [`crate::format::delta`], [`crate::format::control`]); this module checks that the objects an event refers
//! to exist.
//!
//! An operation that lost a race is a no-op, as it was originally: a write to a deleted volume, or beyond the
//! end of a volume that shrank.

use crate::format::checkpoint::Checkpoint;
use crate::format::control::Control;
use crate::format::delta::DeltaEvent;
use crate::format::record::BLOCK_END_MAX;
use crate::ids::{Birth, Epoch, SegmentId, SegmentKind, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::loading::COUNT_END;
use crate::lane::recovery::takeover::EPOCH_END;
use crate::lane::shared::Shared;
use crate::lane::state::{LaneState, Snapshot, VolumeNumber, blocks_of, tree_of};
use crate::log::{Applied, AppliedOp, Sink};
use crate::map::{Entry, Shape};

/// The result of a validation, with a description of the inconsistency on failure.
type Checked = Result<(), String>;

fn check(is_valid: bool, what: impl FnOnce() -> String) -> Checked {
    if is_valid { Ok(()) } else { Err(what()) }
}

impl Shared {
    /// Validates and applies one event. `segment_bytes` is the capacity of a segment.
    pub(super) fn replay(
        self: &std::rc::Rc<Self>,
        event: &DeltaEvent,
        segment_bytes: u32,
    ) -> Result<(), LaneError> {
        let checked = self.state.borrow().check_event(event, segment_bytes);
        checked.map_err(|what| LaneError::Corrupt(format!("invalid log operation: {what}")))?;
        let applied = match *event {
            DeltaEvent::Opened(segment) => {
                self.segment_opened(segment);
                Ok(())
            }
            DeltaEvent::Sealed(segment, length) => {
                self.segment_sealed(segment, length);
                Ok(())
            }
            DeltaEvent::Data { volume, first, ref checksums, place } => {
                self.apply(&AppliedOp { sequence: 0, op: Applied::Data { volume, first, checksums, place } })
            }
            DeltaEvent::Clear { volume, first, count } => {
                self.apply(&AppliedOp { sequence: 0, op: Applied::Unmap { volume, first, count } })
            }
            DeltaEvent::Control(ref control) => self.state.borrow_mut().apply_control(control),
            DeltaEvent::Unknown => {
                let what = "the log contains an unknown operation. If a newer version of Ashlar has run here, run that version";
                return Err(LaneError::Corrupt(what.into()));
            }
        };
        applied.map_err(|_| LaneError::Corrupt("log replay needs a map page that is not loaded".into()))?;
        if let DeltaEvent::Control(Control::Snapshot { number }) = event {
            self.state.borrow_mut().note_replayed_snapshot(*number);
        }
        Ok(())
    }
}

impl LaneState {
    fn check_event(&self, event: &DeltaEvent, segment_bytes: u32) -> Checked {
        match *event {
            DeltaEvent::Opened(segment) => self.check_log(segment, false),
            DeltaEvent::Sealed(segment, length) => {
                self.check_log(segment, false)?;
                check(length <= segment_bytes, || {
                    format!("segment {} is sealed at {length} bytes, beyond its capacity", segment.0)
                })
            }
            DeltaEvent::Data { volume, place, .. } => {
                self.check_volume(volume)?;
                self.check_log(place.segment, true)
            }
            DeltaEvent::Clear { volume, .. } => self.check_volume(volume),
            DeltaEvent::Control(ref control) => self.check_control(control),
            DeltaEvent::Unknown => Ok(()),
        }
    }

    /// Checks that `segment` can be a log segment. With `exists`, it must already be in the table.
    fn check_log(&self, segment: SegmentId, exists: bool) -> Checked {
        let is_valid = match self.table().get(segment) {
            Some(known) => known.kind == SegmentKind::Log,
            None => !exists && segment.0 != 0,
        };
        check(is_valid, || format!("segment {} is not a log segment", segment.0))
    }

    /// Checks that volume `number` exists or once existed.
    fn check_volume(&self, number: VolumeNumber) -> Checked {
        check((1..self.next_volume()).contains(&number), || format!("volume {number} was never created"))
    }

    fn check_control(&self, control: &Control) -> Checked {
        match *control {
            Control::Create { volume, .. } | Control::CreateInherited { volume, .. } => {
                self.check_new_volume(volume)
            }
            Control::Clone { volume, snapshot, .. } => {
                self.check_new_volume(volume)?;
                self.check_snapshot(snapshot)?;
                // Cloning an already reclaimed snapshot is a no-op, as it was originally.
                self.snapshots().get(&snapshot).map_or(Ok(()), |member| check_saved(snapshot, member))
            }
            Control::Resize { volume, .. }
            | Control::Delete { volume }
            | Control::Detach { volume }
            | Control::Deduplicate { volume, .. } => self.check_volume(volume),
            Control::Snapshot { number } => {
                let is_next = (self.birth()..=SnapshotNumber::LAST.birth()).contains(&number.birth());
                check(is_next || self.is_out_of_order(number), || {
                    format!("snapshot {number} is out of order and has no successor")
                })
            }
            Control::DeleteSnapshot { number }
            | Control::RetireSnapshot { number }
            | Control::RestoreIntentFor { number } => self.check_snapshot(number),
            Control::RestoreVolumeIntent { number, volume } => {
                self.check_snapshot(number).and(self.check_volume(volume))
            }
            Control::Restore { number } | Control::RestoreVolume { number, .. } => {
                let member = self.snapshots().get(&number);
                let member = member.ok_or_else(|| format!("restore of nonexistent snapshot {number}"))?;
                check_saved(number, member)
            }
            Control::Reflink { volume, ref entries, .. } => {
                self.check_volume(volume)?;
                let exists =
                    |entry: &Entry| entry.is_empty() || self.table().get(entry.address().segment).is_some();
                check(entries.iter().all(exists), || "a reflink refers to an unknown segment".into())
            }
            Control::Reshare { volume, ref entries, .. } => {
                self.check_volume(volume)?;
                let Some(clone) = self.volumes().get(&volume) else { return Ok(()) };
                let is_shared = |entry: &Entry| {
                    entry.is_empty()
                        || clone.origin.is_some_and(|(origin, _)| entry.birth() <= origin.birth())
                };
                check(entries.iter().all(is_shared), || {
                    format!("volume {volume} shares a block that its origin lacks")
                })
            }
            Control::Compress { .. } | Control::Noop | Control::RestoreIntent => Ok(()),
        }
    }

    fn check_new_volume(&self, number: VolumeNumber) -> Checked {
        let is_new = (1..=NUMBER_MAX).contains(&number) && !self.volumes().contains_key(&number);
        check(is_new, || format!("volume number {number} is invalid or in use"))
    }

    /// Checks that snapshot `number` exists or once existed.
    fn check_snapshot(&self, number: SnapshotNumber) -> Checked {
        check((Birth::FIRST..self.birth()).contains(&number.birth()), || {
            format!("snapshot {number} was never taken")
        })
    }
}

/// Checks that a checkpoint has saved the snapshot's maps, which cloning and restoring require.
fn check_saved(number: SnapshotNumber, snapshot: &Snapshot) -> Checked {
    let is_saved = snapshot.volumes.values().all(|member| member.tree.root().saved().is_some());
    check(is_saved, || format!("snapshot {number} is cloned or restored but was never checkpointed"))
}

/// The highest valid number of a volume. Unreachable in practice, it leaves headroom so that increments cannot overflow.
const NUMBER_MAX: u32 = u32::MAX - (1 << 16);

/// Checks that the numbers and counters in a checkpoint are plausible. `epoch` is the highest known epoch.
pub(super) fn check_numbers(record: &Checkpoint, epoch: Epoch) -> Result<(), LaneError> {
    let in_parts =
        record.table_parts.iter().map(|part| part.live.saturating_abs()).fold(0, i64::saturating_add);
    let volumes = record.volumes.iter().flat_map(|volume| [volume.mapped, volume.stored]);
    let member = record.snapshots.iter().flat_map(|snapshot| &snapshot.volumes);
    let member = member.flat_map(|member| [member.mapped, member.stored]);
    let mut counts = volumes
        .chain(member)
        .chain([in_parts])
        .chain(record.deduplicated_counts())
        .chain(record.segments.iter().map(|segment| segment.live));
    let what = if record.next_volume > NUMBER_MAX {
        format!("volume number {}", record.next_volume)
    } else if record.next_segment > SegmentId::MAX.0 {
        format!("segment number {}", record.next_segment)
    } else if record.birth > SnapshotNumber::LAST.next().birth() {
        format!("birth {}", record.birth)
    } else if let Some(snapshot) = record.snapshots.iter().find(|it| it.number.birth() >= record.birth) {
        format!("snapshot {} at birth {}", snapshot.number, record.birth.0)
    } else if !record.table_parts.is_sorted_by(|one, next| one.last < next.last) {
        "the end of a part of the segment table".to_owned()
    } else if epoch.0 >= EPOCH_END || record.sequence >= 1 << 63 {
        format!("epoch {}, sequence number {}", epoch.0, record.sequence)
    } else if let Some(count) = counts.find(|count| count.unsigned_abs() >= COUNT_END) {
        format!("count {count}")
    } else {
        return Ok(());
    };
    Err(LaneError::Corrupt(format!("the checkpoint has an out-of-range value: {what}")))
}

/// Checks that each map root in a checkpoint has a valid level and covers its volume.
pub(super) fn check_maps(record: &Checkpoint, shape: Shape) -> Result<(), LaneError> {
    let volumes = record.volumes.iter().map(|volume| (volume.root, volume.size_bytes));
    let member = record.snapshots.iter().flat_map(|snapshot| &snapshot.volumes);
    let member = member.map(|member| (member.root, member.size_bytes));
    let discarded = record.discarded.iter().map(|version| (version.root, 0));
    let level_max = shape.root_level(BLOCK_END_MAX);
    let mut all = volumes.chain(member).chain(discarded);
    let is_valid = all.all(|(root, size_bytes)| {
        u32::from(root.level) <= level_max && tree_of(shape, root).covers(blocks_of(size_bytes))
    });
    if is_valid {
        Ok(())
    } else {
        Err(LaneError::Corrupt("a map in the checkpoint does not cover its volume".into()))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use ashlar_env::units::VolumeId;
    use proptest::prelude::*;
    use smallvec::SmallVec;

    use super::*;
    use crate::log::{BlockChecksum, BlockLocation};
    use crate::map::Address;

    const SEGMENT_BYTES: u32 = 1 << 20;

    const fn create(volume: VolumeNumber) -> DeltaEvent {
        let id = VolumeId(uuid::Uuid::from_u128(volume as u128));
        DeltaEvent::Control(Control::Create { volume, id, size_bytes: 1 << 20, thick: false })
    }

    fn clone(volume: VolumeNumber, snapshot: u32) -> DeltaEvent {
        let id = VolumeId(uuid::Uuid::from_u128(volume.into()));
        DeltaEvent::Control(Control::Clone {
            volume,
            id,
            snapshot: SnapshotNumber(snapshot),
            of: 1,
            is_base: false,
        })
    }

    fn data(volume: VolumeNumber, first: u64, segment: u64) -> DeltaEvent {
        let place = BlockLocation { segment: SegmentId(segment), granule: 64 };
        DeltaEvent::Data {
            volume,
            first,
            checksums: SmallVec::from([BlockChecksum { granules: 64, value: 1 }]),
            place,
        }
    }

    fn copy(volume: VolumeNumber, segment: u64) -> DeltaEvent {
        let address = Address { segment: SegmentId(segment), position: 64 };
        DeltaEvent::Control(Control::Reflink {
            volume,
            first: 7,
            entries: [Entry::new(address, 64, 1, Birth(0))].into(),
        })
    }

    /// Builds a lane with volume 1, one written block, snapshot 1, and map segment 2.
    fn lane() -> Rc<Shared> {
        let lane = Rc::new(Shared::new(LaneState::new(Shape::DEFAULT)));
        lane.state.borrow_mut().add_segment(SegmentId(2), SegmentKind::Map);
        let snapshot = DeltaEvent::Control(Control::Snapshot { number: SnapshotNumber(1) });
        for event in [DeltaEvent::Opened(SegmentId(1)), create(1), data(1, 3, 1), snapshot] {
            lane.replay(&event, SEGMENT_BYTES).unwrap();
        }
        lane
    }

    #[test]
    fn an_impossible_event_is_corruption() {
        let (segment, unknown) = (SegmentId(1), SegmentId(9));
        for event in [
            DeltaEvent::Opened(SegmentId(0)),
            DeltaEvent::Opened(SegmentId(2)),
            DeltaEvent::Sealed(segment, SEGMENT_BYTES + 1),
            DeltaEvent::Sealed(SegmentId(2), 4096),
            data(0, 0, 1),
            data(2, 0, 1),
            data(1, 0, unknown.0),
            data(1, 0, 2),
            DeltaEvent::Clear { volume: 2, first: 0, count: 1 },
            DeltaEvent::Unknown,
            create(0),
            create(1),
            create(u32::MAX),
            clone(1, 1),
            clone(2, 2),
            // No checkpoint has saved the snapshot's map.
            clone(2, 1),
            DeltaEvent::Control(Control::Restore { number: SnapshotNumber(1) }),
            DeltaEvent::Control(Control::Restore { number: SnapshotNumber(2) }),
            DeltaEvent::Control(Control::RestoreVolume { number: SnapshotNumber(1), volume: 1 }),
            DeltaEvent::Control(Control::RestoreVolumeIntent { number: SnapshotNumber(1), volume: 2 }),
            DeltaEvent::Control(Control::Resize { volume: 2, size_bytes: 4096 }),
            DeltaEvent::Control(Control::Delete { volume: 2 }),
            DeltaEvent::Control(Control::Snapshot { number: SnapshotNumber(1) }),
            DeltaEvent::Control(Control::Snapshot { number: SnapshotNumber(u32::MAX) }),
            DeltaEvent::Control(Control::DeleteSnapshot { number: SnapshotNumber(2) }),
            copy(2, 1),
            copy(1, unknown.0),
        ] {
            let replayed = lane().replay(&event, SEGMENT_BYTES);
            assert!(matches!(replayed, Err(LaneError::Corrupt(_))), "{event:?}: {replayed:?}");
        }
    }

    #[test]
    fn an_operation_that_lost_a_race_is_a_no_op() {
        let lane = lane();
        let delete = DeltaEvent::Control(Control::Delete { volume: 1 });
        // The volume has 256 blocks.
        for event in [data(1, 256, 1), delete.clone(), delete, data(1, 0, 1), copy(1, 1)] {
            assert_eq!(lane.replay(&event, SEGMENT_BYTES), Ok(()), "{event:?}");
        }
        assert_eq!(lane.state.borrow().table().live(), 64, "only the snapshot's block is live");
    }

    #[test]
    fn an_out_of_order_snapshot_aliases_its_successor() {
        let lane = lane();
        let snapshot = |number| DeltaEvent::Control(Control::Snapshot { number: SnapshotNumber(number) });
        for event in
            [data(1, 4, 1), snapshot(5), data(1, 9, 1), snapshot(4), snapshot(2), data(1, 4, 1), snapshot(7)]
        {
            assert_eq!(lane.replay(&event, SEGMENT_BYTES), Ok(()), "{event:?}");
        }
        let state = lane.state.borrow();
        let is_mapped = |number, block| {
            !state.snapshots()[&SnapshotNumber(number)].volumes[&1].tree.find(block).unwrap().is_empty()
        };
        let mapped = [1, 2, 4, 5, 7].map(|number| (is_mapped(number, 4), is_mapped(number, 9)));
        assert_eq!(mapped, [(false, false), (true, false), (true, false), (true, false), (true, true)]);
        assert_eq!((state.birth(), state.next_snapshot()), (Birth(8), SnapshotNumber(8)));
        // The snapshots before number 7 keep the old data of block 4 live.
        assert_eq!(state.table().live(), 4 * 64);
    }

    /// A clear in a metadata delta can cover any range, and a delta can contain millions of them.
    #[test]
    fn clearing_an_unmapped_range_visits_no_leaf() {
        let lane = lane();
        let size = DeltaEvent::Control(Control::Resize { volume: 1, size_bytes: u64::MAX });
        lane.replay(&size, SEGMENT_BYTES).unwrap();
        for nth in 0..1 << 20 {
            let clear = DeltaEvent::Clear { volume: 1, first: nth << 32, count: u32::MAX };
            lane.replay(&clear, SEGMENT_BYTES).unwrap();
        }
    }

    fn any_event() -> impl Strategy<Value = DeltaEvent> {
        let number = || prop_oneof![4 => 0u32..5, 1 => Just(u32::MAX)];
        let block = || prop_oneof![4 => 0u64..300, 1 => BLOCK_END_MAX - 9..BLOCK_END_MAX];
        let segment = || prop_oneof![4 => 0u64..5, 1 => Just(SegmentId::MAX.0)];
        prop_oneof![
            segment().prop_map(|segment| DeltaEvent::Opened(SegmentId(segment))),
            (segment(), any::<u32>()).prop_map(|(segment, len)| DeltaEvent::Sealed(SegmentId(segment), len)),
            (number(), block(), segment()).prop_map(|(volume, first, segment)| data(volume, first, segment)),
            (number(), block(), 1u32..9).prop_map(|(volume, first, count)| DeltaEvent::Clear {
                volume,
                first,
                count
            }),
            number().prop_map(create),
            (number(), number()).prop_map(|(volume, snapshot)| clone(volume, snapshot)),
            (number(), any::<u64>())
                .prop_map(|(volume, size_bytes)| DeltaEvent::Control(Control::Resize { volume, size_bytes })),
            number().prop_map(|volume| DeltaEvent::Control(Control::Delete { volume })),
            number()
                .prop_map(|number| DeltaEvent::Control(Control::Snapshot { number: SnapshotNumber(number) })),
            number().prop_map(|number| DeltaEvent::Control(Control::DeleteSnapshot {
                number: SnapshotNumber(number)
            })),
            number()
                .prop_map(|number| DeltaEvent::Control(Control::Restore { number: SnapshotNumber(number) })),
        ]
    }

    proptest! {
        #[test]
        fn arbitrary_events_are_replayed_or_rejected(all in proptest::collection::vec(any_event(), 0..40)) {
            let lane = lane();
            for event in all {
                let _ = lane.replay(&event, SEGMENT_BYTES);
            }
        }
    }
}
