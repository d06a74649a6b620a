//! Malformed CDBs and parameter lists: I20 to I25 and I27.

use ashlar_iscsi::wire::request::ScsiCommand;

use super::fixture::VOLUME_BLOCKS;
use super::rows::Expect::{self, Good, K};
use super::rows::Given::{self, Full};
use super::rows::{self, Row};
use crate::bytes;
use crate::requests::{self, Ctx, blocks};

const BAD_LENGTH: Expect = K(5, 0x1A, 0);
const BAD_OPCODE: Expect = K(5, 0x20, 0);
const BAD_RANGE: Expect = K(5, 0x21, 0);
const BAD_CDB: Expect = K(5, 0x24, 0);
const NO_UNIT: Expect = K(5, 0x25, 0);
const BAD_LIST: Expect = K(5, 0x26, 0);

/// Builds a row that runs only with no digests and with both, because digests do not affect command parsing.
fn row(
    id: impl Into<String>,
    given: &'static [Given],
    expect: &[Expect],
    bytes: impl Fn(&Ctx) -> Vec<u8> + 'static,
) -> Row {
    rows::row(id, given, expect, bytes).with(|digests| digests.header == digests.data)
}

/// Encodes a command with immediate data.
fn send(c: &Ctx, cdb: &[u8], data: &[u8]) -> Vec<u8> {
    let flags = if data.is_empty() { 0 } else { ScsiCommand::WRITE };
    bytes::pdu(c.digests, &requests::command(c, flags, cdb, data.len() as u32), data)
}

/// Adds a row for each parameter list. `cdb` builds the CDB from the list's length.
fn lists(
    rows: &mut Vec<Row>,
    cdb: fn(u16) -> Vec<u8>,
    cases: impl IntoIterator<Item = (String, Vec<u8>, Expect)>,
) {
    for (id, list, expect) in cases {
        rows.push(row(id, &[Full], &[expect], move |c| send(c, &cdb(list.len() as u16), &list)));
    }
}

/// Builds a 10-byte CDB with a parameter list length.
fn ten(opcode: u8, action: u8, len: u16) -> Vec<u8> {
    let [high, low] = len.to_be_bytes();
    vec![opcode, action, 0, 0, 0, 0, 0, high, low, 0]
}

/// Builds an UNMAP parameter list with one descriptor and a declared descriptor length of `declared` bytes.
fn unmap(declared: u8, lba: u64, blocks: u32) -> Vec<u8> {
    let header = [0, declared + 6, 0, declared, 0, 0, 0, 0];
    [&header[..], &lba.to_be_bytes(), &blocks.to_be_bytes(), &[0; 4]].concat()
}

/// Parameter lists: I20, I21, I23b.
pub fn parameters() -> Vec<Row> {
    let mut rows = Vec::new();
    let truncated_lists = (1..8).map(|len| {
        (format!("I20 {len} bytes of an UNMAP list"), unmap(16, 0, 1)[..len].to_vec(), BAD_LENGTH)
    });
    let whole = [
        ("I20 a descriptor beyond the UNMAP list", unmap(32, 0, 1), BAD_LIST),
        ("I20 a partial UNMAP descriptor", unmap(15, 0, 1), Good),
        ("I20 UNMAP of more blocks than the maximum", unmap(16, 0, u32::MAX), BAD_LIST),
        ("I20 UNMAP whose range wraps", unmap(16, u64::MAX - 1, 8), BAD_RANGE),
        ("I20 UNMAP beyond the end", unmap(16, VOLUME_BLOCKS - 1, 2), BAD_RANGE),
        ("I20 UNMAP with an empty list", Vec::new(), Good),
    ];
    let whole = whole.map(|(id, list, expect)| (id.to_owned(), list, expect));
    lists(&mut rows, |len| ten(0x42, 0, len), truncated_lists.chain(whole));
    for action in 0..8 {
        let id = format!("I21 23 bytes for PERSISTENT RESERVE OUT {action:02X}h");
        rows.push(row(id, &[Full], &[BAD_LENGTH], move |c| send(c, &ten(0x5F, action, 23), &[0; 23])));
    }
    // SPEC_I_PT, and a TransportID longer than the list.
    let mut named = [&[0; 15][..], &[1, 0, 0, 0, 0, 8, 0, 0, 0]].concat();
    named.extend([0, 0, 0, 255, 0x45, 0, 0xFF, 0xFF]);
    lists(
        &mut rows,
        |len| ten(0x5F, 0, len),
        [("I21 a TransportID beyond the list".into(), named, BAD_LIST)],
    );
    for len in [0, 9, 11, 0xFF] {
        let list = [&[0; 4], &[0x0A, len][..], &[0; 10]].concat();
        let id = format!("I23b a mode page with page length {len}");
        rows.push(row(id, &[Full], &[BAD_LENGTH, BAD_LIST], move |c| {
            send(c, &[0x15, 0x10, 0, 0, 16, 0], &list)
        }));
    }
    rows
}

