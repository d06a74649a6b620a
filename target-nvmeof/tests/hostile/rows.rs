//! Table-driven single-step cases and their runner. A row has an initial state, the bytes to send, and the
//! acceptable responses.

use std::time::Duration;

use ashlar_nvmeof::view::DISCOVERY_NQN;
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::pdu::{CapsuleResp, DataPdu, R2t, TermReq, kind};
use ashlar_nvmeof::wire::sqe::{admin, io as opcode};

use super::fixture::{ATTACKER, Fixture, admin_queue, identity, io_queue};
use crate::bytes::{self, Digests, Identity};
use crate::raw::{Done, RESPONSE_TIMEOUT, Raw, Received, describe, read};

/// The connection's state before the bytes are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Given {
    /// A TCP connection only.
    Tcp,
    /// ICReq and ICResp have been exchanged.
    Initialized,
    /// An enabled admin queue.
    Admin,
    /// An admin queue whose controller is not enabled.
    Disabled,
    /// An enabled admin queue of a discovery controller.
    Discovery,
    /// An I/O queue of 128 entries.
    Io,
    /// An I/O queue of 128 entries with an outstanding R2T for a 16 KiB write.
    R2t,
}

/// An acceptable response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// A C2HTermReq with this FES, followed by a close.
    T(u16),
    /// A C2HTermReq with this FES and FEI, followed by a close.
    At(u16, u32),
    /// A completion with this SCT and SC, and Do Not Retry set.
    S(u8, u8),
    /// A completion with this SCT and SC, and Do Not Retry clear.
    Retry(u8, u8),
    /// A close without any PDU.
    Closed,
}

impl Expect {
    const fn is_fatal(self) -> bool {
        matches!(self, Self::T(_) | Self::At(..) | Self::Closed)
    }
}

/// Parameters for building a row's bytes.
#[derive(Clone, Copy, Debug)]
pub struct Ctx {
    pub digests: Digests,
    /// The CID that the case's command must use. For [`Given::R2t`], the CID of the outstanding write.
    pub cid: u16,
    /// The tag of the R2T.
    pub tag: u16,
}

/// One case.
pub struct Row {
    pub id: &'static str,
    pub given: &'static [Given],
    /// Selects the digest settings to which the row applies.
    pub with: fn(Digests) -> bool,
    pub bytes: fn(&Ctx) -> Vec<u8>,
    pub expect: &'static [Expect],
    /// True if the case completes the outstanding write of [`Given::R2t`].
    completes_write: bool,
}

impl Row {
    pub const fn completes_write(mut self) -> Self {
        self.completes_write = true;
        self
    }
}

/// Creates a row that applies to all digest settings.
pub const fn row(
    id: &'static str,
    given: &'static [Given],
    expect: &'static [Expect],
    bytes: fn(&Ctx) -> Vec<u8>,
) -> Row {
    Row { id, given, with: |_| true, bytes, expect, completes_write: false }
}

/// Creates a row that applies only to the digest settings selected by `with`.
pub const fn row_with(
    id: &'static str,
    given: &'static [Given],
    with: fn(Digests) -> bool,
    expect: &'static [Expect],
    bytes: fn(&Ctx) -> Vec<u8>,
) -> Row {
    Row { id, given, with, bytes, expect, completes_write: false }
}

/// The host's follow-up action after sending the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum After {
    Silence,
    Fin,
    /// Immediately sends a valid command, which must not be executed.
    ValidCommand,
    /// Immediately resets the connection, so the response is not observed.
    Reset,
}

/// CID of the valid follow-up command.
const VALID_CID: u16 = 0x7777;
/// Block count of the outstanding write of [`Given::R2t`].
pub const R2T_BLOCKS: u32 = 32;

/// Runs each row in each of its initial states, with all digest settings, both in one segment and byte by
/// byte. The host's follow-up action rotates.
pub async fn run(fixture: Fixture, rows: &'static [Row]) -> Result<(), String> {
    let mut rotation = 0;
    for row in rows {
        for &given in row.given {
            for digests in (0..4).map(Digests::of_field).filter(|of| (row.with)(*of)) {
                for bytewise in [false, true] {
                    let after = [After::Silence, After::Fin, After::ValidCommand][rotation % 3];
                    rotation += 1;
                    let variant = Variant { given, digests, bytewise, after };
                    fixture
                        .case(&format!("{} {variant:?}", row.id), run_variant(&fixture, row, variant))
                        .await?;
                }
                let variant = Variant { given, digests, bytewise: rotation % 2 == 0, after: After::Reset };
                fixture.case(&format!("{} {variant:?}", row.id), run_variant(&fixture, row, variant)).await?;
            }
        }
    }
    Ok(())
}

