//! The preamble with which a client selects a data reactor of the server.

/// The length of a preamble. It equals that of a TLS record header, which a client without one sends first.
pub(crate) const PREAMBLE_BYTES: usize = 5;

/// No TLS record starts like this.
const MAGIC: [u8; 2] = *b"AR";

/// The data reactor that is to serve a connection. It is not authenticated, so it must not grant anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A reactor of the server's choice, for access to its devices. It may differ for each connection.
    Devices,
    /// The reactor with this number, modulo the node's reactor count.
    Reactor(u16),
}

impl Destination {
    pub(crate) fn encode(self) -> [u8; PREAMBLE_BYTES] {
        let (kind, [low, high]) = match self {
            Self::Devices => (1, [0, 0]),
            Self::Reactor(number) => (2, number.to_le_bytes()),
        };
        [MAGIC[0], MAGIC[1], kind, low, high]
    }

    pub(crate) fn decode(bytes: [u8; PREAMBLE_BYTES]) -> Option<Self> {
        match bytes.strip_prefix(&MAGIC)? {
            [1, 0, 0] => Some(Self::Devices),
            &[2, low, high] => Some(Self::Reactor(u16::from_le_bytes([low, high]))),
            _ => None,
        }
    }
}
