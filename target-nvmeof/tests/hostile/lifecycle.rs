//! Lifecycle of controllers and queues: N19e, N19h, N22c and N32.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use ashlar_nvmeof::view::DISCOVERY_NQN;
use ashlar_nvmeof::wire::Sqe;
use ashlar_nvmeof::wire::pdu::R2t;
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin, io as opcode};

use super::fixture::{
    ATTACHED, ATTACKER, Fixture, Host, LARGE_VOLUME_BLOCKS, admin_queue, identity, io_queue, limits,
};
use super::rows::{Given, prepare};
use super::scenarios::{Outcome, expect_status};
use crate::bytes::{self, Digests, Identity};
use crate::raw::{Done, Raw, Received, read};

/// CC with shutdown (SHN = 01b) and enable.
const SHUTDOWN: u32 = 0x46_4001;
/// Number of rounds of N19e, each with a different delay between the two requests.
const RACES: u64 = 40;
/// Rounds of N22c.
const VANISHING_HOSTS: usize = 1000;

pub async fn controllers(fixture: Fixture) -> Outcome {
    fixture.case("N19e the number of queues changes", queue_count_races(&fixture)).await?;
    fixture.case("N19h CC.EN = 0", io_connect_while_disabled(&fixture)).await?;
    fixture.case("N19h a discovery controller", io_connect_to_discovery(&fixture)).await?;
    fixture.case("N32 after shutdown", after_shutdown(&fixture)).await?;
    fixture.case("N32 after a reset", after_reset(&fixture)).await?;
    for (name, sqe, list) in long_commands() {
        fixture
            .case(
                &format!("disconnect during a long {name}"),
                long_command_then_disconnect(&fixture, &sqe, &list),
            )
            .await?;
    }
    fixture.case("the NSID is reassigned during a write", nsid_reassigned(&fixture)).await?;
    fixture.case("a throttled write", throttled_write_of_a_live_host(&fixture)).await?;
    // Host loss is detected either by the keep-alive timeout or by the age of the oldest command.
    for (kato_ms, reads, active_s) in [(5000, 6, 0), (60_000, 28, 26)] {
        let silence = throttled_write_of_an_unresponsive_host(&fixture, kato_ms, reads, active_s);
        fixture.case("a throttled write of an unresponsive host", silence).await?;
    }
    fixture.case("N22c disconnect after an AER", aer_then_disconnect(&fixture)).await
}

async fn fresh(fixture: &Fixture) -> Result<Raw, String> {
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    raw.initialize(Digests::NONE).await?;
    Ok(raw)
}

/// Fails unless an I/O queue Connect is rejected with 0/0Ch or 1/82h.
async fn expect_io_connect_rejected(fixture: &Fixture, host_identity: &Identity, cntlid: u16) -> Outcome {
    let done = fresh(fixture).await?.connect(1, 31, host_identity, cntlid, 0).await?;
    expect_status(&done, 0, 0xC)
        .or_else(|_| expect_status(&done, 1, 0x82))
        .map_err(|error| format!("an I/O queue: {error}"))
}

/// Races Set Features for one I/O queue against a Connect for queue 4 on another connection. The command that
/// reaches the controller manager second must be rejected.
async fn queue_count_races(fixture: &Fixture) -> Outcome {
    let host_identity = identity(ATTACKER);
    let (mut connected, mut refused) = (0, 0);
    for round in 0..RACES {
        let (mut admin, cntlid) =
            admin_queue(&fixture.env, fixture.address, &host_identity, Digests::NONE).await?;
        let mut queue = fresh(fixture).await?;
        let mut set = bytes::sqe(admin::SET_FEATURES, 1, 0);
        set.cdw10 = 7.into();
        // Connect wins the early rounds and Set Features the late ones; those in between race.
        let (first, second) = ((RACES - 1 - round) * 10, round * 10);
        let change = async {
            fixture.sleep(Duration::from_micros(first)).await;
            admin.command(&set, &[]).await
        };
        let connect = async {
            fixture.sleep(Duration::from_micros(second)).await;
            queue.connect(limits().io_queues_max, 31, &host_identity, cntlid, 0).await
        };
        let (changed, joined) = join(change, connect).await;
        let (changed, joined) = (changed?, joined?);
        if joined.status().is_success() {
            connected += 1;
            expect_status(&changed, 0, 0xC)
                .map_err(|error| format!("a QID above the new queue count: {error}"))?;
        } else {
            refused += 1;
            expect_status(&joined, 1, 0x82).or_else(|_| expect_status(&joined, 1, 1))?;
            if changed.ok()?.cqe.dw0.get() != 0 {
                return Err("more queues were allocated than the 1 requested".into());
            }
        }
        drop((admin, queue));
        fixture.sleep(Duration::from_millis(10)).await;
    }
    if connected == 0 || refused == 0 { Err(format!("no race: {connected} and {refused}")) } else { Ok(()) }
}

