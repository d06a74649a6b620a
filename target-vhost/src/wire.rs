//! The messages of the vhost-user protocol, which QEMU's `docs/interop/vhost-user.rst` specifies.
//!
//! The protocol uses the machine's byte order, which is little endian wherever Ashlar runs.

/// The size of a [`Header`].
pub const HEADER_BYTES: usize = 12;
/// Maximum size of the configuration space in one message.
pub const CONFIG_BYTES_MAX: u32 = 256;
/// Maximum size of a payload: that of the configuration space, after its offset, size and flags.
pub const PAYLOAD_BYTES_MAX: usize = 12 + CONFIG_BYTES_MAX as usize;
/// Maximum number of queues of a device.
pub const QUEUES_MAX: u16 = 64;
/// Maximum number of entries of a queue.
pub const QUEUE_SIZE_MAX: u16 = 1024;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 0b11;
const IS_REPLY: u32 = 1 << 2;
const NEEDS_REPLY: u32 = 1 << 3;
/// Set in the payload that names a queue's event, if no descriptor accompanies it.
const NO_DESCRIPTOR: u64 = 1 << 8;
/// The back end's request `CONFIG_CHANGE_MSG`.
const CONFIG_CHANGE: u32 = 2;

/// The bits of [`Request::GetFeatures`] that are not specific to block devices (VIRTIO 1.2, section 6).
pub mod feature {
    /// Writes to the guest's memory are recorded in the dirty log.
    pub const LOG_ALL: u64 = 1 << 26;
    /// A descriptor may refer to a table of descriptors.
    pub const INDIRECT_DESCRIPTORS: u64 = 1 << 28;
    /// Each side names the ring index at which it wants the next notification.
    pub const EVENT_INDEX: u64 = 1 << 29;
    /// There are protocol features, and queues start disabled.
    pub const PROTOCOL: u64 = 1 << 30;
    /// The device is not a legacy one.
    pub const VERSION_1: u64 = 1 << 32;
    /// Addresses pass through an IOMMU. Not supported.
    pub const ACCESS_PLATFORM: u64 = 1 << 33;
    /// Queues have the packed layout. Not supported.
    pub const PACKED_RING: u64 = 1 << 34;
}

/// The bits of [`Request::GetProtocolFeatures`].
pub mod protocol {
    /// There may be several queues.
    pub const MULTIQUEUE: u64 = 1 << 0;
    /// The dirty log is shared memory.
    pub const LOG_MEMORY: u64 = 1 << 1;
    /// Any request may ask for an acknowledgement.
    pub const REPLY_ACK: u64 = 1 << 3;
    /// The back end has a channel for its own requests.
    pub const BACKEND_CHANNEL: u64 = 1 << 5;
    /// The back end supplies the configuration space.
    pub const CONFIG: u64 = 1 << 9;
    /// The front end retains the back end's record of requests in flight.
    pub const INFLIGHT: u64 = 1 << 12;
    /// Regions of memory are added and removed one at a time.
    pub const MEMORY_SLOTS: u64 = 1 << 15;
}

/// The start of every message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The number of the request.
    pub code: u32,
    /// Whether a request without a reply of its own is to be acknowledged.
    pub needs_reply: bool,
    /// The size of the payload, at most [`PAYLOAD_BYTES_MAX`].
    pub payload_bytes: usize,
}

impl Header {
    /// Decodes the start of `bytes`. Returns `None` if it is too short, has another version, or announces too long a payload.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let (code, flags, payload_bytes) = (reader.u32()?, reader.u32()?, reader.u32()? as usize);
        let header = Self { code, needs_reply: flags & NEEDS_REPLY != 0, payload_bytes };
        (flags & VERSION_MASK == VERSION && payload_bytes <= PAYLOAD_BYTES_MAX).then_some(header)
    }

    /// Encodes the reply to this request.
    #[must_use]
    pub fn reply(self, payload: &[u8]) -> Vec<u8> {
        message(self.code, IS_REPLY, payload)
    }
}

fn message(code: u32, flags: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Writer::default().u32(code).u32(VERSION | flags).u32(payload.len() as u32).0;
    bytes.extend(payload);
    bytes
}

/// Encodes the back end's notice that the configuration space has changed. It gets no reply.
#[must_use]
pub fn config_change() -> Vec<u8> {
    message(CONFIG_CHANGE, 0, &[])
}

