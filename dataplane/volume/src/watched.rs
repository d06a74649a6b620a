//! A volume that reports writes to the node's [`Watch`].

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::watch::Watch;
use ashlar_env::{Clock, Instant, Volume, VolumeError};

/// A reactor's handle to the node's [`Watch`]. Clones refer to the same handle.
#[derive(Clone)]
pub struct Watcher(Rc<Inner>);

struct Inner {
    watch: Arc<Watch>,
    now: Box<dyn Fn() -> Instant>,
}

impl Watcher {
    /// Creates the handle for the reactor that owns `clock`.
    pub fn new(watch: Arc<Watch>, clock: impl Clock + 'static) -> Self {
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
        if watch.is_on() {
            watch.note(self.volume.info().id, &operation, now);
        }
        self.volume.execute(issuer, operation)
    }

    fn at_once(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        self.volume.at_once(issuer, operation)
    }

    fn give_up(&self, issuer: Issuer) {
        self.volume.give_up(issuer);
    }

    fn hold(&self, issuer: Issuer, policy: WritePolicy) {
        self.volume.hold(issuer, policy);
    }
}
