//! The text formats in which nvme-cli exchanges keys: `DHHC-1:hh:...:` for DH-HMAC-CHAP, and
//! `NVMeTLSkey-1:hh:...:` for TLS.
//!
//! Both hold the key and its little-endian CRC-32 in Base64. `hh` names the hash that binds the key to an NQN
//! before use; `00` means that the key is used unchanged.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// An upper bound on the length of a key's text.
const TEXT_BYTES_MAX: usize = 128;

/// A hash function, with its NVMe identifier. Stronger functions compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Hash {
    /// SHA-256.
    Sha256 = 1,
    /// SHA-384.
    Sha384 = 2,
    /// SHA-512.
    Sha512 = 3,
}

impl Hash {
    /// All hash functions, weakest first.
    pub const ALL: [Self; 3] = [Self::Sha256, Self::Sha384, Self::Sha512];

    /// Returns the hash function with the NVMe identifier `id`.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| *hash as u8 == id)
    }

    /// Returns the length of a digest.
    #[must_use]
    pub const fn digest_bytes(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }
}

/// Why a key is invalid. It never contains a part of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not in the format with this prefix.
    #[error("the key does not have the form {0}:<hash>:<Base64>:")]
    Format(&'static str),
    /// The format does not define the hash identifier.
    #[error("the key names a hash function that its format does not define")]
    Hash,
    /// The format does not allow the key's length.
    #[error("the key does not have 32 or 48 bytes (or 64, for DH-HMAC-CHAP)")]
    Length,
    /// The CRC does not match.
    #[error("the key's checksum is wrong; it was probably mistyped or truncated")]
    Checksum,
}

struct Format {
    prefix: &'static str,
    /// The allowed hash functions. Their digest lengths are the allowed key lengths.
    hashes: &'static [Hash],
}

const DHCHAP: Format = Format { prefix: "DHHC-1", hashes: &Hash::ALL };
const TLS: Format = Format { prefix: "NVMeTLSkey-1", hashes: &[Hash::Sha256, Hash::Sha384] };

#[derive(Clone)]
struct Key {
    hash: Option<Hash>,
    bytes: Zeroizing<Vec<u8>>,
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && bool::from(self.bytes.as_slice().ct_eq(other.bytes.as_slice()))
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, bytes) as u32).to_le_bytes()
}

impl Format {
    fn key(&self, hash: Option<Hash>, bytes: &[u8]) -> Result<Key, KeyError> {
        if hash.is_some_and(|hash| !self.hashes.contains(&hash)) {
            return Err(KeyError::Hash);
        }
        if !self.hashes.iter().any(|hash| hash.digest_bytes() == bytes.len()) {
            return Err(KeyError::Length);
        }
        Ok(Key { hash, bytes: Zeroizing::new(bytes.to_vec()) })
    }

    fn parse(&self, text: &str) -> Result<Key, KeyError> {
        let malformed = KeyError::Format(self.prefix);
        let fields: Vec<&str> = text.trim_ascii().splitn(4, ':').collect();
        let [prefix, hash, encoded, ""] = fields[..] else { return Err(malformed) };
        if prefix != self.prefix || encoded.len() > TEXT_BYTES_MAX {
            return Err(malformed);
        }
        let hash = match *hash.as_bytes() {
            [b'0', b'0'] => None,
            [b'0', digit] => Some(Hash::from_id(digit.wrapping_sub(b'0')).ok_or(KeyError::Hash)?),
            _ => return Err(KeyError::Hash),
        };
        let mut decoded = Zeroizing::new([0_u8; TEXT_BYTES_MAX]);
        let len = STANDARD.decode_slice(encoded, &mut decoded[..]).map_err(|_| malformed)?;
        let (bytes, checksum) = decoded[..len].split_last_chunk::<4>().ok_or(KeyError::Length)?;
        let key = self.key(hash, bytes)?;
        if crc(bytes) == *checksum { Ok(key) } else { Err(KeyError::Checksum) }
    }

    fn text(&self, key: &Key) -> Zeroizing<String> {
        let checked = Zeroizing::new([key.bytes.as_slice(), &crc(&key.bytes)].concat());
        // A reallocation would leave a copy of the key behind.
        let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES_MAX));
        text.push_str(&format!("{}:{:02}:", self.prefix, key.hash.map_or(0, |hash| hash as u8)));
        STANDARD.encode_string(checked.as_slice(), &mut text);
        text.push(':');
        text
    }
}

