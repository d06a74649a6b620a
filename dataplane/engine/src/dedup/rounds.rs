//! The background task of a block store. A *round* has three phases:
//!
//! 1. *Scan.* Each participant offers the private blocks that it has written since its last scan. It replaces
//!    those that the store has by references, after inserting those that another place has too.
//! 2. *Revisit.* The holders of the first copies of the inserted blocks scan those segments again.
//! 3. *Collection.* Each participant reports its references, and the store frees all other blocks.
//!
//! Participants that have not changed are skipped. Nothing here is persistent: a new owner scans everything
//! again.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_env::disk::{Disk, DiskError};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Buf, Env, Instant};

use super::candidates::Candidates;
use super::message::{LIST_MAX, Offered, Reply, Request, Status, Verdict};
use super::{BlockStore, CallError, Caller, DedupConfig};
use crate::format::extent_header::Fingerprint;
use crate::ids::{LaneKey, SegmentId};
use crate::slices::{SLICE_ITEMS, drain, pace};

/// A background round pauses for this multiple of the time that each step took.
const PAUSE_FACTOR: u32 = 9;

/// The time after which all blocks are scanned again. That finds the blocks that snapshots have released, and
/// clears the candidates that no longer exist.
const FULL_SCAN_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// How long a round waits for an unavailable participant, and for one step.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay before a failed load of the store is repeated.
const LOAD_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A block store with its background task.
pub struct Rounds<E, D> {
    caller: Caller<E>,
    store: BlockStore<D>,
    config: DedupConfig,
    candidates: RefCell<Candidates>,
    /// The number of requests for a round, and the lanes that the pending ones want scanned again.
    requested: Cell<u64>,
    rescan: RefCell<BTreeSet<LaneKey>>,
    /// The number of requests that have been served, and the result of the last round that served one.
    served: RefCell<(u64, Result<(), CallError>)>,
    changed: WaitList,
}

/// The state that the task retains between rounds.
#[derive(Default)]
struct History {
    participants: BTreeMap<LaneKey, Scanned>,
    /// The participants' statuses at the start of the last complete collection.
    collected: Option<BTreeMap<LaneKey, Status>>,
}

/// The progress of the scans of one participant.
#[derive(Default)]
struct Scanned {
    /// The status at the start of the last complete scan.
    status: Option<Status>,
    /// The earlier segments have been scanned.
    since: SegmentId,
    revisit: BTreeSet<SegmentId>,
    /// True if references have replaced blocks since the participant was last optimized.
    has_garbage: bool,
}

impl<E: Env, D: Disk> Rounds<E, D> {
    /// Takes charge of `store`. The caller must run [`Self::run`].
    pub fn new(caller: Caller<E>, store: BlockStore<D>, config: DedupConfig) -> Self {
        Self {
            store,
            caller,
            config,
            candidates: RefCell::new(Candidates::new(config.index_bytes / 2)),
            requested: Cell::new(0),
            rescan: RefCell::default(),
            served: RefCell::new((0, Ok(()))),
            changed: WaitList::default(),
        }
    }

    /// Refuses a lane that a collection would not ask for its references.
    fn admit(&self, lane: LaneKey) -> Result<(), CallError> {
        let participation = self.caller.domains.participation(lane);
        if participation.is_some_and(|it| it.store == self.store.key()) {
            Ok(())
        } else {
            Err(CallError::Unavailable)
        }
    }

    /// Serves [`Request::Lookup`].
    pub async fn lookup(
        &self,
        lane: LaneKey,
        fingerprints: &[Fingerprint],
    ) -> Result<Vec<Verdict>, CallError> {
        self.admit(lane)?;
        let found = self.store.lookup(fingerprints).await;
        Ok(found.into_iter().map(|block| block.map_or(Verdict::Unique, Verdict::Stored)).collect())
    }

