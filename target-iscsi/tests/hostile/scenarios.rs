//! Multi-step cases: I04, I07, I13d, I15, I17d, I18, I21, I22, I25b and I26, and slow hosts.

use std::time::Duration;

use ashlar_env::Clock;
use ashlar_iscsi::limits::IMMEDIATE_COMMANDS_MAX;
use ashlar_iscsi::login::chap::Algorithm;
use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::{opcode, text};
use ashlar_volume::reservation::REGISTRANTS_MAX;

use super::disconnects::End;
use super::fixture::{ATTACKER, Fixture, GUARDED, RESET_UNIT, SECRET, TARGET, limits};
use super::rows::{Given, R2T_BYTES, challenge, names, prepare, rounds};
use crate::bytes::{self, Digests};
use crate::raw::{Done, Incoming, RESPONSE_TIMEOUT, Raw, describe};
use crate::requests::{self, Ctx, blocks};

pub type Outcome = Result<(), String>;

/// Hosts that vanish in each round.
const VANISHING_HOSTS: usize = 200;

/// Fails unless the command ended with this sense.
fn is(done: &Done, sense: (u8, u8, u8)) -> Outcome {
    if done.sense == sense { Ok(()) } else { Err(format!("{:X?}, not {sense:X?}", done.sense)) }
}

/// I04, I07, I26: authentication and session limits.
pub async fn sessions(fixture: Fixture) -> Outcome {
    fixture.case("I07 a victim's session", stolen_session(&fixture)).await?;
    for end in End::BOTH {
        let name = format!("I04 CHAP guesses, {end:?} before the response");
        fixture.case(&name, guess_then_disconnect(&fixture, end)).await?;
    }
    fixture.case("I26 a second connection for a session", second_connection(&fixture)).await?;
    fixture.case("I26 more sessions than the limit", too_many_sessions(&fixture)).await?;
    fixture.case("I26 half-open logins", half_open(&fixture)).await?;
    fixture.case("I26 a stalled login", silent_login(&fixture)).await
}

/// Runs CHAP with `secret` and returns the login status.
async fn prove(raw: &mut Raw, secret: &[u8]) -> Result<u16, String> {
    let (id, asked) = challenge(raw).await?;
    let response = text::to_hex(&Algorithm::Sha256.respond(id, secret, &asked));
    Ok(raw.login(0x83, &format!("CHAP_N=culprit CHAP_R={response}")).await?.0)
}

async fn stolen_session(fixture: &Fixture) -> Outcome {
    let Fixture { env, address, .. } = fixture;
    let mut victim = Raw::open(env, *address).await?;
    if prove(&mut victim, SECRET).await? != 0 {
        return Err("the victim cannot log in".into());
    }
    while victim.command(1, 0, &[0; 6], &[], 0).await?.status != 0 {}
    let mut attacker_connection = Raw::open(env, *address).await?;
    let guessed = prove(&mut attacker_connection, b"another secret").await?;
    let mut attacker_connection = Raw::open(env, *address).await?;
    let skipped = attacker_connection.login(0x87, &names(GUARDED)).await?.0;
    if (guessed, skipped) != (0x0201, 0x0201) {
        return Err(format!("login status {guessed:04X}h and {skipped:04X}h"));
    }
    victim.read(1, 0, 8).await.map(drop).map_err(|error| format!("the victim: {error}"))
}

/// An attacker that disconnects before the delayed failure must not get more guesses than one that waits.
async fn guess_then_disconnect(fixture: &Fixture, end: End) -> Outcome {
    let until = fixture.env.now().plus(limits().chap_failure_delay * 9 / 10);
    let mut guesses = 0;
    while fixture.env.now() < until {
        fixture.sleep(Duration::from_millis(1)).await;
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        // Refused connections end here.
        if challenge(&mut raw).await.is_err() {
            continue;
        }
        raw.send(&requests::login(&raw.ctx, 0x83, &bytes::text("CHAP_N=culprit CHAP_R=0x00"))).await?;
        fixture.sleep(Duration::from_millis(1)).await;
        end.disconnect(&raw);
        guesses += 1;
    }
    fixture.settle().await?;
    if guesses == limits().unauthenticated_per_address_max {
        Ok(())
    } else {
        Err(format!("{guesses} guesses within one failure delay"))
    }
}

