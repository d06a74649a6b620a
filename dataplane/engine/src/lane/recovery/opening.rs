//! The opening of a lane whose stores are fenced, as a sequence of states. Each step consumes one state and returns the next.
//!
//! | State | Step | Changes |
//! |---|---|---|
//! | [`Fenced`] | [`read`](Fenced::read) the checkpoint and the log | nothing |
//! | [`Read`] | [`replay`](Read::replay) them, and check that the lane is complete | nothing |
//! | [`Replayed`] | [`settle`](Replayed::settle) the end of the log | commits a new run or a limit, and seals the old log |
//! | [`Settled`] | [`serve`](Settled::serve) | seals and deletes what the last owner has left |
//!
//! A lane that cannot be opened is therefore left as it was. Suppose that only device A is present, and has the log but not
//! the map pages that the replay needs. If the log switched to A alone, the lane could no longer be opened without A,
//! although it has served no host.

use std::rc::Rc;

use ashlar_env::Env;

use super::contents::Contents;
use super::from_disks::{check_answers, read_newest};
use super::recoverer::Recoverer;
use super::stored::StoredLane;
use super::{Deferred, Recovery, end_doubt, only_replica_incomplete, replay};
use crate::chunks::{Chunks, Inventory, StoreError};
use crate::format::applied::Event;
use crate::format::control::Control;
use crate::format::delta::DeltaEvent;
use crate::ids::SegmentId;
use crate::lane::base::Base;
use crate::lane::handle::components::Components;
use crate::lane::requests::Request;
use crate::lane::state::LaneState;
use crate::lane::{Lane, LaneConfig, LaneError};
use crate::log::recover::ReadLog;
use crate::log::{Coordinator, Doubt, Log, Recovered};
use crate::map::Shape;
use crate::segment::Segments;

/// The owner has an epoch, and has fenced and listed the stores that respond.
pub(super) struct Fenced<E, C: Chunks> {
    pub env: E,
    pub segments: Segments<C>,
    pub coordinator: Rc<dyn Coordinator>,
    pub config: LaneConfig,
    /// The coordinator's doubt at the time of the listings.
    pub doubt: Option<Doubt>,
}

/// The checkpoint and the log are in memory.
struct Read<E, C: Chunks> {
    fenced: Fenced<E, C>,
    stored: StoredLane<C>,
}

/// The lane's state has everything before the tail of the log.
struct Replayed<E: Env, C: Chunks> {
    lane: ClosedLane<E, C>,
    log: ReadLog<C>,
}

/// The end of the log is committed, so every later takeover finds the same operations as this one.
struct Settled<E: Env, C: Chunks> {
    lane: ClosedLane<E, C>,
    log: Recovered,
}

/// A lane that has its state, but no log and no tasks yet.
struct ClosedLane<E: Env, C: Chunks> {
    fenced: Fenced<E, C>,
    components: Rc<Components<E, C>>,
    /// The log segment in which the replay has started.
    replay_start: SegmentId,
    /// The lowest number of a segment that this owner can create.
    first_new_segment: SegmentId,
    needs_checkpoint: bool,
    recovery: Recovery,
}

impl<E: Env, C: Chunks> Fenced<E, C> {
    /// Runs all steps.
    pub async fn open(self) -> Result<(Lane<E, C>, Recovery), LaneError> {
        let read = Box::pin(self.read()).await?;
        let replayed = Box::pin(read.replay()).await?;
        let settled = Box::pin(replayed.settle()).await?;
        Box::pin(settled.serve()).await
    }

    /// Chooses the lane record, and reads the checkpoint and the log that it names.
    async fn read(self) -> Result<Read<E, C>, LaneError> {
        let segments = &self.segments;
        let planted = self.config.log.planted;
        let known = self.coordinator.record(segments.lane());
        // The coordinator's record is the normal source. The markers on the stores are searched if it is in
        // doubt, or has no checkpoint.
        let committed = match known.clone().filter(|record| record.root.is_some() && self.doubt.is_none()) {
            Some(record) => StoredLane::read(segments, record, planted).await,
            None => {
                let stored = read_newest(segments, known, None, planted).await;
                // A device may have left during the search, and taken the newest marker along.
                self.check_answers().await?;
                return Ok(Read { stored: stored?, fenced: self });
            }
        };
        // The control state of a single node may have been replaced by an older copy, and no other node would
        // notice. Its record may then name a log that has continued elsewhere, or a checkpoint that is gone.
        let may_be_outdated = segments.is_local()
            && match &committed {
                Ok(stored) => {
                    stored.log.may_have_newer_marker() && segments.recovery_inventory() != Inventory::Partial
                }
                Err(error) => matches!(error, LaneError::Corrupt(_) | LaneError::Incomplete(_)),
            };
        let stored = if may_be_outdated {
            read_newest(segments, known, committed.ok(), planted).await
        } else {
            committed
        };
        Ok(Read { stored: stored?, fenced: self })
    }

