//! Encryption at rest. `docs/design/encryption.md` has the design.
//!
//! A [`Chunk`](crate::chunks::Chunk) holds ciphertext, and so does every shard. The read methods of
//! [`Segments`](crate::segment::Segments), its writer and the log deal in plaintext. Code that accesses a chunk
//! directly applies the lane's [`LaneCipher`] itself.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_codec::DataChecksum;
use ashlar_crypto::xts::{BLOCK_BYTES, Xts};
use ashlar_env::Env;
use ashlar_env::buf::{Buf, BufMut, BufPool, PoolPlan};

use crate::format::checkpoint::{Checkpoint, LABEL};
use crate::ids::{LaneId, SegmentId, SegmentSecret};

pub use ashlar_crypto::xts::XtsKey;

/// The buffers for encrypted copies. Memory is allocated on demand.
const PLAN: PoolPlan = PoolPlan { limits: [64, 256, 128, 64, 32] };

/// Converts between the plaintext of a lane's segments and the bytes in their chunks. The default is the cipher of an
/// unencrypted lane, which changes nothing. Clones share state.
///
/// Offsets are in bytes from the start of the segment. They and the lengths must be multiples of 16.
#[derive(Clone, Default)]
pub struct LaneCipher(Option<Rc<Keyed>>);

struct Keyed {
    lane: LaneId,
    xts: RefCell<Xts>,
    pool: RefCell<BufPool>,
    make_pool: Box<dyn Fn() -> BufPool>,
}

impl LaneCipher {
    /// Returns the cipher of `lane`, which does nothing without a key.
    pub(crate) fn of(env: &impl Env, lane: LaneId, key: Option<XtsKey>) -> Result<Self, String> {
        let Some(key) = key else {
            return Ok(Self::default());
        };
        let env = env.clone();
        Self::new(lane, &key, Box::new(move || env.pool(PLAN)))
    }

    /// Creates a cipher for use outside a lane.
    ///
    /// # Panics
    /// If OpenSSL lacks AES-256-XTS.
    #[must_use]
    pub fn on_heap(lane: LaneId, key: &XtsKey) -> Self {
        Self::new(lane, key, Box::new(|| BufPool::on_heap(PLAN))).expect("OpenSSL has the cipher")
    }

    fn new(lane: LaneId, key: &XtsKey, make_pool: Box<dyn Fn() -> BufPool>) -> Result<Self, String> {
        let xts = RefCell::new(Xts::new(key).map_err(|error| error.to_string())?);
        Ok(Self(Some(Rc::new(Keyed { lane, xts, pool: RefCell::new(make_pool()), make_pool }))))
    }

    /// Returns true if the lane is encrypted.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.0.is_some()
    }

    /// Encrypts `data` in place.
    #[inline]
    pub fn encrypt(&self, segment: SegmentId, offset: u32, data: &mut [u8]) {
        if let Some(keyed) = &self.0 {
            keyed.in_place(Xts::encrypt, segment, offset, data);
        }
    }

    /// Decrypts `data` in place. A damaged slot header can claim any length, so a final partial block is ignored.
    #[inline]
    pub fn decrypt(&self, segment: SegmentId, offset: u32, data: &mut [u8]) {
        if let Some(keyed) = &self.0 {
            let len = data.len() - data.len() % BLOCK_BYTES;
            keyed.in_place(Xts::decrypt, segment, offset, &mut data[..len]);
        }
    }

    /// Decrypts the result of a chunk's read.
    #[inline]
    pub(crate) fn decrypted(&self, segment: SegmentId, offset: u32, mut buf: BufMut) -> BufMut {
        if self.0.is_some() {
            self.decrypt(segment, offset, &mut buf);
        }
        buf
    }

    /// Returns the ciphertext of `data` in another buffer, because others may still read `data`.
    #[inline]
    pub(crate) fn encrypted(&self, segment: SegmentId, offset: u32, data: Buf) -> Buf {
        match &self.0 {
            Some(keyed) => keyed.encrypted_copy(segment, offset, &data),
            None => data,
        }
    }

    /// Describes a lane that [has another key](has_other_key).
    pub(crate) fn mismatch(&self) -> String {
        let cause = match self.has_key() {
            true => "the data on the devices was not encrypted with the group's key",
            false => "the data on the devices is encrypted, but the control state has no key for it",
        };
        format!("{cause}; restore the control state that belongs to the devices")
    }
}