/// MaxConnections is 1: a login with another CID fails, and the session is unaffected.
async fn second_connection(fixture: &Fixture) -> Outcome {
    let mut first = prepare(fixture, Given::Full, Digests::default(), "").await?;
    let tsih = first.tsih;
    let mut second = Raw::open(&fixture.env, fixture.address).await?;
    let mut header = requests::login_header(&second.ctx, 0x87);
    (header.tsih, header.cid) = (tsih.into(), 2.into());
    second.send(&bytes::pdu(Digests::default(), &header, &bytes::text(&names(TARGET)))).await?;
    let answer = second.expect(RESPONSE_TIMEOUT).await?;
    if describe(&answer) != "Login Response, status 0206h" {
        return Err(describe(&answer));
    }
    first.read(1, 0, 8).await.map(drop)
}

async fn too_many_sessions(fixture: &Fixture) -> Outcome {
    let mut sessions = Vec::new();
    // The witnesses hold 3 sessions.
    for isid in 3..limits().sessions_max as u8 {
        let who = (ATTACKER, isid);
        sessions.push(Raw::log_in(&fixture.env, fixture.address, who, Digests::default(), "").await?);
    }
    let mut more = Raw::open(&fixture.env, fixture.address).await?;
    more.ctx.isid[5] = 99;
    let (status, _) = more.login(0x87, &names(TARGET)).await?;
    if status != 0x0302 {
        return Err(format!("login status {status:04X}h"));
    }
    for raw in &mut sessions {
        raw.read(1, 0, 1).await?;
    }
    Ok(())
}

/// Connections that never log in are limited in number and time out.
async fn half_open(fixture: &Fixture) -> Outcome {
    let before = fixture.connections();
    let mut open = Vec::new();
    for n in 0..1000 {
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        if n % 2 == 0 {
            // The target may refuse it.
            let _ = raw.send(&[0x43; 20]).await;
        }
        open.push(raw);
    }
    fixture.sleep(RESPONSE_TIMEOUT).await;
    let limit = before + limits().unauthenticated_per_address_max as usize;
    if fixture.connections() > limit {
        return Err(format!("{} connections, not {limit}", fixture.connections()));
    }
    fixture.sleep(limits().login_timeout + Duration::from_secs(6)).await;
    if fixture.connections() == before { Ok(()) } else { Err(format!("{} are left", fixture.connections())) }
}

async fn silent_login(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Login, Digests::default(), "").await?;
    let responses = raw.expect_close(limits().login_timeout + RESPONSE_TIMEOUT).await?;
    if responses.is_empty() { Ok(()) } else { Err(format!("{responses:?}")) }
}

/// I13d, I15, I17d, I18: request floods, and sessions that end during them.
pub async fn floods(fixture: Fixture) -> Outcome {
    for digests in Digests::ALL {
        fixture.case("I13d zero-length Data-Out", empty_data(&fixture, digests)).await?;
        fixture.case("I15b CmdSN wraparound", cmd_sn_wraparound(&fixture, digests)).await?;
        fixture.case("I15c immediate commands", immediate_commands(&fixture, digests)).await?;
        fixture.case("I17d resets during writes", resets(&fixture, digests)).await?;
        fixture.case("I17d many resets at once", resets_at_once(&fixture, digests)).await?;
        fixture.case("I18b a logout during reads", logout_during_reads(&fixture, digests)).await?;
    }
    for _ in 0..rounds() {
        fixture.case("I18c hosts that vanish", vanishing_hosts(&fixture)).await?;
    }
    Ok(())
}

