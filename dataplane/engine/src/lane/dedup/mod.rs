//! A lane's part in [deduplication](crate::dedup), as a participant in a domain or as its block store.
//!
//! Inline deduplication is part of host I/O: see [`super::io::dedup_client`].
//!
//! * `scan`: background deduplication of private blocks.
//! * `references`: the report of all references, for a collection of the store.

mod references;
mod scan;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::Disk;
use ashlar_env::{Buf, Env};

use self::references::Walk;
use crate::chunks::Chunks;
use crate::dedup::{BlockStore, CallError, Rounds};
use crate::ids::BLOCK_BYTES;
use crate::lane::base::Base;
use crate::lane::fetch::Fetcher;
use crate::lane::io::append::Appender;
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::io::read::Reader;
use crate::lane::maps::Maps;
use crate::lane::requests::Requests;
use crate::lane::state::VolumeNumber;
use crate::lane::{LaneError, disk_error};

impl From<LaneError> for CallError {
    fn from(error: LaneError) -> Self {
        disk_error(error).into()
    }
}

/// Does the work that other lanes of the dedup domain request, and runs the block store if this lane has it.
/// `D` is the disk through which the block store accesses its volume.
pub(crate) struct DedupService<E: Env, C: Chunks, D: Disk> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    range_locks: Rc<RangeLocks<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,
    maps: Rc<Maps<E, C>>,
    dedup: Rc<DedupClient<E, C>>,
    reader: Rc<Reader<E, C>>,
    appender: Rc<Appender<E, C>>,

    /// The walk that the store's running collection continues.
    walk: Cell<Option<Walk>>,
    /// The running block store. It refers to the lane, so only its task owns it.
    store: RefCell<Weak<Rounds<E, D>>>,
    /// The buffers for the participants' reads of the block store. They are held until the reply is sent.
    replies: OnceCell<BufPool>,
}

impl<E: Env, C: Chunks, D: Disk> DedupService<E, C, D> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        range_locks: &Rc<RangeLocks<E, C>>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        dedup: &Rc<DedupClient<E, C>>,
        reader: &Rc<Reader<E, C>>,
        appender: &Rc<Appender<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            range_locks: Rc::clone(range_locks),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            dedup: Rc::clone(dedup),
            reader: Rc::clone(reader),
            appender: Rc::clone(appender),
            walk: Cell::default(),
            store: RefCell::default(),
            replies: OnceCell::default(),
        }
    }

    /// Starts the block store if the lane has one that is not running. `disk_of` opens its volume.
    pub(super) fn start_block_store(&self, disk_of: impl FnOnce(VolumeNumber) -> D) {
        if self.store.borrow().strong_count() > 0 || self.base.check().is_err() {
            return;
        }
        let Some((caller, volume)) = self.dedup.caller().zip(self.dedup.store_volume()) else { return };
        let disk = disk_of(volume);
        let write_bytes_max = self.base.segments.segment_bytes() / 4;
        let store = BlockStore::new(
            &self.base.env,
            self.base.id.key,
            disk,
            write_bytes_max as usize,
            &self.base.config.dedup,
            self.base.config.planted,
        );
        let store = Rc::new(Rounds::new(caller.clone(), store, self.base.config.dedup));
        self.store.replace(Rc::downgrade(&store));
        let base = Rc::clone(&self.base);
        self.base.env.spawn(async move { _ = base.unless_stopped(store.run()).await });
    }

    /// Returns the block store, if it is running.
    pub(super) fn running_block_store(&self) -> Option<Rc<Rounds<E, D>>> {
        self.store.borrow().upgrade()
    }

    /// Reads `count` blocks of the block store for a participant.
    pub(super) async fn read_store(&self, first: u64, count: u32) -> Result<Buf, CallError> {
        let volume = self.dedup.store_volume().ok_or(CallError::Unavailable)?;
        let pool = self
            .replies
            .get_or_init(|| self.base.env.pool(PoolPlan::for_bytes(self.base.config.scratch_bytes)));
        let buf = pool.alloc(count as usize * BLOCK_BYTES).await;
        let read = self.reader.read_blocks(volume, first, buf).await;
        Ok(read.map_err(|error| self.base.host_error(error))?.freeze())
    }
}
