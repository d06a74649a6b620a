//! NVMe/RDMA: bad private data, keys and lengths, hosts that stall or vanish, and the security policies. The witnesses
//! use TCP on the same reactors and volumes.

use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::rdma::RemoteMemory;
use ashlar_env::timeout::within;
use ashlar_nvmeof::transport::STALL_TIMEOUT;
use ashlar_nvmeof::transport::rdma::{CAPSULE_BYTES_MAX, PROBE_INTERVAL};
use ashlar_nvmeof::view::{DISCOVERY_NQN, DhchapKeys, TlsPolicy};
use ashlar_nvmeof::wire::rdma::KeyedSgl;
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, fabrics, io as opcode};
use ashlar_nvmeof::wire::{Cqe, Sqe, Status};
use ashlar_sim::SimEnv;
use ashlar_sim::rdma::{RdmaHost, Refused};
use ashlar_target_common::admission::EVICTION_AGE;
use zerocopy::{FromBytes, IntoBytes};

use super::authentication::{HOST, SUCCESS2, command, configure, keys, negotiate, reply_to, settings};
use super::fixture::{
    ATTACHED, ATTACKER, Fixture, Host, PROJECT_SUBSYSTEMS, TLS_SUBSYSTEM, identity, limits,
};
use super::scenarios::{Outcome, expect_status};
use crate::bytes::{self, Digests, Identity};
use crate::raw::{Done, RESPONSE_TIMEOUT};

const ANY_CONTROLLER: u16 = 0xFFFF;
const ENTRIES: u16 = 32;
const READ_DEPTH: u8 = 4;

/// A change that makes the address or the key of a region invalid.
type Edit = fn(&mut RemoteMemory);

/// Returns private data that starts with RECFMT, QID, HRQSIZE and HSQSIZE.
fn private_data(fields: [u16; 4]) -> Vec<u8> {
    [fields.map(u16::to_le_bytes).concat(), vec![0; 24]].concat()
}

/// Gives `sqe` a keyed SGL of the same length.
fn keyed(sqe: Sqe, memory: RemoteMemory) -> Sqe {
    Sqe { sgl: KeyedSgl { memory, length: sqe.sgl.length.get(), invalidate: true }.encode(), ..sqe }
}

fn enable() -> Sqe {
    bytes::property_set(1, 0x14, 0x46_0001)
}

/// The host's end of a connection.
struct Queue {
    env: SimEnv,
    host: RdmaHost,
}

impl Queue {
    async fn open(fixture: &Fixture, env: &SimEnv, qid: u16) -> Result<Self, String> {
        let request = private_data([0, qid, ENTRIES, ENTRIES - 1]);
        let connected = RdmaHost::connect(env, fixture.address, &request, READ_DEPTH).await;
        Ok(Self { env: env.clone(), host: connected.map_err(|refused| format!("{refused:?}"))?.0 })
    }

    /// Returns the admin queue and the I/O queue of a new controller.
    async fn pair(fixture: &Fixture, env: &SimEnv, names: &Identity) -> Result<(Self, Self), String> {
        let admin = Self::open(fixture, env, 0).await?;
        let cntlid = admin.connect(0, names, ANY_CONTROLLER).await?.ok()?.cqe.dw0.get() as u16;
        admin.command(enable(), &[]).await?.ok()?;
        let io = Self::open(fixture, env, 1).await?;
        io.connect(1, names, cntlid).await?.ok()?;
        Ok((admin, io))
    }

    async fn of_attacker(fixture: &Fixture) -> Result<(Self, Self), String> {
        Self::pair(fixture, &fixture.attackers, &identity(ATTACKER)).await
    }

    async fn connect(&self, qid: u16, names: &Identity, cntlid: u16) -> Result<Done, String> {
        self.command(bytes::connect(1, qid, ENTRIES - 1, 0), &bytes::connect_data(names, cntlid)).await
    }

    /// Sends `sqe` with a keyed SGL for memory that starts with `data`, and returns the key.
    fn submit(&self, sqe: Sqe, data: &[u8]) -> u32 {
        let mut contents = data.to_vec();
        contents.resize(sqe.sgl.length.get() as usize, 0xEE);
        let memory = self.host.register(contents);
        self.host.send(keyed(sqe, memory).as_bytes());
        memory.key
    }

    async fn response(&self) -> Result<Done, String> {
        let message = within(&self.env, RESPONSE_TIMEOUT, self.host.receive()).await;
        let message = message.ok_or("no response")?.ok_or("the connection has ended")?;
        let cqe = Cqe::read_from_bytes(&message.bytes).map_err(|_| "not a response")?;
        Ok(Done { cqe, data: Vec::new() })
    }

