//! The minimum replica count of a lane, its timeouts, and operations on several stores that leave a lagging one behind.

use std::cell::{Cell, RefCell};
use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Clock, Instant};

use super::{ByLocality, Segments, Sites, Timer};
use crate::chunks::{Chunks, StoreError, StoreInfo, timeout_error};
use crate::ids::{SegmentId, StoreSet};
use crate::timeout::pause_tolerant_sleep;

/// An operation on one store.
type Operation<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + 'a>>;

/// Maximum number of times that the lag timeout is doubled.
const DOUBLINGS_MAX: u32 = 3;

/// The time after which one timeout for lag is forgotten.
const TIMEOUT_MEMORY: Duration = Duration::from_secs(30);

/// How long a lane waits for its stores. The fields are those of [`LogConfig`](crate::log::LogConfig).
#[derive(Clone, Copy)]
pub(crate) struct StoreTimeouts {
    pub response: Duration,
    pub lag: Option<Duration>,
    pub needed_store: Option<Duration>,
    pub last_store: Option<Duration>,
}

/// The timeouts of a lane's operations on its stores, with its clock.
pub(super) struct Timeouts {
    config: ByLocality<StoreTimeouts>,
    sleep: Box<dyn Fn(Duration) -> Timer>,
    now: Box<dyn Fn() -> Instant>,
    /// The number of recent timeouts for lag at the time of the last one, and that time.
    lags: Cell<(u32, Instant)>,
}

impl Timeouts {
    fn recent_lags(&self) -> u32 {
        let (count, last) = self.lags.get();
        let forgotten = (self.now)().since(last).as_secs() / TIMEOUT_MEMORY.as_secs();
        u64::from(count).saturating_sub(forgotten) as u32
    }
}

impl<C: Chunks> Segments<C> {
    /// Returns the number of replicas that new data must have. That is the configured minimum, unless the log has
    /// switched to fewer replicas. The absent ones are then stale already, and a checkpoint need not wait for them.
    #[must_use]
    pub fn min_replicas(&self) -> usize {
        let run_replicas = self.inner.run_replicas.get().filter(|_| self.permits_one_replica());
        self.configured_minimum().min(run_replicas.unwrap_or(usize::MAX))
    }

    /// Returns the number of replicas below which the log switches only if the layout permits that.
    pub(crate) fn configured_minimum(&self) -> usize {
        self.layout().min_replicas
    }

    /// Returns true if the log may continue on one replica when no node can be a spare.
    pub(crate) fn permits_one_replica(&self) -> bool {
        self.layout().permits_one_replica
    }

    /// Returns true if new data may be acknowledged once `replicas` have it.
    pub(crate) fn suffices(&self, replicas: StoreSet) -> bool {
        self.reach_minimum(replicas, self.min_replicas())
    }

    /// Returns true if `replicas` are in at least `min` failure domains, and are not confined to one site while another
    /// is up. The second condition does not apply to a minimum of 1.
    pub(crate) fn reach_minimum(&self, replicas: StoreSet, min: usize) -> bool {
        // The site of a spare is not known here, so a spare never counts as being in the other site.
        let is_confined =
            || self.inner.site_rule.is_violated_by(self.regular(), replicas.without(self.spares()));
        self.redundancy(replicas) >= min && (min == 1 || !is_confined())
    }

    /// Sets the function that returns the current sites of the stores.
    pub(crate) fn set_sites(&self, source: impl Fn() -> Option<Sites> + 'static) {
        self.inner.site_rule.set_source(source);
    }

    /// Records that this owner now writes the log to `replicas`, and returns true if they suffice.
    pub(crate) fn follow_log(&self, replicas: StoreSet) -> bool {
        self.inner.site_rule.follow_log(self.regular(), replicas);
        if self.inner.run_replicas.replace(Some(replicas.len())) != Some(replicas.len()) {
            self.notify_change();
        }
        self.suffices(replicas)
    }

    /// Returns true if the stores that can hold a new segment do not [suffice](Self::suffices).
    pub(crate) fn lacks_stores(&self) -> bool {
        !self.suffices(self.placeable(StoreSet::EMPTY))
    }

    /// Records that `segment` was continued or sealed with fewer than [`Self::min_replicas`] replicas.
    pub(crate) fn mark_below_minimum(&self, segment: SegmentId) {
        self.inner.below_minimum.borrow_mut().insert(segment);
    }