async fn empty_data(fixture: &Fixture, digests: Digests) -> Outcome {
    let mut raw = prepare(fixture, Given::R2t, digests, "").await?;
    for number in 0..50 {
        raw.send(&requests::data_out(&raw.ctx, number, 0, &[], false)).await?;
    }
    raw.send(&requests::data_out(&raw.ctx, 50, 0, &[0; R2T_BYTES as usize / 2], true)).await?;
    raw.finish(raw.ctx.write, &[0; R2T_BYTES as usize]).await?.ok().map(drop)
}

async fn cmd_sn_wraparound(fixture: &Fixture, digests: Digests) -> Outcome {
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    raw.ctx.cmd_sn = u32::MAX - 10;
    raw.log_in_with(digests, &names(TARGET)).await?;
    while raw.command(1, 0, &[0; 6], &[], 0).await?.status != 0 {}
    for _ in 0..20 {
        raw.read(1, 0, 1).await?;
    }
    if raw.ctx.cmd_sn < 100 { Ok(()) } else { Err("CmdSN did not wrap".into()) }
}

/// Sends immediate writes without their data. Those beyond the limit are rejected, and the session survives.
async fn immediate_commands(fixture: &Fixture, digests: Digests) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, digests, "").await?;
    let (mut taken, mut rejected) = (0, 0);
    for tag in 100..1100 {
        let ctx = Ctx { tag, ..raw.ctx.clone() };
        let mut header = requests::write_header(&ctx, 1);
        header.opcode |= opcode::IMMEDIATE;
        raw.send(&bytes::pdu(digests, &header, &[])).await?;
        let answer = raw.expect(RESPONSE_TIMEOUT).await?;
        match (answer.bhs.kind(), answer.bhs.specific[0]) {
            (opcode::R2T, _) => taken += 1,
            (opcode::REJECT, 6) => rejected += 1,
            _ => return Err(describe(&answer)),
        }
    }
    if (taken, rejected) != (IMMEDIATE_COMMANDS_MAX, 1000 - IMMEDIATE_COMMANDS_MAX) {
        return Err(format!("{taken} commands taken, {rejected} rejected"));
    }
    raw.read(1, 0, 8).await.map(drop)
}

/// Every reset gets a response, no command completes twice, and the unit raises a unit attention.
async fn resets(fixture: &Fixture, digests: Digests) -> Outcome {
    const ROUNDS: u32 = 50;
    let mut raw = prepare(fixture, Given::Full, digests, "").await?;
    let mut ended = std::collections::BTreeSet::new();
    for round in 0..ROUNDS {
        for (tag, data) in [(1000 + round, &[0; 512][..]), (2000 + round, &[])] {
            let ctx = Ctx { tag, ..raw.ctx.clone() };
            let mut header = requests::write_header(&ctx, 1);
            header.lun = (u64::from(RESET_UNIT) << 48).into();
            raw.ctx.cmd_sn += 1;
            raw.send(&bytes::pdu(digests, &header, data)).await?;
        }
        let ctx = Ctx { tag: 3000 + round, ..raw.ctx.clone() };
        raw.send(&requests::manage(&ctx, function::LOGICAL_UNIT_RESET, RESET_UNIT, 0)).await?;
        loop {
            let answer = raw.expect(RESPONSE_TIMEOUT).await?;
            let tag = answer.bhs.itt.get();
            match answer.bhs.kind() {
                opcode::R2T => {}
                opcode::SCSI_RESPONSE if ended.insert(tag) => {}
                opcode::TASK_MANAGEMENT_RESPONSE if tag == 3000 + round && answer.bhs.specific[0] == 0 => {
                    break;
                }
                _ => return Err(describe(&answer)),
            }
        }
    }
    // BUS DEVICE RESET FUNCTION OCCURRED
    is(&raw.command(RESET_UNIT, 0, &[0; 6], &[], 0).await?, (6, 0x29, 3))?;
    raw.command(RESET_UNIT, 0, &[0; 6], &[], 0).await?.ok().map(drop)
}

