//! Dedup domains, their block stores, and the operation that optimizes a group.

use crate::testing::*;
use crate::*;

/// Returns a volume of a group in the domain `vms`, with its replicas on distinct nodes.
fn participant(text: &str, replicas: u8) -> NewVolume {
    let dedup = Some(DedupRole::Participant(name("vms")));
    NewVolume { dedup, replicas: Some(replicas), ..volume_in_domain(text, "node") }
}

fn create(state: &mut State, new: NewVolume) {
    perform(state, N1, Action::CreateVolume(new));
}

fn delete(text: &str) -> Action {
    Action::DeleteVolume { volume: volume_name(text) }
}

/// Does the work of the leader, and returns the number of changes.
fn maintain(state: &mut State) -> usize {
    for count in 0..10 {
        assert_eq!(state.check(), Ok(()));
        let id = VolumeId(id_of(&format!("store {}", state.catalog().volumes().len())));
        let Some((action, node)) = state.block_store_changes(|| id).pop() else { return count };
        perform(state, node.unwrap_or(N1), action);
    }
    panic!("the changes do not end");
}

fn store(state: &State) -> &Group {
    state.catalog().block_store(&name("vms")).unwrap().1
}

fn refusal(state: &mut State, action: Action) -> ApiError {
    let error = submit(state, N1, action).map(|_| finish_all(state));
    error.expect_err("the request must fail")
}

#[test]
fn an_unshared_store_does_not_cover_a_participant_on_another_node() {
    let mut state = storage_cluster_of(3);
    let unshared = |text| NewVolume {
        dedup: Some(DedupRole::Participant(name("vms"))),
        ..volume_in_domain(text, "device")
    };
    create(&mut state, unshared("a"));
    maintain(&mut state);
    perform(&mut state, N2, Action::CreateVolume(unshared("b")));
    maintain(&mut state);
    let is_covered = |text| store(&state).is_as_redundant_as(&state.catalog().groups()[&name(text)]);
    assert_eq!([is_covered("a"), is_covered("b")], [true, false]);
}

#[test]
fn a_block_store_exists_while_its_domain_has_a_participant() {
    let mut state = storage_cluster_of(3);
    create(&mut state, log_volume("dedup.vms"));
    assert_eq!(maintain(&mut state), 0);
    create(&mut state, participant("a", 3));
    create(&mut state, participant("b", 2));
    assert_eq!(maintain(&mut state), 1);
    assert_eq!(state.catalog().block_store_of(&name("b")).unwrap().0, &name("dedup.vms.2"));
    assert_eq!(store(&state).first_copyset().len(), 3);
    assert_eq!(state.catalog().block_store_of(&name("dedup.vms")), None);

    perform(&mut state, N1, delete("a"));
    assert_eq!(maintain(&mut state), 0);
    perform(&mut state, N1, delete("b"));
    assert_eq!(maintain(&mut state), 1);
    assert!(!state.catalog().has_dedup_domains());
}

#[test]
fn domains_have_separate_stores_and_that_of_a_local_group_is_on_its_node() {
    let mut state = storage_cluster_of(3);
    create(&mut state, participant("a", 3));
    let dedup = Some(DedupRole::Participant(name("other")));
    perform(&mut state, N2, Action::CreateVolume(NewVolume { dedup, ..volume_in_domain("b", "device") }));
    assert_eq!(maintain(&mut state), 2);
    let (store_name, other) = state.catalog().block_store_of(&name("b")).unwrap();
    assert_eq!((store_name, other.owner, other.failure_domain.is_device()), (&name("dedup.other"), N2, true));
    assert!(!store(&state).failure_domain.is_device());
}

#[test]
fn a_block_store_writes_no_single_copy_for_a_participant_that_does_not() {
    for replicas in [2, 3] {
        let mut state = storage_cluster_of(3);
        create(&mut state, NewVolume { min_replicas: Some(1), ..participant("a", replicas) });
        maintain(&mut state);
        create(&mut state, participant("b", 2));
        assert_eq!(store(&state).is_as_redundant_as(&state.catalog().groups()[&name("b")]), replicas == 2);
        maintain(&mut state);
        assert_eq!(store(&state).policy.usual_min_replicas(), 2);
    }
}

#[test]
fn a_block_store_with_single_parity_does_not_cover_three_replicas() {
    let mut state = storage_cluster_of(3);
    let erasure_code = ErasureCode::parse("2+1").ok();
    create(&mut state, NewVolume { replicas: None, erasure_code, ..participant("a", 3) });
    maintain(&mut state);
    create(&mut state, participant("b", 3));
    assert!(!store(&state).is_as_redundant_as(&state.catalog().groups()[&name("b")]));
}

