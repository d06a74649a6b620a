//! The two messages that follow the TLS handshake: the client's [`Hello`] and the server's [`Answer`].
//!
//! Integers are little-endian, and a blob is a 16-bit length followed by that many bytes. Decoders ignore
//! trailing bytes, so that later versions can append fields.

use std::ops::RangeInclusive;

use crate::config::Windows;
use crate::cursor::Cursor;
use crate::error::{ConnectionError, Refusal};
use crate::identity::{Certificate, NodeId, PublicKey};
use crate::token::Secret;

const MAGIC: [u8; 4] = *b"ASHP";
/// The maximum size of the opaque details in a join request or grant, in bytes.
pub const DETAILS_BYTES_MAX: usize = 4096;
/// The maximum length of the text in [`Refusal::Rejected`], in bytes.
const REASON_BYTES_MAX: usize = 512;

pub(crate) fn put_blob(out: &mut Vec<u8>, blob: &[u8]) {
    out.extend(u16::try_from(blob.len()).expect("a blob is shorter than 64 KiB").to_le_bytes());
    out.extend(blob);
}

/// The client's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub versions: RangeInclusive<u16>,
    pub purpose: Purpose,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Opens a connection for calls. `client` is the same for all connections of one `Client`.
    Connect {
        node: NodeId,
        client: u64,
        allows_plaintext: bool,
        /// See [`Membership::endorsements`](crate::Membership::endorsements). Omitted if empty.
        endorsements: Vec<u8>,
    },
    Join {
        secret: Secret,
        key: PublicKey,
        /// The signature of [`join_statement`] by `key`.
        signature: [u8; 64],
        details: Vec<u8>,
    },
    /// Opens a connection that carries plain bytes to `end` and back.
    Tunnel { node: NodeId, end: TunnelEnd, endorsements: Vec<u8> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TunnelEnd {
    /// The server returns every byte.
    Echo,
    /// The peer port of `target`, which the server may reach through `relays_left` further relays.
    Node { target: NodeId, relays_left: u8 },
}

/// Returns what a joiner signs. The prefix distinguishes it from what the same key signs in TLS.
pub(crate) fn join_statement(secret: &Secret, details: &[u8]) -> Vec<u8> {
    [&b"ashlar join\0"[..], &secret.0, details].concat()
}

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::from(MAGIC);
        out.extend(self.versions.start().to_le_bytes());
        out.extend(self.versions.end().to_le_bytes());
        match &self.purpose {
            Purpose::Connect { node, client, allows_plaintext, endorsements } => {
                out.push(1);
                out.extend(node.0.to_le_bytes());
                out.extend(client.to_le_bytes());
                out.push((*allows_plaintext).into());
                if !endorsements.is_empty() {
                    put_blob(&mut out, endorsements);
                }
            }
            Purpose::Join { secret, key, signature, details } => {
                out.push(2);
                out.extend(secret.0);
                out.extend(key.0);
                out.extend(signature);
                put_blob(&mut out, details);
            }
            Purpose::Tunnel { node, end, endorsements } => {
                out.push(if *end == TunnelEnd::Echo { 3 } else { 4 });
                out.extend(node.0.to_le_bytes());
                if let TunnelEnd::Node { target, relays_left } = end {
                    out.extend(target.0.to_le_bytes());
                    out.push(*relays_left);
                }
                put_blob(&mut out, endorsements);
            }
        }
        out
    }

    /// Decodes a hello and returns it with the highest version that is also in `supported`. The versions are
    /// compared first, because the remaining fields may differ in an unknown one.
    pub fn decode(bytes: &[u8], supported: &RangeInclusive<u16>) -> Result<(Self, u16), ConnectionError> {
        const MALFORMED: ConnectionError = ConnectionError::Protocol("malformed hello");
        let mut cursor = Cursor(bytes);
        let (Some(MAGIC), Some(min), Some(max)) = (cursor.array(), cursor.u16(), cursor.u16()) else {
            return Err(MALFORMED);
        };
        let version = max.min(*supported.end());
        if version < min.max(*supported.start()) {
            return Err(Refusal::Version { min: *supported.start(), max: *supported.end() }.into());
        }
        let purpose = Purpose::decode(&mut cursor).ok_or(MALFORMED)?;
        Ok((Self { versions: min..=max, purpose }, version))
    }
}

impl Purpose {
    fn decode(cursor: &mut Cursor<'_>) -> Option<Self> {
        match cursor.u8()? {
            1 => Some(Self::Connect {
                node: NodeId(cursor.u64()?),
                client: cursor.u64()?,
                allows_plaintext: cursor.bool()?,
                endorsements: cursor.blob(DETAILS_BYTES_MAX).unwrap_or_default().into(),
            }),
            2 => Some(Self::Join {
                secret: Secret(cursor.array()?),
                key: PublicKey(cursor.array()?),
                signature: cursor.array()?,
                details: cursor.blob(DETAILS_BYTES_MAX)?.into(),
            }),
            kind @ (3 | 4) => Some(Self::Tunnel {
                node: NodeId(cursor.u64()?),
                end: match kind {
                    3 => TunnelEnd::Echo,
                    _ => TunnelEnd::Node { target: NodeId(cursor.u64()?), relays_left: cursor.u8()? },
                },
                endorsements: cursor.blob(DETAILS_BYTES_MAX)?.into(),
            }),
            _ => None,
        }
    }
}

