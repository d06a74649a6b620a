//! Resource exhaustion: hosts with many queues hold as many resources as they can. Other hosts must be
//! unaffected.

use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_nvmeof::view::DISCOVERY_NQN;
use ashlar_nvmeof::wire::log::lid;
use ashlar_nvmeof::wire::sqe::admin;

use super::fixture::{Fixture, admin_queue, identity, io_queue, limits};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests, Identity};
use crate::raw::Raw;

/// Number of controllers of the host, each with the maximum number of queues, split evenly between the
/// reactors.
const CONTROLLERS: u8 = 2;
/// How long the host holds its queues: until the stall timeout has expired.
const HOLD_TIME: Duration = Duration::from_secs(35);
/// The first attacking host.
const FIRST_HOST: u8 = 0xD0;
/// Number of discovery queues whose hosts never read, which is the share of discovery, and of commands on each.
const LOG_READERS: u8 = 7;
const LOG_READS: u16 = 127;

/// Sends writes whose data never follows, or reads whose data is never received, in several sizes. Runs with
/// a single host NQN, then with a different one per controller.
pub async fn exhaust_buffers(fixture: Fixture, opcode: u8) -> Outcome {
    for blocks in [8, 32, 128, 256] {
        for distinct_names in [false, true] {
            let name = format!("opcode {opcode:02X}h, {blocks} blocks, distinct names: {distinct_names}");
            fixture.case(&name, attack(&fixture, opcode, blocks, distinct_names)).await?;
        }
    }
    Ok(())
}

async fn attack(fixture: &Fixture, opcode: u8, blocks: u32, distinct_names: bool) -> Outcome {
    let (env, address, digests) = (&fixture.attackers, fixture.address, Digests::NONE);
    let mut queues = Vec::new();
    for controller in 0..CONTROLLERS {
        let host_identity = identity(FIRST_HOST + if distinct_names { controller } else { 0 });
        // A connection limit may have been reached.
        let Ok((admin, cntlid)) = admin_queue(env, address, &host_identity, digests).await else { break };
        queues.push(admin);
        for qid in 1..=limits().io_queues_max {
            let Ok(mut raw) = io_queue(env, address, &host_identity, cntlid, qid, 127, digests).await else {
                break;
            };
            for cid in 0..120 {
                let capsule = bytes::capsule(digests, &bytes::io(opcode, cid, 0, blocks), &[]);
                // The target may stop reading.
                let sent = within(env, Duration::from_millis(10), raw.send(&capsule)).await;
                if !matches!(sent, Some(Ok(()))) {
                    break;
                }
            }
            queues.push(raw);
        }
    }
    fixture.sleep(HOLD_TIME).await;
    if queues.len() < 4 { Err("too few queues were opened".into()) } else { Ok(()) }
}

/// Fills discovery queues with maximum-size Get Log Page commands and never reads the responses.
pub async fn log_pages(fixture: Fixture) -> Outcome {
    let bytes = limits().max_transfer_bytes;
    let mut sqe = bytes::sqe(admin::GET_LOG_PAGE, 0, bytes);
    let dwords = bytes / 4 - 1;
    (sqe.cdw10, sqe.cdw11) = ((u32::from(lid::DISCOVERY) | dwords << 16).into(), (dwords >> 16).into());
    let body = async {
        let mut queues = Vec::new();
        for name in 0..LOG_READERS {
            let host_identity =
                Identity { subsystem: DISCOVERY_NQN.to_owned(), ..identity(FIRST_HOST + name) };
            let mut raw = Raw::open(&fixture.attackers, fixture.address).await?;
            raw.initialize(Digests::NONE).await?;
            raw.connect(0, LOG_READS, &host_identity, 0xFFFF, 0).await?.ok()?;
            raw.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
            for cid in 0..LOG_READS {
                sqe.cid = cid.into();
                raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
            }
            queues.push(raw);
        }
        fixture.sleep(HOLD_TIME).await;
        Ok(())
    };
    fixture.case("unread log pages", body).await
}
