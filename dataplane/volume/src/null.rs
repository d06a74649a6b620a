//! A null volume: reads return zeros and writes are discarded. Used to measure transport overhead.

use std::future::{Future, ready};

use ashlar_env::buf::Buf;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Extent, Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Volume, VolumeError};

use crate::check::check;
use crate::start::{OperationFuture, Start};

/// A volume without a disk. It has no reservations.
#[derive(Clone, Copy, Debug)]
pub struct Null {
    info: VolumeInfo,
}

impl Null {
    /// Creates a volume of `blocks` blocks. Returns `None` if its size in bytes overflows 64 bits.
    #[must_use]
    pub fn new(id: VolumeId, block_size: BlockSize, blocks: u64) -> Option<Self> {
        let info = VolumeInfo {
            id,
            block_size,
            blocks,
            read_only: false,
            volatile_cache: false,
            thin: true,
            unmap_granularity_blocks: 1,
            preferred_write_blocks: 1,
            atomic_write_blocks: 1,
            atomic_boundary_blocks: 0,
        };
        (blocks <= u64::MAX >> block_size.shift()).then_some(Self { info })
    }

    fn outcome_of(&self, operation: &Operation) -> Result<Outcome, VolumeError> {
        check(&self.info, operation)?;
        match operation {
            Operation::Read { range } => {
                // `check` limited this to MAX_BYTES.
                let len = (range.blocks() << self.info.block_size.shift()) as usize;
                Ok(Outcome::Data(Buf::zeroes(len)))
            }
            Operation::Compare { expected, .. } | Operation::CompareAndWrite { expected, .. } => {
                match expected.iter().position(|&byte| byte != 0) {
                    Some(at) => Err(VolumeError::Miscompare { at_bytes: at as u64 }),
                    None => Ok(Outcome::Done),
                }
            }
            Operation::Allocation { range } => {
                Ok(Outcome::Extents(Box::from([Extent { range: *range, allocated: true }])))
            }
            Operation::Usage => Ok(Outcome::Usage { allocated_blocks: 0 }),
            Operation::Reserve(_) | Operation::ReserveNexus(_) => Err(VolumeError::Unsupported),
            _ => Ok(Outcome::Done),
        }
    }
}

impl Start for Null {
    #[inline]
    fn start(&self, _: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        ready(self.outcome_of(&operation))
    }
}

impl Volume for Null {
    fn info(&self) -> VolumeInfo {
        self.info
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, _: Issuer, operation: &Operation) -> Option<Outcome> {
        self.outcome_of(operation).ok()
    }
}