/// The negotiated parameters of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub version: u16,
    pub is_encrypted: bool,
    pub windows: Windows,
}

/// The server's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Accepted(Terms),
    Joined {
        node: NodeId,
        certificate: Certificate,
        details: Vec<u8>,
    },
    Refused(Refusal),
    /// The tunnel leads to its end.
    Opened,
}

impl Answer {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Accepted(terms) => {
                out.push(1);
                out.extend(terms.version.to_le_bytes());
                out.push(terms.is_encrypted.into());
                out.extend(terms.windows.iter().flat_map(|window| window.to_le_bytes()));
            }
            Self::Joined { node, certificate, details } => {
                out.push(2);
                out.extend(node.0.to_le_bytes());
                put_blob(&mut out, &certificate.0);
                put_blob(&mut out, details);
            }
            Self::Refused(Refusal::Version { min, max }) => {
                out.push(3);
                out.extend(min.to_le_bytes());
                out.extend(max.to_le_bytes());
            }
            Self::Refused(Refusal::NotAuthenticated) => out.push(4),
            Self::Refused(Refusal::NotMember) => out.push(5),
            Self::Refused(Refusal::Unavailable) => out.push(6),
            Self::Refused(Refusal::UnknownToken) => out.push(7),
            Self::Refused(Refusal::TokenUsed) => out.push(8),
            Self::Refused(Refusal::TokenExpired) => out.push(9),
            Self::Refused(Refusal::Rejected(reason)) => {
                out.push(10);
                put_blob(&mut out, &reason.as_bytes()[..reason.len().min(REASON_BYTES_MAX)]);
            }
            Self::Opened => out.push(11),
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(bytes);
        Some(match cursor.u8()? {
            1 => {
                let version = cursor.u16()?;
                let is_encrypted = cursor.bool()?;
                let mut windows = Windows::default();
                for window in &mut windows {
                    *window = u32::from_le_bytes(cursor.array()?);
                }
                Self::Accepted(Terms { version, is_encrypted, windows })
            }
            2 => Self::Joined {
                node: NodeId(cursor.u64()?),
                certificate: Certificate(cursor.blob(DETAILS_BYTES_MAX)?.into()),
                details: cursor.blob(DETAILS_BYTES_MAX)?.into(),
            },
            3 => Self::Refused(Refusal::Version { min: cursor.u16()?, max: cursor.u16()? }),
            4 => Self::Refused(Refusal::NotAuthenticated),
            5 => Self::Refused(Refusal::NotMember),
            6 => Self::Refused(Refusal::Unavailable),
            7 => Self::Refused(Refusal::UnknownToken),
            8 => Self::Refused(Refusal::TokenUsed),
            9 => Self::Refused(Refusal::TokenExpired),
            10 => {
                // The text reaches a terminal, so it must not contain control characters.
                let printable =
                    |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '?' };
                Self::Refused(Refusal::Rejected(
                    cursor.blob(REASON_BYTES_MAX)?.iter().map(printable).collect(),
                ))
            }
            11 => Self::Opened,
            _ => return None,
        })
    }
}

impl Terms {
    /// Returns the terms in `answer`, provided that the client offered them.
    pub fn from_answer(
        answer: Answer,
        versions: &RangeInclusive<u16>,
        allows_plaintext: bool,
    ) -> Result<Self, ConnectionError> {
        match answer {
            Answer::Accepted(terms)
                if versions.contains(&terms.version) && (terms.is_encrypted || allows_plaintext) =>
            {
                Ok(terms)
            }
            Answer::Refused(refusal) => Err(refusal.into()),
            _ => Err(ConnectionError::Protocol("the server chose terms that were not offered")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_hello_is_stable() {
        let purpose =
            Purpose::Connect { node: NodeId(5), client: 6, allows_plaintext: true, endorsements: Vec::new() };
        let hello = Hello { versions: 1..=3, purpose };
        let bytes = hello.encode();
        assert_eq!(bytes, b"ASHP\x01\0\x03\0\x01\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x01");
        assert_eq!(Hello::decode(&bytes, &(2..=9)), Ok((hello, 3)));
        assert!((0..bytes.len()).all(|len| Hello::decode(&bytes[..len], &(1..=1)).is_err()));
        assert_eq!(Hello::decode(&bytes[..8], &(4..=5)), Err(Refusal::Version { min: 4, max: 5 }.into()));
    }

    #[test]
    fn a_server_cannot_impose_plaintext_or_a_version() {
        let answer =
            |version, is_encrypted| Answer::Accepted(Terms { version, is_encrypted, windows: [1; 16] });
        assert!(Terms::from_answer(answer(1, true), &(1..=2), false).is_ok());
        assert!(Terms::from_answer(answer(1, false), &(1..=2), true).is_ok());
        assert!(Terms::from_answer(answer(1, false), &(1..=2), false).is_err());
        assert!(Terms::from_answer(answer(3, true), &(1..=2), false).is_err());
    }

    #[test]
    fn a_reason_is_bounded_and_printable() {
        let sent = Answer::Refused(Refusal::Rejected("\x1b".repeat(600)));
        assert_eq!(Answer::decode(&sent.encode()), Some(Answer::Refused(Refusal::Rejected("?".repeat(512)))));
    }
}