    /// Serves [`Request::Offer`].
    pub async fn offer(&self, lane: LaneKey, blocks: &[Offered]) -> Result<Vec<Verdict>, CallError> {
        let fingerprints: Vec<_> = blocks.iter().map(|block| block.fingerprint).collect();
        let mut verdicts = self.lookup(lane, &fingerprints).await?;
        self.candidates.borrow_mut().offer(lane, blocks, &mut verdicts);
        let unique =
            verdicts.iter_mut().filter(|it| **it == Verdict::Unique && self.config.shares_unique_blocks);
        unique.for_each(|verdict| *verdict = Verdict::Duplicate);
        Ok(verdicts)
    }

    /// Serves [`Request::Insert`].
    pub async fn insert(&self, lane: LaneKey, data: &Buf) -> Result<Vec<Verdict>, CallError> {
        self.admit(lane)?;
        Ok(self.store.insert(data).await?.into_iter().map(Verdict::Stored).collect())
    }

    /// Serves [`Request::Round`].
    pub async fn request_round(&self, rescan: Vec<LaneKey>) -> Result<(), CallError> {
        rescan.iter().try_for_each(|lane| self.admit(*lane))?;
        self.rescan.borrow_mut().extend(rescan);
        let ticket = self.requested.get() + 1;
        self.requested.set(ticket);
        self.changed.notify();
        self.changed.wait_until(|| self.served.borrow().0 >= ticket).await;
        self.served.borrow().1.clone()
    }

    fn is_requested(&self) -> bool {
        self.requested.get() > self.served.borrow().0
    }

    /// Sleeps for `duration`, or until a round is requested.
    async fn pause(&self, duration: Duration) {
        let env = &self.caller.env;
        with_deadline(
            env.sleep_until(env.now().plus(duration)),
            self.changed.wait_until(|| self.is_requested()),
        )
        .await;
    }

    /// Loads the store and runs rounds. Never returns.
    pub async fn run(&self) {
        let env = &self.caller.env;
        while let Err(error) = self.store.load().await {
            self.finish_requests(self.requested.get(), Err(error.into()));
            self.pause(LOAD_RETRY_INTERVAL).await;
        }
        let (mut history, mut full_scan): (_, Instant) = (History::default(), env.now());
        loop {
            self.pause(self.config.interval).await;
            if env.now().since(full_scan) >= FULL_SCAN_PERIOD {
                (history, full_scan) = (History::default(), env.now());
                self.candidates.borrow_mut().clear();
            }
            let requested = self.requested.get();
            let is_requested = self.is_requested();
            for lane in self.rescan.take() {
                let scanned = history.participants.entry(lane).or_default();
                (scanned.status, scanned.since) = (None, SegmentId(0));
                history.collected = None;
            }
            let mut result = self.round(&mut history).await;
            if is_requested {
                result = result.and(self.optimize(&mut history).await);
            }
            self.finish_requests(requested, result);
        }
    }

    fn finish_requests(&self, requested: u64, result: Result<(), CallError>) {
        if requested > self.served.borrow().0 {
            *self.served.borrow_mut() = (requested, result);
            self.changed.notify();
        }
    }

    fn participants(&self) -> Result<Vec<LaneKey>, CallError> {
        let unknown =
            || CallError::Failed("the control state may not list all groups of the dedup domain".into());
        self.caller.domains.participants(self.store.key()).ok_or_else(unknown)
    }

    /// Runs one round. A participant that fails does not keep the others from being scanned.
    async fn round(&self, history: &mut History) -> Result<(), CallError> {
        let participants: BTreeSet<_> = self.participants()?.into_iter().collect();
        history.participants.retain(|lane, _| participants.contains(lane));
        let mut result = Ok(());
        for is_revisit in [false, true] {
            for &lane in &participants {
                let scanned = history.participants.entry(lane).or_default();
                let may_share = self.caller.domains.participation(lane).is_some_and(|it| it.may_share);
                if may_share && !(is_revisit && scanned.revisit.is_empty()) {
                    result = result.and(self.scan(lane, scanned).await);
                }
            }
            let revisits = self.candidates.borrow_mut().take_revisits();
            let revisits =
                revisits.into_iter().flat_map(|(lane, all)| all.into_iter().map(move |it| (lane, it)));
            for (at, (lane, segment)) in revisits.enumerate() {
                pace(at, SLICE_ITEMS).await;
                history.participants.entry(lane).or_default().revisit.insert(segment);
            }
        }
        result.and(self.collect(history).await)
    }

