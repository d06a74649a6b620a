//! Key agreement between two long-lived secrets, with X25519 (RFC 7748).

use std::fmt;

use openssl::derive::Deriver;
use openssl::pkey::{Id, PKey, Private};
use ring::{digest, hmac};
use zeroize::Zeroizing;

/// The public value of an [`AgreementKey`].
pub type PublicValue = [u8; 32];

/// The private key of one party. `Debug` redacts it.
#[derive(Clone)]
pub struct AgreementKey(PKey<Private>);

impl AgreementKey {
    /// Returns the key that the random bytes of `seed` determine.
    pub fn new(seed: &[u8]) -> Self {
        let bytes = digest::digest(&digest::SHA256, seed);
        Self(PKey::private_key_from_raw_bytes(bytes.as_ref(), Id::X25519).expect("any 32 bytes are a key"))
    }

    /// Returns the value that the other party needs.
    pub fn public_value(&self) -> PublicValue {
        let bytes = self.0.raw_public_key().ok().and_then(|bytes| bytes.try_into().ok());
        bytes.expect("an X25519 key has a public value of 32 bytes")
    }

    /// Returns the secret that this party and `peer` share for `purpose`, or `None` if `peer` has a small order.
    pub fn derive(&self, peer: &PublicValue, purpose: &str) -> Option<Zeroizing<[u8; 32]>> {
        let peer = PKey::public_key_from_raw_bytes(peer, Id::X25519).ok()?;
        let mut deriver = Deriver::new(&self.0).ok()?;
        deriver.set_peer(&peer).ok()?;
        let shared = Zeroizing::new(deriver.derive_to_vec().ok()?);
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &shared), purpose.as_bytes());
        tag.as_ref().try_into().ok().map(Zeroizing::new)
    }
}

impl fmt::Debug for AgreementKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AgreementKey(redacted)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_parties_derive_the_secret() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|seed| AgreementKey::new(seed));
        let secret = a.derive(&b.public_value(), "x").unwrap();
        assert_eq!(b.derive(&a.public_value(), "x").unwrap(), secret);
        assert_ne!(b.derive(&a.public_value(), "y").unwrap(), secret);
        assert_ne!(c.derive(&a.public_value(), "x").unwrap(), secret);
        assert!(a.derive(&[0; 32], "x").is_none());
    }
}
