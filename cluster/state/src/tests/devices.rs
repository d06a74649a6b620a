//! Devices and drain operations.

use crate::testing::*;
use crate::*;

const TIME_MS: u64 = 1_790_000_000_000;

fn add(path: &str) -> Action {
    Action::AddDevice(new_device(path))
}

fn sized(path: &str, size_bytes: Option<u64>) -> Action {
    Action::AddDevice(NewDevice { size_bytes, ..new_device(path) })
}

fn drain(path: &str) -> Action {
    Action::DrainDevice { device: id_of(path) }
}

fn remove(path: &str, force: bool) -> Action {
    Action::RemoveDevice { device: id_of(path), force }
}

fn fail(path: &str) -> Action {
    Action::Report(NodeReport::FailDevice { device: id_of(path), cause: "write error".into() })
}

fn finish(operation: u64, failure: Option<&str>) -> Action {
    Action::Report(NodeReport::FinishOperation { operation, failure: failure.map(str::to_owned) })
}

fn state_of(state: &State, path: &str) -> Option<DeviceState> {
    Some(state.devices().all().get(&id_of(path))?.state)
}

#[test]
fn add_sets_every_field() {
    let mut state = State::default();
    assert_eq!(run(&mut state, [add("/dev/x")]), [Event::DeviceAdded { device: id_of("/dev/x") }]);
    let expected = Device {
        id: id_of("/dev/x"),
        secret_hash: None,
        replaces: None,
        node: N1,
        path: "/dev/x".into(),
        size_bytes: 1 << 40,
        class: DeviceClass::SSD,
        added_ms: TIME_MS,
        state: DeviceState::Active,
        failure: None,
        identity: DiskIdentity::default(),
        displaced: false,
        former_paths: Vec::new(),
        is_abandoned: false,
        is_ahead: false,
        is_leaving: false,
    };
    assert_eq!(state.device_at("/dev/x"), Some(&expected));
    assert_eq!(state.active_devices().count(), 1);
}

#[test]
fn add_rejects_used_or_invalid_disks() {
    let mut state = State::default();
    let image = NewVolume { backing: Backing::Image { path: "/srv/a.raw".into() }, ..new_volume("img") };
    run(&mut state, [add("/dev/x"), Action::CreateVolume(image)]);
    let same_id = Action::AddDevice(NewDevice { path: "/dev/y".into(), ..new_device("/dev/x") });
    let same_path = Action::AddDevice(NewDevice { id: id_of("other"), ..new_device("/dev/x") });
    for (action, kind, cause) in [
        (same_id, ApiErrorKind::Exists, "UUID"),
        (same_path, ApiErrorKind::Exists, "/dev/x is already a device of this node"),
        (add("/srv/a.raw"), ApiErrorKind::InUse, "pass-through volume img uses /srv/a.raw"),
        (add("dev/y"), ApiErrorKind::Invalid, "absolute"),
        (add("/dev/\0"), ApiErrorKind::Invalid, "NUL byte"),
        (sized("/dev/y", None), ApiErrorKind::Invalid, "no size"),
        (sized("/dev/y", Some(DEVICE_BYTES_MIN - 1)), ApiErrorKind::Invalid, "the minimum is"),
    ] {
        let error = expect_error(&mut state, action);
        assert_eq!(error.kind, kind, "{error:?}");
        assert!(error.cause.contains(cause), "{error:?}");
    }
    let image = NewVolume { backing: Backing::Image { path: "/dev/x".into() }, ..new_volume("img2") };
    let error = expect_error(&mut state, Action::CreateVolume(image));
    assert_eq!(error.kind, ApiErrorKind::InUse, "{error:?}");
}

/// A disk can be used only once, as a device or an image, under any of its names.
#[test]
fn disk_is_recognized_under_path_aliases() {
    let on = |path: &str| {
        let backing = Backing::Image { path: path.into() };
        Action::CreateVolume(NewVolume { backing, ..new_volume(&format!("on-{}", id_of(path))) })
    };
    let names = [["pci:0000:01:00.0", "pci:0000:01:00.0/1"], ["/dev/nvme0n1", "/dev/ng0n1"]];
    for [one, other] in names.into_iter().chain(names.map(|[one, other]| [other, one])) {
        let mut state = State::default();
        run(&mut state, [add(one)]);
        assert_eq!(expect_error(&mut state, add(other)).kind, ApiErrorKind::Exists, "{one}, {other}");
        assert_eq!(expect_error(&mut state, on(other)).kind, ApiErrorKind::InUse, "{one}, {other}");
        let mut state = State::default();
        run(&mut state, [on(one)]);
        assert_eq!(expect_error(&mut state, on(other)).kind, ApiErrorKind::InUse, "{one}, {other}");
        assert_eq!(expect_error(&mut state, add(other)).kind, ApiErrorKind::InUse, "{one}, {other}");
        // Another namespace is another disk.
        run(&mut state, [on("pci:0000:01:00.0/11"), add("pci:0000:01:00.0/2"), on("/dev/nvme0n11")]);
    }
}

