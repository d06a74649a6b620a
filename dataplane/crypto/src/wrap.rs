//! Master keys, and the wrapping of secrets with AES key wrap (RFC 3394).
//!
//! Each purpose has its own wrapping key, so a secret cannot be unwrapped as one of another kind. Wrapping is
//! deterministic: it needs no nonce, and reveals whether two secrets of one purpose are equal.

use std::fmt;

use openssl::aes::{AesKey, unwrap_key, wrap_key};
use ring::hmac;
use zeroize::Zeroizing;

/// The unit of the key wrap, and the size of its integrity check, in bytes.
const UNIT_BYTES: usize = 8;

/// A 256-bit key that wraps secrets. `Debug` redacts it.
#[derive(Clone)]
pub struct MasterKey {
    bytes: Zeroizing<[u8; 32]>,
    fingerprint: [u8; 8],
}

impl MasterKey {
    /// Returns the key with these random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        let mut key = Self { bytes: Zeroizing::new(bytes), fingerprint: [0; 8] };
        let derived = key.derive("fingerprint");
        key.fingerprint.copy_from_slice(&derived.as_ref()[..8]);
        key
    }

    /// Returns a public identifier of the key.
    pub fn fingerprint(&self) -> [u8; 8] {
        self.fingerprint
    }

    /// Encrypts and authenticates `secret`.
    ///
    /// # Panics
    /// Unless the size of `secret` is a multiple of 8 bytes, and at least 16.
    pub fn wrap(&self, purpose: &str, secret: &[u8]) -> Vec<u8> {
        let key = AesKey::new_encrypt(self.wrapping_key(purpose).as_ref()).expect("the key has 256 bits");
        let mut wrapped = vec![0; secret.len() + UNIT_BYTES];
        wrap_key(&key, None, &mut wrapped, secret).expect("the secret has a valid size");
        wrapped
    }

    /// Reverses [`MasterKey::wrap`]. Returns `None` for another key or purpose, or if `wrapped` was altered.
    pub fn unwrap(&self, purpose: &str, wrapped: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        if wrapped.len() < 3 * UNIT_BYTES || !wrapped.len().is_multiple_of(UNIT_BYTES) {
            return None;
        }
        let key = AesKey::new_decrypt(self.wrapping_key(purpose).as_ref()).ok()?;
        let mut secret = Zeroizing::new(vec![0; wrapped.len() - UNIT_BYTES]);
        unwrap_key(&key, None, &mut secret, wrapped).ok()?;
        Some(secret)
    }

    fn wrapping_key(&self, purpose: &str) -> hmac::Tag {
        self.derive(&format!("wrap {purpose}"))
    }

    fn derive(&self, label: &str) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.bytes.as_slice());
        hmac::sign(&key, format!("ashlar {label}").as_bytes())
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from the `openssl` command.
    #[test]
    fn stored_forms_do_not_change() {
        let key = MasterKey::new([1; 32]);
        assert_eq!(hex::encode(key.fingerprint()), "be0f4134c9bc609b");
        assert_eq!(
            hex::encode(key.wrap("test", b"0123456789abcdef")),
            "e6c129d477f3a851feeb61c645664b98276c804cad78f75e"
        );
    }

    #[test]
    fn unwrapping_needs_the_key_the_purpose_and_every_byte() {
        let key = MasterKey::new([1; 32]);
        let wrapped = key.wrap("a", &[7; 32]);
        assert_eq!(*key.unwrap("a", &wrapped).unwrap(), [7; 32]);
        assert!(key.unwrap("b", &wrapped).is_none());
        assert!(MasterKey::new([2; 32]).unwrap("a", &wrapped).is_none());
        for index in 0..wrapped.len() {
            let mut altered = wrapped.clone();
            altered[index] ^= 1;
            assert!(key.unwrap("a", &altered).is_none() && key.unwrap("a", &wrapped[..index]).is_none());
        }
    }
}
