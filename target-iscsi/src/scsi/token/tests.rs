//! Device server tests of token-based copies.

use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::reservation::{ReservationAction, ReservationType};
use ashlar_env::units::BlockSize;
use ashlar_env::volume::Operation;

use super::list::tests::{populate_list, write_list};
use super::rod;
use crate::scsi::testing::fixture::{CONFLICT, verdict};
use crate::scsi::testing::{Host, TestBed, TestVolume, block_on, issuer};

type Verdict = Option<(u8, u8, u8)>;

fn cdb(action: u8, id: u32, len: usize) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (0x83, action);
    cdb[6..10].copy_from_slice(&id.to_be_bytes());
    cdb[10..14].copy_from_slice(&(len as u32).to_be_bytes());
    cdb
}

fn populate(bed: &TestBed, host: &Host, lun: u16, id: u32, ranges: &[(u64, u32)]) -> Verdict {
    let list = populate_list(0, ranges);
    verdict(&bed.send(host, lun, &cdb(0x10, id, list.len()), &list))
}

fn write(bed: &TestBed, host: &Host, lun: u16, id: u32, list: &[u8]) -> Verdict {
    verdict(&bed.send(host, lun, &cdb(0x11, id, list.len()), list))
}

/// Sends RECEIVE ROD TOKEN INFORMATION.
fn information(bed: &TestBed, host: &Host, lun: u16, id: u32) -> Result<Vec<u8>, Verdict> {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (0x84, 0x07);
    cdb[2..6].copy_from_slice(&id.to_be_bytes());
    cdb[12] = 0x10;
    let completion = bed.send(host, lun, &cdb, &[]);
    verdict(&completion).map_or_else(|| Ok(completion.data.gather().to_vec()), |why| Err(Some(why)))
}

/// Creates a token and fetches it.
fn token(bed: &TestBed, host: &Host, lun: u16, ranges: &[(u64, u32)]) -> Vec<u8> {
    assert_eq!(populate(bed, host, lun, 1, ranges), None);
    let info_data = information(bed, host, lun, 1).unwrap();
    assert_eq!(u32::from_be_bytes(info_data[..4].try_into().unwrap()) as usize + 4, info_data.len());
    assert_eq!((info_data[4], info_data[5], info_data[15]), (0x10, 0x01, 0xF1));
    let blocks: u64 = ranges.iter().map(|range| u64::from(range.1)).sum();
    assert_eq!(info_data[16..24], blocks.to_be_bytes());
    assert_eq!(info_data[32..36], 514_u32.to_be_bytes());
    info_data[38..].to_vec()
}

fn fill(bed: &TestBed, lun: usize) -> Vec<u8> {
    bed.stores[lun - 1].fill(|at| (at / 512 * 31 + at) as u8);
    bed.stores[lun - 1].bytes()
}

#[test]
fn a_file_is_copied_as_windows_does() {
    let bed = TestBed::new();
    let host = bed.login("win1");
    let before = fill(&bed, 1);
    let token = token(&bed, &host, 1, &[(100, 50), (10, 30), (4000, 3000)]);
    // Write the token to several ranges of another unit, in two commands.
    let list = write_list(0, 0, &token, &[(0, 40), (500, 60)]);
    assert_eq!(write(&bed, &host, 2, 7, &list), None);
    let list = write_list(0, 100, &token, &[(1000, 2000)]);
    assert_eq!(write(&bed, &host, 2, 8, &list), None);
    let whole = [&before[100 * 512..150 * 512], &before[10 * 512..40 * 512], &before[4000 * 512..7000 * 512]]
        .concat();
    let after = bed.stores[1].bytes();
    assert!(after[..40 * 512] == whole[..40 * 512]);
    assert!(after[500 * 512..560 * 512] == whole[40 * 512..100 * 512]);
    assert!(after[1000 * 512..3000 * 512] == whole[100 * 512..2100 * 512]);
    let info_data = information(&bed, &host, 2, 8).unwrap();
    assert_eq!((info_data[4], info_data[5], info_data.len()), (0x11, 0x01, 36));
    assert_eq!(info_data[16..24], 2000_u64.to_be_bytes());
}