    /// Returns the map and relocation segments that were written with fewer than [`Self::min_replicas`]
    /// replicas and have not been rebuilt since. No checkpoint may be written while there is one.
    pub(crate) fn below_minimum(&self) -> Vec<SegmentId> {
        let mut marked = self.inner.below_minimum.borrow_mut();
        marked.retain(|id| self.contains(*id) && !self.suffices(self.chunk_list(*id).store_set()));
        marked.iter().copied().collect()
    }

    /// Returns the state of the stores whose free space limits the lane. The space of an absent or failed
    /// store does not matter, unless there is no other.
    pub(crate) fn infos(&self) -> impl Iterator<Item = StoreInfo> {
        self.limiting_stores().iter().map(|store_number| self.store(store_number).info())
    }

    /// Returns the state of those of `stores` for which the lane must reclaim space. Unlike [`Self::infos`], that includes the
    /// copysets which take no new segments, because other lanes may need the space of their garbage.
    pub(crate) fn infos_among(&self, stores: StoreSet) -> impl Iterator<Item = StoreInfo> {
        let is_usable = |at: &u8| self.has_several_copysets() && self.store(*at).can_hold(0);
        let further = self.regular().without(self.absent()).iter().filter(is_usable).collect();
        self.limiting_stores()
            .with(further)
            .and(stores)
            .iter()
            .map(|store_number| self.store(store_number).info())
    }

    fn limiting_stores(&self) -> StoreSet {
        let working = self.placeable(StoreSet::EMPTY);
        if working.is_empty() { self.regular() } else { working }
    }

    /// Returns the number of slots of the smallest store.
    pub(crate) fn slots(&self) -> u32 {
        self.infos().map(|info| info.slots).min().unwrap_or(0)
    }

    /// Asks the other lanes on the fullest store to reclaim space: see [`Chunks::request_gc`].
    pub(crate) async fn request_gc(&self) -> bool {
        let working = self.placeable(StoreSet::EMPTY);
        let Some(fullest) = working.iter().min_by_key(|index| self.store(*index).info().free) else {
            return false;
        };
        // If the lane stops using the store, the others may have space.
        let is_absent = self.wait_until(|| self.absent().contains(fullest));
        with_deadline(is_absent, self.store(fullest).request_gc(self.lane())).await.unwrap_or(true)
    }

    /// Sets the timeouts for the time in which all stores are `local`, and for that in which one is `remote`. Without them, the
    /// lane waits for its stores indefinitely.
    pub(crate) fn set_timeouts(
        &self,
        clock: impl Clock + Clone + 'static,
        local: StoreTimeouts,
        remote: StoreTimeouts,
    ) {
        let lags = Cell::new((0, clock.now()));
        let reader = clock.clone();
        let timeouts = Timeouts {
            config: self.by_locality(local, remote),
            sleep: Box::new(move |time| Box::pin(pause_tolerant_sleep(clock.clone(), time))),
            now: Box::new(move || reader.now()),
            lags,
        };
        assert!(self.inner.timeouts.set(timeouts).is_ok(), "a lane has one configuration");
    }

    /// Returns the timeout that `select` takes from the lane's configuration, if there is one.
    fn timeout(&self, select: impl FnOnce(&StoreTimeouts) -> Option<Duration>) -> Option<Duration> {
        select(&self.inner.timeouts.get()?.config)
    }

    /// Returns a timer for `time`, or one that never expires.
    fn timer_for(&self, time: Option<Duration>) -> Timer {
        match self.inner.timeouts.get().zip(time) {
            Some((timeouts, time)) => (timeouts.sleep)(time),
            None => Box::pin(pending()),
        }
    }

    /// Returns a timer for the store timeout, or for that of the last store if the lane has only one replica.
    pub(crate) fn timer(&self) -> Timer {
        match self.is_replicated() {
            true => self.divided_timer(1),
            false => self.timer_for(self.timeout(|config| config.last_store)),
        }
    }

    /// Returns a timer for the store timeout divided by `divisor`. A store that has not responded within that timeout is
    /// treated as failed, provided that another store has responded.
    pub(super) fn divided_timer(&self, divisor: u32) -> Timer {
        self.timer_for(self.timeout(|config| Some(config.response / divisor)))
    }

    /// Records that the log has left a store behind for lagging.
    pub(crate) fn note_lag(&self) {
        if let Some(timeouts) = self.inner.timeouts.get().filter(|it| it.config.lag.is_some()) {
            timeouts.lags.set(((timeouts.recent_lags() + 1).min(DOUBLINGS_MAX + 1), (timeouts.now)()));
        }
    }