#[test]
fn a_block_store_becomes_as_redundant_as_every_participant() {
    let mut state = storage_cluster_of(3);
    create(&mut state, NewVolume { replicas: Some(1), failure_domain: None, ..participant("a", 1) });
    maintain(&mut state);
    let participants = [
        participant("b", 2),
        NewVolume { min_replicas: Some(2), ..participant("c", 2) },
        NewVolume { min_replicas: Some(1), compression: Some(Compression::Lz4), ..participant("d", 3) },
    ];
    for new in participants {
        let group = new.name.group();
        create(&mut state, new);
        assert!(!store(&state).is_as_redundant_as(&state.catalog().groups()[&group]), "{group}");
        maintain(&mut state);
        assert!(
            state
                .catalog()
                .dedup_participants(&name("vms"))
                .all(|(_, it)| store(&state).is_as_redundant_as(it))
        );
    }
    let policy = store(&state).policy;
    assert_eq!((policy.replicas, policy.min_replicas, policy.compression), (3, 2, Compression::Lz4));
}

#[test]
fn a_block_store_takes_the_erasure_code_of_its_most_redundant_participant() {
    let mut state = storage_cluster_of(4);
    for (group, code) in [("a", "2+1"), ("b", "2+2")] {
        let erasure_code = ErasureCode::parse(code).ok();
        create(&mut state, NewVolume { replicas: None, erasure_code, ..participant(group, 0) });
        maintain(&mut state);
        assert_eq!(store(&state).policy.erasure_code, erasure_code);
    }
}

#[test]
fn a_single_parity_code_ranks_between_two_and_three_replicas() {
    let mut state = storage_cluster_of(3);
    let code = ErasureCode::parse("2+1").ok();
    let coded = NewVolume { replicas: None, erasure_code: code, ..participant("b", 0) };
    for (new, expected) in
        [(participant("a", 2), (2, None)), (coded, (3, code)), (participant("c", 3), (3, None))]
    {
        create(&mut state, new);
        maintain(&mut state);
        let policy = store(&state).policy;
        assert_eq!((policy.replicas, policy.erasure_code), expected);
    }
    let weaken = Action::SetGroupPolicy {
        group: name("dedup.vms"),
        compression: None,
        replicas: None,
        erasure_code: code,
        min_replicas: None,
        failure_domain: None,
    };
    assert_eq!(refusal(&mut state, weaken).kind, ApiErrorKind::InUse);
}

#[test]
fn a_block_store_cannot_be_exposed_weakened_or_deleted() {
    let mut state = storage_cluster_of(3);
    create(&mut state, participant("a", 3));
    maintain(&mut state);
    perform(&mut state, N1, Action::CreateTarget(new_target("t")));
    let volume = || volume_name("dedup.vms");
    let actions = [
        Action::AttachVolume { target: name("t"), volume: volume(), nsid: None },
        Action::CreateSnapshot { snapshot: snapshot_name("dedup.vms@s"), id: None },
        Action::CreateVolume(log_volume("dedup.vms/other")),
        Action::ResizeVolume { volume: volume(), size_bytes: 1 << 20, allow_shrink: true },
        delete("dedup.vms"),
        Action::SetGroupPolicy {
            group: name("dedup.vms"),
            compression: None,
            replicas: Some(2),
            erasure_code: None,
            min_replicas: None,
            failure_domain: None,
        },
    ];
    for action in actions {
        let error = refusal(&mut state, action);
        assert!(error.cause.contains("shared blocks of dedup domain vms"), "{error:?}");
    }
}

#[test]
fn a_group_can_join_a_domain_but_not_change_it() {
    let mut state = storage_cluster_of(3);
    let join = |group, domain| Action::JoinDedupDomain { group: name(group), domain: name(domain) };
    create(&mut state, volume_in_domain("a/one", "node"));
    create(&mut state, new_volume("memory"));
    let error = refusal(&mut state, Action::CreateVolume(participant("a/two", 3)));
    assert!(error.hint.contains("group set a --dedup vms"));
    assert_eq!(perform(&mut state, N1, join("a", "vms")), [Event::DedupDomainJoined { group: name("a") }]);
    assert_eq!(perform(&mut state, N1, join("a", "vms")), []);
    create(&mut state, participant("a/two", 3));
    assert!(refusal(&mut state, join("a", "other")).cause.contains("cannot be changed"));
    assert!(refusal(&mut state, join("memory", "vms")).cause.contains("no log-structured volume"));
    assert_eq!(state.catalog().dedup_participants(&name("vms")).count(), 1);
}

#[test]
fn a_group_has_one_optimization_at_a_time_which_can_be_stopped() {
    let mut state = cluster_with_volumes();
    let optimize = || Action::OptimizeGroup { group: name("v2") };
    let [Event::OperationChanged { operation }] = perform(&mut state, N1, optimize())[..] else {
        panic!("no operation has started");
    };
    assert_eq!(perform(&mut state, N1, optimize()), []);
    perform(&mut state, N1, Action::CancelOperation { operation });
    assert_eq!(state.operations().all()[&operation].state(), OperationState::Cancelled);
    assert_eq!(perform(&mut state, N1, optimize()).len(), 1);
}