    async fn status(&self, lane: LaneKey) -> Result<(Status, SegmentId), CallError> {
        match self.caller.call(lane, &Request::Status, STATUS_TIMEOUT).await? {
            Reply::Status(status, segment) => Ok((status, segment)),
            _ => Err(CallError::invalid()),
        }
    }

    /// Makes one call of a scan or a walk, and then leaves the disks to the hosts for a while.
    async fn step(&self, lane: LaneKey, request: &Request) -> Result<Reply, CallError> {
        let start = self.caller.env.now();
        let reply = self.caller.call_once(lane, request, STEP_TIMEOUT).await?;
        self.pause(self.caller.env.now().since(start) * PAUSE_FACTOR).await;
        Ok(reply)
    }

    async fn scan(&self, lane: LaneKey, scanned: &mut Scanned) -> Result<(), CallError> {
        let (status, open_segment) = self.status(lane).await?;
        if scanned.status == Some(status) && scanned.revisit.is_empty() {
            return Ok(());
        }
        // The segments that do not fit in the list are selected as a range.
        let revisit: Vec<_> = scanned.revisit.iter().copied().take(LIST_MAX).collect();
        let since = scanned.revisit.iter().nth(LIST_MAX).map_or(scanned.since, |it| scanned.since.min(*it));
        let mut cursor = Some((0, 0));
        while let Some(from) = cursor {
            let request = Request::Scan { from, since, revisit: revisit.clone() };
            let Reply::Scanned { next, replaced } = self.step(lane, &request).await? else {
                return Err(CallError::invalid());
            };
            scanned.has_garbage |= replaced > 0;
            cursor = next;
        }
        (scanned.status, scanned.since) = (Some(status), open_segment);
        drain(std::mem::take(&mut scanned.revisit)).await;
        Ok(())
    }

    /// Frees the blocks that no participant refers to. Frees nothing unless all participants respond.
    async fn collect(&self, history: &mut History) -> Result<(), CallError> {
        if self.store.is_empty() {
            return Ok(());
        }
        // No await may separate these two: a lane that joins later has only grants that the collection sees.
        let collection = self.store.begin_collection();
        let participants = self.participants()?;
        let mut statuses = BTreeMap::new();
        for &lane in &participants {
            statuses.insert(lane, self.status(lane).await?.0);
        }
        if history.collected.as_ref() == Some(&statuses) {
            return Ok(());
        }
        for lane in participants {
            let walk = self.caller.env.random_u64();
            for step in 0.. {
                let request = Request::References { walk, step };
                let Reply::References { runs, is_last } = self.step(lane, &request).await? else {
                    return Err(CallError::invalid());
                };
                collection.mark(&runs).await;
                if is_last {
                    break;
                }
            }
        }
        collection.sweep().await?;
        history.collected = Some(statuses);
        Ok(())
    }

    /// Has the participants release the blocks that references have replaced, and the store those that it has
    /// freed.
    async fn optimize(&self, history: &mut History) -> Result<(), CallError> {
        let optimize = |lane| {
            self.caller.domains.call(lane, Request::Optimize.encode(), Request::Optimize.reply_bytes_max())
        };
        for (lane, scanned) in history.participants.iter_mut().filter(|(_, scanned)| scanned.has_garbage) {
            optimize(*lane).await?;
            scanned.has_garbage = false;
        }
        optimize(self.store.key()).await.map(drop)
    }
}

impl From<DiskError> for CallError {
    fn from(error: DiskError) -> Self {
        if error == DiskError::Gone { Self::Unavailable } else { Self::Failed(error.to_string()) }
    }
}
