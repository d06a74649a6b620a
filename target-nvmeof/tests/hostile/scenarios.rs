//! Multi-step cases: N04b, N16, N18, N19, N22, N26, N31, N33, and memory use before Connect. `lifecycle` has
//! more cases for N19, N22 and N32.

use std::time::Duration;

use ashlar_nvmeof::limits::AERS_MAX;
use ashlar_nvmeof::transport::{RECEIVING_BYTES_MAX, STAGING_BYTES_BEFORE_CONNECT};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::pdu::{CapsuleResp, TermReq, kind};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin, io as opcode};

use super::fixture::{ATTACKER, CASE_BLOCKS, Fixture, admin_queue, identity, io_queue, limits};
use super::rows::{Given, R2T_BLOCKS, prepare};
use crate::bytes::{self, Digests, Identity};
use crate::raw::{Done, Raw, Received, describe, read};

pub type Outcome = Result<(), String>;

/// Fails unless the command completed with this SCT and SC.
pub fn expect_status(done: &Done, sct: u8, sc: u8) -> Outcome {
    let status = done.status();
    if (status.sct(), status.sc()) == (sct, sc) {
        Ok(())
    } else {
        Err(format!("{status:?}, not {sct}/{sc:02X}h"))
    }
}

/// N19: invalid Connect commands.
pub async fn connects(fixture: Fixture) -> Outcome {
    let host_identity = identity(ATTACKER);
    let good = || bytes::connect_data(&host_identity, 0xFFFF);
    let with = |at: usize, with: &[u8]| {
        let mut data = good();
        data[at..at + with.len()].copy_from_slice(with);
        data
    };
    let one = async |name: &str, sqe, data: Vec<u8>, sct, sc, dw0: Option<u32>| {
        let body = async {
            let mut raw = Raw::open(&fixture.env, fixture.address).await?;
            raw.initialize(Digests::NONE).await?;
            let done = raw.command(&sqe, &data).await?;
            expect_status(&done, sct, sc)?;
            match dw0 {
                Some(dw0) if done.cqe.dw0.get() != dw0 => Err(format!("DW0 {:X}h", done.cqe.dw0.get())),
                _ => Ok(()),
            }
        };
        fixture.case(name, body).await
    };
    let connect = |qid, sqsize| bytes::connect(1, qid, sqsize, 0);
    for len in [512_usize, 1023, 4096] {
        let mut sqe = connect(0, 31);
        sqe.sgl.length = (len as u32).into();
        one("N19a data of another length", sqe, vec![0; len], 0, 0xF, None).await?;
    }
    one("N19b a host NQN without NUL", connect(0, 31), with(512, &[b'n'; 256]), 1, 0x82, Some(0x1_0200))
        .await?;
    one("N19b a subsystem NQN without NUL", connect(0, 31), with(256, &[b'n'; 256]), 1, 0x82, Some(0x1_0100))
        .await?;
    let mut sqe = connect(0, 31);
    sqe.cdw10 = 1.into();
    one("N19c RECFMT 1", sqe, good(), 1, 0x80, None).await?;
    one("N19d SQSIZE 0", connect(0, 0), good(), 1, 0x82, Some(44)).await?;
    one("N19d SQSIZE 65535", connect(0, 65535), good(), 1, 0x82, Some(44)).await?;
    one("N19g an I/O queue of no controller", connect(1, 31), with(16, &[9, 9]), 1, 0x82, Some(0x1_0010))
        .await?;
    fixture.case("N19e to N19h of I/O queues", io_connects(&fixture)).await
}