/// Sends more resets than a session may have in flight. Each completes or is rejected, and the session
/// survives.
async fn resets_at_once(fixture: &Fixture, digests: Digests) -> Outcome {
    const RESETS: u32 = 100;
    let mut raw = prepare(fixture, Given::Full, digests, "").await?;
    let resets = (0..RESETS).map(|n| {
        let ctx = Ctx { tag: 1000 + n, ..raw.ctx.clone() };
        requests::manage(&ctx, function::LOGICAL_UNIT_RESET, RESET_UNIT, 0)
    });
    let resets: Vec<u8> = resets.flatten().collect();
    raw.send(&resets).await?;
    for _ in 0..RESETS {
        let answer = raw.expect(RESPONSE_TIMEOUT).await?;
        if !matches!(answer.bhs.kind(), opcode::TASK_MANAGEMENT_RESPONSE | opcode::REJECT) {
            return Err(describe(&answer));
        }
    }
    raw.read(1, 0, 8).await.map(drop)
}

/// Reads sent before a logout complete fully or not at all. The Logout Response is last, then the connection
/// closes.
async fn logout_during_reads(fixture: &Fixture, digests: Digests) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, digests, "").await?;
    for n in 0..32 {
        let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
        raw.send(&requests::read(&ctx, 256)).await?;
    }
    raw.send(&requests::logout(&raw.ctx, 0, 1)).await?;
    let responses = raw.expect_close(Duration::from_secs(30)).await?;
    match responses.last().map(|last| (last.bhs.kind(), last.bhs.specific[0])) {
        Some((opcode::LOGOUT_RESPONSE, 0)) => Ok(()),
        other => Err(format!("the last PDU was {other:X?}")),
    }
}

/// Hosts disconnect during a write's Data-Out, with FIN or reset, immediately or after a short delay.
async fn vanishing_hosts(fixture: &Fixture) -> Outcome {
    for round in 0..VANISHING_HOSTS {
        let raw = &mut prepare(fixture, Given::R2t, Digests::ALL[round % 4], "").await?;
        raw.send(&requests::data_out(&raw.ctx, 0, 0, &vec![0xEE; round * 16], false)).await?;
        fixture.sleep(Duration::from_micros(round as u64 % 7 * 50)).await;
        End::BOTH[round % 2].disconnect(raw);
        if round % 8 == 7 {
            fixture.settle().await.map_err(|error| format!("after {round} hosts: {error}"))?;
        }
    }
    Ok(())
}

/// I21, I22, I25b: cases that need several commands.
pub async fn commands(fixture: Fixture) -> Outcome {
    fixture.case("I21 more registrants than the limit", registrants(&fixture)).await?;
    fixture.case("I22 copies with unreachable units", foreign_copies(&fixture)).await?;
    fixture.case("I25b allocation lengths", allocation_lengths(&fixture)).await
}

/// Sends PERSISTENT RESERVE OUT to the unit that the witnesses do not use.
async fn reserve(raw: &mut Raw, action: u8, key: u64, new: u64) -> Result<Done, String> {
    let list = [&key.to_be_bytes()[..], &new.to_be_bytes(), &[0; 8]].concat();
    raw.command(RESET_UNIT, ScsiCommand::WRITE, &[0x5F, action, 0, 0, 0, 0, 0, 0, 24, 0], &list, 24).await
}

async fn registrants(fixture: &Fixture) -> Outcome {
    for number in 0..=REGISTRANTS_MAX {
        let name = format!("iqn.2026-11.test:registrant-{number}");
        let mut raw = Raw::log_in(&fixture.env, fixture.address, (&name, 1), Digests::default(), "").await?;
        let done = reserve(&mut raw, 0, 0, number as u64 + 1).await?;
        if number < REGISTRANTS_MAX {
            done.ok().map_err(|error| format!("host {number}: {error}"))?;
        } else {
            // INSUFFICIENT REGISTRATION RESOURCES
            is(&done, (5, 0x55, 4))?;
        }
    }
    let who = ("iqn.2026-11.test:registrant-3", 1);
    let mut raw = Raw::log_in(&fixture.env, fixture.address, who, Digests::default(), "").await?;
    reserve(&mut raw, 3, 4, 0).await?.ok().map_err(|error| format!("CLEAR: {error}"))?;
    let keys = raw.command(RESET_UNIT, ScsiCommand::READ, &[0x5E, 0, 0, 0, 0, 0, 0, 0, 8, 0], &[], 8).await?;
    if keys.ok()?.data[4..] == [0; 4] { Ok(()) } else { Err("registrants after a CLEAR".into()) }
}

