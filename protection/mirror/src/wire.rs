//! The messages between clusters. A remote is authenticated, but not trusted to send valid ones.
//!
//! A request is JSON. A response is one line of JSON, followed by the data of a read. Clusters are upgraded
//! separately, so a later release may add requests, but must not change these.

use std::collections::BTreeSet;

use ashlar_api::{ExtentView, Health};
use ashlar_control::service::{Diff, TRANSFER_BYTES_MAX};
use ashlar_state::{
    ApiErrorKind, FAILURE_BYTES_MAX, GroupDescription, KeyRing, MIRRORED_VOLUMES_MAX, MIRRORS_MAX,
    MirrorRole, Name, PointLayout, RECOVERY_POINTS_MAX, Reason, Remote, SecretHash, VOLUME_BYTES_MAX,
};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Maximum size of a response, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of extents in a page of changes.
pub(crate) const PAGE_EXTENTS_MAX: usize = 4096;
/// The unit in which zeros are omitted from a response.
pub(crate) const BLOCK_BYTES: usize = 4096;
const POINT_PREFIX: &str = ashlar_state::RecoveryPoint::NAME_PREFIX;

/// A request. `id` names a mirror, and `volume` is the key of one of its volumes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Redeems a pairing token, and describes the caller.
    Pair(Remote),
    Health,
    /// Asks for the certificates of the remote's authorities.
    Authorities,
    /// Makes the remote ask the caller for its [`Self::Authorities`], and trust exactly those.
    UpdateAuthorities,
    /// Asks for one side, or for all sides, of the mirrors with the caller.
    Sides {
        id: Option<Uuid>,
    },
    /// Fails unless the remote can create encrypted groups.
    CheckEncryption,
    /// Creates an empty replica.
    Invite {
        id: Uuid,
        group: Name,
        interval_ms: u64,
    },
    Layout {
        id: Uuid,
        point: Name,
        base: Option<Name>,
    },
    /// Asks a primary for the labels, targets and hosts of its group.
    Description {
        id: Uuid,
    },
    Changes {
        id: Uuid,
        point: Name,
        base: Option<Name>,
        volume: Uuid,
        offset_bytes: u64,
    },
    Read {
        id: Uuid,
        point: Name,
        volume: Uuid,
        extents: Vec<ExtentView>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response {
    Done,
    Health(Health),
    /// One or two certificates, in DER encoding.
    Authorities(Vec<Vec<u8>>),
    /// The digest of the caller's authorities that the remote now trusts.
    Trusted(SecretHash),
    Sides(Vec<Side>),
    /// Has the age of the point instead of its time, because the clocks of two clusters may differ.
    Layout {
        layout: PointLayout,
        age_ms: u64,
    },
    Description(Box<GroupDescription>),
    Changes(Diff),
    #[serde(skip)]
    Data(Vec<u8>),
}

/// What one side of a mirror reports to the other. The fields are those of its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Side {
    pub id: Uuid,
    pub role: MirrorRole,
    pub points: Vec<Name>,
    pub interval_ms: u64,
    pub is_paused: bool,
    pub is_final: bool,
    pub has_diverged: bool,
    pub failure: Option<String>,
    pub transfer_bytes: Option<u64>,
}