#[test]
fn within_a_unit_the_volume_copies_and_block_sizes_may_differ() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let before = fill(&bed, 1);
    let token = token(&bed, &host, 1, &[(0, 64)]);
    assert_eq!(write(&bed, &host, 1, 2, &write_list(0, 0, &token, &[(1000, 64)])), None);
    assert_eq!((bed.stores[0].count("copy"), bed.stores[0].count("read")), (1, 0));
    assert_eq!(write(&bed, &host, 3, 2, &write_list(0, 1, &token, &[(5, 7)])), None);
    assert!(bed.stores[2].bytes()[5 * 4096..12 * 4096] == before[4096..64 * 512]);
}

#[test]
fn the_zero_token_needs_no_populate_token() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let before = fill(&bed, 1);
    let list = write_list(0, 0, &rod::zeros()[..], &[(8, 8), (100, 1000)]);
    assert_eq!(write(&bed, &host, 1, 3, &list), None);
    let after = bed.stores[0].bytes();
    assert!(after[8 * 512..16 * 512].iter().chain(&after[100 * 512..1100 * 512]).all(|&byte| byte == 0));
    assert!(after[..8 * 512] == before[..8 * 512]);
}

#[test]
fn an_immediate_copy_continues_in_the_background() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let before = fill(&bed, 1);
    let token = token(&bed, &host, 1, &[(0, 4096)]);
    let list = write_list(1, 0, &token, &[(0, 4096)]);
    assert_eq!(write(&bed, &host, 2, 9, &list), None);
    assert_eq!(information(&bed, &host, 2, 9).unwrap()[5], 0x12, "in progress");
    assert_eq!(write(&bed, &host, 2, 9, &list), Some((5, 0x26, 0)), "the identifier is in use");
    bed.run_tasks();
    assert_eq!(information(&bed, &host, 2, 9).unwrap()[5], 0x01);
    assert!(bed.stores[1].bytes()[..4096 * 512] == before[..4096 * 512]);
    // Ending the session cancels its background copy.
    assert_eq!(write(&bed, &host, 3, 9, &write_list(1, 0, &token, &[(0, 512)])), None);
    bed.logout(host);
    bed.run_tasks();
    assert_eq!(bed.stores[2].count("write"), 1, "only the step in flight completes");
    assert_eq!(bed.shared.copies.counts(), (0, 0));
}

#[test]
fn invalid_tokens_are_rejected() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let good = token(&bed, &host, 1, &[(0, 64)]);
    let send = |token: &[u8]| write(&bed, &host, 2, 5, &write_list(0, 0, token, &[(0, 64)]));
    let changed = |at: usize, value: u8| {
        let mut token = good.clone();
        token[at] = value;
        token
    };
    assert_eq!(send(&changed(0, 0xFE)), Some((5, 0x23, 0x01)));
    assert_eq!(send(&changed(8, 0xFE)), Some((5, 0x23, 0x04)));
    assert_eq!(send(&changed(511, !good[511])), Some((5, 0x23, 0x05)));
    assert_eq!(send(&changed(7, 0xF7)), Some((5, 0x23, 0x0A)));
    assert_eq!(send(&good), None);
    bed.now_s.set(61);
    assert_eq!(send(&good), Some((5, 0x23, 0x07)));
    assert_eq!(send(&good), Some((5, 0x23, 0x06)));
    let deleted = token(&bed, &host, 1, &[(0, 64)]);
    assert_eq!(write(&bed, &host, 2, 5, &write_list(2, 0, &deleted, &[(0, 64)])), None);
    assert_eq!(send(&deleted), Some((5, 0x23, 0x06)));
    let shrunk = token(&bed, &host, 1, &[(8000, 64)]);
    bed.stores[0].change(|info| info.blocks = 8000);
    assert_eq!(send(&shrunk), Some((5, 0x23, 0x06)));
}

/// Returns commands (CDB and Data-Out) that modify block 70 of LUN 1.
fn changes() -> [(Vec<u8>, Vec<u8>); 5] {
    let unmap = [&[0, 22, 0, 16, 0, 0, 0, 0][..], &70_u64.to_be_bytes(), &[0, 0, 0, 1, 0, 0, 0, 0]].concat();
    [
        (vec![0x2A, 0, 0, 0, 0, 70, 0, 0, 1, 0], vec![7; 512]),
        (vec![0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], unmap),
        // WRITE SAME with a zero and a non-zero pattern.
        (vec![0x41, 0, 0, 0, 0, 70, 0, 0, 1, 0], vec![0; 512]),
        (vec![0x41, 0, 0, 0, 0, 70, 0, 0, 1, 0], vec![5; 512]),
        // COMPARE AND WRITE.
        (vec![0x89, 0, 0, 0, 0, 0, 0, 0, 0, 70, 0, 0, 0, 1, 0, 0], [[0; 512], [1; 512]].concat()),
    ]
}

