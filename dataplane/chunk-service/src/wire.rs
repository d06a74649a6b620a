//! The messages of the chunk service: a tag byte and fixed little-endian fields, in a frame's arguments.
//!
//! Only chunk data and the entries of a listing are payload. Every value has exactly one encoding.

use ashlar_engine::chunks::Indexes;
use ashlar_engine::chunks::{ChunkStat, Inventory, Seal, StoreError};
use ashlar_engine::ids::REPLICAS_MAX;
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind};
use ashlar_env::disk::DiskError;
use ashlar_peer::ARGS_BYTES_MAX;
use smallvec::SmallVec;
use uuid::Uuid;

/// The maximum number of chunks in one page of a listing.
pub(crate) const PAGE_CHUNKS_MAX: usize = 1024;

/// The maximum payload of one page of a listing, in bytes.
pub(crate) const PAGE_BYTES_MAX: usize = PAGE_CHUNKS_MAX * 64;

/// The offset in an append at which its omitted padding ends, in bytes: the end of a log record's header.
pub(crate) const PADDING_END: usize = 4096;

/// The largest append whose padding may be omitted, in bytes. The server has to copy it.
pub(crate) const PADDED_BYTES_MAX: usize = 16 << 10;

/// Encoded bytes. Arguments need no allocation.
pub(crate) type Bytes = SmallVec<[u8; ARGS_BYTES_MAX]>;

/// A value with a wire format.
pub(crate) trait Wire: Sized {
    fn put(&self, out: &mut Bytes);

    /// Decodes a value from the start of `input`, and advances it.
    fn take(input: &mut &[u8]) -> Option<Self>;

    fn encode(&self) -> Bytes {
        let mut out = Bytes::new();
        self.put(&mut out);
        out
    }

    /// Decodes a value that fills `input` exactly.
    fn decode(mut input: &[u8]) -> Option<Self> {
        Self::take(&mut input).filter(|_| input.is_empty())
    }
}

macro_rules! integers {
    ($($type:ty)*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Bytes) {
                out.extend(self.to_le_bytes());
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                let (bytes, rest) = input.split_first_chunk()?;
                *input = rest;
                Some(Self::from_le_bytes(*bytes))
            }
        }
    )* };
}

/// Encodes the fields of each struct in the given order.
macro_rules! structs {
    ($($type:ident { $($field:tt),* })*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Bytes) {
                $(self.$field.put(out);)*
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Wire::take(input)?),* })
            }
        }
    )* };
}

/// Encodes each enum as the tag of its variant, followed by the fields.
macro_rules! enums {
    ($($type:ident { $($tag:literal => $variant:ident { $($field:ident),* },)* })*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Bytes) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        out.push($tag);
                        $($field.put(out);)*
                    })*
                }
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                match u8::take(input)? {
                    $($tag => Some(Self::$variant { $($field: Wire::take(input)?),* }),)*
                    _ => None,
                }
            }
        }
    )* };
}

/// A request to a node's pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Status,
    /// The payload is the data, without the `padding_bytes` zeros before [`PADDING_END`].
    Append {
        id: ChunkId,
        epoch: Epoch,
        offset: u32,
        padding_bytes: u16,
    },
    /// The length is the call's reply space.
    Read {
        id: ChunkId,
        offset: u32,
    },
    Create {
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
        indexes: Indexes,
    },
    Seal {
        id: ChunkId,
        epoch: Epoch,
        seal: Seal,
    },
    Delete {
        id: ChunkId,
        epoch: Epoch,
    },
    Fence {
        key: LaneKey,
        epoch: Epoch,
        indexes: Indexes,
    },
    /// Requests the page of the lane's chunks that follows `after`.
    List {
        lane: LaneId,
        after: Option<ChunkId>,
    },
    Slot {
        id: ChunkId,
    },
    Reserve {
        lane: LaneId,
        epoch: Epoch,
        segments: u32,
        force: bool,
        indexes: Indexes,
    },
    Gc {
        lane: LaneId,
    },
}

/// The reply to any request. That to an append or a read has only an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub error: Option<StoreError>,
    /// `None` also if the node has not opened its devices yet.
    pub status: Option<PoolStatus>,
    pub detail: Detail,
}

/// The state of a pool when it replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PoolStatus {
    /// Increases with every reply, which orders the updates of a cached listing.
    pub sequence: u64,
    /// Changes when the server restarts, and when chunks change other than by a request.
    pub generation: u64,
    pub chunk_bytes: u32,
    pub align_bytes: u32,
    /// The slots and the free slots, in segments with 1 to [`REPLICAS_MAX`] replicas in this pool.
    pub slots: [u32; REPLICAS_MAX],
    pub free: [u32; REPLICAS_MAX],
    pub writable_devices: u8,
    pub inventory: Inventory,
}

