//! Connections that end with FIN or reset in the middle of a PDU: in a header, a digest, immediate data,
//! solicited data or Data-In. Extends I18c.

use std::time::Duration;

use ashlar_iscsi::wire::NO_TAG;
use ashlar_iscsi::wire::bhs::FINAL;

use super::fixture::{Fixture, TARGET};
use super::rows::{Given, R2T_BYTES, names, prepare};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests};
use crate::raw::{RESPONSE_TIMEOUT, Raw};
use crate::requests::{self, Ctx};

/// How the host disconnects.
#[derive(Clone, Copy, Debug)]
pub enum End {
    Fin,
    Reset,
}

impl End {
    pub const BOTH: [Self; 2] = [Self::Fin, Self::Reset];

    pub fn disconnect(self, raw: &Raw) {
        match self {
            Self::Fin => raw.stream.finish_sending(),
            Self::Reset => raw.stream.reset(),
        }
    }
}

/// The connection states in which the host disconnects.
const STATES: [Given; 5] = [Given::Tcp, Given::Login, Given::Discovery, Given::Full, Given::R2t];

/// Disconnects in every state, at and next to every boundary within a PDU.
pub async fn connections(fixture: Fixture) -> Outcome {
    for given in STATES {
        for &digests in given.digests() {
            for end in End::BOTH {
                for at in offsets(payload(given, &Ctx { digests, ..Ctx::default() }).len()) {
                    let name = format!("{given:?} {digests:?}, {end:?} after {at} bytes");
                    fixture.case(&name, disconnect_at(&fixture, given, digests, end, at)).await?;
                }
            }
        }
    }
    for end in End::BOTH {
        for wait_us in [0, 20, 100, 300, 1000, 3000] {
            let name = format!("reads, {end:?} after {wait_us} us");
            fixture.case(&name, during_commands(&fixture, end, wait_us, |c| requests::read(c, 256))).await?;
            let name = format!("R2Ts in flight, {end:?} after {wait_us} us");
            let write = |c: &Ctx| requests::write(c, 64, &[]);
            fixture.case(&name, during_commands(&fixture, end, wait_us, write)).await?;
        }
    }
    Ok(())
}

/// Returns the offsets at which to truncate `len` bytes: around the end of the header with and without a
/// digest, in the middle, and in the last digest. Never `len` itself, which would complete the request.
fn offsets(len: usize) -> Vec<usize> {
    let edges = [0, 1, 7, 8, 47, 48, 49, 51, 52, 53];
    let ends = [len / 2, len - 5, len - 4, len - 1];
    let mut offsets: Vec<usize> = edges.into_iter().chain(ends).filter(|at| *at < len).collect();
    offsets.sort_unstable();
    offsets.dedup();
    offsets
}

/// Returns a request that would have a visible effect if it were executed.
fn payload(given: Given, ctx: &Ctx) -> Vec<u8> {
    match given {
        Given::Tcp | Given::Login | Given::Challenged => {
            requests::login(ctx, 0x87, &bytes::text(&names(TARGET)))
        }
        Given::Discovery => requests::text(ctx, NO_TAG, FINAL, b"SendTargets=All\0"),
        Given::Full => requests::write(ctx, 8, &[0xEE; 4096]),
        // In two PDUs.
        Given::R2t => {
            let half = vec![0xEE; R2T_BYTES as usize / 4];
            let first = requests::data_out(ctx, 0, 0, &half, false);
            [first, requests::data_out(ctx, 1, half.len() as u32, &half, true)].concat()
        }
    }
}

async fn disconnect_at(fixture: &Fixture, given: Given, digests: Digests, end: End, at: usize) -> Outcome {
    let mut raw = prepare(fixture, given, digests, "").await?;
    raw.send(&payload(given, &raw.ctx)[..at]).await?;
    end.disconnect(&raw);
    let responses = raw.expect_close(RESPONSE_TIMEOUT).await?;
    if responses.is_empty() { Ok(()) } else { Err(format!("a partial PDU got a response: {responses:?}")) }
}

/// Disconnects while commands are in flight.
async fn during_commands(
    fixture: &Fixture,
    end: End,
    wait_us: u64,
    one: impl Fn(&Ctx) -> Vec<u8>,
) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::ALL[3], "").await?;
    for n in 0..32 {
        let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
        raw.send(&one(&ctx)).await?;
    }
    fixture.sleep(Duration::from_micros(wait_us)).await;
    // Responses to commands sent before a FIN may or may not arrive; then the target closes.
    end.disconnect(&raw);
    raw.expect_close(RESPONSE_TIMEOUT).await.map(drop)
}
