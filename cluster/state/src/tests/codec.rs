//! The serialized form: determinism, and rejection of invalid input.

use crate::testing::*;
use crate::*;

fn secret(text: &str) -> Option<Secret<ChapSecret>> {
    Some(ChapSecret::parse(text).unwrap().into())
}

fn sample() -> State {
    let mut state = State::default();
    let volume = VolumeId(id_of("shop/db"));
    run(
        &mut state,
        [
            Action::Report(NodeReport::InitNode { id: id_of("node"), name: name("rack1-a") }),
            Action::CreateVolume(new_volume("shop/db")),
            Action::CreateTarget(new_target("vmware")),
            Action::CreateHost(new_host("esx1")),
            Action::AttachVolume { target: name("vmware"), volume: volume_name("shop/db"), nsid: Some(5) },
            Action::AllowHosts { target: name("vmware"), hosts: [name("esx1")].into() },
            Action::SetAnaState {
                target: name("vmware"),
                group: name("shop"),
                state: AnaState::NonOptimized,
            },
            Action::Report(NodeReport::SetReservation { volume, generation: 3, blob: vec![0, 0xff, 7] }),
            Action::AddDevice(new_device("/dev/nvme1n1")),
            Action::AddDevice(new_device("/dev/nvme2n1")),
            Action::CreateVolume(NewVolume { compression: Some(Compression::Lz4), ..log_volume("vm/boot") }),
            Action::CreateSnapshot { snapshot: snapshot_name("vm@a"), id: Some(4) },
            Action::CloneVolume(NewClone {
                id: VolumeId(id_of("vm/test")),
                from: "vm@a".parse().unwrap(),
                name: volume_name("vm/test"),
                is_base: false,
                read_only: false,
            }),
            Action::DrainDevice { device: id_of("/dev/nvme1n1") },
        ],
    );
    state
}

/// Returns the sample state plus a host with mutual CHAP.
fn sample_with_chap() -> State {
    let mut state = sample();
    let host = Action::CreateHost(chap_host("win1", "twelve-chars"));
    let mutual =
        Action::SetChap { host: name("win1"), secret: None, mutual: secret("the-other-way"), user: None };
    run(&mut state, [host, mutual]);
    state
}

#[test]
fn state_round_trips() {
    for state in [State::default(), sample(), sample_with_chap()] {
        let decoded = State::decode(&state.encode()).unwrap();
        assert_eq!(decoded, state);
        assert_eq!(decoded.hash(), state.hash());
        assert_eq!(decoded.catalog().volume_names(), state.catalog().volume_names());
    }
}

/// Golden hashes: the on-disk form must not change by accident.
#[test]
fn golden_state_hashes() {
    // The hashes cover the version number, which also rises for changes of the peer protocol.
    const LAST_CHANGED_IN: u16 = 100;
    assert_eq!(
        [sample(), sample_with_chap()].map(|state| state.limited_to(LAST_CHANGED_IN).hash().to_string()),
        [
            "f35642921a136f63dcecfc1b6cc16755ad7d02cd04dab312f805a148a313cfc6",
            "2fd0b47b8bed4c53a5e517a7775b4aa8acdb5ea6372908f71af1c4bce1bb3469",
        ]
    );
}

