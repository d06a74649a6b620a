//! TLS: handshakes (N30a, N30d), identities (N30b), records (N30c), policies and key changes.

use std::time::Duration;

use ashlar_env::Clock;
use ashlar_nvmeof::view::{DISCOVERY_NQN, Hash, HostCredentials, TlsKey, TlsPolicy};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::io as opcode;
use ashlar_tls::Session;
use ashlar_tls::psk::{self, Derivation, Version};

use super::fixture::{self, Fixture, SUBSYSTEM, TLS_SUBSYSTEM};
use crate::bytes::{self, Digests, Identity};
use crate::raw::{RESPONSE_TIMEOUT, Raw, Received};
use crate::tunnel::Tunnel;

const HOST: u8 = 0xE1;
/// A host that has the same key.
const TWIN: u8 = 0xE2;
const KEYLESS: u8 = 0xE3;
/// The first block of namespace 1 after those of the cases and the witnesses.
const FREE_LBA: u64 = 4096;

type Outcome = Result<(), String>;

/// Odd keys are for SHA-256, even ones for SHA-384.
fn key(number: u8) -> TlsKey {
    let hash = if number % 2 == 1 { Hash::Sha256 } else { Hash::Sha384 };
    TlsKey::new(Some(hash), &vec![number; hash.digest_bytes()]).unwrap()
}

fn names(host: u8, subsystem: &str) -> Identity {
    Identity { subsystem: subsystem.to_owned(), ..fixture::identity(host) }
}

fn own() -> Identity {
    names(HOST, TLS_SUBSYSTEM)
}

fn configure(fixture: &Fixture, policy: TlsPolicy, keys: &[u8]) {
    fixture.tls_policy.set(Some(policy));
    for host in [HOST, TWIN] {
        let tls = keys.iter().copied().map(key).collect();
        fixture.set_credentials(host, HostCredentials { tls, ..HostCredentials::default() });
    }
}

fn client(names: &Identity, number: u8) -> Tunnel {
    let psk = psk::derive(&key(number), &names.host_nqn, &names.subsystem, Version::V0, Derivation::Legacy);
    Tunnel::new(Session::client(psk.unwrap()).unwrap())
}

/// Opens a connection, with TLS if there is a key, and exchanges ICReq and ICResp.
async fn open(fixture: &Fixture, names: &Identity, key: Option<u8>) -> Result<Raw, String> {
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    if let Some(key) = key {
        raw.secure(client(names, key)).await?;
    }
    raw.initialize(Digests::NONE).await?;
    Ok(raw)
}

async fn admin(fixture: &Fixture, names: &Identity, key: Option<u8>) -> Result<(Raw, u16), String> {
    let mut raw = open(fixture, names, key).await?;
    let cntlid = raw.connect(0, 31, names, 0xFFFF, 0).await?.ok()?.cqe.dw0.get() as u16;
    raw.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
    Ok((raw, cntlid))
}

/// Returns an admin queue and an I/O queue.
async fn queues(fixture: &Fixture, names: &Identity, key: Option<u8>) -> Result<[Raw; 2], String> {
    let (admin, cntlid) = admin(fixture, names, key).await?;
    let mut io = open(fixture, names, key).await?;
    io.connect(1, 127, names, cntlid, 0).await?.ok()?;
    Ok([admin, io])
}

async fn transfer(io: &mut Raw, blocks: u32) -> Outcome {
    let data: Vec<u8> = (0..blocks * 512).map(|at| ((at + blocks) % 251) as u8).collect();
    io.command(&bytes::io(opcode::WRITE, 1, FREE_LBA, blocks), &data).await?.ok()?;
    assert!(io.command(&bytes::io(opcode::READ, 2, FREE_LBA, blocks), &[]).await?.ok()?.data == data);
    Ok(())
}

async fn expect_closed(queues: impl IntoIterator<Item = Raw>) -> Outcome {
    for mut raw in queues {
        assert_eq!(raw.expect_close(RESPONSE_TIMEOUT).await?, Vec::<Vec<u8>>::new());
    }
    Ok(())
}

