//! Ephemeral Diffie-Hellman in the finite-field groups of RFC 7919.
//!
//! An exponentiation takes up to tens of milliseconds, so a reactor must never run one. Values are big-endian
//! and padded to the length of the prime. The parameter files are the output of
//! `openssl genpkey -genparam -algorithm DH -pkeyopt group:NAME`.

use std::fmt;

use openssl::bn::{BigNum, BigNumContext};
use openssl::dh::Dh;
use openssl::error::ErrorStack;
use zeroize::Zeroizing;

/// A Diffie-Hellman group, with its NVMe identifier. Stronger groups compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Group {
    /// No Diffie-Hellman exchange.
    Null = 0,
    /// ffdhe2048.
    Ffdhe2048 = 1,
    /// ffdhe3072.
    Ffdhe3072 = 2,
    /// ffdhe4096.
    Ffdhe4096 = 3,
    /// ffdhe6144.
    Ffdhe6144 = 4,
    /// ffdhe8192.
    Ffdhe8192 = 5,
}

impl Group {
    /// All groups, weakest first.
    pub const ALL: [Self; 6] =
        [Self::Null, Self::Ffdhe2048, Self::Ffdhe3072, Self::Ffdhe4096, Self::Ffdhe6144, Self::Ffdhe8192];

    /// Returns the group with the NVMe identifier `id`.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.get(usize::from(id)).copied()
    }

    /// Returns the length of a public value or a shared secret.
    #[must_use]
    pub const fn value_bytes(self) -> usize {
        [0, 256, 384, 512, 768, 1024][self as usize]
    }

    /// Returns the length of a private exponent, which exceeds the minimum of RFC 7919, appendix A.
    const fn exponent_bytes(self) -> usize {
        [0, 32, 40, 48, 48, 56][self as usize]
    }

    /// Returns the group's prime.
    ///
    /// # Errors
    /// For the null group, or if OpenSSL fails.
    pub fn prime(self) -> Result<Vec<u8>, DhError> {
        let pem: &[u8] = match self {
            Self::Null => return Err(DhError::InvalidValue),
            Self::Ffdhe2048 => include_bytes!("ffdhe2048.pem"),
            Self::Ffdhe3072 => include_bytes!("ffdhe3072.pem"),
            Self::Ffdhe4096 => include_bytes!("ffdhe4096.pem"),
            Self::Ffdhe6144 => include_bytes!("ffdhe6144.pem"),
            Self::Ffdhe8192 => include_bytes!("ffdhe8192.pem"),
        };
        Ok(Dh::params_from_pem(pem)?.prime_p().to_vec())
    }
}

/// Why a computation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DhError {
    /// The peer's value has the wrong length, or is not in the range from 2 to p - 2.
    #[error("the Diffie-Hellman value is invalid for the group")]
    InvalidValue,
    /// OpenSSL failed, probably for lack of memory.
    #[error("OpenSSL could not compute the Diffie-Hellman value")]
    Library,
}

impl From<ErrorStack> for DhError {
    fn from(_: ErrorStack) -> Self {
        Self::Library
    }
}

/// A private exponent for a single exchange.
#[derive(Clone)]
pub struct PrivateKey {
    group: Group,
    exponent: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrivateKey").field("group", &self.group).finish_non_exhaustive()
    }
}

impl PrivateKey {
    /// Creates a key, which is cheap. `fill_random` must be cryptographically secure.
    pub fn generate(group: Group, fill_random: &mut dyn FnMut(&mut [u8])) -> Self {
        let mut exponent = Zeroizing::new(vec![0_u8; group.exponent_bytes()]);
        fill_random(&mut exponent);
        // With a fixed bit length, the running time is independent of leading zeros.
        if let Some(first) = exponent.first_mut() {
            *first |= 0x80;
        }
        Self { group, exponent }
    }

    /// Computes the value to send to the peer. It is empty in the null group.
    ///
    /// # Errors
    /// If OpenSSL fails.
    pub fn public_value(&self) -> Result<Vec<u8>, DhError> {
        self.power(&[2])
    }

    /// Computes the shared secret from the peer's public value. It is empty in the null group.
    ///
    /// # Errors
    /// If the value is invalid, or OpenSSL fails.
    pub fn shared_secret(self, peer_value: &[u8]) -> Result<Zeroizing<Vec<u8>>, DhError> {
        if peer_value.len() != self.group.value_bytes() {
            return Err(DhError::InvalidValue);
        }
        self.power(peer_value).map(Zeroizing::new)
    }

    fn power(&self, base: &[u8]) -> Result<Vec<u8>, DhError> {
        if self.group == Group::Null {
            return Ok(Vec::new());
        }
        let prime = BigNum::from_slice(&self.group.prime()?)?;
        let base = BigNum::from_slice(base)?;
        let one = BigNum::from_u32(1)?;
        let mut last = BigNum::new()?;
        last.checked_sub(&prime, &one)?;
        // The prime is safe, so 1 and p - 1 are the only elements of small order (RFC 7919, section 5.1).
        if base <= one || base >= last {
            return Err(DhError::InvalidValue);
        }
        // OpenSSL erases "secure" numbers when it frees them.
        let mut exponent = BigNum::new_secure()?;
        let mut result = BigNum::new_secure()?;
        exponent.copy_from_slice(&self.exponent)?;
        exponent.set_const_time();
        let mut context = BigNumContext::new_secure()?;
        result.mod_exp(&base, &exponent, &prime, &mut context)?;
        Ok(result.to_vec_padded(self.group.value_bytes() as i32)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(group: Group, byte: u8) -> PrivateKey {
        PrivateKey::generate(group, &mut |bytes| bytes.fill(byte))
    }

    #[test]
    fn both_sides_compute_the_same_secret() {
        for group in Group::ALL {
            let (first, second) = (key(group, 1), key(group, 2));
            let values = (first.public_value().unwrap(), second.public_value().unwrap());
            let secret = first.shared_secret(&values.1).unwrap();
            assert_eq!(secret.len(), group.value_bytes());
            assert_eq!(secret, second.shared_secret(&values.0).unwrap());
        }
    }

    #[test]
    fn values_out_of_range_are_rejected() {
        for &group in &Group::ALL[1..] {
            let (prime, zero) = (group.prime().unwrap(), vec![0; group.value_bytes()]);
            let ending = |value: &[u8], last: u8| [&value[..value.len() - 1], &[last][..]].concat();
            let (one, last, ones) = (ending(&zero, 1), ending(&prime, 0xFE), vec![0xFF; zero.len()]);
            for value in [zero, one, last, prime, ones, vec![2], Vec::new()] {
                assert_eq!(key(group, 1).shared_secret(&value), Err(DhError::InvalidValue));
            }
        }
    }
}
