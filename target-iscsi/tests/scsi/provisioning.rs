//! WRITE SAME, UNMAP and GET LBA STATUS.

use ashlar_env::units::BlockSize;
use ashlar_env::volume::Operation;
use ashlar_iscsi::scsi::Status;

use super::fixture::{Fixture, cdb_10, cdb_16, info, sense};

const CDB_FIELD: (u8, u8, u8) = (5, 0x24, 0);
const INFORMATION_UNIT: (u8, u8, u8) = (5, 0x0E, 3);
const UNMAP: u8 = 0x08;
const NDOB: u8 = 0x01;

fn write_same_cdb(lba: u64, blocks: u32, flags: u8) -> [u8; 16] {
    let mut cdb = cdb_16(0x93, lba, blocks);
    cdb[1] = flags;
    cdb
}

/// Returns the descriptors of GET LBA STATUS: LBA, block count, and whether they are deallocated.
fn status(fixture: &Fixture, lba: u64, allocation: u32) -> Vec<(u64, u32, bool)> {
    let mut cdb = cdb_16(0x9E, lba, allocation);
    cdb[1] = 0x12;
    let data = fixture.data(&cdb);
    assert_eq!(u32::from_be_bytes(data[..4].try_into().unwrap()) % 16, 4);
    let (descriptors, _) = data[8..].as_chunks::<16>();
    let read = |d: &[u8; 16]| {
        let lba = u64::from_be_bytes(d[..8].try_into().unwrap());
        (lba, u32::from_be_bytes(d[8..12].try_into().unwrap()), d[12] == 1)
    };
    descriptors.iter().map(read).collect()
}

fn unmap(fixture: &Fixture, ranges: &[(u64, u32)]) -> (Status, Option<(u8, u8, u8)>) {
    let list = list(ranges);
    let completion = fixture.run(&cdb_10(0x42, 0, list.len() as u16), &list);
    (completion.status, (completion.status == Status::CheckCondition).then(|| sense(&completion)))
}

fn list(ranges: &[(u64, u32)]) -> Vec<u8> {
    let len = ranges.len() as u16 * 16;
    let mut list = [(len + 6).to_be_bytes(), len.to_be_bytes()].concat();
    list.extend([0; 4]);
    for (lba, blocks) in ranges {
        list.extend(lba.to_be_bytes());
        list.extend(blocks.to_be_bytes());
        list.extend([0; 4]);
    }
    list
}

#[test]
fn a_pattern_fills_and_zeros_are_zeroed() {
    let fixture = Fixture::new(info(BlockSize::B512, 5000));
    let pattern: Vec<u8> = (0..512).map(|at| at as u8 | 1).collect();
    assert_eq!(fixture.run(&write_same_cdb(3, 4000, 0), &pattern).status, Status::Good);
    assert_eq!(fixture.memory.bytes()[3 * 512..4003 * 512], pattern.repeat(4000));
    assert_eq!(fixture.memory.seen().len(), 2, "one write per buffer");
    for (cdb, free) in [(write_same_cdb(3, 10, 0), false), (write_same_cdb(3, 10, UNMAP), true)] {
        assert_eq!(fixture.run(&cdb, &[0; 512]).status, Status::Good);
        assert!(
            matches!(fixture.memory.seen()[..], [Operation::WriteZeroes { free: now, .. }] if now == free)
        );
    }
    // The UNMAP bit is ignored for a non-zero pattern, because unmapped blocks read as zeros.
    assert_eq!(fixture.run(&write_same_cdb(0, 2, UNMAP), &pattern).status, Status::Good);
    assert_eq!(fixture.memory.bytes()[..1024], pattern.repeat(2));
    assert_eq!(fixture.run(&cdb_10(0x41, 20, 2), &[5; 512]).status, Status::Good);
    assert_eq!(fixture.memory.bytes()[20 * 512..22 * 512], [5; 1024]);
}

#[test]
fn without_data_the_blocks_become_zeros() {
    let fixture = Fixture::small();
    fixture.run(&cdb_16(0x8A, 0, 4), &[1; 2048]);
    for flags in [NDOB, NDOB | UNMAP] {
        assert_eq!(fixture.run(&write_same_cdb(0, 2, flags), &[]).status, Status::Good);
        assert_eq!(fixture.memory.bytes()[..1024], [0; 1024]);
    }
    assert_eq!(fixture.sense(&write_same_cdb(0, 2, NDOB), &[0; 512]), CDB_FIELD);
    // WRITE SAME (10) has no such flag.
    let mut cdb = cdb_10(0x41, 0, 2);
    cdb[1] = NDOB;
    assert_eq!(fixture.sense(&cdb, &[]), INFORMATION_UNIT);
}

