//! Targets: names, namespaces, path states, addresses.

use crate::testing::*;
use crate::*;

fn create(text: &str) -> Action {
    Action::CreateTarget(new_target(text))
}

fn with(text: &str, change: impl FnOnce(&mut NewTarget)) -> Action {
    let mut new = new_target(text);
    change(&mut new);
    Action::CreateTarget(new)
}

fn attach(target: &str, volume: &str, nsid: Option<u32>) -> Action {
    Action::AttachVolume { target: name(target), volume: volume_name(volume), nsid }
}

fn detach(target: &str, volume: &str) -> Action {
    Action::DetachVolume { target: name(target), volume: volume_name(volume) }
}

fn ana(target: &str, group: &str, state: AnaState) -> Action {
    Action::SetAnaState { target: name(target), group: name(group), state }
}

fn listen(target: &str, addresses: &[&str]) -> Action {
    let listen = addresses.iter().map(|text| text.parse().unwrap()).collect();
    Action::SetListen { target: name(target), listen }
}

fn volumes(names: &[&str]) -> Vec<Action> {
    names.iter().map(|text| Action::CreateVolume(new_volume(text))).collect()
}

/// A state with target `t` and volumes `a`, `b`, `c`.
fn bench() -> State {
    let mut state = State::default();
    run(&mut state, volumes(&["a", "b", "c"]));
    run(&mut state, [create("t")]);
    state
}

#[test]
fn new_target_has_default_names_and_admits_no_host() {
    let mut state = State::default();
    let events = run(&mut state, [create("vmware")]);
    assert_eq!(
        events,
        [Event::TargetCreated { target: name("vmware") }, Event::DiscoveryChanged { generation: 1 }]
    );
    let target = &state.exports().targets()[&name("vmware")];
    assert_eq!(target.nqn.as_str(), "nqn.2026-11.io.ashlar:vmware");
    assert_eq!(target.iqn.as_str(), "iqn.2026-11.io.ashlar:vmware");
    assert_eq!(target.serial.len(), SERIAL_CHARS);
    assert!(!target.access.any_host);
    assert!(!state.exports().may_connect(target, "nqn.2014-08.org.example:esx1"));
}

#[test]
fn target_names_and_ids_are_unique() {
    let mut state = State::default();
    let nqn = Nqn::parse("nqn.2014-08.org.example:own").unwrap();
    let iqn = Iqn::parse("iqn.2014-08.org.example:own").unwrap();
    run(
        &mut state,
        [with("t", |new| {
            new.nqn = Some(nqn.clone());
            new.iqn = Some(iqn.clone());
        })],
    );
    for action in [
        create("t"),
        with("u", |new| new.nqn = Some(nqn.clone())),
        with("u", |new| new.iqn = Some(iqn.clone())),
        with("u", |new| new.id = id_of("t")),
    ] {
        assert_eq!(expect_error(&mut state, action).kind, ApiErrorKind::Exists);
    }
    // IQNs are case-insensitive, but names that differ only in case get distinct ones.
    run(&mut state, [create("Lab"), create("lab")]);
    let discovery = with("d", |new| new.nqn = Some(Nqn::parse(DISCOVERY_NQN).unwrap()));
    assert_eq!(expect_error(&mut state, discovery).kind, ApiErrorKind::Invalid);
    assert_eq!(expect_error(&mut state, with("d", |new| new.id = Uuid::nil())).kind, ApiErrorKind::Invalid);
}

#[test]
fn nsids_default_to_the_lowest_free_and_are_stable() {
    let mut state = bench();
    run(&mut state, [attach("t", "a", None), attach("t", "b", None), attach("t", "c", Some(7))]);
    let numbers =
        |state: &State| state.exports().targets()[&name("t")].namespaces.keys().copied().collect::<Vec<_>>();
    assert_eq!(numbers(&state), [1, 2, 7]);
    let events = run(&mut state, [detach("t", "a")]);
    let volume = VolumeId(id_of("a"));
    assert_eq!(events, [Event::NamespaceDetached { target: name("t"), nsid: 1, volume }]);
    assert_eq!(numbers(&state), [2, 7]);
    let events = run(&mut state, [attach("t", "a", None)]);
    assert_eq!(events, [Event::NamespaceAttached { target: name("t"), nsid: 1, volume }]);
    assert_eq!(state.exports().attachments(volume), [(&name("t"), 1)]);
}

