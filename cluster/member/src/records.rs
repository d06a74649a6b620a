//! The encodings of this crate, in the primitives of [`ashlar_consensus::codec`].

use std::net::{IpAddr, SocketAddr};

use ashlar_consensus::codec::{Put, Reader, Result, require};
use ashlar_consensus::{DecodeError, MEMBERS_MAX, NodeId, Profile};
use ashlar_peer::{Certificate, Credentials};

/// The size of the largest [`Config::details`](crate::Config::details).
pub const DETAILS_BYTES_MAX: usize = 2048;
/// The largest number of peers of a node: the members that its state lists, and those that have joined since.
pub(crate) const PEERS_MAX: usize = 2 * MEMBERS_MAX;
/// The largest number of [`Contacts`].
pub(crate) const CONTACTS_MAX: usize = 64;
/// The largest number of [`Endorsements`]. They must fit into a [`Grant`] with the contacts.
const ENDORSEMENTS_MAX: usize = 16;
const CERTIFICATE_BYTES_MAX: usize = 16 << 10;
const VERSION: u8 = 100;
/// The flags of a [`Local`].
const HAS_CREDENTIALS: u8 = 1;
const HAS_NEXT_KEY: u8 = 2;

fn put_address(out: &mut Vec<u8>, address: SocketAddr) -> &mut Vec<u8> {
    match address.ip() {
        IpAddr::V4(ip) => out.u8(4).raw(&ip.octets()),
        IpAddr::V6(ip) => out.u8(6).raw(&ip.octets()),
    }
    .raw(&address.port().to_le_bytes())
}

fn read_address(r: &mut Reader<'_>) -> Result<SocketAddr> {
    let ip = match r.u8()? {
        4 => IpAddr::from(r.array::<4>()?),
        6 => IpAddr::from(r.array::<16>()?),
        _ => return Err(DecodeError("unknown IP version")),
    };
    let address = SocketAddr::new(ip, u16::from_le_bytes(r.array()?));
    require(is_connectable(address), "an unspecified address")?;
    Ok(address)
}

/// Returns true if `address` has a specific IP address and port.
pub(crate) fn is_connectable(address: SocketAddr) -> bool {
    !address.ip().is_unspecified() && address.port() != 0
}

fn encode(put: impl FnOnce(&mut Vec<u8>) -> &mut Vec<u8>) -> Vec<u8> {
    let mut out = vec![VERSION];
    put(&mut out);
    out
}

fn decode<T>(bytes: &[u8], read: impl FnOnce(&mut Reader<'_>) -> Result<T>) -> Result<T> {
    Reader::all(bytes, |r| {
        require(r.u8()? == VERSION, "unknown version")?;
        read(r)
    })
}

/// A joiner's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Application {
    pub address: SocketAddr,
    pub profile: Profile,
    pub details: Vec<u8>,
}

impl Application {
    pub fn encode(&self) -> Vec<u8> {
        encode(|out| self.put(out))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, Self::read)
    }

    fn put<'a>(&self, out: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
        self.profile.encode(put_address(out, self.address)).bytes(&self.details)
    }

    fn read(r: &mut Reader<'_>) -> Result<Self> {
        let address = read_address(r)?;
        let profile = Profile::decode(r)?;
        Ok(Self { address, profile, details: r.bytes(DETAILS_BYTES_MAX)?.to_vec() })
    }
}

/// The log entry that redeems a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    /// The hash of the token.
    pub token: [u8; 32],
    /// The joiner's public key.
    pub key: [u8; 32],
    /// The proposer's wall clock, in milliseconds since 1970.
    pub time_ms: u64,
    pub application: Application,
}

impl Admission {
    pub fn encode(&self) -> Vec<u8> {
        encode(|out| self.application.put(out.raw(&self.token).raw(&self.key).u64(self.time_ms)))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| {
            Ok(Self {
                token: r.array()?,
                key: r.array()?,
                time_ms: r.u64()?,
                application: Application::read(r)?,
            })
        })
    }
}

/// The addresses of some members, which a joiner uses until it has the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contacts(pub Vec<(NodeId, SocketAddr)>);

impl Contacts {
    fn put<'a>(&self, out: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
        self.0
            .iter()
            .fold(out.length(self.0.len()), |out, (node, address)| put_address(out.node(*node), *address))
    }

    fn read(r: &mut Reader<'_>) -> Result<Self> {
        (0..r.length(CONTACTS_MAX)?)
            .map(|_| Ok((r.node()?, read_address(r)?)))
            .collect::<Result<_>>()
            .map(Self)
    }
}

