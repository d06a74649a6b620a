//! Reports writes to the node's [`WriteWatch`].

use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::stripes::Stripes;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Operation;
use ashlar_env::watch::WriteWatch;
use ashlar_env::{Clock, Instant};

/// A reactor's handle to the node's [`WriteWatch`]. Clones refer to the same handle.
#[derive(Clone)]
pub struct Watcher(Rc<Inner>);

struct Inner {
    watch: Arc<WriteWatch>,
    now: Rc<dyn Fn() -> Instant>,
    /// See [`Watcher::for_part`].
    part: Option<(Stripes, usize)>,
}

impl Watcher {
    /// Creates the handle for the reactor that owns `clock`.
    pub fn new(watch: Arc<WriteWatch>, clock: impl Clock + 'static) -> Self {
        Self(Rc::new(Inner { watch, now: Rc::new(move || clock.now()), part: None }))
    }

    /// Returns a handle for part `index` of a volume, which reports writes in the blocks of the whole volume.
    #[must_use]
    pub fn for_part(&self, stripes: Stripes, index: usize) -> Self {
        let watch = Arc::clone(&self.0.watch);
        let now = Rc::clone(&self.0.now);
        Self(Rc::new(Inner { watch, now, part: Some((stripes, index)) }))
    }

    /// Records that `operation` is about to start on `volume`, or on this handle's part of that volume.
    #[inline]
    pub fn record(&self, volume: VolumeId, operation: &Operation) {
        let Inner { watch, now, part } = &*self.0;
        if watch.is_active() {
            match *part {
                Some(part) => watch.record_in_part(volume, part, operation, &**now),
                None => watch.record(volume, operation, &**now),
            }
        }
    }
}