/// The part of a reply that depends on the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    None,
    /// The chunk after a create, seal or delete, whether or not that succeeded.
    Chunk {
        state: Option<ChunkState>,
    },
    /// The payload lists the chunks up to `last`, or all remaining ones.
    Page {
        fence: Epoch,
        last: Option<ChunkId>,
        /// That of the lane, to which a device may be invisible.
        inventory: Inventory,
    },
    Slot {
        device: Uuid,
        slot: u32,
    },
    /// A reservation was refused. At most `segments` would fit.
    Refused {
        segments: u32,
    },
    Reclaimed,
}

/// An entry of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkState {
    pub stat: ChunkStat,
    pub device: Uuid,
    pub is_failing: bool,
    /// True if the chunk is open or unreadable, and its device is being drained.
    pub blocks_drain: bool,
}

integers!(u8 u16 u32 u64 u128);

structs! {
    LaneKey { 0 }
    Epoch { 0 }
    SegmentId { 0 }
    LaneId { key, index }
    Seal { length, next }
    ChunkStat { id, epoch, sealed }
    ChunkState { stat, device, is_failing, blocks_drain }
    PoolStatus { sequence, generation, chunk_bytes, align_bytes, slots, free, writable_devices, inventory }
    Indexes { active, draining }
    Reply { error, status, detail }
}

enums! {
    Request {
        1 => Status {},
        2 => Append { id, epoch, offset, padding_bytes },
        3 => Read { id, offset },
        4 => Create { id, epoch, from_reserve, indexes },
        5 => Seal { id, epoch, seal },
        6 => Delete { id, epoch },
        7 => Fence { key, epoch, indexes },
        8 => List { lane, after },
        9 => Slot { id },
        10 => Reserve { lane, epoch, segments, force, indexes },
        11 => Gc { lane },
    }
    Detail {
        0 => None {},
        1 => Chunk { state },
        2 => Page { fence, last, inventory },
        3 => Slot { device, slot },
        4 => Refused { segments },
        5 => Reclaimed {},
    }
    Inventory {
        1 => Complete {},
        2 => UnidentifiedSlots {},
        3 => Partial {},
    }
}

impl Wire for bool {
    fn put(&self, out: &mut Bytes) {
        out.push(u8::from(*self));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u8::take(input).filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Bytes) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        if bool::take(input)? { T::take(input).map(Some) } else { Some(None) }
    }
}

impl Wire for [u32; REPLICAS_MAX] {
    fn put(&self, out: &mut Bytes) {
        self.iter().for_each(|value| value.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let mut values = Self::default();
        for value in &mut values {
            *value = u32::take(input)?;
        }
        Some(values)
    }
}

impl Wire for Uuid {
    fn put(&self, out: &mut Bytes) {
        self.as_u128().put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u128::take(input).map(Self::from_u128)
    }
}

impl Wire for ChunkId {
    fn put(&self, out: &mut Bytes) {
        self.lane.put(out);
        self.segment.put(out);
        out.extend([self.kind as u8, self.replica_index]);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            lane: Wire::take(input)?,
            segment: Wire::take(input)?,
            kind: SegmentKind::from_code(u8::take(input)?)?,
            replica_index: u8::take(input)?,
        })
        .filter(|id| id.is_valid())
    }
}

/// The text of a device's error is not sent. The node that has the device reports it.
impl Wire for StoreError {
    fn put(&self, out: &mut Bytes) {
        out.push(match self {
            Self::NotFound => 1,
            Self::Exists => 2,
            Self::Fenced { .. } => 3,
            Self::NotAtEnd { .. } => 4,
            Self::Sealed => 5,
            Self::OutOfRange | Self::Disk(DiskError::OutOfRange) => 6,
            Self::Full => 7,
            Self::NoDevice => 8,
            Self::Disk(DiskError::NoSpace) => 9,
            Self::Disk(DiskError::Medium(_)) => 10,
            // Recovery skips a medium error as a bad sector, so no other failure may pass for one.
            Self::Disk(_) | Self::NoSegmentNumber => 11,
        });
        match self {
            Self::Fenced { fence } => fence.put(out),
            Self::NotAtEnd { end, offset } => [end, offset].into_iter().for_each(|value| value.put(out)),
            _ => {}
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::take(input)? {
            1 => Self::NotFound,
            2 => Self::Exists,
            3 => Self::Fenced { fence: Wire::take(input)? },
            4 => Self::NotAtEnd { end: Wire::take(input)?, offset: Wire::take(input)? },
            5 => Self::Sealed,
            6 => Self::OutOfRange,
            7 => Self::Full,
            8 => Self::NoDevice,
            9 => DiskError::NoSpace.into(),
            10 => DiskError::Medium("a device of another node has failed".into()).into(),
            11 => DiskError::Gone.into(),
            _ => return None,
        })
    }
}