#[test]
fn freed_nsid_is_not_reused_immediately() {
    let mut state = bench();
    let next = |state: &State| state.exports().targets()[&name("t")].next_nsid().unwrap();
    let mut step = |action, expected| {
        run(&mut state, [action]);
        assert_eq!(next(&state), expected);
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    };
    step(attach("t", "a", Some(1)), 2);
    step(detach("t", "a"), 2);
    step(attach("t", "b", Some(2)), 3);
    step(attach("t", "a", Some(1)), 3);
    step(detach("t", "b"), 3);
    step(attach("t", "b", Some(NAMESPACES_PER_TARGET_MAX)), 2);
    step(attach("t", "c", Some(2)), 3);
    step(detach("t", "c"), 3);
}

#[test]
fn volatile_cache_stays_off_once_reported_off() {
    let mut state = bench();
    let image = NewVolume { backing: Backing::Image { path: "/srv/a.raw".into() }, ..new_volume("image") };
    run(&mut state, [Action::CreateVolume(image), create("other")]);
    let reports =
        |state: &State, target: &str| state.has_volatile_cache(&state.exports().targets()[&name(target)]);
    // No host can have seen a volume yet.
    assert!(reports(&state, "t"));
    run(&mut state, [attach("t", "a", None)]);
    assert!(!reports(&state, "t"));
    run(&mut state, [attach("t", "image", None)]);
    assert!(!reports(&state, "t"));
    run(&mut state, [detach("t", "a"), detach("t", "image")]);
    assert!(!reports(&state, "t"));
    // The setting may change from "cache" to "no cache".
    run(&mut state, [attach("other", "image", None), attach("other", "a", None)]);
    assert!(reports(&state, "other"));
    run(&mut state, [detach("other", "image")]);
    assert!(!reports(&state, "other"));
    run(&mut state, [attach("other", "image", None)]);
    assert!(!reports(&state, "other"));
}

#[test]
fn recreated_target_continues_its_nsids() {
    let mut state = bench();
    let delete = |text: &str| Action::DeleteTarget { target: name(text), force: true };
    let next = |state: &State, text: &str| state.exports().targets()[&name(text)].next_nsid().unwrap();
    run(&mut state, [attach("t", "a", Some(1)), attach("t", "b", Some(2)), delete("t"), create("t")]);
    assert_eq!(next(&state, "t"), 3);
    // The numbering also survives an incarnation without any attachment.
    run(&mut state, [delete("t")]);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    run(&mut state, [create("t"), create("u")]);
    assert_eq!((next(&state, "t"), next(&state, "u")), (3, 1));
    let reports_cache = |text: &str| state.has_volatile_cache(&state.exports().targets()[&name(text)]);
    assert!(!reports_cache("t") && reports_cache("u"));

    // Only the most recently deleted targets are remembered.
    run(&mut state, [delete("t"), delete("u")]);
    for number in 0..exports::target::DELETED_TARGETS_MAX {
        let text = format!("x{number}");
        run(&mut state, [create(&text), attach(&text, "a", Some(7)), delete(&text)]);
    }
    assert_eq!(state.exports.deleted_targets().len(), exports::target::DELETED_TARGETS_MAX);
    run(&mut state, [create("t"), create("x0")]);
    assert_eq!((next(&state, "t"), next(&state, "x0")), (1, 8));
}

#[test]
fn invalid_attachments_are_rejected() {
    let mut state = bench();
    run(&mut state, [attach("t", "a", Some(3))]);
    assert_eq!(expect_error(&mut state, attach("t", "a", None)).kind, ApiErrorKind::Exists);
    assert_eq!(expect_error(&mut state, attach("t", "a", Some(4))).kind, ApiErrorKind::InUse);
    let taken = expect_error(&mut state, attach("t", "b", Some(3)));
    assert_eq!(taken.kind, ApiErrorKind::InUse);
    assert!(taken.cause.contains("namespace ID 3 is used by volume a"), "{taken:?}");
    for nsid in [0, NAMESPACES_PER_TARGET_MAX + 1, u32::MAX] {
        assert_eq!(expect_error(&mut state, attach("t", "b", Some(nsid))).kind, ApiErrorKind::Invalid);
    }
    assert_eq!(expect_error(&mut state, attach("t", "none", None)).kind, ApiErrorKind::NotFound);
    let typo = expect_error(&mut state, attach("tt", "b", None));
    assert_eq!((typo.kind, typo.hint.as_str()), (ApiErrorKind::NotFound, "did you mean t?"));
    run(&mut state, [attach("t", "b", Some(NAMESPACES_PER_TARGET_MAX))]);
    assert_eq!(expect_error(&mut state, detach("t", "c")).kind, ApiErrorKind::NotFound);
}