/// The public keys of members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster(pub Vec<(NodeId, [u8; 32])>);

impl Roster {
    /// An upper bound on the size of the encoding.
    pub const BYTES_MAX: usize = 16 + 48 * MEMBERS_MAX;

    pub fn encode(&self) -> Vec<u8> {
        encode(|out| {
            self.0.iter().fold(out.length(self.0.len()), |out, (node, key)| out.node(*node).raw(key))
        })
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| {
            (0..r.length(MEMBERS_MAX)?).map(|_| Ok((r.node()?, r.array()?))).collect::<Result<_>>().map(Self)
        })
    }
}

/// The peers that a node asks about, or those of them that were removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeIds(pub Vec<NodeId>);

impl NodeIds {
    /// An upper bound on the size of the encoding.
    pub const BYTES_MAX: usize = 16 + 16 * PEERS_MAX;

    pub fn encode(&self) -> Vec<u8> {
        encode(|out| self.0.iter().fold(out.length(self.0.len()), |out, node| out.node(*node)))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| (0..r.length(PEERS_MAX)?).map(|_| r.node()).collect::<Result<_>>().map(Self))
    }
}

/// An admitting node's signed statement that it has admitted `node` with `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endorsement {
    pub admitting_node: NodeId,
    pub node: NodeId,
    pub key: [u8; 32],
    pub signature: [u8; 64],
}

/// A chain in which each node has admitted the next. The last one is the chain's holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Endorsements(pub Vec<Endorsement>);

impl Endorsements {
    /// Returns the chain of a node that the holder has admitted. A full chain loses its oldest entry.
    pub fn extended(&self, next: Endorsement) -> Self {
        let dropped = self.0.len().saturating_sub(ENDORSEMENTS_MAX - 1);
        Self(self.0[dropped..].iter().cloned().chain([next]).collect())
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for it in &self.0 {
            out.node(it.admitting_node).node(it.node).raw(&it.key).raw(&it.signature);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        const ENTRY_BYTES: usize = 8 + 8 + 32 + 64;
        require(bytes.len() <= ENDORSEMENTS_MAX * ENTRY_BYTES, "too many endorsements")?;
        let read = |entry| {
            Reader::all(entry, |r| {
                Ok(Endorsement {
                    admitting_node: r.node()?,
                    node: r.node()?,
                    key: r.array()?,
                    signature: r.array()?,
                })
            })
        };
        let chain: Vec<_> = bytes.chunks(ENTRY_BYTES).map(read).collect::<Result<_>>()?;
        require(chain.windows(2).all(|pair| pair[0].node == pair[1].admitting_node), "a broken chain")?;
        Ok(Self(chain))
    }
}

/// The answer to an [`Application`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub contacts: Contacts,
    pub endorsements: Endorsements,
}

impl Grant {
    pub fn encode(&self) -> Vec<u8> {
        encode(|out| self.contacts.put(out).raw(&self.endorsements.encode()))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| {
            Ok(Self { contacts: Contacts::read(r)?, endorsements: Endorsements::decode(r.rest())? })
        })
    }
}

/// The evidence from a node's join. Empty for a bootstrap node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinEvidence {
    /// The keys in the join token, which count until the node has a state.
    pub token_keys: Roster,
    pub endorsements: Endorsements,
}

impl JoinEvidence {
    fn encode(&self) -> Vec<u8> {
        if *self == Self::default() {
            return Vec::new();
        }
        encode(|out| out.bytes(&self.token_keys.encode()).raw(&self.endorsements.encode()))
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        decode(bytes, |r| {
            let token_keys = Roster::decode(r.bytes(Roster::BYTES_MAX)?)?;
            let evidence = Self { token_keys, endorsements: Endorsements::decode(r.rest())? };
            require(evidence != Self::default(), "empty evidence").map(|()| evidence)
        })
    }
}

/// The part of the store that is not replicated.
#[derive(Clone)]
pub(crate) struct Local {
    /// The node's secret key.
    pub key: [u8; 32],
    /// The secret key that is to replace it.
    pub next_key: Option<[u8; 32]>,
    /// `None` while a join is unfinished.
    pub credentials: Option<Credentials>,
    pub contacts: Contacts,
    pub evidence: JoinEvidence,
}

