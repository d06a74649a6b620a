//! The watchdog for reads that wait on an unresponsive device while another replica has the data: see
//! [`crate::segment::Segments`].

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunk, Chunks, heap_buffer};
use crate::lane::fetch::Fetcher;

impl<E: Env, C: Chunks> Fetcher<E, C> {
    /// Fails slow reads over to other replicas and probes their devices, until the lane is closed.
    pub(crate) async fn watch_reads(self: &Rc<Self>) {
        let mut unresponsive = Vec::new();
        while self
            .base
            .unless_stopped(async { unresponsive = self.base.segments.next_unresponsive().await })
            .await
        {
            for chunk in unresponsive.drain(..) {
                self.base.env.spawn(Rc::clone(self).probe_device(chunk));
            }
        }
        // A lane that has failed still serves reads.
        with_deadline(self.base.wait_until(|| self.base.is_closed()), self.base.segments.run_watchdog())
            .await;
        self.base.segments.finish_watchdog().await;
    }

    /// Probes an unresponsive device with a small read. Once that completes, the device is used for reads
    /// again.
    async fn probe_device(self: Rc<Self>, chunk: C::Chunk) {
        let buf = heap_buffer(self.base.align_bytes).await;
        let _ = chunk.read(0, buf).await;
        self.base.segments.mark_responsive(&chunk);
    }
}
