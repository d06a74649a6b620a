//! Plans and executes the steps of WRITE USING TOKEN.

use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::disk::Durability;
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockRange, BlockSize, Lba};
use ashlar_env::volume::{Issuer, Operation};

use super::list::Write;
use super::rod::{Found, REVOKED, Rod, UNKNOWN};
use crate::scsi::copy;
use crate::scsi::copy::engine::{Copy, CopyError};
use crate::scsi::copy::env::CopyEnv;
use crate::scsi::copy::registry::Job;
use crate::scsi::sense::{Asc, Failure, Sense};
use crate::scsi::units::MappedUnit;
use crate::scsi::{Status, Units};

/// Bytes zeroed per operation. Cancellation is checked between operations.
const ZERO_STEP_BYTES: u64 = 256 << 20;
/// Offset of the OFFSET INTO ROD field in the parameter list.
const OFFSET_FIELD: u16 = 8;

/// The steps of one WRITE USING TOKEN command.
pub(super) enum Plan<V> {
    /// Copies extents from the token's source, in order.
    Copies {
        /// The extents.
        copies: Vec<Copy<V>>,
        /// The source blocks, which must not change during the copy.
        source: Option<Rod>,
    },
    /// Writes zeros.
    Zeros {
        /// The destination volume.
        volume: V,
        /// The destination blocks.
        ranges: Box<[BlockRange]>,
    },
}

impl<V: Volume> Plan<V> {
    /// Builds the plan for a validated token.
    ///
    /// # Errors
    /// INVALID TOKEN OPERATION with TOKEN UNKNOWN if the nexus cannot reach the source, or TOKEN REVOKED if
    /// the source has shrunk. INVALID FIELD IN PARAMETER LIST if the token has too few blocks or an extent is
    /// not aligned to both block sizes.
    pub fn new(
        units: &Units<V>,
        unit: &MappedUnit<V>,
        parameters: &Write,
        found: &Found,
    ) -> Result<Self, Failure> {
        let rod = match found {
            Found::Zeros => {
                return Ok(Self::Zeros { volume: unit.volume.clone(), ranges: parameters.ranges.clone() });
            }
            Found::Blocks(rod) => rod,
        };
        let source = units.iter().find(|unit| unit.volume.info().id == rod.volume).ok_or(UNKNOWN)?;
        let blocks = source.volume.info().blocks;
        if rod.blocks.ranges().iter().any(|range| range.end().0 > blocks) {
            return Err(REVOKED);
        }
        let copies = pair(&source.volume, rod, &unit.volume, parameters)?;
        // A copy that overwrites its own source must not fail on that change. It revokes the token for later
        // use.
        let overlaps = |own: &BlockRange| parameters.ranges.iter().any(|range| range.overlaps(*own));
        let overlaps_source = unit.volume.info().id == rod.volume && rod.blocks.ranges().iter().any(overlaps);
        Ok(Self::Copies { copies, source: (!overlaps_source).then(|| rod.clone()) })
    }

    /// Executes the plan.
    ///
    /// # Errors
    /// Returns the failure to report to the initiator. TOKEN REVOKED if the source changed during the copy,
    /// because some copied data may be newer than the token.
    pub async fn run(self, copy_env: &CopyEnv, issuer: Issuer, job: &Arc<Job>) -> Result<(), Failure> {
        match self {
            Self::Copies { copies, source } => {
                let is_changed = || {
                    source.as_ref().is_some_and(|rod| {
                        rod.keep(copy_env.now());
                        rod.blocks.is_changed()
                    })
                };
                for copy in copies {
                    let copied = copy.run(issuer, |bytes| job.moved(bytes) && !is_changed()).await;
                    if is_changed() {
                        return Err(REVOKED);
                    }
                    copied.map_err(|failed| copy::failure_for(&failed))?;
                    job.segment_done();
                }
            }
            Self::Zeros { volume, ranges } => {
                for range in ranges {
                    zero(&volume, range, issuer, job).await?;
                    job.segment_done();
                }
            }
        }
        Ok(())
    }
}

async fn zero<V: Volume>(
    volume: &V,
    range: BlockRange,
    issuer: Issuer,
    job: &Arc<Job>,
) -> Result<(), Failure> {
    let shift = volume.info().block_size.shift();
    let mut first = range.first().0;
    while first < range.end().0 {
        let blocks = (range.end().0 - first).min(ZERO_STEP_BYTES >> shift);
        let range = BlockRange::new(Lba(first), blocks).expect("a subrange of a valid range is valid");
        let zeroes = Operation::WriteZeroes { range, free: true, durability: Durability::Cached };
        let ended = volume.execute(issuer, zeroes).await;
        ended.map_err(|error| copy::failure_for(&CopyError::Destination(error)))?;
        yield_now().await;
        if !job.moved(blocks << shift) {
            return Err(Status::TaskAborted.into());
        }
        first += blocks;
    }
    Ok(())
}

/// An extent, in bytes.
#[derive(Clone, Copy)]
struct Run {
    start: u64,
    len: u64,
}

fn runs(ranges: &[BlockRange], size: BlockSize) -> impl Iterator<Item = Run> {
    ranges
        .iter()
        .map(move |range| Run { start: range.first().0 << size.shift(), len: range.blocks() << size.shift() })
}

/// Pairs the destination ranges, in order, with the source ranges from OFFSET INTO ROD onwards.
fn pair<V: Volume>(from: &V, rod: &Rod, to: &V, parameters: &Write) -> Result<Vec<Copy<V>>, Failure> {
    let source_size = from.info().block_size;
    let target_size = to.info().block_size;
    let too_few = || Failure::from(Sense::parameter(OFFSET_FIELD));
    let mut skip =
        parameters.offset_blocks.checked_mul(u64::from(target_size.bytes())).ok_or_else(too_few)?;
    let mut sources = runs(rod.blocks.ranges(), source_size);
    let mut source = Run { start: 0, len: 0 };
    let mut copies = Vec::new();
    for mut target in runs(&parameters.ranges, target_size) {
        while target.len > 0 {
            while source.len <= skip {
                skip -= source.len;
                source = sources.next().ok_or_else(too_few)?;
            }
            let len = (source.len - skip).min(target.len);
            let start = source.start + skip;
            let fits = |at: u64, size: BlockSize| at.is_multiple_of(u64::from(size.bytes()));
            if !fits(start | len, source_size) || !fits(len, target_size) {
                return Err(Sense::illegal(Asc::PARAMETER_FIELD).into());
            }
            let range = BlockRange::new(Lba(start >> source_size.shift()), len >> source_size.shift());
            copies.push(Copy {
                from: from.clone(),
                source: range.expect("a subrange of a valid range is valid"),
                to: to.clone(),
                at: Lba(target.start >> target_size.shift()),
            });
            source = Run { start: start + len, len: source.len - skip - len };
            skip = 0;
            target = Run { start: target.start + len, len: target.len - len };
        }
    }
    Ok(copies)
}
