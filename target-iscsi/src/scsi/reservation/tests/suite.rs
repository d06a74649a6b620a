//! Persistent reservation behaviour that libiscsi's test suite expects.

use super::*;

#[test]
fn register_and_read_it_back() {
    let bed = TestBed::new();
    let host = bed.login("a");
    assert_eq!(bed.out(&host, REGISTER_AND_IGNORE, 0, 0, 0xABCD), None);
    assert_eq!(bed.keys(&host).1, [0xABCD]);
    // Register again without supplying the current key.
    assert_eq!(bed.out(&host, REGISTER, 0, 0, 0xABCE), CONFLICT);
    assert_eq!(bed.out(&host, REGISTER, 0, 0xABCD, 0), None);
    assert!(bed.keys(&host).1.is_empty());
}

#[test]
fn truncated_data_reports_its_full_length() {
    let bed = TestBed::new();
    let host = bed.login("a");
    bed.out(&host, REGISTER, 0, 0, 1);
    for allocation in [0, 1, 4, 8, 15, 16] {
        let bytes = bed.read(&host, 0, allocation).unwrap();
        assert_eq!(bytes.len(), usize::from(allocation));
        assert!(bytes.len() < 8 || bytes[7] == 8);
    }
}

#[test]
fn service_actions_beyond_the_last_are_refused() {
    let bed = TestBed::new();
    let host = bed.login("a");
    for action in 0..0x20 {
        assert_eq!(bed.read(&host, action, 0x4000).is_ok(), action < 4, "{action}");
    }
    for action in 8..0x20 {
        assert_eq!(bed.out(&host, action, 1, 0, 0), Some((5, 0x24, 0)));
    }
}

#[test]
fn every_type_in_the_mask_can_be_reserved_and_released() {
    let bed = TestBed::new();
    let host = bed.login("a");
    bed.out(&host, REGISTER_AND_IGNORE, 0, 0, 7);
    let capabilities = bed.read(&host, 2, 0x4000).unwrap();
    assert_eq!((capabilities.len(), &capabilities[4..6]), (8, &[0xEA, 0x01][..]));
    for kind in TYPES {
        assert_eq!(bed.out(&host, RESERVE, kind, 7, 0), None);
        let key = if kind > 6 { 0 } else { 7 };
        assert_eq!(bed.held(&host), Some((key, kind)));
        assert_eq!(bed.out(&host, RELEASE, kind, 7, 0), None);
        assert_eq!(bed.held(&host), None);
    }
}

#[test]
fn access_rights_per_reservation_type() {
    // Per type, for a non-holder: read and write while registered, then read and write while unregistered.
    for (kind, allowed) in [
        (1, [true, false, true, false]),
        (3, [false; 4]),
        (5, [true, true, true, false]),
        (6, [true, true, false, false]),
        (7, [true, true, true, false]),
        (8, [true, true, false, false]),
    ] {
        let bed = TestBed::new();
        let (one, two) = (bed.login("a"), bed.login("b"));
        bed.out(&one, REGISTER_AND_IGNORE, 0, 0, 1);
        bed.out(&two, REGISTER_AND_IGNORE, 0, 0, 2);
        assert_eq!(bed.out(&one, RESERVE, kind, 1, 0), None);
        assert_eq!((bed.try_read(&one), bed.try_write(&one)), (None, None));
        assert_eq!(
            [bed.try_read(&two), bed.try_write(&two)],
            [expected_verdict(allowed[0]), expected_verdict(allowed[1])],
            "{kind}"
        );
        assert_eq!(bed.out(&two, REGISTER, 0, 2, 0), None);
        assert_eq!(
            [bed.try_read(&two), bed.try_write(&two)],
            [expected_verdict(allowed[2]), expected_verdict(allowed[3])],
            "{kind}"
        );
        assert_eq!(bed.out(&one, RELEASE, kind, 1, 0), None);
        assert_eq!(bed.out(&one, REGISTER, 0, 1, 0), None);
        for host in [&one, &two] {
            assert_eq!(bed.attention(host, 1), None, "{kind}");
        }
    }
}

