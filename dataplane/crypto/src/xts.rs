//! AES-256-XTS (IEEE 1619) for stored data. It preserves length, and does not authenticate.
//!
//! A *region* is a sequence of 4096-byte data units with consecutive tweaks. XTS encrypts each 16-byte block of a
//! unit independently, so any range of whole blocks can be processed without the rest of its units.

use std::fmt;
use std::sync::Arc;

use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use openssl::error::ErrorStack;
use ring::hkdf;
use zeroize::Zeroizing;

/// The size of a data unit, in bytes.
pub const UNIT_BYTES: usize = 4096;

/// The size of a cipher block, in bytes. Offsets and lengths must be multiples of it.
pub const BLOCK_BYTES: usize = 16;

const KEY_BYTES: usize = 64;

/// The two AES-256 keys of XTS. Clones share memory, which is zeroed when the last one is dropped.
#[derive(Clone)]
pub struct XtsKey(Arc<Zeroizing<[u8; KEY_BYTES]>>);

impl XtsKey {
    /// Derives the keys from a random data key, with HKDF-SHA-512.
    #[must_use]
    pub fn derive(data_key: &[u8]) -> Self {
        let mut key = Arc::new(Zeroizing::new([0; KEY_BYTES]));
        let out = Arc::get_mut(&mut key).expect("the key is not shared yet");
        hkdf::Salt::new(hkdf::HKDF_SHA512, &[])
            .extract(data_key)
            .expand(&[b"ashlar xts 1"], hkdf::HKDF_SHA512)
            .and_then(|derived| derived.fill(&mut out[..]))
            .expect("the key has the length of the hash");
        Self(key)
    }
}

impl fmt::Debug for XtsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("XtsKey(redacted)")
    }
}

/// OpenSSL does not provide the cipher.
#[derive(Debug, thiserror::Error)]
#[error("OpenSSL cannot initialize AES-256-XTS: {0}")]
pub struct XtsError(#[from] ErrorStack);

#[derive(Clone, Copy)]
enum Direction {
    Encrypt,
    Decrypt,
}

/// The cipher with its expanded keys. No method allocates.
///
/// Each method takes the tweak of the region's first unit, and the byte offset of the data in the region. It panics
/// unless the offset and the length are multiples of [`BLOCK_BYTES`].
pub struct Xts {
    encryptor: CipherCtx,
    decryptor: CipherCtx,
}

impl Xts {
    /// Expands `key`.
    ///
    /// # Errors
    /// [`XtsError`].
    pub fn new(key: &XtsKey) -> Result<Self, XtsError> {
        let mut encryptor = CipherCtx::new()?;
        let mut decryptor = CipherCtx::new()?;
        encryptor.encrypt_init(Some(Cipher::aes_256_xts()), Some(&key.0[..]), None)?;
        decryptor.decrypt_init(Some(Cipher::aes_256_xts()), Some(&key.0[..]), None)?;
        Ok(Self { encryptor, decryptor })
    }

    /// Encrypts `data` in place.
    pub fn encrypt(&mut self, region: u128, offset: usize, data: &mut [u8]) {
        self.apply(Direction::Encrypt, region, offset, None, data);
    }

    /// Encrypts `input` into `output`, which must have the same length.
    pub fn encrypt_into(&mut self, region: u128, offset: usize, input: &[u8], output: &mut [u8]) {
        assert_eq!(input.len(), output.len(), "XTS preserves the length");
        self.apply(Direction::Encrypt, region, offset, Some(input), output);
    }

    /// Decrypts `data` in place.
    pub fn decrypt(&mut self, region: u128, offset: usize, data: &mut [u8]) {
        self.apply(Direction::Decrypt, region, offset, None, data);
    }

    /// Processes `input` into `output`, or `output` in place.
    fn apply(
        &mut self,
        direction: Direction,
        region: u128,
        offset: usize,
        input: Option<&[u8]>,
        output: &mut [u8],
    ) {
        assert!(offset.is_multiple_of(BLOCK_BYTES), "the offset {offset} is within a block");
        assert!(output.len().is_multiple_of(BLOCK_BYTES), "the data ends within a block");
        let mut done = 0;
        while done < output.len() {
            let unit = (offset + done) / UNIT_BYTES;
            let start = (offset + done) % UNIT_BYTES;
            let len = (UNIT_BYTES - start).min(output.len() - done);
            let input = input.map(|input| &input[done..done + len]);
            let output = &mut output[done..done + len];
            let context = self.start_unit(direction, region + unit as u128);
            let processed = match (start, input) {
                (0, Some(input)) => context.cipher_update(input, Some(output)),
                (0, None) => context.cipher_update_inplace(output, len),
                _ => {
                    // OpenSSL always begins with the unit's first block.
                    let mut padded = [0; UNIT_BYTES];
                    padded[start..start + len].copy_from_slice(input.unwrap_or(&*output));
                    let processed = context.cipher_update_inplace(&mut padded, start + len);
                    output.copy_from_slice(&padded[start..start + len]);
                    processed
                }
            };
            assert_eq!(processed.ok(), Some(start + len), "XTS accepts any number of whole blocks");
            done += len;
        }
    }

    fn start_unit(&mut self, direction: Direction, tweak: u128) -> &mut CipherCtx {
        let tweak = tweak.to_le_bytes();
        let (started, context) = match direction {
            Direction::Encrypt => {
                (self.encryptor.encrypt_init(None, None, Some(&tweak)), &mut self.encryptor)
            }
            Direction::Decrypt => {
                (self.decryptor.decrypt_init(None, None, Some(&tweak)), &mut self.decryptor)
            }
        };
        started.expect("XTS accepts any tweak");
        context
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_vector_10_of_ieee_1619() {
        let key = hex::decode(
            "2718281828459045235360287471352662497757247093699959574966967627\
             3141592653589793238462643383279502884197169399375105820974944592",
        );
        let key: [u8; KEY_BYTES] = key.unwrap().try_into().unwrap();
        let mut xts = Xts::new(&XtsKey(Arc::new(Zeroizing::new(key)))).unwrap();
        for (region, offset) in [(0xFF, 0), (0xF0, 15 * UNIT_BYTES)] {
            let mut data: Vec<u8> = (0..=255).chain(0..=255).collect();
            xts.encrypt(region, offset, &mut data);
            assert_eq!(hex::encode(&data[..16]), "1c3b3a102f770386e4836c99e370cf9b");
            assert_eq!(hex::encode(&data[496..]), "c4f36ffda9fcea70b9c6e693e148c151");
        }
    }

    #[test]
    fn a_range_is_processed_as_within_its_whole_units() {
        let mut xts = Xts::new(&XtsKey::derive(&[1; 32])).unwrap();
        let plaintext: Vec<u8> = (0..3 * UNIT_BYTES).map(|at| (at % 251) as u8).collect();
        let mut ciphertext = plaintext.clone();
        xts.encrypt(7, 0, &mut ciphertext);
        for start in [0, 16, 512, 4080, 4096] {
            for len in [0, 16, 512, 4096, 8192] {
                let (range, mut data) = (start..start + len, vec![0; len]);
                xts.encrypt_into(7, start, &plaintext[range.clone()], &mut data);
                assert_eq!(data, ciphertext[range.clone()]);
                xts.decrypt(7, start, &mut data);
                assert_eq!(data, plaintext[range.clone()]);
                xts.encrypt(7, start, &mut data);
                assert_eq!(data, ciphertext[range]);
            }
        }
    }
}
