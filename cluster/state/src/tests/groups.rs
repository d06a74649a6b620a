//! Identity and policy of volume groups.

use std::collections::BTreeSet;

use crate::testing::*;
use crate::*;

fn compressed(text: &str, compression: Compression) -> Action {
    Action::CreateVolume(NewVolume { compression: Some(compression), ..log_volume(text) })
}

fn set(group: &str, compression: Option<Compression>) -> Action {
    set_compression(group, compression)
}

#[test]
fn policy_is_set_by_the_first_volume_and_changes_online() {
    let mut state = State::default();
    run(&mut state, [Action::AddDevice(new_device("/d")), compressed("vm/boot", Compression::Lz4)]);
    let compression = |state: &State, group: &str| state.catalog().groups()[&name(group)].policy.compression;
    assert_eq!(compression(&state, "vm"), Compression::Lz4);
    let error = expect_error(&mut state, compressed("vm/data", Compression::None));
    assert_eq!(error.kind, ApiErrorKind::Conflict);
    assert_eq!(error.hint, "change it with `ashlar group set vm --compress none`");
    run(&mut state, [compressed("vm/data", Compression::Lz4), Action::CreateVolume(log_volume("vm/more"))]);

    assert_eq!(run(&mut state, [set("vm", Some(Compression::Lz4))]), []);
    assert_eq!(run(&mut state, [set("vm", None)]), []);
    let events = run(&mut state, [set("vm", Some(Compression::None))]);
    assert_eq!(events, [Event::GroupPolicyChanged { group: name("vm") }]);
    assert_eq!(compression(&state, "vm"), Compression::None);
    assert_eq!(expect_error(&mut state, set("vn", None)).hint, "did you mean vm?");
}

#[test]
fn only_log_structured_volumes_have_a_policy() {
    let mut state = State::default();
    let memory = NewVolume { compression: Some(Compression::None), ..new_volume("ram") };
    assert_eq!(expect_error(&mut state, Action::CreateVolume(memory)).kind, ApiErrorKind::Invalid);
    run(&mut state, [Action::CreateVolume(new_volume("ram"))]);
    let error = expect_error(&mut state, set("ram", Some(Compression::Lz4)));
    assert!(error.kind == ApiErrorKind::Conflict && error.cause.contains("no log-structured"), "{error:?}");
}

#[test]
fn group_id_is_unique_and_stable() {
    let mut state = State::default();
    run(&mut state, [Action::CreateVolume(new_volume("a/x")), Action::CreateVolume(new_volume("b"))]);
    let id = |state: &State, group: &str| state.catalog().groups()[&name(group)].id;
    let (a, b) = (id(&state, "a"), id(&state, "b"));
    assert!(a != b && a.0 != 0 && b.0 != 0);
    let rename =
        |from: &str, to: &str| Action::RenameVolume { volume: volume_name(from), to: volume_name(to) };
    run(&mut state, [rename("b", "c"), Action::CreateVolume(new_volume("a/y"))]);
    assert_eq!(
        (id(&state, "a"), id(&state, "c")),
        (a, b),
        "the id survives renames and the deletion of the first volume"
    );
    let delete = |text: &str| Action::DeleteVolume { volume: volume_name(text) };
    run(&mut state, [delete("a/x"), delete("c"), Action::CreateVolume(new_volume("b2/x"))]);
    let ids: BTreeSet<GroupId> = [a, b, id(&state, "b2")].into();
    assert_eq!((ids.len(), id(&state, "a")), (3, a));
}

#[test]
fn replica_count_is_fixed_at_creation_and_needs_enough_devices() {
    let replicated = |text: &str, replicas: u8| {
        Action::CreateVolume(NewVolume { replicas: Some(replicas), ..log_volume(text) })
    };
    let mut state = State::default();
    run(&mut state, [Action::AddDevice(new_device("/d"))]);
    let error = expect_error(&mut state, replicated("vm/boot", 2));
    assert_eq!(error.kind, ApiErrorKind::Conflict);
    assert!(error.cause.contains("2 requested, 1 available"), "{error:?}");
    run(&mut state, [Action::AddDevice(new_device("/e")), replicated("vm/boot", 2)]);
    assert_eq!(state.catalog().groups()[&name("vm")].policy.replicas, 2);
    for replicas in [0, 5] {
        assert_eq!(expect_error(&mut state, replicated("x", replicas)).kind, ApiErrorKind::Invalid);
    }
    assert_eq!(expect_error(&mut state, replicated("vm/data", 1)).kind, ApiErrorKind::Conflict);
    // A failed device does not prevent new volumes in an existing group.
    run(
        &mut state,
        [Action::Report(NodeReport::FailDevice { device: id_of("/e"), cause: "write error".into() })],
    );
    run(&mut state, [replicated("vm/data", 2), Action::CreateVolume(log_volume("vm/more"))]);
    run(&mut state, [set("vm", Some(Compression::Lz4))]);
    assert_eq!(
        state.catalog().groups()[&name("vm")].policy,
        Policy { compression: Compression::Lz4, replicas: 2, ..Policy::default() }
    );
    let memory = NewVolume { replicas: Some(1), ..new_volume("ram") };
    assert_eq!(expect_error(&mut state, Action::CreateVolume(memory)).kind, ApiErrorKind::Invalid);
    run(&mut state, [Action::CreateVolume(log_volume("one"))]);
    assert_eq!(state.catalog().groups()[&name("one")].policy, Policy::default());
}