#[test]
fn log_structured_volumes_need_a_device() {
    let mut state = State::default();
    let create = || Action::CreateVolume(log_volume("db"));
    let error = expect_error(&mut state, create());
    assert_eq!(error.kind, ApiErrorKind::Conflict);
    assert_eq!(error.cause, "this node has no device for log-structured volumes");
    assert!(error.hint.contains("ashlar device add"), "{error:?}");
    // A device that accepts no new data does not count.
    run(&mut state, [add("/d"), drain("/d")]);
    expect_error(&mut state, create());
    run(&mut state, [finish(1, Some("stopped"))]);
    run(&mut state, [create()]);
}

#[test]
fn device_is_drained_before_removal() {
    let mut state = State::default();
    run(&mut state, [add("/a"), add("/b"), Action::CreateVolume(log_volume("db"))]);
    let error = expect_error(&mut state, remove("/a", true));
    assert!(error.kind == ApiErrorKind::InUse && error.hint.contains("ashlar device remove"), "{error:?}");
    let events = run(&mut state, [drain("/a")]);
    assert_eq!(events, [Event::DeviceDraining { device: id_of("/a"), operation: 1 }]);
    assert_eq!(run(&mut state, [drain("/a")]), [], "the drain is already running");
    let error = expect_error(&mut state, drain("/b"));
    assert!(error.kind == ApiErrorKind::InUse && error.cause.contains("no other device"), "{error:?}");
    expect_error(&mut state, remove("/a", false));

    let events = run(&mut state, [finish(1, None)]);
    let ended = Event::OperationEnded { operation: 1 };
    assert_eq!(events, [Event::DeviceClosed { device: id_of("/a") }, ended]);
    assert_eq!(state_of(&state, "/a"), Some(DeviceState::Removed));
    assert_eq!(run(&mut state, [finish(1, Some("late"))]), [], "it has ended");
    expect_error(&mut state, drain("/a"));
    let events = run(&mut state, [remove("/a", false)]);
    assert_eq!(events, [Event::DeviceRemoved { device: id_of("/a") }]);
    assert_eq!(expect_error(&mut state, remove("/a", false)).kind, ApiErrorKind::NotFound);
    assert_eq!(expect_error(&mut state, drain("/a")).kind, ApiErrorKind::NotFound);
    let operation = &state.operations().all()[&1];
    assert_eq!((operation.started_ms, operation.ended_ms), (TIME_MS, Some(TIME_MS)));
    assert_eq!(operation.state(), OperationState::Done);
}

#[test]
fn removed_disk_can_be_added_again() {
    let mut state = State::default();
    run(&mut state, [add("/a"), drain("/a"), finish(1, None)]);
    let again = Action::AddDevice(NewDevice { id: id_of("again"), ..new_device("/a") });
    run(&mut state, [again]);
    assert_eq!(state.devices().all().keys().copied().collect::<Vec<_>>(), [id_of("again")]);
}

#[test]
fn failed_drain_restores_the_device_state() {
    let mut state = State::default();
    run(&mut state, [add("/a"), add("/b"), Action::CreateVolume(log_volume("db")), drain("/a")]);
    let events = run(&mut state, [finish(1, Some("the others are full"))]);
    assert_eq!(events, [Event::OperationEnded { operation: 1 }]);
    assert_eq!(state_of(&state, "/a"), Some(DeviceState::Active));
    assert_eq!(state.operations().all()[&1].failure(), Some("the others are full"));
    // A device that fails during a drain is in the failed state afterwards.
    run(&mut state, [drain("/a"), fail("/a")]);
    assert_eq!(state_of(&state, "/a"), Some(DeviceState::Draining));
    run(&mut state, [finish(2, Some("write error"))]);
    assert_eq!(state_of(&state, "/a"), Some(DeviceState::Failed));
}

