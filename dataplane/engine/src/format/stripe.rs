//! The description of a stripe, which a checkpoint stores with each of its source segments.

use std::sync::Arc;

use ashlar_erasure::Code;

use super::wire::{Reader, Writer};
use crate::ids::{CHUNK_GRANULES_MAX, GRANULE_BYTES, STORES_MAX, SegmentId, SegmentSecret};

/// Maximum number of parity shards. The log of a lane has one replica more.
pub const PARITY_MAX: usize = crate::ids::REPLICAS_MAX - 1;

/// Encoded size of a [`StripeSource`] without its checksums and stores, in bytes.
const FIXED_BYTES: usize = 28;

/// A stripe: k segments, each stored in a data shard, and m parity shards. It never changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StripeRecord {
    /// The stripe's number, which is allocated like that of a segment.
    pub number: SegmentId,
    /// The erasure code.
    pub code: Code,
    /// The length of every shard, in bytes. Shorter segments are padded with zeros.
    pub length: u32,
    /// The [checksum](ashlar_codec::data_checksum) of each shard.
    pub checksums: Vec<u32>,
}

/// The position of a segment in a stripe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StripeSource {
    /// The stripe.
    pub stripe: Arc<StripeRecord>,
    /// The index of the data shard that stores the segment.
    pub index: u8,
    /// The secret of the segment, which no longer has slot headers of its own.
    pub secret: SegmentSecret,
    /// For each shard, the number of the store with its listed chunk. It is 0 for a shard that is not listed.
    pub stores: Vec<u8>,
}

impl StripeSource {
    /// Returns the encoded size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        FIXED_BYTES + 4 * self.stripe.checksums.len() + self.stores.len()
    }

    pub(super) fn encode(&self, out: &mut Writer) {
        let StripeRecord { number, code, length, checksums } = &*self.stripe;
        out.segment(*number).u8(code.data() as u8).u8(code.parity() as u8).u8(self.index).u32(*length);
        out.bytes(&self.secret.0);
        checksums.iter().fold(out, |out, checksum| out.u32(*checksum)).bytes(&self.stores);
    }

    pub(super) fn decode(fields: &mut Reader<'_>) -> Option<Self> {
        let number = fields.segment()?;
        let code = Code::new(fields.u8()?, fields.u8()?).filter(|code| code.parity() <= PARITY_MAX)?;
        let index = fields.u8().filter(|index| usize::from(*index) < code.data())?;
        let length = fields.u32().filter(|length| *length <= CHUNK_GRANULES_MAX * GRANULE_BYTES as u32)?;
        let secret = SegmentSecret(fields.array()?);
        let checksums = (0..code.shards()).map(|_| fields.u32()).collect::<Option<_>>()?;
        let store = |_| fields.u8().filter(|number| usize::from(*number) < STORES_MAX);
        let stores = (0..code.shards()).map(store).collect::<Option<_>>()?;
        Some(Self {
            stripe: Arc::new(StripeRecord { number, code, length, checksums }),
            index,
            secret,
            stores,
        })
    }
}
