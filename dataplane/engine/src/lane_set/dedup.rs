//! The lane set's part in deduplication: it connects its lanes to their domains, and passes requests to them.

use std::rc::Rc;

use ashlar_env::{Buf, Disk, Env};

use super::{Inner, LaneSet};
use crate::dedup::message::{Reply, Request, Status};
use crate::dedup::{CallError, Domains};
use crate::ids::{LaneKey, SegmentId};
use crate::lane::Lane;

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Sets the dedup domains for lanes that are created or opened from now on.
    pub fn set_domains(&self, domains: Rc<dyn Domains>) {
        self.inner.domains.replace(Some(domains));
    }

    /// Starts the block stores that are not running. Their rounds must not wait for a participant's first
    /// request.
    pub(super) fn start_block_stores(&self) {
        self.inner.lanes.borrow().values().for_each(Lane::start_block_store);
        let unwritten: Vec<_> = self.inner.unwritten.borrow().keys().copied().collect();
        for key in unwritten.into_iter().filter(|key| self.inner.is_block_store(*key)) {
            let lane_set = self.clone();
            // The next call tries again.
            self.inner.env.spawn(async move { _ = lane_set.materialize(key).await });
        }
    }

    /// Executes a request for lane `key`, like [`Lane::serve`].
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the lane is not open, or the error of the request.
    pub async fn serve(&self, key: LaneKey, request: &Buf) -> Result<Buf, CallError> {
        if self.inner.is_block_store(key) {
            self.materialize(key).await?;
        }
        if self.unwritten(key).is_none() {
            return self.lane(key).ok_or(CallError::Unavailable)?.serve(request).await;
        }
        // The lane may have data that a restored control state does not record.
        if self.lane(key).is_some() {
            return Err(CallError::Unavailable);
        }
        // A lane that was never written has no blocks and no references.
        let reply = match Request::decode(request).ok_or_else(CallError::invalid)? {
            Request::Status => Reply::Status(Status::default(), SegmentId(0)),
            Request::Scan { .. } => Reply::Scanned { next: None, replaced: 0 },
            Request::References { step: 0, .. } => Reply::References { runs: Vec::new(), is_last: true },
            Request::Optimize => Reply::Done,
            _ => return Err(CallError::Unavailable),
        };
        Ok(reply.encode())
    }
}

impl<E: Env, D: Disk> Inner<E, D> {
    fn is_block_store(&self, key: LaneKey) -> bool {
        self.domains.borrow().as_ref().is_some_and(|domains| domains.store_volume(key).is_some())
    }
}