/// Sends EXTENDED COPY for 8 blocks between two units named by NAA designators.
async fn copy(raw: &mut Raw, names: [[u8; 16]; 2], from: u64, to: u64) -> Result<Done, String> {
    let mut list = vec![1, 0, 0, 64, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0];
    for name in names {
        list.extend([0xE4, 0, 0, 0, 1, 3, 0, 16]);
        list.extend(name);
        list.extend([0, 0, 0, 0, 0, 0, 2, 0]);
    }
    list.extend([2, 0, 0, 24, 0, 0, 0, 1, 0, 0, 0, 8]);
    list.extend([from, to].map(u64::to_be_bytes).concat());
    let mut cdb = [0; 16];
    (cdb[0], cdb[13]) = (0x83, list.len() as u8);
    raw.command(1, ScsiCommand::WRITE, &cdb, &list, list.len() as u32).await
}

async fn foreign_copies(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::default(), "").await?;
    let page = raw.command(1, ScsiCommand::READ, &[0x12, 1, 0x83, 0, 255, 0], &[], 255).await?.ok()?.data;
    // The designator of the unit itself: binary, NAA, 16 bytes.
    let at = page.windows(4).position(|head| head == [1, 3, 0, 16]).ok_or("no 16-byte NAA designator")? + 4;
    let own: [u8; 16] = page[at..at + 16].try_into().map_err(|_| "a truncated designator")?;
    let mut foreign = own;
    foreign[15] ^= 0xFF;
    for names in [[own, foreign], [foreign, own]] {
        // COPY TARGET DEVICE NOT REACHABLE
        is(&copy(&mut raw, names, 0, 64).await?, (0xA, 0xD, 2))?;
    }
    // An overlapping copy must either fail or produce the correct data.
    let before: Vec<u8> = (0..16 * 512).map(|at| 1 + (at / 512) as u8).collect();
    for (from, to) in [(0, 4), (4, 0), (0, 0)] {
        raw.write(1, 0, &before).await?;
        let mut wanted = before.clone();
        if copy(&mut raw, [own; 2], from, to).await?.status == 0 {
            let (from, to) = (from as usize * 512, to as usize * 512);
            wanted.copy_within(from..from + 4096, to);
        }
        if raw.read(1, 0, 16).await? != wanted {
            return Err(format!("wrong data after copying 8 blocks from {from} to {to}"));
        }
    }
    raw.write(1, 0, &[0; 16 * 512]).await
}

/// Data-In is truncated to the allocation length, and the residual matches the data transferred.
async fn allocation_lengths(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::ALL[3], "").await?;
    for len in [0_u16, 1, 4, 65535] {
        let [high, low] = len.to_be_bytes();
        for cdb in [
            vec![0x12, 0, 0, high, low, 0],
            vec![0xA0, 0, 0, 0, 0, 0, 0, 0, high, low, 0, 0],
            vec![0x03, 0, 0, 0, low, 0],
        ] {
            let expected = if cdb[0] == 3 { low.into() } else { u32::from(len) };
            let flags = if expected == 0 { 0 } else { ScsiCommand::READ };
            let done = raw.command(1, flags, &cdb, &[], expected).await?.ok()?;
            if done.data.len() as i64 - i64::from(expected) != done.residual {
                return Err(format!("{cdb:02X?}: {} bytes, residual {}", done.data.len(), done.residual));
            }
        }
    }
    Ok(())
}