impl Local {
    pub fn new(key: [u8; 32], credentials: Option<Credentials>) -> Self {
        Self {
            key,
            next_key: None,
            credentials,
            contacts: Contacts::default(),
            evidence: JoinEvidence::default(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(|out| {
            let flags = HAS_CREDENTIALS * u8::from(self.credentials.is_some())
                + HAS_NEXT_KEY * u8::from(self.next_key.is_some());
            self.contacts.put(out.raw(&self.key)).u8(flags);
            if let Some(key) = &self.next_key {
                out.raw(key);
            }
            if let Some(Credentials { cluster, node, certificate, ca_certificate }) = &self.credentials {
                out.raw(&cluster.0.to_le_bytes()).u64(node.0).bytes(&certificate.0).bytes(&ca_certificate.0);
            }
            out.raw(&self.evidence.encode())
        })
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| {
            let mut local = Self::new(r.array()?, None);
            local.contacts = Contacts::read(r)?;
            let flags = r.u8()?;
            require(flags & !(HAS_CREDENTIALS | HAS_NEXT_KEY) == 0, "unknown flags")?;
            if flags & HAS_NEXT_KEY != 0 {
                local.next_key = Some(r.array()?);
            }
            if flags & HAS_CREDENTIALS != 0 {
                local.credentials = Some(Credentials {
                    cluster: ashlar_peer::ClusterId(r.cluster()?.0),
                    node: ashlar_peer::NodeId(r.node()?.get()),
                    certificate: Certificate(r.bytes(CERTIFICATE_BYTES_MAX)?.to_vec()),
                    ca_certificate: Certificate(r.bytes(CERTIFICATE_BYTES_MAX)?.to_vec()),
                });
            }
            local.evidence = JoinEvidence::decode(r.rest())?;
            Ok(local)
        })
    }
}

/// Identifies one process of a node. It accompanies every Raft frame and every probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    /// Random, so that it differs between copies of a data directory.
    pub nonce: u64,
    pub address: SocketAddr,
}

impl Process {
    pub fn encode(&self) -> Vec<u8> {
        encode(|out| put_address(out.u64(self.nonce), self.address))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes, |r| Ok(Self { nonce: r.u64()?, address: read_address(r)? }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fuzz;

    #[test]
    fn the_largest_grant_fits_into_an_answer() {
        let id = |number| NodeId::new(number).unwrap();
        let endorsements = (1..40).fold(Endorsements::default(), |chain, number| {
            chain.extended(Endorsement {
                admitting_node: id(number),
                node: id(number + 1),
                key: [1; 32],
                signature: [2; 64],
            })
        });
        let contacts = Contacts(vec![(id(1), "[::1]:1".parse().unwrap()); CONTACTS_MAX]);
        let grant = Grant { contacts, endorsements };
        assert!(grant.encode().len() <= ashlar_peer::DETAILS_BYTES_MAX);
        assert_eq!(Grant::decode(&grant.encode()), Ok(grant));
    }

    #[test]
    fn the_corpus_decodes_and_its_truncations_and_edits_cause_no_panic() {
        let check = |bytes: &[u8], is_valid: fn(&[u8]) -> bool| {
            assert!(is_valid(bytes) && !is_valid(&[bytes, &[0]].concat()));
            for at in 0..bytes.len() {
                assert!(!is_valid(&bytes[..at]));
                for value in [0, 1, 6, 0xff] {
                    fuzz(&[&bytes[..at], &[value], &bytes[at + 1..]].concat());
                }
            }
        };
        check(include_bytes!("../fuzz/corpus/member/admission"), |bytes| Admission::decode(bytes).is_ok());
        check(include_bytes!("../fuzz/corpus/member/application"), |bytes| {
            Application::decode(bytes).is_ok()
        });
        check(include_bytes!("../fuzz/corpus/member/contacts"), |bytes| Grant::decode(bytes).is_ok());
        check(include_bytes!("../fuzz/corpus/member/roster"), |bytes| Roster::decode(bytes).is_ok());
        check(include_bytes!("../fuzz/corpus/member/local"), |bytes| Local::decode(bytes).is_ok());
        check(include_bytes!("../fuzz/corpus/member/process"), |bytes| Process::decode(bytes).is_ok());
    }
}
