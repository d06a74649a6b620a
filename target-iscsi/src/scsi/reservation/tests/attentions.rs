//! Which nexuses get a unit attention for each reservation change (SPC-4, section 5.13.11).

use std::sync::{Arc, Mutex};

use ashlar_env::reservation::{Notice, ReservationAction, ReservationType};

use super::*;
use crate::scsi::sense::Asc;

/// Registers three nexuses with keys 1 to 3. The first holds the reservation.
fn three(bed: &TestBed, kind: u8) -> [Host; 3] {
    let hosts = ["a", "b", "c"].map(|name| bed.login(name));
    for (host, key) in hosts.iter().zip(1..) {
        assert_eq!(bed.out(host, REGISTER, 0, 0, key), None);
    }
    assert_eq!(bed.out(&hosts[0], RESERVE, kind, 1, 0), None);
    hosts
}

fn all(bed: &TestBed, hosts: &[Host; 3]) -> [Option<Asc>; 3] {
    let first = hosts.each_ref().map(|host| bed.attention(host, 1));
    for host in hosts {
        assert_eq!(bed.attention(host, 1), None, "at most one unit attention");
        assert_eq!(bed.attention(host, 2), None, "another unit");
    }
    first
}

#[test]
fn each_change_notifies_the_affected_nexuses() {
    let (released, preempted, removed) = (
        Some(Asc::RESERVATIONS_RELEASED),
        Some(Asc::RESERVATIONS_PREEMPTED),
        Some(Asc::REGISTRATIONS_PREEMPTED),
    );
    // Type held; (nexus, action, type, reservation key, service action key); unit attention per nexus.
    let table = [
        (1, (0, RELEASE, 1, 1, 0), [None, None, None]),
        (3, (0, RELEASE, 3, 1, 0), [None, None, None]),
        (5, (0, RELEASE, 5, 1, 0), [None, released, released]),
        (8, (1, RELEASE, 8, 2, 0), [released, None, released]),
        (5, (1, RELEASE, 5, 2, 0), [None, None, None]),
        (1, (0, REGISTER, 0, 1, 0), [None, None, None]),
        (6, (0, REGISTER, 0, 1, 0), [None, released, released]),
        (7, (0, REGISTER, 0, 1, 0), [None, None, None]),
        (6, (1, REGISTER, 0, 2, 0), [None, None, None]),
        (1, (1, CLEAR, 0, 2, 0), [preempted, None, preempted]),
        (1, (1, PREEMPT, 1, 2, 1), [removed, None, None]),
        (1, (1, PREEMPT, 3, 2, 1), [removed, None, released]),
        (5, (1, PREEMPT_AND_ABORT, 5, 2, 1), [removed, None, None]),
        (5, (1, PREEMPT, 5, 2, 3), [None, None, removed]),
        (7, (1, PREEMPT, 5, 2, 0), [removed, None, removed]),
        (7, (1, PREEMPT, 7, 2, 3), [None, None, removed]),
        (1, (0, PREEMPT, 5, 1, 1), [None, released, released]),
        (5, (1, REGISTER, 0, 2, 9), [None, None, None]),
    ];
    for (held, (by, action, kind, key, second), want) in table {
        let bed = TestBed::new();
        let hosts = three(&bed, held);
        assert_eq!(bed.out(&hosts[by], action, kind, key, second), None, "{held} {action}");
        assert_eq!(all(&bed, &hosts), want, "{held} {by} {action} {kind} {second}");
    }
}

#[test]
fn a_failed_command_raises_no_unit_attention() {
    let bed = TestBed::new();
    let hosts = three(&bed, 5);
    for (by, action, kind, key, second) in [
        (1, PREEMPT, 5, 9, 1),
        (1, PREEMPT, 5, 2, 77),
        (0, RELEASE, 6, 1, 0),
        (1, CLEAR, 0, 9, 0),
        (1, REGISTER, 0, 9, 0),
    ] {
        assert!(bed.out(&hosts[by], action, kind, key, second).is_some());
    }
    assert_eq!(all(&bed, &hosts), [None; 3]);
}

#[test]
fn notices_cross_between_protocols() {
    let bed = TestBed::new();
    let forwarded: Arc<Mutex<Vec<Notice>>> = Arc::default();
    let callback = Arc::clone(&forwarded);
    bed.shared.set_notice_forwarder(move |notices| callback.lock().unwrap().extend_from_slice(notices));
    let host = bed.login("a");
    let register = ReservationAction::Register { key: 7, persist: None };
    nvme(&bed, 9, Operation::Reserve(register)).unwrap();
    bed.out(&host, REGISTER, 0, 0, 1);
    bed.out(&host, RESERVE, WE_RO, 1, 0);
    assert_eq!(bed.out(&host, RELEASE, WE_RO, 1, 0), None);
    let seen = forwarded.lock().unwrap().clone();
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].host, crate::scsi::testing::issuer(9).host);
    // Conversely, notices caused by an NVMe host reach the nexus.
    let clear = Operation::Reserve(ReservationAction::Clear { key: 7 });
    let outcome = block_on(bed.stores[0].execute(crate::scsi::testing::issuer(9), clear)).unwrap();
    let ashlar_env::volume::Outcome::Reservation { notices, .. } = outcome else { panic!("{outcome:?}") };
    bed.shared.notify(&notices);
    assert_eq!(bed.attention(&host, 1), Some(Asc::RESERVATIONS_PREEMPTED));
}

#[test]
fn an_nvme_host_and_a_nexus_exclude_each_other() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let write = || {
        let range = ashlar_env::units::BlockRange::new(ashlar_env::units::Lba(0), 1).unwrap();
        let (data, durability) = (ashlar_env::Buf::zeroes(512), ashlar_env::disk::Durability::Cached);
        Operation::Write { range, data, durability }
    };
    bed.out(&host, REGISTER, 0, 0, 1);
    bed.out(&host, RESERVE, 1, 1, 0);
    assert!(nvme(&bed, 9, write()).is_err());
    nvme(&bed, 9, Operation::Reserve(ReservationAction::Register { key: 2, persist: None })).unwrap();
    let kind = ReservationType::ExclusiveAccess;
    let preempt = ReservationAction::Preempt { key: 2, victim: 1, kind, abort: true };
    nvme(&bed, 9, Operation::Reserve(preempt)).unwrap();
    nvme(&bed, 9, write()).unwrap();
    assert_eq!(bed.try_read(&host), CONFLICT);
    assert_eq!(bed.held(&host), Some((2, 3)));
}