/// Unsupported commands and options: I22, I23 and I27.
pub fn unsupported() -> Vec<Row> {
    let mut rows = Vec::new();
    for (options, opcode) in [(1, 0x9E), (2, 0x28), (4, 0x28), (7, 0)] {
        let id = format!("I23a REPORT SUPPORTED OPERATION CODES, options {options}, {opcode:02X}h");
        rows.push(row(id, &[Full], &[BAD_CDB], move |c| {
            send(c, &[0xA3, 0x0C, options, opcode, 0, 0, 0, 0, 0, 255, 0, 0], &[])
        }));
    }
    for opcode in [0x3B, 0x3C] {
        for mode in [0, 2, 0x1F] {
            let id = format!("I23c buffer command {opcode:02X}h, mode {mode}");
            let cdb = [opcode, mode, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0];
            rows.push(row(id, &[Full], &[BAD_OPCODE], move |c| send(c, &cdb, &[])));
        }
    }
    for len in [1, 8, 15] {
        let id = format!("I22 {len} bytes for EXTENDED COPY");
        rows.push(row(id, &[Full], &[BAD_LENGTH], move |c| {
            let mut cdb = [0; 16];
            (cdb[0], cdb[13]) = (0x83, len);
            send(c, &cdb, &vec![0; len.into()])
        }));
    }
    rows.push(row("I27 token information for an unknown list identifier", &[Full], &[BAD_CDB], |c| {
        let cdb = [0x84, 7, 0, 0, 0, 99, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0];
        let header = requests::command(c, ScsiCommand::READ, &cdb, 1024);
        bytes::pdu(c.digests, &header, &[])
    }));
    // An all-zero token and a garbage token fail with INVALID TOKEN OPERATION.
    for byte in [0, 0xA5] {
        let id = format!("I27 a token of {byte:02X}h");
        rows.push(row(
            id,
            &[Full],
            &[K(5, 0x23, 4), K(5, 0x23, 5), K(5, 0x23, 0xA), K(5, 0x23, 0)],
            move |c| {
                let mut list =
                    [&[2, 38, 0, 0, 0, 0, 0, 0][..], &[0; 8], &[byte; 512], &[0; 6], &[0, 16]].concat();
                list.extend([0, 0, 0, 0, 0, 0, 0, 64, 0, 0, 0, 8, 0, 0, 0, 0]);
                let mut cdb = [0; 16];
                (cdb[0], cdb[1], cdb[9]) = (0x83, 0x11, 1);
                cdb[10..14].copy_from_slice(&(list.len() as u32).to_be_bytes());
                send(c, &cdb, &list)
            },
        ));
    }
    rows
}

/// Out-of-range LBAs, unmapped LUNs and wrong Data-Out lengths: I24 and I25a.
pub fn ranges() -> Vec<Row> {
    let mut rows = Vec::new();
    for bytes in [512, 1023, 1536] {
        let id = format!("I24a COMPARE AND WRITE of a block with {bytes} bytes");
        rows.push(row(id, &[Full], &[BAD_CDB], move |c| send(c, &blocks(0x89, 0, 1), &vec![0; bytes])));
    }
    rows.push(row("I24a COMPARE AND WRITE of 0 blocks", &[Full], &[Good], |c| {
        send(c, &blocks(0x89, 0, 0), &[])
    }));
    rows.push(row("I24b WRITE SAME of 0 blocks", &[Full], &[BAD_CDB], |c| {
        send(c, &blocks(0x93, 0, 0), &[0xEE; 512])
    }));
    rows.push(row("I24b WRITE SAME with NDOB and Data-Out", &[Full], &[BAD_CDB], |c| {
        let mut cdb = blocks(0x93, 0, 8);
        cdb[1] = 1;
        send(c, &cdb, &[0xEE; 512])
    }));
    rows.push(row("I24c VERIFY with BYTCHK 2", &[Full], &[BAD_CDB], |c| {
        let mut cdb = blocks(0x8F, 0, 1);
        cdb[1] = 4;
        send(c, &cdb, &[])
    }));
    // WRITE, WRITE AND VERIFY, VERIFY, PRE-FETCH, SYNCHRONIZE CACHE, WRITE SAME.
    for opcode in [0x8A, 0x8E, 0x8F, 0x90, 0x91, 0x93] {
        for (lba, count) in [(u64::MAX, 1), (u64::MAX - 7, 8), (VOLUME_BLOCKS, 1), (VOLUME_BLOCKS - 1, 2)] {
            let id = format!("I24c command {opcode:02X}h for {count} blocks at {lba:X}h");
            rows.push(row(id, &[Full], &[BAD_RANGE], move |c| {
                let data = if matches!(opcode, 0x8A | 0x8E | 0x93) { &[0xEE; 512][..] } else { &[] };
                send(c, &blocks(opcode, lba, count), data)
            }));
        }
    }
    for lun in [0x8001 << 48, 0xC101 << 48, 0xC001 << 48, 0x0101 << 48, u64::MAX, 1, 0x0001_0000_0000_0001] {
        rows.push(row(format!("I25a a write to LUN {lun:016X}h"), &[Full], &[NO_UNIT], move |c| {
            let mut header = requests::write_header(c, 1);
            header.lun = lun.into();
            bytes::pdu(c.digests, &header, &[0xEE; 512])
        }));
    }
    rows.push(row("I25a a LUN in flat space addressing", &[Full], &[Good], |c| {
        let mut header = requests::write_header(c, 1);
        header.lun = (0x4001 << 48).into();
        bytes::pdu(c.digests, &header, &[0; 512])
    }));
    rows
}
