//! Authentication Send and Receive (Base, sections 6.1 and 6.2), and the messages of DH-HMAC-CHAP (Base,
//! sections 8.13.4 and 8.13.5).

use ashlar_crypto::dh::Group;
use ashlar_crypto::dhchap::Challenge;
use ashlar_crypto::interchange::Hash;

use super::Sqe;
use super::sqe::{admin, fabrics};

/// AUTHREQ.ATR in DW0 of the Connect response: the queue must authenticate.
pub const AUTHENTICATION_REQUIRED: u32 = 1 << 17;
/// CDW10 of both commands: SECP E9h, SPSP1 01h, SPSP0 01h and a reserved byte. CDW11 has the data length.
pub const SECURITY_PROTOCOL: u32 = 0xE901_0100;
/// Maximum data length of Authentication Send. The longest DH-HMAC-CHAP message has 1168 bytes.
pub const MESSAGE_BYTES_MAX: u32 = 4096;

// AUTH_TYPE and AUTH_ID.
const NEGOTIATE: [u8; 2] = [0, 0];
const FAILURE2: [u8; 2] = [0, 0xF0];
const FAILURE1: [u8; 2] = [0, 0xF1];
const CHALLENGE: [u8; 2] = [1, 1];
const REPLY: [u8; 2] = [1, 2];
const SUCCESS1: [u8; 2] = [1, 3];
const SUCCESS2: [u8; 2] = [1, 4];

/// AuthID of DH-HMAC-CHAP in a protocol descriptor.
const DHCHAP: u8 = 1;
const DESCRIPTOR_BYTES: usize = 64;
/// The size of each list of identifiers in a protocol descriptor.
const LIST_BYTES: usize = 30;
/// RCODE: the only reason code that is defined.
const AUTHENTICATION_FAILURE: u8 = 1;

impl Sqe {
    /// Returns true for Authentication Send and Authentication Receive.
    #[must_use]
    pub fn is_authentication(&self) -> bool {
        self.opcode == admin::FABRICS
            && matches!(self.fabrics_type(), fabrics::AUTHENTICATION_SEND | fabrics::AUTHENTICATION_RECEIVE)
    }
}

/// The reason code explanation (RCODEEX) of a failure message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Explanation(pub u8);

impl Explanation {
    /// The response is wrong.
    pub const FAILED: Self = Self(1);
    /// No offered protocol is usable.
    pub const PROTOCOL: Self = Self(2);
    /// The parties disagree on secure channel concatenation.
    pub const CONCATENATION: Self = Self(3);
    /// No offered hash function is usable.
    pub const HASH: Self = Self(4);
    /// No offered Diffie-Hellman group is usable.
    pub const GROUP: Self = Self(5);
    /// The message is malformed.
    pub const PAYLOAD: Self = Self(6);
    /// The message is not the expected one.
    pub const MESSAGE: Self = Self(7);

    /// Returns a description for the operator.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::FAILED => "DH-HMAC-CHAP failed: wrong key",
            Self::PROTOCOL => "DH-HMAC-CHAP failed: not offered, or not configured for the host",
            Self::CONCATENATION => "DH-HMAC-CHAP failed: secure channel concatenation is not supported",
            Self::HASH => "DH-HMAC-CHAP failed: no offered hash function is strong enough",
            Self::GROUP => "DH-HMAC-CHAP failed: no offered Diffie-Hellman group is strong enough",
            Self::PAYLOAD => "DH-HMAC-CHAP failed: invalid message",
            _ => "DH-HMAC-CHAP failed: unexpected message",
        }
    }
}

/// The contents of DH-HMAC-CHAP_Reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostReply {
    /// R1.
    pub response: Vec<u8>,
    /// C2, if the controller must prove its key too.
    pub challenge: Option<Challenge>,
    /// The host's Diffie-Hellman value.
    pub public_value: Vec<u8>,
}

/// An authentication message, without its transaction identifier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The host starts a transaction. Decoding omits unknown identifiers.
    Negotiate {
        /// The offered hash functions: at most 30.
        hashes: Vec<Hash>,
        /// The offered groups: at most 30.
        groups: Vec<Group>,
    },
    /// The controller challenges the host.
    Challenge {
        /// The selected hash function.
        hash: Hash,
        /// The selected group.
        group: Group,
        /// C1.
        challenge: Challenge,
        /// The controller's Diffie-Hellman value.
        public_value: Vec<u8>,
    },
    /// The host responds.
    Reply(HostReply),
    /// The controller accepts the host.
    Success1 {
        /// HL.
        digest_bytes: u8,
        /// R2, if the host sent a challenge.
        response: Option<Vec<u8>>,
    },
    /// The host accepts the controller.
    Success2,
    /// The controller ends the transaction.
    Failure1(Explanation),
    /// The host ends the transaction.
    Failure2(Explanation),
}

/// Returns the transaction identifier (T_ID) of a message, or 0 if the message is too short.
#[must_use]
pub fn transaction_of(message: &[u8]) -> u16 {
    message.get(4..6).map_or(0, |field| u16::from_le_bytes([field[0], field[1]]))
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, len: usize) -> Result<&'a [u8], Explanation> {
        self.0.split_off(..len).ok_or(Explanation::PAYLOAD)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Explanation> {
        self.bytes(N)?.try_into().map_err(|_| Explanation::PAYLOAD)
    }
}

