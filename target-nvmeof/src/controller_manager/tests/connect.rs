//! Connect: every validation, and the state after success.

use super::*;

#[test]
fn a_rejected_connect_reports_the_invalid_field() {
    type Edit = fn(&mut ConnectParams);
    let cases: [(&str, Edit, Status, u32); 13] = [
        ("record format", |w| w.record_format = 1, Status::CONNECT_FORMAT, 0),
        ("subsystem unknown", |w| w.subsystem = b"nqn.x".to_vec(), Status::CONNECT_PARAMETER, 0x1_0100),
        ("subsystem without NUL", |w| w.subsystem = vec![b'a'; 256], Status::CONNECT_PARAMETER, 0x1_0100),
        ("subsystem empty", |w| w.subsystem.clear(), Status::CONNECT_PARAMETER, 0x1_0100),
        ("host without NUL", |w| w.host = vec![b'a'; 256], Status::CONNECT_PARAMETER, 0x1_0200),
        ("host not UTF-8", |w| w.host = vec![0xFF; 9], Status::CONNECT_PARAMETER, 0x1_0200),
        ("host with control", |w| w.host = b"nqn.a\nb".to_vec(), Status::CONNECT_PARAMETER, 0x1_0200),
        ("host of 224 bytes", |w| w.host = vec![b'a'; 224], Status::CONNECT_PARAMETER, 0x1_0200),
        ("host not allowed", |w| w.host = b"nqn.stranger".to_vec(), Status::CONNECT_HOST, 0),
        ("static controller requested", |w| w.cntlid = 5, Status::CONNECT_PARAMETER, 0x1_0010),
        ("queue with 1 entry", |w| w.queue_size = 0, Status::CONNECT_PARAMETER, 44),
        ("queue too long", |w| w.queue_size = 128, Status::CONNECT_PARAMETER, 44),
        ("queue far too long", |w| w.queue_size = 65535, Status::CONNECT_PARAMETER, 44),
    ];
    let mut fixture = Fixture::new();
    for (name, edit, status, dw0) in cases {
        let mut params = ConnectParams::admin();
        edit(&mut params);
        let error = fixture.connect(&params).expect_err(name);
        assert_eq!(error, ConnectError { status, dw0 }, "{name}");
    }
    assert!(fixture.manager.report().is_empty());
    fixture.connect(&ConnectParams { queue_size: 127, ..ConnectParams::admin() }).expect("the longest queue");
}

#[test]
fn a_subsystem_is_unknown_on_addresses_that_do_not_export_it() {
    let mut fixture = Fixture::new();
    fixture.change(|targets| {
        let ports = (4420..=4424).map(|port| Port {
            id: port,
            fabric: Fabric::Tcp,
            listen: ([0; 8], port).into(),
            advertise: None,
        });
        targets.ports = ports.collect();
    });
    let listen = |fixture: &mut Fixture, addresses: &[&str]| {
        let listen = addresses.iter().map(|text| address(text)).collect();
        fixture.change(|t| t.subsystems.get_mut(SUBSYSTEM).unwrap().listen = listen);
    };
    let connect = |fixture: &mut Fixture, to: &str| {
        let (connection, params) = (fixture.connection(), ConnectParams::admin());
        fixture
            .manager
            .connect(connection, endpoints(address(to)), &params.sqe(), &params.data(), fixture.now)
            .map(drop)
    };
    let unknown = Err(ConnectError { status: Status::CONNECT_PARAMETER, dw0: 0x1_0100 });
    listen(&mut fixture, &["192.0.2.1:4421", "0.0.0.0:4422", "[::]:4423"]);
    for to in ["192.0.2.1:4421", "[::ffff:192.0.2.1]:4421", "192.0.2.7:4422", "192.0.2.7:4423", "[::1]:4423"]
    {
        assert_eq!(connect(&mut fixture, to), Ok(()), "{to}");
    }
    for to in ["192.0.2.1:4420", "192.0.2.2:4421", "[2001:db8::1]:4422", "192.0.2.1:4424"] {
        assert_eq!(connect(&mut fixture, to), unknown, "{to}");
    }
    assert_eq!(fixture.manager.report().len(), 5);
    listen(&mut fixture, &["192.0.2.1:4421"]);
    assert_eq!(fixture.manager.report().len(), 2, "controllers on other addresses are terminated");
    listen(&mut fixture, &[]);
    assert_eq!(connect(&mut fixture, "192.0.2.1:4420"), Ok(()));
}

#[test]
fn connect_data_must_be_1024_bytes() {
    let mut fixture = Fixture::new();
    let data = ConnectParams::admin().data();
    for len in [0, 1, 1023, 1025, 4096] {
        let mut data = data.clone();
        data.resize(len, 0);
        let connection = fixture.connection();
        let error = fixture.manager.connect(
            connection,
            endpoints(local()),
            &ConnectParams::admin().sqe(),
            &data,
            fixture.now,
        );
        assert_eq!(error.unwrap_err().status, Status::DATA_SGL_LENGTH_INVALID, "{len} bytes");
    }
}

