//! The end of a takeover: the switch to a new run, and the seals of the old segments.

use std::cell::Cell;

use ashlar_env::Env;

use super::scan::{Chain, Scan};
use super::walk::WalkedSegment;
use super::{ReadLog, RecoverError, Recovered};
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::format::applied::{AppliedOp, Event, Position};
use crate::format::lane_record::{LaneRecord, RunEnd};
use crate::ids::{ChunkId, SegmentKind, StoreSet};
use crate::log::apply::each_applied;
use crate::log::postponed::PostponedTail;
use crate::log::switch::{IfFull, NewRun, Switch};
use crate::log::{Coordinator, Op};
use crate::protocol::GONE;
use crate::segment::{Replica, ReplicaError, Replicas};

impl<C: Chunks> ReadLog<C> {
    /// Returns the lane record whose runs were read.
    pub fn record(&self) -> &LaneRecord {
        &self.record
    }

    /// Returns the control operations in the tail.
    pub fn tail_controls(&self) -> impl Iterator<Item = &[u8]> {
        self.tail.iter().filter_map(Op::control)
    }

    /// Calls `each` with the operations of the tail. Their addresses are meaningless, because the switch has yet to assign them.
    pub fn preview_tail(&self, mut each: impl FnMut(Event<'_>)) {
        let Position { segment, sequence, .. } = self.tail_start;
        for op in &self.tail {
            each_applied(op, segment, 0, |op| each(Event::Applied(AppliedOp { sequence, op })));
        }
    }

    /// Makes the log that was read the only one that any later takeover can find. Calls `each` with the events of the
    /// tail, and then with the seals. If no slot is free, deletes the chunks for which `is_unlisted` is true,
    /// as far as no marker can need them.
    ///
    /// # Errors
    /// [`RecoverError`]. The takeover may be repeated with a higher epoch.
    pub async fn resume(
        mut self,
        env: &impl Env,
        coordinator: &dyn Coordinator,
        is_unlisted: &dyn Fn(ChunkId) -> bool,
        each: &mut dyn FnMut(Event<'_>),
    ) -> Result<Recovered, RecoverError> {
        self.commit_cut(coordinator).await?;
        let run = self.switch(env, coordinator, is_unlisted).await?;
        let may_sweep = run.is_some() || self.may_sweep || self.planted.sweep_before_switch();
        let frees_slots = run.is_none() && self.frees_slots_after_switch(is_unlisted).await;
        let mut postponed = PostponedTail { frees_slots, ..PostponedTail::default() };
        if run.is_none() && self.planted.end_by_successor() {
            self.commit(coordinator, self.record.ending_at(self.segments.next_version(), self.tail_start))
                .await?;
        } else if run.is_none() {
            // The switch can move the tail only if no checkpoint has its addresses, and if it may be applied twice.
            let is_binding = may_sweep || self.tail_controls().next().is_some();
            let floor;
            (self, floor) = self.apply_tail(is_binding, each);
            self.commit_limit(coordinator).await?;
            postponed.ops = std::mem::take(&mut self.tail);
            postponed.binding = Some(self.limited_record(floor)).filter(|it| it.runs != self.record.runs);
        }
        let kept = self.walked.partition_point(|walked| walked.segment <= self.tail_start.segment);
        let mut abandoned: Vec<_> = self.walked.drain(kept..).map(|walked| walked.segment).collect();
        postponed.segments = abandoned.drain(..self.reported.saturating_sub(kept)).collect();
        let mut position = self.tail_start;
        if let Some(run) = run {
            self.commit(coordinator, run.record.clone()).await?;
            each(Event::Opened(run.open.segment));
            run.report(&self.tail, |op| each(Event::Applied(op)));
            position = run.end;
            self.tail_start_header = run.last_header;
            self.segments.delete_all(abandoned.drain(..), self.segments.epoch()).await?;
        }
        for walked in &self.walked {
            self.set_aside_short_replicas(walked).await;
            if walked.segment != position.segment {
                self.segments.seal(walked.segment, walked.length, self.segments.timer()).await?;
                each(Event::Sealed(walked.segment, walked.length));
            }
        }
        Ok(Recovered {
            position,
            previous_header: self.tail_start_header,
            record: self.record,
            abandoned,
            postponed,
            has_tail: !self.tail.is_empty(),
            may_sweep,
        })
    }

    /// Starts a run with the tail. Returns `None` if stores or space are lacking: the lane then serves reads, and
    /// its writer switches when it can.
    async fn switch(
        &mut self,
        env: &impl Env,
        coordinator: &dyn Coordinator,
        is_unlisted: &dyn Fn(ChunkId) -> bool,
    ) -> Result<Option<NewRun<C::Chunk>>, RecoverError> {
        // Only some replicas may have the tail of a run that was found in a marker and never committed.
        let committed = coordinator.record(self.segments.lane()).map(|record| record.last_run().first);
        let may_commit_limit = self.tail.is_empty() || committed == Some(self.record.last_run().first);
        // After a switch to node A alone, the absent node B could no longer open the lane.
        let with_space = self.segments.writable().without(self.segments.full_spares());
        if may_commit_limit && self.segments.redundancy(with_space) < self.segments.configured_minimum() {
            return Ok(None);
        }
        match self.start_run(env, self.planted.any_switch_takes_last_slots()).await {
            Err(RecoverError::Full) if self.planted.no_sweep_before_switch() => return Ok(None),
            Err(RecoverError::Full) => {}
            outcome => return outcome.map(Some),
        }
        if may_commit_limit {
            // A later takeover could otherwise follow a *next* record on an absent replica to a deleted segment.
            self.commit_limit(coordinator).await?;
            self.may_sweep = self.is_root_undisputed().await;
        }
        let is_walked = |segment| self.walked.iter().any(|walked| walked.segment == segment);
        let is_garbage = |_, &ChunkStat { id, .. }: &ChunkStat| match id.kind {
            SegmentKind::Log if is_walked(id.segment) => false,
            SegmentKind::Log if id.segment > self.end.segment => {
                may_commit_limit || self.seen == self.segments.all()
            }
            SegmentKind::Log => may_commit_limit && is_unlisted(id),
            _ => self.may_sweep && is_unlisted(id),
        };
        let garbage = self
            .segments
            .list(|at, it| is_garbage(at, it) && !self.segments.may_prove_rollback(at, it))
            .await;
        let deleted = self.segments.delete_chunks(&garbage, self.segments.epoch()).await;
        deleted.map_err(|error| ReplicaError { store_number: 0, error })?;
        // A chunk on a device that hangs cannot be deleted, which suspends its store. That store may have other devices.
        self.segments.resume_if_needed();
        // Without a limit the switch cannot be postponed, and the lane would stay closed.
        let may_take_last_slots = !may_commit_limit || self.frees_slots_after_switch(is_unlisted).await;
        match self.start_run(env, may_take_last_slots).await {
            Err(RecoverError::Full) if may_commit_limit => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Returns true if the lane has chunks that it deletes as soon as it has switched: runs that the switch drops, or garbage.
    async fn frees_slots_after_switch(&self, is_unlisted: &dyn Fn(ChunkId) -> bool) -> bool {
        let is_freed = |at, stat: &ChunkStat| {
            let ChunkId { kind, segment, .. } = stat.id;
            let is_unneeded = match self.walked.iter().any(|walked| walked.segment == segment) {
                true => segment > self.tail_start.segment,
                // The sweep of the shards is not part of a takeover.
                false => kind != SegmentKind::Shard && is_unlisted(stat.id),
            };
            is_unneeded && !self.segments.may_prove_rollback(at, stat)
        };
        self.planted.any_switch_takes_last_slots() || !self.segments.list(is_freed).await.is_empty()
    }

    /// Returns true if the coordinator has permitted this takeover although it has reached too few stores.
    fn lacks_stores(&self) -> bool {
        self.segments.redundancy(self.segments.writable()) < self.segments.configured_minimum()
    }

    async fn start_run(&self, env: &impl Env, frees_slots: bool) -> Result<NewRun<C::Chunk>, RecoverError> {
        let segments = &self.segments;
        let min_replicas = if self.lacks_stores() { 1 } else { segments.min_replicas() };
        let switch = Switch {
            env,
            segments,
            record: &self.record,
            tail_start: self.tail_start,
            previous_header: &self.tail_start_header,
            min_replicas,
            tail: &self.tail,
            frees_slots,
            failed_stores: &Cell::default(),
        };
        Ok(switch.start_run(segments.visible(), IfFull::Fail).await?)
    }

    /// Commits that no later takeover replays more than this one has found, or less than it knows to be acknowledged.
    async fn commit_limit(&mut self, coordinator: &dyn Coordinator) -> Result<(), RecoverError> {
        self.commit(coordinator, self.limited_record(self.acknowledged.sequence)).await
    }

    /// Returns a new lane record with a limit after the last record that was found, and a floor of at least `floor_min`.
    fn limited_record(&self, floor_min: u64) -> LaneRecord {
        let mut record = LaneRecord { version: self.segments.next_version(), ..self.record.clone() };
        if let Some(RunEnd::Open { floor, limit }) = record.runs.last_mut().map(|run| &mut run.end) {
            *floor = floor_min.max(*floor);
            *limit = (!self.planted.no_limit()).then_some(self.end.sequence);
        }
        record
    }

    async fn commit(
        &mut self,
        coordinator: &dyn Coordinator,
        record: LaneRecord,
    ) -> Result<(), RecoverError> {
        assert!(record.is_valid(), "a takeover commits {record:?}");
        self.record = record.clone();
        let committed = coordinator.commit(self.segments.lane(), record).await;
        committed.map_err(|error| RecoverError::Commit(error.to_string()))
    }

    /// Makes the replicas that do not reach the end of `walked` fallbacks. A device that has lost flushed writes has such a
    /// replica, which the rebuild replaces.
    async fn set_aside_short_replicas(&self, walked: &WalkedSegment) {
        let segments = &self.segments;
        if walked.present.len() < 2 {
            return;
        }
        let replicas = segments.replicas(walked.segment).into_iter();
        let responsive = replicas.filter(|replica| !segments.absent().contains(replica.store_number));
        let checks = responsive.map(|replica| (replica.store_number, self.is_complete(walked, replica)));
        let checked = segments.join_stores(segments.timer(), checks).await;
        let [complete, short]: [StoreSet; 2] = [true, false]
            .map(|wanted| checked.iter().filter(|(_, it)| *it == Ok(wanted)).map(|(at, _)| *at).collect());
        if !complete.is_empty() {
            segments.set_aside(walked.segment, walked.present.without(complete));
        } else if short != walked.present {
            // The complete replica has stopped answering. Only if every replica is damaged do all stay, because each may have
            // blocks that the others lack.
            segments.set_aside(walked.segment, short);
        }
    }

    /// Returns true if `replica` reaches the end of `walked`. Hosts are waiting, so one record suffices as evidence.
    async fn is_complete(
        &self,
        walked: &WalkedSegment,
        replica: Replica<C::Chunk>,
    ) -> Result<bool, StoreError> {
        let segments = &self.segments;
        if let Some(sealed) = segments.sealed_on(walked.segment, replica.store_number) {
            return Ok(sealed >= walked.length);
        }
        let mut scan = Scan::of(segments, walked.segment, &Replicas::from_iter([replica]));
        let whole = Chain { limit: walked.length, ..Chain::at_start(segments, walked.segment) };
        for mut chain in walked.witness.into_iter().chain([whole]) {
            scan.run(&mut chain, |_, _| {}).await;
            if chain.offset == chain.limit {
                return Ok(true);
            }
        }
        if scan.is_interrupted() { Err(GONE) } else { Ok(false) }
    }
}
