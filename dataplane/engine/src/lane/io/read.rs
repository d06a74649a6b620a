//! The read path of a volume.

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{BufMut, MAX_BYTES};
use ashlar_env::memcpy::{self, CopyPath};

use crate::chunks::Chunks;
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::fetch::{ATTEMPTS_MAX, Fetcher, Form};
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::io::parent::Parents;
use crate::lane::io::{blocks, is_block_aligned};
use crate::lane::maps::Maps;
use crate::lane::pools::Pools;
use crate::lane::state::VolumeNumber;
use crate::map::Entry;

/// Reads the contents of volumes, whether the lane stores them, a parent has them or they are deduplicated.
pub(crate) struct Reader<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    pub(super) parents: Rc<Parents>,
    fetcher: Rc<Fetcher<E, C>>,
    pub(super) maps: Rc<Maps<E, C>>,
    pub(super) dedup: Rc<DedupClient<E, C>>,
}

impl<E: Env, C: Chunks> Reader<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        parents: &Rc<Parents>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        dedup: &Rc<DedupClient<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            parents: Rc::clone(parents),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            dedup: Rc::clone(dedup),
        }
    }

    /// Fills `buf`, whose length is a multiple of the block size, from `volume` starting at block `first`.
    pub(crate) async fn read_blocks(
        &self,
        volume: VolumeNumber,
        first: u64,
        mut buf: BufMut,
    ) -> Result<BufMut, LaneError> {
        assert!(buf.len().is_multiple_of(BLOCK_BYTES), "the maps address only whole blocks");
        let mut attempts = 0;
        let mut is_outage = false;
        loop {
            // A read takes no lock and pins no segment, so its blocks may be overwritten, relocated or freed
            // while it waits. The checksums detect that, and each attempt starts from the current map.
            let entries = self.maps.lookup(volume, first, buf.len() / BLOCK_BYTES).await?;
            let replica = attempts % self.base.segments.all().len().max(1);
            let (returned, fault) = self.fetcher.fetch(&entries, buf, replica, Form::Plain).await;
            buf = returned;
            let Some(fault) = fault else {
                if entries.iter().any(|entry| entry.is_inherited()) {
                    Box::pin(self.read_inherited(volume, first, &entries, &mut buf)).await?;
                }
                if entries.iter().all(|entry| entry.store_block().is_none()) {
                    return Ok(buf);
                }
                match Box::pin(self.dedup.read_deduplicated(&entries, &mut buf)).await {
                    // The store frees a block once it has been overwritten here.
                    Err(LaneError::Corrupt(_))
                        if *self.maps.lookup(volume, first, entries.len()).await? != *entries =>
                    {
                        continue;
                    }
                    read => return read.map(|()| buf),
                }
            };
            self.fetcher.suspect_all(&entries, replica);
            is_outage |= self.fetcher.may_be_intact_elsewhere(&entries);
            attempts += 1;
            let replicas_tried = attempts >= self.fetcher.attempts_to_confirm(&fault);
            // A failure means corruption only if the blocks were where the read looked for them.
            let again = self.maps.lookup(volume, first, entries.len()).await?;
            if (*again == *entries && replicas_tried && !self.fetcher.was_relocated(&entries))
                || attempts >= ATTEMPTS_MAX
            {
                // Boxed, so that the wait does not enlarge the future of a healthy read.
                if is_outage && Box::pin(self.fetcher.await_slow_devices()).await {
                    (attempts, is_outage) = (0, false);
                    continue;
                }
                return Err(fault.into_error(is_outage, format_args!("volume {volume}, near block {first}")));
            }
        }
    }

    /// Reads the blocks of `entries`, which a snapshot of `volume` has from block `first` on.
    pub(crate) async fn read_immutable(
        &self,
        volume: VolumeNumber,
        first: u64,
        entries: &[Entry],
    ) -> Result<BufMut, LaneError> {
        let mut buf = self.pools.alloc_for_copy(entries.len() * BLOCK_BYTES).await;
        let mut attempts = 0;
        let mut is_outage = false;
        loop {
            let replica = attempts % self.base.segments.all().len().max(1);
            let (returned, fault) = self.fetcher.fetch(entries, buf, replica, Form::Plain).await;
            buf = returned;
            let Some(fault) = fault else { break };
            self.fetcher.suspect_all(entries, replica);
            is_outage |= self.fetcher.may_be_intact_elsewhere(entries);
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                if is_outage && self.fetcher.await_slow_devices().await {
                    (attempts, is_outage) = (0, false);
                    continue;
                }
                return Err(fault.into_error(is_outage, format_args!("volume {volume}, near block {first}")));
            }
        }
        if entries.iter().any(|entry| entry.is_inherited()) {
            self.read_inherited(volume, first, entries, &mut buf).await?;
        }
        if entries.iter().any(|entry| entry.store_block().is_some()) {
            self.dedup.read_deduplicated(entries, &mut buf).await?;
        }
        Ok(buf)
    }

    /// Fills `buf` from `volume` starting at byte `start`, which need not be aligned to a block.
    pub(crate) async fn read_bytes(
        &self,
        volume: VolumeNumber,
        start: u64,
        mut buf: BufMut,
    ) -> Result<BufMut, LaneError> {
        if is_block_aligned(start, buf.len()) {
            return self.read_blocks(volume, start >> BLOCK_SHIFT, buf).await;
        }
        let mut done = 0;
        while done < buf.len() {
            let from = start + done as u64;
            let (first, end) = blocks(from, from + (buf.len() - done).min(MAX_BYTES / 2) as u64);
            let len = ((end - first) as usize) << BLOCK_SHIFT;
            let cover = self.read_blocks(volume, first, self.pools.spare_buffer(len)).await?;
            let skip = (from - (first << BLOCK_SHIFT)) as usize;
            let piece_bytes = (len - skip).min(buf.len() - done);
            memcpy::copy(
                CopyPath::PartialBlock,
                &mut buf[done..done + piece_bytes],
                &cover[skip..skip + piece_bytes],
            );
            done += piece_bytes;
        }
        Ok(buf)
    }
}