#[test]
fn controllers_have_unique_ids_and_sessions() {
    let mut fixture = Fixture::new();
    let (_, first) = fixture.connect(&ConnectParams::admin()).unwrap();
    let (_, second) = fixture.connect(&ConnectParams::discovery()).unwrap();
    assert_eq!((first.cntlid, first.dw0, first.session), (0x100, 0x100, 1000));
    assert_eq!((second.cntlid, second.dw0, second.session), (0x101, 0x101, 1001));
    assert!(!first.discovery && second.discovery);
    assert_eq!((first.qid, first.queue_entries, first.sq_flow_control_disabled), (0, 32, false));
    let (_, third) = fixture.connect(&ConnectParams { attributes: 4, ..ConnectParams::admin() }).unwrap();
    assert!(third.sq_flow_control_disabled);
}

#[test]
fn a_released_cntlid_is_not_reused_immediately() {
    let mut fixture = Fixture::new();
    for expected in 0x100..=0x1FF {
        let (connection, granted) = fixture.connect(&ConnectParams::admin()).unwrap();
        assert_eq!(granted.cntlid, expected);
        fixture.disconnect(connection);
    }
    assert_eq!(fixture.connect(&ConnectParams::admin()).unwrap().1.cntlid, 0x100, "IDs wrap around");
}

#[test]
fn controllers_are_bounded() {
    let mut fixture = Fixture::with(Limits { controllers_max: 100, ..Limits::default() }, targets());
    for _ in 0..64 {
        fixture.connect(&ConnectParams::admin()).unwrap();
    }
    assert_eq!(
        fixture.connect(&ConnectParams::admin()).unwrap_err().status,
        Status::CONNECT_BUSY,
        "the per-host limit"
    );
    for _ in 64..100 {
        fixture.connect(&ConnectParams { host: OTHER_HOST.into(), ..ConnectParams::admin() }).unwrap();
    }
    let error =
        fixture.connect(&ConnectParams { host: OTHER_HOST.into(), ..ConnectParams::admin() }).unwrap_err();
    assert_eq!(error.status, Status::CONNECT_BUSY, "the node's limit");
}

#[test]
fn each_subsystem_has_all_cntlids() {
    const OTHER: &str = "nqn.2026-01.com.example:other";
    let mut fixture = Fixture::new();
    fixture.change(|targets| {
        targets.subsystems.insert(OTHER.into(), targets.subsystems[SUBSYSTEM].clone());
    });
    fixture.manager.set_cntlids(7..=8);
    let admins = [SUBSYSTEM, OTHER].map(|subsystem| {
        let admin = ConnectParams { subsystem: subsystem.into(), ..ConnectParams::admin() };
        let mut both = [(); 2].map(|()| fixture.enabled(&admin));
        both.sort_by_key(|(_, granted)| granted.cntlid);
        let [first, second] = both;
        assert_eq!((first.1.cntlid, second.1.cntlid), (7, 8));
        assert_eq!(fixture.connect(&admin).unwrap_err().status, Status::CONNECT_BUSY);
        first
    });
    fixture.disconnect(admins[0].0);
    assert!(fixture.connect(&ConnectParams::io(7, 1)).is_err());
    let (_, io) =
        fixture.connect(&ConnectParams { subsystem: OTHER.into(), ..ConnectParams::io(7, 1) }).unwrap();
    assert_eq!(io.session, admins[1].1.session);
}

#[test]
fn discovery_cannot_take_all_controllers() {
    let mut fixture = Fixture::with(Limits { controllers_max: 100, ..Limits::default() }, targets());
    let discovery_host =
        |number: u32| ConnectParams { host: format!("nqn.{number}").into(), ..ConnectParams::discovery() };
    for number in 0..50 {
        fixture.connect(&discovery_host(number)).unwrap();
    }
    assert_eq!(fixture.connect(&discovery_host(50)).unwrap_err().status, Status::CONNECT_BUSY);
    fixture.connect(&ConnectParams::admin()).expect("discovery leaves controllers for I/O");
}

#[test]
fn event_requests_and_disconnects_leak_no_state() {
    let mut fixture = Fixture::new();
    for _ in 0..1000 {
        let (connection, _) =
            fixture.enabled(&ConnectParams { keep_alive_ms: 5000, ..ConnectParams::admin() });
        fixture.manager.command(connection, &event_request(31), &[], fixture.now);
        fixture.disconnect(connection);
        assert_eq!(fixture.closed(), []);
    }
    assert!(
        fixture.manager.controllers.is_empty()
            && fixture.manager.queues.is_empty()
            && fixture.manager.timers.count() == 0
    );
}