impl Side {
    /// Returns true if a replica should follow this side.
    pub fn is_source(&self) -> bool {
        matches!(self.role, MirrorRole::Primary | MirrorRole::HandingOver)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Header {
    Ok(Response),
    Error {
        kind: ApiErrorKind,
        cause: String,
    },
    /// The blocks follow, except for those with the indexes in `zeros`.
    Data {
        length_bytes: usize,
        zeros: BTreeSet<usize>,
    },
}

pub(crate) fn point_name(id: Uuid) -> Name {
    Name::parse(&format!("{POINT_PREFIX}{}", id.simple())).expect("it is a valid name")
}

/// Returns the unique part of `name`, if that is the name of a recovery point.
pub(crate) fn point_suffix(name: &Name) -> Option<&str> {
    let suffix = name.as_str().strip_prefix(POINT_PREFIX)?;
    (suffix.len() == 32 && Uuid::try_parse(suffix).is_ok()).then_some(suffix)
}

pub(crate) fn invalid_response() -> Reason {
    Reason::new(ApiErrorKind::Failed, "the remote has sent an invalid response")
}

/// Makes the text of a remote fit for logs and terminals.
pub(crate) fn printable(text: &str) -> String {
    text.chars().take(FAILURE_BYTES_MAX).map(|it| if it.is_ascii_graphic() { it } else { ' ' }).collect()
}

pub(crate) fn decode_request(bytes: &[u8]) -> Result<Request, Reason> {
    // The parser's message could quote a secret.
    let cause = "the request is malformed, or needs a later release";
    serde_json::from_slice(bytes).map_err(|_| Reason::new(ApiErrorKind::Invalid, cause))
}

pub(crate) fn encode_response(response: Result<Response, Reason>) -> Vec<u8> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let line = |header: Header| {
        let mut bytes = serde_json::to_vec(&header).expect("a header has no fallible values");
        bytes.push(b'\n');
        bytes
    };
    let data = match response {
        Ok(Response::Data(data)) => data,
        Ok(other) => return line(Header::Ok(other)),
        // The hint is omitted, because it may name other groups.
        Err(Reason { kind, cause, .. }) => return line(Header::Error { kind, cause }),
    };
    let (zeros, blocks): (Vec<_>, Vec<_>) =
        data.chunks(BLOCK_BYTES).enumerate().partition(|(_, block)| ZEROS.starts_with(block));
    let zeros = zeros.into_iter().map(|(index, _)| index).collect();
    let mut bytes = line(Header::Data { length_bytes: data.len(), zeros });
    bytes.reserve(blocks.len() * BLOCK_BYTES);
    for (_, block) in blocks {
        bytes.extend_from_slice(block);
    }
    bytes
}

pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, Reason> {
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Header>();
    let header = values.next().and_then(Result::ok).ok_or_else(invalid_response)?;
    let rest = bytes[values.byte_offset()..].strip_prefix(b"\n").ok_or_else(invalid_response)?;
    let response = match header {
        Header::Error { kind, cause } => return Err(Reason::new(kind, printable(&cause))),
        Header::Data { length_bytes, zeros } => expand(rest, length_bytes, &zeros).map(Response::Data),
        Header::Ok(mut response) => {
            if let Response::Sides(sides) = &mut response {
                sides.iter_mut().for_each(|side| side.failure = side.failure.as_deref().map(printable));
            }
            if let Response::Description(description) = &mut response
                && let Err(cause) = &mut description.exports
            {
                *cause = printable(cause);
            }
            (rest.is_empty() && is_valid(&response)).then_some(response)
        }
    };
    response.ok_or_else(invalid_response)
}

fn expand(mut blocks: &[u8], length_bytes: usize, zeros: &BTreeSet<usize>) -> Option<Vec<u8>> {
    let mut data = (length_bytes <= TRANSFER_BYTES_MAX).then(|| vec![0; length_bytes])?;
    for (_, target) in data.chunks_mut(BLOCK_BYTES).enumerate().filter(|(index, _)| !zeros.contains(index)) {
        let (block, rest) = blocks.split_at_checked(target.len())?;
        target.copy_from_slice(block);
        blocks = rest;
    }
    blocks.is_empty().then_some(data)
}

fn is_valid(response: &Response) -> bool {
    match response {
        Response::Sides(sides) => {
            let has_valid_points = |side: &Side| {
                side.points.len() <= RECOVERY_POINTS_MAX
                    && side.points.iter().all(|it| point_suffix(it).is_some())
            };
            sides.len() <= MIRRORS_MAX && sides.iter().all(has_valid_points)
        }
        Response::Layout { layout: PointLayout { volumes, .. }, .. } => {
            let keys: BTreeSet<_> = volumes.iter().map(|volume| volume.key).collect();
            let names: BTreeSet<_> = volumes.iter().map(|volume| &volume.name).collect();
            (1..=MIRRORED_VOLUMES_MAX).contains(&volumes.len())
                && (keys.len(), names.len()) == (volumes.len(), volumes.len())
                && volumes.iter().all(|volume| volume.size_bytes <= VOLUME_BYTES_MAX)
        }
        // An empty key ring reveals no wrapped secret, with which a remote could use one of this cluster's.
        Response::Description(description) => description
            .exports
            .iter()
            .flatten()
            .all(|copy| copy.check().is_ok() && copy.revealed(&KeyRing::default()).is_ok()),
        Response::Changes(page) => page.extents.len() <= PAGE_EXTENTS_MAX,
        Response::Authorities(certificates) => (1..=2).contains(&certificates.len()),
        Response::Done | Response::Health(_) | Response::Trusted(_) | Response::Data(_) => true,
    }
}

/// Returns true if `page` is ordered, lies between `offset_bytes` and `size_bytes`, and makes progress.
pub(crate) fn is_valid_page(page: &Diff, offset_bytes: u64, size_bytes: u64) -> bool {
    let end = page.extents.iter().try_fold(offset_bytes, |end, extent| {
        let is_next = extent.offset_bytes >= end && extent.length_bytes > 0;
        extent.offset_bytes.checked_add(extent.length_bytes).filter(|_| is_next)
    });
    end.is_some_and(|end| end <= size_bytes) && page.next_offset_bytes.is_none_or(|next| next > offset_bytes)
}

/// Passes `bytes` to every decoder of this crate, for fuzzing.
///
/// # Panics
/// If a response that was accepted does not survive a round trip.
pub fn decode_any(bytes: &[u8]) {
    let _ = decode_request(bytes);
    let _ = decode_token(&String::from_utf8_lossy(bytes));
    if let Ok(response) = decode_response(bytes) {
        if let Response::Changes(page) = &response {
            is_valid_page(page, 0, VOLUME_BYTES_MAX);
        }
        assert_eq!(decode_response(&encode_response(Ok(response.clone()))), Ok(response));
    }
}

/// Returns the issuer of a token. The error never quotes the token.
pub(crate) fn decode_token(text: &str) -> Result<Remote, Reason> {
    let json = text.trim().strip_prefix(TOKEN_PREFIX).and_then(|rest| URL_SAFE_NO_PAD.decode(rest).ok());
    let issuer = json.and_then(|json| serde_json::from_slice::<Remote>(&json).ok());
    issuer.filter(|issuer| issuer.check().is_ok()).ok_or_else(|| {
        Reason::new(ApiErrorKind::Invalid, "the pairing token is malformed")
            .hint("copy the whole output of `ashlar remote token` from the other cluster")
    })
}

pub(crate) const TOKEN_PREFIX: &str = "ashlar-pair-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_omitted_and_a_wrong_length_is_detected() {
        let data = [vec![0; 8192], vec![b'\n'; 4096], vec![0; 4096], vec![7; 512]].concat();
        let bytes = encode_response(Ok(Response::Data(data.clone())));
        assert!(bytes.len() < 4096 + 512 + 100);
        assert_eq!(decode_response(&bytes), Ok(Response::Data(data)));
        assert_eq!(decode_response(&bytes[..bytes.len() - 1]), Err(invalid_response()));
        assert_eq!(decode_response(&[bytes, vec![0]].concat()), Err(invalid_response()));
        let huge = b"{\"data\":{\"length_bytes\":99999999999999,\"zeros\":[]}}\n";
        assert_eq!(decode_response(huge), Err(invalid_response()));
    }

    #[test]
    fn errors_lose_their_hint_and_control_characters() {
        let bytes = encode_response(Err(Reason::new(ApiErrorKind::Limit, "a\u{1b}b").hint("other groups")));
        assert_eq!(decode_response(&bytes), Err(Reason::new(ApiErrorKind::Limit, "a b")));
    }

    #[test]
    fn description_must_be_consistent_and_have_no_wrapped_secret() {
        let valid = include_str!("../../../fuzz/corpus/mirror_message/description");
        assert!(matches!(decode_response(valid.as_bytes()), Ok(Response::Description(_))));
        decode_any(valid.as_bytes());
        for (from, to) in [
            (r#""a-plain-secret""#, r#"{"master_key":"0000000000000000","ciphertext":"00"}"#),
            (r#""hosts":["h"]"#, r#""hosts":["unknown"]"#),
            (r#""name":"h""#, r#""name":"other""#),
            (r#""created_ms":0"#, r#""created_ms":0,"provenance":{"remote":"x"}"#),
            (r#""volumes":{"1""#, r#""volumes":{"0""#),
            (r#""app""#, r#""a b""#),
        ] {
            assert_eq!(decode_response(valid.replace(from, to).as_bytes()), Err(invalid_response()), "{to}");
        }
    }

    #[test]
    fn pages_must_be_ordered_and_make_progress() {
        let check = |extents: &[(u64, u64)], next_offset_bytes| {
            let extents =
                extents.iter().map(|&(offset_bytes, length_bytes)| ExtentView { offset_bytes, length_bytes });
            is_valid_page(&Diff { extents: extents.collect(), next_offset_bytes }, 10, 100)
        };
        assert!(check(&[(10, 5), (20, 80)], None) && check(&[], Some(11)));
        assert!(!check(&[], Some(10)) && !check(&[(20, 5), (24, 1)], None));
        for extent in [(9, 5), (10, 0), (10, 91), (10, u64::MAX)] {
            assert!(!check(&[extent], None), "{extent:?}");
        }
    }

    #[test]
    fn the_schema_of_the_messages_is_stable() {
        use ashlar_sim::schema::{assert_schema, schema_of};
        assert_schema(&[schema_of::<Request>(), schema_of::<Header>()].concat(), include_str!("wire.schema"));
    }
}