async fn io_connects(fixture: &Fixture) -> Outcome {
    let Fixture { env, address, .. } = fixture;
    let (host_identity, other) = (identity(ATTACKER), identity(0xC2));
    let (admin, cntlid) = admin_queue(env, *address, &host_identity, Digests::NONE).await?;
    let try_one = async |qid, sqsize, host_identity: &Identity, cntlid| -> Result<(Raw, Done), String> {
        let mut raw = Raw::open(env, *address).await?;
        raw.initialize(Digests::NONE).await?;
        let done = raw.connect(qid, sqsize, host_identity, cntlid, 0).await?;
        Ok((raw, done))
    };
    for qid in [65535, limits().io_queues_max + 1] {
        let (_, done) = try_one(qid, 31, &host_identity, cntlid).await?;
        expect_status(&done, 1, 0x82).or_else(|_| expect_status(&done, 1, 1))?;
    }
    let (mut queue, done) = try_one(1, 31, &host_identity, cntlid).await?;
    done.ok()?;
    let (_, done) = try_one(1, 31, &host_identity, cntlid).await?;
    expect_status(&done, 0, 0xC).map_err(|error| format!("N19f: {error}"))?;
    let done = queue.connect(2, 31, &host_identity, cntlid, 0).await?;
    expect_status(&done, 0, 0xC)
        .or_else(|_| expect_status(&done, 1, 0x81))
        .map_err(|error| format!("N19f: {error}"))?;
    let (_, done) = try_one(2, 31, &other, cntlid).await?;
    expect_status(&done, 1, 0x82).map_err(|error| format!("N19g another host: {error}"))?;
    let stolen = Identity { host_id: other.host_id, ..host_identity.clone() };
    let (_, done) = try_one(2, 31, &stolen, cntlid).await?;
    expect_status(&done, 1, 0x82).map_err(|error| format!("N19g another host identifier: {error}"))?;
    queue
        .command(&bytes::io(opcode::READ, 3, 0, 1), &[])
        .await?
        .ok()
        .map_err(|error| format!("the victim: {error}"))?;
    // N19h: losing the admin queue closes the I/O queues, and no new ones can connect.
    drop(admin);
    queue.expect_close(Duration::from_secs(2)).await?;
    let (_, done) = try_one(2, 31, &host_identity, cntlid).await?;
    expect_status(&done, 1, 0x82).map_err(|error| format!("N19h: {error}"))?;
    let (mut raw, _, _) = prepare(fixture, Given::Disabled, Digests::NONE).await?;
    let done = raw.command(&bytes::property_get(1, 0x1C, false), &[]).await?.ok()?;
    if done.cqe.dw0.get() != 0 { Err(format!("CSTS {:X}h", done.cqe.dw0.get())) } else { Ok(()) }
}

/// N16, N18, N22: command floods.
pub async fn floods(fixture: Fixture) -> Outcome {
    fixture.case("N16 on every CID", every_cid(&fixture)).await?;
    fixture.case("N18a a CID in flight", cid_in_flight(&fixture)).await?;
    fixture.case("N18b more than SQSIZE", queue_overflow(&fixture)).await?;
    fixture.case("N22a AER flood", events(&fixture)).await?;
    fixture.case("N18a the CID of an AER", cid_of_an_event_request(&fixture)).await?;
    fixture.case("N22b Abort flood", aborts(&fixture)).await?;
    fixture.case("N22d KATO", keep_alive(&fixture)).await?;
    for cc in [0x46_0081_u32, 0x46_0801, 0x45_0001, 0x36_0001, 0x46_0011] {
        fixture.case("N33 CC with wrong fields", wrong_configuration(&fixture, cc)).await?;
    }
    Ok(())
}