async fn expect_invalid_host(mut raw: Raw, names: &Identity) -> Outcome {
    assert_eq!(raw.connect(0, 31, names, 0xFFFF, 0).await?.status(), Status::CONNECT_HOST);
    expect_closed([raw]).await
}

/// Sends `hello`, expects a fatal alert and the end of the connection, and returns the alert's description.
async fn expect_alert(fixture: &Fixture, hello: &[u8]) -> Result<u8, String> {
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    raw.send(hello).await?;
    raw.expect_close(RESPONSE_TIMEOUT).await?;
    match raw.unread[..] {
        [21, 3, _, 0, 2, 2, description] => Ok(description),
        _ => Err(format!("no alert: {:?}", raw.unread)),
    }
}

pub async fn handshakes(fixture: Fixture) -> Outcome {
    let fixture = &fixture;
    configure(fixture, TlsPolicy::Required, &[1]);
    let refused = async {
        for (names, key) in
            [(own(), 2), (own(), 3), (names(KEYLESS, TLS_SUBSYSTEM), 1), (names(HOST, SUBSYSTEM), 1)]
        {
            expect_alert(fixture, &client(&names, key).handshake(&[])?).await?;
        }
        // TLS 1.2 with TLS_PSK_WITH_AES_128_GCM_SHA256.
        let old = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3][..], &[7; 32], &[0, 0, 2, 0, 0xA8, 1, 0]].concat();
        assert_eq!(expect_alert(fixture, &old).await?, 70, "protocol_version");
        open(fixture, &own(), Some(1)).await?;
        assert_eq!(fixture.tls_handshakes(), (1, 5));
        Ok(())
    };
    fixture.case("N30a: wrong keys, identities and versions", refused).await?;

    let mismatched = async {
        let discovery = names(HOST, DISCOVERY_NQN);
        for claimed in [names(TWIN, TLS_SUBSYSTEM), names(HOST, SUBSYSTEM), discovery.clone()] {
            expect_invalid_host(open(fixture, &own(), Some(1)).await?, &claimed).await?;
        }
        expect_invalid_host(open(fixture, &discovery, Some(1)).await?, &own()).await
    };
    fixture.case("N30b: Connect with other NQNs than the identity", mismatched).await?;

    let hello = client(&own(), 1).handshake(&[])?;
    for (len, drips) in [(0, false), (1, false), (20, true), (hello.len(), false)] {
        let stalled = async {
            let mut raw = Raw::open(&fixture.attackers, fixture.address).await?;
            let start = fixture.env.now();
            raw.send(&hello[..len]).await?;
            for at in len..len + 20 {
                if raw.expect_close(Duration::from_millis(900)).await.is_ok() {
                    break;
                }
                if drips {
                    raw.send(&hello[at..=at]).await?;
                }
            }
            let elapsed_ms = fixture.env.now().since(start).as_millis();
            assert!((9900..10_100).contains(&elapsed_ms), "{elapsed_ms} ms");
            Ok(())
        };
        fixture.case(&format!("N30d: a stall after {len} bytes"), stalled).await?;
    }

    let flood = async {
        let (start, wrong) = (fixture.env.now(), client(&own(), 3).handshake(&[])?);
        for _ in 0..20 {
            let mut flood = Vec::new();
            for _ in 0..6 {
                let mut raw = Raw::open(&fixture.attackers, fixture.address).await?;
                raw.send(&wrong).await?;
                flood.push(raw);
            }
            open(fixture, &own(), Some(1)).await?;
            expect_closed(flood).await?;
        }
        assert!(fixture.env.now().since(start) >= Duration::from_millis(138), "140 steps on two reactors");
        Ok(())
    };
    fixture.case("a flood of handshakes", flood).await
}

