//! Limits of volumes and hosts.

use crate::testing::*;
use crate::*;

fn set(volume: &str, change: QosChange) -> Action {
    Action::SetVolumeLimits { volume: volume_name(volume), change }
}

fn iops(max: u64) -> QosChange {
    QosChange { iops_max: Some(max), ..QosChange::default() }
}

fn bench() -> State {
    let mut state = State::default();
    state.apply(&command(Action::CreateVolume(new_volume("db")))).unwrap();
    state.apply(&command(Action::CreateHost(new_host("esx1")))).unwrap();
    state
}

fn limits(state: &State) -> QosLimits {
    state.catalog().volume(&volume_name("db")).unwrap().limits
}

#[test]
fn omitted_limits_are_unchanged_and_zero_clears() {
    let mut state = bench();
    let id = state.catalog().volume(&volume_name("db")).unwrap().id;
    let both = QosChange { bandwidth_max_bytes: Some(1 << 20), iops_burst: Some(50), ..iops(10) };
    let events = state.apply(&command(set("db", both))).unwrap();
    assert_eq!(events, [Event::VolumeLimitsChanged { volume: id }]);
    assert_eq!(
        (limits(&state).iops(), limits(&state).bandwidth()),
        (Some((10, 50)), Some((1 << 20, 1 << 20)))
    );
    assert_eq!(state.apply(&command(set("db", iops(10)))).unwrap(), []);
    state.apply(&command(set("db", iops(20)))).unwrap();
    assert_eq!(limits(&state).iops(), Some((20, 50)));
    // Removing the limit also removes its burst size.
    state.apply(&command(set("db", iops(0)))).unwrap();
    assert_eq!((limits(&state).iops(), limits(&state).iops_burst), (None, None));
    assert_eq!(limits(&state).bandwidth(), Some((1 << 20, 1 << 20)));
    let again = State::decode(&state.encode()).unwrap();
    assert_eq!(again.hash(), state.hash());
    let none = QosChange { bandwidth_max_bytes: Some(0), ..QosChange::default() };
    state.apply(&command(set("db", none))).unwrap();
    assert!(limits(&state).is_none());
    assert!(!String::from_utf8(state.encode()).unwrap().contains("limits"));
}

#[test]
fn invalid_limits_are_rejected() {
    let mut state = bench();
    let hash = state.hash();
    let burst = QosChange { iops_burst: Some(5), ..QosChange::default() };
    let slow = QosChange { bandwidth_max_bytes: Some(100), ..QosChange::default() };
    for (change, expected) in [
        (burst, "the IOPS burst size requires a limit on IOPS"),
        (QosChange { iops_burst: Some(5), ..iops(0) }, "the IOPS burst size requires a limit on IOPS"),
        (iops(LIMIT_IOPS_MAX + 1), "the IOPS limit must be 1 to 1000000000, or 0 for none, not 1000000001"),
        (slow, "the bandwidth limit must be 4096 to 1099511627776, or 0 for none, not 100"),
    ] {
        let error = state.apply(&command(set("db", change))).unwrap_err();
        assert_eq!((error.kind, error.cause.as_str()), (ApiErrorKind::Invalid, expected));
        let of_host = Action::SetHostLimits { host: name("esx1"), change };
        assert_eq!(state.apply(&command(of_host)).unwrap_err().kind, ApiErrorKind::Invalid);
    }
    let new =
        NewVolume { limits: QosLimits { iops_max: Some(0), ..QosLimits::default() }, ..new_volume("x") };
    assert_eq!(state.apply(&command(Action::CreateVolume(new))).unwrap_err().kind, ApiErrorKind::Invalid);
    assert_eq!(state.apply(&command(set("dc", iops(1)))).unwrap_err().kind, ApiErrorKind::NotFound);
    assert_eq!(state.hash(), hash);
}

#[test]
fn hosts_have_separate_limits() {
    let mut state = bench();
    let limit = Action::SetHostLimits { host: name("esx1"), change: iops(500) };
    let events = state.apply(&command(limit)).unwrap();
    assert_eq!(events, [Event::HostLimitsChanged { host: name("esx1") }]);
    assert_eq!(state.exports().hosts()[&name("esx1")].limits.iops(), Some((500, 500)));
    assert!(limits(&state).is_none());
}