/// A contiguous part of the guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// Its address in the guest, which descriptors use.
    pub guest_address: u64,
    /// Its size.
    pub bytes: u64,
    /// Its address in the front end's process, which [`Request::SetRingAddresses`] uses.
    pub user_address: u64,
    /// Its position in the file that accompanies the message.
    pub offset: u64,
}

/// The addresses of the three parts of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingAddresses {
    /// The descriptor table.
    pub descriptors: u64,
    /// The used ring.
    pub used: u64,
    /// The available ring.
    pub available: u64,
}

/// The memory for the record of requests in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InflightArea {
    /// Its size.
    pub bytes: u64,
    /// Its position in the file that accompanies the message.
    pub offset: u64,
    /// The number of queues.
    pub queues: u16,
    /// The number of entries of each queue.
    pub queue_size: u16,
}

impl InflightArea {
    /// Decodes a payload. Returns `None` if it is too short.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let mut reader = Reader(payload);
        Some(Self {
            bytes: reader.u64()?,
            offset: reader.u64()?,
            queues: reader.u16()?,
            queue_size: reader.u16()?,
        })
    }

    /// Encodes a payload, with the padding that QEMU insists on.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        Writer::default().u64(self.bytes).u64(self.offset).u16(self.queues).u16(self.queue_size).u32(0).0
    }
}

/// The events of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The guest has added requests. Setting this event starts the queue.
    Kick = 12,
    /// The device has completed requests.
    Call = 13,
    /// The queue has failed.
    Error = 14,
}

/// A request of the front end. A first field of type `u32` is the index of a queue, unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// `GET_FEATURES`
    GetFeatures,
    /// `SET_FEATURES`
    SetFeatures(u64),
    /// `SET_OWNER`, or the obsolete `RESET_OWNER`. Neither has an effect.
    SetOwner,
    /// `SET_MEM_TABLE`, with a descriptor for each region.
    SetMemoryTable(Vec<Region>),
    /// `SET_LOG_BASE`, with a descriptor.
    SetLog {
        /// the size of the dirty log
        bytes: u64,
        /// its position in the file
        offset: u64,
    },
    /// `SET_VRING_NUM`, with the number of entries.
    SetRingSize(u32, u32),
    /// `SET_VRING_ADDR`, with addresses in the front end's process.
    SetRingAddresses(u32, RingAddresses),
    /// `SET_VRING_BASE`, with the index of the next available entry.
    SetRingBase(u32, u32),
    /// `GET_VRING_BASE`, which stops the queue.
    GetRingBase(u32),
    /// `SET_VRING_KICK`, `SET_VRING_CALL` or `SET_VRING_ERR`, with whether a descriptor accompanies it.
    SetEvent(u32, EventKind, bool),
    /// `GET_PROTOCOL_FEATURES`
    GetProtocolFeatures,
    /// `SET_PROTOCOL_FEATURES`
    SetProtocolFeatures(u64),
    /// `GET_QUEUE_NUM`
    GetQueueCount,
    /// `SET_VRING_ENABLE`
    EnableRing(u32, bool),
    /// `SET_BACKEND_REQ_FD`, with a descriptor.
    SetBackendChannel,
    /// `GET_CONFIG`
    GetConfig {
        /// the first byte of the configuration space
        offset: u32,
        /// the number of bytes, at most [`CONFIG_BYTES_MAX`]
        bytes: u32,
    },
    /// `SET_CONFIG`. The device has no writable field.
    SetConfig,
    /// `GET_INFLIGHT_FD`
    GetInflight(InflightArea),
    /// `SET_INFLIGHT_FD`, with a descriptor.
    SetInflight(InflightArea),
    /// `GET_MAX_MEM_SLOTS`
    GetRegionCount,
    /// `ADD_MEM_REG`, with a descriptor.
    AddRegion(Region),
    /// `REM_MEM_REG`
    RemoveRegion(Region),
}

