//! NVMe/RDMA: the private data of the connection manager, and keyed SGL descriptors.

use ashlar_env::rdma::RemoteMemory;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::sqe::Sgl;

/// SGL identifier of a Keyed SGL Data Block descriptor.
pub const SGL_KEYED: u8 = 0x40;
/// SGL identifier of a Keyed SGL Data Block descriptor whose key the response should invalidate.
pub const SGL_KEYED_INVALIDATE: u8 = 0x4F;

/// The start of TSAS in a Discovery log page entry: reliable connected queue pairs, no specific provider, and the
/// IP-based connection manager.
pub const ADDRESS_SUBTYPE: [u8; 3] = [1, 1, 1];

/// The private data of a connection request (RDMA, figure "RDMA_CM_REQUEST Private Data Format").
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct CmRequest {
    /// Bytes 1:0: RECFMT, 0.
    pub record_format: U16,
    /// Bytes 3:2: QID.
    pub queue_id: U16,
    /// Bytes 5:4: HRQSIZE, the entries of the host's receive queue.
    pub receive_queue_size: U16,
    /// Bytes 7:6: HSQSIZE, the entries of the host's send queue, 0's based.
    pub send_queue_size: U16,
    /// Bytes 9:8: CNTLID. Older hosts leave it 0, so only that of the Connect command counts.
    pub controller_id: U16,
    /// Bytes 31:10: reserved.
    pub reserved: [u8; 22],
}

const _: () = assert!(size_of::<CmRequest>() == 32);

/// The private data of an acceptance (RDMA, figure "RDMA_CM_ACCEPT Private Data Format").
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct CmAccept {
    /// Bytes 1:0: RECFMT, 0.
    pub record_format: U16,
    /// Bytes 3:2: CRQSIZE, the entries of the controller's receive queue.
    pub receive_queue_size: U16,
    /// Bytes 31:4: reserved.
    pub reserved: [u8; 28],
}

const _: () = assert!(size_of::<CmAccept>() == 32);

/// Why a connection request is rejected (RDMA, figure "RDMA Transport Errors").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CmError {
    /// The private data is too short.
    Length = 1,
    /// RECFMT is not 0.
    RecordFormat = 2,
    /// No controller has a queue with this QID.
    QueueId = 3,
    /// HSQSIZE is 0 or too large.
    SendQueueSize = 4,
    /// HRQSIZE is 0.
    ReceiveQueueSize = 5,
    /// The target has reached a limit.
    NoResources = 6,
    /// The host allows no RDMA READ.
    ReadDepth = 7,
}

impl CmError {
    /// Returns the private data of the rejection: RECFMT and STS.
    #[must_use]
    pub const fn private_data(self) -> [u8; 4] {
        [0, 0, self as u8, 0]
    }

    /// Returns a human-readable reason for the operator.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Length | Self::RecordFormat => "the RDMA connection request is not one of NVMe/RDMA",
            Self::QueueId | Self::SendQueueSize | Self::ReceiveQueueSize => {
                "the RDMA connection request has an invalid queue ID or queue size"
            }
            Self::NoResources => "cannot create an RDMA queue pair; check the limit on locked memory",
            Self::ReadDepth => "the host allows no RDMA READ",
        }
    }
}

/// A Keyed SGL Data Block descriptor (Base, section 4.1.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyedSgl {
    /// Bytes 7:0 and 14:11: the address and the key.
    pub memory: RemoteMemory,
    /// Bytes 10:8: the length in bytes.
    pub length: u32,
    /// True if the response should invalidate the key.
    pub invalidate: bool,
}

impl KeyedSgl {
    /// Returns `None` for any other type of descriptor.
    #[must_use]
    pub fn parse(sgl: &Sgl) -> Option<Self> {
        let [first, second, third] = sgl.reserved;
        let key = u32::from_le_bytes([(sgl.length.get() >> 24) as u8, first, second, third]);
        matches!(sgl.identifier, SGL_KEYED | SGL_KEYED_INVALIDATE).then_some(Self {
            memory: RemoteMemory { address: sgl.address.get(), key },
            length: sgl.length.get() & 0xFF_FFFF,
            invalidate: sgl.identifier == SGL_KEYED_INVALIDATE,
        })
    }

    /// Encodes the descriptor. For clients and tests.
    #[must_use]
    pub fn encode(&self) -> Sgl {
        let [low, reserved @ ..] = self.memory.key.to_le_bytes();
        Sgl {
            address: U64::new(self.memory.address),
            length: U32::new((u32::from(low) << 24) | (self.length & 0xFF_FFFF)),
            reserved,
            identifier: if self.invalidate { SGL_KEYED_INVALIDATE } else { SGL_KEYED },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyed_descriptor_has_a_length_of_3_bytes_and_a_key_of_4() {
        let bytes: [u8; 16] = [1, 2, 3, 4, 5, 6, 7, 8, 0x11, 0x12, 0x13, 0x21, 0x22, 0x23, 0x24, 0x4F];
        let sgl = Sgl::read_from_bytes(&bytes).unwrap();
        let memory = RemoteMemory { address: 0x0807_0605_0403_0201, key: 0x2423_2221 };
        let keyed = KeyedSgl { memory, length: 0x13_1211, invalidate: true };
        assert_eq!((KeyedSgl::parse(&sgl), keyed.encode()), (Some(keyed), sgl));
        assert_eq!(KeyedSgl::parse(&Sgl { identifier: 0x41, ..sgl }), None);
    }
}
