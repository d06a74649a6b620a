//! Copy operations by list identifier, for RECEIVE COPY RESULTS and RECEIVE ROD TOKEN INFORMATION (SPC-4,
//! section 5.16.4).
//!
//! A list identifier is scoped to one nexus and logical unit. Results are retained until the identifier is
//! reused, the nexus ends, or the nexus has started [`RETAINED_MAX`] newer copies. [`RUNNING_MAX`] bounds the
//! copies in flight.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use ashlar_env::share::{self, ProjectNumber};
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Issuer;

use crate::scsi::sense::{Failure, Sense};
use crate::scsi::token::rod::Token;
use crate::scsi::{Status, lock};

/// Maximum number of copies in flight on this node. Further copies get TASK SET FULL.
pub const RUNNING_MAX: usize = 64;

/// Maximum number of completed copies retained per nexus.
pub const RETAINED_MAX: usize = 32;

/// A list identifier with its scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListKey {
    /// The session of the nexus.
    pub session: u64,
    /// The logical unit that received the command.
    pub unit: VolumeId,
    /// The identifier.
    pub id: u32,
}

/// Identifies the command that started a copy.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    /// The logical unit that received the command.
    pub unit: VolumeId,
    /// The session; `queue` holds the command's task number.
    pub issuer: Issuer,
    /// The project of the target that received the command.
    pub project: Option<ProjectNumber>,
}

/// The result of a completed copy.
#[derive(Clone, Debug, Default)]
pub struct JobResult {
    /// The error, if the copy failed.
    pub failure: Option<Failure>,
    /// The token that POPULATE TOKEN created.
    pub token: Option<Box<Token>>,
}

/// Progress and result of one copy operation.
#[derive(Debug)]
pub struct Job {
    /// The service action of the command.
    pub action: u8,
    /// True if the command completes before the copy does (IMMED).
    pub background: bool,
    /// Bytes moved so far.
    moved: AtomicU64,
    /// Segments (or ranges) done so far.
    segments: AtomicU16,
    cancelled: AtomicBool,
    /// The task to wake on cancellation.
    waker: Mutex<Option<Waker>>,
    result: Mutex<Option<JobResult>>,
}

impl Job {
    fn new(action: u8, background: bool) -> Self {
        Self {
            action,
            background,
            moved: AtomicU64::new(0),
            segments: AtomicU16::new(0),
            cancelled: AtomicBool::new(false),
            waker: Mutex::new(None),
            result: Mutex::new(None),
        }
    }

    /// Adds `bytes` to the transfer count. Returns false if the copy has been cancelled.
    pub fn moved(&self, bytes: u64) -> bool {
        self.moved.fetch_add(bytes, Ordering::Relaxed);
        !self.cancelled.load(Ordering::Relaxed)
    }

    fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
        let waker = lock(&self.waker).take();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Waits until the copy is cancelled.
    pub async fn cancelled(&self) {
        poll_fn(|cx| {
            // Register the waker before checking the flag, so that a concurrent cancellation is not missed.
            *lock(&self.waker) = Some(cx.waker().clone());
            if self.cancelled.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Counts one completed segment.
    pub fn segment_done(&self) {
        self.segments.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the bytes moved so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }

    /// Returns the number of segments completed so far.
    #[must_use]
    pub fn segments(&self) -> u16 {
        self.segments.load(Ordering::Relaxed)
    }

    /// Returns the result, or `None` while the copy is in flight.
    #[must_use]
    pub fn result(&self) -> Option<JobResult> {
        lock(&self.result).clone()
    }
}

/// All copies of a node.
#[derive(Debug, Default)]
pub struct Registry {
    lists: Mutex<Lists>,
}

#[derive(Debug, Default)]
struct Lists {
    /// Jobs by list identifier, each with its start sequence number.
    by_key: BTreeMap<ListKey, (u64, Arc<Job>)>,
    begun: u64,
    /// Copies in flight, by start sequence number.
    running: BTreeMap<u64, (Owner, Arc<Job>)>,
    /// Tasks waiting for a copy to finish.
    waiting: Vec<Waker>,
}

/// Guard for a copy in flight. Dropping it without calling [`Self::end`] records the copy as aborted.
#[derive(Debug)]
pub struct Running {
    registry: Arc<Registry>,
    number: u64,
    key: Option<ListKey>,
    job: Arc<Job>,
}

impl Registry {
    /// Registers a new copy for `owner`, replacing any result retained under `key`. Without a key, the
    /// results cannot be queried.
    ///
    /// # Errors
    /// INVALID FIELD IN PARAMETER LIST if the identifier is in use; TASK SET FULL if too many copies are in
    /// flight.
    pub fn begin(
        self: &Arc<Self>,
        key: Option<ListKey>,
        owner: Owner,
        action: u8,
        background: bool,
    ) -> Result<Running, Failure> {
        let mut lists = lock(&self.lists);
        if let Some((_, job)) = key.and_then(|key| lists.by_key.get(&key))
            && job.result().is_none()
        {
            return Err(Sense::parameter(0).into());
        }
        let held =
            lists.running.values().filter(|(it, _)| it.project.is_some() && it.project == owner.project);
        if !share::fits(held.count(), 1, RUNNING_MAX - lists.running.len()) {
            return Err(Status::TaskSetFull.into());
        }
        lists.begun += 1;
        let number = lists.begun;
        let job = Arc::new(Job::new(action, background));
        lists.running.insert(number, (owner, Arc::clone(&job)));
        if let Some(key) = key {
            lists.by_key.insert(key, (number, Arc::clone(&job)));
            lists.evict_oldest(key.session);
        }
        Ok(Running { registry: Arc::clone(self), number, key, job })
    }

    /// Cancels the foreground copies of one command on `unit`, or those of the whole session with
    /// [`Issuer::ANY_QUEUE`]. Each stops after its current step.
    pub fn abort(&self, unit: VolumeId, issuer: Issuer) {
        self.cancel(|owner, job| !job.background && owner.unit == unit && issuer.aborts(owner.issuer));
    }

    /// Cancels all copies whose owner matches `concerns`, including background copies, and waits for them to
    /// stop. The current step must finish first: once an initiator sees the abort complete, it may write to
    /// the same blocks.
    pub async fn stop(&self, concerns: impl Fn(&Owner) -> bool) {
        let stopped = self.cancel(|owner, _| concerns(owner));
        poll_fn(|cx| {
            let mut lists = lock(&self.lists);
            if !stopped.iter().any(|number| lists.running.contains_key(number)) {
                return Poll::Ready(());
            }
            if !lists.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                lists.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    /// Cancels the copies that match `concerns` and returns their sequence numbers.
    fn cancel(&self, concerns: impl Fn(&Owner, &Job) -> bool) -> Vec<u64> {
        let mut running = lock(&self.lists).running.clone();
        running.retain(|_, (owner, job)| concerns(owner, job));
        // Wake outside the lock, because the woken task may need it.
        running.values().for_each(|(_, job)| job.cancel());
        running.into_keys().collect()
    }

    /// Returns the copy registered under `key`.
    #[must_use]
    pub fn find(&self, key: ListKey) -> Option<Arc<Job>> {
        lock(&self.lists).by_key.get(&key).map(|(_, job)| Arc::clone(job))
    }

    /// Discards the results under `key` if that copy has completed.
    pub fn forget(&self, key: ListKey) {
        let mut lists = lock(&self.lists);
        if lists.by_key.get(&key).is_some_and(|(_, job)| job.result().is_some()) {
            lists.by_key.remove(&key);
        }
    }

    /// Discards the results of an ending session and cancels its copies in flight.
    pub fn end_session(&self, session: u64) {
        self.cancel(|owner, _| owner.issuer.session == session);
        lock(&self.lists).by_key.retain(|key, _| key.session != session);
    }

    /// Returns the number of copies in flight and the number of list identifiers held. For metrics and tests.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        let lists = lock(&self.lists);
        (lists.running.len(), lists.by_key.len())
    }
}

impl Lists {
    /// Evicts the oldest completed copies of a session beyond [`RETAINED_MAX`].
    fn evict_oldest(&mut self, session: u64) {
        let ended = |(key, (begun, job)): (&ListKey, &(u64, Arc<Job>))| {
            (key.session == session && job.result().is_some()).then_some((*begun, *key))
        };
        let mut ended: Vec<_> = self.by_key.iter().filter_map(ended).collect();
        ended.sort_unstable();
        let surplus = ended.len().saturating_sub(RETAINED_MAX);
        for (_, key) in ended.into_iter().take(surplus) {
            self.by_key.remove(&key);
        }
    }
}

impl Running {
    /// Returns the job that tracks this copy.
    #[must_use]
    pub fn job(&self) -> &Arc<Job> {
        &self.job
    }

    /// Records the result of the copy. Unless `keep` is set, the list identifier is released immediately.
    pub fn end(self, result: JobResult, keep: bool) {
        *lock(&self.job.result) = Some(result);
        if let Some(key) = self.key.filter(|_| !keep) {
            self.registry.forget_job(key, &self.job);
        }
    }
}

impl Registry {
    /// Removes `job`, unless `key` has been reused for another copy.
    fn forget_job(&self, key: ListKey, job: &Arc<Job>) {
        let mut lists = lock(&self.lists);
        if lists.by_key.get(&key).is_some_and(|(_, current)| Arc::ptr_eq(current, job)) {
            lists.by_key.remove(&key);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let failure = Some(Failure::from(Status::TaskAborted));
        lock(&self.job.result).get_or_insert(JobResult { failure, token: None });
        let mut lists = lock(&self.registry.lists);
        lists.running.remove(&self.number);
        let waiting = std::mem::take(&mut lists.waiting);
        drop(lists);
        waiting.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::Context;

    use ashlar_env::reservation::HostId;

    use super::*;

    fn key(session: u64, id: u32) -> ListKey {
        ListKey { session, unit: VolumeId(uuid::Uuid::from_u128(1)), id }
    }

    fn owner(session: u64, queue: u16) -> Owner {
        let issuer = Issuer { queue, ..Issuer::new(HostId::default(), session) };
        Owner { unit: VolumeId(uuid::Uuid::from_u128(1)), issuer, project: None }
    }

    #[test]
    fn an_abort_cancels_only_the_matching_copies() {
        let registry = Arc::new(Registry::default());
        let begin =
            |session, queue, background| registry.begin(None, owner(session, queue), 0, background).unwrap();
        let running = [begin(1, 5, false), begin(1, 6, false), begin(2, 5, false), begin(1, 5, true)];
        let still_running = || running.each_ref().map(|running| running.job().moved(0));
        let unit = owner(1, 5).unit;
        registry.abort(VolumeId(uuid::Uuid::from_u128(2)), owner(1, 5).issuer);
        assert_eq!(still_running(), [true; 4]);
        registry.abort(unit, owner(1, 5).issuer);
        assert_eq!(still_running(), [false, true, true, true]);
        registry.abort(unit, owner(1, Issuer::ANY_QUEUE).issuer);
        assert_eq!(still_running(), [false, false, true, true]);
        let mut stopped = pin!(registry.stop(|owner| owner.unit == unit));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(stopped.as_mut().poll(&mut cx).is_pending());
        assert_eq!(still_running(), [false; 4]);
        let later = begin(1, 5, true);
        for running in running {
            assert!(stopped.as_mut().poll(&mut cx).is_pending());
            drop(running);
        }
        assert!(stopped.as_mut().poll(&mut cx).is_ready(), "stop must not wait for copies started later");
        assert!(later.job().moved(0));
    }

    #[test]
    fn an_identifier_is_used_once_at_a_time() {
        let registry = Arc::new(Registry::default());
        let first = registry.begin(Some(key(1, 7)), owner(1, 0), 0, false).unwrap();
        assert_eq!(
            registry.begin(Some(key(1, 7)), owner(1, 0), 0, false).unwrap_err(),
            Sense::parameter(0).into()
        );
        let other = registry.begin(Some(key(2, 7)), owner(2, 0), 0, false).unwrap();
        assert!(first.job().moved(100));
        first.end(JobResult::default(), true);
        let job = registry.find(key(1, 7)).unwrap();
        assert!(job.result().unwrap().failure.is_none());
        assert_eq!(job.bytes(), 100);
        registry.begin(Some(key(1, 7)), owner(1, 0), 0, false).unwrap().end(JobResult::default(), false);
        assert!(registry.find(key(1, 7)).is_none());
        drop(other);
        let aborted = registry.find(key(2, 7)).unwrap().result().unwrap();
        assert_eq!(aborted.failure, Some(Status::TaskAborted.into()));
        assert_eq!(registry.counts(), (0, 1));
    }

    #[test]
    fn retained_and_running_copies_are_bounded() {
        let registry = Arc::new(Registry::default());
        for id in 0..1000 {
            registry.begin(Some(key(1, id)), owner(1, 0), 0, false).unwrap().end(JobResult::default(), true);
        }
        assert_eq!(registry.counts(), (0, RETAINED_MAX + 1));
        assert!(registry.find(key(1, 999)).is_some() && registry.find(key(1, 900)).is_none());
        let running: Vec<_> = (0..RUNNING_MAX as u32)
            .map(|id| registry.begin(Some(key(2, id)), owner(2, 0), 0, true).unwrap())
            .collect();
        assert_eq!(registry.begin(None, owner(1, 0), 0, false).unwrap_err(), Status::TaskSetFull.into());
        registry.end_session(2);
        assert!(running.iter().all(|running| !running.job().moved(0)));
        drop(running);
        registry.end_session(1);
        assert_eq!(registry.counts(), (0, 0));
    }
}