impl Reply {
    /// Returns a reply with only a result.
    pub fn of(result: Result<(), StoreError>) -> Self {
        Self { error: result.err(), status: None, detail: Detail::None }
    }

    pub fn result(&self) -> Result<(), StoreError> {
        self.error.clone().map_or(Ok(()), Err)
    }
}

/// Decodes the payload of a page. Returns `None` unless its chunks belong to `lane` and ascend from `after`,
/// exclusive, to `last`, and unless the listing makes progress.
pub(crate) fn decode_page(
    mut payload: &[u8],
    lane: LaneId,
    after: Option<ChunkId>,
    last: Option<ChunkId>,
) -> Option<Vec<ChunkState>> {
    if last.is_some_and(|last| last.lane != lane || Some(last) <= after) {
        return None;
    }
    let (mut chunks, mut previous) = (Vec::new(), after);
    while !payload.is_empty() {
        let state = ChunkState::take(&mut payload)?;
        let id = state.stat.id;
        let is_in_range = id.lane == lane && Some(id) > previous && last.is_none_or(|last| id <= last);
        if !is_in_range || chunks.len() == PAGE_CHUNKS_MAX {
            return None;
        }
        previous = Some(id);
        chunks.push(state);
    }
    Some(chunks)
}

/// Decodes `data` as every message, and checks that each encodes to the same bytes.
///
/// # Panics
/// If one does not.
pub fn fuzz(data: &[u8]) {
    if let Some(request) = Request::decode(data) {
        assert_eq!(request.encode()[..], *data);
    }
    if let Some(reply) = Reply::decode(data) {
        assert!(data.len() <= ARGS_BYTES_MAX);
        assert_eq!(reply.encode()[..], *data);
    }
    let lane = LaneId::take(&mut &*data);
    if let Some(chunks) = lane.and_then(|lane| decode_page(data, lane, None, None)) {
        assert_eq!(chunks.iter().flat_map(Wire::encode).collect::<Vec<_>>(), data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LANE: LaneId = LaneId { key: LaneKey(0x0807_0605_0403_0201), index: 0x0A09 };

    fn state(segment: u32) -> ChunkState {
        let id =
            ChunkId { lane: LANE, segment: SegmentId(segment), kind: SegmentKind::Map, replica_index: 5 };
        let sealed = Some(Seal { length: 4096, next: Some(SegmentId(9)) });
        let stat = ChunkStat { id, epoch: Epoch(3), sealed };
        ChunkState { stat, device: Uuid::max(), is_failing: true, blocks_drain: false }
    }

    #[test]
    fn the_layout_of_an_append_is_stable() {
        let append =
            Request::Append { id: state(11).stat.id, epoch: Epoch(3), offset: 8192, padding_bytes: 64 };
        let id = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 0, 0, 0, 2, 5];
        let bytes = [&[2], &id[..], &[3, 0, 0, 0, 0, 0, 0, 0], &[0, 32, 0, 0], &[64, 0]].concat();
        assert_eq!(append.encode()[..], bytes);
        assert_eq!(Request::decode(&bytes), Some(append));
    }

    #[test]
    fn the_largest_reply_fits_and_no_truncation_decodes() {
        let status = PoolStatus {
            sequence: 1,
            generation: 2,
            chunk_bytes: 3,
            align_bytes: 4,
            slots: [5; REPLICAS_MAX],
            free: [6; REPLICAS_MAX],
            writable_devices: 1,
            inventory: Inventory::Partial,
        };
        let error = Some(StoreError::Fenced { fence: 7 });
        let reply = Reply { error, status: Some(status), detail: Detail::Chunk { state: Some(state(1)) } };
        let bytes = reply.encode();
        assert!(bytes.len() <= ARGS_BYTES_MAX && state(1).encode().len() * PAGE_CHUNKS_MAX <= PAGE_BYTES_MAX);
        assert_eq!(Reply::decode(&bytes), Some(reply));
        assert!((0..bytes.len()).all(|len| Reply::decode(&bytes[..len]).is_none()));
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fuzz(&flipped);
        }
    }

    #[test]
    fn a_page_must_ascend_within_its_range() {
        let decode = |segments: &[u32], after: Option<u32>, last: Option<u32>| {
            let payload: Vec<u8> = segments.iter().flat_map(|segment| state(*segment).encode()).collect();
            let id = |segment| state(segment).stat.id;
            decode_page(&payload, LANE, after.map(id), last.map(id)).map(|chunks| chunks.len())
        };
        assert_eq!(decode(&[2, 3], Some(1), Some(3)), Some(2));
        assert_eq!(decode(&[3, 2], None, None), None);
        assert_eq!(decode(&[1], Some(1), None), None);
        assert_eq!(decode(&[4], None, Some(3)), None);
        assert_eq!(decode(&[], Some(3), Some(3)), None);
    }
}
