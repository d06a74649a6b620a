//! Connections that end mid-PDU, by FIN or RST: within a header, a digest, in-capsule data, R2T data or read
//! data. Extends N04b and N18c.

use std::time::Duration;

use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin, io as opcode};

use super::fixture::{ATTACKER, Fixture, identity};
use super::rows::{Ctx, Given, R2T_BLOCKS, check_sibling, prepare, sibling};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests};

/// How the host disconnects.
#[derive(Clone, Copy, Debug)]
enum End {
    Fin,
    Reset,
}

/// The connection states to test. [`payload`] builds the PDU to truncate in each.
const STATES: [Given; 6] =
    [Given::Tcp, Given::Initialized, Given::Disabled, Given::Admin, Given::Io, Given::R2t];

/// Truncates the stream at and around every boundary, in every state.
pub async fn connections(fixture: Fixture) -> Outcome {
    for given in STATES {
        for digests in (0..4).map(Digests::of_field) {
            for end in [End::Fin, End::Reset] {
                for at in offsets(payload(given, digests, &Ctx { digests, cid: 0, tag: 0 }).len()) {
                    let name = format!("{given:?} {digests:?}, {end:?} after {at} bytes");
                    fixture.case(&name, disconnect_at(&fixture, given, digests, end, at)).await?;
                }
            }
        }
    }
    for end in [End::Fin, End::Reset] {
        for wait_us in [0, 20, 100, 300, 1000, 3000] {
            let name = format!("reads, {end:?} after {wait_us} us");
            fixture.case(&name, during_reads(&fixture, end, wait_us)).await?;
            let name = format!("R2Ts in flight, {end:?} after {wait_us} us");
            fixture.case(&name, during_r2ts(&fixture, end, wait_us)).await?;
        }
    }
    Ok(())
}

/// Returns the offsets at which to truncate `len` bytes: around the common header and the 24- and 72-byte
/// headers with and without a digest, in the middle, and around the last digest. Excludes `len`, which would
/// complete the command.
fn offsets(len: usize) -> Vec<usize> {
    let edges = [0, 1, 7, 8, 9, 23, 24, 27, 28, 29, 71, 72, 75, 76, 77];
    let ends = [len / 2, len - 5, len - 4, len - 1];
    let mut offsets: Vec<usize> = edges.into_iter().chain(ends).filter(|at| *at < len).collect();
    offsets.sort_unstable();
    offsets.dedup();
    offsets
}

/// Builds PDUs that would have a side effect if executed.
fn payload(given: Given, digests: Digests, ctx: &Ctx) -> Vec<u8> {
    match given {
        Given::Tcp => bytes::ic_req(digests),
        Given::Initialized => {
            let data = bytes::connect_data(&identity(ATTACKER), 0xFFFF);
            bytes::capsule(digests, &bytes::connect(1, 0, 31, 0), &data)
        }
        Given::Disabled | Given::Discovery => {
            bytes::capsule(digests, &bytes::property_set(1, 0x14, 0x46_0001), &[])
        }
        Given::Admin => {
            let mut set = bytes::sqe(admin::SET_FEATURES, 1, 512);
            (set.sgl.identifier, set.cdw10) = (SGL_IN_CAPSULE, 0x16.into());
            bytes::capsule(digests, &set, &[1; 512])
        }
        Given::Io => {
            let mut write = bytes::io(opcode::WRITE, 1, 0, 8);
            write.sgl.identifier = SGL_IN_CAPSULE;
            bytes::capsule(digests, &write, &[0xEE; 4096])
        }
        // In two PDUs.
        Given::R2t => {
            let half = vec![0xEE; R2T_BLOCKS as usize * 256];
            let first = bytes::h2c_data(digests, ctx.cid, ctx.tag, 0, &half, false);
            let last = bytes::h2c_data(digests, ctx.cid, ctx.tag, half.len() as u32, &half, true);
            [first, last].concat()
        }
    }
}

async fn disconnect_at(fixture: &Fixture, given: Given, digests: Digests, end: End, at: usize) -> Outcome {
    let (mut raw, admin, ctx) = prepare(fixture, given, digests).await?;
    let sibling = sibling(fixture, &admin, digests).await?;
    raw.send(&payload(given, digests, &ctx)[..at]).await?;
    match end {
        End::Fin => raw.stream.finish_sending(),
        End::Reset => raw.stream.reset(),
    }
    let responses = raw.expect_close(Duration::from_secs(1)).await?;
    if !responses.is_empty() {
        return Err(format!("a partial PDU got a response: {responses:?}"));
    }
    check_sibling(sibling).await
}

/// Disconnects while the target is sending read data.
async fn during_reads(fixture: &Fixture, end: End, wait_us: u64) -> Outcome {
    let (mut raw, admin, _) = prepare(fixture, Given::Io, Digests::BOTH).await?;
    let sibling = sibling(fixture, &admin, Digests::BOTH).await?;
    for cid in 0..32 {
        raw.send(&bytes::capsule(Digests::BOTH, &bytes::io(opcode::READ, cid, 0, 256), &[])).await?;
    }
    fixture.sleep(Duration::from_micros(wait_us)).await;
    match end {
        // Outstanding reads may or may not complete; then the target closes.
        End::Fin => raw.stream.finish_sending(),
        End::Reset => raw.stream.reset(),
    }
    raw.expect_close(Duration::from_secs(1)).await?;
    check_sibling(sibling).await
}

/// Disconnects before or just as the R2Ts of its writes arrive.
async fn during_r2ts(fixture: &Fixture, end: End, wait_us: u64) -> Outcome {
    let (mut raw, admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    let sibling = sibling(fixture, &admin, Digests::NONE).await?;
    for cid in 0..32 {
        raw.send(&bytes::capsule(Digests::NONE, &bytes::io(opcode::WRITE, cid, 0, 64), &[])).await?;
    }
    if wait_us > 0 {
        // An R2T may or may not have arrived by now.
        raw.receive(Duration::from_micros(wait_us)).await;
    }
    match end {
        End::Fin => raw.stream.finish_sending(),
        End::Reset => raw.stream.reset(),
    }
    raw.expect_close(Duration::from_secs(1)).await?;
    check_sibling(sibling).await
}