impl Request {
    /// Decodes the payload of the request numbered `code`. Returns `None` if that is not supported, or the payload is
    /// too short or invalid.
    #[must_use]
    pub fn decode(code: u32, payload: &[u8]) -> Option<Self> {
        let mut reader = Reader(payload);
        Some(match code {
            1 => Self::GetFeatures,
            2 => Self::SetFeatures(reader.u64()?),
            3 | 4 => Self::SetOwner,
            5 => {
                let (count, _padding) = (reader.u32()?, reader.u32()?);
                Self::SetMemoryTable((0..count).map(|_| reader.region()).collect::<Option<_>>()?)
            }
            6 => Self::SetLog { bytes: reader.u64()?, offset: reader.u64()? },
            8 => Self::SetRingSize(reader.u32()?, reader.u32()?),
            9 => {
                // The used ring is logged at its own address whenever the data is logged.
                let (queue, _flags) = (reader.u32()?, reader.u32()?);
                let (descriptors, used, available) = (reader.u64()?, reader.u64()?, reader.u64()?);
                Self::SetRingAddresses(queue, RingAddresses { descriptors, used, available })
            }
            10 => Self::SetRingBase(reader.u32()?, reader.u32()?),
            11 => Self::GetRingBase(reader.u32()?),
            12 => reader.event(EventKind::Kick)?,
            13 => reader.event(EventKind::Call)?,
            14 => reader.event(EventKind::Error)?,
            15 => Self::GetProtocolFeatures,
            16 => Self::SetProtocolFeatures(reader.u64()?),
            17 => Self::GetQueueCount,
            18 => Self::EnableRing(reader.u32()?, reader.u32()? != 0),
            21 => Self::SetBackendChannel,
            24 => Self::GetConfig {
                offset: reader.u32()?,
                bytes: reader.u32().filter(|bytes| *bytes <= CONFIG_BYTES_MAX)?,
            },
            25 => Self::SetConfig,
            31 => Self::GetInflight(InflightArea::decode(payload)?),
            32 => Self::SetInflight(InflightArea::decode(payload)?),
            36 => Self::GetRegionCount,
            37 => Self::AddRegion(reader.single_region()?),
            38 => Self::RemoveRegion(reader.single_region()?),
            _ => return None,
        })
    }

    /// Encodes the whole message. It asks for a reply.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let writer = Writer::default();
        let (code, payload) = match *self {
            Self::GetFeatures => (1, writer),
            Self::SetFeatures(features) => (2, writer.u64(features)),
            Self::SetOwner => (3, writer),
            Self::SetMemoryTable(ref regions) => {
                (5, regions.iter().copied().fold(writer.u32(regions.len() as u32).u32(0), Writer::region))
            }
            Self::SetLog { bytes, offset } => (6, writer.u64(bytes).u64(offset)),
            Self::SetRingSize(queue, size) => (8, writer.u32(queue).u32(size)),
            Self::SetRingAddresses(queue, RingAddresses { descriptors, used, available }) => {
                (9, writer.u32(queue).u32(0).u64(descriptors).u64(used).u64(available).u64(0))
            }
            Self::SetRingBase(queue, base) => (10, writer.u32(queue).u32(base)),
            Self::GetRingBase(queue) => (11, writer.u32(queue).u32(0)),
            Self::SetEvent(queue, kind, has_descriptor) => {
                (kind as u32, writer.u64(u64::from(queue) | if has_descriptor { 0 } else { NO_DESCRIPTOR }))
            }
            Self::GetProtocolFeatures => (15, writer),
            Self::SetProtocolFeatures(features) => (16, writer.u64(features)),
            Self::GetQueueCount => (17, writer),
            Self::EnableRing(queue, is_enabled) => (18, writer.u32(queue).u32(is_enabled.into())),
            Self::SetBackendChannel => (21, writer),
            Self::GetConfig { offset, bytes } => (24, Writer(config_payload(offset, bytes, &[]))),
            Self::SetConfig => (25, writer),
            Self::GetInflight(area) => (31, Writer(area.encode())),
            Self::SetInflight(area) => (32, Writer(area.encode())),
            Self::GetRegionCount => (36, writer),
            Self::AddRegion(region) => (37, writer.u64(0).region(region)),
            Self::RemoveRegion(region) => (38, writer.u64(0).region(region)),
        };
        message(code, NEEDS_REPLY, &payload.0)
    }
}

/// Encodes `bytes` bytes of the configuration `space` from `offset`. Those beyond its end are zeros.
#[must_use]
pub fn config_payload(offset: u32, bytes: u32, space: &[u8]) -> Vec<u8> {
    let mut payload = Writer::default().u32(offset).u32(bytes).u32(0).0;
    payload.extend(space.iter().skip(offset as usize).chain(std::iter::repeat(&0)).take(bytes as usize));
    payload
}

