//! The properties of a node by which voters are chosen.

use crate::codec;
use crate::codec::{DecodeError, Put, Reader};

/// The properties of a node that determine whether it becomes a voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The failure domain, such as a rack, in at most [`DOMAIN_BYTES_MAX`]. `/` separates nested domains,
    /// outermost first.
    pub domain: String,
    /// True if the node may be a voter.
    pub eligible: bool,
}

impl Profile {
    pub(crate) fn is_valid(&self) -> bool {
        self.domain.len() <= DOMAIN_BYTES_MAX
    }

    /// Appends the encoded profile.
    pub fn encode<'a>(&self, out: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
        out.bytes(self.domain.as_bytes()).flag(self.eligible)
    }

    /// Decodes a profile.
    ///
    /// # Errors
    /// If the bytes are invalid.
    pub fn decode(r: &mut Reader<'_>) -> codec::Result<Self> {
        let domain = str::from_utf8(r.bytes(DOMAIN_BYTES_MAX)?).map_err(|_| DecodeError("invalid UTF-8"))?;
        Ok(Self { domain: domain.to_owned(), eligible: r.flag()? })
    }
}

/// The length of the longest name of a failure domain.
pub const DOMAIN_BYTES_MAX: usize = 255;