macro_rules! key_type {
    ($(#[$doc:meta])* $name:ident, $format:ident) => {
        $(#[$doc])*
        ///
        /// It is compared in constant time, redacted in `Debug` output, and erased when dropped.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name(Key);

        impl $name {
            /// Creates a key from random `bytes`.
            ///
            /// # Errors
            /// If the format does not allow the hash function or the length.
            pub fn new(hash: Option<Hash>, bytes: &[u8]) -> Result<Self, KeyError> {
                $format.key(hash, bytes).map(Self)
            }

            /// Parses a key's text, ignoring surrounding white space.
            ///
            /// # Errors
            /// If the text is not a valid key of this format.
            pub fn parse(text: &str) -> Result<Self, KeyError> {
                $format.parse(text).map(Self)
            }

            /// Returns the key's text, which is secret.
            #[must_use]
            pub fn to_text(&self) -> Zeroizing<String> {
                $format.text(&self.0)
            }

            /// Returns the hash function that binds the key to an NQN, or `None` if it is used unchanged.
            #[must_use]
            pub fn hash(&self) -> Option<Hash> {
                self.0.hash
            }

            /// Returns the secret bytes.
            #[must_use]
            pub fn bytes(&self) -> &[u8] {
                &self.0.bytes
            }
        }

        impl FromStr for $name {
            type Err = KeyError;

            fn from_str(text: &str) -> Result<Self, KeyError> {
                Self::parse(text)
            }
        }
    };
}

key_type!(
    /// A DH-HMAC-CHAP key of a host or a controller: 32, 48 or 64 bytes.
    DhchapKey,
    DHCHAP
);
key_type!(
    /// A configured pre-shared key for TLS: 32 or 48 bytes.
    TlsKey,
    TLS
);

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `nvme gen-dhchap-key` for each hash identifier.
    const GENERATED: [&str; 4] = [
        "DHHC-1:00:4awuy2svm6wwLxcwTYRTAD2/ur1NVTyh5ve5Xpczj11q6NQ9:",
        "DHHC-1:01:LfssdP0uUbnCTcWGP1H55DeozJSsyw+H5efphwK+fXHfxNNM:",
        "DHHC-1:02:k1tJT2uLTRwFKjZ8TW5yg64ERKuQFvkIA+ckz7CILAqW1yXyqByPa2584dyYuRx+lGn3kQ==:",
        "DHHC-1:03:3Fh7QTSDrMkAZmO4KpKOrEWIVNM+G2ff6B8Rcg+WUyQEuVPKPCBGGZS/tA2iY9Q3j2fyCaX6OGWLEUNclZzjPwbDw7A=:",
    ];
    /// The output of `nvme gen-tls-key`.
    const GENERATED_TLS: &str = "NVMeTLSkey-1:01:lOXMKj8MAjMUOCxOQeE7LM9PDx01+u3NAGFHJNRkDbzjo7OA:";

    #[test]
    fn keys_of_nvme_cli_round_trip() {
        for (id, text) in (0..).zip(GENERATED) {
            let key = DhchapKey::parse(&format!("{text}\n")).unwrap();
            assert_eq!((key.hash(), key.to_text().as_str()), (Hash::from_id(id), text));
            assert_eq!(format!("{key:?}"), "DhchapKey(<redacted>)");
        }
        assert_eq!(TlsKey::parse(GENERATED_TLS).unwrap().to_text().as_str(), GENERATED_TLS);
    }

    #[test]
    fn invalid_keys_are_rejected() {
        let changed = |from: &str, to: &str| DhchapKey::parse(&GENERATED[0].replace(from, to)).unwrap_err();
        assert_eq!(changed("4awu", "4awv"), KeyError::Checksum);
        assert_eq!(changed("4awu", ""), KeyError::Length);
        assert_eq!(changed(":00:", ":04:"), KeyError::Hash);
        for (from, to) in [("9:", "9"), ("9:", "9:x"), ("4awu", "!!!!"), ("DHHC", "NVMeTLSkey")] {
            assert_eq!(changed(from, to), KeyError::Format("DHHC-1"), "{to}");
        }
        assert_eq!(TlsKey::new(Some(Hash::Sha512), &[1; 32]), Err(KeyError::Hash));
        assert_eq!(TlsKey::new(None, &[1; 64]), Err(KeyError::Length));
    }
}