#[test]
fn lane_count_is_fixed_at_creation_and_volumes_span_all_lanes() {
    let spread = |text: &str, lanes: Option<u8>, size_bytes: u64| {
        Action::CreateVolume(NewVolume { lanes, size_bytes: Some(size_bytes), ..log_volume(text) })
    };
    let mut state = State::default();
    run(&mut state, [Action::AddDevice(new_device("/d")), spread("vm/boot", Some(4), 8 << 20)]);
    let group = &state.catalog().groups()[&name("vm")];
    let first = group.id.0;
    assert_eq!(Vec::from_iter(group.lanes()), [first, first + 1, first + 2, first + 3].map(GroupId));
    for lanes in [0, 17] {
        assert_eq!(expect_error(&mut state, spread("x", Some(lanes), 1 << 30)).kind, ApiErrorKind::Invalid);
    }
    assert_eq!(expect_error(&mut state, spread("vm/data", Some(2), 1 << 30)).kind, ApiErrorKind::Conflict);
    let small = expect_error(&mut state, spread("vm/data", None, 1 << 20));
    assert!(small.cause.contains("at least 8388608 bytes"), "{small:?}");
    let shrunk =
        Action::ResizeVolume { volume: volume_name("vm/boot"), size_bytes: 4 << 20, allow_shrink: true };
    assert_eq!(expect_error(&mut state, shrunk).kind, ApiErrorKind::Invalid);
    let memory = NewVolume { lanes: Some(2), ..new_volume("ram") };
    assert_eq!(expect_error(&mut state, Action::CreateVolume(memory)).kind, ApiErrorKind::Invalid);
}

#[test]
fn only_one_rebuild_runs_at_a_time() {
    let mut state = State::default();
    let began = run(&mut state, [Action::Report(NodeReport::RebuildReplicas)]);
    assert_eq!(began, [Event::RebuildStarted { operation: 1 }]);
    assert_eq!(run(&mut state, [Action::Report(NodeReport::RebuildReplicas)]), []);
    let ended =
        run(&mut state, [Action::Report(NodeReport::FinishOperation { operation: 1, failure: None })]);
    assert_eq!(ended, [Event::OperationEnded { operation: 1 }]);
    assert_eq!(
        run(&mut state, [Action::Report(NodeReport::RebuildReplicas)]),
        [Event::RebuildStarted { operation: 2 }]
    );
}

#[test]
fn labels_come_with_a_volume_and_change_one_by_one() {
    let labelled = |text: &str, key: &str, value: &str| {
        let labels = Labels::default().changed([(key, Some(value))]).unwrap();
        Action::CreateVolume(NewVolume { labels, ..log_volume(text) })
    };
    let change = |key: &str, value: Option<&str>| Action::SetGroupLabels {
        group: name("vm"),
        labels: [(key.to_owned(), value.map(str::to_owned))].into(),
    };
    let mut state = cluster_with_volumes();
    run(&mut state, [labelled("vm/a", "app", "db"), labelled("vm/b", "tier", "gold")]);
    assert_eq!(expect_error(&mut state, labelled("vm/c", "app", "web")).kind, ApiErrorKind::Conflict);
    assert_eq!(expect_error(&mut state, change("a b", None)).kind, ApiErrorKind::Invalid);
    assert_eq!(run(&mut state, [change("app", Some("db")), change("unknown", None)]), []);
    run(&mut state, [change("site", Some("a")), change("app", None)]);
    let labels: Vec<_> = state.catalog().groups()[&name("vm")].labels.iter().collect();
    assert_eq!(labels, [("site", "a"), ("tier", "gold")]);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
}
