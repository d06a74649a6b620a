//! Table-driven single-step cases. A row has a precondition, the bytes to send and the acceptable reactions.

use std::time::Duration;

use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::response::{DataIn, LoginResponse, NopIn, R2t};
use ashlar_iscsi::wire::{BHS_BYTES, NO_TAG, opcode, text};
use zerocopy::IntoBytes;

use super::fixture::{ATTACKER, Fixture, GUARDED, TARGET, limits};
use crate::bytes::{self, Digests, Received};
use crate::raw::{Incoming, RESPONSE_TIMEOUT, Raw, describe, sense};
use crate::requests::{self, Ctx};

/// The state of the connection before a row's bytes are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Given {
    /// A connection.
    Tcp,
    /// A login in the operational stage, after its first request.
    Login,
    /// A login that has received a CHAP challenge.
    Challenged,
    /// A discovery session.
    Discovery,
    /// A normal session.
    Full,
    /// A normal session with a 16 KiB write in flight and an R2T for its first half.
    R2t,
}

impl Given {
    /// Returns the digest combinations to test. Digests apply only after login.
    pub fn digests(self) -> &'static [Digests] {
        if matches!(self, Self::Tcp | Self::Login | Self::Challenged) {
            &Digests::ALL[..1]
        } else {
            &Digests::ALL
        }
    }
}

/// An acceptable reaction of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// A Login Response with this status, after which the connection closes.
    L(u16),
    /// A Reject with this reason. The connection stays open.
    R(u8),
    /// A Reject with this reason, after which the connection closes.
    Rc(u8),
    /// CHECK CONDITION with this sense key, additional sense code and qualifier.
    K(u8, u8, u8),
    /// The command, or other request, succeeds.
    Good,
    /// A task management response with this code.
    M(u8),
    /// A Logout Response with this failure code.
    O(u8),
    /// A logout succeeds, and the connection ends.
    Out,
    /// No response. The connection stays open.
    Ignored,
    /// The connection closes without a response.
    Closed,
}

impl Expect {
    const fn is_fatal(self) -> bool {
        matches!(self, Self::L(_) | Self::Rc(_) | Self::Out | Self::Closed)
    }
}

/// Builds the bytes that a case sends.
type Bytes = dyn Fn(&Ctx) -> Vec<u8>;

/// One case.
pub struct Row {
    id: String,
    given: &'static [Given],
    /// Selects the digest combinations to which the row applies.
    with: fn(Digests) -> bool,
    /// Additional keys to offer during login.
    keys: &'static str,
    bytes: Box<Bytes>,
    expect: Vec<Expect>,
}

impl Row {
    /// Restricts the row to the digest combinations that `with` accepts.
    pub fn with(self, with: fn(Digests) -> bool) -> Self {
        Self { with, ..self }
    }

    /// Sets additional keys to offer during login.
    pub fn keys(self, keys: &'static str) -> Self {
        Self { keys, ..self }
    }

    fn is_fatal(&self) -> bool {
        self.expect.iter().all(|expect| expect.is_fatal())
    }
}

/// Builds a row that applies to all digest combinations.
pub fn row(
    id: impl Into<String>,
    given: &'static [Given],
    expect: &[Expect],
    bytes: impl Fn(&Ctx) -> Vec<u8> + 'static,
) -> Row {
    let (bytes, expect) = (Box::new(bytes), expect.to_vec());
    Row { id: id.into(), given, with: |_| true, keys: "", bytes, expect }
}

/// The host's next action after sending a row's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum After {
    Silence,
    Fin,
    /// Sends a valid request immediately, which must not be served.
    ValidRequest,
    /// Resets the connection immediately, without reading the reaction.
    Reset,
}

/// The task tag of the valid follow-up request.
const VALID_TAG: u32 = 0x7777;
/// Bytes of the write of [`Given::R2t`].
pub const R2T_BYTES: u32 = 16 << 10;

/// Returns how often to run each variant of a row: `ASHLAR_ROUNDS`, or 1 by default.
pub fn rounds() -> usize {
    std::env::var("ASHLAR_ROUNDS").map_or(1, |text| text.parse().expect("ASHLAR_ROUNDS is a number"))
}

/// Runs each row in each of its states, with all its digest combinations, both in one segment and byte by
/// byte. The follow-up action rotates between runs.
pub async fn run(fixture: Fixture, rows: Vec<Row>) -> Result<(), String> {
    let mut rotation = 0;
    for (row, _) in rows.iter().flat_map(|row| (0..rounds()).map(move |round| (row, round))) {
        for &given in row.given {
            for &digests in given.digests().iter().filter(|of| (row.with)(**of)) {
                for bytewise in [false, true] {
                    let after = [After::Silence, After::Fin, After::ValidRequest][rotation % 3];
                    rotation += 1;
                    let variant = Variant { given, digests, bytewise, after };
                    fixture.case(&format!("{} {variant:?}", row.id), one(&fixture, row, variant)).await?;
                }
                let variant =
                    Variant { given, digests, bytewise: rotation.is_multiple_of(2), after: After::Reset };
                fixture.case(&format!("{} {variant:?}", row.id), one(&fixture, row, variant)).await?;
            }
        }
    }
    Ok(())
}

