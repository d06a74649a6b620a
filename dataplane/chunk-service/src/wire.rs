//! The messages of the chunk service: a tag byte and fixed little-endian fields, in a frame's arguments.
//!
//! Only chunk data, the entries of a listing, the requests of pulls and gathered appends, and the classes of a pool with several are payload.
//! Every value has exactly one encoding.

use ashlar_engine::chunks::{
    ChunkAddress, ChunkStat, CopyError, CopySpec, Gather, GcResponse, Inventory, Pull, RepairRank, Reserve,
    Seal, StoreError, StoreNumbers, Verification,
};
use ashlar_engine::ids::{
    ChecksumSeed, ChunkId, CreationNumber, DeviceClass, Epoch, LaneId, LaneKey, REPLICAS_MAX, SegmentId,
    SegmentKind, SegmentSecret,
};
use ashlar_engine::protocol::{
    ChunkState, ClassSpace, Detail, GatherRequest, PAGE_CHUNKS_MAX, Place, PoolReply, PoolRequest,
    PoolStatus, PullRequest, REPLY_CLASSES_MAX,
};
use ashlar_env::disk::DiskError;
use ashlar_env::{Buf, ReactorId};
use ashlar_peer::{ARGS_BYTES_MAX, Message};
use smallvec::SmallVec;
use uuid::Uuid;

/// The maximum size of an encoded [`ChunkState`], in bytes.
const STATE_BYTES_MAX: usize = 104;

/// The size of an encoded [`ClassSpace`], in bytes.
const CLASS_BYTES: usize = 6 + 8 * REPLICAS_MAX;

/// The offset in an append at which its omitted padding ends, in bytes: the end of a log record's header.
pub(crate) const PADDING_END: usize = 4096;

/// The largest append whose padding may be omitted, in bytes. The server has to copy it.
pub(crate) const PADDED_BYTES_MAX: usize = 16 << 10;

/// Encoded bytes. Arguments need no allocation.
pub(crate) type Bytes = SmallVec<u8, ARGS_BYTES_MAX>;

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

/// The arguments of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Header {
    /// The payload is the data, without the `padding_bytes` zeros before [`PADDING_END`].
    Append {
        id: ChunkId,
        place: Place,
        offset: u32,
        epoch: Epoch,
        padding_bytes: u16,
    },
    /// The length is the call's reply space.
    Read {
        id: ChunkId,
        place: Place,
        offset: u32,
    },
    Pool {
        request: PoolRequest,
    },
    /// The payload is the request, as [`encode_gather`] returns it.
    Gather,
}

/// The fields of a [`GatherRequest`] that have a fixed size. Its ranges, its head and its tail follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GatherFields {
    target: ChunkAddress,
    epoch: Epoch,
    offset: u32,
    source: ChunkAddress,
    length: u32,
    ranges_at: u32,
    seed: ChecksumSeed,
    checksum: u32,
    range_count: u16,
    head_bytes: u16,
}

/// The arguments of the reply to an append, a read or an invalid request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IoStatus {
    pub error: Option<StoreError>,
    pub is_failing: bool,
    pub has_moved: bool,
}

/// The arguments of a [`PoolReply`]. The payload has its classes, followed by its chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PoolArgs {
    error: Option<StoreError>,
    status: Option<PoolStatus>,
    class_count: u8,
    detail: Detail,
}

integers!(u8 u16 u32 u64 u128);

structs! {
    LaneKey { 0 }
    Epoch { 0 }
    DeviceClass { 0 }
    LaneId { key, index }
    Seal { length }
    ChunkStat { id, epoch, secret, sealed }
    ReactorId { 0 }
    Place { device, driver, slot }
    ChunkState { stat, place, device_offset, is_failing, is_leaving, class }
    PoolStatus { sequence, generation, chunk_bytes, align_bytes, space, inventory }
    ClassSpace { class, slots, free, writable_devices, has_failed }
    StoreNumbers { active, retained }
    IoStatus { error, is_failing, has_moved }
    PoolArgs { error, status, class_count, detail }
    ChunkAddress { id, place }
    CopySpec { length, verification, reads_back, rank }
    Pull { source_node, source, spec }
    PullRequest { target, epoch, pull }
    ChecksumSeed { 0 }
    GatherFields { target, epoch, offset, source, length, ranges_at, seed, checksum, range_count, head_bytes }
}

