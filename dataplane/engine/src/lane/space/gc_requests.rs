//! Cross-lane GC requests between lanes that share stores: see [`Chunks::request_gc`].

use ashlar_env::Env;

use crate::chunks::{Chunks, GcResponse};
use crate::lane::requests::Request;
use crate::lane::space::watermarks::FreeSpace;

impl<E: Env, C: Chunks> FreeSpace<E, C> {
    /// Reclaims space at the request of the other lanes on this node, until this lane is closed or has failed.
    ///
    /// A pool has one listener for each lane, and only the pool of the lane's own node sends requests. The lane therefore
    /// listens through any one of its local stores, whenever its layout has such a store.
    pub(crate) async fn serve_gc_requests(&self) {
        let segments = &self.base.segments;
        while self.base.unless_stopped(segments.wait_until(|| self.local_store().is_some())).await {
            if let Some(store) = self.local_store() {
                self.listen_through(store).await;
            }
        }
    }

    /// Returns one of the lane's stores in the pool of this node.
    fn local_store(&self) -> Option<C> {
        self.base.segments.all().iter().map(|at| self.base.segments.store(at)).find(C::is_local)
    }

    /// Serves the requests of the pool that has `store`, until the lane stops or has no store in that pool.
    async fn listen_through(&self, store: C) {
        let mut response = GcResponse::NoProgress;
        // The lane's count of changes when GC last made no progress. There is no new garbage until the next change.
        let mut stalled_at_changes = None;
        while self.base.unless_stopped(store.next_gc_request(self.base.id, response)).await
            && self.local_store().is_some()
        {
            let changes = self.base.shared.changes.get();
            if stalled_at_changes != Some(changes) {
                response = if self.try_reclaim_space().await {
                    GcResponse::Reclaimed
                } else {
                    GcResponse::NoProgress
                };
                stalled_at_changes = (response == GcResponse::NoProgress).then_some(changes);
            }
        }
        store.next_gc_request(self.base.id, GcResponse::Closed).await;
    }

    /// Asks the background task to reclaim as much space as possible. Returns true if it reclaimed any.
    pub(crate) async fn try_reclaim_space(&self) -> bool {
        let before = self.reclaimed_bytes();
        self.requests.execute_optional(Request::Space).await.is_ok() && self.reclaimed_bytes() > before
    }
}
