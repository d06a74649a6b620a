//! Resource exhaustion: one host opens many sessions that each hold as much memory as they can. Other hosts
//! must be unaffected.

use std::time::Duration;

use ashlar_env::join::join;
use ashlar_env::timeout::within;
use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::opcode;
use ashlar_iscsi::wire::request::ScsiCommand;
use ashlar_iscsi::wire::response::R2t;

use super::fixture::{ATTACKER, Fixture, limits};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests};
use crate::raw::{RESPONSE_TIMEOUT, Raw, describe};
use crate::requests::{self, Ctx, blocks};

/// The number of sessions that the host opens; half of them land on each reactor.
const SESSIONS: u8 = 8;
/// How long the host holds the sessions: longer than the target's timeout for missing data.
const HOLD_TIME: Duration = Duration::from_secs(35);

/// The requests with which each session fills its queue.
#[derive(Clone, Copy, Debug)]
pub enum Attack {
    /// Writes whose Data-Out, solicited or unsolicited, is never sent.
    Writes { unsolicited: bool },
    /// Writes with all their data, queued after an ORDERED write whose data is never sent.
    BehindOrdered,
    /// Reads whose Data-In is never read.
    Reads,
}

impl Attack {
    const fn keys(self) -> &'static str {
        match self {
            Self::Writes { unsolicited: false } => "InitialR2T=Yes",
            _ => "InitialR2T=No FirstBurstLength=262144",
        }
    }

    /// Returns the request sizes to test, in blocks.
    const fn counts(self) -> &'static [u32] {
        // FirstBurstLength limits unsolicited data to 512 blocks.
        if matches!(self, Self::BehindOrdered) { &[8, 128, 512] } else { &[8, 128, 512, 2048] }
    }

    /// Encodes request number `n`, for `count` blocks.
    fn request(self, c: &Ctx, n: u32, count: u32) -> Vec<u8> {
        const ORDERED: u8 = 2;
        let mut write = requests::write_header(c, count);
        match self {
            Self::Writes { unsolicited } => {
                write.flags &= if unsolicited { !FINAL } else { u8::MAX };
                bytes::pdu(c.digests, &write, &[])
            }
            Self::BehindOrdered if n == 0 => {
                write.flags = write.flags & !7 | ORDERED;
                bytes::pdu(c.digests, &write, &[])
            }
            Self::BehindOrdered => requests::write(c, count, &vec![0; count as usize * 512]),
            Self::Reads => {
                let header = requests::command(c, ScsiCommand::READ, &blocks(0x88, 0, count), count * 512);
                bytes::pdu(c.digests, &header, &[])
            }
        }
    }
}

/// Runs the attack with each request size, once under one initiator name and once with a name per session.
pub async fn run(fixture: Fixture, attack: Attack) -> Outcome {
    for count in attack.counts() {
        for distinct_names in [false, true] {
            let name = format!("{attack:?} of {count} blocks, distinct names: {distinct_names}");
            fixture.case(&name, exhaust(&fixture, attack, *count, distinct_names)).await?;
        }
    }
    Ok(())
}

async fn exhaust(fixture: &Fixture, attack: Attack, count: u32, distinct_names: bool) -> Outcome {
    let mut sessions = Vec::new();
    for isid in 1..=SESSIONS {
        let name = format!("iqn.2026-11.test:crowd-{}", if distinct_names { isid } else { 0 });
        let digests = Digests::default();
        let raw =
            Raw::log_in(&fixture.other_host, fixture.address, (&name, isid), digests, attack.keys()).await;
        // The target may have reached its session limit.
        let Ok(mut raw) = raw else { break };
        for n in 0..limits().queue_depth.into() {
            let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
            let request = attack.request(&ctx, n, count);
            // The target may stop reading.
            let sent = within(&fixture.other_host, Duration::from_millis(10), raw.send(&request)).await;
            if !matches!(sent, Some(Ok(()))) {
                break;
            }
        }
        sessions.push(raw);
    }
    fixture.sleep(HOLD_TIME).await;
    if sessions.len() < 2 { Err("fewer than 2 sessions were opened".into()) } else { Ok(()) }
}

/// Opens discovery sessions under many names that send pings and never read. Other hosts must still log in.
pub async fn discovery_flood(fixture: &Fixture) -> Outcome {
    let mut sessions = Vec::new();
    loop {
        let mut raw = Raw::open(&fixture.other_host, fixture.address).await?;
        let keys = format!("InitiatorName=iqn.2026-11.test:crowd-{} SessionType=Discovery", sessions.len());
        if raw.log_in_with(Digests::default(), &keys).await.is_err() {
            break;
        }
        let ping = bytes::pdu(raw.ctx.digests, &requests::ping(&raw.ctx), &[0; 64 << 10]);
        let endless = async { while raw.send(&ping).await.is_ok() {} };
        within(&fixture.other_host, Duration::from_millis(10), endless).await;
        sessions.push(raw);
    }
    let who = (ATTACKER, 1);
    let mut host = Raw::log_in(&fixture.env, fixture.address, who, Digests::default(), "").await?;
    host.read(1, 0, 8).await?;
    if sessions.len() < 2 { Err("fewer than 2 sessions were opened".into()) } else { Ok(()) }
}

/// Maximum bytes in flight per session of the well-behaved host.
const BUSY_BYTES: u32 = 8 << 20;

/// Runs as many sessions of a well-behaved host that sends its immediate or solicited data promptly. All
/// writes must succeed, although there are not enough buffers for all at once.
pub async fn busy(fixture: Fixture) -> Outcome {
    for (unsolicited, count) in [(true, 8), (true, 128), (true, 512), (false, 8), (false, 128), (false, 2048)]
    {
        let sessions = (1..=SESSIONS).map(|isid| well_behaved(&fixture, isid, unsolicited, count));
        let all = async { join(sessions).await.into_iter().collect() };
        fixture.case(&format!("many writes of {count} blocks, immediate data: {unsolicited}"), all).await?;
    }
    Ok(())
}

async fn well_behaved(fixture: &Fixture, isid: u8, unsolicited: bool, count: u32) -> Outcome {
    let (who, keys) = (("iqn.2026-11.test:busy", isid), Attack::BehindOrdered.keys());
    let mut raw = Raw::log_in(&fixture.other_host, fixture.address, who, Digests::default(), keys).await?;
    let data = vec![0; count as usize * 512];
    let writes = u32::from(limits().queue_depth).min(BUSY_BYTES / (count * 512));
    for n in 0..writes {
        let ctx = Ctx { tag: 100 + n, cmd_sn: raw.ctx.cmd_sn + n, ..raw.ctx.clone() };
        raw.send(&requests::write(&ctx, count, if unsolicited { &data } else { &[] })).await?;
    }
    let mut done = 0;
    while done < writes {
        let received = raw.expect(RESPONSE_TIMEOUT).await?;
        match (received.bhs.kind(), received.bhs.specific[1]) {
            (opcode::R2T, _) => {
                let r2t: R2t = received.header();
                let ctx = Ctx { write: r2t.itt.get(), ttt: r2t.ttt.get(), ..raw.ctx.clone() };
                let part = &data[..r2t.wanted_bytes.get() as usize];
                raw.send(&requests::data_out(&ctx, 0, r2t.offset.get(), part, true)).await?;
            }
            (opcode::SCSI_RESPONSE, 0) => done += 1,
            _ => return Err(format!("session {isid}, after {done} writes: {}", describe(&received))),
        }
    }
    Ok(())
}