enums! {
    Header {
        1 => Append { id, place, offset, epoch, padding_bytes },
        2 => Read { id, place, offset },
        3 => Pool { request },
        4 => Gather {},
    }
    PoolRequest {
        1 => Status {},
        2 => Create { id, epoch, secret, reserve, store_numbers, class },
        3 => Seal { id, epoch, seal },
        4 => Delete { id, epoch },
        5 => Locate { id },
        6 => Fence { key, epoch, store_numbers },
        7 => List { lane, after },
        8 => Reserve { lane, epoch, segments, force, store_numbers, class },
        9 => Gc { lane, class },
        10 => ListenForGc { lane, response },
        11 => AnnounceRepair { lane, rank },
    }
    Detail {
        0 => None {},
        1 => Page { fence, last, inventory },
        2 => Refused { segments },
        3 => Reclaimed {},
        4 => Outranked {},
    }
    Verification {
        1 => Structures { secret },
        2 => Checksum { value },
    }
    GcResponse {
        1 => Reclaimed {},
        2 => NoProgress {},
        3 => Closed {},
    }
    Reserve {
        0 => None {},
        1 => Gc {},
        2 => Log {},
        3 => Switch {},
        4 => FreeingGc {},
        5 => FreeingSwitch {},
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

impl Wire for SegmentId {
    fn put(&self, out: &mut Bytes) {
        self.0.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Self::checked(u64::take(input)?)
    }
}

impl Wire for SegmentSecret {
    fn put(&self, out: &mut Bytes) {
        out.extend(self.0);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u128::take(input).map(|number| Self(number.to_le_bytes()))
    }
}

impl Wire for ChunkId {
    fn put(&self, out: &mut Bytes) {
        self.lane.put(out);
        self.segment.put(out);
        out.extend([self.kind as u8, self.store_number]);
        self.creation.get().put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            lane: Wire::take(input)?,
            segment: Wire::take(input)?,
            kind: SegmentKind::from_code(u8::take(input)?)?,
            store_number: u8::take(input)?,
            creation: CreationNumber::checked(u64::take(input)?)?,
        })
        .filter(|id| id.is_valid())
    }
}

impl Wire for RepairRank {
    fn put(&self, out: &mut Bytes) {
        out.push(self.get());
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u8::take(input).filter(|rank| *rank <= Self::MOVE.get()).map(|rank| Self::of(rank.into()))
    }
}