#[test]
fn write_same_rejects_invalid_requests() {
    let fixture = Fixture::new(info(BlockSize::B512, 1 << 20));
    for blocks in [0, 32769] {
        assert_eq!(
            fixture.sense(&write_same_cdb(0, blocks, 0), &[0; 512]),
            CDB_FIELD,
            "WSNZ or the maximum length"
        );
        assert_eq!(
            fixture.sense(&write_same_cdb(0, blocks, NDOB), &[]),
            CDB_FIELD,
            "WSNZ or the maximum length"
        );
    }
    assert_eq!(fixture.sense(&cdb_10(0x41, 0, 0), &[0; 512]), CDB_FIELD, "WSNZ");
    for flags in [0x10, 0x18, 0x04, 0x02] {
        assert_eq!(fixture.sense(&write_same_cdb(0, 1, flags), &[0; 512]), CDB_FIELD, "{flags:#x}");
    }
    for len in [0, 256, 1024] {
        assert_eq!(fixture.sense(&write_same_cdb(0, 1, 0), &vec![0; len]), INFORMATION_UNIT);
    }
    fixture.memory.change(|info| info.thin = false);
    assert_eq!(fixture.sense(&write_same_cdb(0, 1, UNMAP), &[0; 512]), CDB_FIELD);
    assert_eq!(fixture.run(&write_same_cdb(0, 1, 0), &[0; 512]).status, Status::Good);
}

#[test]
fn unmapped_blocks_read_as_zeros_and_are_deallocated() {
    let fixture = Fixture::small();
    fixture.run(&cdb_16(0x8A, 0, 64), &[1; 64 * 512]);
    assert_eq!(unmap(&fixture, &[(8, 8), (20, 0), (32, 4)]).0, Status::Good);
    let bytes = fixture.memory.bytes();
    assert!(bytes[8 * 512..16 * 512].iter().chain(&bytes[32 * 512..36 * 512]).all(|byte| *byte == 0));
    assert_eq!(bytes[16 * 512], 1);
    let all = status(&fixture, 0, 4096);
    let want =
        [(0, 8, false), (8, 8, true), (16, 16, false), (32, 4, true), (36, 28, false), (64, 960, true)];
    assert_eq!(all, want);
    assert_eq!(status(&fixture, 9, 24), [(9, 7, true)], "truncated to the allocation length");
    assert_eq!(status(&fixture, 1023, 24), [(1023, 1, true)]);
}

#[test]
fn unmap_rejects_invalid_requests() {
    let fixture = Fixture::small();
    assert_eq!(fixture.run(&cdb_10(0x42, 0, 0), &[]).status, Status::Good, "nothing to do");
    assert_eq!(unmap(&fixture, &[]).0, Status::Good);
    assert_eq!(unmap(&fixture, &[(1024, 0)]).0, Status::Good);
    for (lba, blocks) in [(1024, 1), (1023, 2), (u64::MAX, 1), (u64::MAX - 1, u32::MAX >> 12)] {
        assert_eq!(unmap(&fixture, &[(0, 1), (lba, blocks)]).1, Some((5, 0x21, 0)));
    }
    assert_eq!(unmap(&fixture, &[(0, 1 << 20), (0, 1)]).1.map(|sense| sense.0), Some(5));
    assert_eq!(unmap(&fixture, &vec![(0, 1); 257]).1, Some((5, 0x26, 0)));
    assert_eq!(unmap(&fixture, &vec![(0, 1); 256]).0, Status::Good);
    fixture.memory.seen();
    for len in 1..8_u16 {
        assert_eq!(fixture.sense(&cdb_10(0x42, 0, len), &vec![0; len.into()]), (5, 0x1A, 0));
    }
    let list = list(&[(0, 1), (1, 1)]);
    // The declared lengths exceed the data sent, or end within a descriptor.
    assert_eq!(fixture.sense(&cdb_10(0x42, 0, 24), &list[..24]), (5, 0x26, 0));
    assert_eq!(fixture.sense(&cdb_10(0x42, 0, 40), &list[..24]), INFORMATION_UNIT);
    let mut part = list.clone();
    part[3] = 31;
    assert_eq!(fixture.run(&cdb_10(0x42, 0, 40), &part).status, Status::Good);
    assert!(matches!(&fixture.memory.seen()[..], [Operation::Unmap { ranges }] if ranges.len() == 1));
    let mut anchor = cdb_10(0x42, 0, 40);
    anchor[1] = 1;
    assert_eq!(fixture.sense(&anchor, &list), CDB_FIELD);
    fixture.memory.change(|info| info.thin = false);
    assert_eq!(unmap(&fixture, &[(0, 1)]).1, Some((5, 0x20, 0)), "unsupported without thin provisioning");
}
