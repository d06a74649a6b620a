//! Reservation notifications and persistence.

use ashlar_env::reservation::{HostId, Notice, NoticeKind, ReservationAction, ReservationReport};
use ashlar_env::volume::Outcome;

use super::*;

const EVENT: u32 = 0x80_0006;

fn notice(nsid: u32, kind: NoticeKind) -> Notice {
    Notice { volume: namespace(nsid, 1).volume.id, host: HostId(HOST_ID), kind }
}

/// Reads the Reservation Notification log page: LPCNT, type, number of available pages and NSID.
fn read(fixture: &mut Fixture, connection: ConnectionId) -> (u64, u8, u8, u32) {
    fixture.manager.command(connection, &log(0x80, 0, 64), &[], fixture.now);
    let data = fixture.completion().unwrap().data.unwrap();
    let nsid = u32::from_le_bytes(data[12..16].try_into().unwrap());
    (u64::from_le_bytes(data[..8].try_into().unwrap()), data[8], data[9], nsid)
}

fn events(fixture: &mut Fixture) -> Vec<(ConnectionId, u16, u32)> {
    let done = std::iter::from_fn(|| fixture.completion());
    done.map(|done| (done.connection, done.cid, done.dw0)).collect()
}

#[test]
fn notifications_reach_all_controllers_of_the_host() {
    let mut fixture = Fixture::new();
    let (first, _) = fixture.enabled(&ConnectParams::admin());
    let (second, _) = fixture.enabled(&ConnectParams::admin());
    let (other, _) = fixture.enabled(&ConnectParams { host_id: [9; 16], ..ConnectParams::admin() });
    for connection in [first, second, other] {
        fixture.manager.command(connection, &event_request(31), &[], fixture.now);
        fixture.manager.command(connection, &event_request(32), &[], fixture.now);
    }
    let notices = [
        notice(2, NoticeKind::RegistrationPreempted),
        notice(1, NoticeKind::ReservationReleased),
        notice(77, NoticeKind::ReservationPreempted),
    ];
    fixture.manager.reservation_notices(&notices, fixture.now);
    assert_eq!(events(&mut fixture), [(first, 31, EVENT), (second, 31, EVENT)]);
    assert_eq!(read(&mut fixture, first), (1, 1, 1, 2));
    assert_eq!(events(&mut fixture), [(first, 32, EVENT)], "another notification is queued");
    assert_eq!(read(&mut fixture, first), (2, 2, 0, 1));
    assert_eq!(read(&mut fixture, first), (0, 0, 0, 0), "an empty page");
    assert_eq!(events(&mut fixture), []);
}

#[test]
fn masks_suppress_notifications() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    let mask = |nsid: u32, value: u32| Sqe { nsid: nsid.into(), ..set_feature(0x82, value, 0) };
    let get = |nsid: u32| Sqe { nsid: nsid.into(), ..get_feature(0x82, 0, 0) };
    assert_eq!(fixture.run(connection, &mask(1, 0b0010)).status, Status::SUCCESS);
    assert_eq!(fixture.run(connection, &get(1)).dw0, 0b0010);
    assert_eq!(fixture.run(connection, &get(2)).dw0, 0);
    fixture.manager.reservation_notices(&[notice(1, NoticeKind::RegistrationPreempted)], fixture.now);
    assert_eq!(read(&mut fixture, connection).0, 0, "masked");
    fixture.manager.reservation_notices(&[notice(1, NoticeKind::ReservationReleased)], fixture.now);
    assert_eq!(read(&mut fixture, connection), (1, 2, 0, 1));
    assert_eq!(fixture.run(connection, &mask(u32::MAX, 0b1110)).status, Status::SUCCESS);
    assert_eq!(fixture.run(connection, &get(3)).dw0, 0b1110);
    for nsid in [0, 77, 4097, 0xFFFF_FFFE] {
        assert_eq!(fixture.run(connection, &mask(nsid, 2)).status, Status::INVALID_NAMESPACE);
        assert_eq!(fixture.run(connection, &get(nsid)).status, Status::INVALID_NAMESPACE);
    }
}

#[test]
fn dropped_notifications_leave_a_gap_in_the_count() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    for _ in 0..100 {
        fixture.manager.reservation_notices(&[notice(1, NoticeKind::ReservationReleased)], fixture.now);
    }
    let counts: Vec<u64> =
        std::iter::from_fn(|| Some(read(&mut fixture, connection).0).filter(|&count| count != 0)).collect();
    assert_eq!(counts, (1..=64).collect::<Vec<_>>());
    fixture.manager.reservation_notices(&[notice(1, NoticeKind::ReservationReleased)], fixture.now);
    assert_eq!(read(&mut fixture, connection).0, 101);
}

#[test]
fn reservation_persistence_is_stored_by_the_volume() {
    let mut fixture = Fixture::new();
    let (connection, granted) = fixture.enabled(&ConnectParams::admin());
    let get = Sqe { nsid: 2.into(), ..get_feature(0x83, 0, 0) };
    let set = Sqe { nsid: 2.into(), cid: 78.into(), ..set_feature(0x83, 1, 0) };
    fixture.manager.command(connection, &get, &[], fixture.now);
    fixture.manager.command(connection, &set, &[], fixture.now);
    for (expected_cid, expected) in
        [(77, ReservationAction::Report), (78, ReservationAction::SetPersist(true))]
    {
        let Some(Effect::Reserve { connection: by, cid, volume, issuer, action }) =
            fixture.manager.poll_effect()
        else {
            panic!("a reservation action");
        };
        assert_eq!(
            (by, cid, volume, action),
            (connection, expected_cid, namespace(2, 1).volume.id, expected)
        );
        assert_eq!((issuer.host, issuer.session), (HostId(HOST_ID), granted.session));
    }
    let report = Some(Box::new(ReservationReport { persist: true, ..ReservationReport::default() }));
    let outcome = Ok(Outcome::Reservation { report, notices: Box::new([]) });
    fixture.manager.reserved(connection, 77, outcome.clone(), fixture.now);
    assert_eq!(
        fixture.completion().map(|done| (done.cid, done.status, done.dw0)),
        Some((77, Status::SUCCESS, 1))
    );
    fixture.manager.reserved(connection, 78, Err(Status::ANA_INACCESSIBLE), fixture.now);
    assert_eq!(
        fixture.completion().map(|done| (done.cid, done.status)),
        Some((78, Status::ANA_INACCESSIBLE))
    );
    fixture.manager.reserved(connection, 78, outcome.clone(), fixture.now);
    assert_eq!(fixture.completion(), None, "completed only once");
    assert_eq!(fixture.run(connection, &get_feature(0x83, 0, 0)).status, Status::INVALID_NAMESPACE);

    fixture.manager.command(connection, &get, &[], fixture.now);
    fixture.disconnect(connection);
    fixture.manager.poll_effect();
    fixture.manager.reserved(connection, 77, outcome, fixture.now);
    assert_eq!(fixture.completion(), None, "the host has disconnected");
}
