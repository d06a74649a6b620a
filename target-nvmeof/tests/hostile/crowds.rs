//! Resource exhaustion: hosts with many queues hold as many resources as they can. Other hosts must be
//! unaffected.

use std::time::Duration;

use ashlar_nvmeof::view::DISCOVERY_NQN;
use ashlar_nvmeof::wire::log::lid;
use ashlar_nvmeof::wire::sqe::admin;
use ashlar_sim::conformance::within;

use crate::bench::{Arena, admin_queue, identity, io_queue, limits};
use crate::bytes::{self, Digests, Identity};
use crate::raw::Raw;
use crate::scenes::Outcome;

/// Number of controllers of the host, each with the maximum number of queues, split evenly between the
/// reactors.
const CONTROLLERS: u8 = 2;
/// How long the host holds its queues: until the stall timeout has expired.
const STAY: Duration = Duration::from_secs(35);
/// The first host of a crowd.
const NAME: u8 = 0xD0;
/// Number of discovery queues whose hosts never read, and of commands on each.
const LOG_READERS: u8 = 8;
const LOG_READS: u16 = 127;

/// Sends writes whose data never follows, or reads whose data is never received, in several sizes. Runs with
/// a single host NQN, then with a different one per controller.
pub async fn crowds(arena: Arena, opcode: u8) -> Outcome {
    for blocks in [8, 32, 128, 256] {
        for liar in [false, true] {
            let name = format!("opcode {opcode:02X}h, {blocks} blocks, names of its own: {liar}");
            arena.case(&name, crowd(&arena, opcode, blocks, liar)).await?;
        }
    }
    Ok(())
}

async fn crowd(arena: &Arena, opcode: u8, blocks: u32, liar: bool) -> Outcome {
    let (env, address, digests) = (&arena.crowd, arena.address, Digests::NONE);
    let mut queues = Vec::new();
    for controller in 0..CONTROLLERS {
        let who = identity(NAME + if liar { controller } else { 0 });
        // A connection limit may have been reached.
        let Ok((admin, cntlid)) = admin_queue(env, address, &who, digests).await else { break };
        queues.push(admin);
        for qid in 1..=limits().io_queues_max {
            let Ok(mut raw) = io_queue(env, address, &who, cntlid, qid, 127, digests).await else { break };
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
    arena.sleep(STAY).await;
    if queues.len() < 4 { Err("no crowd".into()) } else { Ok(()) }
}

/// Fills discovery queues with maximum-size Get Log Page commands and never reads the responses.
pub async fn log_pages(arena: Arena) -> Outcome {
    let bytes = limits().max_transfer_bytes;
    let mut sqe = bytes::sqe(admin::GET_LOG_PAGE, 0, bytes);
    let dwords = bytes / 4 - 1;
    (sqe.cdw10, sqe.cdw11) = ((u32::from(lid::DISCOVERY) | dwords << 16).into(), (dwords >> 16).into());
    let play = async {
        let mut queues = Vec::new();
        for name in 0..LOG_READERS {
            let who = Identity { subsystem: DISCOVERY_NQN.to_owned(), ..identity(NAME + name) };
            let mut raw = Raw::dial(&arena.crowd, arena.address).await?;
            raw.initialize(Digests::NONE).await?;
            raw.connect(0, LOG_READS, &who, 0xFFFF, 0).await?.ok()?;
            raw.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
            for cid in 0..LOG_READS {
                sqe.cid = cid.into();
                raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
            }
            queues.push(raw);
        }
        arena.sleep(STAY).await;
        Ok(())
    };
    arena.case("log pages that nobody reads", play).await
}
