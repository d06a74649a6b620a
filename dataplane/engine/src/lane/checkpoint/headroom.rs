//! Headroom for full checkpoints. A full checkpoint rewrites every dirty map page and frees nothing until it
//! is durable, and space reclamation cannot continue for long without one. It must therefore start while it
//! still fits, however full the device is.
//!
//! The stores reserve slots for this ([`crate::lane_set::reserve_slots`]): 1/128 of all slots plus some for
//! compaction, which leaves 2/3 of the reserve to checkpoints. A lane's dirty map pages may reach 1/200 of
//! its live data; at 25 % above that, writers wait for the checkpoint barrier. All lanes together thus need
//! less than 1/128, however many there are. Without compression the complete maps take 1/250 of the data, so
//! this limit triggers an earlier checkpoint only for compressed data.
//!
//! If slots are free outside the reserve, a lane may use 1/16 of them for its checkpoint. Other writers would
//! have to consume 15x as much during the checkpoint to exhaust them.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::Inner;
use crate::lane::background::Request;

/// Dirty map bytes may reach the lane's live bytes divided by this value.
const LIVE_PART: u64 = 200;

/// Dirty map bytes may also reach the free bytes outside the reserve divided by this value.
const FREE_PART: u64 = 16;

/// Dirty map bytes that are always allowed. A full checkpoint has a fixed cost of about the same size.
const UNSAVED_BYTES_MIN: u64 = 64 << 10;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Recomputes the limit on dirty map bytes. Returns true if it is exceeded, so that a full checkpoint
    /// should be written while it still fits.
    pub(crate) fn needs_headroom(&self) -> bool {
        let free_bytes = self.free_bytes() / self.segments.stores().len() as u64;
        let room_bytes = (self.state().live_bytes() / LIVE_PART).max(free_bytes / FREE_PART);
        self.unsaved_bytes_max.set(room_bytes.max(UNSAVED_BYTES_MIN));
        self.may_need_headroom()
    }

    /// Returns true if the dirty map bytes exceed the cached limit. Cheap enough to call for every write.
    pub(crate) fn may_need_headroom(&self) -> bool {
        self.state().unsaved_bytes > self.unsaved_bytes_max.get()
    }

    /// Waits while the dirty map bytes exceed their limit by more than 25 %.
    pub(crate) async fn wait_for_headroom(&self) {
        while self.lacks_headroom() {
            let request = self.submit_request(Request::Log);
            let is_over = || self.background.get().ended >= request || self.check().is_err();
            self.progressed.wait_until(|| !self.lacks_headroom() || is_over()).await;
        }
    }

    fn lacks_headroom(&self) -> bool {
        let lacks = || self.state().unsaved_bytes > self.unsaved_bytes_max.get() / 4 * 5;
        // If the checkpoint itself found no space, do not wait: the writer gets the out-of-space error.
        lacks()
            && self.needs_headroom()
            && lacks()
            && !self.is_checkpoint_out_of_space.get()
            && self.check().is_ok()
    }
}