#[test]
fn a_change_of_its_source_revokes_a_token() {
    for (cdb, data) in changes() {
        let bed = TestBed::new();
        let host = bed.login("a");
        let adjacent = token(&bed, &host, 1, &[(0, 70), (71, 9)]);
        let token = token(&bed, &host, 1, &[(0, 64), (64, 64)]);
        assert_eq!(verdict(&bed.send(&bed.login("b"), 1, &cdb, &data)), None, "{cdb:02x?}");
        let list = write_list(0, 0, &token, &[(0, 64)]);
        assert_eq!(write(&bed, &host, 2, 5, &list), Some((5, 0x23, 0x06)), "{cdb:02x?}");
        assert_eq!(write(&bed, &host, 2, 5, &write_list(0, 0, &adjacent, &[(0, 64)])), None);
    }
}

#[test]
fn a_volume_that_another_node_owns_has_no_tokens() {
    use ashlar_env::{Instant, Volume};
    let bed = TestBed::new();
    let host = bed.login("a");
    let set_foreign = |is| bed.shared.tokens.set_foreign(bed.stores[0].info().id, is, Instant(0));
    let earlier = write_list(0, 0, &token(&bed, &host, 1, &[(0, 64)]), &[(0, 64)]);
    set_foreign(true);
    assert_eq!(populate(&bed, &host, 1, 2, &[(0, 64)]), Some((5, 0x55, 0x0D)));
    set_foreign(false);
    assert_eq!(write(&bed, &host, 2, 5, &earlier), Some((5, 0x23, 0x06)));
    let later = write_list(0, 0, &token(&bed, &host, 1, &[(0, 64)]), &[(0, 64)]);
    assert_eq!(write(&bed, &host, 2, 5, &later), None);
}

#[test]
fn a_change_while_a_token_is_copied_ends_the_copy() {
    for delete in [0, 2] {
        let bed = TestBed::new();
        let host = bed.login("a");
        let token = token(&bed, &host, 1, &[(0, 4096)]);
        assert_eq!(write(&bed, &host, 2, 9, &write_list(1 | delete, 0, &token, &[(0, 4096)])), None);
        let (cdb, data) = &changes()[0];
        assert_eq!(verdict(&bed.send(&host, 1, cdb, data)), None);
        bed.run_tasks();
        let info_data = information(&bed, &host, 2, 9).unwrap();
        assert_eq!(
            (info_data[5], info_data[12], info_data[34] & 15, info_data[44], info_data[45]),
            (0x02, 0x02, 5, 0x23, 0x06)
        );
    }
}

#[test]
fn a_token_may_be_copied_over_its_source_once() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let before = fill(&bed, 1);
    let token = token(&bed, &host, 1, &[(0, 64)]);
    let list = write_list(0, 0, &token, &[(32, 64)]);
    assert_eq!(write(&bed, &host, 1, 2, &list), None);
    assert!(bed.stores[0].bytes()[32 * 512..96 * 512] == before[..64 * 512]);
    assert_eq!(write(&bed, &host, 1, 2, &list), Some((5, 0x23, 0x06)));
}

#[test]
fn a_token_requires_access_to_its_source() {
    let bed = TestBed::new();
    let tenant =
        TestBed::with_shared(Arc::clone(&bed.shared), vec![TestVolume::new(77, BlockSize::B512, 8192)]);
    let (owner, stranger) = (bed.login("a"), tenant.login("b"));
    let token = token(&bed, &owner, 1, &[(0, 64)]);
    let list = write_list(0, 0, &token, &[(0, 64)]);
    assert_eq!(write(&tenant, &stranger, 1, 1, &list), Some((5, 0x23, 0x04)));
    // Another host of the same target may use the token.
    assert_eq!(write(&bed, &bed.login("c"), 2, 1, &list), None);
}

