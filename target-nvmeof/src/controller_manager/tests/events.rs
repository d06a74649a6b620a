//! Asynchronous events and controller termination on configuration changes.

use super::*;

const NAMESPACES: u32 = 0x04_0002;
const ANA: u32 = 0x0C_0302;
const DISCOVERY: u32 = 0x70_F002;

/// Returns an enabled I/O controller with events enabled and requests 31 and 32 outstanding.
fn listening() -> (Fixture, ConnectionId) {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    fixture.run(connection, &set_feature(0x0B, 0x900, 0));
    request(&mut fixture, connection, &[31, 32]);
    (fixture, connection)
}

fn request(fixture: &mut Fixture, connection: ConnectionId, cids: &[u16]) {
    for &cid in cids {
        fixture.manager.command(connection, &event_request(cid), &[], fixture.now);
    }
}

fn events(fixture: &mut Fixture) -> Vec<(u16, u32)> {
    let done = std::iter::from_fn(|| fixture.completion());
    done.map(|done| (done.cid, done.dw0)).collect()
}

fn grow(fixture: &mut Fixture, nsid: u32) {
    fixture.change(|targets| {
        let subsystem = targets.subsystems.get_mut(SUBSYSTEM).unwrap();
        subsystem.namespaces.get_mut(&nsid).unwrap().volume.blocks += 1;
    });
}

fn set_ana(fixture: &mut Fixture, group: u32, state: AnaState) {
    fixture.change(|targets| {
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().ana_groups.insert(group, state);
    });
}

fn changed(fixture: &mut Fixture, connection: ConnectionId) -> Vec<u32> {
    let data = fixture.run(connection, &log(4, 0, 4096)).data.unwrap();
    let (ids, _) = data.as_chunks::<4>();
    ids.iter().map(|id| u32::from_le_bytes(*id)).take_while(|&id| id != 0).collect()
}

#[test]
fn a_resize_is_reported_once_until_the_log_page_is_read() {
    let (mut fixture, connection) = listening();
    grow(&mut fixture, 2);
    assert_eq!(events(&mut fixture), [(31, NAMESPACES)]);
    grow(&mut fixture, 1);
    assert_eq!(events(&mut fixture), [], "the log has not been read");
    fixture.run(connection, &log_retain(4, 0, 4096));
    assert_eq!(events(&mut fixture), [], "RAE = 1 changes nothing");
    assert_eq!(changed(&mut fixture, connection), [1, 2]);
    assert_eq!(events(&mut fixture), [], "the log page reported all changes");
    assert!(changed(&mut fixture, connection).is_empty());
    grow(&mut fixture, 3);
    assert_eq!(events(&mut fixture), [(32, NAMESPACES)]);
}

#[test]
fn an_event_waits_for_a_request() {
    let (mut fixture, connection) = listening();
    grow(&mut fixture, 1);
    set_ana(&mut fixture, 1, AnaState::Inaccessible);
    assert_eq!(events(&mut fixture), [(31, NAMESPACES), (32, ANA)]);
    changed(&mut fixture, connection);
    grow(&mut fixture, 2);
    assert_eq!(events(&mut fixture), []);
    request(&mut fixture, connection, &[33]);
    assert_eq!(events(&mut fixture), [(33, NAMESPACES)]);
}

#[test]
fn a_partial_read_does_not_swallow_a_later_event() {
    let (mut fixture, connection) = listening();
    set_ana(&mut fixture, 1, AnaState::Change);
    assert_eq!(events(&mut fixture), [(31, ANA)]);
    set_ana(&mut fixture, 1, AnaState::Inaccessible);
    fixture.manager.command(connection, &log(0x0C, 16, 4), &[], fixture.now);
    assert_eq!(fixture.completion().unwrap().cid, 77);
    assert_eq!(events(&mut fixture), [(32, ANA)]);
}

#[test]
fn only_enabled_events_are_reported() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    request(&mut fixture, connection, &[31]);
    grow(&mut fixture, 1);
    fixture.run(connection, &set_feature(0x0B, 0x800, 0));
    grow(&mut fixture, 1);
    assert_eq!(events(&mut fixture), []);
    assert_eq!(changed(&mut fixture, connection), [1], "the log page records changes even without an event");
}

#[test]
fn requests_are_bounded() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    request(&mut fixture, connection, &[31, 32, 33, 34]);
    assert_eq!(events(&mut fixture), []);
    for cid in 35..1000 {
        let done = fixture.run(connection, &event_request(cid));
        assert_eq!(done.status, Status::AER_LIMIT);
    }
    fixture.disconnect(connection);
    assert_eq!(fixture.closed(), [], "requests are dropped, not completed");
}

#[test]
fn event_requests_survive_a_reset() {
    let (mut fixture, connection) = listening();
    fixture.run(connection, &property_set(0x14, 0, 0));
    grow(&mut fixture, 1);
    fixture.run(connection, &property_set(0x14, 0, u64::from(CC_ENABLE)));
    grow(&mut fixture, 1);
    assert_eq!(events(&mut fixture), [], "events are off again");
    fixture.run(connection, &set_feature(0x0B, 0x100, 0));
    grow(&mut fixture, 1);
    assert_eq!(events(&mut fixture), [(31, NAMESPACES)]);
}

