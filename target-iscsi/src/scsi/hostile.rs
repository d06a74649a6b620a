//! Device server tests with malformed CDBs and parameter lists. Test names carry their row number in the list
//! of hostile inputs. After each test the unit must be unmodified and still serve commands.

use super::copy::list::tests::{block_segment, list, naa_cscd};
use super::reservation::transport_id;
use super::testing::fixture::{CONFLICT, verdict};
use super::testing::{Host, TestBed, TestVolume};
use super::token::list::tests::{populate_list, write_list};
use super::{Attribute, Cdb, Completion, Data, Request, Step, vpd};
use ashlar_env::Volume;
use ashlar_env::reservation::Nexus;
use ashlar_env::units::BlockSize;

type Verdict = Option<(u8, u8, u8)>;

const BAD_LENGTH: Verdict = Some((5, 0x1A, 0));
const BAD_RANGE: Verdict = Some((5, 0x21, 0));
const BAD_CDB: Verdict = Some((5, 0x24, 0));
const NO_UNIT: Verdict = Some((5, 0x25, 0));
const BAD_LIST: Verdict = Some((5, 0x26, 0));

/// Logical units filled with a pattern that no test may change.
struct Fixture {
    bed: TestBed,
    host: Host,
}

impl Fixture {
    fn new() -> Self {
        let bed = TestBed::new();
        bed.stores.iter().for_each(|store| store.fill(pattern));
        let host = bed.login("a");
        Self { bed, host }
    }

    fn send(&self, lun: u16, cdb: &[u8], data: &[u8]) -> Verdict {
        verdict(&self.bed.send(&self.host, lun, cdb, data))
    }

    fn data(&self, cdb: &[u8]) -> Vec<u8> {
        let completion = self.bed.send(&self.host, 1, cdb, &[]);
        assert_eq!(verdict(&completion), None, "{cdb:02x?}");
        completion.data.gather().to_vec()
    }

    /// Asserts that the data is unmodified and that the unit still serves commands.
    fn assert_unmodified(self) {
        for store in &self.bed.stores {
            assert!(
                store.bytes().iter().enumerate().all(|(at, byte)| *byte == pattern(at)),
                "the unit was modified"
            );
        }
        assert_eq!(self.send(1, &[0; 6], &[]), None);
    }
}

fn pattern(at: usize) -> u8 {
    (at / 512 * 31 + at) as u8
}