/// Takes little-endian fields from the start of some bytes.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl Reader<'_> {
    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }

    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Takes a region whose addresses do not overflow.
    fn region(&mut self) -> Option<Region> {
        let (guest_address, bytes, user_address, offset) =
            (self.u64()?, self.u64()?, self.u64()?, self.u64()?);
        let fits = guest_address.max(user_address).checked_add(bytes).is_some();
        fits.then_some(Region { guest_address, bytes, user_address, offset })
    }

    fn single_region(&mut self) -> Option<Region> {
        let _padding = self.u64()?;
        self.region()
    }

    fn event(&mut self, kind: EventKind) -> Option<Request> {
        let value = self.u64()?;
        Some(Request::SetEvent(u32::from(value as u8), kind, value & NO_DESCRIPTOR == 0))
    }
}

/// Appends little-endian fields.
#[derive(Default)]
pub(crate) struct Writer(pub Vec<u8>);

impl Writer {
    pub fn u16(mut self, value: u16) -> Self {
        self.0.extend(value.to_le_bytes());
        self
    }

    pub fn u32(mut self, value: u32) -> Self {
        self.0.extend(value.to_le_bytes());
        self
    }

    pub fn u64(mut self, value: u64) -> Self {
        self.0.extend(value.to_le_bytes());
        self
    }

    fn region(self, region: Region) -> Self {
        self.u64(region.guest_address).u64(region.bytes).u64(region.user_address).u64(region.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_the_codes_and_sizes_of_the_specification_and_round_trip() {
        let region = Region { guest_address: 1, bytes: 2, user_address: 3, offset: 4 };
        let area = InflightArea { bytes: 1, offset: 2, queues: 3, queue_size: 4 };
        let requests = [
            (1, 0, Request::GetFeatures),
            (2, 8, Request::SetFeatures(1 << 40)),
            (3, 0, Request::SetOwner),
            (5, 72, Request::SetMemoryTable(vec![region; 2])),
            (6, 16, Request::SetLog { bytes: 1, offset: 2 }),
            (8, 8, Request::SetRingSize(1, 2)),
            (9, 40, Request::SetRingAddresses(1, RingAddresses { descriptors: 2, used: 3, available: 4 })),
            (10, 8, Request::SetRingBase(1, 2)),
            (11, 8, Request::GetRingBase(1)),
            (12, 8, Request::SetEvent(1, EventKind::Kick, true)),
            (13, 8, Request::SetEvent(255, EventKind::Call, false)),
            (14, 8, Request::SetEvent(0, EventKind::Error, true)),
            (15, 0, Request::GetProtocolFeatures),
            (16, 8, Request::SetProtocolFeatures(7)),
            (17, 0, Request::GetQueueCount),
            (18, 8, Request::EnableRing(1, true)),
            (21, 0, Request::SetBackendChannel),
            (24, 72, Request::GetConfig { offset: 4, bytes: 60 }),
            (25, 0, Request::SetConfig),
            (31, 24, Request::GetInflight(area)),
            (32, 24, Request::SetInflight(area)),
            (36, 0, Request::GetRegionCount),
            (37, 40, Request::AddRegion(region)),
            (38, 40, Request::RemoveRegion(region)),
        ];
        for (code, payload_bytes, request) in requests {
            let bytes = request.encode();
            assert_eq!(Header::decode(&bytes), Some(Header { code, needs_reply: true, payload_bytes }));
            assert_eq!(Request::decode(code, &bytes[HEADER_BYTES..]), Some(request));
        }
    }

    #[test]
    fn invalid_headers_and_payloads_are_rejected() {
        let header = |flags, size| Header::decode(&Writer::default().u32(1).u32(flags).u32(size).0);
        assert!(header(1, 268).is_some() && header(1, 269).is_none() && header(2, 0).is_none());
        let region = |guest| Writer::default().u64(0).u64(guest).u64(2).u64(0).u64(0).0;
        assert!(Request::decode(37, &region(1)).is_some());
        assert_eq!(Request::decode(37, &region(u64::MAX)), None);
        assert_eq!(Request::decode(5, &[0xff; 40]), None);
        assert_eq!(Request::decode(2, &[0; 7]), None);
        assert_eq!(Request::decode(24, &config_payload(0, 257, &[])), None);
        assert_eq!(Request::decode(22, &[0; 40]), None);
    }

    #[test]
    fn a_reply_has_only_the_flags_that_qemu_accepts() {
        let header = Header { code: 24, needs_reply: true, payload_bytes: 0 };
        let reply = header.reply(&config_payload(1, 3, &[7, 8, 9]));
        assert_eq!(
            reply,
            [24, 0, 0, 0, 5, 0, 0, 0, 15, 0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 8, 9, 0]
        );
    }
}