    /// Fails if the coordinator is in doubt, and the newest lane record could be on the stores that have not
    /// answered.
    pub async fn check_answers(&self) -> Result<(), LaneError> {
        match self.doubt {
            Some(Doubt::Outdated { min_replicas, lost }) => {
                check_answers(&self.segments, min_replicas, lost).await
            }
            Some(Doubt::Salvaged(_)) | None => Ok(()),
        }
    }
}

impl<E: Env, C: Chunks> Read<E, C> {
    /// Rebuilds the lane's state up to the tail of the log, and checks that the lane can be served. Writes
    /// nothing.
    async fn replay(self) -> Result<Replayed<E, C>, LaneError> {
        let components = self.components()?;
        let Self { fenced, stored: StoredLane { mut checkpoint, deltas, events, log } } = self;
        let segments = &fenced.segments;
        let base = &components.base;
        let recoverer = Recoverer::new(&components);
        // The first checkpoint after an opening is a full one, which takes long in a large lane. It is
        // requested at once, so that hosts do not have to wait for it when the lane next moves.
        let needs_checkpoint = !checkpoint.table_parts.is_empty();

        components.loader.begin(&mut checkpoint);
        // A segment number is never reused. The checkpoint knows the numbers up to its own time, and an
        // interrupted encoding of a stripe may have used a later one.
        segments.skip_to(segments.stripes().last_number(segments.horizon()).await);
        segments.skip_to(checkpoint.next_segment.saturating_sub(1));
        if base.is_loaded() {
            recoverer.load_segment_table().await?;
        } else {
            // The rest of the table is loaded while the lane serves hosts. If a part were on a missing
            // device, the lane would fail then, after its log has switched away from that device. Fail now
            // instead.
            if segments.recovery_inventory() == Inventory::Partial {
                components.loader.check_parts_are_reachable().await?;
            }
            components.loader.load_listed().await?;
        }
        // A later listing may have been less complete than the first.
        if !segments.is_replicated() && segments.lacks_device() {
            return Err(only_replica_incomplete());
        }
        // The maps are those of the last full checkpoint. The deltas bring them to the position at which the
        // log's events begin.
        recoverer.apply_deltas(deltas).await?;
        // The replayed deltas are bounded by their own limit and must not count towards throttling writers.
        base.shared.logged_bytes.set(0);
        recoverer.replay_all(&events).await?;
        // The tail is applied only after the switch. An unreachable map page must stop the opening before that switch.
        let mut tail = Vec::new();
        log.preview_tail(|event| tail.push(DeltaEvent::from_event(event)));
        recoverer.prepare_replay(&tail).await?;

        // The next steps delete whatever the lane does not refer to, so this is the last chance to notice
        // that a volume or snapshot is missing. The tail counts, because it may create or delete one.
        let mut contents = Contents::of(&base.state());
        log.tail_controls().filter_map(Control::decode).for_each(|control| contents.apply(&control));
        contents.check(fenced.coordinator.required_objects(segments.lane()))?;

        let recovery =
            Recovery { checkpoint: checkpoint.sequence, replayed: count_operations(&events), orphans: 0 };
        let first_new_segment = SegmentId(segments.next_number());
        let lane = ClosedLane {
            fenced,
            components,
            replay_start: checkpoint.position.segment,
            first_new_segment,
            needs_checkpoint,
            recovery,
        };
        Ok(Replayed { lane, log })
    }

    /// Validates the checkpoint, and returns a lane with its volumes and snapshots.
    fn components(&self) -> Result<Rc<Components<E, C>>, LaneError> {
        let Fenced { env, segments, coordinator, config, .. } = &self.fenced;
        let checkpoint = &self.stored.checkpoint;
        let shape = Shape::new(u32::from(checkpoint.fanout_bits))
            .ok_or_else(|| LaneError::Corrupt("the checkpoint has an invalid map fan-out".into()))?;
        let epoch = segments.epoch();
        replay::check_numbers(checkpoint, epoch.max(checkpoint.epoch))?;
        replay::check_maps(checkpoint, shape)?;
        let last_writer = self.stored.log.record().version.epoch.max(checkpoint.epoch);
        // The stores have data of this epoch or a later one, so this owner is not the newest writer.
        if epoch <= last_writer {
            return Err(StoreError::Fenced { fence: last_writer.0 }.into());
        }
        let state = LaneState::from_checkpoint(checkpoint, shape);
        let base = Base::new(env.clone(), LaneConfig { shape, ..*config }, segments.clone(), state);
        base.set_loaded(checkpoint.table_parts.is_empty() || !config.defers_loading);
        // Prefix the epoch, so as not to reuse the number of a checkpoint that an earlier writer has not committed.
        Ok(Components::new(base, coordinator, checkpoint.sequence.max(epoch.0 << 32)))
    }
}

