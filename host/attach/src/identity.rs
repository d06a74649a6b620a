//! Identities from which a controller and a machine derive the same NVMe key, without sending a secret.
//!
//! An orchestrator carries the machine's [`NodeId`] to the controller, and the controller's public value back. An observer who
//! reads both learns no key. The host is named after the whole ID, so another machine cannot claim it with its own seed.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use ashlar_crypto::agreement::{AgreementKey, PublicValue};
use ashlar_crypto::signing::SigningKey;
use ashlar_state::{DhchapSecret, MemberKey, NvmeKey, TlsSecret};
use uuid::Uuid;

use crate::keys::create_secret;
use crate::names::hash;
use crate::{Error, ErrorKind, HostId, HostKeys, Result};

/// The file with the seed of a machine, in its state directory.
const SEED_FILE: &str = "key-seed";
/// Minimum length of a seed. 32 hexadecimal digits have 128 bits.
const SEED_BYTES_MIN: usize = 32;
/// Maximum number of characters of a machine's name in its ID.
const MACHINE_CHARS_MAX: usize = 80;

/// The kind of a derived key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// A host key for DH-HMAC-CHAP.
    Dhchap,
    /// A pre-shared key for TLS.
    Tls,
}

impl KeyKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Dhchap, Self::Tls];

    /// Returns the name used on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Dhchap => "dhchap",
            Self::Tls => "tls",
        }
    }
}

/// The long-lived secret of a machine or of a controller.
#[derive(Clone, Debug)]
pub struct KeySeed {
    agreement: AgreementKey,
    signing: SigningKey,
}

impl KeySeed {
    /// Uses random text as a seed.
    pub fn new(text: &[u8]) -> Result<Self> {
        if text.trim_ascii().len() < SEED_BYTES_MIN {
            let cause = format!("it must have at least {SEED_BYTES_MIN} random characters");
            return Err(Error::new(ErrorKind::Invalid, "use the seed of host keys", cause));
        }
        Ok(Self {
            agreement: AgreementKey::new(text.trim_ascii()),
            signing: SigningKey::new(text.trim_ascii()),
        })
    }

    /// Reads a seed from a file.
    pub fn read(path: &Path) -> Result<Self> {
        Self::new(&ashlar_client::credentials::read(path).map_err(|error| Error::io("read", path, error))?)
    }

    /// Reads the seed of this machine from `state_dir`, or generates and persists one.
    pub fn load(state_dir: &Path) -> Result<Self> {
        let random = format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple());
        create_secret(state_dir, SEED_FILE, &random)?;
        Self::read(&state_dir.join(SEED_FILE))
    }

    /// Returns the public value in hexadecimal.
    pub fn public_text(&self) -> String {
        hex::encode(self.agreement.public_value())
    }

    /// Returns the key with which the machine proves itself as a member of shares.
    pub fn signing_key(&self) -> &SigningKey {
        &self.signing
    }

    /// Returns the public half of [`Self::signing_key`].
    pub fn member_key(&self) -> MemberKey {
        MemberKey(self.signing.public_key())
    }

    /// Returns the ID of the machine that has this seed.
    pub fn node_id(&self, machine: &HostId) -> NodeId {
        let machine = machine.to_string().chars().take(MACHINE_CHARS_MAX).collect();
        NodeId { machine, public: self.agreement.public_value(), member_key: self.member_key() }
    }

    /// As the controller, derives the key of `node`.
    pub fn keys_for(&self, node: &NodeId, kind: KeyKind) -> Result<HostKeys> {
        self.derive(Some(node.public), &node.host(), kind)
    }

    /// As the machine `host`, derives its key from the controller's [public text](Self::public_text).
    pub fn own_keys(&self, host: &HostId, controller: &str, kind: KeyKind) -> Result<HostKeys> {
        self.derive(parse_public(controller), host, kind)
    }

    fn derive(&self, peer: Option<PublicValue>, host: &HostId, kind: KeyKind) -> Result<HostKeys> {
        let purpose = format!("ashlar {} key of {host}", kind.as_str());
        let bytes = peer.and_then(|peer| self.agreement.derive(&peer, &purpose)).ok_or_else(|| {
            Error::new(
                ErrorKind::Invalid,
                format!("derive the key of host {host}"),
                "a public value is invalid",
            )
        })?;
        Ok(match kind {
            KeyKind::Dhchap => {
                HostKeys { dhchap: Some(DhchapSecret::from_random(&bytes)), ..HostKeys::default() }
            }
            KeyKind::Tls => HostKeys { tls: Some(TlsSecret::from_random(&bytes)), ..HostKeys::default() },
        })
    }
}

fn parse_public(text: &str) -> Option<PublicValue> {
    hex::decode(text).ok()?.try_into().ok()
}

/// The ID under which an orchestrator knows a machine: `MACHINE:KEYS`. `KEYS` is its public value and then its member key, in
/// hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeId {
    machine: String,
    public: PublicValue,
    member_key: MemberKey,
}

impl NodeId {
    /// Returns the key with which the machine takes part in shares.
    pub fn member_key(&self) -> MemberKey {
        self.member_key
    }

    /// Returns the identity under which the machine uses volumes.
    pub fn host(&self) -> HostId {
        // A dot would put the host into a project.
        let readable = self.machine.replace('.', "-");
        let unique = hash(&self.to_string()).simple();
        let text = format!("{readable:.30}{}{unique}", self.machine_tag());
        text.parse().expect("it is neither empty nor too long")
    }

    /// Returns the part of its host's name that only the machine's name determines, whatever the seed.
    pub(crate) fn machine_tag(&self) -> String {
        format!("-{:016x}-", hash(&self.machine).as_u64_pair().1)
    }

    /// Returns the name that a storage node on the same machine has by default.
    pub fn storage_node(&self) -> String {
        let is_nonce = |end: &str| end.len() == 15 && end.bytes().all(|byte| byte.is_ascii_hexdigit());
        let generated = self.machine.rsplit_once('-').filter(|(_, end)| is_nonce(end));
        let host_name = generated.map_or(self.machine.as_str(), |(host_name, _)| host_name);
        host_name.split('.').next().unwrap_or_default().to_ascii_lowercase()
    }
}

impl FromStr for NodeId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (machine, keys) = text.rsplit_once(':')?;
            let (public, member_key) = keys.split_at_checked(keys.len() / 2)?;
            let public = parse_public(public)?;
            let member_key = MemberKey(parse_public(member_key)?);
            let is_valid = (1..=MACHINE_CHARS_MAX).contains(&machine.chars().count());
            Some(Self { machine: is_valid.then(|| machine.to_owned())?, public, member_key })
        };
        parse().ok_or_else(|| {
            Error::new(ErrorKind::NotFound, format!("find node `{text:.200}`"), "no machine has such an ID")
        })
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.machine, hex::encode(self.public), hex::encode(self.member_key.0))
    }
}
