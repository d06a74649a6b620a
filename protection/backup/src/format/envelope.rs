//! The envelope of an object: compression, checksum and encryption.

use ashlar_state::SecretKey;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use uuid::Uuid;

use super::{BLOCK_BYTES, PACK_BLOCKS};

const MAGIC: &[u8; 4] = b"ASHB";
/// The offset of the kind, from which the checksum covers the object.
const KIND_AT: usize = 36;
const HEADER_BYTES: usize = 41;
const TAG_BYTES: usize = 16;
const ZSTD_LEVEL: i32 = 1;

/// The type of an object. The checksum covers it, so that a host's data cannot pass for metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Catalog = 1,
    Manifest = 2,
    Index = 3,
    Pack = 4,
}

impl Kind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Catalog => "catalog",
            Self::Manifest => "manifest",
            Self::Index => "index",
            Self::Pack => "pack",
        }
    }

    pub fn content_bytes_max(self) -> usize {
        match self {
            Self::Manifest => 128 << 20,
            Self::Catalog | Self::Index => 8 << 20,
            Self::Pack => PACK_BLOCKS * BLOCK_BYTES,
        }
    }

    pub fn object_bytes_max(self) -> u64 {
        (HEADER_BYTES + zstd_safe::compress_bound(self.content_bytes_max()) + TAG_BYTES) as u64
    }
}

/// The keys of a repository.
#[derive(Clone)]
pub(crate) struct Keys {
    checksum: [u8; 32],
    encryption: Option<[u8; 32]>,
}

impl Keys {
    pub fn derive(repository: Uuid, key: Option<&SecretKey>) -> Self {
        let mut material = repository.as_bytes().to_vec();
        material.extend(key.into_iter().flat_map(SecretKey::expose));
        Self {
            checksum: blake3::derive_key("ashlar backup 1 checksum", &material),
            encryption: key.map(|_| blake3::derive_key("ashlar backup 1 encryption", &material)),
        }
    }

    /// Returns a public value that distinguishes a wrong key from corrupt objects.
    pub fn fingerprint(&self) -> String {
        hex::encode(blake3::keyed_hash(&self.checksum, b"").as_bytes())
    }

    /// Returns the cipher of one object. Its key depends on the plaintext, so a constant nonce is safe.
    fn cipher(&self, checksum: &[u8; 32]) -> Option<(LessSafeKey, Nonce)> {
        let key = blake3::keyed_hash(self.encryption.as_ref()?, checksum);
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("the key has 32 bytes");
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }

    /// Returns the checksum and the object for `content`. Equal contents give equal objects, by which a resumed
    /// backup recognizes its uploads.
    pub fn seal(&self, kind: Kind, content: &[u8]) -> ([u8; 32], Vec<u8>) {
        assert!(content.len() <= kind.content_bytes_max());
        let mut object = vec![0; HEADER_BYTES + zstd_safe::compress_bound(content.len()) + TAG_BYTES];
        let length = zstd_safe::compress(&mut object[HEADER_BYTES..], content, ZSTD_LEVEL);
        object.truncate(HEADER_BYTES + length.expect("the buffer holds the worst case"));
        object[KIND_AT] = kind as u8;
        object[KIND_AT + 1..HEADER_BYTES].copy_from_slice(&(content.len() as u32).to_le_bytes());
        let checksum = *blake3::keyed_hash(&self.checksum, &object[KIND_AT..]).as_bytes();
        object[..MAGIC.len()].copy_from_slice(MAGIC);
        object[MAGIC.len()..KIND_AT].copy_from_slice(&checksum);
        if let Some((key, nonce)) = self.cipher(&checksum) {
            let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut object[HEADER_BYTES..]);
            object.extend_from_slice(tag.expect("the object is below the cipher's limit").as_ref());
        }
        (checksum, object)
    }

    /// Returns the checksum and the content of `object`, or `None` if it is corrupt.
    pub fn open(&self, kind: Kind, mut object: Vec<u8>) -> Option<([u8; 32], Vec<u8>)> {
        let (checksum, rest) = object.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
        let length = u32::from_le_bytes(*rest.strip_prefix(&[kind as u8])?.first_chunk()?) as usize;
        let checksum = *checksum;
        if let Some((key, nonce)) = self.cipher(&checksum) {
            key.open_in_place(nonce, Aad::empty(), &mut object[HEADER_BYTES..]).ok()?;
            object.truncate(object.len() - TAG_BYTES);
        }
        if blake3::keyed_hash(&self.checksum, &object[KIND_AT..]) != checksum
            || length > kind.content_bytes_max()
        {
            return None;
        }
        let mut content = vec![0; length];
        let decompressed = zstd_safe::decompress(&mut content[..], &object[HEADER_BYTES..]).ok()?;
        (decompressed == length).then_some((checksum, content))
    }
}
