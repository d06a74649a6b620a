//! What snapshots alone hold. That takes a walk through maps, for many snapshots of large volumes minutes; so it is found out beside,
//! when somebody asks, and kept as long as it is true.
//!
//! What a snapshot alone holds is what neither the one before it nor the one after it has. Neither changes, so it is true until one
//! of them is gone. Only the latest is compared with the volumes, which change; and where copies refer to blocks these may be
//! others' for a while. Both are looked at again after some time.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_env::sync::WaitList;
use ashlar_env::{Clock, Instant, Spawn};
use futures_lite::future::or;

/// How long who asks waits for what is not known yet. Less than who asks over HTTP does.
const PATIENCE: Duration = Duration::from_secs(3);

/// How long what may change is taken for what it is.
pub(super) const FRESH: Duration = Duration::from_secs(5);

/// How many times as long as it took to find out it is not looked for again.
pub(super) const REST: u32 = 20;

/// A lane, as far as this is about it.
pub(super) trait Holder: Clone + 'static {
    /// The numbers of its snapshots, ascending, and whether copies refer to blocks.
    fn snapshots(&self) -> (Vec<SnapshotNumber>, bool);

    /// What a snapshot alone holds, in bytes; `None` where that cannot be found out.
    async fn alone(&self, number: SnapshotNumber) -> Option<u64>;
}

/// The snapshots before and after one.
type Between = (Option<SnapshotNumber>, Option<SnapshotNumber>);

/// What was found out of a snapshot.
#[derive(Clone, Copy)]
struct Found {
    bytes: Option<u64>,
    between: Between,
    /// When to look again.
    until: Instant,
}

/// What is known of the snapshots of a reactor's lanes.
#[derive(Clone, Default)]
pub(super) struct Alone(Rc<Known>);

#[derive(Default)]
struct Known {
    found: RefCell<BTreeMap<(LaneKey, SnapshotNumber), Found>>,
    /// Those that are looked for, the next one last. A lane has an entry as long as somebody looks.
    sought: RefCell<BTreeMap<LaneKey, Vec<SnapshotNumber>>>,
    told: WaitList,
}

impl Alone {
    /// What the snapshots `wanted` alone hold, in bytes, as far as it is known in good time. The rest is looked for beside, for who asks
    /// next.
    pub async fn find<E: Clock + Spawn + Clone + 'static>(
        &self,
        env: &E,
        group: LaneKey,
        holder: impl Holder,
        wanted: &BTreeSet<u64>,
    ) -> BTreeMap<u64, u64> {
        let known = &self.0;
        let due = known.due(env.now(), group, &holder, wanted);
        let is_sought = || {
            let sought = known.sought.borrow();
            sought.get(&group).is_some_and(|sought| sought.iter().any(|one| due.contains(one)))
        };
        if !due.is_empty() && known.seek(group, &due) {
            env.spawn(Rc::clone(known).look(env.clone(), group, holder.clone()));
        }
        or(known.told.wait_until(|| !is_sought()), env.sleep_until(env.now().plus(PATIENCE))).await;
        known.of(group, &holder, wanted)
    }
}

impl Known {
    /// The snapshots among `wanted` of which it is not known, or may have changed.
    fn due(
        &self,
        now: Instant,
        group: LaneKey,
        holder: &impl Holder,
        wanted: &BTreeSet<u64>,
    ) -> BTreeSet<SnapshotNumber> {
        let (all, _) = holder.snapshots();
        let mut found = self.found.borrow_mut();
        found.retain(|(of, number), _| *of != group || all.binary_search(number).is_ok());
        let is_true = |number: SnapshotNumber| {
            let found = found.get(&(group, number));
            found.is_some_and(|found| Some(found.between) == between(&all, number) && now < found.until)
        };
        let asked = all.iter().copied().filter(|number| wanted.contains(&u64::from(*number)));
        asked.filter(|number| !is_true(*number)).collect()
    }

    /// Has these looked for before all others, the oldest first. Whether nobody is at it yet.
    fn seek(&self, group: LaneKey, due: &BTreeSet<SnapshotNumber>) -> bool {
        let mut sought = self.sought.borrow_mut();
        let is_new = !sought.contains_key(&group);
        let of_group = sought.entry(group).or_default();
        of_group.retain(|number| !due.contains(number));
        of_group.extend(due.iter().rev());
        is_new
    }

    /// Looks for all that is sought of a lane, one after the other.
    async fn look(self: Rc<Self>, clock: impl Clock, group: LaneKey, holder: impl Holder) {
        let next = || self.sought.borrow().get(&group).and_then(|sought| sought.last().copied());
        while let Some(number) = next() {
            let (all, has_copies) = holder.snapshots();
            if let Some(between) = between(&all, number) {
                let begin = clock.now();
                let bytes = holder.alone(number).await;
                let (end, is_latest) = (clock.now(), between.1.is_none());
                let until = match bytes.is_none() || has_copies || is_latest {
                    true => end.plus(FRESH.max(end.since(begin) * REST)),
                    false => Instant::FAR_FUTURE,
                };
                self.found.borrow_mut().insert((group, number), Found { bytes, between, until });
            }
            if let Some(sought) = self.sought.borrow_mut().get_mut(&group) {
                sought.retain(|one| *one != number);
            }
            self.told.notify();
        }
        self.sought.borrow_mut().remove(&group);
    }

