//! A volume that reports writes to the node's [`WriteWatch`].

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::stripes::Stripes;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::watch::WriteWatch;
use ashlar_env::{Clock, Instant, Volume, VolumeError};

/// A reactor's handle to the node's [`WriteWatch`]. Clones refer to the same handle.
#[derive(Clone)]
pub struct Watcher(Rc<Inner>);

struct Inner {
    watch: Arc<WriteWatch>,
    now: Rc<dyn Fn() -> Instant>,
    /// See [`Watcher::for_part`].
    part: Option<(VolumeId, (Stripes, usize))>,
}

impl Watcher {
    /// Creates the handle for the reactor that owns `clock`.
    pub fn new(watch: Arc<WriteWatch>, clock: impl Clock + 'static) -> Self {
        Self(Rc::new(Inner { watch, now: Rc::new(move || clock.now()), part: None }))
    }

    /// Returns a handle for part `index` of `volume`, which reports writes in the blocks of the whole volume.
    #[must_use]
    pub fn for_part(&self, volume: VolumeId, stripes: Stripes, index: usize) -> Self {
        let (watch, now) = (Arc::clone(&self.0.watch), Rc::clone(&self.0.now));
        Self(Rc::new(Inner { watch, now, part: Some((volume, (stripes, index))) }))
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
        let Inner { watch, now, part } = &*self.watcher.0;
        if watch.is_active() {
            match *part {
                Some((volume, part)) => watch.record_in_part(volume, part, &operation, &**now),
                None => watch.record(self.volume.info().id, &operation, &**now),
            }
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
