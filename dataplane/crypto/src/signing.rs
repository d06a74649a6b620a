//! A signing key that a long-lived secret determines, with Ed25519 (RFC 8032).

use std::fmt;

use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair};
use zeroize::Zeroizing;

/// The DER encoding of an Ed25519 private key, up to its 32 bytes (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A private key. `Debug` redacts it.
#[derive(Clone)]
pub struct SigningKey(Zeroizing<Vec<u8>>);

impl SigningKey {
    /// Returns the key that the random bytes of `seed` determine. It is independent of the
    /// [`AgreementKey`](crate::agreement::AgreementKey) of the same seed.
    pub fn new(seed: &[u8]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"ashlar signing key"), seed);
        Self(Zeroizing::new(tag.as_ref().to_vec()))
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.0).expect("any 32 bytes are a key")
    }

    /// Returns the public key.
    pub fn public_key(&self) -> [u8; 32] {
        self.pair().public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes")
    }

    /// Returns the 64 bytes of the signature of `message`.
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.pair().sign(message).as_ref().to_vec()
    }

    /// Returns the private key in PKCS #8, for TLS.
    pub fn expose_pkcs8(&self) -> Vec<u8> {
        [&PKCS8_PREFIX[..], &self.0].concat()
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(redacted)")
    }
}