#[test]
fn holder_after_the_reserving_nexus_unregisters() {
    for kind in TYPES {
        let bed = TestBed::new();
        let (one, two) = (bed.login("a"), bed.login("b"));
        bed.out(&one, REGISTER_AND_IGNORE, 0, 0, 1);
        bed.out(&two, REGISTER_AND_IGNORE, 0, 0, 2);
        assert_eq!(bed.out(&one, RESERVE, kind, 1, 0), None);
        assert_eq!(bed.out(&one, REGISTER, 0, 1, 0), None);
        if kind > 6 {
            assert_eq!(bed.held(&one), Some((0, kind)));
            assert_eq!(bed.out(&two, RELEASE, kind, 2, 0), None);
        } else {
            assert_eq!(bed.held(&one), None);
            bed.attention(&two, 1);
        }
        assert_eq!(bed.out(&two, REGISTER, 0, 2, 0), None);
        for host in [&one, &two] {
            assert_eq!(bed.attention(host, 1), None, "{kind}: no unit attention expected");
        }
    }
}

#[test]
fn clear_increments_the_generation_once() {
    let bed = TestBed::new();
    let host = bed.login("a");
    bed.out(&host, REGISTER_AND_IGNORE, 0, 0, 9);
    let (generation, _) = bed.keys(&host);
    bed.out(&host, RESERVE, 3, 9, 0);
    assert_eq!(bed.out(&host, CLEAR, 0, 9, 0), None);
    assert_eq!(bed.held(&host), None);
    assert_eq!(bed.keys(&host), (generation + 1, vec![]));
}

#[test]
fn preempt_without_a_reservation_removes_registrations() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    bed.out(&one, REGISTER_AND_IGNORE, 0, 0, 1);
    bed.out(&two, REGISTER_AND_IGNORE, 0, 0, 2);
    let (generation, _) = bed.keys(&one);
    assert_eq!(bed.out(&two, PREEMPT, 3, 2, 1), None);
    while bed.attention(&one, 1).is_some() {}
    assert_eq!(bed.keys(&one), (generation + 1, vec![2]));
    assert_eq!(bed.out(&two, PREEMPT, 3, 2, 99), CONFLICT, "the key is not registered");
    assert_eq!(bed.out(&two, PREEMPT, 3, 2, 0), Some((5, 0x26, 0)));
}

#[test]
fn a_release_with_the_wrong_type_is_invalid() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    bed.out(&one, REGISTER, 0, 0, 1);
    bed.out(&two, REGISTER, 0, 0, 2);
    bed.out(&one, RESERVE, 1, 1, 0);
    assert_eq!(bed.out(&one, RELEASE, 3, 1, 0), Some((5, 0x26, 4)));
    assert_eq!(bed.out(&two, RELEASE, 1, 2, 0), None, "no effect");
    assert_eq!(bed.out(&two, RESERVE, 1, 2, 0), CONFLICT);
    assert_eq!(bed.out(&one, RESERVE, 3, 1, 0), CONFLICT, "another type");
    assert_eq!(bed.out(&one, RESERVE, 1, 1, 0), None, "again");
    assert_eq!(bed.held(&two), Some((1, 1)));
}

#[test]
fn registrations_are_limited() {
    let bed = TestBed::new();
    let hosts: Vec<Host> = (0..300).map(|n| bed.login(&format!("h{n}"))).collect();
    let full = hosts.iter().filter(|host| bed.out(host, REGISTER, 0, 0, 5).is_some()).count();
    assert_eq!(full, 300 - 256);
    assert_eq!(bed.out(&hosts[299], REGISTER, 0, 0, 5), Some((5, 0x55, 4)));
    let status = bed.read(&hosts[0], 3, u16::MAX).unwrap();
    assert_eq!(u32::from_be_bytes(status[4..8].try_into().unwrap()) as usize + 8, status.len());
}
