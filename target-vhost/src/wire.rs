//! The messages of the vhost-user protocol, which QEMU's `docs/interop/vhost-user.rst` specifies.
//!
//! The protocol uses the machine's byte order, which is little endian wherever Ashlar runs. The `vhost` crate supplies
//! the numbers, the payloads and their validators. Its header is private.

use vhost::vhost_user::message::{
    BackendReq, FrontendReq, VhostUserConfig, VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserLog,
    VhostUserMemory, VhostUserMemoryRegion, VhostUserMsgValidator, VhostUserSingleMemoryRegion, VhostUserU64,
    VhostUserVringAddr, VhostUserVringState,
};
use vm_memory::ByteValued;

/// The size of a [`Header`].
pub const HEADER_BYTES: usize = 12;
/// Maximum size of the configuration space in one message.
pub const CONFIG_BYTES_MAX: u32 = 256;
/// Maximum size of a payload: that of the configuration space, after its offset, size and flags.
pub const PAYLOAD_BYTES_MAX: usize = size_of::<VhostUserConfig>() + CONFIG_BYTES_MAX as usize;
/// Maximum number of queues of a device.
pub const QUEUES_MAX: u16 = 64;
/// Maximum number of entries of a queue.
pub const QUEUE_SIZE_MAX: u16 = 1024;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = VhostUserHeaderFlag::VERSION.bits();
const IS_REPLY: u32 = VhostUserHeaderFlag::REPLY.bits();
const NEEDS_REPLY: u32 = VhostUserHeaderFlag::NEED_REPLY.bits();
/// Set in the payload that names a queue's event, if no descriptor accompanies it.
const NO_DESCRIPTOR: u64 = 1 << 8;

/// The bits of [`Request::GetFeatures`] that are not specific to block devices (VIRTIO 1.2, section 6).
pub mod feature {
    use vhost::vhost_user::message::VhostUserVirtioFeatures;

    /// Writes to the guest's memory are recorded in the dirty log.
    pub const LOG_ALL: u64 = VhostUserVirtioFeatures::LOG_ALL.bits();
    /// A descriptor may refer to a table of descriptors.
    pub const INDIRECT_DESCRIPTORS: u64 = 1 << 28;
    /// Each side names the ring index at which it wants the next notification.
    pub const EVENT_INDEX: u64 = 1 << 29;
    /// There are protocol features, and queues start disabled.
    pub const PROTOCOL: u64 = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
    /// The device is not a legacy one.
    pub const VERSION_1: u64 = 1 << 32;
    /// Addresses pass through an IOMMU. Not supported.
    pub const ACCESS_PLATFORM: u64 = 1 << 33;
    /// Queues have the packed layout. Not supported.
    pub const PACKED_RING: u64 = 1 << 34;
}

/// The bits of [`Request::GetProtocolFeatures`].
pub mod protocol {
    use vhost::vhost_user::message::VhostUserProtocolFeatures;

    /// There may be several queues.
    pub const MULTIQUEUE: u64 = VhostUserProtocolFeatures::MQ.bits();
    /// The dirty log is shared memory.
    pub const LOG_MEMORY: u64 = VhostUserProtocolFeatures::LOG_SHMFD.bits();
    /// Any request may ask for an acknowledgement.
    pub const REPLY_ACK: u64 = VhostUserProtocolFeatures::REPLY_ACK.bits();
    /// The back end has a channel for its own requests.
    pub const BACKEND_CHANNEL: u64 = VhostUserProtocolFeatures::BACKEND_REQ.bits();
    /// The back end supplies the configuration space.
    pub const CONFIG: u64 = VhostUserProtocolFeatures::CONFIG.bits();
    /// Regions of memory are added and removed one at a time.
    pub const MEMORY_SLOTS: u64 = VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS.bits();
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
        let code = reader.u32()?;
        let flags = reader.u32()?;
        let payload_bytes = reader.u32()? as usize;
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
    message(BackendReq::CONFIG_CHANGE_MSG.into(), 0, &[])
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

impl Region {
    /// Returns `None` if the region is empty, or one of its ends overflows.
    fn decode(region: VhostUserMemoryRegion) -> Option<Self> {
        VhostUserMsgValidator::is_valid(&region).then_some(Self {
            guest_address: region.guest_phys_addr,
            bytes: region.memory_size,
            user_address: region.user_addr,
            offset: region.mmap_offset,
        })
    }

