//! Features.

use super::*;

fn get(fixture: &mut Fixture, connection: ConnectionId, fid: u8) -> u32 {
    let done = fixture.run(connection, &get_feature(fid, 0, 0));
    assert_eq!(done.status, Status::SUCCESS, "feature {fid:X}");
    done.dw0
}

#[test]
fn queues_are_allocated_up_to_the_limit() {
    let mut fixture = Fixture::new();
    let (connection, granted) = fixture.enabled(&ConnectParams::admin());
    assert_eq!(
        get(&mut fixture, connection, 7),
        63 << 16 | 63,
        "the maximum until the host sets the feature"
    );
    for (requested, result) in [(0, 0), (3 << 16 | 3, 3), (7 << 16 | 1, 1), (0xFFFE_FFFE, 63)] {
        let done = fixture.run(connection, &set_feature(7, requested, 0));
        assert_eq!((done.status, done.dw0), (Status::SUCCESS, result << 16 | result), "{requested:X}");
    }
    for requested in [0xFFFF, 0xFFFF_0000, 0xFFFF_FFFF, 0xFFFF_0003] {
        assert_eq!(fixture.run(connection, &set_feature(7, requested, 0)).status, Status::INVALID_FIELD);
    }
    fixture.run(connection, &set_feature(7, 1 << 16 | 1, 0));
    let error = fixture.connect(&ConnectParams::io(granted.cntlid, 3)).unwrap_err();
    assert_eq!((error.status, error.dw0), (Status::CONNECT_PARAMETER, 42));
    fixture.connect(&ConnectParams::io(granted.cntlid, 2)).unwrap();
    let done = fixture.run(connection, &set_feature(7, 0, 0));
    assert_eq!(done.status, Status::COMMAND_SEQUENCE_ERROR, "rejected while I/O queues exist");
}

#[test]
fn get_features_returns_the_value_set() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    for (fid, value, stored) in [
        (0x01, 0x0302_0107, 0x0302_0107),
        (0x02, 0, 0),
        (0x04, 0x0000_0150, 0x150),
        (0x05, 77, 77),
        (0x0A, 1, 1),
        (0x0B, 0x9FF, 0x9FF),
        (0x0F, 1, 1000),
        (0x0F, 5001, 6000),
        (0x0F, u32::MAX, 86_400_000),
        (0x0F, 0, 0),
    ] {
        assert_eq!(fixture.run(connection, &set_feature(fid, value, 0)).status, Status::SUCCESS, "{fid:X}");
        assert_eq!(get(&mut fixture, connection, fid), stored, "{fid:X}");
    }
    let under = Sqe { cdw11: (1 << 20).into(), ..get_feature(4, 0, 0) };
    assert_eq!(fixture.run(connection, &under).dw0, 0, "the other threshold is unchanged");
}

#[test]
fn invalid_values_are_rejected() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    let saving = Sqe { cdw10: (0x0B | 1 << 31).into(), ..set_feature(0x0B, 0, 0) };
    let cases = [
        (saving, Status::FEATURE_NOT_SAVEABLE),
        (set_feature(0x02, 1, 0), Status::INVALID_FIELD),
        (set_feature(0x04, 1 << 16, 0), Status::INVALID_FIELD),
        (set_feature(0x04, 2 << 20, 0), Status::INVALID_FIELD),
        (set_feature(0x05, 1 << 16, 0), Status::INVALID_FIELD),
        (set_feature(0x0B, 1 << 31, 0), Status::INVALID_FIELD),
        (set_feature(0x0B, 1 << 9, 0), Status::INVALID_FIELD),
        (set_feature(0x06, 1, 0), Status::INVALID_FIELD),
        (set_feature(0x00, 0, 0), Status::INVALID_FIELD),
        (set_feature(0x84, 0, 0), Status::INVALID_FIELD),
        (set_feature(0xFF, 0, 0), Status::INVALID_FIELD),
        (get_feature(0x06, 0, 0), Status::INVALID_FIELD),
        (get_feature(0x03, 0, 0), Status::INVALID_FIELD),
        (get_feature(0x07, 4, 0), Status::INVALID_FIELD),
        (get_feature(0x81, 0, 8), Status::INVALID_FIELD),
    ];
    for (command, status) in cases {
        assert_eq!(fixture.run(connection, &command).status, status, "{command:?}");
    }
    let own_id = fixture.run_with(connection, &set_feature(0x81, 1, 16), &[1; 16]);
    assert_eq!(own_id.status, Status::COMMAND_SEQUENCE_ERROR);
    let mut behavior = [0; 512];
    behavior[0] = 2;
    assert_eq!(
        fixture.run_with(connection, &set_feature(0x16, 0, 512), &behavior).status,
        Status::INVALID_FIELD
    );
    let short = fixture.run_with(connection, &set_feature(0x16, 0, 512), &behavior[..511]);
    assert_eq!(short.status, Status::DATA_SGL_LENGTH_INVALID, "the data is truncated");
}

