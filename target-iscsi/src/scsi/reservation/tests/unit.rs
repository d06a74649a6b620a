//! RESERVE and RELEASE (SPC-2), and the commands allowed to other nexuses during a reservation.

use super::*;

/// Sends RESERVE or RELEASE, (6) or (10), to LUN 1.
fn unit(bed: &TestBed, host: &Host, opcode: u8) -> Verdict {
    verdict(&bed.send(host, 1, &[opcode, 0, 0, 0, 0, 0, 0, 0, 0, 0], &[]))
}

const RESERVE_6: u8 = 0x16;
const RELEASE_6: u8 = 0x17;
const RESERVE_10: u8 = 0x56;
const RELEASE_10: u8 = 0x57;
const MODE_SENSE: [u8; 6] = [0x1A, 0, 0x3F, 0, 0xFF, 0];

#[test]
fn two_initiators() {
    for (reserve, release) in [(RESERVE_6, RELEASE_6), (RESERVE_10, RELEASE_10)] {
        let bed = TestBed::new();
        let (one, two) = (bed.login("a"), bed.login("b"));
        assert_eq!(unit(&bed, &one, reserve), None);
        assert_eq!(unit(&bed, &one, reserve), None, "again");
        assert_eq!(unit(&bed, &two, reserve), CONFLICT);
        assert_eq!(unit(&bed, &two, release), None, "no effect");
        assert_eq!(verdict(&bed.send(&one, 1, &MODE_SENSE, &[])), None);
        assert_eq!(verdict(&bed.send(&two, 1, &MODE_SENSE, &[])), CONFLICT);
        assert_eq!(verdict(&bed.send(&two, 2, &MODE_SENSE, &[])), None, "another unit");
        assert_eq!(verdict(&bed.send(&two, 1, &[0; 6], &[])), CONFLICT, "TEST UNIT READY");
        assert_eq!(verdict(&bed.send(&two, 1, &[0x12, 0, 0, 0, 96, 0], &[])), None, "INQUIRY");
        assert_eq!((bed.try_read(&two), bed.try_write(&two)), (CONFLICT, CONFLICT));
        assert_eq!((bed.try_read(&one), bed.try_write(&one)), (None, None));
        assert_eq!(unit(&bed, &one, release), None);
        assert_eq!(unit(&bed, &two, reserve), None);
        assert_eq!(unit(&bed, &two, release), None);
        assert_eq!(bed.try_write(&one), None);
    }
}

#[test]
fn reserve_is_released_when_the_session_ends() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    unit(&bed, &one, RESERVE_6);
    assert_eq!(unit(&bed, &two, RESERVE_6), CONFLICT);
    bed.logout(one);
    assert_eq!(unit(&bed, &two, RESERVE_6), None);
    // Ending a session does not release another session's reservation.
    let again = bed.login("a");
    assert_eq!(unit(&bed, &again, RESERVE_6), CONFLICT);
    bed.logout(again);
    assert_eq!(bed.try_write(&bed.login("c")), CONFLICT);
}

#[test]
fn the_holder_learns_of_a_reset_on_another_node() {
    let bed = TestBed::new();
    let holder = bed.login("a");
    unit(&bed, &holder, RESERVE_6);
    let volume = bed.units.volume_at(crate::scsi::lun::encode(1)).unwrap();
    let kind = ashlar_env::reservation::NoticeKind::ReservationPreempted;
    holder.nexus.shared().notify(&[ashlar_env::reservation::Notice {
        volume,
        host: holder.nexus.issuer().host,
        kind,
    }]);
    assert_eq!(holder.nexus.state().take(volume), Some(crate::scsi::sense::Asc::POWER_ON));
}

#[test]
fn an_initiator_reconnects_before_its_old_session_ends() {
    let bed = TestBed::new();
    let old = bed.login("a");
    unit(&bed, &old, RESERVE_6);
    let new = bed.login("a");
    assert_eq!(unit(&bed, &new, RESERVE_6), None);
    bed.logout(old);
    assert_eq!(bed.try_write(&bed.login("b")), CONFLICT, "the new session holds the reservation");
    bed.logout(new);
    assert_eq!(bed.try_write(&bed.login("b")), None);
}

#[test]
fn reserve_is_released_by_a_reset() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    unit(&bed, &one, RESERVE_10);
    bed.out(&two, REGISTER, 0, 0, 5);
    bed.reset(&two, 1);
    assert!(bed.attention(&one, 1).is_some());
    assert_eq!(unit(&bed, &two, RESERVE_6), None);
}

#[test]
fn persistent_reservations_and_reserve_exclude_each_other() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    unit(&bed, &one, RESERVE_6);
    for host in [&one, &two] {
        assert_eq!(bed.out(host, REGISTER, 0, 0, 1), CONFLICT);
        assert_eq!(bed.read(host, 0, 100), Err(CONFLICT));
    }
    unit(&bed, &one, RELEASE_6);
    assert_eq!(bed.out(&one, REGISTER, 0, 0, 1), None);
    for host in [&one, &two] {
        assert_eq!(unit(&bed, host, RESERVE_6), CONFLICT);
    }
    bed.out(&one, RESERVE, WE_RO, 1, 0);
    // CRH: both commands are no-ops for a nexus that has access under the persistent reservation.
    assert_eq!((unit(&bed, &one, RESERVE_6), unit(&bed, &one, RELEASE_6)), (None, None));
    assert_eq!((unit(&bed, &two, RESERVE_6), unit(&bed, &two, RELEASE_6)), (CONFLICT, CONFLICT));
    bed.logout(one);
    assert_eq!(bed.held(&two), Some((1, WE_RO)), "a persistent reservation survives logout");
}

#[test]
fn third_parties_and_extents_are_refused() {
    let bed = TestBed::new();
    let host = bed.login("a");
    for (opcode, bits) in [(RESERVE_6, 0x10), (RESERVE_6, 0x01), (RESERVE_10, 0x12), (RELEASE_10, 0x10)] {
        let completion = bed.send(&host, 1, &[opcode, bits, 0, 0, 0, 0, 0, 0, 0, 0], &[]);
        assert_eq!(verdict(&completion), Some((5, 0x24, 0)));
    }
}

#[test]
fn mode_select_changes_nothing_where_it_is_not_permitted() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("a"), bed.login("b"));
    // The current Control mode page, with SWP set.
    let page = bed.send(&one, 1, &[0x1A, 8, 0x0A, 0, 0xFF, 0], &[]).data.gather().to_vec();
    let mut list = page.clone();
    list[..4].fill(0);
    list[4] &= 0x7F;
    list[8] |= 0x08;
    let select = [0x15, 0x10, 0, 0, list.len() as u8, 0];
    unit(&bed, &one, RESERVE_6);
    assert_eq!(verdict(&bed.send(&two, 1, &select, &list)), CONFLICT);
    assert_eq!(bed.try_write(&one), None);
    assert_eq!(verdict(&bed.send(&one, 1, &select, &list)), None);
    assert_eq!(bed.try_write(&one), Some((7, 0x27, 2)), "SWP is now in effect");
}
