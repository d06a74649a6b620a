//! Fuzz targets for input from files, disks and the API, as functions. `examples/seeds.rs` writes the
//! corpora.

use ashlar_api::{
    AddDeviceRequest, AllowHostRequest, AnaStateRequest, AttachVolumeRequest, CloneVolumeRequest,
    CreateHostRequest, CreateSnapshotRequest, CreateTargetRequest, CreateTokenRequest, CreateVolumeRequest,
    RestoreSnapshotRequest, TokenSecret, UpdateGroupRequest, UpdateTargetRequest, UpdateVolumeRequest,
};
use ashlar_config::{Bytes, Config, duration};
use ashlar_control::state_copy;
use ashlar_env::reservation::{HostId, ReservationAction, ReservationType};
use ashlar_state::{Command, NodeId, Proposal, SnapshotName, SnapshotVolumeName, State};
use ashlar_volume::Reservations;
use serde_json::Value;

/// Fuzzes the node configuration parser, which must accept the file or return an error, never panic. Each
/// line is also parsed as a size and as a duration.
///
/// # Panics
/// If an error message is malformed, or a value does not round-trip.
pub fn config(data: &[u8]) {
    if let Ok(keys) = ashlar_state::parse_master_keys(data) {
        assert!((1..=ashlar_state::MASTER_KEYS_MAX).contains(&keys.len()));
    }
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Config::parse("node.toml", text) {
        Ok(config) => drop(config.warnings()),
        Err(error) => assert!(error.to_string().starts_with("error: "), "{error}"),
    }
    for line in text.lines() {
        if let Ok(bytes) = line.parse::<Bytes>() {
            assert_eq!(bytes.to_string().parse::<Bytes>().ok(), Some(bytes), "{line}");
        }
        if let Ok(time) = duration::parse(line) {
            assert_eq!(duration::parse(&duration::display(time)).ok(), Some(time), "{line}");
        }
    }
}

/// Fuzzes persisted reservation state. An accepted state must round-trip, as must the result of each action
/// encoded after the first line.
///
/// # Panics
/// If a state does not round-trip, or a failed action changes it.
pub fn reservation_record(data: &[u8]) {
    let (record, actions) = data.iter().position(|byte| *byte == b'\n').map_or((data, &[][..]), |at| {
        let (record, rest) = data.split_at(at);
        (record, &rest[1..])
    });
    let Ok(mut state) = serde_json::from_slice::<Reservations>(record) else { return };
    read_back(&state);
    for action in actions.as_chunks::<4>().0.iter().take(600) {
        let before = state.clone();
        let host = HostId([action[0] & 7; 16]);
        let acted = state.apply(host, self::action(action[1], u64::from(action[2]), action[3]));
        assert!(acted.is_ok() || state == before, "a failed action leaves the state unchanged");
        read_back(&state);
    }
}

fn read_back(state: &Reservations) {
    let text = serde_json::to_vec(state).expect("a record is JSON");
    assert_eq!(&serde_json::from_slice::<Reservations>(&text).expect("serialized values deserialize"), state);
}

fn action(which: u8, key: u64, more: u8) -> ReservationAction {
    use ReservationAction as A;
    let other = u64::from(more >> 4);
    let kind = ReservationType::from_code(1 + (more & 15) % 6).expect("1 to 6");
    let ignore_key = more & 1 != 0;
    let persist = [None, Some(false), Some(true)][usize::from(more >> 1 & 3) % 3];
    match which % 9 {
        0 => A::Register { key: key.max(1), persist },
        1 => A::Unregister { key, ignore_key, persist },
        2 => A::Replace { key, new_key: other.max(1), ignore_key, persist },
        3 => A::Acquire { key, kind },
        4 => A::Preempt { key, victim: other, kind, abort: ignore_key },
        5 => A::Release { key, kind },
        6 => A::Clear { key },
        7 => A::SetPersist(ignore_key),
        _ => A::Report,
    }
}

