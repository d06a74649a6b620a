//! Join tokens, and the rule for redeeming them.
//!
//! The text form is `ashlar1-` followed by these fields in hexadecimal: cluster id (16 bytes), SHA-256 of the
//! CA certificate (32), secret (32), 1 to 8 servers, and a CRC32C (4) that catches copying mistakes. A server
//! is a node id (8), a port (2), an address family (1), an address (4 or 16) and its public key (32).
//! Integers are little-endian.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ashlar_codec::crc32c;
use ashlar_env::Rng;

use crate::cursor::Cursor;
use crate::error::Refusal;
use crate::identity::{Certificate, ClusterId, NodeId, PublicKey, random_bytes, sha256};

const PREFIX: &str = "ashlar1-";
/// The largest number of servers in a token.
pub const SERVERS_MAX: usize = 8;
/// An upper bound on the length of a token's text, in bytes.
const TEXT_BYTES_MAX: usize = 1280;
/// The codes of the address families.
const IPV4: u8 = 0x84;
const IPV6: u8 = 0x86;

/// Why a token cannot be created or parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text lacks the prefix.
    #[error("not a join token: it must start with `ashlar1-`")]
    NotAToken,
    /// The text is truncated or altered.
    #[error("the join token is incomplete or mistyped; copy it again")]
    Corrupt,
    /// There are no servers, or too many.
    #[error("a join token needs 1 to 8 server addresses")]
    ServerCount,
}

/// The secret of a token. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub [u8; 32]);

impl Secret {
    pub fn hash(&self) -> TokenHash {
        TokenHash(sha256(&self.0))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The SHA-256 of a token's secret: the key under which the cluster stores its [`TokenRecord`]. It does not
/// reveal the secret, so comparisons need not take constant time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

/// Allows one node to join a cluster. `Display` prints the text form, which contains the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub(crate) cluster: ClusterId,
    pub(crate) ca_pin: [u8; 32],
    pub(crate) secret: Secret,
    pub(crate) servers: Vec<(NodeId, SocketAddr)>,
    pub(crate) keys: BTreeMap<NodeId, PublicKey>,
}

impl JoinToken {
    /// Generates a token that pins the keys of its servers, so that the CA's key cannot impersonate them. The joiner
    /// presents it only to those of `servers` that have a key, in order. IPv6 scope ids are not kept.
    ///
    /// # Errors
    /// [`TokenError::ServerCount`].
    pub fn generate(
        rng: &impl Rng,
        cluster: ClusterId,
        ca_certificate: &Certificate,
        servers: &[(NodeId, SocketAddr)],
        key_of: impl Fn(NodeId) -> Option<PublicKey>,
    ) -> Result<Self, TokenError> {
        let secret = Secret(random_bytes(rng));
        let keys: BTreeMap<_, _> =
            servers.iter().filter_map(|(node, _)| Some((*node, key_of(*node)?))).collect();
        let servers = servers.iter().copied().filter(|(node, _)| keys.contains_key(node)).collect();
        Self { cluster, ca_pin: sha256(&ca_certificate.0), secret, servers, keys }.checked()
    }

    /// Returns the addresses of the token's servers, in the order in which a joiner tries them.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.servers.iter().map(|(_, address)| *address)
    }

    /// Returns the pinned keys of the token's servers.
    #[must_use]
    pub fn keys(&self) -> &BTreeMap<NodeId, PublicKey> {
        &self.keys
    }

    /// Returns the cluster that issued the token.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the hash that the cluster stores.
    #[must_use]
    pub fn hash(&self) -> TokenHash {
        self.secret.hash()
    }

