//! The cluster's identity, tokens and nodes, and what belongs to each node.

use crate::testing::*;
use crate::*;

fn token(text: &str, secret: &str, node: Option<NodeId>) -> Action {
    let hash = SecretHash::of(secret.as_bytes());
    Action::CreateToken(NewToken {
        id: id_of(secret),
        name: name(text),
        role: Role::Admin,
        project: None,
        hash,
        node,
        expires_at_ms: None,
    })
}

fn join_token(secret: &str, expires_at_ms: u64) -> Action {
    Action::CreateJoinToken { hash: SecretHash::of(secret.as_bytes()), expires_at_ms, reusable: false }
}

#[test]
fn cluster_is_initialized_once_and_hides_its_key() {
    let (mut state, init) = (State::default(), Action::InitCluster(new_cluster("one")));
    let empty = Cluster { ca_certificate: Vec::new(), ..new_cluster("one") };
    assert_eq!(expect_error(&mut state, Action::InitCluster(empty)).kind, ApiErrorKind::Invalid);
    assert_eq!(run(&mut state, [init.clone()]), [Event::ClusterInitialized]);
    assert_eq!(run(&mut state, [init.clone()]), []);
    assert_eq!(expect_error(&mut state, Action::InitCluster(new_cluster("two"))).kind, ApiErrorKind::Exists);
    let key = state.membership().cluster().unwrap().ca_key.plain().unwrap();
    let shown = format!("{state:?} {init:?} {key:?}");
    assert!(!shown.contains(&format!("{:?}", key.expose())) && !shown.contains(&hex::encode(key.expose())));
    assert_eq!(State::decode(&state.encode()).unwrap().membership().cluster(), Some(&new_cluster("one")));
}

#[test]
fn tokens_are_found_by_hash_until_revoked_or_replaced() {
    let mut state = State::default();
    let find = |state: &State, secret: &str| {
        let state = State::decode(&state.encode()).unwrap();
        state.tokens().by_hash(&SecretHash::of(secret.as_bytes())).map(|token| token.name.to_string())
    };
    run(&mut state, [token("ci", "a", None), token("own", "b", Some(N1))]);
    for (action, kind) in [
        (token("ci", "c", None), ApiErrorKind::Exists),
        (token("ci", "c", Some(N1)), ApiErrorKind::Exists),
        (token("other", "a", None), ApiErrorKind::Exists),
        (token("other", "c", Some(N2)), ApiErrorKind::NotFound),
        (Action::RevokeToken { token: name("other") }, ApiErrorKind::NotFound),
    ] {
        assert_eq!(expect_error(&mut state, action).kind, kind);
    }
    assert_eq!(find(&state, "a").unwrap(), "ci");
    run(&mut state, [token("own", "c", Some(N1)), Action::RevokeToken { token: name("ci") }]);
    assert_eq!(["a", "b", "c"].map(|secret| find(&state, secret)), [None, None, Some("own".into())]);
    assert_eq!(state.history().revision(), 0);

    run(&mut state, (0..TOKENS_MAX).map(|number| token(&format!("t{number}"), &format!("t{number}"), None)));
    assert_eq!(expect_error(&mut state, token("more", "d", None)).kind, ApiErrorKind::Limit);
    run(&mut state, [token("own", "d", Some(N1))]);
}

