//! Inline deduplication of writes, and reads of deduplicated blocks.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunks, StoreError};
use crate::dedup::message::{Reply, Request, Verdict};
use crate::dedup::{CallError, Caller, Domains, fingerprints_of};
use crate::format::control::StoreReference;
use crate::ids::{BLOCK_BYTES, LaneKey};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::compression::is_zero;
use crate::lane::maps::Maps;
use crate::lane::state::VolumeNumber;
use crate::log::BlockNumbers;
use crate::map::Entry;

/// The longest time that a write waits for the store.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// After a lookup has failed, writes make none for this long, and for twice as long after each further failure.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
const FAILURE_DOUBLINGS_MAX: u32 = 5;

/// After n lookups in a row have found nothing, n / `MISSES_PER_SKIP` writes make none, up to `SKIPS_MAX`.
const MISSES_PER_SKIP: u32 = 4;
const SKIPS_MAX: u32 = 15;

/// Maximum number of concurrent calls of one read.
const READ_CALLS_MAX: usize = 16;

/// Decides which writes look for duplicates. Unique data and an unavailable store must cost little, and the
/// background scan finds what is skipped.
#[derive(Default)]
struct Backoff {
    misses: Cell<u32>,
    skips_left: Cell<u32>,
    failures: Cell<u32>,
    paused_until: Cell<Option<Instant>>,
}

impl Backoff {
    /// Returns true if the next write should make a lookup.
    fn admit(&self, now: Instant) -> bool {
        let skips = self.skips_left.replace(self.skips_left.get().saturating_sub(1));
        skips == 0 && self.paused_until.get().is_none_or(|until| now >= until)
    }

    fn answered(&self, has_hits: bool) {
        self.failures.set(0);
        self.misses.set(if has_hits { 0 } else { self.misses.get().saturating_add(1) });
        self.skips_left.set((self.misses.get() / MISSES_PER_SKIP).min(SKIPS_MAX));
    }

    fn failed(&self, now: Instant) {
        // Concurrent lookups fail together, and count once.
        if self.paused_until.get().is_none_or(|until| now >= until) {
            let failures = self.failures.replace((self.failures.get() + 1).min(FAILURE_DOUBLINGS_MAX));
            self.paused_until.set(Some(now.plus(FAILURE_PAUSE * (1 << failures))));
        }
    }
}

/// The blocks of a write that the store has. Must be held until the write has been logged.
pub(crate) struct Duplicates<'a> {
    /// In the order of the write's data; never empty.
    pub references: Vec<StoreReference>,
    _grant: GrantGuard<'a>,
}

/// A lane's access to the block store of its dedup domain.
pub(crate) struct DedupClient<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    maps: Rc<Maps<E, C>>,

    /// Unset in a lane that is used on its own.
    caller: OnceCell<Caller<E>>,
    backoff: Backoff,
    grants: Grants,
}