/// One variant of running a row.
#[derive(Clone, Copy, Debug)]
struct Variant {
    given: Given,
    digests: Digests,
    bytewise: bool,
    after: After,
}

/// Sends a row's bytes and checks the reaction.
async fn one(fixture: &Fixture, row: &Row, variant: Variant) -> Result<(), String> {
    let Variant { given, digests, bytewise, after } = variant;
    let mut raw = prepare(fixture, given, digests, row.keys).await?;
    let mut payload = (row.bytes)(&raw.ctx);
    if row.is_fatal() && after == After::ValidRequest {
        payload.extend(valid_request(given, &raw.ctx));
    }
    raw.bytewise = bytewise;
    // The target may close before it has read all of it.
    let sent = raw.send(&payload).await;
    raw.bytewise = false;
    if after == After::Reset {
        raw.stream.reset();
        return raw.expect_close(RESPONSE_TIMEOUT).await.map(drop);
    }
    if row.is_fatal() && after == After::Fin {
        raw.stream.finish_sending();
    }
    match check_response(&mut raw, row, &payload).await.map_err(|error| format!("{error}; sent: {sent:?}"))? {
        Left::Nothing => Ok(()),
        left => still_works(&mut raw, given, left).await,
    }
}

/// Opens a connection and brings it into state `given`.
pub async fn prepare(fixture: &Fixture, given: Given, digests: Digests, keys: &str) -> Result<Raw, String> {
    let Fixture { env, address, .. } = fixture;
    let mut raw = match given {
        Given::Tcp | Given::Login | Given::Challenged => Raw::open(env, *address).await?,
        Given::Discovery => {
            let mut raw = Raw::open(env, *address).await?;
            raw.log_in_with(digests, &format!("InitiatorName={ATTACKER} SessionType=Discovery")).await?;
            raw
        }
        Given::Full => Raw::log_in(env, *address, (ATTACKER, 1), digests, keys).await?,
        Given::R2t => {
            let keys = format!("MaxBurstLength={} {keys}", R2T_BYTES / 2);
            Raw::log_in(env, *address, (ATTACKER, 1), digests, &keys).await?
        }
    };
    match given {
        Given::Login => {
            let (status, _) = raw.login(0x81, &names(TARGET)).await?;
            if status != 0 {
                return Err(format!("login status {status:04X}h"));
            }
        }
        Given::Challenged => raw.ctx.challenge = challenge(&mut raw).await?,
        Given::R2t => {
            let ctx = Ctx { tag: raw.ctx.write, ..raw.ctx.clone() };
            raw.send(&requests::write(&ctx, R2T_BYTES / 512, &[])).await?;
            raw.ctx.cmd_sn += 1;
            let r2t = raw.expect(RESPONSE_TIMEOUT).await?;
            if r2t.bhs.kind() != opcode::R2T {
                return Err(describe(&r2t));
            }
            raw.ctx.ttt = r2t.header::<R2t>().ttt.get();
        }
        _ => {}
    }
    Ok(raw)
}

/// Returns the login keys that name the attacker and `target`.
pub fn names(target: &str) -> String {
    format!("InitiatorName={ATTACKER} TargetName={target}")
}

/// Requests CHAP with SHA-256 and returns the identifier and the challenge.
pub async fn challenge(raw: &mut Raw) -> Result<(u8, Vec<u8>), String> {
    raw.login(0, &format!("{} AuthMethod=CHAP", names(GUARDED))).await?;
    let (_, answer) = raw.login(0, "CHAP_A=7").await?;
    let value = |key| answer.split(' ').find_map(|pair| pair.strip_prefix(key)).ok_or("no challenge");
    let challenge = text::binary(value("CHAP_C=")?, 32).ok_or("a malformed challenge")?;
    Ok((value("CHAP_I=")?.parse().map_err(|_| "a malformed identifier")?, challenge))
}

/// Encodes a request that is valid in state `given`.
fn valid_request(given: Given, ctx: &Ctx) -> Vec<u8> {
    let ctx = Ctx { tag: VALID_TAG, ..ctx.clone() };
    match given {
        Given::Tcp | Given::Login | Given::Challenged => {
            requests::login(&ctx, 0x87, &bytes::text(&names(TARGET)))
        }
        Given::Discovery => requests::text(&ctx, NO_TAG, FINAL, b"SendTargets=All\0"),
        Given::Full | Given::R2t => {
            let mut header = requests::command(&ctx, 0, &[0; 6], 0);
            header.opcode |= opcode::IMMEDIATE;
            bytes::pdu(ctx.digests, &header, &[])
        }
    }
}

/// The state that survives a reaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Left {
    /// Nothing: the connection has ended.
    Nothing,
    /// The session, without the write of [`Given::R2t`].
    Session,
    /// The session and any write in flight.
    All,
}

