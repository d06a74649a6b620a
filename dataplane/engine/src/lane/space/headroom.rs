//! Headroom for full checkpoints. A full checkpoint rewrites every dirty map page and frees nothing until it
//! is durable, and space reclamation cannot continue for long without one. It must therefore start while it
//! still fits, however full the device is.
//!
//! The stores reserve slots for this ([`crate::store::reserve_slots`]): 1/128 of all slots plus some for
//! compaction, which leaves most of the reserve to checkpoints. A lane's dirty map pages may reach 1/200 of
//! its live data; at 25 % above that, writers wait for the checkpoint barrier. All lanes together thus need
//! less than 1/128, however many there are. Without compression the complete maps take 1/250 of the data, so
//! this limit triggers an earlier checkpoint only for compressed data.
//!
//! If slots are free outside the reserve, a lane may use 1/16 of them for its checkpoint. Other writers would
//! have to consume 15x as much during the checkpoint to exhaust them.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::requests::{Request, Requests};
use crate::lane::space::watermarks::FreeSpace;

/// Dirty map bytes may reach the lane's live bytes divided by this value.
const LIVE_DIVISOR: u64 = 200;

/// Dirty map bytes may also reach the free bytes outside the reserve divided by this value.
const FREE_DIVISOR: u64 = 16;

/// Dirty map bytes that are always allowed. A full checkpoint has a fixed cost of about the same size.
const DIRTY_MAP_BYTES_MIN: u64 = 64 << 10;

/// The limit on a lane's dirty map pages.
pub(crate) struct Headroom<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    space: Rc<FreeSpace<E, C>>,

    /// Dirty map bytes above which a full checkpoint is due. Cached by the last headroom check.
    dirty_map_bytes_max: Cell<u64>,
    /// True if the last full checkpoint failed for lack of space.
    is_out_of_space: Cell<bool>,
}

impl<E: Env, C: Chunks> Headroom<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            space: Rc::clone(space),
            dirty_map_bytes_max: Cell::default(),
            is_out_of_space: Cell::default(),
        }
    }

    /// Records whether the last full checkpoint failed for lack of space.
    pub(crate) fn set_out_of_space(&self, is_out_of_space: bool) {
        self.is_out_of_space.set(is_out_of_space);
    }

    /// Recomputes the limit on dirty map bytes. Returns true if it is exceeded, so that a full checkpoint
    /// should be written while it still fits.
    pub(crate) fn needs_headroom(&self) -> bool {
        let free_bytes = self.space.free_bytes();
        let limit_bytes = (self.base.state().live_bytes() / LIVE_DIVISOR).max(free_bytes / FREE_DIVISOR);
        self.dirty_map_bytes_max.set(limit_bytes.max(DIRTY_MAP_BYTES_MIN));
        self.may_need_headroom()
    }

    /// Returns true if the dirty map bytes exceed the cached limit. Cheap enough to call for every write.
    pub(crate) fn may_need_headroom(&self) -> bool {
        self.base.state().dirty_map_bytes() > self.dirty_map_bytes_max.get()
    }

    /// Waits while the dirty map bytes exceed their limit by more than 25 %.
    ///
    /// # Errors
    /// As [`Requests::wait_for_replicas_until`].
    pub(crate) async fn wait_for_headroom(&self) -> Result<(), LaneError> {
        while self.lacks_headroom() {
            let request = self.requests.submit(Request::Log);
            let is_done = || self.requests.is_served(request) || self.base.check().is_err();
            self.requests.wait_for_replicas_until(|| !self.lacks_headroom() || is_done()).await?;
        }
        Ok(())
    }

    fn lacks_headroom(&self) -> bool {
        let is_over_limit = || self.base.state().dirty_map_bytes() > self.dirty_map_bytes_max.get() / 4 * 5;
        // If the checkpoint itself found no space, do not wait: the writer gets the out-of-space error.
        is_over_limit()
            && self.needs_headroom()
            && is_over_limit()
            && !self.is_out_of_space.get()
            && self.base.check().is_ok()
    }
}
