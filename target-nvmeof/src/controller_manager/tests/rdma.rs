//! What differs for controllers on NVMe/RDMA.

use ashlar_target_common::admission::EVICTION_AGE;

use super::*;
use crate::view::{RemotePort, TlsPolicy};

/// Returns a fixture that has a port on each fabric, both here and on another node.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.change(|targets| {
        targets.ports.push(Port { id: 8, fabric: Fabric::Rdma, listen: local(), advertise: None });
        targets.referrals.push(address("192.0.2.3:8009"));
        let remote = |(id, fabric)| RemotePort { id, fabric, address: address("192.0.2.2:4420") };
        let remote_ports = [(65, Fabric::Tcp), (66, Fabric::Rdma)].map(remote);
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().remote_ports = remote_ports.into();
    });
    fixture
}

/// Connects a queue on `fabric`, and enables the controller of an admin queue. Returns the CNTLID too.
fn connect(
    fixture: &mut Fixture,
    fabric: Fabric,
    params: &ConnectParams,
) -> Result<(ConnectionId, u16), Status> {
    let (connection, ends) = (fixture.connection(), Endpoints { fabric, ..endpoints(local()) });
    let granted = fixture.manager.connect(connection, ends, &params.sqe(), &params.data(), fixture.now);
    let granted = granted.map_err(|error| error.status)?;
    if params.qid == 0 {
        fixture.run(connection, &property_set(0x14, 0, u64::from(CC_ENABLE)));
    }
    Ok((connection, granted.dw0 as u16))
}

/// Returns TRTYPE, SUBTYPE, PORTID and the start of TSAS of each Discovery log page entry.
fn discover(fixture: &mut Fixture, fabric: Fabric) -> Vec<(u8, u8, u8, [u8; 3])> {
    let (connection, _) = connect(fixture, fabric, &ConnectParams::discovery()).unwrap();
    let data = fixture.run(connection, &log(0x70, 0, 16 << 10)).data.unwrap();
    let entries = data.chunks(1024).skip(1).take(data[8].into());
    entries.map(|entry| (entry[0], entry[2], entry[4], [entry[768], entry[769], entry[770]])).collect()
}

#[test]
fn discovery_lists_the_ports_of_its_own_fabric() {
    let mut fixture = fixture();
    let rdma = [(1, 2, 8, [1; 3]), (1, 2, 66, [1; 3]), (1, 3, 8, [1; 3])];
    assert_eq!(discover(&mut fixture, Fabric::Rdma), rdma);
    let tcp = [(3, 2, 7, [0; 3]), (3, 2, 65, [0; 3]), (3, 1, 0, [0; 3]), (3, 3, 7, [0; 3])];
    assert_eq!(discover(&mut fixture, Fabric::Tcp), tcp);
}

#[test]
fn a_target_that_requires_tls_is_not_offered() {
    let mut fixture = fixture();
    fixture.change(|targets| targets.subsystems.get_mut(SUBSYSTEM).unwrap().tls = TlsPolicy::Required);
    assert_eq!(discover(&mut fixture, Fabric::Rdma), [(1, 3, 8, [1; 3])]);
    assert_eq!(connect(&mut fixture, Fabric::Rdma, &ConnectParams::admin()), Err(Status::CONNECT_HOST));
}

#[test]
fn a_controller_reports_keyed_sgls_and_the_limits_of_rdma() {
    let mut fixture = fixture();
    let (admin, cntlid) = connect(&mut fixture, Fabric::Rdma, &ConnectParams::admin()).unwrap();
    assert_eq!(fixture.run(admin, &property_get(0, 1)).dw0 & 0xFFFF, 127, "MQES");
    let data = fixture.run(admin, &identify(1, 0)).data.unwrap();
    assert_eq!(data[536..540], [0x05, 0, 0x10, 0], "SGLS");
    assert_eq!(data[1792..1796], 260_u32.to_le_bytes(), "IOCCSZ");
    let deep = ConnectParams { queue_size: 128, ..ConnectParams::io(cntlid, 1) };
    assert_eq!(connect(&mut fixture, Fabric::Rdma, &deep), Err(Status::CONNECT_PARAMETER));
}

#[test]
fn the_queues_of_a_controller_share_their_fabric() {
    let mut fixture = fixture();
    for (own, other) in [(Fabric::Rdma, Fabric::Tcp), (Fabric::Tcp, Fabric::Rdma)] {
        let (_, cntlid) = connect(&mut fixture, own, &ConnectParams::admin()).unwrap();
        let io = ConnectParams::io(cntlid, 1);
        assert_eq!(connect(&mut fixture, other, &io), Err(Status::CONNECT_PARAMETER));
        assert!(connect(&mut fixture, own, &io).is_ok());
    }
}

#[test]
fn discovery_over_rdma_keeps_no_host_from_discovery() {
    let mut fixture = fixture();
    // The name and the address of the host, until its limit is reached.
    let forged = std::iter::from_fn(|| connect(&mut fixture, Fabric::Rdma, &ConnectParams::discovery()).ok());
    let (oldest, _) = forged.min().unwrap();
    let named =
        |number: u32| ConnectParams { host: format!("nqn.{number}").into(), ..ConnectParams::discovery() };
    let others = (0..300).filter(|&number| connect(&mut fixture, Fabric::Rdma, &named(number)).is_ok());
    assert_eq!(others.count(), 64, "with those of the host, half of the controller IDs");
    connect(&mut fixture, Fabric::Tcp, &ConnectParams::discovery()).unwrap();

    fixture.now = fixture.now.plus(EVICTION_AGE);
    let (newcomer, params) = (fixture.connection(), named(300));
    let ends = Endpoints { fabric: Fabric::Rdma, ..endpoints(local()) };
    fixture.manager.connect(newcomer, ends, &params.sqe(), &params.data(), fixture.now).unwrap();
    assert_eq!(fixture.closed(), [oldest]);
}