#[test]
fn join_token_admits_one_key_until_it_expires() {
    let mut state = cluster_of(1);
    state.begin_incarnation(N1, 1);
    run(&mut state, [join_token("s", TIME_MS + 10), join_token("t", TIME_MS + 10)]);
    let mut join = |secret: &str, node: NewNode, delay_ms: u64| {
        let action = Action::JoinNode { token: SecretHash::of(secret.as_bytes()), node };
        let result = state.apply(&Command { time_ms: TIME_MS + delay_ms, action });
        result.map_err(|error| error.cause)
    };
    let refused = |error: JoinError| Err(error.to_string());
    assert_eq!(join("x", new_node(N2), 0), refused(JoinError::UnknownToken));
    assert_eq!(join("s", new_node(N2), 10), refused(JoinError::TokenExpired));
    assert_eq!(join("s", NewNode { name: name("n1"), ..new_node(N2) }, 0), refused(JoinError::NameTaken));
    assert_eq!(join("s", NewNode { id: id_of("n1"), ..new_node(N2) }, 0), refused(JoinError::AlreadyMember));
    assert_eq!(join("s", NewNode { node_id: N1, ..new_node(N2) }, 0), refused(JoinError::AlreadyMember));
    assert_eq!(join("s", new_node(N2), 9), Ok(vec![Event::NodeJoined { node: N2 }]));
    assert_eq!(join("s", NewNode { node_id: N3, ..new_node(N2) }, 9), Ok(vec![]));
    assert_eq!(join("s", new_node(N2), 10), refused(JoinError::TokenExpired));
    assert_eq!(join("s", new_node(N3), 0), refused(JoinError::TokenUsed));
    let same_key = NewNode { public_key: new_node(N2).public_key, ..new_node(N3) };
    assert_eq!(join("t", same_key, 0), refused(JoinError::AlreadyMember));
    assert_eq!(Vec::from_iter(state.membership().nodes().keys().copied()), [N1, N2]);
}

const REUSABLE: SecretHash = SecretHash([9; 32]);

fn reusable_token() -> Action {
    Action::CreateJoinToken { hash: REUSABLE, expires_at_ms: TIME_MS + 10, reusable: true }
}

#[test]
fn reusable_token_admits_distinct_nodes_until_it_expires() {
    let mut state = cluster_of(1);
    state.begin_incarnation(N1, 1);
    run(&mut state, [reusable_token()]);
    let mut join = |node: NewNode, delay_ms: u64| {
        let action = Action::JoinNode { token: REUSABLE, node };
        state.apply(&Command { time_ms: TIME_MS + delay_ms, action }).map_err(|error| error.cause)
    };
    let refused = |error: JoinError| Err(error.to_string());
    assert_eq!(join(new_node(N2), 0), Ok(vec![Event::NodeJoined { node: N2 }]));
    assert_eq!(join(NewNode { name: name("n1"), ..new_node(N3) }, 0), refused(JoinError::NameTaken));
    assert_eq!(join(NewNode { name: name("n3"), ..new_node(N1) }, 0), refused(JoinError::AlreadyMember));
    assert_eq!(join(new_node(N3), 10), refused(JoinError::TokenExpired));
    assert_eq!(join(new_node(N3), 9), Ok(vec![Event::NodeJoined { node: N3 }]));

    // A joiner whose reply was lost gets its id again, also after another node has joined.
    let (state, retry) = (State::decode(&state.encode()).unwrap(), new_node(N2));
    assert_eq!(
        state.membership().check_join(&REUSABLE, &retry.public_key, &retry.name, retry.id, TIME_MS),
        Ok(Some(N2))
    );
    assert_eq!(Vec::from_iter(state.membership().join_tokens()[&REUSABLE].nodes()), [N2, N3]);
}

#[test]
fn join_tokens_are_bounded_and_expired_ones_are_dropped() {
    let mut state = State::default();
    assert_eq!(expect_error(&mut state, join_token("old", TIME_MS)).kind, ApiErrorKind::Invalid);
    for n in 0..JOIN_TOKENS_MAX {
        let (hash, token) = (SecretHash::of(&n.to_le_bytes()), JoinToken::new(TIME_MS + 1, false));
        state.membership.create_join_token(hash, token, TIME_MS).unwrap();
    }
    assert_eq!(expect_error(&mut state, join_token("new", TIME_MS + 5)).kind, ApiErrorKind::Limit);
    state.apply(&Command { time_ms: TIME_MS + 1, action: join_token("new", TIME_MS + 5) }).unwrap();
    assert_eq!(state.membership().join_tokens().len(), 1);
}