pub async fn records(fixture: Fixture) -> Outcome {
    let fixture = &fixture;
    configure(fixture, TlsPolicy::Required, &[1, 2]);
    let read =
        |cid, blocks| bytes::capsule(Digests::NONE, &bytes::io(opcode::READ, cid, FREE_LBA, blocks), &[]);
    for key in [1, 2] {
        let valid = async {
            let [_admin, mut io] = queues(fixture, &own(), Some(key)).await?;
            for blocks in [1, 32, 33, 256] {
                transfer(&mut io, blocks).await?;
            }
            for half in read(3, 1).chunks(36) {
                io.tunnel.as_mut().unwrap().session.update_keys();
                io.send(half).await?;
            }
            io.finish(3, &[]).await?.ok()?;
            io.bytewise = true;
            transfer(&mut io, 8).await
        };
        fixture.case("N30c: KeyUpdate within a PDU, and records of one byte", valid).await?;
    }

    type Attack = fn(&mut Tunnel, &[u8]) -> Vec<u8>;
    let attacks: [(&str, Attack); 6] = [
        ("a fatal alert", |tunnel, _| {
            tunnel.open(&[23, 3, 3, 0, 1, 0]);
            tunnel.seal(&[])
        }),
        ("close_notify", |tunnel, _| {
            tunnel.session.close(&mut tunnel.records);
            tunnel.seal(&[])
        }),
        ("plaintext", |_, rest| rest.to_vec()),
        ("a modified record", |tunnel, rest| {
            let mut records = tunnel.seal(rest);
            records[50] ^= 1;
            records
        }),
        ("a repeated record", |tunnel, rest| tunnel.seal(&rest[..rest.len() / 2]).repeat(2)),
        ("a flood of KeyUpdates", |tunnel, rest| {
            (0..100).for_each(|_| tunnel.session.update_keys());
            tunnel.seal(rest)
        }),
    ];
    for (name, attack) in attacks {
        let interrupted = async {
            let [_admin, mut io] = queues(fixture, &own(), Some(1)).await?;
            let mut sqe = bytes::io(opcode::WRITE, 1, 0, 1);
            sqe.sgl.identifier = ashlar_nvmeof::wire::sqe::SGL_IN_CAPSULE;
            let write = bytes::capsule(Digests::NONE, &sqe, &[0xEE; 512]);
            io.send(&write[..100]).await?;
            let records = attack(&mut io.tunnel.take().unwrap(), &write[100..]);
            io.send(&records).await?;
            io.expect_close(RESPONSE_TIMEOUT).await.map(drop)
        };
        fixture.case(&format!("N30c: {name} within a write"), interrupted).await?;
    }

    for (pause_s, is_served) in [(5, true), (40, false)] {
        let unread = async {
            let [_admin, mut io] = queues(fixture, &own(), Some(1)).await?;
            io.send(&(0..64).flat_map(|cid| read(cid, 256)).collect::<Vec<_>>()).await?;
            fixture.sleep(Duration::from_secs(pause_s)).await;
            let mut pdus = 0;
            while let Received::Pdu(_) = io.receive(RESPONSE_TIMEOUT).await {
                pdus += 1;
            }
            assert_eq!(pdus == 128, is_served, "{pdus} PDUs");
            Ok(())
        };
        fixture.case(&format!("replies that are not read for {pause_s} s"), unread).await?;
    }
    Ok(())
}

/// Returns the generation of the Discovery log page, and TREQ and SECTYPE of the subsystem.
async fn announcement(fixture: &Fixture, host: u8, key: Option<u8>) -> Result<(u8, [u8; 2]), String> {
    let (mut raw, _) = admin(fixture, &names(host, DISCOVERY_NQN), key).await?;
    let mut sqe = bytes::sqe(0x02, 2, 4096);
    sqe.cdw10 = (1023 << 16 | 0x70_u32).into();
    let page = raw.command(&sqe, &[]).await?.ok()?.data;
    let entry = page.chunks(1024).find(|entry| entry[256..].starts_with(TLS_SUBSYSTEM.as_bytes())).unwrap();
    Ok((page[0], [entry[3] & 3, entry[768]]))
}

