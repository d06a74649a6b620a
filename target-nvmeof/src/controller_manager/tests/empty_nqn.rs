//! Hosts that send an empty HOSTNQN.

use super::*;
use crate::controller_manager::CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX;

const NOT_ITS_CONTROLLER: ConnectError = ConnectError { status: Status::CONNECT_PARAMETER, dw0: 0x1_0010 };

fn unnamed(host_id: u8, params: ConnectParams) -> ConnectParams {
    ConnectParams { host: Vec::new(), host_id: [host_id; 16], ..params }
}

fn set_access(fixture: &mut Fixture, access: Access) {
    fixture.change(|targets| targets.subsystems.get_mut(SUBSYSTEM).unwrap().access = access);
}

fn any_host_fixture() -> Fixture {
    let mut fixture = Fixture::new();
    set_access(&mut fixture, Access::AnyHost);
    fixture
}

#[test]
fn an_empty_nqn_sees_and_reaches_only_open_subsystems() {
    let mut fixture = Fixture::new();
    let (discovery, _) = fixture.enabled(&unnamed(0xA1, ConnectParams::discovery()));
    // One record is the discovery service itself.
    let targets_listed =
        |fixture: &mut Fixture| fixture.run(discovery, &log(0x70, 0, 1024)).data.unwrap()[8] - 1;
    // Using the HOSTID of an allowed host does not grant access.
    assert_eq!(
        fixture.connect(&unnamed(0xA1, ConnectParams::admin())).unwrap_err().status,
        Status::CONNECT_HOST
    );
    assert_eq!(targets_listed(&mut fixture), 0);

    set_access(&mut fixture, Access::AnyHost);
    let (admin, _) = fixture.enabled(&unnamed(0xA1, ConnectParams::admin()));
    assert_eq!(targets_listed(&mut fixture), 1);

    set_access(&mut fixture, Access::Hosts(BTreeSet::from([String::new()])));
    assert_eq!(fixture.closed(), [admin]);
}

#[test]
fn an_empty_nqn_cannot_join_the_controller_of_another_host() {
    let mut fixture = any_host_fixture();
    for (owner, other) in [(1, 2), (1, 0), (0, 1)] {
        let cntlid = fixture.enabled(&unnamed(owner, ConnectParams::admin())).1.cntlid;
        assert_eq!(
            fixture.connect(&unnamed(other, ConnectParams::io(cntlid, 1))).unwrap_err(),
            NOT_ITS_CONTROLLER
        );
        fixture.connect(&unnamed(owner, ConnectParams::io(cntlid, 1))).unwrap();
    }
    let named = fixture.enabled(&ConnectParams::admin()).1.cntlid;
    assert_eq!(fixture.connect(&unnamed(0xA1, ConnectParams::io(named, 1))).unwrap_err(), NOT_ITS_CONTROLLER);

    let params =
        unnamed(0, ConnectParams::io(fixture.enabled(&unnamed(0, ConnectParams::admin())).1.cntlid, 1));
    let (connection, other_address) = (
        fixture.connection(),
        Endpoints { fabric: Fabric::Tcp, local: local(), peer: [192, 0, 2, 7].into(), tls: None },
    );
    let error =
        fixture.manager.connect(connection, other_address, &params.sqe(), &params.data(), fixture.now);
    assert_eq!(error.unwrap_err(), NOT_ITS_CONTROLLER);
}

#[test]
fn hosts_without_an_nqn_are_distinct_for_reservations() {
    let mut fixture = any_host_fixture();
    let mut host_of = |params: ConnectParams| {
        let admin = fixture.enabled(&params).1;
        let io = fixture.connect(&ConnectParams { qid: 1, cntlid: admin.cntlid, ..params }).unwrap().1;
        assert_eq!(io.host, admin.host);
        io.host
    };
    let mut hosts = BTreeSet::from([0, 0, 1, 2].map(|id| host_of(unnamed(id, ConnectParams::admin()))));
    hosts.insert(host_of(ConnectParams { host_id: [0; 16], ..ConnectParams::admin() }));
    assert_eq!(hosts.len(), 5);
    assert!(hosts.contains(&host_of(unnamed(1, ConnectParams::admin()))), "a second path of one host");
}

#[test]
fn hosts_without_an_nqn_have_separate_controller_limits() {
    let mut fixture = any_host_fixture();
    for _ in 0..CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX {
        fixture.connect(&unnamed(1, ConnectParams::admin())).unwrap();
    }
    assert_eq!(
        fixture.connect(&unnamed(1, ConnectParams::admin())).unwrap_err().status,
        Status::CONNECT_BUSY
    );
    fixture.connect(&unnamed(2, ConnectParams::admin())).unwrap();
}