#[test]
fn ranges_beyond_the_token() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let token = token(&bed, &host, 1, &[(0, 64)]);
    for (offset, blocks) in [(0, 65), (1, 64), (64, 1), (u64::MAX, 1)] {
        let list = write_list(0, offset, &token, &[(0, blocks)]);
        assert_eq!(write(&bed, &host, 2, 5, &list), Some((5, 0x26, 0)), "{offset} {blocks}");
    }
    assert_eq!(write(&bed, &host, 2, 5, &write_list(0, 63, &token, &[(0, 1)])), None);
    assert_eq!(write(&bed, &host, 2, 5, &write_list(0, 0, &token, &[(8192, 1)])), Some((5, 0x21, 0)));
    // The extent is not a multiple of the destination's larger block size.
    let odd = self::token(&bed, &host, 1, &[(0, 4), (100, 60)]);
    assert_eq!(write(&bed, &host, 3, 5, &write_list(0, 0, &odd, &[(0, 1)])), Some((5, 0x26, 0)));
}

#[test]
fn reservations_of_source_and_destination_are_enforced() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let rod_token = token(&bed, &host, 1, &[(0, 64)]);
    let kind = ReservationType::ExclusiveAccess;
    let reserve = |lun: usize| {
        for action in [
            ReservationAction::Register { key: 1, persist: None },
            ReservationAction::Acquire { key: 1, kind },
        ] {
            block_on(bed.stores[lun - 1].execute(issuer(9), Operation::Reserve(action))).unwrap();
        }
    };
    reserve(1);
    assert_eq!(populate(&bed, &host, 1, 2, &[(0, 64)]), CONFLICT);
    let list = write_list(0, 0, &rod_token, &[(0, 64)]);
    assert_eq!(write(&bed, &host, 2, 5, &list), Some((0xA, 0x0D, 0x01)));
    let info_data = information(&bed, &host, 2, 5).unwrap();
    assert_eq!((info_data[5], info_data[12], info_data[13], info_data[34]), (0x02, 0x02, 18, 0xA));
    reserve(2);
    assert_eq!(write(&bed, &host, 2, 5, &list), CONFLICT);
}

#[test]
fn list_identifiers_are_scoped_to_the_nexus() {
    let bed = TestBed::new();
    let (host, other) = (bed.login("a"), bed.login("b"));
    assert_eq!(populate(&bed, &host, 1, 0xFFFF_FFFF, &[(0, 1)]), None);
    assert_eq!(information(&bed, &other, 1, 0xFFFF_FFFF), Err(Some((5, 0x24, 0))));
    assert_eq!(information(&bed, &host, 2, 0xFFFF_FFFF), Err(Some((5, 0x24, 0))), "also scoped to the unit");
    assert_eq!(information(&bed, &host, 1, 1), Err(Some((5, 0x24, 0))));
    assert!(information(&bed, &host, 1, 0xFFFF_FFFF).is_ok());
}

#[test]
fn the_vpd_page_reports_the_enforced_limits() {
    let bed = TestBed::new();
    let host = bed.login("a");
    let page = bed.send(&host, 1, &[0x12, 1, 0x8F, 4, 0, 0], &[]).data.gather().to_vec();
    assert_eq!(u16::from_be_bytes([page[2], page[3]]) as usize, page.len() - 4);
    assert!(page.len() - 4 >= 0x24);
    // Block Device ROD Token Limits comes first.
    assert_eq!(page[4..8], [0, 0, 0, 32]);
    let ranges = u16::from_be_bytes([page[14], page[15]]);
    let many: Vec<_> = (0..u64::from(ranges)).map(|at| (at, 1)).collect();
    assert_eq!(populate(&bed, &host, 1, 1, &many), None);
    let more: Vec<_> = (0..=u64::from(ranges)).map(|at| (at, 1)).collect();
    assert_eq!(populate(&bed, &host, 1, 1, &more), Some((5, 0x26, 8)));
    let longest = u32::from_be_bytes(page[16..20].try_into().unwrap());
    for (timeout, want) in [(longest, None), (longest + 1, Some((5, 0x26, 0)))] {
        let list = populate_list(timeout, &[(0, 1)]);
        assert_eq!(verdict(&bed.send(&host, 1, &cdb(0x10, 3, list.len()), &list)), want);
    }
}
