//! A lane's part in [deduplication](crate::dedup), as a member of a domain or as its block store.
//!
//! * `io`: inline deduplication of writes, and reads of deduplicated blocks.
//! * `scan`: background deduplication of private blocks.
//! * `references`: the report of all references, for a collection of the store.

mod client;
mod references;
mod scan;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Buf, Env};

use self::references::{Grants, Walk};
use crate::chunks::Chunks;
use crate::dedup::message::{Reply, Request, Status};
use crate::dedup::{BlockStore, CallError, Caller, Domains, Rounds};
use crate::ids::{BLOCK_BYTES, LaneKey};
use crate::lane::dedup::client::Backoff;
use crate::lane::state::VolumeNumber;
use crate::lane::{Inner, Lane, LaneError, VolumeDisk, disk_error};

type Store<E, C> = Rounds<E, VolumeDisk<E, C>>;

/// The deduplication state of a lane.
pub(crate) struct Dedup<E: Env, C: Chunks> {
    /// Unset in a lane that is used on its own.
    caller: OnceCell<Caller<E>>,
    backoff: Backoff,
    grants: Grants,
    /// The walk that the store's running collection continues.
    walk: Cell<Option<Walk>>,
    /// The running block store. It refers to the lane, so only its task owns it.
    store: RefCell<Weak<Store<E, C>>>,
    /// The buffers for the members' reads of the block store. They are held until the reply is sent.
    replies: OnceCell<BufPool>,
}

impl<E: Env, C: Chunks> Default for Dedup<E, C> {
    fn default() -> Self {
        let (caller, backoff, grants, walk, store, replies) = Default::default();
        Self { caller, backoff, grants, walk, store, replies }
    }
}

impl From<LaneError> for CallError {
    fn from(error: LaneError) -> Self {
        disk_error(error).into()
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Connects the lane to the dedup domains. Only the first call has an effect.
    pub fn set_domains(&self, domains: Rc<dyn Domains>) {
        self.0.dedup.caller.get_or_init(|| Caller { env: self.0.env.clone(), domains });
    }

    /// Starts the block store if the lane has one that is not running.
    pub fn start_block_store(&self) {
        let inner = &self.0;
        if inner.dedup.store.borrow().strong_count() > 0 || inner.check().is_err() {
            return;
        }
        let Some((caller, volume)) = inner.dedup.caller.get().zip(inner.store_volume()) else { return };
        let (disk, write_bytes_max) =
            (self.disk(volume, BLOCK_BYTES as u32), inner.segments.segment_bytes() / 4);
        let store = BlockStore::new(
            &inner.env,
            inner.id.key,
            disk,
            write_bytes_max as usize,
            &inner.config.dedup,
            inner.config.planted,
        );
        let store = Rc::new(Rounds::new(caller.clone(), store, inner.config.dedup));
        inner.dedup.store.replace(Rc::downgrade(&store));
        let lane = Rc::clone(inner);
        inner.env.spawn(async move { _ = lane.unless_stopped(store.run()).await });
    }

    /// Executes an encoded [`Request`] of another lane, and returns the reply.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the lane has stopped, or does not have the role that the request needs.
    pub async fn serve(&self, request: &Buf) -> Result<Buf, CallError> {
        let reply = match Request::decode(request).ok_or_else(CallError::invalid)? {
            // A corrupt lane has stopped, but its intact blocks can still be read.
            Request::Read { first, count } => self.0.read_store(first, count).await,
            request => {
                let reply = with_deadline(self.stopped(), Box::pin(self.execute(request))).await;
                reply.ok_or(CallError::Unavailable)?.map(|reply| reply.encode())
            }
        };
        // After a planned move, the lease of this node says nothing about the lane.
        if self.0.scheduler.is_closed() || self.0.check_owner().is_err() {
            Err(CallError::Unavailable)
        } else {
            reply
        }
    }

    async fn execute(&self, request: Request) -> Result<Reply, CallError> {
        let inner = &self.0;
        let store = || {
            self.start_block_store();
            inner.dedup.store.borrow().upgrade().ok_or(CallError::Unavailable)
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
                Status::new(inner.epoch, inner.shared.changes.get()),
                inner.log().position().segment,
            ),
            Request::Scan { from, since, revisit } => {
                inner
                    .scan(from, |segment| segment >= since || revisit.binary_search(&segment).is_ok())
                    .await?
            }
            Request::References { walk, step } => inner.report_references(walk, step).await?,
            Request::Optimize => self.optimize().await.map(|()| Reply::Done)?,
        })
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns the volume of the block store, if the lane has one.
    fn store_volume(&self) -> Option<VolumeNumber> {
        let id = self.dedup.caller.get()?.domains.store_volume(self.id.key)?;
        self.state().number_of(id)
    }

    /// Returns the way to the block store and its lane, if the lane may add references to it now.
    fn sharing_store(&self) -> Option<(&Caller<E>, LaneKey)> {
        let caller = self.dedup.caller.get()?;
        caller.domains.membership(self.id.key).filter(|it| it.may_share).map(|it| (caller, it.store))
    }

    async fn read_store(&self, first: u64, count: u32) -> Result<Buf, CallError> {
        let volume = self.store_volume().ok_or(CallError::Unavailable)?;
        let pool =
            self.dedup.replies.get_or_init(|| self.env.pool(PoolPlan::for_bytes(self.config.scratch_bytes)));
        let buf = pool.alloc(count as usize * BLOCK_BYTES).await;
        let read = self.read_blocks(volume, first, buf).await;
        Ok(read.map_err(|error| self.host_error(error))?.freeze())
    }
}