pub async fn policies(fixture: Fixture) -> Outcome {
    let fixture = &fixture;
    for (policy, with_key, without_key) in [
        (TlsPolicy::Off, false, false),
        (TlsPolicy::Optional, true, false),
        (TlsPolicy::Required, true, true),
    ] {
        let enforced = async {
            configure(fixture, policy, &[1]);
            assert_eq!(queues(fixture, &own(), Some(1)).await.is_ok(), with_key);
            for (host, needs_tls) in [(HOST, with_key), (KEYLESS, without_key)] {
                let names = names(host, TLS_SUBSYSTEM);
                if needs_tls {
                    expect_invalid_host(open(fixture, &names, None).await?, &names).await?;
                } else {
                    transfer(&mut queues(fixture, &names, None).await?[1], 1).await?;
                }
                assert_eq!(
                    announcement(fixture, host, None).await?.1,
                    if needs_tls { [1, 2] } else { [0, 0] }
                );
            }
            assert_eq!(announcement(fixture, HOST, Some(1)).await?, announcement(fixture, HOST, None).await?);
            Ok(())
        };
        fixture.case(&format!("N30a: plaintext under the policy {policy:?}"), enforced).await?;
    }

    let weaker = async {
        configure(fixture, TlsPolicy::Optional, &[1, 3]);
        let (_admin, cntlid) = admin(fixture, &own(), Some(1)).await?;
        for (key, status) in [(None, Status::CONNECT_HOST), (Some(3), Status::CONNECT_PARAMETER)] {
            let mut io = open(fixture, &own(), key).await?;
            assert_eq!(io.connect(1, 127, &own(), cntlid, 0).await?.status(), status);
        }
        Ok(())
    };
    fixture.case("an I/O queue without the admin queue's key", weaker).await?;

    let tightened = async {
        configure(fixture, TlsPolicy::Optional, &[]);
        let before = announcement(fixture, HOST, None).await?.0;
        let plain = queues(fixture, &own(), None).await?;
        let mut keyless = queues(fixture, &names(KEYLESS, TLS_SUBSYSTEM), None).await?;
        configure(fixture, TlsPolicy::Optional, &[1]);
        assert_ne!(announcement(fixture, HOST, None).await?.0, before);
        expect_closed(plain).await?;
        transfer(&mut keyless[1], 1).await?;
        let mut secure = queues(fixture, &own(), Some(1)).await?;
        configure(fixture, TlsPolicy::Required, &[1]);
        expect_closed(keyless).await?;
        transfer(&mut secure[1], 1).await?;
        configure(fixture, TlsPolicy::Off, &[1]);
        expect_closed(secure).await
    };
    fixture.case("a first key, and changes of the policy", tightened).await?;

    let rotated = async {
        configure(fixture, TlsPolicy::Optional, &[1]);
        let mut old = queues(fixture, &own(), Some(1)).await?;
        configure(fixture, TlsPolicy::Optional, &[3, 1]);
        let mut new = queues(fixture, &own(), Some(3)).await?;
        transfer(&mut old[1], 1).await?;
        let reports = fixture.controllers().into_iter().filter(|report| report.tls);
        assert_eq!(reports.map(|report| report.uses_previous_tls_key).collect::<Vec<_>>(), [true, false]);
        let (discovery, _) = admin(fixture, &names(HOST, DISCOVERY_NQN), Some(1)).await?;
        let late = open(fixture, &own(), Some(1)).await?;
        configure(fixture, TlsPolicy::Optional, &[3]);
        expect_closed(old.into_iter().chain([discovery])).await?;
        expect_invalid_host(late, &own()).await?;
        expect_alert(fixture, &client(&own(), 1).handshake(&[])?).await?;
        transfer(&mut new[1], 1).await?;

        fixture.set_credentials(HOST, HostCredentials { unavailable: true, ..HostCredentials::default() });
        expect_closed(new).await?;
        expect_alert(fixture, &client(&own(), 3).handshake(&[])?).await?;
        assert!(admin(fixture, &own(), None).await.is_err());
        Ok(())
    };
    fixture.case("a rotation, and keys that become unavailable", rotated).await
}
