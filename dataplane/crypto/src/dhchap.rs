//! The responses of DH-HMAC-CHAP (NVM Express Base Specification 2.0, section 8.13.5).

use ring::{digest, hmac};
use subtle::ConstantTimeEq;

use crate::interchange::{DhchapKey, Hash};

/// The party that proves its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The host, whose response is R1.
    Host,
    /// The controller, whose response is R2.
    Controller,
}

/// A challenge, C1 or C2, with its sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// SEQNUM.
    pub sequence: u32,
    /// Random bytes, as many as a digest has.
    pub value: Vec<u8>,
}

impl Challenge {
    /// Creates a challenge. `fill_random` must be cryptographically secure.
    pub fn generate(hash: Hash, fill_random: &mut dyn FnMut(&mut [u8])) -> Self {
        let mut sequence = [0; 4];
        let mut value = vec![0; hash.digest_bytes()];
        fill_random(&mut sequence);
        fill_random(&mut value);
        Self { sequence: u32::from_le_bytes(sequence).max(1), value }
    }
}

/// The inputs that both responses of a transaction share.
#[derive(Clone, Copy)]
pub struct Transcript<'a> {
    /// The hash function that the controller selected.
    pub hash: Hash,
    /// T_ID.
    pub transaction: u16,
    /// The host's NQN.
    pub host_nqn: &'a str,
    /// The subsystem's NQN.
    pub subsystem_nqn: &'a str,
    /// The Diffie-Hellman secret; empty in the null group.
    pub shared_secret: &'a [u8],
}

fn algorithm(hash: Hash) -> hmac::Algorithm {
    match hash {
        Hash::Sha256 => hmac::HMAC_SHA256,
        Hash::Sha384 => hmac::HMAC_SHA384,
        Hash::Sha512 => hmac::HMAC_SHA512,
    }
}

fn mac(hash: Hash, key: &[u8], parts: &[&[u8]]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(algorithm(hash), key));
    parts.iter().for_each(|part| context.update(part));
    context.sign()
}

impl Transcript<'_> {
    /// Computes the response with which `role` proves `key`.
    #[must_use]
    pub fn response(&self, role: Role, key: &DhchapKey, challenge: &Challenge) -> Vec<u8> {
        const NO_SECURE_CHANNEL: u8 = 0;
        let (label, own_nqn, other_nqn) = match role {
            Role::Host => ("HostHost", self.host_nqn, self.subsystem_nqn),
            Role::Controller => ("Controller", self.subsystem_nqn, self.host_nqn),
        };
        let bound =
            key.hash().map(|hash| mac(hash, key.bytes(), &[own_nqn.as_bytes(), b"NVMe-over-Fabrics"]));
        let augmented = (!self.shared_secret.is_empty()).then(|| {
            let session_key = digest::digest(algorithm(self.hash).digest_algorithm(), self.shared_secret);
            mac(self.hash, session_key.as_ref(), &[&challenge.value])
        });
        let parts: [&[u8]; 8] = [
            augmented.as_ref().map_or(challenge.value.as_slice(), |tag| tag.as_ref()),
            &challenge.sequence.to_le_bytes(),
            &self.transaction.to_le_bytes(),
            &[NO_SECURE_CHANNEL],
            label.as_bytes(),
            own_nqn.as_bytes(),
            &[0],
            other_nqn.as_bytes(),
        ];
        mac(self.hash, bound.as_ref().map_or(key.bytes(), |tag| tag.as_ref()), &parts).as_ref().to_vec()
    }

    /// Returns true if `response` proves that `role` has `key`. The comparison takes constant time.
    #[must_use]
    pub fn verify(&self, role: Role, key: &DhchapKey, challenge: &Challenge, response: &[u8]) -> bool {
        self.response(role, key, challenge).as_slice().ct_eq(response).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dh::{Group, PrivateKey};

    /// The group, the hash, the key's hash, the peer's public value, and the first bytes of R1 and R2. Computed
    /// with Python's `hmac` and `pow`, and primes from the formula of RFC 7919. The secret of group 1 begins
    /// with a zero byte.
    const VECTORS: [(u8, u8, u8, u16, &str, &str); 6] = [
        (0, 1, 0, 0, "0a91c38fead35c830db0268a", "8fde939d7ef95c279d61a31b"),
        (1, 2, 3, 357, "e6b3bc9deb11208aa1b360c9", "493d14f68467c80c4e7acb61"),
        (2, 3, 2, 3, "88e2ddc0bc2a5fde688bac2e", "fcafc5cff54446817e3f8cb0"),
        (3, 1, 1, 3, "cd0fadc77bd69049ba183ad9", "aad00c44869f30b1f00fd4cb"),
        (4, 2, 0, 3, "7083e622d31ea41efc736c80", "58ef1c84ca2d47362f26fabc"),
        (5, 3, 3, 3, "10eb283edacc8ed6e59f1090", "3beecd2ffe67c7f48e8cb370"),
    ];

    #[test]
    fn responses_match_an_independent_implementation() {
        for (group, hash, key_hash, peer, r1, r2) in VECTORS {
            let (group, hash) = (Group::from_id(group).unwrap(), Hash::from_id(hash).unwrap());
            let mut value = vec![0; group.value_bytes()];
            if let Some(end) = value.last_chunk_mut() {
                *end = peer.to_be_bytes();
            }
            let secret =
                PrivateKey::generate(group, &mut |bytes| bytes.fill(0xA5)).shared_secret(&value).unwrap();
            let transcript = Transcript {
                hash,
                transaction: 0x0506,
                host_nqn: "nqn.host",
                subsystem_nqn: "nqn.subsystem",
                shared_secret: &secret,
            };
            let key = DhchapKey::new(Hash::from_id(key_hash), &[7; 32]).unwrap();
            let challenge = Challenge { sequence: 0x0102_0304, value: vec![9; hash.digest_bytes()] };
            for (role, expected) in [(Role::Host, r1), (Role::Controller, r2)] {
                let response = transcript.response(role, &key, &challenge);
                assert_eq!(hex::encode(&response[..12]), expected, "{group:?} {role:?}");
                assert!(transcript.verify(role, &key, &challenge, &response));
                assert!(!transcript.verify(role, &key, &challenge, &response[..12]));
            }
        }
    }
}
