//! Session lifecycle races: concurrent logins for the same session, and hosts that disconnect before they get
//! a response.

use std::time::Duration;

use ashlar_iscsi::wire::opcode;
use ashlar_iscsi::wire::request::function;
use ashlar_iscsi::wire::response::R2t;
use ashlar_sim::conformance::join_all;

use super::disconnects::End;
use super::fixture::{ATTACHED_UNIT, ATTACKER, Fixture, RESET_UNIT, TARGET};
use super::rows::{Given, names, prepare, rounds};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests};
use crate::raw::{Incoming, RESPONSE_TIMEOUT, Raw, describe};
use crate::requests::{self, Ctx};

/// The number of concurrent logins for one session; below the per-address limit on unauthenticated
/// connections.
const COMPETING_LOGINS: u64 = 6;
/// The number of hosts that disconnect in each round.
const VANISHING_HOSTS: u64 = 200;

pub async fn sessions(fixture: Fixture) -> Outcome {
    for _ in 0..rounds() {
        for apart_us in [0, 5, 20, 50, 100, 200, 500] {
            let name = format!("logins for one session, {apart_us} us apart");
            fixture.case(&name, competing_logins(&fixture, apart_us)).await?;
        }
        fixture.case("disconnect after a login request", login_then_disconnect(&fixture)).await?;
        fixture.case("disconnect after a reset request", reset_then_disconnect(&fixture)).await?;
    }
    fixture.case("the LUN is remapped during a write", lun_remapped(&fixture)).await
}

/// Sends a write's Data-Out after its LUN has been remapped to another volume.
async fn lun_remapped(fixture: &Fixture) -> Outcome {
    const BLOCKS: u32 = 32;
    fixture.attach(Some(0));
    let mut raw = prepare(fixture, Given::Full, Digests::default(), "").await?;
    while raw.command(ATTACHED_UNIT, 0, &[0; 6], &[], 0).await?.status != 0 {}
    let mut write = requests::write_header(&raw.ctx, BLOCKS);
    write.lun = (u64::from(ATTACHED_UNIT) << 48).into();
    raw.ctx.cmd_sn += 1;
    raw.send(&bytes::pdu(raw.ctx.digests, &write, &[])).await?;
    let r2t = raw.expect(RESPONSE_TIMEOUT).await?;
    if r2t.bhs.kind() != opcode::R2T {
        return Err(describe(&r2t));
    }
    fixture.attach(Some(1));
    let ctx = Ctx { write: raw.ctx.tag, ttt: r2t.header::<R2t>().ttt.get(), ..raw.ctx.clone() };
    raw.send(&requests::data_out(&ctx, 0, 0, &[0xEE; BLOCKS as usize * 512], true)).await?;
    let ended = raw.finish(raw.ctx.tag, &[]).await?;
    fixture.attach(None);
    if ended.sense == (5, 0x25, 0) { Ok(()) } else { Err(format!("{ended:?}")) }
}

/// Logins with the same name and ISID reinstate each other's session. Each gets a response, and one session
/// remains.
async fn competing_logins(fixture: &Fixture, apart_us: u64) -> Outcome {
    let one = async |place: u64| -> Result<Option<Raw>, String> {
        fixture.sleep(Duration::from_micros(apart_us * place)).await;
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        match raw.login(0x87, &names(TARGET)).await?.0 {
            0 => Ok(Some(raw)),
            // Another login for the same session superseded this one.
            0x0301 => Ok(None),
            status => Err(format!("login status {status:04X}h")),
        }
    };
    let mut left = 0;
    for raw in join_all((0..COMPETING_LOGINS).map(one)).await {
        let Some(mut raw) = raw? else { continue };
        // A replaced session gets an Asynchronous Message and closes.
        match raw.receive(RESPONSE_TIMEOUT).await? {
            Incoming::Nothing => {
                while raw.command(1, 0, &[0; 6], &[], 0).await?.status != 0 {}
                left += 1;
            }
            Incoming::Pdu(pdu) if pdu.bhs.kind() == opcode::ASYNC => {}
            Incoming::Pdu(other) => return Err(describe(&other)),
            Incoming::Closed => return Err("a session closed without an Asynchronous Message".into()),
        }
    }
    if left == 1 { Ok(()) } else { Err(format!("{left} sessions are left")) }
}

/// Sends a complete login request and disconnects without waiting for the response.
async fn login_then_disconnect(fixture: &Fixture) -> Outcome {
    for round in 0..VANISHING_HOSTS {
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        // Some logins share an ISID and some do not.
        raw.ctx.isid[5] = (round % 4) as u8;
        raw.send(&requests::login(&raw.ctx, 0x87, &bytes::text(&names(TARGET)))).await?;
        fixture.sleep(Duration::from_micros(round % 9 * 25)).await;
        End::BOTH[(round % 2) as usize].disconnect(&raw);
        if round % 4 == 3 {
            fixture.settle().await.map_err(|error| format!("after {round} hosts: {error}"))?;
        }
    }
    Ok(())
}

/// One host resets the unit and disconnects. Another session's in-flight command and next reset must
/// complete.
async fn reset_then_disconnect(fixture: &Fixture) -> Outcome {
    let who = (ATTACKER, 2);
    let mut other = Raw::log_in(&fixture.env, fixture.address, who, Digests::default(), "").await?;
    for round in 0..VANISHING_HOSTS / 4 {
        let mut header = requests::write_header(&Ctx { tag: 100, ..other.ctx.clone() }, 8);
        header.lun = (u64::from(RESET_UNIT) << 48).into();
        other.ctx.cmd_sn += 1;
        other.send(&bytes::pdu(other.ctx.digests, &header, &[])).await?;
        let raw = &mut prepare(fixture, Given::Full, Digests::default(), "").await?;
        raw.send(&requests::manage(&raw.ctx, function::LOGICAL_UNIT_RESET, RESET_UNIT, 0)).await?;
        fixture.sleep(Duration::from_micros(round % 9 * 25)).await;
        End::BOTH[(round % 2) as usize].disconnect(raw);
        // The write is either aborted or completes normally, because the reset may never have arrived.
        let ended = other.finish(100, &[0; 4096]).await?;
        if !matches!(ended.status, 0 | 0x40) {
            return Err(format!("round {round}: status {:02X}h", ended.status));
        }
        other.send(&requests::manage(&other.ctx, function::LOGICAL_UNIT_RESET, RESET_UNIT, 0)).await?;
        let answer = other.expect(RESPONSE_TIMEOUT).await?;
        if (answer.bhs.kind(), answer.bhs.specific[0]) != (opcode::TASK_MANAGEMENT_RESPONSE, 0) {
            return Err(format!("round {round}: {}", describe(&answer)));
        }
        while other.command(RESET_UNIT, 0, &[0; 6], &[], 0).await?.status != 0 {}
    }
    Ok(())
}