    async fn command(&self, sqe: Sqe, data: &[u8]) -> Result<Done, String> {
        let key = self.submit(sqe, data);
        let done = self.response().await?;
        let region = self.host.deregister(key).filter(|region| region.is_invalidated);
        Ok(Done { data: region.ok_or("the key is still valid")?.bytes, ..done })
    }

    async fn read(&self) -> Outcome {
        self.command(bytes::io(opcode::READ, 2, 0, 8), &[]).await?.ok().map(drop)
    }

    async fn expect_close(&self, after: Duration) -> Outcome {
        match within(&self.env, after + RESPONSE_TIMEOUT, self.host.receive()).await {
            Some(None) => Ok(()),
            other => Err(format!("{other:?} instead of a disconnect")),
        }
    }

    /// Returns true if both sides have proved their keys.
    async fn authenticate(&self, keys: &DhchapKeys) -> Result<bool, String> {
        let send = async |message: &[u8]| -> Outcome {
            let sqe = command(fabrics::AUTHENTICATION_SEND, message.len() as u32);
            self.command(sqe, message).await?.ok().map(drop)
        };
        let receive = async || -> Result<Vec<u8>, String> {
            Ok(self.command(command(fabrics::AUTHENTICATION_RECEIVE, 4096), &[]).await?.ok()?.data)
        };
        send(&negotiate()).await?;
        let (reply, expected) = reply_to(&receive().await?, keys);
        send(&reply).await?;
        if !receive().await?[16..].starts_with(&expected.ok_or("no controller key")?) {
            return Ok(false);
        }
        send(&SUCCESS2).await.map(|()| true)
    }
}

pub async fn requests(fixture: Fixture) -> Outcome {
    let fixture = &fixture.with_rdma().await;
    let reported = fixture.count_rdma_rejections();
    let good = private_data([0, 0, 32, 31]);
    let expect_rejection = async |request: &[u8], read_depth: u8, status: u8| -> Outcome {
        match RdmaHost::connect(&fixture.attackers, fixture.address, request, read_depth).await {
            Err(Refused::Rejected(data)) if data == [0, 0, status, 0] => Ok(()),
            other => Err(format!("{:?} instead of the status {status}", other.err())),
        }
    };
    for (name, request, read_depth, status) in [
        ("no private data", Vec::new(), 1, 1),
        ("short private data", good[..31].to_vec(), 1, 1),
        ("RECFMT 1", private_data([1, 0, 32, 31]), 1, 2),
        ("QID 65535", private_data([0, 0xFFFF, 32, 31]), 1, 3),
        ("HSQSIZE 65535", private_data([0, 1, 32, 0xFFFF]), 1, 4),
        ("HRQSIZE 0", private_data([0, 1, 0, 31]), 1, 5),
        ("no RDMA READ", good.clone(), 0, 7),
    ] {
        fixture.case(name, expect_rejection(&request, read_depth, status)).await?;
    }
    let silent = async {
        let mut queues = Vec::new();
        for _ in 0..limits().connections_max / 4 {
            queues.push(Queue::open(fixture, &fixture.attackers, 0).await?);
        }
        expect_rejection(&good, 1, 6).await?;
        for queue in &queues {
            queue.expect_close(limits().handshake_timeout).await?;
        }
        Ok(())
    };
    fixture.case("connections without a Connect", silent).await?;
    assert_eq!(reported.get(), 8, "each rejection is reported as one over RDMA");
    Ok(())
}

/// The strangers have the address of the hosts.
pub async fn strangers(fixture: Fixture) -> Outcome {
    let fixture = &fixture.with_rdma().await;
    let body = async {
        let (env, mut strangers) = (&fixture.attackers, Vec::new());
        for _ in 0..limits().connections_max / 4 {
            strangers.push(Queue::open(fixture, env, 0).await?);
        }
        let discovery = Identity { subsystem: DISCOVERY_NQN.to_owned(), ..identity(0xC2) };
        strangers[0].connect(0, &discovery, ANY_CONTROLLER).await?.ok()?;
        assert!(Queue::open(fixture, &fixture.env, 0).await.is_err(), "all addresses share the allowance");
        let mut tcp = Host::connect(env, fixture.address, &identity(0xC2), Digests::NONE).await?;
        tcp.read(1, 0, 8).await?;

        fixture.sleep(EVICTION_AGE + RESPONSE_TIMEOUT).await;
        let (_admin, io) = Queue::pair(fixture, env, &identity(0xC2)).await?;
        strangers[0].expect_close(Duration::ZERO).await?;
        assert!(!strangers[2].host.is_down(), "a newcomer evicts at most one");
        // The first takes the place that the host no longer needs.
        for _ in 0..3 {
            strangers.push(Queue::open(fixture, env, 0).await?);
        }
        // One on each reactor, and long before their time-out.
        strangers[1].expect_close(Duration::ZERO).await?;
        strangers[2].expect_close(Duration::ZERO).await?;
        io.read().await
    };
    fixture.case("connections without credentials", body).await
}

