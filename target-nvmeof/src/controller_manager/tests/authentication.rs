//! The resources that unauthenticated peers compete for. The hostile tests cover the protocol.

use ashlar_env::share::ProjectNumber;

use super::*;
use crate::view::{DhGroup, Dhchap, DhchapKey, DhchapKeys, Hash, HostCredentials, Scope, TlsPolicy};
use crate::wire::authentication::{Message, SECURITY_PROTOCOL};
use crate::wire::sqe::SGL_TRANSPORT;

const INTRUDER: u8 = 66;

fn fixture() -> Fixture {
    let current = DhchapKeys { host: DhchapKey::new(None, &[1; 32]).unwrap(), controller: None };
    let dhchap = Some(Dhchap { current, previous: None, hash: Hash::Sha256, group: DhGroup::Null });
    let hosts = [(HOST.to_owned(), HostCredentials { dhchap, ..HostCredentials::default() })].into();
    Fixture::with(Limits { connections_per_host_max: 4, ..Limits::default() }, Targets { hosts, ..targets() })
}

fn connect_from(fixture: &mut Fixture, source: u8, params: &ConnectParams) -> Option<ConnectionId> {
    let connection = fixture.connection();
    let endpoints = Endpoints { peer: [192, 0, 2, source].into(), ..endpoints(local()) };
    let result = fixture.manager.connect(connection, endpoints, &params.sqe(), &params.data(), fixture.now);
    result.is_ok().then_some(connection)
}

#[test]
fn a_flood_that_exhausts_the_controller_ids_evicts_only_itself() {
    let mut fixture = fixture();
    let mut connect = |source| connect_from(&mut fixture, source, &ConnectParams::admin()).unwrap();
    let mut flood = BTreeSet::new();
    for _ in 0..3 {
        connect(100);
        flood.extend((0..300).map(|_| connect(INTRUDER)));
    }
    let closed = fixture.closed();
    assert_eq!(closed.len(), 903 - 256);
    assert!(closed.iter().all(|connection| flood.contains(connection)));
    assert!(fixture.manager.report().is_empty());
}

#[test]
fn rdma_peers_count_as_one_address() {
    let (mut fixture, params) = (fixture(), ConnectParams::admin());
    fixture.change(|targets| {
        targets.ports.push(Port { id: 8, fabric: Fabric::Rdma, listen: local(), advertise: None });
    });
    let tcp = [(); 2].map(|()| connect_from(&mut fixture, 100, &params).unwrap());
    for source in 0..=u8::MAX {
        let connection = fixture.connection();
        let ends = Endpoints { fabric: Fabric::Rdma, peer: [192, 0, 2, source].into(), ..endpoints(local()) };
        fixture.manager.connect(connection, ends, &params.sqe(), &params.data(), fixture.now).unwrap();
    }
    let closed = fixture.closed();
    assert_eq!(closed.len(), 2);
    assert!(!closed.iter().any(|connection| tcp.contains(connection)));
}

#[test]
fn discovery_under_the_name_of_a_host_does_not_use_up_its_limits() {
    let mut fixture = fixture();
    let admitted = (0..10).filter_map(|_| connect_from(&mut fixture, INTRUDER, &ConnectParams::discovery()));
    assert_eq!(admitted.count(), 4);
    assert!(!fixture.connect(&ConnectParams::discovery()).unwrap().1.must_authenticate());
    assert!(fixture.connect(&ConnectParams::admin()).unwrap().1.must_authenticate());
}

#[test]
fn the_worker_serves_addresses_round_robin_and_skips_closed_connections() {
    let mut fixture = fixture();
    let offer = Message::Negotiate { hashes: Hash::ALL.into(), groups: DhGroup::ALL.into() }.encode(1);
    let mut send = admin_command(admin::FABRICS);
    (send.nsid, send.cdw10) = (u32::from(fabrics::AUTHENTICATION_SEND).into(), SECURITY_PROTOCOL.into());
    (send.cdw11, send.sgl.length, send.sgl.identifier) = (72.into(), 72.into(), SGL_TRANSPORT);
    let connections = [INTRUDER, INTRUDER, INTRUDER, INTRUDER, 100, 100].map(|source| {
        let connection = connect_from(&mut fixture, source, &ConnectParams::admin()).unwrap();
        fixture.manager.command(connection, &send, &offer, fixture.now);
        connection
    });
    assert_eq!(fixture.run_with(connections[0], &send, &offer).status, Status::COMMAND_SEQUENCE_ERROR);
    fixture.disconnect(connections[1]);
    for at in [0, 4, 2, 5, 3] {
        let (connection, job) = fixture.manager.poll_job(&mut |_| {}).unwrap();
        assert_eq!(connection, connections[at]);
        assert!(fixture.manager.poll_job(&mut |_| {}).is_none(), "one job at a time");
        if at == 2 {
            fixture.disconnect(connection);
        }
        fixture.manager.job_finished(connection, job.run());
        assert_eq!(fixture.completion().is_some(), at != 2);
    }
}

const OPEN: &str = "nqn.2026-11.io.ashlar:open";

/// Puts the host into project 1, and adds the subsystem [`OPEN`] of `project`, which allows any host.
fn with_open_subsystem(project: u16, listed_by: &[&str]) -> (Fixture, ConnectParams) {
    let mut fixture = fixture();
    fixture.change(|targets| {
        let mut open = targets.subsystems.get(SUBSYSTEM).unwrap().clone();
        (open.access, open.project) = (Access::AnyHost, ProjectNumber::new(project));
        targets.subsystems.insert(OPEN.to_owned(), open);
        let listed_by = listed_by.iter().map(|nqn| (*nqn).to_owned()).collect();
        let scope = Scope { project: ProjectNumber::new(1).unwrap(), listed_by };
        targets.hosts.get_mut(HOST).unwrap().scope = Some(scope);
    });
    (fixture, ConnectParams { subsystem: OPEN.into(), ..ConnectParams::admin() })
}

#[test]
fn the_keys_of_a_project_apply_only_to_its_subsystems_and_those_that_list_the_host() {
    for (project, listed_by, applies) in
        [(0, vec![], false), (2, vec![], false), (1, vec![], true), (2, vec![OPEN], true)]
    {
        let (mut fixture, open) = with_open_subsystem(project, &listed_by);
        assert_eq!(fixture.connect(&open).unwrap().1.must_authenticate(), applies);
        assert!(fixture.connect(&ConnectParams::admin()).unwrap().1.must_authenticate());
        fixture.change(|_| {});
        assert!(fixture.closed().is_empty());

        // Such a host may have a TLS key.
        fixture.change(|targets| {
            targets.hosts.get_mut(HOST).unwrap().unavailable = true;
            targets.subsystems.get_mut(OPEN).unwrap().tls = TlsPolicy::Optional;
        });
        assert_eq!(fixture.manager.targets.needs_tls(HOST, OPEN), applies);
        assert_eq!(fixture.connect(&open).is_err(), applies);
    }
}

#[test]
fn a_subsystem_that_ignores_the_keys_of_a_host_does_not_use_up_its_limits() {
    let (mut fixture, open) = with_open_subsystem(0, &[]);
    assert_eq!((0..10).filter_map(|_| connect_from(&mut fixture, INTRUDER, &open)).count(), 4);
    assert!(fixture.connect(&ConnectParams::admin()).unwrap().1.must_authenticate());
}