#[test]
fn node_updates_are_validated() {
    let mut state = cluster_of(3);
    perform(&mut state, N2, Action::AddDevice(new_device("/d")));
    let update = |node, change| Action::UpdateNode { node, change };
    let label = |value: Option<&str>| NodeChange {
        labels: [(name("rack"), value.map(String::from))].into(),
        ..NodeChange::default()
    };
    let roles =
        |roles: &[NodeRole]| NodeChange { roles: Some(roles.iter().copied().collect()), ..label(None) };
    assert_eq!(run(&mut state, [update(N2, label(Some("a")))]), [Event::NodeChanged { node: N2 }]);
    assert_eq!(run(&mut state, [update(N2, label(Some("a")))]), []);
    assert_eq!(state.membership().find_node(&name("n2")).unwrap().profile.labels[&name("rack")], "a");
    for (action, kind) in [
        (update(NodeId(9), label(None)), ApiErrorKind::NotFound),
        (update(N2, label(Some("a\n"))), ApiErrorKind::Invalid),
        (update(N3, roles(&[])), ApiErrorKind::Invalid),
        (update(N2, roles(&[NodeRole::Control])), ApiErrorKind::InUse),
        (update(N2, NodeChange { name: Some(name("n1")), ..label(None) }), ApiErrorKind::Exists),
        (
            update(N2, NodeChange { public_key: Some(PublicKey([9; 32])), ..label(None) }),
            ApiErrorKind::Conflict,
        ),
    ] {
        assert_eq!(expect_error(&mut state, action).kind, kind);
    }
    run(&mut state, [update(N2, label(None)), update(N3, roles(&[NodeRole::Control]))]);
    assert!(state.membership().nodes()[&N2].profile.labels.is_empty());
    let error = submit(&mut state, N3, Action::AddDevice(new_device("/e"))).unwrap_err();
    assert!(error.cause.contains("storage role"), "{error}");
}

#[test]
fn paths_and_portals_belong_to_a_node() {
    let mut state = cluster_of(2);
    let listen = vec!["0.0.0.0:3260".parse().unwrap()];
    run(&mut state, [Action::CreateTarget(new_target("t"))]);
    for node in [N1, N2] {
        let backing = Backing::Image { path: "/i".into() };
        perform(&mut state, node, Action::AddDevice(device_on(node, "/d")));
        perform(
            &mut state,
            node,
            Action::CreateVolume(NewVolume { backing, ..new_volume(&format!("i{node}")) }),
        );
        perform(&mut state, node, Action::Report(NodeReport::SetPortals { listen: listen.clone() }));
    }
    for (node, tag) in [(N1, 1), (N2, 2)] {
        let state = state.seen_from(node);
        assert_eq!(state.device_at("/d").unwrap().node, node);
        assert_eq!(
            state.catalog().owner_of(state.catalog().image_on(state.local_node(), "/i").unwrap()),
            node
        );
        assert_eq!((state.disks().count(), state.local_volumes().count()), (2, 1));
        assert_eq!(state.portal_tags(&listen), [tag]);
    }
    let disk = device_on(N2, "/d").id;
    perform(&mut state, N1, Action::LocateDisk { disk, path: "/i".into(), identity: None });
    assert_eq!(
        ["i1", "i2"].map(|it| state.catalog().volume(&volume_name(it)).unwrap().displaced),
        [false, true]
    );
}