#[test]
fn decode_rejects_other_versions_by_their_number_alone() {
    let decode =
        |found: u16| State::decode(format!(r#"{{"format_version":{found},"x":[]}}"#).as_bytes()).unwrap_err();
    // Development builds wrote these.
    for found in 1..CLUSTER_VERSION {
        assert_eq!(decode(found), DecodeError::Older { found });
        assert!(decode(found).to_string().contains("ashlar backup create"));
    }
    assert_eq!(decode(NEXT_VERSION + 1), DecodeError::Newer { found: NEXT_VERSION + 1 });
}

#[test]
fn decode_rejects_a_volume_with_a_mismatched_key() {
    let text = String::from_utf8(sample().encode()).unwrap();
    let changed = text.replacen(&id_of("shop/db").to_string(), &Uuid::nil().to_string(), 1);
    assert!(matches!(State::decode(changed.as_bytes()), Err(DecodeError::Inconsistent(_))));
}

#[test]
fn decode_rejects_inconsistent_states() {
    let text = String::from_utf8(sample_with_chap().encode()).unwrap();
    for (from, to, cause) in [
        ("\"block_size_bytes\":512", "\"block_size_bytes\":513", "block size"),
        ("\"ana_group_id\":1", "\"ana_group_id\":0", "ANA group id 0"),
        ("\"groups\":{\"shop\"", "\"groups\":{\"shap\"", "has no group"),
        ("\"namespaces\":{\"5\"", "\"namespaces\":{\"0\"", "NSID 0"),
        ("\"hosts\":[\"esx1\"]", "\"hosts\":[\"esx2\"]", "unknown host"),
        ("\"non-optimized\"", "\"optimized\"", "optimized"),
        ("\"serial\":\"", "\"serial\":\"x", "serial number"),
        ("\"the-other-way\"", "\"twelve-chars\"", "the same"),
        ("\"iqn\":\"iqn.1998-01.com.vmware:win1\"", "\"nqn\":\"nqn.1998-01.com.vmware:win1\"", "no IQN"),
        ("\"name\":\"vmware\"", "\"name\":\"vmwarf\"", "is stored under the key vmware"),
    ] {
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, text, "{from}");
        match State::decode(changed.as_bytes()) {
            Err(DecodeError::Inconsistent(found)) => assert!(found.contains(cause), "{to}: {found}"),
            other => panic!("{to}: {other:?}"),
        }
    }
}

#[test]
fn decode_rejects_malformed_input() {
    let bytes = sample().encode();
    for length in (0..bytes.len()).step_by(7) {
        assert!(State::decode(&bytes[..length]).is_err(), "{length} bytes");
    }
    let text = String::from_utf8(bytes).unwrap();
    for (from, to) in [
        ("\"applied\":14", "\"applied\":-1"),
        ("\"applied\":14", "\"applied\":14,\"surprise\":1"),
        ("\"name\":\"esx1\"", "\"name\":\"e sx1\""),
        ("\"blob\":\"00ff07\"", "\"blob\":\"00ff0\""),
    ] {
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, text, "{from}");
        assert!(matches!(State::decode(changed.as_bytes()), Err(DecodeError::Malformed(_))), "{to}");
    }
}

#[test]
fn commands_round_trip() {
    let action = Action::Report(NodeReport::SetReservation {
        volume: VolumeId(id_of("db")),
        generation: 9,
        blob: vec![1, 2, 3],
    });
    for action in [
        action,
        Action::CreateVolume(new_volume("db")),
        Action::CreateTarget(new_target("t")),
        Action::AttachVolume { target: name("t"), volume: volume_name("db"), nsid: None },
        Action::AddDevice(NewDevice { size_bytes: None, force: true, ..new_device("/d") }),
        Action::CreateVolume(NewVolume {
            backing: Backing::Log { thick: true },
            compression: Some(Compression::None),
            replicas: Some(2),
            lanes: Some(4),
            ..new_volume("db")
        }),
        Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: Some(u64::MAX) },
        Action::RestoreSnapshot { snapshot: snapshot_name("db@a"), volume: None, force: true },
        Action::CloneVolume(NewClone {
            id: VolumeId(id_of("c")),
            from: "db@a/db".parse().unwrap(),
            name: volume_name("db/c"),
            is_base: false,
            read_only: false,
        }),
        Action::SetGroupPolicy {
            group: name("db"),
            compression: Some(Compression::Lz4),
            replicas: None,
            erasure_code: None,
            min_replicas: None,
            failure_domain: None,
        },
        Action::CreateHost(chap_host("win1", "twelve-chars")),
        Action::SetChap { host: name("win1"), secret: None, mutual: secret("the-other-way"), user: None },
        Action::Report(NodeReport::FinishOperation { operation: 7, failure: Some("stopped".into()) }),
    ] {
        let command = command(action);
        assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    }
}

