//! A cache of the space that each snapshot holds exclusively.
//!
//! Measuring it requires a scan of the maps, which takes minutes for many snapshots of large volumes. Scans
//! therefore run in the background, on demand.
//!
//! A snapshot's exclusive blocks are those that neither of its neighbours has. Snapshots are immutable, so a
//! result is valid until a neighbour is deleted. Two kinds of result expire: that of the latest snapshot,
//! whose neighbour is the live volume, and those of a lane with reflinks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane_set::PoolLane;
use ashlar_env::sync::WaitList;
use ashlar_env::{Clock, Disk, Env, Instant};
use futures_lite::future::or;

/// How long a query waits for scans. Shorter than the timeout of an API request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum lifetime of a result that expires.
const LIFETIME_MIN: Duration = Duration::from_secs(5);

/// A result lives 20x as long as its scan took, which limits rescans to 5 % of the time.
const LIFETIME_FACTOR: u32 = 20;

/// Returns when the result of a scan expires.
pub(super) fn expiry(started: Instant, ended: Instant) -> Instant {
    ended.plus(LIFETIME_MIN.max(ended.since(started) * LIFETIME_FACTOR))
}

/// The snapshots of a lane.
pub(crate) trait SnapshotSource: Clone + 'static {
    /// Returns the snapshot numbers in ascending order, and whether their results must expire.
    fn snapshots(&self) -> (Vec<SnapshotNumber>, bool);

    /// Returns the exclusive bytes of a snapshot, or `None` if the scan fails.
    async fn scan(&self, number: SnapshotNumber) -> Option<u64>;
}

impl<E: Env, D: Disk> SnapshotSource for PoolLane<E, D> {
    fn snapshots(&self) -> (Vec<SnapshotNumber>, bool) {
        self.snapshot_numbers()
    }

    async fn scan(&self, number: SnapshotNumber) -> Option<u64> {
        self.exclusive_bytes(number).await.ok()
    }
}

/// The previous and the next snapshot.
type Neighbours = (Option<SnapshotNumber>, Option<SnapshotNumber>);

struct Entry {
    bytes: Option<u64>,
    neighbours: Neighbours,
    expires: Instant,
}

/// The exclusive bytes of the snapshots on one reactor.
#[derive(Default)]
pub(crate) struct ExclusiveSpace(Rc<Cache>);

#[derive(Default)]
struct Cache {
    entries: RefCell<BTreeMap<(LaneKey, SnapshotNumber), Entry>>,
    /// The snapshots to scan, as a stack. A lane has a stack while its scan task runs.
    pending: RefCell<BTreeMap<LaneKey, Vec<SnapshotNumber>>>,
    scan_ended: WaitList,
}

impl ExclusiveSpace {
    /// Drops the results for `lane`, whose snapshots have lost a volume.
    pub fn forget(&self, lane: LaneKey) {
        self.0.entries.borrow_mut().retain(|(key, _), _| *key != lane);
    }

    /// Returns the exclusive bytes of the `wanted` snapshots that are known within 3 s. The remaining scans
    /// continue for later queries.
    pub async fn query(
        &self,
        env: &impl Env,
        lane: LaneKey,
        source: impl SnapshotSource,
        wanted: &BTreeSet<u64>,
    ) -> BTreeMap<u64, u64> {
        let cache = &self.0;
        let stale = cache.stale(env.now(), lane, &source.snapshots().0, wanted);
        if !stale.is_empty() && cache.schedule(lane, &stale) {
            env.spawn(Rc::clone(cache).run_scans(env.clone(), lane, source.clone()));
        }
        let is_done = || {
            let pending = cache.pending.borrow();
            pending.get(&lane).is_none_or(|pending| !pending.iter().any(|number| stale.contains(number)))
        };
        or(cache.scan_ended.wait_until(is_done), env.sleep_until(env.now().plus(QUERY_TIMEOUT))).await;
        cache.lookup(lane, &source.snapshots().0, wanted)
    }
}

impl Cache {
    /// Evicts the entries of deleted snapshots, and returns the `wanted` snapshots that need a scan.
    fn stale(
        &self,
        now: Instant,
        lane: LaneKey,
        all: &[SnapshotNumber],
        wanted: &BTreeSet<u64>,
    ) -> BTreeSet<SnapshotNumber> {
        let mut entries = self.entries.borrow_mut();
        entries.retain(|(key, number), _| *key != lane || all.binary_search(number).is_ok());
        let is_valid = |number: SnapshotNumber| {
            let entry = entries.get(&(lane, number));
            entry
                .is_some_and(|entry| Some(entry.neighbours) == neighbours(all, number) && now < entry.expires)
        };
        all.iter()
            .copied()
            .filter(|number| wanted.contains(&u64::from(*number)) && !is_valid(*number))
            .collect()
    }

    /// Schedules `numbers` ahead of all other scans, oldest first. Returns true if the lane has no scan task.
    fn schedule(&self, lane: LaneKey, numbers: &BTreeSet<SnapshotNumber>) -> bool {
        let mut pending = self.pending.borrow_mut();
        let is_idle = !pending.contains_key(&lane);
        let stack = pending.entry(lane).or_default();
        stack.retain(|number| !numbers.contains(number));
        stack.extend(numbers.iter().rev());
        is_idle
    }

