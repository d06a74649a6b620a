//! Rebuilding the replicas that lanes lost with a failed or missing device, or with a node that was down.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::{Clock, Instant, Spawn};

use super::finish;
use crate::platform::Platform;
use crate::reactor::Stopped;
use crate::storage::dispatch::Dispatcher;

/// The first delay after a rebuild that failed or copied nothing. It is short, because a reset connection suffices
/// to fail a rebuild, and one that only replaces open segments copies nothing.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// The limit up to which that delay doubles.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Runs one rebuild at a time, and decides when the next is due.
pub(in crate::storage) struct Rebuilder<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher<P>>,
    control: ControlHandle,
    is_running: Cell<bool>,
    /// The earliest start of the next rebuild, unless the number of writable devices changes.
    not_before: Cell<Instant>,
    /// The delay after the next unsuccessful rebuild.
    delay: Cell<Duration>,
    /// The number of writable devices when the last rebuild started.
    writable_devices: Cell<usize>,
}

impl<P: Platform> Rebuilder<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher<P>>, control: ControlHandle) -> Self {
        let not_before = Cell::new(env.now());
        Self {
            env,
            dispatcher,
            control,
            is_running: Cell::new(false),
            not_before,
            delay: Cell::new(RETRY_DELAY_MIN),
            writable_devices: Cell::new(0),
        }
    }

    /// Cancels the delay after an unsuccessful rebuild, because more space or another node is available.
    pub fn reset_delay(&self) {
        self.not_before.set(self.env.now());
        self.delay.set(RETRY_DELAY_MIN);
    }

    /// Returns true if a rebuild may start now, given the current number of `writable_devices`.
    pub fn may_start(&self, writable_devices: usize) -> bool {
        let is_delayed =
            writable_devices == self.writable_devices.get() && self.env.now() < self.not_before.get();
        !is_delayed && !self.is_running.get()
    }

    /// Returns true if one of the open `lanes` has a replica that can be rebuilt.
    pub fn has_work(&self, lanes: &BTreeMap<LaneKey, ReplicationStatus>) -> bool {
        let has_work = lanes.values().any(|status| status.rebuildable_segments > 0);
        if !has_work {
            self.delay.set(RETRY_DELAY_MIN);
        }
        has_work
    }

    /// Starts a rebuild in the background, unless one is running.
    pub fn start(self: &Rc<Self>, operation: u64) {
        if self.is_running.replace(true) {
            return;
        }
        let rebuilder = Rc::clone(self);
        self.env.spawn(async move {
            let _ = rebuilder.run(operation).await;
            rebuilder.is_running.set(false);
        });
    }

    async fn run(&self, operation: u64) -> Result<(), Stopped> {
        self.writable_devices
            .set(self.dispatcher.on_pool(async |pool| pool.chunks().writable_devices()).await?);
        let estimate = self.dispatcher.on_all(async move |engine| {
            let total_bytes = engine.lanes().replication().values().map(|status| status.degraded_bytes).sum();
            engine.progress().set(operation, 0, total_bytes);
        });
        estimate.await?;
        // A failure on one reactor does not prevent the rebuild on the others.
        let results = self.dispatcher.on_all(async move |engine| {
            let rebuilt = engine.lanes().rebuild(|done, total| engine.progress().set(operation, done, total));
            rebuilt.await.map_err(|error| error.to_string())
        });
        let rebuilt: Result<u64, String> = results.await?.into_iter().sum();
        self.dispatcher.on_all(async move |engine| engine.progress().remove(operation)).await?;
        if !matches!(rebuilt, Ok(1..)) {
            let delay = self.delay.replace((self.delay.get() * 2).min(RETRY_DELAY_MAX));
            self.not_before.set(self.env.now().plus(delay));
        }
        finish(&self.env, &self.control, operation, rebuilt.err()).await;
        Ok(())
    }
}