/// Fuzzes API request bodies and stored commands; the first byte selects the type. Accepted input must
/// round-trip. Commands and proposals, one per line, are applied to a state, which must keep its invariants
/// and remain decodable. The first byte of a proposal's line selects its proposer.
///
/// # Panics
/// If a round trip or an invariant fails.
pub fn api_request(data: &[u8]) {
    // The requests and replies between nodes are JSON too, and have no type byte.
    ashlar_control::service::decode_peer_message(data);
    let Some((&which, body)) = data.split_first() else { return };
    match which % 19 {
        0 => round_trip::<CreateVolumeRequest>(body),
        1 => round_trip::<UpdateVolumeRequest>(body),
        2 => round_trip::<CreateTargetRequest>(body),
        3 => round_trip::<UpdateTargetRequest>(body),
        4 => round_trip::<AttachVolumeRequest>(body),
        5 => round_trip::<AllowHostRequest>(body),
        6 => round_trip::<AnaStateRequest>(body),
        7 => round_trip::<CreateHostRequest>(body),
        8 => {
            if let Ok(state) = State::decode(body) {
                assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&state));
            }
        }
        9 => commands(body),
        10 => round_trip::<UpdateGroupRequest>(body),
        11 => round_trip::<CreateSnapshotRequest>(body),
        12 => round_trip::<RestoreSnapshotRequest>(body),
        13 => round_trip::<CloneVolumeRequest>(body),
        14 => round_trip::<AddDeviceRequest>(body),
        15 => snapshot_names(body),
        16 => round_trip::<CreateTokenRequest>(body),
        18 => state_copy(body),
        _ => {
            if let Ok(token) = TokenSecret::parse(body) {
                assert!(token.expose().as_bytes().eq_ignore_ascii_case(body));
            }
        }
    }
}

/// Decodes `payload` as the first of a device's copy of the state, and as the changes after a valid one.
fn state_copy(payload: &[u8]) {
    let first = state_copy::snapshot(&State::default(), 0).bytes.to_vec();
    for payloads in [vec![payload.to_vec()], vec![first, payload.to_vec()]] {
        if let Ok(state) = state_copy::decode(&payloads) {
            assert_eq!(state_copy::position_of(&payloads), Some(state.position()));
        }
    }
}

/// Checks that snapshot names, one per line, round-trip through parsing and formatting.
fn snapshot_names(body: &[u8]) {
    let Ok(text) = std::str::from_utf8(body) else { return };
    for line in text.lines().take(100) {
        match SnapshotName::parse(line) {
            Ok(name) => assert_eq!(name.to_string(), line),
            // The message quotes two names of 80 characters, and an escaped character takes up to 10 bytes.
            Err(error) => assert!(error.to_string().len() < 2000, "{error}"),
        }
        if let Ok(name) = SnapshotVolumeName::parse(line) {
            assert_eq!(name.to_string(), line);
        }
    }
}

fn round_trip<T>(body: &[u8])
where
    T: serde::de::DeserializeOwned + serde::Serialize + PartialEq + std::fmt::Debug,
{
    if let Ok(request) = serde_json::from_slice::<T>(body) {
        let value: Value = serde_json::to_value(&request).expect("a request is JSON");
        assert_eq!(serde_json::from_value::<T>(value).expect("serialized values deserialize"), request);
    }
}

fn commands(body: &[u8]) {
    let mut state = State::default();
    for line in body.split(|byte| *byte == b'\n').take(100) {
        let before = state.clone();
        let is_applied = if let Ok(command) = Command::decode(line) {
            state.apply(&command).is_ok()
        } else if let Some((proposer, bytes)) = line.split_first()
            && let Ok(proposal) = Proposal::decode(bytes)
        {
            assert_eq!(Proposal::decode(&proposal.encode()).as_ref(), Ok(&proposal));
            state.apply_proposal(NodeId(u64::from(proposer % 4)), &proposal).is_ok()
        } else {
            continue;
        };
        if !is_applied {
            assert_eq!(state, before, "a failed command leaves the state unchanged");
        } else {
            assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&state), "{}", line.escape_ascii());
        }
    }
}
