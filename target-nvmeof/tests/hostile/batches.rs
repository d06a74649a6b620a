//! Writes that arrive together run as a batch, and still behave like single commands.

use ashlar_env::units::Lba;
use ashlar_nvmeof::wire::pdu::{CapsuleResp, kind};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, io as opcode};
use ashlar_nvmeof::wire::{Sqe, Status};

use super::fixture::Fixture;
use super::rows::{Given, prepare};
use crate::bytes::{self, Digests};
use crate::raw::{Raw, read};

const DIGESTS: Digests = Digests::BOTH;
const PAGE_BYTES: usize = 4096;

/// Builds a write of one page of 4 KiB, with its data in the capsule.
fn write_sqe(cid: u16, page: u64) -> Sqe {
    let mut sqe = bytes::io(opcode::WRITE, cid, page * 8, 8);
    sqe.sgl.identifier = SGL_IN_CAPSULE;
    sqe
}

/// Builds a capsule whose data is the low byte of its CID, repeated.
fn capsule(sqe: &Sqe) -> Vec<u8> {
    bytes::capsule(DIGESTS, sqe, &[sqe.cid.get() as u8; PAGE_BYTES])
}

fn write(cid: u16, page: u64) -> Vec<u8> {
    capsule(&write_sqe(cid, page))
}

/// Sends `capsules` at once, and returns the CID and the status of each command that has failed.
async fn failures(raw: &mut Raw, capsules: &[Vec<u8>]) -> Result<Vec<(u16, Status)>, String> {
    raw.send(&capsules.concat()).await?;
    let mut ended = Vec::new();
    while ended.len() < capsules.len() {
        let pdu = raw.expect().await?;
        if pdu[0] == kind::CAPSULE_RESP {
            let cqe = read::<CapsuleResp>(&pdu)?.cqe;
            ended.push((cqe.cid.get(), Status::from_field(cqe.status.get())));
        }
    }
    ended.sort_by_key(|(cid, _)| *cid);
    Ok(ended.into_iter().filter(|(_, status)| !status.is_success()).collect())
}

/// Returns the byte that fills each of the first `count` pages of a volume.
fn pages(fixture: &Fixture, volume: usize, count: usize) -> Vec<u8> {
    let byte_of =
        |page: &[u8]| page.iter().all(|byte| *byte == page[0]).then_some(page[0]).expect("a whole page");
    fixture.media()[volume].chunks(PAGE_BYTES).take(count).map(byte_of).collect()
}

pub async fn batches(fixture: Fixture) -> Result<(), String> {
    let (mut raw, _admin, _) = prepare(&fixture, Given::Io, DIGESTS).await?;
    let flush = async |raw: &mut Raw, nsid: u32| {
        let mut sqe = bytes::sqe(opcode::FLUSH, 99, 0);
        sqe.nsid = nsid.into();
        raw.command(&sqe, &[]).await?.ok()
    };

    let backwards: Vec<_> = (1..=20).map(|cid| write(cid, 20 - u64::from(cid))).collect();
    assert_eq!(failures(&mut raw, &backwards).await?, []);
    flush(&mut raw, 1).await?;
    assert_eq!(pages(&fixture, 0, 20), (1..=20).rev().collect::<Vec<_>>());
    assert_eq!(fixture.take_batches(), [15, 5]);

    // A command that is refused affects none of the others.
    let mut damaged = write(32, 1);
    damaged[PAGE_BYTES] ^= 1;
    let mut other_volume = write_sqe(36, 0);
    other_volume.nsid = 2.into();
    let mut too_long = write_sqe(37, 5);
    too_long.cdw12 = 15.into();
    let mixed = [
        write(31, 0),
        damaged,
        write(33, 2),
        write(34, 1 << 40),
        write(35, 4),
        capsule(&other_volume),
        capsule(&too_long),
    ];
    let expected = [
        (32, Status::TRANSIENT_TRANSPORT),
        (34, Status::LBA_OUT_OF_RANGE),
        (37, Status::DATA_SGL_LENGTH_INVALID),
    ];
    assert_eq!(failures(&mut raw, &mixed).await?, expected);
    flush(&mut raw, 1).await?;
    flush(&mut raw, 2).await?;
    assert_eq!(pages(&fixture, 0, 7), [31, 19, 33, 17, 35, 15, 14]);
    assert_eq!(pages(&fixture, 1, 1), [36]);

    // Overlapping commands run in the order of their arrival, and a read of other blocks does not end a batch.
    let read_page = |cid, page: u64| bytes::capsule(DIGESTS, &bytes::io(opcode::READ, cid, page * 8, 8), &[]);
    let overlapping = [
        write(41, 0),
        read_page(42, 9),
        write(43, 1),
        write(44, 0),
        write(45, 2),
        read_page(46, 0),
        write(47, 0),
    ];
    raw.send(&overlapping.concat()).await?;
    assert!(raw.finish(46, &[]).await?.ok()?.data == [44; PAGE_BYTES]);
    raw.finish(47, &[]).await?.ok()?;
    flush(&mut raw, 1).await?;
    assert_eq!(pages(&fixture, 0, 3), [47, 43, 45]);
    assert_eq!(fixture.take_batches(), [2, 2]);

    // The volume fails a batch because of one write. Only that write reports the error.
    fixture.set_unwritable(Some(Lba(8)));
    assert_eq!(
        failures(&mut raw, &[write(51, 2), write(52, 1), write(53, 0)]).await?,
        [(52, Status::WRITE_FAULT)]
    );
    fixture.set_unwritable(None);
    flush(&mut raw, 1).await?;
    assert_eq!(pages(&fixture, 0, 3), [53, 43, 51]);
    assert_eq!(fixture.take_batches(), [3]);
    Ok(())
}