impl<E: Env, C: Chunks> DedupClient<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, maps: &Rc<Maps<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            maps: Rc::clone(maps),
            caller: OnceCell::default(),
            backoff: Backoff::default(),
            grants: Grants::default(),
        }
    }

    /// Returns the blocks of `data`, a write to `blocks` of `volume`, that references can replace.
    pub(crate) async fn find_duplicates(
        &self,
        volume: VolumeNumber,
        blocks: &BlockNumbers,
        data: &[u8],
    ) -> Option<Duplicates<'_>> {
        let (caller, store) = self.sharing_store()?;
        // The space of a thick volume is reserved anyway, and its data must not depend on the store's.
        if self.base.state().is_thick(volume) || !self.backoff.admit(self.base.env.now()) {
            return None;
        }
        // Boxed so that it does not enlarge the writes of other groups.
        Box::pin(self.look_up(caller, store, blocks, data)).await
    }

    async fn look_up(
        &self,
        caller: &Caller<E>,
        store: LaneKey,
        blocks: &BlockNumbers,
        data: &[u8],
    ) -> Option<Duplicates<'_>> {
        let request =
            Request::Lookup { lane: self.base.id.key, fingerprints: fingerprints_of(store, data).await };
        let grant = self.grants.begin();
        let Ok(Reply::Verdicts(verdicts)) = caller.call_once(store, &request, LOOKUP_TIMEOUT).await else {
            self.backoff.failed(self.base.env.now());
            return None;
        };
        let mut references = Vec::new();
        for ((nth, bytes), verdict) in data.as_chunks::<BLOCK_BYTES>().0.iter().enumerate().zip(verdicts) {
            if let Verdict::Stored(store_block) = verdict
                && !is_zero(bytes)
            {
                references.push(StoreReference {
                    block: blocks.get(nth),
                    store_block,
                    checksum: self.base.checksum_seed().checksum(bytes),
                });
            }
        }
        self.backoff.answered(!references.is_empty());
        (!references.is_empty()).then_some(Duplicates { references, _grant: grant })
    }

    /// Reads the blocks of `out` whose `entries` are deduplicated from the store, and verifies them.
    ///
    /// # Errors
    /// [`LaneError::Corrupt`] if the store has other data. That also happens if the entries are out of date.
    pub(crate) async fn read_deduplicated(
        &self,
        entries: &[Entry],
        mut out: &mut [u8],
    ) -> Result<(), LaneError> {
        let is_run = |entry: &Entry, next: &Entry| entry.store_block().map(|it| it + 1) == next.store_block();
        let mut reads = Vec::new();
        for run in entries.chunk_by(is_run) {
            let blocks = out.split_off_mut(..run.len() * BLOCK_BYTES).expect("each entry has a block");
            reads.extend(run[0].store_block().map(|first| self.read_run(first, run, blocks)));
            if reads.len() == READ_CALLS_MAX {
                join(std::mem::take(&mut reads)).await.into_iter().collect::<Result<(), _>>()?;
            }
        }
        join(reads).await.into_iter().collect()
    }

    /// Waits for an answer of the store, if one of the blocks `first..end` of `volume` is deduplicated.
    pub(crate) async fn await_block_store(
        &self,
        volume: VolumeNumber,
        (first, end): (u64, u64),
    ) -> Result<(), LaneError> {
        if self.caller.get().is_none_or(|caller| caller.domains.participation(self.base.id.key).is_none()) {
            return Ok(());
        }
        let entries = self.maps.lookup(volume, first, (end - first) as usize).await?;
        let Some(entry) = entries.iter().copied().find(|it| it.store_block().is_some()) else {
            return Ok(());
        };
        // Boxed so that it does not enlarge the requests of other groups.
        match Box::pin(self.read_deduplicated(&[entry], &mut vec![0; BLOCK_BYTES])).await {
            // The caller's own read tells whether the entry is current.
            Err(LaneError::Corrupt(_)) => Ok(()),
            result => result,
        }
    }

    async fn read_run(&self, first: u64, entries: &[Entry], out: &mut [u8]) -> Result<(), LaneError> {
        // A path error, which hosts retry.
        let unavailable = || LaneError::Store(StoreError::Disk(DiskError::Gone));
        let caller = self.caller.get().ok_or_else(unavailable)?;
        let store = caller.domains.participation(self.base.id.key).ok_or_else(unavailable)?.store;
        let request = Request::Read { first, count: entries.len() as u32 };
        let data = match caller.call_raw(store, &request, self.base.config.log.replica_wait_max).await {
            Ok(data) => data,
            Err(CallError::Unavailable) => return Err(unavailable()),
            Err(CallError::Failed(why)) => return Err(LaneError::Corrupt(format!("block store: {why}"))),
        };
        // The store has no block of zeros. It returns them for a freed block, whose checksum may have been forged.
        let is_valid = |(entry, block): (&Entry, &[u8; BLOCK_BYTES])| {
            self.base.checksum_seed().checksum(block) == entry.checksum() && !is_zero(block)
        };
        if data.len() != out.len() || !entries.iter().zip(data.as_chunks::<BLOCK_BYTES>().0).all(is_valid) {
            return Err(LaneError::Corrupt(format!("block store, near block {first}: checksum mismatch")));
        }
        memcpy::copy(CopyPath::LogRead, out, &data);
        Ok(())
    }

    /// Connects the lane to the dedup domains. See [`crate::lane::Lane::set_domains`].
    pub(crate) fn set_domains(&self, domains: Rc<dyn Domains>) {
        self.caller.get_or_init(|| Caller { env: self.base.env.clone(), domains });
    }

    /// Returns the volume of the block store, if the lane has one.
    pub(crate) fn store_volume(&self) -> Option<VolumeNumber> {
        let id = self.caller.get()?.domains.store_volume(self.base.id.key)?;
        self.base.state().number_of(id)
    }

    /// Returns the way to the block store and its lane, if the lane may add references to it now.
    pub(crate) fn sharing_store(&self) -> Option<(&Caller<E>, LaneKey)> {
        let caller = self.caller.get()?;
        caller.domains.participation(self.base.id.key).filter(|it| it.may_share).map(|it| (caller, it.store))
    }

    /// Returns the way to the other lanes, unless this one is used on its own.
    pub(crate) fn caller(&self) -> Option<&Caller<E>> {
        self.caller.get()
    }

    /// Registers an operation that may obtain references. Must precede its request to the store.
    pub(crate) fn begin_grant(&self) -> GrantGuard<'_> {
        self.grants.begin()
    }

    /// Waits for the operations that have been registered so far.
    pub(crate) async fn drain_grants(&self) {
        self.grants.drain().await;
    }
}

/// The operations that have asked the store for blocks, and have not yet logged their references.
#[derive(Default)]
struct Grants {
    next: Cell<u64>,
    pending: RefCell<BTreeSet<u64>>,
    ended: WaitList,
}

impl Grants {
    /// Registers an operation. Must precede its request to the store.
    fn begin(&self) -> GrantGuard<'_> {
        let number = self.next.replace(self.next.get() + 1);
        self.pending.borrow_mut().insert(number);
        GrantGuard(self, number)
    }

    /// Waits for the operations that have begun so far.
    async fn drain(&self) {
        let end = self.next.get();
        self.ended.wait_until(|| self.pending.borrow().first().is_none_or(|first| *first >= end)).await;
    }
}

/// Registers an operation with [`Grants`] until it is dropped.
pub(crate) struct GrantGuard<'a>(&'a Grants, u64);

impl Drop for GrantGuard<'_> {
    fn drop(&mut self) {
        self.0.pending.borrow_mut().remove(&self.1);
        self.0.ended.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_data_makes_few_lookups_and_a_hit_resumes_them() {
        let (backoff, now) = (Backoff::default(), Instant::default());
        let lookups =
            |has_hits| (0..1600).filter(|_| backoff.admit(now)).map(|_| backoff.answered(has_hits)).count();
        assert!(lookups(false) < 150);
        assert_eq!(lookups(false), 100);
        assert!(lookups(true) >= 1600 - SKIPS_MAX as usize);
    }

    #[test]
    fn failures_pause_lookups_for_ever_longer() {
        let (backoff, mut now) = (Backoff::default(), Instant::default());
        for millis in [250, 500, 1000, 2000, 4000, 8000, 8000] {
            backoff.failed(now);
            backoff.failed(now);
            assert!(!backoff.admit(now.plus(Duration::from_millis(millis - 1))));
            now = now.plus(Duration::from_millis(millis));
            assert!(backoff.admit(now));
        }
    }
}