    fn encode(self) -> VhostUserMemoryRegion {
        VhostUserMemoryRegion::new(self.guest_address, self.bytes, self.user_address, self.offset)
    }

    fn encode_single(self) -> VhostUserSingleMemoryRegion {
        VhostUserSingleMemoryRegion::new(self.guest_address, self.bytes, self.user_address, self.offset)
    }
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

/// The events of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The guest has added requests. Setting this event starts the queue.
    Kick = FrontendReq::SET_VRING_KICK as isize,
    /// The device has completed requests.
    Call = FrontendReq::SET_VRING_CALL as isize,
    /// The queue has failed.
    Error = FrontendReq::SET_VRING_ERR as isize,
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
        Some(match FrontendReq::try_from(code).ok()? {
            FrontendReq::GET_FEATURES => Self::GetFeatures,
            FrontendReq::SET_FEATURES => Self::SetFeatures(reader.valid::<VhostUserU64>()?.value),
            FrontendReq::SET_OWNER | FrontendReq::RESET_OWNER => Self::SetOwner,
            FrontendReq::SET_MEM_TABLE => {
                let count = reader.valid::<VhostUserMemory>()?.num_regions;
                Self::SetMemoryTable(
                    (0..count).map(|_| Region::decode(reader.unchecked()?)).collect::<Option<_>>()?,
                )
            }
            FrontendReq::SET_LOG_BASE => {
                let log = reader.valid::<VhostUserLog>()?;
                Self::SetLog { bytes: log.mmap_size, offset: log.mmap_offset }
            }
            FrontendReq::SET_VRING_NUM => reader.state(Self::SetRingSize)?,
            FrontendReq::SET_VRING_ADDR => {
                // The guest chooses the addresses, so a misaligned one must stop only its queue. The used ring is logged
                // at its own address whenever the data is logged.
                let VhostUserVringAddr { index, descriptor, used, available, .. } =
                    reader.unchecked::<VhostUserVringAddr>()?;
                Self::SetRingAddresses(index, RingAddresses { descriptors: descriptor, used, available })
            }
            FrontendReq::SET_VRING_BASE => reader.state(Self::SetRingBase)?,
            FrontendReq::GET_VRING_BASE => reader.state(|queue, _| Self::GetRingBase(queue))?,
            FrontendReq::SET_VRING_KICK => reader.event(EventKind::Kick)?,
            FrontendReq::SET_VRING_CALL => reader.event(EventKind::Call)?,
            FrontendReq::SET_VRING_ERR => reader.event(EventKind::Error)?,
            FrontendReq::GET_PROTOCOL_FEATURES => Self::GetProtocolFeatures,
            FrontendReq::SET_PROTOCOL_FEATURES => {
                Self::SetProtocolFeatures(reader.valid::<VhostUserU64>()?.value)
            }
            FrontendReq::GET_QUEUE_NUM => Self::GetQueueCount,
            FrontendReq::SET_VRING_ENABLE => {
                reader.state(|queue, value| Self::EnableRing(queue, value != 0))?
            }
            FrontendReq::SET_BACKEND_REQ_FD => Self::SetBackendChannel,
            FrontendReq::GET_CONFIG => {
                let VhostUserConfig { offset, size, .. } = reader.valid::<VhostUserConfig>()?;
                (size <= CONFIG_BYTES_MAX).then_some(Self::GetConfig { offset, bytes: size })?
            }
            FrontendReq::SET_CONFIG => Self::SetConfig,
            FrontendReq::GET_MAX_MEM_SLOTS => Self::GetRegionCount,
            FrontendReq::ADD_MEM_REG => Self::AddRegion(reader.single_region()?),
            FrontendReq::REM_MEM_REG => Self::RemoveRegion(reader.single_region()?),
            _ => return None,
        })
    }