#[test]
fn deleting_a_target_with_volumes_requires_force() {
    let mut state = bench();
    run(&mut state, [attach("t", "a", None), attach("t", "b", None)]);
    let error = expect_error(&mut state, Action::DeleteTarget { target: name("t"), force: false });
    assert_eq!(error.kind, ApiErrorKind::InUse);
    assert!(error.cause.contains("volume a and 1 more are"), "{error:?}");
    let nqn = state.exports().targets()[&name("t")].nqn.clone();
    let before = state.exports().discovery_generation();
    let events = run(&mut state, [Action::DeleteTarget { target: name("t"), force: true }]);
    assert_eq!(
        events,
        [
            Event::NamespaceDetached { target: name("t"), nsid: 1, volume: VolumeId(id_of("a")) },
            Event::NamespaceDetached { target: name("t"), nsid: 2, volume: VolumeId(id_of("b")) },
            Event::TargetDeleted { target: name("t"), nqn },
            Event::DiscoveryChanged { generation: before + 1 },
        ]
    );
    let error = expect_error(&mut state, Action::DeleteTarget { target: name("t"), force: true });
    assert_eq!(error.kind, ApiErrorKind::NotFound);
}

#[test]
fn ana_states_apply_only_to_attached_groups() {
    let mut state = bench();
    assert_eq!(expect_error(&mut state, ana("t", "a", AnaState::Inaccessible)).kind, ApiErrorKind::NotFound);
    run(&mut state, [attach("t", "a", None)]);
    for ana_state in AnaState::ALL.into_iter().rev() {
        let events = run(&mut state, [ana("t", "a", ana_state)]);
        assert_eq!(
            events,
            [Event::AnaStateChanged {
                target: name("t"),
                group: name("a"),
                ana_group_id: 1,
                state: ana_state
            }]
        );
        assert_eq!(state.exports().targets()[&name("t")].ana_state(&name("a")), ana_state);
    }
    assert_eq!(run(&mut state, [ana("t", "a", AnaState::Optimized)]), []);
    // The ANA state is reset when the group's last volume is detached.
    run(&mut state, [ana("t", "a", AnaState::Change), detach("t", "a"), attach("t", "a", None)]);
    assert_eq!(state.exports().targets()[&name("t")].ana_state(&name("a")), AnaState::Optimized);
}

#[test]
fn listen_addresses_are_validated_and_update_discovery() {
    let mut state = bench();
    let events = run(&mut state, [listen("t", &["10.0.0.1:4420", "[fd00::1]:4420"])]);
    assert_eq!(events, [Event::TargetMoved { target: name("t") }, Event::DiscoveryChanged { generation: 2 }]);
    assert_eq!(run(&mut state, [listen("t", &["[fd00::1]:4420", "10.0.0.1:4420"])]), []);
    assert_eq!(expect_error(&mut state, listen("t", &["10.0.0.1:0"])).kind, ApiErrorKind::Invalid);
    let many: Vec<String> = (0..=LISTEN_PER_TARGET_MAX).map(|i| format!("10.0.0.{i}:4420")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(expect_error(&mut state, listen("t", &many)).kind, ApiErrorKind::Limit);
    run(&mut state, [listen("t", &many[1..])]);
    let bad = with("u", |new| new.listen = ["10.0.0.1:0".parse().unwrap()].into());
    assert_eq!(expect_error(&mut state, bad).kind, ApiErrorKind::Invalid);
}

#[test]
fn the_prefix_survives_a_recovery_and_applies_only_to_new_targets() {
    let mut state = cluster_of(1);
    let own = state.target_prefix();
    assert_ne!(own, TargetPrefix::default());
    recover_alone(&mut state, N1);
    let set = Action::SetTargetPrefix(TargetPrefix::parse("2014-08.com.example:east").unwrap());
    run(&mut state, [Action::CreateTarget(new_target("old")), set.clone()]);
    let mut state = State::decode(&state.encode()).unwrap();
    assert_eq!(run(&mut state, [set]), []);
    run(&mut state, [Action::CreateTarget(new_target("new"))]);
    let targets = state.exports().targets();
    assert_eq!(targets[&name("old")].nqn, own.nqn(&name("old")));
    assert_eq!(targets[&name("new")].iqn.as_str(), "iqn.2014-08.com.example:east:new");
}