    /// Returns the factor by which recent timeouts lengthen the wait for a lagging store.
    ///
    /// The factor doubles with each recent timeout after the first. An overloaded store returns at once, and each cycle
    /// costs new segments and a rebuild, which add to the load.
    pub(crate) fn lag_factor(&self) -> u32 {
        let timeouts = self.inner.timeouts.get().filter(|it| it.config.lag.is_some());
        timeouts.map_or(1, |it| 1 << it.recent_lags().saturating_sub(1))
    }

    /// Returns a timer for the lag timeout divided by `divisor`, if the lane has a lag timeout.
    pub(super) fn lag_timer(&self, divisor: u32) -> Option<Timer> {
        let time = self.timeout(|config| config.lag)?;
        Some(self.timer_for(Some(time * self.lag_factor() / divisor)))
    }

    /// Runs one operation on each of several stores, and returns the results with their store numbers. An
    /// operation times out if it is incomplete at `deadline`, or lags behind [`Self::min_replicas`]
    /// successful ones by the lag timeout. A store that fails or times out becomes absent.
    pub(crate) async fn join_stores<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        deadline: impl Future<Output = ()>,
        operations: impl IntoIterator<Item = (u8, F)>,
    ) -> Vec<(u8, Result<T, StoreError>)> {
        let operations =
            operations.into_iter().map(|(at, operation)| (at, Box::pin(operation) as Operation<'_, T>));
        self.join_boxed(pin!(deadline), operations.collect()).await
    }

    /// The body of [`Self::join_stores`], which is compiled once per output type instead of once per caller.
    async fn join_boxed<T>(
        &self,
        deadline: Pin<&mut (dyn Future<Output = ()> + '_)>,
        operations: Vec<(u8, Operation<'_, T>)>,
    ) -> Vec<(u8, Result<T, StoreError>)> {
        let lag = async {
            match self.lag_timer(1) {
                Some(timer) => timer.await,
                None => pending().await,
            }
        };
        let has_success = Cell::new(false);
        let operations = operations.into_iter().map(|(store_number, operation)| {
            let has_success = &has_success;
            (store_number, async move { operation.await.inspect(|_| has_success.set(true)) })
        });
        let given_up = async {
            holds(|| has_success.get()).await;
            self.timer_for(self.timeout(|config| config.needed_store)).await;
        };
        let deadline = async { _ = with_deadline(deadline, given_up).await };
        let results = self.join_with_lag(lag, deadline, operations).await;
        for (store_number, result) in &results {
            if result.as_ref().is_err_and(StoreError::is_device_error) {
                self.suspend(StoreSet::single(*store_number));
            }
        }
        results
    }

    /// Runs `operations` until `deadline`, or until `lag` completes, which is first polled when
    /// [`Self::min_replicas`] of them have succeeded. Waits for at least one result,
    /// unless the lane has a timeout for its last store.
    pub(super) async fn join_with_lag<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        lag: impl Future<Output = ()>,
        deadline: impl Future<Output = ()>,
        operations: impl IntoIterator<Item = (u8, F)>,
    ) -> Vec<(u8, Result<T, StoreError>)> {
        let (indexes, operations): (Vec<u8>, Vec<F>) = operations.into_iter().unzip();
        let results: RefCell<Vec<Option<Result<T, StoreError>>>> =
            RefCell::new(indexes.iter().map(|_| None).collect());
        let all = join(operations.into_iter().enumerate().map(|(at, operation)| {
            let results = &results;
            async move {
                let result = operation.await;
                results.borrow_mut()[at] = Some(result);
            }
        }));
        let expiry = async {
            let lagging = async {
                let has_succeeded = |(at, _): &(usize, &u8)| matches!(results.borrow()[*at], Some(Ok(_)));
                let successes = || indexes.iter().enumerate().filter(has_succeeded).map(|(_, index)| *index);
                holds(|| self.can_continue_on(successes().collect(), indexes.iter().copied().collect()))
                    .await;
                lag.await;
            };
            with_deadline(deadline, lagging).await;
            let may_lack_all = self.timeout(|config| config.last_store).is_some();
            holds(|| may_lack_all || results.borrow().iter().any(Option::is_some)).await;
        };
        with_deadline(expiry, all).await;
        let results = results.take().into_iter().map(|result| result.unwrap_or_else(|| Err(timeout_error())));
        indexes.into_iter().zip(results).collect()
    }
}

/// Completes once `condition` holds. Registers no waker: only futures of the same task may change it.
pub(super) fn holds(condition: impl Fn() -> bool) -> impl Future<Output = ()> {
    poll_fn(move |_| if condition() { Poll::Ready(()) } else { Poll::Pending })
}