    /// Scans the pending snapshots of a lane, one at a time.
    async fn run_scans(self: Rc<Self>, clock: impl Clock, lane: LaneKey, source: impl SnapshotSource) {
        let next = || self.pending.borrow().get(&lane).and_then(|stack| stack.last().copied());
        while let Some(number) = next() {
            let (all, has_reflinks) = source.snapshots();
            if let Some(neighbours) = neighbours(&all, number) {
                let started = clock.now();
                let bytes = source.scan(number).await;
                let may_change = bytes.is_none() || has_reflinks || neighbours.1.is_none();
                let expires = if may_change { expiry(started, clock.now()) } else { Instant::FAR_FUTURE };
                self.entries.borrow_mut().insert((lane, number), Entry { bytes, neighbours, expires });
            }
            if let Some(stack) = self.pending.borrow_mut().get_mut(&lane) {
                stack.retain(|pending| *pending != number);
            }
            self.scan_ended.notify();
        }
        self.pending.borrow_mut().remove(&lane);
    }

    /// Returns the cached results for `wanted`, including expired ones whose neighbours are unchanged.
    fn lookup(&self, lane: LaneKey, all: &[SnapshotNumber], wanted: &BTreeSet<u64>) -> BTreeMap<u64, u64> {
        let entries = self.entries.borrow();
        let cached = |number: SnapshotNumber| {
            let entry = entries.get(&(lane, number))?;
            let bytes = entry.bytes.filter(|_| Some(entry.neighbours) == neighbours(all, number))?;
            Some((u64::from(number), bytes))
        };
        all.iter().copied().filter(|number| wanted.contains(&u64::from(*number))).filter_map(cached).collect()
    }
}

/// Returns the neighbours of `number` in the sorted list `all`, or `None` if it is not in the list.
fn neighbours(all: &[SnapshotNumber], number: SnapshotNumber) -> Option<Neighbours> {
    let index = all.binary_search(&number).ok()?;
    Some((all[..index].last().copied(), all.get(index + 1).copied()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ashlar_sim::{Profile, Sim, SimEnv};

    use super::*;

    const LANE: LaneKey = LaneKey(1);

    /// Snapshots that each take `scan_time` to scan.
    #[derive(Clone)]
    struct SlowSource {
        env: SimEnv,
        snapshots: Rc<RefCell<Vec<SnapshotNumber>>>,
        has_reflinks: Rc<Cell<bool>>,
        scan_time: Duration,
        scanned: Rc<RefCell<Vec<SnapshotNumber>>>,
    }

    impl SnapshotSource for SlowSource {
        fn snapshots(&self) -> (Vec<SnapshotNumber>, bool) {
            (self.snapshots.borrow().clone(), self.has_reflinks.get())
        }

        async fn scan(&self, number: SnapshotNumber) -> Option<u64> {
            self.env.sleep_until(self.env.now().plus(self.scan_time)).await;
            self.scanned.borrow_mut().push(number);
            Some(u64::from(number) * 10)
        }
    }

    fn run<F: Future<Output = ()> + 'static>(
        scan_time: Duration,
        body: impl FnOnce(SimEnv, SlowSource, ExclusiveSpace) -> F + 'static,
    ) {
        let sim = Sim::new(1, Profile::fault_free());
        let control = sim.control();
        let node = control.node("node", 1);
        control.goal_on(node, 0, move |env| {
            let snapshots = Rc::new(RefCell::new((1..=10).map(SnapshotNumber).collect()));
            let source = SlowSource {
                env: env.clone(),
                snapshots,
                has_reflinks: Rc::default(),
                scan_time,
                scanned: Rc::default(),
            };
            body(env, source, ExclusiveSpace::default())
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }

    fn numbers(known: &BTreeMap<u64, u64>) -> Vec<u64> {
        assert!(known.iter().all(|(number, bytes)| *bytes == number * 10));
        known.keys().copied().collect()
    }

    #[test]
    fn a_query_returns_partial_results_and_the_scans_continue() {
        run(Duration::from_secs(1), |env, source, cache| async move {
            let all: BTreeSet<u64> = (1..=10).collect();
            let first = cache.query(&env, LANE, source.clone(), &all).await;
            assert!((1..10).contains(&first.len()), "{first:?}");
            // A new query overtakes the pending scans.
            assert_eq!(numbers(&cache.query(&env, LANE, source.clone(), &BTreeSet::from([10])).await), [10]);
            env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
            let known = cache.query(&env, LANE, source.clone(), &all).await;
            assert_eq!(numbers(&known), Vec::from_iter(1..=10));
            assert_eq!(source.scanned.borrow().len(), 10, "{:?}", source.scanned);
        });
    }

    #[test]
    fn only_results_that_may_have_changed_are_rescanned() {
        run(Duration::from_millis(1), |env, source, cache| async move {
            let all: BTreeSet<u64> = (1..=11).collect();
            let scans = async || {
                source.scanned.borrow_mut().clear();
                let known = cache.query(&env, LANE, source.clone(), &all).await;
                assert_eq!(known.len(), source.snapshots.borrow().len());
                source.scanned.borrow().iter().map(|number| number.0).collect::<Vec<_>>()
            };
            assert_eq!(scans().await, Vec::from_iter(1..=10));
            assert!(scans().await.is_empty());
            env.sleep_until(env.now().plus(LIFETIME_MIN)).await;
            assert_eq!(scans().await, [10], "volumes change");
            source.snapshots.borrow_mut().retain(|number| *number != SnapshotNumber(4));
            assert_eq!(scans().await, [3, 5], "they are neighbours now");
            source.snapshots.borrow_mut().push(SnapshotNumber(11));
            assert_eq!(scans().await, [10, 11]);
            source.has_reflinks.set(true);
            source.snapshots.borrow_mut().retain(|number| *number != SnapshotNumber(1));
            assert_eq!(scans().await, [2]);
            env.sleep_until(env.now().plus(LIFETIME_MIN)).await;
            assert_eq!(scans().await, [2, 11], "reflinks change");
        });
    }
}
