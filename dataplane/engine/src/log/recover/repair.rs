//! Repairs the replicas of a segment up to its agreed end, and seals them.

use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::{BufPool, DiskError};

use super::scan::{Chain, Scan};
use super::table::{Action, Content, EpochState, ReplicaState, SealState, action};
use super::walk::WalkedSegment;
use super::{RecoverError, Recovery};
use crate::chunks::{Chunk, Chunks, Seal, StoreError, timeout_error};
use crate::format::record::decode_header;
use crate::ids::{ChunkId, ReplicaSet, SegmentId, SegmentKind, SegmentSecret};
use crate::segment::{Replica, ReplicaError, Replicas};

/// The repair actions for the replicas of a segment. Replicas in neither set are left unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plan {
    /// Replicas to seal.
    pub seal: ReplicaSet,
    /// Replicas to rebuild from the others and then seal.
    pub rebuild: ReplicaSet,
}

impl<C: Chunks> Recovery<'_, C> {
    /// Decides the action for each valid, reachable replica of `visited`.
    pub async fn plan(&self, visited: &WalkedSegment) -> Result<Plan, RecoverError> {
        let seal = visited.seal();
        let mut plan = Plan::default();
        let replica_set = visited.members.without(visited.lost);
        let states =
            replica_set.iter().map(|replica_index| self.replica_state(visited, replica_index, &seal));
        for (replica_index, state) in replica_set.iter().zip(join(states).await) {
            match action(&state?) {
                Action::Ignore | Action::Keep => {}
                Action::Seal => plan.seal = plan.seal.with(ReplicaSet::single(replica_index)),
                Action::Rebuild => plan.rebuild = plan.rebuild.with(ReplicaSet::single(replica_index)),
                Action::Yield => return Err(RecoverError::Fenced { fence: self.epoch.0 + 1 }),
                Action::Conflict => return Err(RecoverError::Conflict { segment: visited.segment }),
            }
        }
        Ok(plan)
    }

    /// Rebuilds the replicas of `plan` on the `working` stores, and removes them from it. A committed end is final, so
    /// the log could not be recovered if the only replica that reaches it were lost before the others have caught up.
    ///
    /// Does nothing if a replica is out of sight, because an earlier recovery may have sealed that one at another end.
    /// Only a decision can overrule such a seal.
    pub async fn rebuild_before_commit(
        &self,
        visited: &WalkedSegment,
        plan: &mut Plan,
        working: ReplicaSet,
    ) -> Result<(), RecoverError> {
        let targets = plan.rebuild.and(working);
        let sees_all =
            visited.lost.with(visited.spared).is_empty() && self.segments.with_draining_holders().is_empty();
        if targets.is_empty() || !sees_all || visited.is_provisional_end {
            return Ok(());
        }
        let contents = self.read_segment(visited).await?;
        for replica_index in targets.iter() {
            // `repair` tries again, and decides what a failure means.
            if self.rebuild(visited, replica_index, &contents).await.is_ok() {
                plan.rebuild = plan.rebuild.without(ReplicaSet::single(replica_index));
            }
        }
        Ok(())
    }

    /// Brings every valid, reachable replica to the end of `visited` and seals it. If there is no space to
    /// rebuild a replica and a healthy one exists, the replica is dropped. It is rebuilt later, when the lane
    /// is open and has space.
    pub async fn repair(&self, visited: &mut WalkedSegment, plan: &Plan) -> Result<(), RecoverError> {
        let contents = if plan.rebuild.is_empty() { Vec::new() } else { self.read_segment(visited).await? };
        self.seal_or_exclude(visited, plan).await?;
        let mut healthy = visited.members.without(visited.lost).without(plan.rebuild);
        for replica_index in plan.rebuild.iter() {
            let rebuilt = self.rebuild(visited, replica_index, &contents).await;
            // The open lane rebuilds the replica when its store works again.
            let is_postponed = match &rebuilt {
                Err(RecoverError::Store(failed)) => failed.error.is_device_error(),
                other => *other == Err(RecoverError::Full),
            };
            match rebuilt {
                Err(_) if is_postponed && !healthy.is_empty() => {
                    visited.lost = visited.lost.with(ReplicaSet::single(replica_index));
                    self.commit_segment(visited).await?;
                }
                created => {
                    created?;
                    healthy = healthy.with(ReplicaSet::single(replica_index));
                }
            }
        }
        self.segments.open(visited.segment, SegmentKind::Log, visited.members.without(visited.lost));
        Ok(())
    }

    /// Seals the complete replicas of a segment concurrently. Excludes those that fail or lag,
    /// provided that a complete one remains.
    async fn seal_or_exclude(&self, visited: &mut WalkedSegment, plan: &Plan) -> Result<(), RecoverError> {
        let (segment, seal) = (visited.segment, visited.seal());
        let complete = visited.members.without(visited.lost).without(plan.rebuild);
        let absent = self.segments.absent();
        let mut failed =
            if complete.without(absent).is_empty() { ReplicaSet::EMPTY } else { plan.seal.and(absent) };
        for (replica_index, sealed) in
            self.segments.seal(segment, plan.seal.without(failed), seal, self.segments.timer()).await
        {
            let Err(error) = sealed else { continue };
            failed = failed.with(ReplicaSet::single(replica_index));
            if !error.is_device_error() || failed == complete {
                return Err(ReplicaError { replica_index, error }.into());
            }
        }
        if failed.is_empty() {
            return Ok(());
        }
        visited.lost = visited.lost.with(failed);
        self.commit_segment(visited).await
    }

    /// Returns the state of replica `replica_index` of `visited`, for the decision table.
    async fn replica_state(
        &self,
        visited: &WalkedSegment,
        replica_index: u8,
        seal: &Seal,
    ) -> Result<ReplicaState, RecoverError> {
        let mut state = ReplicaState {
            excluded: !visited.members.contains(replica_index),
            missing: true,
            epoch: EpochState::Current,
            seal: SealState::Open,
            content: Content::Equal,
        };
        let id = self.segments.find(visited.segment, SegmentKind::Log, replica_index);
        let Some(stat) = self.stat(visited.segment, replica_index) else { return Ok(state) };
        let Some(chunk) = self.segments.store(replica_index).open(id) else { return Ok(state) };
        state.missing = false;
        if stat.epoch > self.epoch {
            state.epoch = EpochState::Newer;
        } else if visited.epoch.is_some_and(|epoch| stat.epoch < epoch) {
            state.epoch = EpochState::Older;
        }
        match stat.sealed {
            // The replica was complete when it was sealed. Scrub detects later corruption.
            Some(sealed) if sealed == *seal => state.seal = SealState::Agreeing,
            Some(_) if self.coordinator.decision(self.segments.lane(), visited.segment).is_some() => {
                state.seal = SealState::Overruled
            }
            Some(_) => state.seal = SealState::Differing,
            None => state.content = self.content(visited, chunk).await?,
        }
        Ok(state)
    }

    /// Checks whether a replica's records reach the agreed end. Hosts wait for the takeover, so it skips
    /// the acknowledged records, which every valid replica has received; scrub checks those.
    async fn content(&self, visited: &WalkedSegment, chunk: C::Chunk) -> Result<Content, RecoverError> {
        let mut chain = Chain { limit: visited.end, ..visited.unacknowledged };
        if self.segments.replica_set(visited.segment).len() == 1 {
            // The agreed end was derived from this replica alone.
            return Ok(Content::Equal);
        }
        let replicas = Replicas::from_iter([Replica { replica_index: 0, chunk }]);
        let mut scan = Scan::new(replicas, self.segments.cipher(), false);
        scan.run(&mut chain, |_, _| {}).await;
        if scan.is_interrupted() {
            return Err(RecoverError::Interrupted { segment: visited.segment });
        }
        Ok(if chain.offset == visited.end { Content::Equal } else { Content::Shorter })
    }

    /// Reads the whole segment up to its agreed end, taking each record from any replica that has it.
    pub async fn read_segment(&self, visited: &WalkedSegment) -> Result<Vec<u8>, RecoverError> {
        // A record that the walk has found in one replica only may be unreadable now, and torn in the others.
        let complete_bytes = if visited.is_sealed { visited.end } else { visited.unacknowledged.offset };
        let mut scan = self.scan(visited.segment, visited.members, complete_bytes);
        let mut chain = visited.chain_from_start();
        let mut contents = Vec::with_capacity(visited.end as usize);
        scan.run(&mut chain, |record, bytes| contents.extend_from_slice(&bytes[..record.total_bytes()]))
            .await;
        if chain.offset == visited.end {
            return Ok(contents);
        }
        Err(RecoverError::Interrupted { segment: visited.segment })
    }

    /// Rebuilds replica `replica_index` from `bytes` under its alternate chunk ID. The old chunk is deleted
    /// only after the new one is sealed: until then it is valid and may hold records that no other replica
    /// has.
    pub async fn rebuild(
        &self,
        visited: &WalkedSegment,
        replica_index: u8,
        bytes: &[u8],
    ) -> Result<(), RecoverError> {
        let fail = |error| RecoverError::from(ReplicaError { replica_index, error });
        let store = self.segments.store(replica_index);
        let id = self.segments.alternate_id(visited.segment, SegmentKind::Log, replica_index);
        let old = self.segments.chunk_id(visited.segment, SegmentKind::Log, replica_index);
        let secret = self.secret_of(visited.segment, bytes)?;
        self.delete(replica_index, id).await?;
        // Use the reserve: a full lane can free space only after it has been opened.
        let target =
            match self.segments.with_timeout(store.create_colocated(id, old, self.epoch, secret)).await {
                // The creation of an earlier attempt has timed out, and is still waiting for its device.
                Err(StoreError::Exists) => return Err(fail(timeout_error())),
                created => created.map_err(fail)?,
            };
        let pool = BufPool::on_heap(PoolPlan { limits: [0, 0, 0, 1, 1] });
        let mut offset = 0;
        for part in bytes.chunks(MAX_BYTES) {
            let mut buf = pool.alloc(part.len()).await;
            buf.copy_from_slice(part);
            self.segments.cipher().encrypt(visited.segment, offset, &mut buf);
            match self.segments.with_timeout(target.append(self.epoch, offset, &[buf.freeze()])).await {
                // The file system below the device is full: the same as when no slot is free.
                Err(StoreError::Disk(DiskError::NoSpace)) => {
                    self.delete(replica_index, id).await?;
                    return Err(RecoverError::Full);
                }
                appended => appended.map_err(fail)?,
            }
            offset += part.len() as u32;
        }
        self.segments.seal_chunk(replica_index, &target, visited.seal()).await.map_err(fail)?;
        self.delete(replica_index, old).await
    }

    /// Returns the secret that verifies `bytes`, the records of `segment`. Not every replica has that secret: one may be
    /// left over from an unused segment with the same number.
    fn secret_of(&self, segment: SegmentId, bytes: &[u8]) -> Result<SegmentSecret, RecoverError> {
        let replicas = self.segments.replicas(segment);
        let mut secrets = replicas.iter().map(|replica| replica.chunk.secret());
        secrets
            .find(|secret| bytes.is_empty() || decode_header(bytes, secret.at(0)).is_ok())
            .ok_or(RecoverError::Interrupted { segment })
    }

    /// Deletes a chunk if it exists.
    pub async fn delete(&self, replica_index: u8, id: ChunkId) -> Result<(), RecoverError> {
        match self.segments.delete_chunk(replica_index, id).await {
            Ok(()) | Err(StoreError::NotFound) => Ok(()),
            Err(error) => Err(ReplicaError { replica_index, error }.into()),
        }
    }
}