/// The parameters of one run of a row.
#[derive(Clone, Copy, Debug)]
struct Variant {
    given: Given,
    digests: Digests,
    bytewise: bool,
    after: After,
}

async fn run_variant(fixture: &Fixture, row: &Row, variant: Variant) -> Result<(), String> {
    let Variant { given, digests, bytewise, .. } = variant;
    let (mut raw, admin, ctx) = prepare(fixture, given, digests).await?;
    let sibling = sibling(fixture, &admin, digests).await?;
    raw.bytewise = bytewise;
    let outcome = send_and_check(row, variant, &mut raw, &ctx).await;
    check_sibling(sibling).await.and(outcome)
}

/// Connects a second I/O queue to the controller of `admin`, if there is one.
pub async fn sibling(
    fixture: &Fixture,
    admin: &Option<(Raw, u16)>,
    digests: Digests,
) -> Result<Option<Raw>, String> {
    let Some((_, cntlid)) = admin else { return Ok(None) };
    io_queue(&fixture.env, fixture.address, &identity(ATTACKER), *cntlid, 2, 31, digests).await.map(Some)
}

/// Fails unless the second I/O queue still serves reads, whatever happened to the first.
pub async fn check_sibling(sibling: Option<Raw>) -> Result<(), String> {
    let Some(mut queue) = sibling else { return Ok(()) };
    let read = queue.command(&bytes::io(opcode::READ, 1, 0, 1), &[]).await.and_then(Done::ok);
    read.map(drop).map_err(|error| format!("another queue of the controller: {error}"))
}

/// Sends the row's bytes and checks the response.
async fn send_and_check(row: &Row, variant: Variant, raw: &mut Raw, ctx: &Ctx) -> Result<(), String> {
    let Variant { given, digests, bytewise, after } = variant;
    let mut payload = (row.bytes)(ctx);
    let fatal = row.expect.iter().all(|expect| expect.is_fatal());
    if fatal && after == After::ValidCommand {
        payload.extend(valid_command(given, digests));
    }
    // The target may close before it has read all of it.
    let sent = raw.send(&payload).await;
    if after == After::Reset {
        raw.stream.reset();
        return raw.expect_close(Duration::from_secs(1)).await.map(drop);
    }
    if fatal && after == After::Fin {
        raw.stream.finish_sending();
    }
    // If the host is still sending when the target closes, the TCP reset may discard the last PDU.
    let race = bytewise && after == After::ValidCommand;
    let is_open = check_response(raw, row, ctx, &payload, sent, race).await?;
    raw.bytewise = false;
    if is_open {
        let given = if row.completes_write { Given::Io } else { given };
        check_queue_works(raw, given, ctx).await?;
    }
    Ok(())
}

/// Returns a connection in state `given` and, for an I/O queue, its admin queue and CNTLID.
pub async fn prepare(
    fixture: &Fixture,
    given: Given,
    digests: Digests,
) -> Result<(Raw, Option<(Raw, u16)>, Ctx), String> {
    let Fixture { env, address, .. } = fixture;
    let mut ctx = Ctx { digests, cid: 7, tag: 0 };
    let host_identity = identity(ATTACKER);
    match given {
        Given::Tcp => Ok((Raw::open(env, *address).await?, None, ctx)),
        Given::Initialized => {
            let mut raw = Raw::open(env, *address).await?;
            raw.initialize(digests).await?;
            Ok((raw, None, ctx))
        }
        Given::Admin => Ok((admin_queue(env, *address, &host_identity, digests).await?.0, None, ctx)),
        Given::Disabled => {
            let mut raw = Raw::open(env, *address).await?;
            raw.initialize(digests).await?;
            raw.connect(0, 31, &host_identity, 0xFFFF, 0).await?.ok()?;
            Ok((raw, None, ctx))
        }
        Given::Discovery => {
            let host_identity = Identity { subsystem: DISCOVERY_NQN.to_owned(), ..host_identity };
            Ok((admin_queue(env, *address, &host_identity, digests).await?.0, None, ctx))
        }
        Given::Io | Given::R2t => {
            let (admin, cntlid) = admin_queue(env, *address, &host_identity, digests).await?;
            let mut raw = io_queue(env, *address, &host_identity, cntlid, 1, 127, digests).await?;
            if given == Given::R2t {
                let write = bytes::io(opcode::WRITE, ctx.cid, 0, R2T_BLOCKS);
                raw.send(&bytes::capsule(digests, &write, &[])).await?;
                let r2t: R2t = read(&raw.expect().await?)?;
                assert_eq!((r2t.header.kind, r2t.length.get()), (kind::R2T, R2T_BLOCKS * 512));
                ctx.tag = r2t.ttag.get();
            }
            Ok((raw, Some((admin, cntlid)), ctx))
        }
    }
}

