//! PSK identities, and the derivation of TLS secrets from a configured key (NVMe/TCP, section 3.6.1).

use ashlar_crypto::interchange::{Hash, TlsKey};
use ring::{hkdf, hmac};
use zeroize::Zeroizing;

/// The format of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Names the host and the subsystem. SPDK supports only this format.
    V0 = 0,
    /// Also has a digest of the key.
    V1 = 1,
}

/// How the labels of the key derivation are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Derivation {
    /// As in RFC 8446, section 7.1.
    Standard,
    /// As libnvme does before version 1.16: a little-endian output length, and no other lengths.
    Legacy,
}

/// A cipher suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// AES-128-GCM with SHA-256, for keys of 32 bytes.
    Aes128,
    /// AES-256-GCM with SHA-384, for keys of 48 bytes.
    Aes256,
    /// ChaCha20-Poly1305 with SHA-256. GnuTLS 3.8.9 binds every PSK to SHA-256, so this is the only usable suite
    /// that tlshd offers with a key of 48 bytes.
    ChaCha20,
}

/// An identity and its secret, valid for one host and one subsystem.
#[derive(Clone)]
pub struct Psk {
    /// The identity, which the client sends in the clear.
    pub identity: String,
    /// The secret: 32 or 48 bytes.
    pub secret: Zeroizing<Vec<u8>>,
    /// The only cipher suite to negotiate.
    pub suite: Suite,
}

/// The fields of an identity that select a key.
pub(crate) struct Identity<'a> {
    pub version: Version,
    pub host_nqn: &'a str,
    pub subsystem_nqn: &'a str,
}

impl<'a> Identity<'a> {
    /// Splits an identity. It is valid only if [`derive`] reproduces it.
    pub fn parse(identity: &'a [u8]) -> Option<Self> {
        let mut fields = str::from_utf8(identity).ok()?.split(' ');
        let version = match fields.next()? {
            "NVMe0R01" | "NVMe0R02" => Version::V0,
            "NVMe1R01" | "NVMe1R02" => Version::V1,
            _ => return None,
        };
        Some(Self { version, host_nqn: fields.next()?, subsystem_nqn: fields.next()? })
    }
}

/// Derives the PSK with which `host_nqn` connects to `subsystem_nqn`. Returns `None` if the names are too long:
/// the standard derivation limits an identity of version 0 to 255 bytes.
#[must_use]
pub fn derive(
    key: &TlsKey,
    host_nqn: &str,
    subsystem_nqn: &str,
    version: Version,
    derivation: Derivation,
) -> Option<Psk> {
    let retained = match key.hash() {
        Some(hash) => expand(hash, key.bytes(), "tls13 HostNQN", host_nqn, derivation)?,
        None => Zeroizing::new(key.bytes().to_vec()),
    };
    let hash = if retained.len() == Hash::Sha384.digest_bytes() { Hash::Sha384 } else { Hash::Sha256 };
    let names = format!("NVMe{}R{:02} {host_nqn} {subsystem_nqn}", version as u8, hash as u8);
    let (identity, context) = match version {
        Version::V0 => (names.clone(), names),
        Version::V1 => {
            let key = hmac::Key::new(algorithm(hash).hmac_algorithm(), &retained);
            let tag = hmac::sign(&key, format!("{host_nqn} {subsystem_nqn} NVMe-over-Fabrics").as_bytes());
            let digest = openssl::base64::encode_block(tag.as_ref());
            (format!("{names} {digest}"), format!("{:02} {digest}", hash as u8))
        }
    };
    let suite = if hash == Hash::Sha384 { Suite::Aes256 } else { Suite::Aes128 };
    Some(Psk {
        identity,
        suite,
        secret: expand(hash, &retained, "tls13 nvme-tls-psk", &context, derivation)?,
    })
}

fn algorithm(hash: Hash) -> hkdf::Algorithm {
    match hash {
        Hash::Sha256 => hkdf::HKDF_SHA256,
        Hash::Sha384 => hkdf::HKDF_SHA384,
        Hash::Sha512 => hkdf::HKDF_SHA512,
    }
}

struct OutputBytes(usize);

impl hkdf::KeyType for OutputBytes {
    fn len(&self) -> usize {
        self.0
    }
}

/// Applies HKDF-Extract and HKDF-Expand-Label. The output is as long as `secret`.
fn expand(
    hash: Hash,
    secret: &[u8],
    label: &str,
    context: &str,
    derivation: Derivation,
) -> Option<Zeroizing<Vec<u8>>> {
    let len = secret.len() as u16;
    let label = label.as_bytes();
    let context = context.as_bytes();
    let info = match derivation {
        Derivation::Standard => {
            let context_len = u8::try_from(context.len()).ok()?;
            [&len.to_be_bytes()[..], &[label.len() as u8], label, &[context_len], context].concat()
        }
        Derivation::Legacy => [&len.to_le_bytes()[..], label, context].concat(),
    };
    let mut output = Zeroizing::new(vec![0; secret.len()]);
    let extracted = hkdf::Salt::new(algorithm(hash), &[]).extract(secret);
    extracted.expand(&[&info], OutputBytes(secret.len())).ok()?.fill(&mut output).ok()?;
    Some(output)
}