/// Hosts that send or read too slowly, or not at all.
pub async fn slow(fixture: Fixture) -> Outcome {
    for given in [Given::Tcp, Given::Login, Given::Discovery, Given::Full, Given::R2t] {
        fixture.case("a header sent at 1 byte/s", byte_a_second(&fixture, given)).await?;
    }
    fixture.case("I11 additional headers that never arrive", missing_headers(&fixture)).await?;
    fixture.case("Data-Out that never arrives", missing_data(&fixture)).await?;
    for blocks in [8, 128, 512, 2048] {
        for keys in ["InitialR2T=Yes", "InitialR2T=No FirstBurstLength=262144"] {
            let name = format!("writes of {blocks} blocks whose data never arrives, {keys}");
            fixture.case(&name, writes_without_data(&fixture, blocks, keys)).await?;
        }
    }
    fixture.case("a host that reads nothing", reads_nothing(&fixture)).await?;
    fixture.case("pings of a host that reads nothing", pings_unread(&fixture)).await
}

async fn byte_a_second(fixture: &Fixture, given: Given) -> Outcome {
    let mut raw = prepare(fixture, given, Digests::default(), "").await?;
    let ping = requests::login(&raw.ctx, 0, &[]);
    for byte in &ping[..47] {
        if raw.send(&[*byte]).await.is_err() {
            return Ok(());
        }
        if let Incoming::Closed = raw.receive(Duration::from_secs(1)).await? {
            return Ok(());
        }
    }
    Err("a header that took 47 s did not time out".into())
}

async fn missing_headers(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::default(), "").await?;
    let mut pdu = requests::read(&raw.ctx, 1);
    pdu[4] = 255;
    raw.send(&pdu).await?;
    raw.expect_close(Duration::from_secs(31)).await.map(drop)
}

/// A write whose Data-Out stalls must time out without blocking other hosts.
async fn missing_data(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::R2t, Digests::default(), "").await?;
    raw.send(&requests::data_out(&raw.ctx, 0, 0, &[0xEE; 512], false)).await?;
    raw.expect_close(Duration::from_secs(31)).await.map(drop)
}

/// The host issues 1 MiB reads and never reads the data. It must stay within its memory share and be
/// disconnected.
async fn reads_nothing(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::default(), "").await?;
    for n in 0..60 {
        let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
        let header = requests::command(&ctx, ScsiCommand::READ, &blocks(0x88, 0, 2048), 1 << 20);
        raw.send(&bytes::pdu(raw.ctx.digests, &header, &[])).await?;
    }
    let before = fixture.connections();
    fixture.sleep(Duration::from_secs(40)).await;
    if fixture.connections() < before {
        Ok(())
    } else {
        Err("a host that never reads was not disconnected".into())
    }
}

/// Fills the queue with writes and sends no data. The session must stay within its memory share and time out.
async fn writes_without_data(fixture: &Fixture, blocks: u32, keys: &str) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::default(), keys).await?;
    for n in 0..limits().queue_depth.into() {
        let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
        let mut header = requests::write_header(&ctx, blocks);
        if keys.starts_with("InitialR2T=No") {
            header.flags &= !FINAL;
        }
        raw.send(&bytes::pdu(raw.ctx.digests, &header, &[])).await?;
    }
    raw.expect_close(Duration::from_secs(40)).await.map(drop)
}

/// Unread ping responses fill their budget; the target then stops receiving and disconnects the host.
async fn pings_unread(fixture: &Fixture) -> Outcome {
    let mut raw = prepare(fixture, Given::Full, Digests::default(), "MaxRecvDataSegmentLength=65536").await?;
    let ping = bytes::pdu(raw.ctx.digests, &requests::ping(&raw.ctx), &[0xEE; 64 << 10]);
    let mut sent = 0;
    while raw.send(&ping).await.is_ok() {
        sent += 1;
        if sent > 1000 {
            return Err("the target accepted 64 MiB of pings".into());
        }
    }
    Ok(())
}