/// Builds a PDU that is valid in state `given`.
fn valid_command(given: Given, digests: Digests) -> Vec<u8> {
    match given {
        Given::Tcp => bytes::ic_req(digests),
        Given::Initialized => bytes::capsule(
            digests,
            &bytes::connect(VALID_CID, 0, 31, 0),
            &bytes::connect_data(&identity(ATTACKER), 0xFFFF),
        ),
        Given::Disabled => bytes::capsule(digests, &bytes::property_get(VALID_CID, 0x1C, false), &[]),
        Given::Admin | Given::Discovery => {
            let mut identify = bytes::sqe(admin::IDENTIFY, VALID_CID, 4096);
            identify.cdw10 = 1.into();
            bytes::capsule(digests, &identify, &[])
        }
        Given::Io | Given::R2t => bytes::capsule(digests, &bytes::io(opcode::READ, VALID_CID, 0, 1), &[]),
    }
}

/// Waits for the response and checks it. Returns true if the connection is still open.
async fn check_response(
    raw: &mut Raw,
    row: &Row,
    ctx: &Ctx,
    payload: &[u8],
    sent: Result<(), String>,
    race: bool,
) -> Result<bool, String> {
    let expected = |got: String| format!("{got}, not {:?}", row.expect);
    loop {
        let wait = if row.expect.iter().all(|expect| expect.is_fatal()) {
            Duration::from_secs(30)
        } else {
            RESPONSE_TIMEOUT
        };
        let pdu = match raw.receive(wait).await {
            Received::Pdu(pdu) => pdu,
            Received::Closed if race || row.expect.contains(&Expect::Closed) => return Ok(false),
            other => return Err(expected(format!("{other:?} after sending: {sent:?}"))),
        };
        match pdu[0] {
            kind::C2H_TERM => {
                let term: TermReq = read(&pdu)?;
                let (fes, fei) = (term.fes.get(), term.fei.get());
                if !row.expect.contains(&Expect::T(fes)) && !row.expect.contains(&Expect::At(fes, fei)) {
                    return Err(expected(describe(&pdu)));
                }
                let echo = &pdu[24..];
                if pdu.len() > 152
                    || !payload.windows(echo.len().max(1)).any(|part| echo.is_empty() || part == echo)
                {
                    return Err("the C2HTermReq carries a header that was not sent".into());
                }
                let rest = raw.expect_close(Duration::from_secs(30)).await?;
                return if rest.is_empty() {
                    Ok(false)
                } else {
                    Err(format!("PDUs after a fatal error: {rest:?}"))
                };
            }
            kind::CAPSULE_RESP => {
                let cqe = read::<CapsuleResp>(&pdu)?.cqe;
                if cqe.cid.get() == VALID_CID {
                    return Err("a command is served after a fatal error".into());
                }
                let status = Status::from_field(cqe.status.get());
                let (sct, sc, dnr) = (status.sct(), status.sc(), cqe.status.get() & 1 << 15 != 0);
                let is_expected = row.expect.iter().any(|expect| match expect {
                    Expect::S(t, c) => (sct, sc, dnr) == (*t, *c, true),
                    Expect::Retry(t, c) => (sct, sc, dnr) == (*t, *c, false),
                    _ => false,
                });
                if is_expected && cqe.cid.get() == ctx.cid {
                    return Ok(true);
                }
                if !row.expect.iter().all(|expect| expect.is_fatal()) {
                    return Err(expected(describe(&pdu)));
                }
            }
            // Responses to earlier, valid commands.
            kind::C2H_DATA if read::<DataPdu>(&pdu)?.cccid.get() != VALID_CID => {}
            kind::R2T if row.expect.iter().all(|expect| expect.is_fatal()) => {}
            _ => return Err(expected(describe(&pdu))),
        }
    }
}

/// Checks that the queue still serves valid commands after a non-fatal error.
async fn check_queue_works(raw: &mut Raw, given: Given, ctx: &Ctx) -> Result<(), String> {
    if given == Given::R2t {
        // Complete the outstanding write. It writes zeros over zeros, so the disk is unchanged.
        let data = bytes::h2c_data(raw.digests, ctx.cid, ctx.tag, 0, &[0; R2T_BLOCKS as usize * 512], true);
        raw.send(&data).await?;
        raw.finish(ctx.cid, &[]).await?.ok()?;
    }
    raw.send(&valid_command(given, raw.digests)).await?;
    raw.finish(VALID_CID, &[]).await?.ok().map(drop)
}