/// The checksum of all that a writer has appended to an encrypted segment, with which a node verifies a copy of the segment
/// although it lacks the key. An unencrypted segment has none, because any node can verify its records or batches.
#[derive(Default)]
pub(crate) struct CiphertextChecksum(Option<DataChecksum>);

impl CiphertextChecksum {
    /// Adds the `stored` buffers of the next append, which starts at byte `offset`.
    #[inline]
    pub fn add(&mut self, cipher: &LaneCipher, offset: u32, stored: &[Buf]) {
        if offset == 0 && cipher.has_key() {
            self.0 = Some(DataChecksum::default());
        }
        if let Some(checksum) = &mut self.0 {
            stored.iter().for_each(|piece| checksum.update(piece));
        }
    }

    /// Returns the checksum so far, unless the segment is unencrypted or its first append was not added.
    #[inline]
    pub fn value(&self) -> Option<u32> {
        self.0.as_ref().map(DataChecksum::value)
    }
}

impl Keyed {
    /// Returns the tweak of the segment's first unit. A segment has at most 4096 units, and its number at most 40
    /// bits. A node's lanes all have the index 0.
    fn region(&self, segment: SegmentId) -> u128 {
        (u128::from(self.lane.key.0) << 64)
            | (u128::from(segment.0) << 24)
            | (u128::from(self.lane.index as u8) << 16)
    }

    /// Returns the label in `data`, if it is the start of a segment of checkpoints.
    fn label(&self, segment: SegmentId, offset: u32, data: &[u8]) -> Option<[u8; LABEL.end - LABEL.start]> {
        let is_labeled = offset == 0 && Checkpoint::location(data) == Some((self.lane, segment));
        is_labeled.then(|| data[LABEL].try_into().expect("the range has that length"))
    }

    fn in_place(
        &self,
        apply: fn(&mut Xts, u128, usize, &mut [u8]),
        segment: SegmentId,
        offset: u32,
        data: &mut [u8],
    ) {
        let label = self.label(segment, offset, data);
        apply(&mut self.xts.borrow_mut(), self.region(segment), offset as usize, data);
        if let Some(label) = label {
            data[LABEL].copy_from_slice(&label);
        }
    }

    fn encrypted_copy(&self, segment: SegmentId, offset: u32, data: &[u8]) -> Buf {
        let mut pool = self.pool.borrow_mut();
        let mut copy = pool.try_alloc(data.len()).unwrap_or_else(|| {
            // An unresponsive store may hold its buffers indefinitely. The writers bound those in flight.
            *pool = (self.make_pool)();
            pool.try_alloc(data.len()).expect("a new pool has a buffer of each size")
        });
        self.xts.borrow_mut().encrypt_into(self.region(segment), offset as usize, data, &mut copy);
        if let Some(label) = self.label(segment, offset, data) {
            copy[LABEL].copy_from_slice(&label);
        }
        copy.freeze()
    }
}

/// Returns true if `start`, the decrypted first sector of a segment of checkpoints, was written with another key than
/// the reader's. Either of the two may have had no key.
///
/// The mark in the label proves that the sector was written for the segment with `secret`,
/// so it is neither blank nor stale. Both the magic
/// number and the version must be garbled, so that a flipped bit in an unencrypted lane still counts as corruption.
pub(crate) fn has_other_key(secret: SegmentSecret, start: &[u8]) -> bool {
    Checkpoint::is_marked(start, secret) && Checkpoint::is_garbled(start)
}