impl Wire for CopyError {
    fn put(&self, out: &mut Bytes) {
        match self {
            Self::SourceUnreachable => out.push(1),
            Self::NotIntact => out.push(2),
            Self::Target(error) => {
                out.push(3);
                error.put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        match u8::take(input)? {
            1 => Some(Self::SourceUnreachable),
            2 => Some(Self::NotIntact),
            3 => StoreError::take(input).map(Self::Target),
            _ => None,
        }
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
            Self::Disk(_) | Self::NoSegmentNumber | Self::DeletionPending => 11,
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

/// Returns the payload of a gathered append.
///
/// # Panics
/// If the request has more than 65,535 ranges, or a longer head. A batch has neither.
pub(crate) fn encode_gather(request: GatherRequest) -> [Buf; 3] {
    let GatherRequest { target, epoch, offset, source, gather } = request;
    let Gather { length, head, ranges_at, ranges, tail, seed, checksum } = gather;
    let [range_count, head_bytes] =
        [ranges.len(), head.len()].map(|it| it.try_into().expect("it is a batch"));
    let mut out = GatherFields {
        target,
        epoch,
        offset,
        source,
        length,
        ranges_at,
        seed,
        checksum,
        range_count,
        head_bytes,
    }
    .encode();
    ranges.iter().flat_map(|range| [range.start, range.end]).for_each(|bound| bound.put(&mut out));
    [Buf::from_heap(out[..].into()), head, tail]
}

/// Decodes the payload of a gathered append. Returns `None` unless the request is [valid](Gather::tail_at).
pub(crate) fn decode_gather(payload: &Buf) -> Option<GatherRequest> {
    let input = &mut &payload[..];
    let GatherFields {
        target,
        epoch,
        offset,
        source,
        length,
        ranges_at,
        seed,
        checksum,
        range_count,
        head_bytes,
    } = Wire::take(input)?;
    let ranges =
        (0..range_count).map(|_| Some(u32::take(input)?..u32::take(input)?)).collect::<Option<_>>()?;
    let head_at = payload.len() - input.len();
    let head_bytes = usize::from(head_bytes);
    let tail_bytes = input.len().checked_sub(head_bytes)?;
    let head = payload.slice(head_at, head_bytes);
    let tail = payload.slice(head_at + head_bytes, tail_bytes);
    let gather = Gather { length, head, ranges_at, ranges, tail, seed, checksum };
    gather.tail_at().map(|_| GatherRequest { target, epoch, offset, source, gather })
}

/// Returns the largest payload of the reply to `request`, in bytes.
pub(crate) fn pool_reply_bytes_max(request: &PoolRequest) -> usize {
    let chunk_bytes = match request {
        PoolRequest::List { .. } => PAGE_CHUNKS_MAX * STATE_BYTES_MAX,
        PoolRequest::Locate { .. } => STATE_BYTES_MAX,
        _ => request.changed_chunk().map_or(0, |_| STATE_BYTES_MAX),
    };
    REPLY_CLASSES_MAX * CLASS_BYTES + chunk_bytes
}

/// Returns the arguments and the payload of `reply`.
pub(crate) fn encode_pool_reply(reply: &PoolReply) -> (Bytes, Option<Buf>) {
    let mut payload = Bytes::new();
    reply.classes.iter().for_each(|space| space.put(&mut payload));
    reply.chunks.iter().for_each(|state| state.put(&mut payload));
    let class_count = reply.classes.len() as u8;
    let args =
        PoolArgs { error: reply.error.clone(), status: reply.status, class_count, detail: reply.detail };
    (args.encode(), (!payload.is_empty()).then(|| Buf::from_heap(payload[..].into())))
}

/// Decodes the reply to `request`. Returns `None` if it has chunks that the request did not ask for.
pub(crate) fn decode_pool_reply(request: &PoolRequest, message: &Message) -> Option<PoolReply> {
    let PoolArgs { error, status, class_count, detail } = PoolArgs::decode(&message.args)?;
    let mut payload: &[u8] = message.payload.first().map_or(&[], |buf| buf);
    let class_count = Some(usize::from(class_count)).filter(|count| *count <= REPLY_CLASSES_MAX)?;
    let classes = (0..class_count).map(|_| ClassSpace::take(&mut payload)).collect::<Option<_>>()?;
    let chunks = match (*request, detail) {
        (PoolRequest::List { lane, after }, Detail::Page { last, .. }) => {
            decode_page(payload, lane, after, last)?
        }
        _ if payload.is_empty() => Vec::new(),
        (PoolRequest::Locate { id }, _) => vec![ChunkState::decode(payload).filter(|it| it.stat.id == id)?],
        _ => vec![ChunkState::decode(payload).filter(|it| Some(it.stat.id) == request.changed_chunk())?],
    };
    Some(PoolReply { error, status, classes, detail, chunks })
}

/// Decodes the payload of a page. Returns `None` unless its chunks belong to `lane` and ascend from `after`,
/// exclusive, to `last`, and unless the listing makes progress.
fn decode_page(
    mut payload: &[u8],
    lane: LaneId,
    after: Option<ChunkId>,
    last: Option<ChunkId>,
) -> Option<Vec<ChunkState>> {
    if last.is_some_and(|last| last.lane != lane || Some(last) <= after) {
        return None;
    }
    let mut chunks = Vec::new();
    let mut previous = after;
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
    let encodings = [
        Header::decode(data).map(|header| header.encode()),
        IoStatus::decode(data).map(|status| status.encode()),
        PoolArgs::decode(data).map(|args| args.encode()),
        Option::<CopyError>::decode(data).map(|error| error.encode()),
    ];
    for encoded in encodings.into_iter().flatten() {
        assert!(encoded[..] == *data && data.len() <= ARGS_BYTES_MAX);
    }
    assert!(PullRequest::decode(data).is_none_or(|request| request.encode()[..] == *data));
    if let Some(request) = decode_gather(&Buf::from_heap(data.into())) {
        assert_eq!(encode_gather(request).map(|part| part.to_vec()).concat(), data);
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

    fn state(segment: u64) -> ChunkState {
        let id = ChunkId {
            creation: CreationNumber::MAX,
            ..ChunkId::original(LANE, SegmentId(segment), SegmentKind::Map, 1)
        };
        let sealed = Some(Seal { length: 4096 });
        let stat = ChunkStat { id, epoch: Epoch(3), secret: SegmentSecret([4; 16]), sealed };
        let place = Place { device: Uuid::max(), driver: ReactorId(6), slot: 7 };
        ChunkState {
            stat,
            place,
            device_offset: 8,
            is_failing: true,
            is_leaving: false,
            class: DeviceClass(9),
        }
    }

    #[test]
    fn the_layout_of_an_append_is_stable() {
        let ChunkState { stat, place, .. } = state(11);
        let append = Header::Append { id: stat.id, place, offset: 8192, epoch: Epoch(3), padding_bytes: 64 };
        let id = [&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 0, 0, 0, 0, 0, 0, 0, 2, 1][..], &[255; 6], &[0, 0]]
            .concat();
        let place = [&[255; 16][..], &[6, 0], &[7, 0, 0, 0]].concat();
        let bytes = [&[1], &id[..], &place, &[0, 32, 0, 0], &[3, 0, 0, 0, 0, 0, 0, 0], &[64, 0]].concat();
        assert_eq!(append.encode()[..], bytes);
        assert_eq!(Header::decode(&bytes), Some(append));
    }

    #[test]
    fn the_largest_reply_fits_and_no_truncation_decodes() {
        let space = ClassSpace {
            class: DeviceClass::FLASH,
            slots: [5; REPLICAS_MAX],
            free: [6; REPLICAS_MAX],
            writable_devices: 1,
            has_failed: false,
        };
        assert_eq!(space.encode().len(), CLASS_BYTES);
        let status = PoolStatus {
            sequence: 1,
            generation: 2,
            chunk_bytes: 3,
            align_bytes: 4,
            space,
            inventory: Inventory::Partial,
        };
        let error = Some(StoreError::Fenced { fence: 7 });
        let detail =
            Detail::Page { fence: Epoch(8), last: Some(state(1).stat.id), inventory: Inventory::Partial };
        let reply = PoolArgs { error, status: Some(status), class_count: 2, detail };
        let bytes = reply.encode();
        assert!(bytes.len() <= ARGS_BYTES_MAX && state(1).encode().len() <= STATE_BYTES_MAX);
        assert_eq!(PoolArgs::decode(&bytes), Some(reply));
        assert!((0..bytes.len()).all(|len| PoolArgs::decode(&bytes[..len]).is_none()));
        fuzz_each_bit(&bytes);
    }

    fn fuzz_each_bit(bytes: &Bytes) {
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fuzz(&flipped);
        }
    }

    #[test]
    fn a_pull_has_one_encoding() {
        let address = |segment| ChunkAddress { id: state(segment).stat.id, place: state(segment).place };
        let verification = Verification::Structures { secret: SegmentSecret([4; 16]) };
        let spec = CopySpec { length: 8192, verification, reads_back: true, rank: RepairRank::MOVE };
        let pull = Pull { source_node: 9, source: address(1), spec };
        let request = PullRequest { target: address(2), epoch: Epoch(3), pull };
        let bytes = request.encode();
        assert_eq!(PullRequest::decode(&bytes), Some(request));
        assert!((0..bytes.len()).all(|len| PullRequest::decode(&bytes[..len]).is_none()));
        fuzz_each_bit(&bytes);
        fuzz_each_bit(&Some(CopyError::Target(StoreError::Fenced { fence: 7 })).encode());
    }

    #[test]
    fn a_gathered_append_has_one_encoding_and_stays_within_its_length() {
        let address = |segment| ChunkAddress { id: state(segment).stat.id, place: state(segment).place };
        let encode = |length, ranges: &[std::ops::Range<u32>]| {
            let (head, tail) = (Buf::from_static(b"head"), Buf::from_static(b"tail"));
            let (ranges, seed) = (ranges.to_vec(), ChecksumSeed(5));
            let gather = Gather { length, head, ranges_at: 64, ranges, tail, seed, checksum: 6 };
            let request = GatherRequest {
                target: address(2),
                epoch: Epoch(3),
                offset: 4096,
                source: address(1),
                gather,
            };
            encode_gather(request).iter().flat_map(|part| part.to_vec()).collect::<Bytes>()
        };
        let is_valid = |bytes: Bytes| decode_gather(&Buf::from_heap(bytes[..].into())).is_some();
        assert!(is_valid(encode(196, &[0..64, 128..192])));
        fuzz_each_bit(&encode(196, &[0..64, 128..192]));
        assert!(!is_valid(encode(195, &[0..64, 128..192])) && !is_valid(encode((1 << 20) + 1, &[])));
        for ranges in [[128..192, 0..64], [0..64, 63..64], [0..64, 64..64], [0..64, u32::MAX - 1..u32::MAX]] {
            assert!(!is_valid(encode(4096, &ranges)), "{ranges:?}");
        }
    }

    #[test]
    fn a_page_must_ascend_within_its_range() {
        let decode = |segments: &[u64], after: Option<u64>, last: Option<u64>| {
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

    /// `wire.golden` has a line for each message, with its bytes in hexadecimal.
    #[test]
    fn the_encoding_of_the_other_messages_is_stable() {
        let ChunkState { stat: ChunkStat { id, epoch, secret, .. }, place, class, .. } = state(11);
        let (lane, store_numbers) = (LANE, StoreNumbers { active: 12, retained: 13 });
        let requests = [
            PoolRequest::Status,
            PoolRequest::Create { id, epoch, secret, reserve: Reserve::Log, store_numbers, class },
            PoolRequest::Seal { id, epoch, seal: Seal { length: 14 } },
            PoolRequest::Delete { id, epoch },
            PoolRequest::Locate { id },
            PoolRequest::Fence { key: lane.key, epoch, store_numbers },
            PoolRequest::List { lane, after: Some(id) },
            PoolRequest::Reserve { lane, epoch, segments: 15, force: true, store_numbers, class },
            PoolRequest::Gc { lane, class },
            PoolRequest::ListenForGc { lane, response: GcResponse::NoProgress },
            PoolRequest::AnnounceRepair { lane, rank: RepairRank::MOVE },
        ];
        let inventory = Inventory::Partial;
        let space = ClassSpace {
            class,
            slots: [1, 2, 3, 4],
            free: [5, 6, 7, 8],
            writable_devices: 2,
            has_failed: true,
        };
        let status =
            PoolStatus { sequence: 1, generation: 2, chunk_bytes: 3, align_bytes: 4, space, inventory };
        let (error, detail) = (
            Some(StoreError::NotAtEnd { end: 5, offset: 6 }),
            Detail::Page { fence: epoch, last: None, inventory },
        );
        let (target, source) = (ChunkAddress { id, place }, ChunkAddress { id: state(1).stat.id, place });
        let verification = Verification::Checksum { value: 7 };
        let spec = CopySpec { length: 8, verification, reads_back: true, rank: RepairRank::MOVE };
        let gather = GatherFields {
            target,
            epoch,
            offset: 1,
            source,
            length: 2,
            ranges_at: 4,
            seed: ChecksumSeed(5),
            checksum: 6,
            range_count: 7,
            head_bytes: 8,
        };
        let others = [
            Header::Read { id, place, offset: 16 }.encode(),
            Header::Gather.encode(),
            gather.encode(),
            state(11).encode(),
            PoolArgs { error: error.clone(), status: Some(status), class_count: 2, detail }.encode(),
            IoStatus { error, is_failing: true, has_moved: false }.encode(),
            PullRequest { target, epoch, pull: Pull { source_node: 9, source, spec } }.encode(),
            Some(CopyError::Target(StoreError::Fenced { fence: 7 })).encode(),
        ];
        let messages = requests.into_iter().map(|request| Header::Pool { request }.encode()).chain(others);
        ashlar_sim::schema::assert_bytes(messages, include_str!("wire.golden"));
    }
}