impl<E: Env, C: Chunks> Replayed<E, C> {
    /// Commits the end of the log, and then applies the tail.
    async fn settle(self) -> Result<Settled<E, C>, LaneError> {
        let Self { mut lane, log } = self;
        let Fenced { env, segments, coordinator, doubt, .. } = &lane.fenced;
        let recoverer = Recoverer::new(&lane.components);
        let mut events = Vec::new();
        let mut each = |event: Event<'_>| events.push(DeltaEvent::from_event(event));
        // Only some replicas may have the tail. It is applied only after this commit, because a host must not
        // read a write that a later takeover could fail to find.
        let log = log.resume(env, &**coordinator, &|id| recoverer.is_unlisted(id), &mut each).await?;
        // The coordinator has the lane record from the markers only now. After an earlier crash, the next
        // owner must search the markers again.
        if doubt.is_some() {
            end_doubt(segments, &**coordinator).await?;
        }
        lane.components.base.set_may_sweep(log.may_sweep);
        let replay_start = lane.replay_start;
        lane.components.committer.note_committed(replay_start);
        recoverer.replay_all(&events).await?;
        recoverer.seal_dropped_segments(replay_start, &log).await?;
        lane.recovery.replayed += count_operations(&events);
        Ok(Settled { lane, log })
    }
}

impl<E: Env, C: Chunks> Settled<E, C> {
    /// Cleans up after the earlier owners, and starts the lane's log and tasks.
    async fn serve(self) -> Result<(Lane<E, C>, Recovery), LaneError> {
        let ClosedLane { fenced, components, first_new_segment, needs_checkpoint, mut recovery, .. } =
            self.lane;
        let Fenced { env, segments, coordinator, config, .. } = fenced;
        let base = &components.base;
        let recoverer = Recoverer::new(&components);
        base.state_mut().count_unshared();
        // The thick volumes were promised their space earlier, so the reservation is made even on a full
        // pool.
        components.reservation.adjust(true).await;
        // Only the whole segment table tells which chunks are garbage. A large lane cleans up in `Deferred`.
        if base.is_loaded() {
            recovery.orphans = recoverer.clean_up().await?;
        }
        base.set_log(Log::resume(
            env,
            segments,
            coordinator,
            base.epoch,
            config.log,
            Rc::clone(&base.shared),
            self.log,
        ));
        if needs_checkpoint || components.checkpointer.should_release_empty_log_segments() {
            components.requests.submit(Request::Checkpoint);
        }
        let deferred = (!base.is_loaded()).then(|| Box::new(Deferred { new_segment: first_new_segment }));
        let is_sweep_postponed = !base.may_sweep();
        let has_corruption = components.scrubber.has_inherited_corruption();
        let lane = Lane::start(components, deferred);
        if has_corruption {
            lane.spawn_once_loaded(async |lane| Box::pin(lane.scrubber.scrub_inherited_corruption()).await);
        }
        if is_sweep_postponed {
            lane.spawn_once_loaded(async |lane| Box::pin(clean_up_after_switch(lane)).await);
        }
        Ok((lane, recovery))
    }
}

/// Waits for a postponed switch. Then seals what earlier owners have left open, and deletes what they have left unlisted.
///
/// The last owner may have marked a checkpoint without committing it. A recovery from the disks chooses that checkpoint
/// until a switch has written a newer marker. It needs chunks that the committed table does not list, and the ends of the
/// segments that were open.
async fn clean_up_after_switch<E: Env, C: Chunks>(lane: &Components<E, C>) {
    let base = &lane.base;
    let clean_up = async {
        base.segments.wait_until(|| !base.log().is_switch_postponed()).await;
        base.set_may_sweep(true);
        base.segments.stripes().request_sweep();
        lane.stores.reconcile_chunks(base.segments.all()).await;
    };
    base.unless_stopped(clean_up).await;
}

/// Open and seal events are reported even for empty segments, so they do not count as operations.
fn count_operations(events: &[DeltaEvent]) -> u64 {
    events.iter().filter(|it| !matches!(it, DeltaEvent::Opened(_) | DeltaEvent::Sealed(..))).count() as u64
}