/// Builds a 16-byte CDB with an LBA and a block count.
fn ranged(opcode: u8, flags: u8, lba: u64, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (opcode, flags);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

#[test]
fn i20_unmap_lists() {
    let fixture = Fixture::new();
    let unmap = |list: &[u8]| fixture.send(1, &[0x42, 0, 0, 0, 0, 0, 0, 0, list.len() as u8, 0], list);
    let one = |declared_len: u8, lba: u64, blocks: u32| {
        let mut list = vec![0, declared_len + 6, 0, declared_len, 0, 0, 0, 0];
        list.extend(lba.to_be_bytes());
        list.extend(blocks.to_be_bytes());
        list.extend([0; 4]);
        list
    };
    assert_eq!(unmap(&[]), None);
    for len in 1..8 {
        assert_eq!(unmap(&one(16, 0, 1)[..len]), BAD_LENGTH, "{len}");
    }
    assert_eq!(unmap(&one(32, 0, 1)), BAD_LIST, "descriptor length exceeds the list");
    assert_eq!(unmap(&one(15, 0, 1)), None, "a partial descriptor is ignored");
    assert_eq!(unmap(&one(16, 0, u32::MAX)), BAD_LIST);
    for (lba, blocks) in [(u64::MAX, 1), (u64::MAX - 1, 8), (8191, 2), (8192, 1)] {
        assert_eq!(unmap(&one(16, lba, blocks)), BAD_RANGE, "{lba}");
    }
    fixture.assert_unmodified();
}

#[test]
fn i21_reservation_lists() {
    let fixture = Fixture::new();
    let out = |action: u8, list: &[u8]| {
        fixture.send(1, &[0x5F, action, 5, 0, 0, 0, 0, (list.len() >> 8) as u8, list.len() as u8, 0], list)
    };
    for action in 0..8 {
        for len in [0, 1, 23] {
            assert_eq!(out(action, &vec![0; len]), BAD_LENGTH, "{action} {len}");
        }
    }
    // SPEC_I_PT with a TransportID longer than the list.
    let mut list = [&[0; 15][..], &[1, 0, 0, 0, 0, 0x08, 0, 0, 0]].concat();
    list.extend([0, 0, 0, 255, 0x45, 0, 0xFF, 0xFF]);
    assert_eq!(out(0, &list), BAD_LIST);
    // REGISTER AND MOVE from an unregistered nexus, then to names with a missing or truncated ISID.
    let nexus = Nexus::new("iqn.2026-01.test:b", [2; 6], 1).unwrap();
    let whole = transport_id::of_nexus(&nexus);
    let to = |id: &[u8]| {
        let mut list = vec![0; 24];
        (list[15], list[19], list[23]) = (1, 1, id.len() as u8);
        list.extend(id);
        list
    };
    assert_eq!(out(7, &to(&whole)), CONFLICT);
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    for at in [end - 1, end - 6, end - 12, end - 17] {
        let mut id = whole.clone();
        id[at..].fill(0);
        assert_eq!(out(7, &to(&id)), BAD_LIST, "{at}");
    }
    // Exceed the registrant limit: existing registrations must survive.
    let hosts: Vec<_> = (0..1000).map(|n| fixture.bed.login(&format!("h{n}"))).collect();
    let register = [&[0; 15][..], &[1], &[0; 8]].concat();
    let register_host =
        |host| verdict(&fixture.bed.send(host, 1, &[0x5F, 0, 0, 0, 0, 0, 0, 0, 24, 0], &register));
    let verdicts: Vec<_> = hosts.iter().map(register_host).collect();
    let registered = verdicts.iter().take_while(|verdict| verdict.is_none()).count();
    assert!((64..1000).contains(&registered), "{registered}");
    assert!(verdicts[registered..].iter().all(|verdict| *verdict == Some((5, 0x55, 4))));
    let keys = fixture.data(&[0x5E, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF, 0]);
    assert_eq!(keys.len(), 8 + 8 * registered);
    fixture.assert_unmodified();
}

#[test]
fn i22_copies_with_unreachable_units() {
    let fixture = Fixture::new();
    let copy = |list: &[u8]| {
        let mut cdb = [0; 16];
        cdb[0] = 0x83;
        cdb[10..14].copy_from_slice(&(list.len() as u32).to_be_bytes());
        fixture.send(1, &cdb, list)
    };
    let own = naa_cscd(&vpd::naa(fixture.bed.stores[0].info().id));
    let segment = || block_segment(0, 1, 8, 0, 0);
    // A logical unit of another target.
    let foreign = TestVolume::new(77, BlockSize::B512, 8192);
    let _tenant = TestBed::with_shared(std::sync::Arc::clone(&fixture.bed.shared), vec![foreign.clone()]);
    let foreign_cscd = naa_cscd(&vpd::naa(foreign.info().id));
    assert_eq!(copy(&list(1, 0, &[foreign_cscd.clone(), own.clone()], &[segment()])), Some((0xA, 0x0D, 2)));
    assert_eq!(copy(&list(1, 0, &[own.clone(), foreign_cscd], &[segment()])), Some((0xA, 0x0D, 2)));
    let whole = list(1, 0, std::slice::from_ref(&own), &[segment()]);
    for len in 1..whole.len() {
        assert_eq!(copy(&whole[..len]), BAD_LENGTH, "{len}");
    }
    let mut many = whole.clone();
    many[8..12].copy_from_slice(&(65535_u32 * 28).to_be_bytes());
    assert_eq!(copy(&many), BAD_LENGTH);
    assert_eq!(copy(&list(1, 0, &[own], &vec![segment(); 65])), Some((5, 0x26, 8)));
    fixture.assert_unmodified();
}

#[test]
fn i23a_report_of_unsupported_operation_codes() {
    let fixture = Fixture::new();
    let request = |options: u8, opcode: u8, action: u16, len: u32| {
        let mut cdb = [0xA3, 0x0C, options, opcode, 0, 0, 0, 0, 0, 0, 0, 0];
        cdb[4..6].copy_from_slice(&action.to_be_bytes());
        cdb[6..10].copy_from_slice(&len.to_be_bytes());
        cdb
    };
    for (options, opcode, action) in [(1, 0x9E, 0), (2, 0x28, 0), (4, 0x28, 0), (7, 0, 0)] {
        assert_eq!(
            fixture.send(1, &request(options, opcode, action, 255), &[]),
            BAD_CDB,
            "{options} {opcode:x}"
        );
    }
    for (options, opcode, action) in [(1, 0xFF, 0), (2, 0x9E, 0x1F), (2, 0x9E, 0xFF10), (3, 0x28, 5)] {
        assert_eq!(
            fixture.data(&request(options, opcode, action, u32::MAX)),
            [0, 1, 0, 0],
            "{options} {opcode:x}"
        );
    }
    let all = fixture.data(&request(0, 0, 0, u32::MAX)).len();
    for len in [0, 1, 4, 5000] {
        assert_eq!(fixture.data(&request(0, 0, 0, len)).len(), all.min(len as usize));
    }
    fixture.assert_unmodified();
}

#[test]
fn i23b_mode_pages_with_a_wrong_length() {
    let fixture = Fixture::new();
    for len in [0, 1, 9, 11, 0x20, 0xFF] {
        for page in [[0x0A, len], [0x08, len], [0x3F, len]] {
            let list = [&[0; 4], &page[..], &[0; 10]].concat();
            let result = fixture.send(1, &[0x15, 0x10, 0, 0, list.len() as u8, 0], &list);
            assert!([BAD_LENGTH, BAD_LIST].contains(&result), "{page:02x?}: {result:?}");
        }
    }
    fixture.assert_unmodified();
}

#[test]
fn i23c_buffer_commands_are_unsupported() {
    let fixture = Fixture::new();
    for opcode in [0x3B, 0x3C] {
        for mode in 0..32 {
            let cdb = [opcode, mode, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0];
            assert_eq!(fixture.send(1, &cdb, &[]), Some((5, 0x20, 0)));
        }
    }
    fixture.assert_unmodified();
}

#[test]
fn i24a_compare_and_write_with_a_wrong_length() {
    let fixture = Fixture::new();
    let send = |lun, blocks, bytes| fixture.send(lun, &ranged(0x89, 0, 0, blocks), &vec![7; bytes]);
    assert_eq!(send(3, 129, 2 * 129 * 4096), BAD_CDB, "more than the limit");
    for bytes in [0, 512, 1023, 1536, 4096] {
        assert_eq!(send(1, 1, bytes), BAD_CDB, "{bytes}");
    }
    assert_eq!(send(1, 0, 0), None);
    fixture.assert_unmodified();
}

#[test]
fn i24b_write_same_with_a_wrong_length() {
    let fixture = Fixture::new();
    let send = |flags, blocks, bytes| fixture.send(1, &ranged(0x93, flags, 0, blocks), &vec![0; bytes]);
    assert_eq!(send(0, 0, 512), BAD_CDB, "WSNZ");
    assert_eq!(send(1, 8, 512), BAD_CDB, "NDOB with Data-Out");
    for bytes in [0, 511, 513, 1024] {
        assert!(send(0, 8, bytes).is_some(), "{bytes}");
    }
    fixture.assert_unmodified();
}

#[test]
fn i24c_lba_ranges_that_overflow() {
    let fixture = Fixture::new();
    assert_eq!(fixture.send(1, &ranged(0x8F, 0x04, 0, 1), &[]), BAD_CDB, "BYTCHK 2");
    // READ, WRITE, WRITE AND VERIFY, VERIFY, PRE-FETCH, SYNCHRONIZE CACHE, WRITE SAME.
    for opcode in [0x88, 0x8A, 0x8E, 0x8F, 0x90, 0x91, 0x93] {
        let data = if matches!(opcode, 0x8A | 0x8E | 0x93) { &[0; 512][..] } else { &[] };
        for (lba, blocks) in [(u64::MAX, 1), (u64::MAX - 7, 8), (8192, 1), (8191, 2)] {
            assert_eq!(fixture.send(1, &ranged(opcode, 0, lba, blocks), data), BAD_RANGE, "{opcode:x} {lba}");
        }
    }
    fixture.assert_unmodified();
}

#[test]
fn i25a_luns_of_every_form() {
    let fixture = Fixture::new();
    let request = |lun: u64| -> Completion {
        let cdb = Cdb::new(&[0; 6]);
        let request = Request { lun, cdb, attribute: Attribute::Simple, task: 0, out_bytes: 0, in_bytes: 0 };
        match fixture.bed.units.start(&fixture.host.nexus, &request, Data::None) {
            Step::Done(completion) => completion,
            Step::Operate { .. } | Step::Long(_) => Completion::good(Data::None),
        }
    };
    // Peripheral device and flat space addressing of unit 1.
    for lun in [0x0001 << 48, 0x4001 << 48] {
        assert_eq!(verdict(&request(lun)), None, "{lun:x}");
    }
    for lun in [0x8001 << 48, 0xC101 << 48, 0xC001 << 48, 0x0101 << 48, u64::MAX, 1, 0x0001_0000_0000_0001] {
        assert_eq!(verdict(&request(lun)), NO_UNIT, "{lun:x}");
    }
    fixture.assert_unmodified();
}

#[test]
fn i25b_allocation_lengths() {
    let fixture = Fixture::new();
    for len in [0_u16, 1, 4, 65535] {
        let [high, low] = len.to_be_bytes();
        let asked = usize::from(len);
        assert_eq!(fixture.data(&[0x12, 0, 0, high, low, 0]).len(), asked.min(96));
        assert_eq!(fixture.data(&[0xA0, 0, 0, 0, 0, 0, 0, 0, high, low, 0, 0]).len(), asked.min(32));
        assert_eq!(fixture.data(&[0x03, 0, 0, 0, low, 0]).len(), usize::from(low).min(18));
    }
    fixture.assert_unmodified();
}

#[test]
fn i27_invalid_tokens_and_list_identifiers() {
    let fixture = Fixture::new();
    let cdb = |action: u8, len: usize| {
        let mut cdb = [0; 16];
        (cdb[0], cdb[1], cdb[9]) = (0x83, action, 1);
        cdb[10..14].copy_from_slice(&(len as u32).to_be_bytes());
        cdb
    };
    let information = |id: u8| [0x84, 7, 0, 0, 0, id, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0];
    assert_eq!(fixture.send(1, &information(1), &[]), BAD_CDB, "unknown list identifier");
    let ranges_list = populate_list(0, &[(0, 8)]);
    assert_eq!(fixture.send(1, &cdb(0x10, ranges_list.len()), &ranges_list), None);
    let good = fixture.data(&information(1))[38..].to_vec();
    let write = |token: &[u8]| {
        let list = write_list(0, 0, token, &[(64, 8)]);
        fixture.send(2, &cdb(0x11, list.len()), &list)
    };
    let changed = |at: usize| {
        let mut token = good.clone();
        token[at] ^= 0xFF;
        token
    };
    assert_eq!(write(&changed(100)), Some((5, 0x23, 5)), "forged");
    assert_eq!(write(&changed(7)), Some((5, 0x23, 0x0A)), "wrong token length");
    let tenant = TestBed::with_shared(
        std::sync::Arc::clone(&fixture.bed.shared),
        vec![TestVolume::new(77, BlockSize::B512, 8192)],
    );
    let stranger = tenant.login("b");
    let list = write_list(0, 0, &good, &[(64, 8)]);
    let stolen = tenant.send(&stranger, 1, &cdb(0x11, list.len()), &list);
    assert_eq!(verdict(&stolen), Some((5, 0x23, 4)), "token of another tenant");
    fixture.bed.now_s.set(61);
    assert_eq!(write(&good), Some((5, 0x23, 7)), "expired");
    fixture.assert_unmodified();
}