#[test]
fn an_io_queue_needs_its_controller() {
    type Edit = fn(&mut ConnectParams);
    let parameter = Status::CONNECT_PARAMETER;
    let cases: [(&str, Edit, Status, u32); 10] = [
        ("no such controller", |w| w.cntlid += 1, parameter, 0x1_0010),
        ("any controller", |w| w.cntlid = 0xFFFF, parameter, 0x1_0010),
        ("another host's controller", |w| w.host = OTHER_HOST.into(), parameter, 0x1_0010),
        ("another host id", |w| w.host_id[0] ^= 1, parameter, 0x1_0010),
        ("another subsystem", |w| w.subsystem = DISCOVERY_NQN.into(), parameter, 0x1_0010),
        ("queue 65535", |w| w.qid = 65535, parameter, 42),
        ("queue beyond the count", |w| w.qid = 65, parameter, 42),
        ("queue with 1 entry", |w| w.queue_size = 0, parameter, 44),
        ("queue too long", |w| w.queue_size = 1024, parameter, 44),
        ("queue in use", |w| w.qid = 1, Status::COMMAND_SEQUENCE_ERROR, 0),
    ];
    let mut fixture = Fixture::new();
    let (_, admin) = fixture.enabled(&ConnectParams::admin());
    let (_, first) = fixture.connect(&ConnectParams::io(admin.cntlid, 1)).unwrap();
    assert_eq!((first.qid, first.queue_entries, first.session), (1, 128, admin.session));
    for (name, edit, status, dw0) in cases {
        let mut params = ConnectParams::io(admin.cntlid, 2);
        edit(&mut params);
        assert_eq!(fixture.connect(&params).expect_err(name), ConnectError { status, dw0 }, "{name}");
    }
    assert_eq!(fixture.manager.report()[0].io_queues, 1, "the victim is unharmed");
    fixture
        .connect(&ConnectParams { queue_size: 1023, ..ConnectParams::io(admin.cntlid, 64) })
        .expect("the last queue");
}

#[test]
fn no_io_queue_without_an_enabled_controller() {
    let mut fixture = Fixture::new();
    let (connection, admin) = fixture.connect(&ConnectParams::admin()).unwrap();
    let params = ConnectParams::io(admin.cntlid, 1);
    assert_eq!(fixture.connect(&params).unwrap_err().status, Status::COMMAND_SEQUENCE_ERROR);
    fixture.run(connection, &property_set(0x14, 0, u64::from(CC_ENABLE)));
    fixture.connect(&params).unwrap();
    fixture.disconnect(connection);
    fixture.closed();
    let terminated = ConnectError { status: Status::CONNECT_PARAMETER, dw0: 0x1_0010 };
    assert_eq!(fixture.connect(&params).unwrap_err(), terminated);
    let (_, discovery) = fixture.connect(&ConnectParams::discovery()).unwrap();
    let params = ConnectParams { subsystem: DISCOVERY_NQN.into(), ..ConnectParams::io(discovery.cntlid, 1) };
    assert_eq!(fixture.connect(&params).unwrap_err(), terminated);
}

#[test]
fn a_connected_queue_cannot_connect_again() {
    let mut fixture = Fixture::new();
    let (connection, admin) = fixture.enabled(&ConnectParams::admin());
    let params = ConnectParams::admin();
    let error =
        fixture.manager.connect(connection, endpoints(local()), &params.sqe(), &params.data(), fixture.now);
    assert_eq!(error.unwrap_err().status, Status::COMMAND_SEQUENCE_ERROR);
    let done = fixture.run_with(connection, &params.sqe(), &params.data());
    assert_eq!(done.status, Status::COMMAND_SEQUENCE_ERROR);
    let (io, _) = fixture.connect(&ConnectParams::io(admin.cntlid, 1)).unwrap();
    let done = fixture.run_with(io, &params.sqe(), &params.data());
    assert_eq!(done.status, Status::COMMAND_SEQUENCE_ERROR);
}

#[test]
fn closing_the_admin_queue_terminates_the_controller() {
    let mut fixture = Fixture::new();
    let (connection, admin) = fixture.enabled(&ConnectParams::admin());
    let (first, _) = fixture.connect(&ConnectParams::io(admin.cntlid, 1)).unwrap();
    let (second, granted) = fixture.connect(&ConnectParams::io(admin.cntlid, 2)).unwrap();

    fixture.disconnect(first);
    assert_eq!(fixture.closed(), [], "closing an I/O queue affects no other queue");
    assert!(granted.shared.is_ready());
    let (first, _) = fixture.connect(&ConnectParams::io(admin.cntlid, 1)).expect("the QID can be reused");

    fixture.disconnect(connection);
    assert_eq!(fixture.closed(), [second, first], "sorted by connection");
    assert!(granted.shared.is_terminated() && !granted.shared.is_ready());
    assert!(fixture.manager.report().is_empty());
    fixture.disconnect(first);
    assert_eq!(fixture.closed(), []);
}