/// Waits for a reaction and checks it.
async fn check_response(raw: &mut Raw, row: &Row, payload: &[u8]) -> Result<Left, String> {
    let expected = |got: String| format!("{got}, not {:?}", row.expect);
    let wait = if row.is_fatal() { Duration::from_secs(30) } else { RESPONSE_TIMEOUT };
    loop {
        let received = match raw.receive(wait).await? {
            Incoming::Pdu(received) => received,
            Incoming::Closed if row.expect.contains(&Expect::Closed) => return Ok(Left::Nothing),
            Incoming::Nothing if row.expect.contains(&Expect::Ignored) => return Ok(Left::All),
            other => return Err(expected(format!("{other:?}"))),
        };
        if received.bhs.itt.get() == VALID_TAG && !is_refused_login(&received) {
            return Err("a request is served after a fatal error".into());
        }
        if received.bhs.kind() == opcode::REJECT
            && !payload.windows(BHS_BYTES).any(|header| header == received.data)
        {
            return Err("the Reject carries a header that was not sent".into());
        }
        let Some(done) = classify(&received, &raw.ctx, row) else { continue };
        if !row.expect.contains(&done) {
            return Err(expected(describe(&received)));
        }
        if !done.is_fatal() {
            let ended = received.bhs.itt.get() == raw.ctx.write;
            return Ok(if ended { Left::Session } else { Left::All });
        }
        let rest = raw.expect_close(Duration::from_secs(30)).await?;
        return if rest.is_empty() {
            Ok(Left::Nothing)
        } else {
            Err(format!("PDUs after a fatal error: {rest:?}"))
        };
    }
}

fn is_refused_login(received: &Received) -> bool {
    received.bhs.kind() == opcode::LOGIN_RESPONSE && received.header::<LoginResponse>().status.get() != 0
}

/// Classifies a PDU as a reaction to the case's request or the write. Returns `None` for intermediate PDUs
/// and for responses to earlier, valid requests.
fn classify(received: &Received, ctx: &Ctx, row: &Row) -> Option<Expect> {
    let bhs = &received.bhs;
    let of_request = [ctx.tag, ctx.write].contains(&bhs.itt.get());
    match bhs.kind() {
        opcode::LOGIN_RESPONSE => {
            is_refused_login(received).then(|| Expect::L(received.header::<LoginResponse>().status.get()))
        }
        opcode::REJECT if row.expect.contains(&Expect::Rc(bhs.specific[0])) => {
            Some(Expect::Rc(bhs.specific[0]))
        }
        opcode::REJECT => Some(Expect::R(bhs.specific[0])),
        _ if !of_request => None,
        opcode::R2T => None,
        opcode::DATA_IN => (bhs.flags & DataIn::STATUS != 0).then_some(Expect::Good),
        opcode::SCSI_RESPONSE if bhs.specific[1] == 0 => Some(Expect::Good),
        opcode::SCSI_RESPONSE => {
            let (key, asc, ascq) = sense(&received.data);
            Some(Expect::K(key, asc, ascq))
        }
        opcode::TASK_MANAGEMENT_RESPONSE => Some(Expect::M(bhs.specific[0])),
        opcode::LOGOUT_RESPONSE if bhs.specific[0] == 0 => Some(Expect::Out),
        opcode::LOGOUT_RESPONSE => Some(Expect::O(bhs.specific[0])),
        _ => Some(Expect::Good),
    }
}

/// Checks after a non-fatal reaction that the session serves valid requests and its command window is fully
/// open.
async fn still_works(raw: &mut Raw, given: Given, left: Left) -> Result<(), String> {
    if given == Given::Discovery {
        raw.send(&valid_request(given, &raw.ctx)).await?;
        let answer = raw.expect(RESPONSE_TIMEOUT).await?;
        let listed = answer.bhs.itt.get() == VALID_TAG && answer.text().contains(TARGET);
        return if listed { Ok(()) } else { Err(format!("no discovery afterwards: {}", describe(&answer))) };
    }
    if given == Given::R2t && left == Left::All {
        // Complete the write in flight. It writes zeros over zeros, so the medium is unchanged.
        let half = vec![0; R2T_BYTES as usize / 2];
        raw.send(&requests::data_out(&raw.ctx, 0, 0, &half, true)).await?;
        raw.finish(raw.ctx.write, &[0; R2T_BYTES as usize]).await?.ok()?;
    }
    let ping = requests::ping(&Ctx { tag: VALID_TAG, ..raw.ctx.clone() });
    raw.send(&bytes::pdu(raw.ctx.digests, &ping, &[])).await?;
    let pong = raw.expect(RESPONSE_TIMEOUT).await?;
    if pong.bhs.itt.get() != VALID_TAG || pong.bhs.kind() != opcode::NOP_IN {
        return Err(format!("no response to a ping afterwards: {}", describe(&pong)));
    }
    let numbers = pong.header::<NopIn>().numbers;
    let window = numbers.max_cmd_sn.get().wrapping_sub(numbers.exp_cmd_sn.get()).wrapping_add(1);
    if window < limits().queue_depth.into() {
        return Err(format!("a window of {window}: {:02X?}", numbers.as_bytes()));
    }
    raw.ctx.cmd_sn = numbers.exp_cmd_sn.get();
    if raw.read(1, 0, 8).await? == [0; 4096] {
        Ok(())
    } else {
        Err("a later read returned wrong data".into())
    }
}