/// One project takes all the connections that it can. Another then connects, gets a new namespace, and does I/O.
pub async fn projects(fixture: Fixture) -> Outcome {
    let fixture = &fixture.with_rdma().await;
    fixture.has_projects.set(true);
    fixture.attach(None);
    let names = |project: usize, host: u8| Identity {
        subsystem: PROJECT_SUBSYSTEMS[project].to_owned(),
        ..identity(host)
    };
    let body = async {
        let mut held = Vec::new();
        let mut refusal = None;
        'hosts: for host in 0xD0..0xE0 {
            let mut cntlid = ANY_CONTROLLER;
            for qid in 0..=limits().io_queues_max {
                let queue = Queue::open(fixture, &fixture.attackers, qid).await?;
                let done = queue.connect(qid, &names(0, host), cntlid).await?;
                if !done.status().is_success() {
                    refusal = Some(done.status());
                    break 'hosts;
                }
                if qid == 0 {
                    cntlid = done.cqe.dw0.get() as u16;
                    queue.command(enable(), &[]).await?.ok()?;
                }
                held.push(queue);
            }
        }
        // The witnesses have 6 connections.
        let share = (limits().connections_max as usize - 6) / 2;
        assert_eq!((held.len(), refusal), (share, Some(Status::CONNECT_BUSY)));

        let (_admin, io) = Queue::pair(fixture, &fixture.env, &names(1, 0xC2)).await?;
        fixture.attach(Some(1));
        // These blocks are beyond those of the witnesses.
        let transfer = |direction| Sqe { nsid: ATTACHED.into(), ..bytes::io(direction, 1, 1 << 20, 8) };
        io.command(transfer(opcode::WRITE), &[7; 4096]).await?.ok()?;
        assert!(io.command(transfer(opcode::READ), &[]).await?.ok()?.data == [7; 4096]);
        assert!(held.iter().all(|queue| !queue.host.is_down()));
        fixture.attach(None);
        Ok(())
    };
    fixture.case("a project with many queues", body).await
}

pub async fn capsules(fixture: Fixture) -> Outcome {
    let fixture = &fixture.with_rdma().await;
    for len in [0, 63, CAPSULE_BYTES_MAX + 1] {
        let body = async {
            let (_admin, io) = Queue::of_attacker(fixture).await?;
            io.host.send(&vec![0; len]);
            io.expect_close(Duration::ZERO).await
        };
        fixture.case(&format!("a capsule of {len} bytes"), body).await?;
    }
    let edits: [(&str, Edit); 3] = [
        ("an unknown key", |memory| memory.key += 1),
        ("an address before its region", |memory| memory.address -= 1),
        ("a transfer beyond its region", |memory| memory.address += 1),
    ];
    for (name, edit) in edits {
        for direction in [opcode::READ, opcode::WRITE] {
            let body = async {
                let (admin, io) = Queue::of_attacker(fixture).await?;
                let mut memory = io.host.register(vec![0xEE; 4096]);
                edit(&mut memory);
                io.host.send(keyed(bytes::io(direction, 1, 0, 8), memory).as_bytes());
                io.expect_close(Duration::ZERO).await?;
                if admin.host.violation().is_some() { Err("another queue has failed".into()) } else { Ok(()) }
            };
            fixture.case(name, body).await?;
        }
    }
    let lengths = async {
        let (_admin, io) = Queue::of_attacker(fixture).await?;
        let mut write = bytes::io(opcode::WRITE, 1, 0, 8);
        io.host.send(write.as_bytes());
        expect_status(&io.response().await?, 0, Status::SGL_TYPE_INVALID.sc())?;
        write.sgl.identifier = SGL_IN_CAPSULE;
        io.host.send(&[write.as_bytes(), &[0xEE; 4095]].concat());
        expect_status(&io.response().await?, 0, Status::DATA_SGL_LENGTH_INVALID.sc())?;
        for length in [0_u32, 4095, 8192] {
            write.sgl.length = length.into();
            expect_status(&io.command(write, &[]).await?, 0, Status::DATA_SGL_LENGTH_INVALID.sc())?;
        }
        io.read().await
    };
    fixture.case("SGLs that do not match their command", lengths).await?;
    let flood = async {
        let (_admin, io) = Queue::of_attacker(fixture).await?;
        for cid in 0..8 * ENTRIES {
            io.submit(bytes::io(opcode::READ, cid, 0, 1), &[]);
        }
        for _ in 0..8 * ENTRIES {
            io.response().await?.ok()?;
        }
        Ok(())
    };
    fixture.case("more commands than the queue holds", flood).await
}

