//! Replays command sequences of real hosts: Windows failover cluster validation, and VMFS.

use std::sync::Arc;

use super::*;
use crate::scsi::sense::Asc;
use crate::view::Target;

#[test]
fn a_failover_cluster_validates_its_disk() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("node1"), bed.login("node2"));
    let (key_1, key_2) = (0x0001_6345_0000_0001, 0x0001_6345_0000_0002);
    // Register and clear to remove any state left by a previous cluster.
    assert_eq!(bed.out(&one, REGISTER_AND_IGNORE, 0, 0, key_1), None);
    assert_eq!(bed.out(&one, CLEAR, 0, key_1, 0), None);
    // Both nodes register. The first reserves and reads the reservation back.
    assert_eq!(bed.out(&one, REGISTER_AND_IGNORE, 0, 0, key_1), None);
    assert_eq!(bed.out(&two, REGISTER, 0, 0, key_2), None);
    assert_eq!(bed.out(&one, RESERVE, WE_RO, key_1, 0), None);
    assert_eq!(bed.held(&one), Some((key_1, WE_RO)));
    // The challenger cannot reserve, but may write because it is registered.
    assert_eq!(bed.out(&two, RESERVE, WE_RO, key_2, 0), CONFLICT);
    assert_eq!(bed.try_write(&two), None);
    // A key change with the wrong key is rejected. The defender renews its reservation.
    assert_eq!(bed.out(&one, REGISTER, 0, key_2, 9), CONFLICT);
    assert_eq!(bed.out(&one, RESERVE, WE_RO, key_1, 0), None);
    // The challenger considers the defender dead and preempts it.
    assert_eq!(bed.out(&two, PREEMPT, WE_RO, key_2, key_1), None);
    assert_eq!(bed.held(&two), Some((key_2, WE_RO)));
    assert_eq!(bed.attention(&one, 1), Some(Asc::REGISTRATIONS_PREEMPTED));
    assert_eq!(bed.try_write(&one), CONFLICT);
    assert_eq!(bed.try_read(&one), None);
    assert_eq!(bed.out(&one, RESERVE, WE_RO, key_1, 0), CONFLICT);
    // The preempted node resets the unit and registers again.
    bed.reset(&one, 1);
    assert_eq!(bed.attention(&two, 1), Some(Asc::DEVICE_RESET));
    assert_eq!(bed.held(&one), Some((key_2, WE_RO)), "a reset must not release it");
    assert_eq!(bed.out(&one, REGISTER, 0, 0, key_1), None);
    assert_eq!(bed.try_write(&one), None);
    // Planned failover: one node releases and the other reserves.
    assert_eq!(bed.out(&two, RELEASE, WE_RO, key_2, 0), None);
    assert_eq!(bed.attention(&one, 1), Some(Asc::RESERVATIONS_RELEASED));
    assert_eq!(bed.out(&one, RESERVE, WE_RO, key_1, 0), None);
    // Finally, clear the reservation and all registrations.
    assert_eq!(bed.out(&two, CLEAR, 0, key_2, 0), None);
    assert_eq!(bed.attention(&one, 1), Some(Asc::RESERVATIONS_PREEMPTED));
    assert_eq!((bed.held(&one), bed.keys(&one).1), (None, vec![]));
}

#[test]
fn preempting_a_key_removes_all_its_paths() {
    let bed = TestBed::new();
    let paths = [bed.login_at("node1", 1), bed.login_at("node1", 2)];
    let other = bed.login("node2");
    for path in &paths {
        assert_eq!(bed.out(path, REGISTER_AND_IGNORE, 0, 0, 1), None);
    }
    bed.out(&other, REGISTER, 0, 0, 2);
    assert_eq!(bed.keys(&other).1.len(), 3);
    bed.out(&paths[0], RESERVE, WE_RO, 1, 0);
    assert_eq!(bed.out(&other, PREEMPT, WE_RO, 2, 1), None);
    for path in &paths {
        assert_eq!(bed.attention(path, 1), Some(Asc::REGISTRATIONS_PREEMPTED));
        assert_eq!(bed.try_write(path), CONFLICT);
    }
    assert_eq!(bed.keys(&other).1, [2]);
}

/// An initiator may use one ISID for all targets (conservative reuse, RFC 7143), and a portal has the same
/// tag in every target.
#[test]
fn paths_through_two_targets_register_separately() {
    let bed = TestBed::new();
    let mut second_target = TestBed::with_shared(Arc::clone(&bed.shared), bed.stores.clone());
    second_target.target =
        Arc::new(Target { ports: [(1, 5), (2, 6)].into(), ..Target::clone(&second_target.target) });
    let (one, other) = (bed.login("node1"), second_target.login("node1"));
    assert_eq!(bed.out(&one, REGISTER, 0, 0, 1), None);
    assert_eq!(second_target.out(&other, REGISTER, 0, 0, 1), None);
    assert_eq!(bed.keys(&one).1, [1, 1]);
    assert_eq!(bed.out(&one, REGISTER, 0, 1, 0), None);
    assert_eq!(bed.keys(&one).1, [1], "the other path stays registered");
}

#[test]
fn vmfs_without_ats_and_with_it() {
    let bed = TestBed::new();
    let (one, two) = (bed.login("esx1"), bed.login("esx2"));
    // Format: the unit is reserved, written, and released.
    let unit = |host: &Host, opcode| verdict(&bed.send(host, 1, &[opcode, 0, 0, 0, 0, 0], &[]));
    assert_eq!(unit(&one, 0x16), None);
    assert_eq!(bed.try_write(&one), None);
    assert_eq!(unit(&two, 0x16), CONFLICT);
    // The reservation blocks the other host's ATS.
    let ats = |host: &Host, from: u8, to: u8| {
        let mut cdb = [0; 16];
        (cdb[0], cdb[9], cdb[13]) = (0x89, 8, 1);
        verdict(&bed.send(host, 1, &cdb, &[[from; 512], [to; 512]].concat()))
    };
    assert_eq!(ats(&two, 0, 2), CONFLICT);
    assert_eq!(unit(&one, 0x17), None);
    // Heartbeats: a miscompare reveals the other host's update.
    assert_eq!(ats(&one, 0, 1), None);
    assert_eq!(ats(&two, 0, 2), Some((0xE, 0x1D, 0)));
    assert_eq!(ats(&two, 1, 2), None);
    // Zero with WRITE SAME (16), then reclaim with UNMAP.
    let mut zero = [0; 16];
    (zero[0], zero[12]) = (0x93, 0x10);
    assert_eq!(verdict(&bed.send(&one, 1, &zero, &[0; 512])), None);
    assert!(bed.stores[0].bytes()[..0x1000 * 512].iter().all(|&byte| byte == 0));
    let mut list = vec![0, 22, 0, 16, 0, 0, 0, 0];
    list.extend(64_u64.to_be_bytes());
    list.extend(64_u32.to_be_bytes());
    list.extend([0; 4]);
    assert_eq!(verdict(&bed.send(&two, 1, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list)), None);
}