    fn checked(self) -> Result<Self, TokenError> {
        if (1..=SERVERS_MAX).contains(&self.servers.len()) { Ok(self) } else { Err(TokenError::ServerCount) }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (fields, crc) = bytes.split_last_chunk()?;
        if crc32c(fields) != u32::from_le_bytes(*crc) {
            return None;
        }
        let mut cursor = Cursor(fields);
        let cluster = ClusterId(u128::from_le_bytes(cursor.array()?));
        let ca_pin = cursor.array()?;
        let secret = Secret(cursor.array()?);
        let mut servers = Vec::new();
        let mut keys = BTreeMap::new();
        while !cursor.0.is_empty() {
            let node = NodeId(cursor.u64()?);
            let port = cursor.u16()?;
            let ip = match cursor.u8()? {
                IPV4 => IpAddr::from(cursor.array::<4>()?),
                IPV6 => IpAddr::from(cursor.array::<16>()?),
                _ => return None,
            };
            keys.insert(node, PublicKey(cursor.array()?));
            servers.push((node, SocketAddr::new(ip, port)));
        }
        Some(Self { cluster, ca_pin, secret, servers, keys })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.cluster.0.to_le_bytes()[..], &self.ca_pin, &self.secret.0].concat();
        for (node, address) in &self.servers {
            bytes.extend(node.0.to_le_bytes());
            bytes.extend(address.port().to_le_bytes());
            match address.ip() {
                IpAddr::V4(ip) => bytes.extend([IPV4].into_iter().chain(ip.octets())),
                IpAddr::V6(ip) => bytes.extend([IPV6].into_iter().chain(ip.octets())),
            }
            bytes.extend(self.keys[node].0);
        }
        bytes.extend(crc32c(&bytes).to_le_bytes());
        write!(f, "{PREFIX}{}", hex::encode(bytes))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    /// Parses the text form, ignoring surrounding whitespace.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let digits = text.trim().strip_prefix(PREFIX).ok_or(TokenError::NotAToken)?;
        let bytes = (digits.len() <= TEXT_BYTES_MAX).then(|| hex::decode(digits).ok()).flatten();
        bytes.and_then(|bytes| Self::decode(&bytes)).ok_or(TokenError::Corrupt)?.checked()
    }
}

/// The control state's record of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRecord {
    /// The time from which the token is refused, in milliseconds since 1970.
    pub expires_at_ms: u64,
    /// The key and the id of the node that has used the token.
    pub used_by: Option<(PublicKey, NodeId)>,
}

impl TokenRecord {
    /// Uses the token for `key` at time `now_ms`, and returns the joiner's id: `unused_id` on first use, and
    /// the same id again for the same key, so that a joiner whose answer was lost can retry until the token
    /// expires. A pure function, for use in a replicated state machine.
    ///
    /// # Errors
    /// [`Refusal::TokenUsed`], [`Refusal::TokenExpired`]. The record is then unchanged.
    pub fn redeem(&mut self, key: PublicKey, now_ms: u64, unused_id: NodeId) -> Result<NodeId, Refusal> {
        match self.used_by {
            Some((first, _)) if first != key => Err(Refusal::TokenUsed),
            _ if now_ms >= self.expires_at_ms => Err(Refusal::TokenExpired),
            _ => Ok(self.used_by.get_or_insert((key, unused_id)).1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(servers: &[&str]) -> JoinToken {
        let servers = servers.iter().map(|address| (NodeId(3), address.parse().unwrap())).collect();
        JoinToken {
            cluster: ClusterId(9),
            ca_pin: [1; 32],
            secret: Secret([0xAB; 32]),
            servers,
            keys: [(NodeId(3), PublicKey([2; 32]))].into(),
        }
    }

    #[test]
    fn the_text_round_trips_and_every_typo_or_truncation_is_detected() {
        let token = token(&["10.0.0.1:7000", "[fd00::2]:7001"]);
        let text = token.to_string();
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        for at in 0..text.len() {
            assert!(text[..at].parse::<JoinToken>().is_err());
            let other = if &text[at..=at] == "0" { "1" } else { "0" };
            assert!([&text[..at], other, &text[at + 1..]].concat().parse::<JoinToken>().is_err());
        }
        assert!(!format!("{token:?}").contains("171"), "Debug hides the secret");
    }

    #[test]
    fn the_number_of_servers_is_bounded() {
        let parse = |count| token(&vec!["[::1]:1"; count]).to_string().parse::<JoinToken>().map(drop);
        assert_eq!(
            [0, 8, 9].map(parse),
            [Err(TokenError::ServerCount), Ok(()), Err(TokenError::ServerCount)]
        );
    }

    #[test]
    fn a_token_admits_one_key_until_it_expires() {
        let (first, second) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let mut record = TokenRecord { expires_at_ms: 100, used_by: None };
        assert_eq!(record.redeem(first, 100, NodeId(4)), Err(Refusal::TokenExpired));
        assert_eq!(record.used_by, None);
        assert_eq!(record.redeem(first, 99, NodeId(5)), Ok(NodeId(5)));
        assert_eq!(record.redeem(second, 99, NodeId(6)), Err(Refusal::TokenUsed));
        assert_eq!(record.redeem(first, 99, NodeId(6)), Ok(NodeId(5)));
        assert_eq!(record.redeem(first, 100, NodeId(6)), Err(Refusal::TokenExpired));
    }
}