    /// Encodes the whole message. It asks for a reply.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let ask = |code: FrontendReq, payload: &[u8]| message(code.into(), NEEDS_REPLY, payload);
        match *self {
            Self::GetFeatures => ask(FrontendReq::GET_FEATURES, &[]),
            Self::SetFeatures(features) => ask(FrontendReq::SET_FEATURES, &features.to_le_bytes()),
            Self::SetOwner => ask(FrontendReq::SET_OWNER, &[]),
            Self::SetMemoryTable(ref regions) => {
                let mut payload = VhostUserMemory::new(regions.len() as u32).as_slice().to_vec();
                for region in regions {
                    payload.extend(region.encode().as_slice());
                }
                ask(FrontendReq::SET_MEM_TABLE, &payload)
            }
            Self::SetLog { bytes, offset } => {
                ask(FrontendReq::SET_LOG_BASE, VhostUserLog::new(bytes, offset).as_slice())
            }
            Self::SetRingSize(queue, size) => ask(FrontendReq::SET_VRING_NUM, &ring_state(queue, size)),
            Self::SetRingAddresses(index, RingAddresses { descriptors, used, available }) => {
                let payload =
                    VhostUserVringAddr { index, flags: 0, descriptor: descriptors, used, available, log: 0 };
                ask(FrontendReq::SET_VRING_ADDR, payload.as_slice())
            }
            Self::SetRingBase(queue, base) => ask(FrontendReq::SET_VRING_BASE, &ring_state(queue, base)),
            Self::GetRingBase(queue) => ask(FrontendReq::GET_VRING_BASE, &ring_state(queue, 0)),
            Self::SetEvent(queue, kind, has_descriptor) => {
                let value = u64::from(queue) | if has_descriptor { 0 } else { NO_DESCRIPTOR };
                message(kind as u32, NEEDS_REPLY, &value.to_le_bytes())
            }
            Self::GetProtocolFeatures => ask(FrontendReq::GET_PROTOCOL_FEATURES, &[]),
            Self::SetProtocolFeatures(features) => {
                ask(FrontendReq::SET_PROTOCOL_FEATURES, &features.to_le_bytes())
            }
            Self::GetQueueCount => ask(FrontendReq::GET_QUEUE_NUM, &[]),
            Self::EnableRing(queue, is_enabled) => {
                ask(FrontendReq::SET_VRING_ENABLE, &ring_state(queue, is_enabled.into()))
            }
            Self::SetBackendChannel => ask(FrontendReq::SET_BACKEND_REQ_FD, &[]),
            Self::GetConfig { offset, bytes } => {
                ask(FrontendReq::GET_CONFIG, &config_payload(offset, bytes, &[]))
            }
            Self::SetConfig => ask(FrontendReq::SET_CONFIG, &[]),
            Self::GetRegionCount => ask(FrontendReq::GET_MAX_MEM_SLOTS, &[]),
            Self::AddRegion(region) => ask(FrontendReq::ADD_MEM_REG, region.encode_single().as_slice()),
            Self::RemoveRegion(region) => ask(FrontendReq::REM_MEM_REG, region.encode_single().as_slice()),
        }
    }
}

/// Encodes a payload of a queue's index and a number.
pub(crate) fn ring_state(queue: u32, number: u32) -> Vec<u8> {
    VhostUserVringState::new(queue, number).as_slice().to_vec()
}

/// Encodes `bytes` bytes of the configuration `space` from `offset`. Those beyond its end are zeros.
#[must_use]
pub fn config_payload(offset: u32, bytes: u32, space: &[u8]) -> Vec<u8> {
    let mut payload = VhostUserConfig::new(offset, bytes, VhostUserConfigFlags::empty()).as_slice().to_vec();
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
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn unchecked<T: ByteValued>(&mut self) -> Option<T> {
        T::read_exact_from(&mut self.0).ok()
    }

    fn valid<T: VhostUserMsgValidator>(&mut self) -> Option<T> {
        self.unchecked::<T>().filter(T::is_valid)
    }

    /// The validator of this payload accepts anything, so that of its region is used.
    fn single_region(&mut self) -> Option<Region> {
        Region::decode(*self.unchecked::<VhostUserSingleMemoryRegion>()?)
    }

    fn state(&mut self, request: impl FnOnce(u32, u32) -> Request) -> Option<Request> {
        self.valid::<VhostUserVringState>().map(|state| request(state.index, state.num))
    }

    fn event(&mut self, kind: EventKind) -> Option<Request> {
        let value = self.valid::<VhostUserU64>()?.value;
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_the_codes_and_sizes_of_the_specification_and_round_trip() {
        let region = Region { guest_address: 1, bytes: 2, user_address: 3, offset: 4 };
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