#[test]
fn a_device_grows_and_never_shrinks() {
    let mut state = State::default();
    let device = id_of("/a");
    let grow = |size_bytes| Action::Report(NodeReport::GrowDevice { device, size_bytes });
    assert_eq!(expect_error(&mut state, grow(2 << 40)).kind, ApiErrorKind::NotFound);
    run(&mut state, [add("/a")]);
    assert_eq!(run(&mut state, [grow(2 << 40)]), [Event::DeviceGrown { device }]);
    assert_eq!(run(&mut state, [grow(2 << 40), grow(1 << 40)]), []);
    assert_eq!(state.devices().all()[&device].size_bytes, 2 << 40);
}

#[test]
fn abandoning_a_failed_device_requires_force() {
    let mut state = State::default();
    run(&mut state, [add("/a"), add("/b"), Action::CreateVolume(log_volume("db"))]);
    assert_eq!(run(&mut state, [fail("/a")]), [Event::DeviceFailed { device: id_of("/a") }]);
    assert_eq!(run(&mut state, [fail("/a")]), []);
    assert_eq!(state.devices().all()[&id_of("/a")].failure.as_deref(), Some("write error"));
    let error = expect_error(&mut state, remove("/a", false));
    assert!(error.kind == ApiErrorKind::InUse && error.hint.contains("--force"), "{error:?}");
    assert!(error.cause.contains("only replica of data of these groups: db"), "{error:?}");
    let events = run(&mut state, [remove("/a", true)]);
    let (closed, forgotten) = (id_of("/a"), id_of("/a"));
    assert_eq!(events, [Event::DeviceClosed { device: closed }, Event::DeviceRemoved { device: forgotten }]);
    assert_eq!(expect_error(&mut state, fail("/a")).kind, ApiErrorKind::NotFound);

    let long = Action::Report(NodeReport::FailDevice {
        device: id_of("/b"),
        cause: "\u{e4}".repeat(FAILURE_BYTES_MAX),
    });
    run(&mut state, [long]);
    assert_eq!(state.devices().all()[&id_of("/b")].failure.as_ref().unwrap().len(), FAILURE_BYTES_MAX);
}

#[test]
fn failed_device_can_be_reactivated_or_drained() {
    let mut state = State::default();
    run(&mut state, [add("/a"), add("/b"), Action::CreateVolume(log_volume("db")), fail("/a")]);
    let reopen = |clear_failure| Action::ReopenDevice { device: id_of("/a"), clear_failure };
    run(&mut state, [reopen(false)]);
    assert_eq!(
        state_of(&state, "/a"),
        Some(DeviceState::Failed),
        "reopening does not clear the failure by default"
    );
    assert_eq!(run(&mut state, [reopen(true)]), [Event::DeviceReopened { device: id_of("/a") }]);
    assert_eq!(
        (state_of(&state, "/a"), &state.devices().all()[&id_of("/a")].failure),
        (Some(DeviceState::Active), &None)
    );
    run(&mut state, [fail("/a"), drain("/a")]);
    assert_eq!(state_of(&state, "/a"), Some(DeviceState::Draining));
    run(&mut state, [finish(1, Some("it cannot be read"))]);
    let error = expect_error(&mut state, drain("/b"));
    assert!(error.cause.contains("no other device"), "{error:?}");
}

#[test]
fn recent_operations_are_retained() {
    let mut state = State::default();
    run(&mut state, [add("/a"), add("/b")]);
    let ended = OPERATIONS_ENDED_MAX as u64 + 5;
    run(&mut state, [drain("/b")]);
    for operation in 2..=ended + 1 {
        run(&mut state, [drain("/a"), finish(operation, Some("stopped"))]);
    }
    let kept: Vec<u64> = state.operations().all().keys().copied().collect();
    assert_eq!(
        (kept[0], kept[1], kept.len()),
        (1, 7, OPERATIONS_ENDED_MAX + 1),
        "running operations are retained"
    );
    let error = expect_error(&mut state, finish(3, None));
    assert!(error.cause.contains("has expired"), "{error:?}");
    let error = expect_error(&mut state, finish(1000, None));
    assert!(error.kind == ApiErrorKind::NotFound && error.cause.contains("no operation 1000"), "{error:?}");
}