    /// What is known of `wanted`; of what changes all the time as it was found last.
    fn of(&self, group: LaneKey, holder: &impl Holder, wanted: &BTreeSet<u64>) -> BTreeMap<u64, u64> {
        let (all, _) = holder.snapshots();
        let found = self.found.borrow();
        let asked = all.iter().copied().filter(|number| wanted.contains(&u64::from(*number)));
        let known = asked.filter_map(|number| {
            let found = found.get(&(group, number))?;
            let is_known = Some(found.between) == between(&all, number);
            Some((u64::from(number), found.bytes.filter(|_| is_known)?))
        });
        known.collect()
    }
}

/// The snapshots before and after `number` among `all`, which ascend; `None` where it is not there.
fn between(all: &[SnapshotNumber], number: SnapshotNumber) -> Option<Between> {
    let at = all.binary_search(&number).ok()?;
    Some((all[..at].last().copied(), all.get(at + 1).copied()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ashlar_sim::{Profile, Sim, SimEnv};

    use super::*;

    const GROUP: LaneKey = LaneKey(1);

    /// Snapshots of which each takes a time of its own to walk through.
    #[derive(Clone)]
    struct Slow {
        env: SimEnv,
        snapshots: Rc<RefCell<Vec<SnapshotNumber>>>,
        has_copies: Rc<Cell<bool>>,
        each: Duration,
        walked: Rc<RefCell<Vec<SnapshotNumber>>>,
    }

    impl Holder for Slow {
        fn snapshots(&self) -> (Vec<SnapshotNumber>, bool) {
            (self.snapshots.borrow().clone(), self.has_copies.get())
        }

        async fn alone(&self, number: SnapshotNumber) -> Option<u64> {
            self.env.sleep_until(self.env.now().plus(self.each)).await;
            self.walked.borrow_mut().push(number);
            Some(u64::from(number) * 10)
        }
    }

    fn run<F: Future<Output = ()> + 'static>(
        each: Duration,
        body: impl FnOnce(SimEnv, Slow, Alone) -> F + 'static,
    ) {
        let sim = Sim::new(1, Profile::fault_free());
        let control = sim.control();
        let node = control.node("node", 1);
        control.goal_on(node, 0, move |env| {
            let snapshots = Rc::new(RefCell::new((1..=10).map(SnapshotNumber).collect()));
            let slow =
                Slow { env: env.clone(), snapshots, has_copies: Rc::default(), each, walked: Rc::default() };
            body(env, slow, Alone::default())
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }

    fn numbers(known: &BTreeMap<u64, u64>) -> Vec<u64> {
        assert!(known.iter().all(|(number, bytes)| *bytes == number * 10));
        known.keys().copied().collect()
    }

    #[test]
    fn what_is_known_in_good_time_is_told_and_the_rest_is_looked_for() {
        run(Duration::from_secs(1), |env, slow, alone| async move {
            let all: BTreeSet<u64> = (1..=10).collect();
            let first = alone.find(&env, GROUP, slow.clone(), &all).await;
            assert!((1..10).contains(&first.len()), "{first:?}");
            // One alone is not behind all others.
            assert_eq!(numbers(&alone.find(&env, GROUP, slow.clone(), &BTreeSet::from([10])).await), [10]);
            env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
            let known = alone.find(&env, GROUP, slow.clone(), &all).await;
            assert_eq!(numbers(&known), Vec::from_iter(1..=10));
            assert_eq!(slow.walked.borrow().len(), 10, "{:?}", slow.walked);
        });
    }

    #[test]
    fn only_what_may_have_changed_is_looked_for_again() {
        run(Duration::from_millis(1), |env, slow, alone| async move {
            let all: BTreeSet<u64> = (1..=11).collect();
            let walks = async || {
                slow.walked.borrow_mut().clear();
                let known = alone.find(&env, GROUP, slow.clone(), &all).await;
                assert_eq!(known.len(), slow.snapshots.borrow().len());
                slow.walked.borrow().iter().map(|number| number.0).collect::<Vec<_>>()
            };
            assert_eq!(walks().await, Vec::from_iter(1..=10));
            assert!(walks().await.is_empty());
            env.sleep_until(env.now().plus(FRESH)).await;
            assert_eq!(walks().await, [10], "volumes change");
            slow.snapshots.borrow_mut().retain(|number| *number != SnapshotNumber(4));
            assert_eq!(walks().await, [3, 5], "they are neighbours now");
            slow.snapshots.borrow_mut().push(SnapshotNumber(11));
            assert_eq!(walks().await, [10, 11]);
            slow.has_copies.set(true);
            slow.snapshots.borrow_mut().retain(|number| *number != SnapshotNumber(1));
            assert_eq!(walks().await, [2]);
            env.sleep_until(env.now().plus(FRESH)).await;
            assert_eq!(walks().await, [2, 11], "copies change");
        });
    }
}