#[test]
fn check_of_all_groups_ends_with_the_last_report() {
    let mut state = cluster_with_volumes();
    let finish = |failure: Option<&str>| {
        Action::Report(NodeReport::FinishOperation { operation: 1, failure: failure.map(Into::into) })
    };
    assert_eq!(submit(&mut state, N3, Action::CheckGroups { group: None }).unwrap().nodes, [N1, N2].into());
    assert_eq!(submit(&mut state, N3, finish(None)).unwrap_err().kind, ApiErrorKind::Conflict);
    perform(&mut state, N2, finish(Some("bad block")));
    assert_eq!(perform(&mut state, N2, finish(None)), []);
    assert!(
        state.operations().all()[&1].is_running() && state.seen_from(N2).local_operations().next().is_none()
    );
    let mut stopped = state.clone();
    assert_eq!(perform(&mut state, N1, finish(None))[0], Event::OperationEnded { operation: 1 });
    assert_eq!(state.operations().all()[&1].failure(), Some("on node n2: bad block"));
    submit(&mut stopped, N3, Action::CancelOperation { operation: 1 }).unwrap();
    assert_eq!(stopped.operations().all()[&1].state(), OperationState::Failed, "the first outcome is final");

    // Nodes rebuild independently.
    for (node, operation) in [(N1, 2), (N2, 3)] {
        assert_eq!(
            perform(&mut state, node, Action::Report(NodeReport::RebuildReplicas)),
            [Event::RebuildStarted { operation }]
        );
    }
    assert_eq!(
        expect_error(&mut state, Action::CancelOperation { operation: 2 }).kind,
        ApiErrorKind::Conflict
    );
}

#[test]
fn removed_node_keeps_its_data_and_blocks_nothing() {
    let mut state = cluster_with_volumes();
    run(&mut state, [token("own", "s", Some(N2)), Action::CheckGroups { group: Some(name("v2")) }]);
    let snapshot = Action::CreateSnapshot { snapshot: snapshot_name("v2@a"), id: None };
    submit(&mut state, N1, snapshot.clone()).unwrap();
    for node in [N2, N3] {
        assert_eq!(state.remove_node(node, TIME_MS).last(), Some(&Event::NodeRemoved { node }));
        assert_eq!(state.remove_node(node, TIME_MS), []);
        assert_eq!(
            submit(&mut state, node, Action::Report(NodeReport::RebuildReplicas)).unwrap_err().kind,
            ApiErrorKind::NotFound
        );
    }
    assert!(state.membership().nodes()[&N2].removed && !state.membership().nodes().contains_key(&N3));
    assert!(
        state.intents().all().is_empty()
            && state.tokens().all().is_empty()
            && state.membership().join_tokens().is_empty()
    );
    assert!(!state.operations().all()[&1].is_running());
    assert_eq!((state.catalog().usage_of(N2).volumes, state.devices().of_node(N2).count()), (1, 1));
    assert_eq!(submit(&mut state, N1, snapshot).unwrap_err().kind, ApiErrorKind::Unavailable);
    assert!(submit(&mut state, N1, Action::CheckGroups { group: Some(name("v2")) }).is_err());
    assert_eq!(submit(&mut state, N1, Action::CheckGroups { group: None }).unwrap().nodes, [N1].into());
}

#[test]
fn bootstrap_node_of_a_restored_cluster_takes_over_its_former_record() {
    let mut state = cluster_with_volumes();
    let (revision, new_id) = (state.history().revision(), NodeId(1 << 20));
    for node in [N1, N2, N3] {
        state.remove_node(node, TIME_MS);
    }
    state.bootstrap(new_cluster("new"), NewNode { name: name("n2"), ..new_node(new_id) }, TIME_MS).unwrap();
    let state = State::decode(&state.encode()).unwrap().seen_from(new_id);
    let node = state.node().unwrap();
    assert_eq!(
        (node.id, node.removed, node.public_key),
        (id_of("n2"), false, Some(new_node(new_id).public_key))
    );
    assert_eq!(Vec::from_iter(state.local_volumes().map(|volume| volume.name.as_str())), ["v2"]);
    assert_eq!((state.history().revision(), state.local_devices().count()), (revision, 1));
    assert_eq!(
        (state.membership().cluster().unwrap().id, state.membership().nodes().len()),
        (id_of("new"), 2)
    );
}