/// Runs both futures concurrently.
async fn join<A, B>(one: impl Future<Output = A>, two: impl Future<Output = B>) -> (A, B) {
    let (mut one, mut two) = (pin!(one), pin!(two));
    let (mut first, mut second) = (None, None);
    std::future::poll_fn(|cx| {
        if first.is_none()
            && let std::task::Poll::Ready(done) = one.as_mut().poll(cx)
        {
            first = Some(done);
        }
        if second.is_none()
            && let std::task::Poll::Ready(done) = two.as_mut().poll(cx)
        {
            second = Some(done);
        }
        match (first.take(), second.take()) {
            (Some(a), Some(b)) => std::task::Poll::Ready((a, b)),
            (a, b) => {
                (first, second) = (a, b);
                std::task::Poll::Pending
            }
        }
    })
    .await
}

async fn io_connect_while_disabled(fixture: &Fixture) -> Outcome {
    let host_identity = identity(ATTACKER);
    let mut admin = fresh(fixture).await?;
    let cntlid = admin.connect(0, 31, &host_identity, 0xFFFF, 0).await?.ok()?.cqe.dw0.get() as u16;
    expect_io_connect_rejected(fixture, &host_identity, cntlid).await?;
    for cc in [0x46_0001, 0, 0x46_0001, SHUTDOWN] {
        admin.command(&bytes::property_set(1, 0x14, cc), &[]).await?.ok()?;
        if cc == 0x46_0001 {
            io_queue(&fixture.env, fixture.address, &host_identity, cntlid, 2, 31, Digests::NONE).await?;
        } else {
            expect_io_connect_rejected(fixture, &host_identity, cntlid).await?;
        }
    }
    Ok(())
}

async fn io_connect_to_discovery(fixture: &Fixture) -> Outcome {
    let host_identity = Identity { subsystem: DISCOVERY_NQN.to_owned(), ..identity(ATTACKER) };
    let (mut admin, cntlid) =
        admin_queue(&fixture.env, fixture.address, &host_identity, Digests::NONE).await?;
    expect_io_connect_rejected(fixture, &host_identity, cntlid).await?;
    // Naming a subsystem that has I/O queues must not help either.
    expect_io_connect_rejected(fixture, &identity(ATTACKER), cntlid).await?;
    admin.command(&bytes::property_get(2, 0x1C, false), &[]).await?.ok().map(drop)
}

/// Sends one command of each kind on an I/O queue and returns the completions.
async fn io_commands(io: &mut Raw) -> Result<Vec<Done>, String> {
    let mut inline = bytes::io(opcode::WRITE, 3, 0, 1);
    inline.sgl.identifier = SGL_IN_CAPSULE;
    let mut flush = bytes::sqe(opcode::FLUSH, 4, 0);
    flush.nsid = 1.into();
    let commands = [
        (bytes::io(opcode::READ, 1, 0, 1), vec![]),
        (bytes::io(opcode::WRITE, 2, 0, 32), vec![0xEE; 32 * 512]),
        (inline, vec![0xEE; 512]),
        (flush, vec![]),
        (bytes::io(opcode::WRITE_ZEROES, 5, 0, 1), vec![]),
    ];
    let mut ended = Vec::new();
    for (sqe, data) in commands {
        ended.push(io.command(&sqe, &data).await?);
    }
    Ok(ended)
}