#[test]
fn reservation_blobs_are_stored_as_lower_case_hex() {
    let decode =
        |blob: &str| serde_json::from_str::<Reservation>(&format!(r#"{{"generation":1,"blob":"{blob}"}}"#));
    let all = Reservation { generation: 1, blob: (0..=255).collect() };
    assert_eq!(serde_json::from_slice::<Reservation>(&serde_json::to_vec(&all).unwrap()).unwrap(), all);
    assert_eq!(serde_json::to_string(&decode("0FA0").unwrap()).unwrap(), r#"{"generation":1,"blob":"0fa0"}"#);
    for invalid in ["0", "0g", "\u{e4}"] {
        assert!(decode(invalid).is_err(), "{invalid:?}");
    }
}

/// Returns a cluster with a token, a portal, an operation, a tombstone and an intent.
fn cluster_sample() -> State {
    let mut state = cluster_with_volumes();
    let token = NewToken {
        id: id_of("t"),
        name: name("t"),
        role: Role::Admin,
        project: None,
        hash: SecretHash([7; 32]),
        node: Some(N2),
        expires_at_ms: None,
    };
    perform(&mut state, N2, Action::CreateToken(token));
    perform(
        &mut state,
        N2,
        Action::Report(NodeReport::SetPortals { listen: vec!["10.0.0.2:3260".parse().unwrap()] }),
    );
    perform(&mut state, N1, Action::CheckGroups { group: None });
    perform(&mut state, N1, Action::CreateVolume(log_volume("v1/other")));
    perform(&mut state, N1, Action::DeleteVolume { volume: volume_name("v1") });
    submit(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name("v2@a"), id: None }).unwrap();
    state
}

/// Returns a cluster with a group and an abandoned node.
fn shared_sample() -> State {
    let mut state = storage_cluster_of(3).limited_to(CLUSTER_VERSION);
    for text in ["db", "old"] {
        perform(&mut state, N2, Action::CreateVolume(volume_in_domain(text, "node")));
    }
    let (group, update) = (state.catalog().groups()[&name("db")].id, LaneUpdate::IssueEpoch { above: 7 });
    perform(&mut state, N2, Action::Report(NodeReport::UpdateLane { group, lane: 0, update }));
    perform(&mut state, N2, Action::DeleteVolume { volume: volume_name("old") });
    state.remove_node(N3, TIME_MS);
    perform(&mut state, N2, Action::ReplaceNode { node: N3 });
    state
}

#[test]
fn stored_form_does_not_change() {
    let stored = include_str!("state.json").trim_end();
    assert_eq!(String::from_utf8(shared_sample().encode()).unwrap(), stored);
    assert_eq!(State::decode(stored.as_bytes()).unwrap(), shared_sample());
    for (from, to, cause) in [
        (r#""number":2,"node":3"#, r#""number":2,"node":1"#, "invalid replica nodes"),
        (r#""number":2"#, r#""number":200"#, "invalid replica nodes"),
        (r#""number":2"#, r#""number":1"#, "invalid replica nodes"),
        (r#""number":2,"node":3"#, r#""number":2,"node":3,"other_nodes":[3]"#, "invalid replica nodes"),
        (r#""number":2,"node":3"#, r#""number":2,"node":3,"role":"spare""#, "invalid replica nodes"),
        (r#"[[0,1,2]]"#, r#"[[0,1]]"#, "invalid replica nodes"),
        (r#"[[0,1,2]]"#, r#"[[0,1,1]]"#, "invalid replica nodes"),
        (r#"[[0,1,2]]"#, r#"[[0,1,200]]"#, "invalid replica nodes"),
        (r#"[[0,1,2]]"#, r#"[]"#, "invalid replica nodes"),
        (r#""last_number":2"#, r#""last_number":255"#, "invalid replica nodes"),
        (
            r#""last_number""#,
            r#""moves":[{"from":99,"to":64,"cause":"heal","bytes":1}],"last_number""#,
            "invalid replica nodes",
        ),
        (r#""min_replicas":2"#, r#""min_replicas":4"#, "minimum of 4"),
        (r#""slot":1"#, r#""slot":0"#, "duplicate slot"),
        (r#""incarnations":{"1""#, r#""incarnations":{"3""#, "no member"),
    ] {
        let result = State::decode(stored.replacen(from, to, 1).as_bytes());
        assert!(matches!(&result, Err(DecodeError::Inconsistent(found)) if found.contains(cause)), "{to}");
    }
}

#[test]
fn decode_rejects_inconsistent_clusters() {
    let text = String::from_utf8(cluster_sample().encode()).unwrap();
    let (deleted, live) = (id_of("v1").to_string(), id_of("v2").to_string());
    for (from, to, cause) in [
        (r#""name":"n2""#, r#""name":"n1""#, "duplicate name"),
        (r#""node_id":2"#, r#""node_id":4"#, "stored under the id 2"),
        (r#""owner":2"#, r#""owner":9"#, "invalid owner"),
        (r#""epoch":2"#, r#""epoch":0"#, "epoch 0"),
        (r#""node":1,"path""#, r#""node":9,"path""#, "not on a storage node"),
        (r#""pending":[1,2]"#, r#""pending":[3]"#, "wrong nodes"),
        (r#""node":2,"group""#, r#""node":9,"group""#, "unknown node"),
        (r#""last_intent":6"#, r#""last_intent":5"#, "invalid number"),
        (&deleted, &live, "tombstone for an existing object"),
    ] {
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, text, "{from}");
        match State::decode(changed.as_bytes()) {
            Err(DecodeError::Inconsistent(found)) => assert!(found.contains(cause), "{to}: {found}"),
            other => panic!("{to}: {other:?}"),
        }
    }
}

/// Each line has the id of the proposer, and a proposal.
#[test]
fn stored_proposals_replay() {
    let mut state = State::default().limited_to(CLUSTER_VERSION);
    for line in include_str!("proposals.txt").lines() {
        let (proposer, text) = line.split_at(1);
        let proposal = Proposal::decode(text.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(proposal.encode()).unwrap(), text);
        assert_ne!(state.apply_proposal(NodeId(proposer.parse().unwrap()), &proposal).unwrap().events, []);
        state.begin_incarnation(N2, 1);
    }
    assert_eq!((state.intents().all().len(), state.tombstones().of(N2).count()), (0, 1));
}