impl Message {
    /// Decodes a message, and ignores any bytes that follow it.
    ///
    /// # Errors
    /// The explanation with which to fail the transaction.
    pub fn decode(bytes: &[u8]) -> Result<Self, Explanation> {
        let mut reader = Reader(bytes);
        let header: [u8; 8] = reader.array()?;
        let digest_bytes = usize::from(header[6]);
        match [header[0], header[1]] {
            NEGOTIATE => {
                let [.., concatenation, descriptors] = header;
                let message = Self::decode_offer(reader.bytes(usize::from(descriptors) * DESCRIPTOR_BYTES)?)?;
                if concatenation == 0 { Ok(message) } else { Err(Explanation::CONCATENATION) }
            }
            CHALLENGE => {
                let [hash, group] = reader.array()?;
                let hash = Hash::from_id(hash).filter(|hash| hash.digest_bytes() == digest_bytes);
                let value_bytes = usize::from(u16::from_le_bytes(reader.array()?));
                let sequence = u32::from_le_bytes(reader.array()?);
                Ok(Self::Challenge {
                    hash: hash.ok_or(Explanation::HASH)?,
                    group: Group::from_id(group).ok_or(Explanation::GROUP)?,
                    challenge: Challenge { sequence, value: reader.bytes(digest_bytes)?.to_vec() },
                    public_value: reader.bytes(value_bytes)?.to_vec(),
                })
            }
            REPLY => {
                let [has_challenge, _] = reader.array()?;
                let value_bytes = usize::from(u16::from_le_bytes(reader.array()?));
                let sequence = u32::from_le_bytes(reader.array()?);
                let response = reader.bytes(digest_bytes)?.to_vec();
                // The field of C2 is present even if it is not valid.
                let value = reader.bytes(digest_bytes)?.to_vec();
                let challenge = (has_challenge != 0).then_some(Challenge { sequence, value });
                Ok(Self::Reply(HostReply {
                    response,
                    challenge,
                    public_value: reader.bytes(value_bytes)?.to_vec(),
                }))
            }
            SUCCESS1 => {
                let [has_response, ..] = reader.array::<8>()?;
                let response =
                    if has_response == 0 { None } else { Some(reader.bytes(digest_bytes)?.to_vec()) };
                Ok(Self::Success1 { digest_bytes: header[6], response })
            }
            SUCCESS2 => Ok(Self::Success2),
            FAILURE1 => Ok(Self::Failure1(Explanation(header[7]))),
            FAILURE2 => Ok(Self::Failure2(Explanation(header[7]))),
            _ => Err(Explanation::MESSAGE),
        }
    }

    fn decode_offer(descriptors: &[u8]) -> Result<Self, Explanation> {
        if descriptors.is_empty() {
            return Err(Explanation::PAYLOAD);
        }
        let descriptor = descriptors.chunks(DESCRIPTOR_BYTES).find(|descriptor| descriptor[0] == DHCHAP);
        let mut reader = Reader(descriptor.ok_or(Explanation::PROTOCOL)?);
        let [_, _, hash_count, group_count] = reader.array()?;
        let hashes = Reader(reader.bytes(LIST_BYTES)?).bytes(usize::from(hash_count))?;
        let groups = reader.bytes(usize::from(group_count))?;
        Ok(Self::Negotiate {
            hashes: hashes.iter().copied().filter_map(Hash::from_id).collect(),
            groups: groups.iter().copied().filter_map(Group::from_id).collect(),
        })
    }

    /// Encodes the message for the transaction with the identifier `transaction`.
    #[must_use]
    pub fn encode(&self, transaction: u16) -> Vec<u8> {
        let message = |kind: [u8; 2], fields: &[&[u8]]| {
            [&kind[..], &[0, 0], &transaction.to_le_bytes(), &fields.concat()].concat()
        };
        match self {
            Self::Negotiate { hashes, groups } => {
                let hash_ids: [u8; LIST_BYTES] =
                    std::array::from_fn(|at| hashes.get(at).map_or(0, |it| *it as u8));
                let group_ids: [u8; LIST_BYTES] =
                    std::array::from_fn(|at| groups.get(at).map_or(0, |it| *it as u8));
                message(
                    NEGOTIATE,
                    &[&[0, 1, DHCHAP, 0, hashes.len() as u8, groups.len() as u8], &hash_ids, &group_ids],
                )
            }
            Self::Challenge { hash, group, challenge, public_value } => message(
                CHALLENGE,
                &[
                    &[challenge.value.len() as u8, 0, *hash as u8, *group as u8],
                    &(public_value.len() as u16).to_le_bytes(),
                    &challenge.sequence.to_le_bytes(),
                    &challenge.value,
                    public_value,
                ],
            ),
            Self::Reply(HostReply { response, challenge, public_value }) => {
                let absent = Challenge { sequence: 0, value: vec![0; response.len()] };
                let Challenge { sequence, value } = challenge.as_ref().unwrap_or(&absent);
                message(
                    REPLY,
                    &[
                        &[response.len() as u8, 0, u8::from(challenge.is_some()), 0],
                        &(public_value.len() as u16).to_le_bytes(),
                        &sequence.to_le_bytes(),
                        response,
                        value,
                        public_value,
                    ],
                )
            }
            Self::Success1 { digest_bytes, response } => message(
                SUCCESS1,
                &[
                    &[*digest_bytes, 0, u8::from(response.is_some())],
                    &[0; 7],
                    response.as_deref().unwrap_or_default(),
                ],
            ),
            Self::Success2 => message(SUCCESS2, &[&[0; 10]]),
            Self::Failure1(explanation) => message(FAILURE1, &[&[AUTHENTICATION_FAILURE, explanation.0]]),
            Self::Failure2(explanation) => message(FAILURE2, &[&[AUTHENTICATION_FAILURE, explanation.0]]),
        }
    }
}