async fn after_shutdown(fixture: &Fixture) -> Outcome {
    let (mut io, admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    let (mut admin, _) = admin.ok_or("no admin queue")?;
    for done in io_commands(&mut io).await? {
        done.ok()?;
    }
    // Restore the original contents of the blocks.
    io.command(&bytes::io(opcode::WRITE_ZEROES, 9, 0, 32), &[]).await?.ok()?;
    admin.command(&bytes::property_set(1, 0x14, SHUTDOWN), &[]).await?.ok()?;
    for done in io_commands(&mut io).await? {
        expect_status(&done, 0, 0xC)?;
    }
    let mut identify = bytes::sqe(admin::IDENTIFY, 2, 4096);
    identify.cdw10 = 1.into();
    for sqe in [identify, bytes::sqe(admin::ASYNC_EVENT, 3, 0), bytes::sqe(admin::KEEP_ALIVE, 4, 0)] {
        expect_status(&admin.command(&sqe, &[]).await?, 0, 0xC)?;
    }
    let status = admin.command(&bytes::property_get(5, 0x1C, false), &[]).await?.ok()?.cqe.dw0.get();
    if status & 0xC == 8 { Ok(()) } else { Err(format!("CSTS {status:X}h after a shutdown")) }
}

/// A reset closes the I/O queues, and a write that was waiting for its data is not executed.
async fn after_reset(fixture: &Fixture) -> Outcome {
    let (mut io, admin, ctx) = prepare(fixture, Given::R2t, Digests::NONE).await?;
    let (mut admin, _) = admin.ok_or("no admin queue")?;
    admin.command(&bytes::property_set(1, 0x14, 0), &[]).await?.ok()?;
    let data = bytes::h2c_data(Digests::NONE, ctx.cid, ctx.tag, 0, &[0xEE; 32 * 512], true);
    // The queue may be closed by now.
    let _ = io.send(&data).await;
    match io.receive(Duration::from_secs(1)).await {
        Received::Closed => {}
        other => return Err(format!("a queue survived the reset: {other:?}")),
    }
    let mut identify = bytes::sqe(admin::IDENTIFY, 2, 4096);
    identify.cdw10 = 1.into();
    expect_status(&admin.command(&identify, &[]).await?, 0, 0xC)?;
    admin.command(&bytes::property_set(3, 0x14, 0x46_0001), &[]).await?.ok()?;
    admin.command(&identify, &[]).await?.ok().map(drop)
}

/// Returns long-running commands that modify the last block of the second volume.
fn long_commands() -> [(&'static str, Sqe, Vec<u8>); 2] {
    let half = LARGE_VOLUME_BLOCKS / 2;
    let mut deallocate = bytes::sqe(opcode::DATASET_MANAGEMENT, 1, 16);
    deallocate.cdw11 = 4.into();
    let range = [&[0; 4], &(half as u32).to_le_bytes()[..], &half.to_le_bytes()].concat();
    // 16 ranges of 1 MiB.
    let mut copy = bytes::sqe(opcode::COPY, 1, 16 * 32);
    (copy.cdw10, copy.cdw12) = (((LARGE_VOLUME_BLOCKS - 16 * 2048) as u32).into(), 15.into());
    let sources = [&[0; 16], &2047_u16.to_le_bytes()[..], &[0; 14]].concat().repeat(16);
    let commands = [("deallocate", deallocate, range), ("copy", copy, sources)];
    commands.map(|(name, mut sqe, list)| {
        sqe.nsid = 2.into();
        sqe.sgl.identifier = SGL_IN_CAPSULE;
        (name, sqe, list)
    })
}

/// Data written through a new controller is not overwritten by a command in flight on the old one.
async fn long_command_then_disconnect(fixture: &Fixture, sqe: &Sqe, list: &[u8]) -> Outcome {
    const TEXT: [u8; 512] = [0xDA; 512];
    let last = LARGE_VOLUME_BLOCKS - 1;
    let (mut io, admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    io.send(&bytes::capsule(Digests::NONE, sqe, list)).await?;
    fixture.sleep(Duration::from_micros(200)).await;
    drop((io, admin));
    let mut host = Host::connect(&fixture.env, fixture.address, &identity(ATTACKER), Digests::NONE).await?;
    host.write(2, last, &TEXT).await?;
    fixture.sleep(Duration::from_secs(1)).await;
    if host.read(2, last, 1).await? == TEXT { Ok(()) } else { Err("newer data was overwritten".into()) }
}

/// Write data arrives after the volume was detached and its NSID reassigned to another volume.
async fn nsid_reassigned(fixture: &Fixture) -> Outcome {
    fixture.attach(Some(0));
    let (mut io, _admin, _) = prepare(fixture, Given::Io, Digests::NONE).await?;
    let mut write = bytes::io(opcode::WRITE, 1, 0, 32);
    write.nsid = ATTACHED.into();
    io.send(&bytes::capsule(Digests::NONE, &write, &[])).await?;
    let r2t: R2t = read(&io.expect().await?)?;
    fixture.attach(Some(1));
    io.send(&bytes::h2c_data(Digests::NONE, 1, r2t.ttag.get(), 0, &[0xEE; 32 * 512], true)).await?;
    let ended = io.finish(1, &[]).await?;
    fixture.attach(None);
    expect_status(&ended, 0, 0xB)
}

/// Limits a host to 1 IOPS and sends `reads` reads followed by a write, which is thus delayed by `reads`
/// seconds.
async fn throttled_write(
    fixture: &Fixture,
    host_identity: &Identity,
    kato_ms: u32,
    reads: u16,
) -> Result<(Raw, Raw), String> {
    let mut admin = Raw::open(&fixture.attackers, fixture.address).await?;
    admin.initialize(Digests::NONE).await?;
    let cntlid = admin.connect(0, 31, host_identity, 0xFFFF, kato_ms).await?.ok()?.cqe.dw0.get() as u16;
    admin.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
    let mut io =
        io_queue(&fixture.attackers, fixture.address, host_identity, cntlid, 1, 31, Digests::NONE).await?;
    fixture.limit(Some(host_identity));
    for cid in 0..reads {
        io.send(&bytes::capsule(Digests::NONE, &bytes::io(opcode::READ, cid, 0, 1), &[])).await?;
    }
    let mut write = bytes::io(opcode::WRITE, reads, 0, 1);
    write.sgl.identifier = SGL_IN_CAPSULE;
    io.send(&bytes::capsule(Digests::NONE, &write, &[0xEE; 512])).await?;
    fixture.sleep(Duration::from_millis(100)).await;
    Ok((admin, io))
}

/// The host sends late traffic, on its admin queue only. Its throttled write must still be executed.
async fn throttled_write_of_a_live_host(fixture: &Fixture) -> Outcome {
    let host_identity = identity(0xC3);
    let (mut admin, mut io) = throttled_write(fixture, &host_identity, 5000, 6).await?;
    fixture.sleep(Duration::from_secs(7)).await;
    if fixture.media()[0][0] == 0xEE {
        return Err("the write started while the host was unresponsive".into());
    }
    admin.command(&bytes::sqe(admin::KEEP_ALIVE, 2, 0), &[]).await?.ok()?;
    io.finish(6, &[]).await?.ok()?;
    fixture.limit(None);
    io.command(&bytes::io(opcode::WRITE_ZEROES, 7, 0, 1), &[]).await?.ok().map(drop)
}

/// The path to the host fails silently. The throttled write must not start, because the host may have retried
/// it on another path and written newer data since.
async fn throttled_write_of_an_unresponsive_host(
    fixture: &Fixture,
    kato_ms: u32,
    reads: u16,
    active_s: u64,
) -> Outcome {
    let host_identity = identity(0xC3);
    let (mut admin, io) = throttled_write(fixture, &host_identity, kato_ms, reads).await?;
    for _ in 0..active_s {
        admin.command(&bytes::sqe(admin::KEEP_ALIVE, 2, 0), &[]).await?.ok()?;
        fixture.sleep(Duration::from_secs(1)).await;
    }
    fixture.partition_attackers(true);
    fixture.sleep(Duration::from_secs(15)).await;
    fixture.partition_attackers(false);
    fixture.limit(None);
    drop((admin, io));
    Ok(())
}

/// Hosts send Asynchronous Event Requests and disconnect by FIN or RST, immediately or shortly after.
async fn aer_then_disconnect(fixture: &Fixture) -> Outcome {
    for round in 0..VANISHING_HOSTS {
        let (mut raw, _, _) = prepare(fixture, Given::Admin, Digests::NONE).await?;
        for cid in 0..1 + round as u16 % 6 {
            raw.send(&bytes::capsule(Digests::NONE, &bytes::sqe(admin::ASYNC_EVENT, cid, 0), &[])).await?;
        }
        fixture.sleep(Duration::from_micros(round as u64 % 7 * 50)).await;
        if round % 2 == 0 {
            raw.stream.reset();
        }
        drop(raw);
        if round % 8 == 7 {
            fixture.settle().await.map_err(|error| format!("after {round} hosts: {error}"))?;
        }
    }
    Ok(())
}
