//! A cache of the space that volumes share with snapshots, clones and reflinks.
//!
//! Measuring it can require a scan of the maps, so a report returns the cached values and starts a refresh
//! in the background.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{VolumeNumber, VolumeReport};
use ashlar_engine::lane_set::LaneSet;
use ashlar_env::{Disk, Env, Instant};

use super::exclusive_space::expiry;

/// The shared bytes of the volumes on one reactor.
#[derive(Default)]
pub(crate) struct SharedSpace(Rc<Cache>);

#[derive(Default)]
struct Cache {
    shared_bytes: RefCell<BTreeMap<(LaneKey, VolumeNumber), u64>>,
    /// The earliest time of the next refresh: `None` before the first, and the far future during one.
    next_refresh: Cell<Option<Instant>>,
}

impl SharedSpace {
    /// Returns how many of the stored bytes of `volume` are shared, or `None` if that is not known yet.
    pub fn shared_bytes(&self, lane: LaneKey, volume: &VolumeReport) -> Option<u64> {
        if !volume.may_share {
            return Some(0);
        }
        let cached = self.0.shared_bytes.borrow().get(&(lane, volume.number)).copied()?;
        Some(cached.min(volume.stored_bytes))
    }

    /// Starts a refresh, unless one is running or the cached values have not expired.
    pub fn refresh<E: Env, D: Disk>(&self, env: &E, lanes: &LaneSet<E, D>) {
        if self.0.next_refresh.get().is_some_and(|next| env.now() < next) {
            return;
        }
        self.0.next_refresh.set(Some(Instant::FAR_FUTURE));
        let cache = Rc::clone(&self.0);
        let clock = env.clone();
        let lanes = lanes.clone();
        env.spawn(async move {
            let started = clock.now();
            let mut measured = BTreeMap::new();
            for (key, report) in lanes.reports().await {
                let Some(lane) = lanes.lane(key) else { continue };
                for volume in report.volumes.iter().filter(|volume| volume.may_share) {
                    if let Ok(exclusive) = lane.exclusive_bytes_of(volume.number).await {
                        measured.insert((key, volume.number), volume.stored_bytes.saturating_sub(exclusive));
                    }
                }
            }
            cache.shared_bytes.replace(measured);
            cache.next_refresh.set(Some(expiry(started, clock.now())));
        });
    }
}