async fn every_cid(fixture: &Fixture) -> Outcome {
    let (mut raw, _admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    let free = fixture.free_buffers();
    for cid in 0..120 {
        let mut sqe = bytes::io(opcode::WRITE, cid, 0, 1);
        sqe.sgl.length = u32::MAX.into();
        raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
    }
    for cid in 0..120 {
        let done = raw.finish(cid, &[]).await?;
        expect_status(&done, 0, 0xF)?;
        if free > fixture.free_buffers() + 8 {
            return Err(format!("{free} free buffers became {}", fixture.free_buffers()));
        }
    }
    Ok(())
}

async fn cid_in_flight(fixture: &Fixture) -> Outcome {
    let (mut raw, _admin, ctx) = prepare(fixture, Given::R2t, Digests::NONE).await?;
    let done = raw.command(&bytes::io(opcode::READ, ctx.cid, 0, 1), &[]).await?;
    expect_status(&done, 0, 3)?;
    let data = [0; R2T_BLOCKS as usize * 512];
    raw.send(&bytes::h2c_data(Digests::NONE, ctx.cid, ctx.tag, 0, &data, true)).await?;
    raw.finish(ctx.cid, &[]).await?.ok().map(drop)
}

async fn queue_overflow(fixture: &Fixture) -> Outcome {
    let Fixture { env, address, .. } = fixture;
    let host_identity = identity(ATTACKER);
    let (_admin, cntlid) = admin_queue(env, *address, &host_identity, Digests::NONE).await?;
    let mut raw = io_queue(env, *address, &host_identity, cntlid, 1, 3, Digests::NONE).await?;
    for cid in 0..6 {
        raw.send(&bytes::capsule(Digests::NONE, &bytes::io(opcode::WRITE, cid, 0, 1), &[])).await?;
    }
    let responses = raw.expect_close(Duration::from_secs(30)).await?;
    match responses.last() {
        None => Ok(()),
        Some(pdu) if pdu[0] == kind::R2T => Ok(()),
        Some(pdu) if read::<TermReq>(pdu)?.fes.get() == 2 => Ok(()),
        Some(pdu) => Err(describe(pdu)),
    }
}

async fn events(fixture: &Fixture) -> Outcome {
    let (mut raw, _, _) = prepare(fixture, Given::Admin, Digests::NONE).await?;
    let most = u16::from(AERS_MAX);
    for cid in 0..most + 5 {
        raw.send(&bytes::capsule(Digests::NONE, &bytes::sqe(admin::ASYNC_EVENT, cid, 0), &[])).await?;
    }
    for cid in most..most + 5 {
        expect_status(&raw.finish(cid, &[]).await?, 1, 5)?;
    }
    Ok(())
}

/// SPDK's host shuts a controller down with the CIDs of event requests that it has dropped.
async fn cid_of_an_event_request(fixture: &Fixture) -> Outcome {
    const CC: u32 = 0x14;
    const CSTS: u32 = 0x1C;
    let (mut raw, _, _) = prepare(fixture, Given::Admin, Digests::NONE).await?;
    let request = |cid| bytes::capsule(Digests::NONE, &bytes::sqe(admin::ASYNC_EVENT, cid, 0), &[]);
    // More rounds than the queue has entries: an abandoned request frees its entry and its share of AERL.
    for _ in 0..200 {
        let get = bytes::capsule(Digests::NONE, &bytes::property_get(7, CSTS, false), &[]);
        raw.send(&[request(7), request(7), get].concat()).await?;
        let status = raw.finish(7, &[]).await?.ok()?.cqe.dw0.get();
        if status != 1 {
            return Err(format!("CSTS is {status:#x}"));
        }
    }
    raw.send(&[request(1), request(2)].concat()).await?;
    raw.command(&bytes::property_set(1, CC, 0x46_4001), &[]).await?.ok()?;
    match raw.command(&bytes::property_get(2, CSTS, false), &[]).await?.ok()?.cqe.dw0.get() {
        0b1001 => Ok(()),
        status => Err(format!("CSTS is {status:#x} after a shutdown")),
    }
}

async fn aborts(fixture: &Fixture) -> Outcome {
    let (mut raw, _, _) = prepare(fixture, Given::Admin, Digests::NONE).await?;
    for cid in 0..20 {
        let mut sqe = bytes::sqe(admin::ABORT, cid, 0);
        sqe.cdw10 = (0xABCD_0001 + u32::from(cid)).into();
        raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
    }
    for cid in 0..20 {
        let done = raw.finish(cid, &[]).await?;
        let unknown = done.status().is_success() && done.cqe.dw0.get() & 1 == 1;
        if !unknown {
            expect_status(&done, 1, 3)?;
        }
    }
    Ok(())
}

async fn keep_alive(fixture: &Fixture) -> Outcome {
    let (mut raw, _, _) = prepare(fixture, Given::Admin, Digests::NONE).await?;
    for (asked, least, most) in [(1, 100, 1000), (u32::MAX, 1000, u32::MAX - 1)] {
        let mut set = bytes::sqe(admin::SET_FEATURES, 1, 0);
        (set.cdw10, set.cdw11) = (0xF.into(), asked.into());
        let done = raw.command(&set, &[]).await?;
        if !done.status().is_success() {
            expect_status(&done, 0, 2)?;
            continue;
        }
        let mut get = bytes::sqe(admin::GET_FEATURES, 2, 0);
        get.cdw10 = 0xF.into();
        let kato = raw.command(&get, &[]).await?.ok()?.cqe.dw0.get();
        if !(least..=most).contains(&kato) {
            return Err(format!("KATO {asked} became {kato}"));
        }
    }
    Ok(())
}

async fn wrong_configuration(fixture: &Fixture, cc: u32) -> Outcome {
    let (mut raw, _, _) = prepare(fixture, Given::Disabled, Digests::NONE).await?;
    raw.command(&bytes::property_set(1, 0x14, cc), &[]).await?.ok()?;
    let status = raw.command(&bytes::property_get(2, 0x1C, false), &[]).await?.ok()?.cqe.dw0.get();
    if status & 3 != 2 { Err(format!("CC {cc:X}h made CSTS {status:X}h")) } else { Ok(()) }
}

/// N26: invalid fused pairs.
pub async fn fused(fixture: Fixture) -> Outcome {
    let half = |cid, bits: u8, op, lba| {
        let mut sqe = bytes::io(op, cid, lba, 1);
        (sqe.flags, sqe.sgl.identifier) = (sqe.flags | bits, SGL_IN_CAPSULE);
        sqe
    };
    let first = |cid| bytes::capsule(Digests::NONE, &half(cid, 1, opcode::COMPARE, 0), &[0; 512]);
    let second = |cid, lba| bytes::capsule(Digests::NONE, &half(cid, 2, opcode::WRITE, lba), &[0xEE; 512]);
    let single = |cid| bytes::capsule(Digests::NONE, &bytes::io(opcode::READ, cid, 0, 1), &[]);
    let first_only = async {
        let (mut raw, _admin, _) = prepare(&fixture, Given::Io, Digests::NONE).await?;
        raw.send(&first(1)).await
    };
    fixture.case("N26a only the first fused command, then close", first_only).await?;
    let orphans = async {
        let (mut raw, _admin, _) = prepare(&fixture, Given::Io, Digests::NONE).await?;
        raw.send(&[first(1), first(2), single(3), second(4, 0), single(5)].concat()).await?;
        let mut ended = Vec::new();
        while ended.len() < 5 {
            let pdu = raw.expect().await?;
            if pdu[0] == kind::CAPSULE_RESP {
                let cqe = read::<CapsuleResp>(&pdu)?.cqe;
                ended.push((cqe.cid.get(), Status::from_field(cqe.status.get()).sc()));
            }
        }
        ended.sort_unstable();
        let right = [(1, 0xA), (2, 0xA), (3, 0), (4, 0xA), (5, 0)];
        if ended == right { Ok(()) } else { Err(format!("{ended:?}")) }
    };
    fixture.case("N26b orphans", orphans).await?;
    let apart = async {
        let (mut raw, _admin, _) = prepare(&fixture, Given::Io, Digests::NONE).await?;
        raw.send(&[first(1), second(2, 1)].concat()).await?;
        expect_status(&raw.finish(1, &[]).await?, 0, 2)?;
        expect_status(&raw.finish(2, &[]).await?, 0, 2)
    };
    fixture.case("N26d different ranges", apart).await?;
    let other_queue = async {
        let (mut raw, _admin, _) = prepare(&fixture, Given::Io, Digests::NONE).await?;
        // Range and data are such that the pair would succeed on either namespace.
        let mut other = half(2, 2, opcode::WRITE, 0);
        other.nsid = 2.into();
        raw.send(&[first(1), bytes::capsule(Digests::NONE, &other, &[0xEE; 512])].concat()).await?;
        expect_status(&raw.finish(1, &[]).await?, 0, 2)?;
        expect_status(&raw.finish(2, &[]).await?, 0, 2)
    };
    fixture.case("N26d different namespaces", other_queue).await?;
    let two_queues = async {
        let Fixture { env, address, .. } = &fixture;
        let host_identity = identity(ATTACKER);
        let (_admin, cntlid) = admin_queue(env, *address, &host_identity, Digests::NONE).await?;
        let mut one = io_queue(env, *address, &host_identity, cntlid, 1, 31, Digests::NONE).await?;
        let mut two = io_queue(env, *address, &host_identity, cntlid, 2, 31, Digests::NONE).await?;
        one.send(&first(1)).await?;
        two.send(&second(2, 0)).await?;
        expect_status(&two.finish(2, &[]).await?, 0, 0xA)?;
        one.send(&single(3)).await?;
        expect_status(&one.finish(1, &[]).await?, 0, 0xA)?;
        one.finish(3, &[]).await?.ok().map(drop)
    };
    fixture.case("N26c over two queues", two_queues).await
}

/// N04b, N31, and the memory limits of incomplete connections.
pub async fn slow(fixture: Fixture) -> Outcome {
    for reset in [false, true] {
        let disconnect = async {
            let mut raw = Raw::open(&fixture.env, fixture.address).await?;
            raw.send(&bytes::ic_req(Digests::BOTH)).await?;
            if reset {
                raw.stream.reset()
            } else {
                raw.stream.finish_sending()
            }
            raw.expect_close(Duration::from_secs(1)).await.map(drop)
        };
        fixture.case("N04b disconnect while the ICResp is pending", disconnect).await?;
    }
    for given in [Given::Tcp, Given::Initialized, Given::Admin, Given::Io, Given::R2t] {
        fixture.case(&format!("N31a a truncated second header {given:?}"), stall(&fixture, given)).await?;
    }
    fixture.case("N31a a header sent at 1 byte/s", trickle(&fixture)).await?;
    fixture.case("N31b a host that reads nothing", unread(&fixture)).await?;
    for given in [Given::Initialized, Given::Admin] {
        let name = format!("N31b unread completions {given:?}");
        fixture.case(&name, unread_error_completions(&fixture, given)).await?;
    }
    fixture.case("N31c idle connections", idle(&fixture)).await?;
    fixture.case("memory before Connect", memory_before_connect(&fixture)).await?;
    fixture.case("memory of R2Ts", memory_of_r2ts(&fixture)).await
}

async fn stall(fixture: &Fixture, given: Given) -> Outcome {
    let (mut raw, _admin, _) = prepare(fixture, given, Digests::NONE).await?;
    raw.send(&[kind::CAPSULE_CMD, 0, 72, 0, 72, 0, 0, 0][..if given == Given::Tcp { 4 } else { 8 }]).await?;
    raw.expect_close(Duration::from_secs(31)).await.map(drop)
}

/// Trickling bytes must not extend the handshake timeout.
async fn trickle(fixture: &Fixture) -> Outcome {
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    for byte in &bytes::ic_req(Digests::NONE)[..20] {
        if raw.send(&[*byte]).await.is_err() || raw.receive(Duration::from_secs(1)).await == Received::Closed
        {
            return Ok(());
        }
    }
    Err("the connection is still open 20 s after the first byte".into())
}

async fn unread(fixture: &Fixture) -> Outcome {
    let (mut raw, _admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    for cid in 0..100 {
        let sqe = bytes::io(opcode::READ, cid, 0, 256);
        raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
    }
    fixture.sleep(Duration::from_secs(35)).await;
    raw.expect_close(Duration::from_secs(1)).await.map(drop)
}

/// Floods the target with invalid commands without reading the completions. The target must apply
/// backpressure.
async fn unread_error_completions(fixture: &Fixture, given: Given) -> Outcome {
    let (mut raw, _admin, _) = prepare(fixture, given, Digests::NONE).await?;
    let flood = bytes::capsule(Digests::NONE, &bytes::sqe(0xFF, 1, 0), &[]).repeat(1000);
    for _ in 0..50 {
        if raw.send(&flood).await.is_err() {
            return Ok(());
        }
    }
    Err("the target accepted 50000 commands".into())
}

/// Exceeds the per-address limit of connections before Connect. Excess ones are refused; the rest time out.
async fn idle(fixture: &Fixture) -> Outcome {
    let mut held = Vec::new();
    let mut refused = 0;
    for _ in 0..50 {
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        match raw.receive(Duration::from_millis(10)).await {
            Received::TimedOut => held.push(raw),
            Received::Closed => refused += 1,
            Received::Pdu(pdu) => return Err(describe(&pdu)),
        }
    }
    if held.len() != limits().unauthenticated_per_address_max as usize || refused == 0 {
        return Err(format!("{} held, {refused} refused", held.len()));
    }
    for raw in &mut held {
        raw.expect_close(Duration::from_secs(11)).await?;
    }
    Ok(())
}

/// Until Connect succeeds, a connection uses at most 16 KiB: its staging buffer and one 4 KiB buffer.
async fn memory_before_connect(fixture: &Fixture) -> Outcome {
    const { assert!(STAGING_BYTES_BEFORE_CONNECT + 4096 <= 16 << 10) };
    let free = fixture.free_buffers();
    let mut held = Vec::new();
    for _ in 0..limits().unauthenticated_per_address_max {
        let mut raw = Raw::open(&fixture.env, fixture.address).await?;
        raw.initialize(Digests::NONE).await?;
        // Send a maximum-size capsule without its last byte.
        let sqe = bytes::connect(1, 0, 31, 0);
        let capsule = bytes::capsule(Digests::NONE, &sqe, &[0; 8192]);
        raw.send(&capsule[..capsule.len() - 1]).await?;
        held.push(raw);
    }
    fixture.sleep(Duration::from_millis(100)).await;
    // The witnesses briefly hold one or two buffers of their own.
    let taken = free.saturating_sub(fixture.free_buffers());
    if taken > held.len() + 4 { Err(format!("{taken} buffers")) } else { Ok(()) }
}

/// The total size of outstanding R2Ts is bounded, however many writes the host submits.
async fn memory_of_r2ts(fixture: &Fixture) -> Outcome {
    let (mut raw, _admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    for cid in 0..100 {
        let sqe = bytes::io(opcode::WRITE, cid, 0, 256);
        raw.send(&bytes::capsule(Digests::NONE, &sqe, &[])).await?;
    }
    let mut asked = 0;
    while let Received::Pdu(pdu) = raw.receive(Duration::from_secs(1)).await {
        asked += u32::from(pdu[0] == kind::R2T) * (128 << 10);
    }
    if asked == 0 || asked > RECEIVING_BYTES_MAX { Err(format!("R2Ts for {asked} bytes")) } else { Ok(()) }
}

const _: () = assert!(R2T_BLOCKS as u64 <= CASE_BLOCKS);