#[test]
fn features_with_data() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    let host_id = Sqe { cdw11: 1.into(), ..get_feature(0x81, 0, 16) };
    assert_eq!(*fixture.run(connection, &host_id).data.unwrap(), HOST_ID);

    let mut behavior = [0; 512];
    behavior[0] = 1;
    assert_eq!(fixture.run_with(connection, &set_feature(0x16, 0, 512), &behavior).status, Status::SUCCESS);
    assert_eq!(*fixture.run(connection, &get_feature(0x16, 0, 512)).data.unwrap(), behavior);
    assert_eq!(*fixture.run(connection, &get_feature(0x16, 1, 512)).data.unwrap(), [0; 512], "the default");
}

#[test]
fn the_timestamp_advances() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    let timestamp = |fixture: &mut Fixture| fixture.run(connection, &get_feature(0x0E, 0, 8)).data.unwrap();
    fixture.advance(Duration::from_millis(300));
    assert_eq!(*timestamp(&mut fixture), [0x2C, 1, 0, 0, 0, 0, 0, 0], "since the reset");
    let set = 0x0191_2345_6789_u64.to_le_bytes();
    assert_eq!(fixture.run_with(connection, &set_feature(0x0E, 0, 8), &set).status, Status::SUCCESS);
    fixture.advance(Duration::from_millis(1000));
    assert_eq!(*timestamp(&mut fixture), [0x71, 0x6B, 0x45, 0x23, 0x91, 0x01, 2, 0]);
}

#[test]
fn capabilities_and_defaults() {
    let mut fixture = Fixture::new();
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    fixture.run(connection, &set_feature(0x0B, 0x100, 0));
    fixture.run(connection, &set_feature(0x07, 0, 0));
    for (fid, default, capabilities) in
        [(0x0B, 0, 4), (0x07, 63 << 16 | 63, 4), (0x04, 0xFFFF, 4), (0x82, 0, 6)]
    {
        for select in [1, 2] {
            let done = fixture.run(connection, &Sqe { nsid: 1.into(), ..get_feature(fid, select, 0) });
            assert_eq!((done.status, done.dw0), (Status::SUCCESS, default), "{fid:X}");
        }
        assert_eq!(fixture.run(connection, &get_feature(fid, 3, 0)).dw0, capabilities, "{fid:X}");
    }
    let with_buffer = fixture.run(connection, &get_feature(0x0E, 3, 8));
    assert_eq!((with_buffer.dw0, with_buffer.data.unwrap().len()), (4, 8));
}

#[test]
fn volatile_write_cache_follows_the_subsystem() {
    let mut fixture = Fixture::new();
    fixture.change(|targets| {
        targets.subsystems.get_mut(SUBSYSTEM).unwrap().volatile_cache = true;
    });
    let (connection, _) = fixture.enabled(&ConnectParams::admin());
    assert_eq!(get(&mut fixture, connection, 6), 1);
    assert_eq!(fixture.run(connection, &set_feature(6, 1, 0)).status, Status::SUCCESS);
    assert_eq!(fixture.run(connection, &set_feature(6, 0, 0)).status, Status::FEATURE_NOT_CHANGEABLE);
}

#[test]
fn a_discovery_controller_has_two_features() {
    let mut fixture = Fixture::new();
    let (connection, _) =
        fixture.enabled(&ConnectParams { keep_alive_ms: 30_000, ..ConnectParams::discovery() });
    assert_eq!(get(&mut fixture, connection, 0x0F), 30_000);
    assert_eq!(fixture.run(connection, &set_feature(0x0B, 1 << 31, 0)).status, Status::SUCCESS);
    assert_eq!(get(&mut fixture, connection, 0x0B), 1 << 31);
    assert_eq!(fixture.run(connection, &set_feature(0x0B, 1 << 8, 0)).status, Status::INVALID_FIELD);
    assert_eq!(fixture.run(connection, &get_feature(7, 0, 0)).status, Status::INVALID_FIELD);
}
