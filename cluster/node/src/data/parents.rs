//! How a clone reads the blocks that it inherits: like a host, from a base volume, through its owner.
//!
//! The reader of a clone holds buffers and windows while it waits for the base, so the read of the base has a higher
//! [`Rank`]. See `docs/design/flow-control.md`.

use std::rc::{Rc, Weak};

use ashlar_engine::lane::{Parent, ParentReply};
use ashlar_env::VolumeError;
use ashlar_env::buf::Buf;
use ashlar_env::disk::{DiskError, DiskExtent};
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::{STRIPE_BYTES, Stripes};
use ashlar_env::units::{BlockRange, ByteRange, Lba, VolumeId};
use ashlar_env::volume::{Extent, Issuer, Operation, Outcome, Rank};

use super::Reactor;
use super::gateway_volume::Routed;
use crate::platform::Platform;

/// A base, as one lane of a clone sees it.
struct BaseReader<P: Platform> {
    reactor: Weak<Reactor<P>>,
    base: VolumeId,
    /// The striping of the clone in bytes, and the index of the lane. The base may have other lanes.
    stripes: Stripes,
    index: usize,
}

/// A request to a base.
struct Request<P: Platform> {
    base: Routed<P>,
    rank: Rank,
    /// `None` beyond the end of the base.
    blocks: Option<BlockRange>,
}

impl<P: Platform> Reactor<P> {
    /// Returns the parent of part `index` of a clone of `base`, whose `stripes` are in bytes.
    pub fn parent(&self, base: VolumeId, stripes: Stripes, index: usize) -> Rc<dyn Parent> {
        Rc::new(BaseReader { reactor: Weak::clone(&self.this), base, stripes, index })
    }
}

impl<P: Platform> BaseReader<P> {
    /// Locates a prefix of `range` that is contiguous in the base. `bytes_max` maps its offset there to its
    /// maximum length.
    fn locate(&self, range: ByteRange, bytes_max: impl FnOnce(u64) -> u64) -> Result<Request<P>, DiskError> {
        let reactor = self.reactor.upgrade().ok_or(DiskError::Gone)?;
        let (base, rank) = reactor.volumes.base(self.base).ok_or(DiskError::Gone)?;
        let info = base.info();
        let start = self.stripes.volume_offset(self.index, range.start);
        let shift = info.block_size.shift();
        let count =
            (range.len.min(bytes_max(start)) >> shift).min(info.blocks.saturating_sub(start >> shift));
        let blocks = BlockRange::new(Lba(start >> shift), count).filter(|_| count > 0);
        Ok(Request { base, rank, blocks })
    }
}

const fn rest_of_stripe(offset: u64) -> u64 {
    STRIPE_BYTES - offset % STRIPE_BYTES
}

impl<P: Platform> Request<P> {
    async fn execute(&self, operation: Operation) -> Result<Outcome, DiskError> {
        let issuer = Issuer { rank: self.rank, ..Issuer::new(HostId::default(), 0) };
        let outcome = self.base.execute(issuer, operation).await;
        outcome.map_err(|error| match error {
            VolumeError::NotServed | VolumeError::Aborted => DiskError::Gone,
            error => DiskError::Medium(format!("cannot read the origin of the clone: {error}")),
        })
    }
}

fn unexpected() -> DiskError {
    DiskError::Medium("the origin of the clone has sent an invalid reply".into())
}

impl<P: Platform> Parent for BaseReader<P> {
    fn read(&self, range: ByteRange) -> ParentReply<Buf> {
        // A read across the stripes of a base would need an assembly buffer, which the caller may hold.
        let request = self.locate(range, rest_of_stripe);
        Box::pin(async move {
            let request = request?;
            let Some(blocks) = request.blocks else { return Ok(Buf::zeroes(range.len as usize)) };
            match request.execute(Operation::Read { range: blocks }).await? {
                Outcome::Data(data) => Ok(data),
                _ => Err(unexpected()),
            }
        })
    }

    fn allocation(&self, range: ByteRange) -> ParentReply<Vec<DiskExtent>> {
        let is_striped = self.stripes.parts() > 1;
        let request = self.locate(range, |start| if is_striped { rest_of_stripe(start) } else { u64::MAX });
        Box::pin(async move {
            let request = request?;
            let Some(blocks) = request.blocks else {
                return Ok(vec![DiskExtent { range, allocated: false }]);
            };
            let Outcome::Extents(extents) = request.execute(Operation::Allocation { range: blocks }).await?
            else {
                return Err(unexpected());
            };
            let shift = request.base.info().block_size.shift();
            let mut next = blocks.first();
            let convert = |&Extent { range: extent, allocated }: &Extent| {
                let is_next = std::mem::replace(&mut next, extent.end()) == extent.first();
                (is_next && extent.end() <= blocks.end()).then(|| {
                    let start = range.start + ((extent.first().0 - blocks.first().0) << shift);
                    DiskExtent { range: ByteRange { start, len: extent.blocks() << shift }, allocated }
                })
            };
            extents.iter().map(convert).collect::<Option<_>>().ok_or_else(unexpected)
        })
    }
}