#[test]
fn added_and_removed_namespaces_are_reported() {
    let (mut fixture, connection) = listening();
    fixture.change(|targets| {
        let subsystem = targets.subsystems.get_mut(SUBSYSTEM).unwrap();
        subsystem.namespaces.remove(&2);
        subsystem.namespaces.insert(50, namespace(50, 3));
        subsystem.namespaces.insert(5000, namespace(5000, 3));
    });
    assert_eq!(events(&mut fixture), [(31, NAMESPACES), (32, ANA)]);
    assert_eq!(changed(&mut fixture, connection), [2, 50], "none beyond NN");
}

#[test]
fn the_changed_namespace_list_overflows() {
    let (mut fixture, connection) = listening();
    for more in [1024, 1] {
        fixture.change(|targets| {
            let subsystem = targets.subsystems.get_mut(SUBSYSTEM).unwrap();
            let first = *subsystem.namespaces.keys().last().unwrap() + 1;
            subsystem.namespaces.extend((first..first + more).map(|nsid| (nsid, namespace(nsid, 1))));
        });
        let data = fixture.manager.controllers.values().next().unwrap().events.changed.page();
        assert_eq!(data.len(), if more == 1024 { 4096 } else { 4 });
    }
    events(&mut fixture);
    assert_eq!(changed(&mut fixture, connection), [u32::MAX]);
    assert!(changed(&mut fixture, connection).is_empty());
}

#[test]
fn an_unchanged_configuration_raises_no_event() {
    let (mut fixture, _) = listening();
    fixture.change(|_| {});
    fixture.change(|targets| {
        targets.subsystems.insert("nqn.other".into(), targets.subsystems[SUBSYSTEM].clone());
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().ana_groups.insert(9, AnaState::Optimized);
    });
    assert_eq!(events(&mut fixture), []);
}

#[test]
fn revoking_access_terminates_the_controller() {
    let mut fixture = Fixture::new();
    let (first, granted) = fixture.enabled(&ConnectParams::admin());
    let (io, _) = fixture.connect(&ConnectParams::io(granted.cntlid, 1)).unwrap();
    let (other, _) = fixture.enabled(&ConnectParams { host: OTHER_HOST.into(), ..ConnectParams::admin() });
    let (_discovery, _) = fixture.enabled(&ConnectParams::discovery());
    fixture.change(|targets| {
        let access = Access::Hosts(BTreeSet::from([OTHER_HOST.to_owned()]));
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().access = access;
    });
    assert_eq!(fixture.closed(), [first, io]);
    assert_eq!(fixture.connect(&ConnectParams::admin()).unwrap_err().status, Status::CONNECT_HOST);
    fixture.change(|targets| targets.subsystems.clear());
    assert_eq!(fixture.closed(), [other]);
    assert_eq!(fixture.manager.report().len(), 1, "the discovery controller is unaffected");
}

#[test]
fn discovery_changes_are_reported_only_to_affected_hosts() {
    let mut fixture = Fixture::new();
    let mut discovery = |host: &str| {
        let params = ConnectParams { host: host.into(), keep_alive_ms: 30_000, ..ConnectParams::discovery() };
        let (connection, _) = fixture.enabled(&params);
        fixture.run(connection, &set_feature(0x0B, 1 << 31, 0));
        request(&mut fixture, connection, &[31, 32]);
        connection
    };
    let (first, second) = (discovery(HOST), discovery("nqn.stranger"));
    let affected = |fixture: &mut Fixture| {
        let done: Vec<_> = std::iter::from_fn(|| fixture.completion()).collect();
        assert!(done.iter().all(|done| done.dw0 == DISCOVERY));
        done.into_iter().map(|done| done.connection).collect::<Vec<_>>()
    };
    grow(&mut fixture, 1);
    assert_eq!(affected(&mut fixture), [], "a resize does not change the Discovery log page");
    fixture.change(|targets| {
        let access = Access::Hosts(BTreeSet::from([OTHER_HOST.to_owned()]));
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().access = access;
    });
    assert_eq!(affected(&mut fixture), [first]);
    fixture.change(|targets| targets.referrals.push(address("198.51.100.1:8009")));
    assert_eq!(affected(&mut fixture), [second], "the first has not read its log yet");
    let done = fixture.run(first, &log(0x70, 0, 4096));
    assert_eq!(done.status, Status::SUCCESS);
    assert_eq!(affected(&mut fixture), [], "the log page read covered both changes");
}

#[test]
fn an_abandoned_request_gets_no_event() {
    let (mut fixture, connection) = listening();
    fixture.manager.abandon_event_request(connection, 31);
    assert_eq!(events(&mut fixture), []);
    grow(&mut fixture, 1);
    assert_eq!(events(&mut fixture), [(32, NAMESPACES)]);
}
