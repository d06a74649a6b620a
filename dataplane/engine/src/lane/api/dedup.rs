//! The methods of a lane that connect it to a dedup domain, and serve the requests of other lanes.

use std::rc::Rc;

use ashlar_env::timeout::with_deadline;
use ashlar_env::{Buf, Env};

use crate::chunks::Chunks;
use crate::dedup::message::{Reply, Request, Status};
use crate::dedup::{CallError, Domains};
use crate::ids::BLOCK_BYTES;
use crate::lane::Lane;
use crate::lane::handle::components::Components;

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Connects the lane to the dedup domains. Only the first call has an effect.
    pub fn set_domains(&self, domains: Rc<dyn Domains>) {
        self.0.dedup.set_domains(domains);
    }

    /// Starts the block store if the lane has one that is not running.
    pub fn start_block_store(&self) {
        self.0.dedup_service.start_block_store(|volume| self.disk(volume, BLOCK_BYTES as u32));
    }

    /// Executes an encoded [`Request`] of another lane, and returns the reply.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the lane has stopped, or does not have the role that the request needs.
    pub async fn serve(&self, request: &Buf) -> Result<Buf, CallError> {
        let reply = match Request::decode(request).ok_or_else(CallError::invalid)? {
            // A corrupt lane has stopped, but its intact blocks can still be read.
            Request::Read { first, count } => self.0.dedup_service.read_store(first, count).await,
            request => {
                let reply = with_deadline(self.stopped(), Box::pin(self.execute(request))).await;
                reply.ok_or(CallError::Unavailable)?.map(|reply| reply.encode())
            }
        };
        // After a planned move, the lease of this node says nothing about the lane.
        if self.0.base.is_closed() || self.0.base.check_owner().is_err() {
            Err(CallError::Unavailable)
        } else {
            reply
        }
    }

    async fn execute(&self, request: Request) -> Result<Reply, CallError> {
        let Components { base, dedup_service, .. } = &*self.0;
        let store = || {
            self.start_block_store();
            dedup_service.running_block_store().ok_or(CallError::Unavailable)
        };
        Ok(match request {
            Request::Read { .. } => return Err(CallError::invalid()),
            Request::Lookup { lane, fingerprints } => {
                Reply::Verdicts(store()?.lookup(lane, &fingerprints).await?)
            }
            Request::Offer { lane, blocks } => Reply::Verdicts(store()?.offer(lane, &blocks).await?),
            Request::Insert { lane, data } => Reply::Verdicts(store()?.insert(lane, &data).await?),
            Request::Round { rescan } => store()?.request_round(rescan).await.map(|()| Reply::Done)?,
            Request::Status => Reply::Status(
                Status::new(base.epoch, base.shared.changes.get()),
                base.log().position().segment,
            ),
            Request::Scan { from, since, revisit } => {
                dedup_service
                    .scan(from, |segment| segment >= since || revisit.binary_search(&segment).is_ok())
                    .await?
            }
            Request::References { walk, step } => dedup_service.report_references(walk, step).await?,
            Request::Optimize => self.optimize().await.map(|()| Reply::Done)?,
        })
    }
}