pub async fn disconnects(fixture: Fixture) -> Outcome {
    const CUTS: u32 = 40;
    let fixture = &fixture.with_rdma().await;
    let unchanged = fixture.media()[0][..64 << 10].to_vec();
    let session = async || -> Outcome {
        let (_admin, io) = Queue::of_attacker(fixture).await?;
        for cid in 0..8 {
            io.submit(
                bytes::io([opcode::READ, opcode::WRITE][usize::from(cid % 2)], cid, 0, 128),
                &unchanged,
            );
        }
        for _ in 0..8 {
            io.response().await?.ok()?;
        }
        Ok(())
    };
    let start = fixture.env.now();
    session().await?;
    let duration = fixture.env.now().since(start);
    for cut in 0..CUTS {
        let body = async { within(&fixture.env, duration * cut / CUTS, session()).await.unwrap_or(Ok(())) };
        fixture.case(&format!("a disconnect after {cut}/{CUTS} of a session"), body).await?;
    }

    for direction in [opcode::READ, opcode::WRITE] {
        let stalled = async {
            let (_admin, io) = Queue::of_attacker(fixture).await?;
            io.host.set_stalled(true);
            for cid in 0..ENTRIES / 2 {
                io.submit(bytes::io(direction, cid, 0, 256), &[]);
            }
            io.expect_close(STALL_TIMEOUT).await
        };
        fixture.case("a host that executes no transfers", stalled).await?;
    }

    let _vanished = Queue::of_attacker(fixture).await?;
    fixture.partition_attackers(true);
    let idle = async {
        let (_admin, io) = Queue::pair(fixture, &fixture.env, &identity(0xC2)).await?;
        fixture.sleep(PROBE_INTERVAL + STALL_TIMEOUT + RESPONSE_TIMEOUT).await;
        io.read().await
    };
    fixture.case("a vanished and an idle host, both without keep-alive", idle).await
}

pub async fn policies(fixture: Fixture) -> Outcome {
    let fixture = &fixture.with_rdma().await;
    let set_policy = |policy| {
        fixture.tls_policy.set(Some(policy));
        fixture.attach(None);
    };
    let tls = async {
        let names = Identity { subsystem: TLS_SUBSYSTEM.to_owned(), ..identity(ATTACKER) };
        set_policy(TlsPolicy::Optional);
        let (admin, io) = Queue::pair(fixture, &fixture.env, &names).await?;
        io.read().await?;
        set_policy(TlsPolicy::Required);
        admin.expect_close(Duration::ZERO).await?;
        io.expect_close(Duration::ZERO).await?;
        let late = Queue::open(fixture, &fixture.env, 0).await?;
        assert_eq!(late.connect(0, &names, ANY_CONTROLLER).await?.status(), Status::CONNECT_HOST);
        late.expect_close(Duration::ZERO).await
    };
    fixture.case("a target that requires TLS", tls).await?;

    configure(fixture, settings(1));
    for (generation, status) in [(1, Status::SUCCESS), (2, Status::AUTHENTICATION_REQUIRED)] {
        let body = async {
            let admin = Queue::open(fixture, &fixture.env, 0).await?;
            admin.connect(0, &identity(HOST), ANY_CONTROLLER).await?.ok()?;
            assert_eq!(admin.command(enable(), &[]).await?.status(), Status::AUTHENTICATION_REQUIRED);
            assert_eq!(admin.authenticate(&keys(generation)).await?, status.is_success());
            assert_eq!(admin.command(enable(), &[]).await?.status(), status);
            Ok(())
        };
        fixture.case(&format!("DH-HMAC-CHAP with the keys of generation {generation}"), body).await?;
    }
    Ok(())
}
