//! A volume that reports writes to the node's [`WriteWatch`].

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::watch::WriteWatch;
use ashlar_env::{Clock, Instant, Volume, VolumeError};

/// A reactor's handle to the node's [`WriteWatch`]. Clones refer to the same handle.
#[derive(Clone)]
pub struct Watcher(Rc<Inner>);

struct Inner {
    watch: Arc<WriteWatch>,
    now: Box<dyn Fn() -> Instant>,
}

impl Watcher {
    /// Creates the handle for the reactor that owns `clock`.
    pub fn new(watch: Arc<WriteWatch>, clock: impl Clock + 'static) -> Self {
        Self(Rc::new(Inner { watch, now: Box::new(move || clock.now()) }))
    }
}

/// A volume as hosts of any protocol access it. Each write is recorded before it starts.
#[derive(Clone)]
pub struct Watched<V> {
    volume: V,
    watcher: Watcher,
}

impl<V> Watched<V> {
    /// Wraps `volume`.
    pub const fn new(volume: V, watcher: Watcher) -> Self {
        Self { volume, watcher }
    }

    /// Returns the wrapped volume.
    pub const fn volume(&self) -> &V {
        &self.volume
    }

    /// Returns the wrapped volume mutably.
    pub const fn volume_mut(&mut self) -> &mut V {
        &mut self.volume
    }
}

impl<V: Volume> Volume for Watched<V> {
    fn info(&self) -> VolumeInfo {
        self.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let Inner { watch, now } = &*self.watcher.0;
        if watch.is_active() {
            watch.record(self.volume.info().id, &operation, now);
        }
        self.volume.execute(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        self.volume.try_execute(issuer, operation)
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.volume.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.volume.set_write_policy(issuer, policy);
    }
}
