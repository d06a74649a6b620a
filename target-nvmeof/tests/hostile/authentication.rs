//! DH-HMAC-CHAP (N23 to N25). The host builds its messages by byte offsets, independently of the target's codec.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_crypto::dh::PrivateKey;
use ashlar_crypto::dhchap::{Challenge, Role, Transcript};
use ashlar_nvmeof::view::{DhGroup, Dhchap, DhchapKey, DhchapKeys, Hash, HostCredentials};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin, fabrics, io as opcode};
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_sim::SimEnv;

use super::fixture::{Fixture, SUBSYSTEM, admin_queue, identity, limits};
use super::scenarios::Outcome;
use crate::bytes::{self, Digests};
use crate::raw::{RESPONSE_TIMEOUT, Raw};

/// The host that has keys. The subsystem allows any host.
pub const HOST: u8 = 0xE1;
const ANY_CONTROLLER: u16 = 0xFFFF;
pub const SUCCESS2: [u8; 16] = [1, 4, 0, 0, 0x34, 0x12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const FAILURE2: [u8; 8] = [0, 0xF0, 0, 0, 0x34, 0x12, 1, 1];
const WRONG_CONTROLLER: &str = "wrong controller key";

/// A case's name, its change to a valid message, and the explanation of the failure.
type Row = (&'static str, fn(&mut Vec<u8>), u8);

pub fn keys(generation: u8) -> DhchapKeys {
    let key = |byte| DhchapKey::new(Hash::from_id(generation), &[byte; 32]).unwrap();
    DhchapKeys { host: key(generation), controller: Some(key(!generation)) }
}

fn one_way(generation: u8) -> DhchapKeys {
    DhchapKeys { controller: None, ..keys(generation) }
}

pub fn settings(generation: u8) -> Dhchap {
    Dhchap { current: keys(generation), previous: None, hash: Hash::Sha384, group: DhGroup::Ffdhe2048 }
}

pub fn configure(fixture: &Fixture, settings: Dhchap) {
    fixture.set_credentials(HOST, HostCredentials { dhchap: Some(settings), ..HostCredentials::default() });
}

fn failure(explanation: u8) -> Outcome {
    Err(format!("F {explanation:02}"))
}

pub fn command(of_type: u8, len: u32) -> Sqe {
    let mut sqe = bytes::fabrics(of_type, 0x77);
    (sqe.cdw10, sqe.cdw11, sqe.sgl.length) = (0xE901_0100.into(), len.into(), len.into());
    sqe
}

/// Returns the offer of Linux.
pub fn negotiate() -> Vec<u8> {
    let mut message = vec![0, 0, 0, 0, 0x34, 0x12, 0, 1, 1, 0, 3, 6, 1, 2, 3];
    message.resize(72, 0);
    message[42..48].copy_from_slice(&[0, 1, 2, 3, 4, 5]);
    message
}

/// Returns the reply to the message `challenge`, and the response that the controller owes.
pub fn reply_to(challenge: &[u8], keys: &DhchapKeys) -> (Vec<u8>, Option<Vec<u8>>) {
    let (hash, group) = (Hash::from_id(challenge[8]).unwrap(), DhGroup::from_id(challenge[9]).unwrap());
    let (c1, rest) = challenge[16..].split_at(challenge[6].into());
    let (value, padding) = rest.split_at(u16::from_le_bytes([challenge[10], challenge[11]]).into());
    assert!(padding.iter().all(|byte| *byte == 0));
    let private_key = PrivateKey::generate(group, &mut |bytes| bytes.fill(0x5A));
    let own_value = private_key.public_value().unwrap();
    let (secret, host_nqn) = (private_key.shared_secret(value).unwrap(), identity(HOST).host_nqn);
    let transcript = Transcript {
        hash,
        transaction: 0x1234,
        host_nqn: &host_nqn,
        subsystem_nqn: SUBSYSTEM,
        shared_secret: &secret,
    };
    let c1 =
        Challenge { sequence: u32::from_le_bytes(challenge[12..16].try_into().unwrap()), value: c1.to_vec() };
    let c2 = Challenge { sequence: 9, value: vec![0xC2; hash.digest_bytes()] };
    let mut reply = vec![1, 2, 0, 0, 0x34, 0x12, challenge[6], 0, u8::from(keys.controller.is_some()), 0];
    reply.extend([challenge[10], challenge[11], 9, 0, 0, 0]);
    reply.extend([transcript.response(Role::Host, &keys.host, &c1), c2.value.clone(), own_value].concat());
    (reply, keys.controller.as_ref().map(|key| transcript.response(Role::Controller, key, &c2)))
}

/// A queue whose Connect has succeeded.
struct Queue {
    raw: Raw,
    cntlid: u16,
}

impl Queue {
    async fn connect(fixture: &Fixture, env: &SimEnv, qid: u16, cntlid: u16) -> Result<Self, String> {
        let mut raw = Raw::open(env, fixture.address).await?;
        raw.initialize(if qid == 0 { Digests::NONE } else { Digests::BOTH }).await?;
        let dw0 = raw.connect(qid, 31, &identity(HOST), cntlid, 0).await?.ok()?.cqe.dw0.get();
        assert_eq!(dw0 >> 16, 0b10, "AUTHREQ");
        Ok(Self { raw, cntlid: dw0 as u16 })
    }

    async fn admin(fixture: &Fixture) -> Result<Self, String> {
        Self::connect(fixture, &fixture.env, 0, ANY_CONTROLLER).await
    }

    /// Returns the authenticated admin queue and I/O queue of a new controller.
    async fn pair(fixture: &Fixture, keys: &DhchapKeys) -> Result<(Self, Self), String> {
        let mut admin = Self::admin(fixture).await?;
        admin.authenticate(keys).await?;
        admin.raw.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
        let mut io = Self::connect(fixture, &fixture.env, 1, admin.cntlid).await?;
        io.authenticate(keys).await?;
        io.read().await?;
        Ok((admin, io))
    }

    /// Sends a short message in the capsule, and a long one by R2T.
    async fn send(&mut self, message: &[u8]) -> Outcome {
        let mut sqe = command(fabrics::AUTHENTICATION_SEND, message.len() as u32);
        if message.len() < 512 {
            sqe.sgl.identifier = SGL_IN_CAPSULE;
        }
        self.raw.command(&sqe, message).await?.ok().map(drop)
    }

    async fn receive(&mut self) -> Result<Vec<u8>, String> {
        let message =
            self.raw.command(&command(fabrics::AUTHENTICATION_RECEIVE, 4096), &[]).await?.ok()?.data;
        if let [0, 0xF1, 0, 0, _, _, 1, explanation, ..] = message[..] {
            failure(explanation)?;
        }
        assert_eq!(message[4..6], [0x34, 0x12]);
        Ok(message)
    }

    async fn exchange(&mut self, message: &[u8]) -> Result<Vec<u8>, String> {
        self.send(message).await?;
        self.receive().await
    }

    async fn authenticate(&mut self, keys: &DhchapKeys) -> Outcome {
        let challenge = self.exchange(&negotiate()).await?;
        self.answer(&challenge, keys).await
    }

    async fn answer(&mut self, challenge: &[u8], keys: &DhchapKeys) -> Outcome {
        let (reply, expected) = reply_to(challenge, keys);
        let success = self.exchange(&reply).await?;
        assert_eq!(success[..9], [1, 3, 0, 0, 0x34, 0x12, challenge[6], 0, u8::from(expected.is_some())]);
        match expected {
            None => Ok(()),
            Some(response) if success[16..].starts_with(&response) => self.send(&SUCCESS2).await,
            Some(_) => self.send(&FAILURE2).await.and(Err(WRONG_CONTROLLER.to_owned())),
        }
    }

    async fn read(&mut self) -> Outcome {
        self.raw.command(&bytes::io(opcode::READ, 2, 0, 8), &[]).await?.ok().map(drop)
    }

    async fn expect_commands_refused(&mut self) -> Outcome {
        for sqe in [
            bytes::property_set(1, 0x14, 0x46_0001),
            bytes::property_get(1, 0x1C, false),
            bytes::sqe(admin::IDENTIFY, 1, 4096),
            bytes::sqe(admin::KEEP_ALIVE, 1, 0),
            bytes::connect(1, 0, 31, 0),
            bytes::io(opcode::READ, 1, 0, 2),
            bytes::io(opcode::WRITE, 1, 0, 2),
        ] {
            assert_eq!(
                self.raw.command(&sqe, &[0xEE; 1024]).await?.status(),
                Status::AUTHENTICATION_REQUIRED
            );
        }
        Ok(())
    }

    /// Checks that `message` fails the transaction, and that nothing revives the queue.
    async fn expect_failure(mut self, message: &[u8], explanation: u8) -> Outcome {
        for message in [message, &SUCCESS2, &negotiate()] {
            let outcome = self.exchange(message).await.map(drop);
            if outcome != failure(explanation) {
                return Err(format!("{outcome:?} instead of F {explanation:02}"));
            }
        }
        self.expect_commands_refused().await
    }

    async fn expect_close(mut self) -> Outcome {
        self.raw.expect_close(RESPONSE_TIMEOUT).await.map(drop)
    }
}

pub async fn parameters(fixture: Fixture) -> Outcome {
    for (group, hash) in DhGroup::ALL.into_iter().zip(Hash::ALL.into_iter().cycle()) {
        configure(&fixture, Dhchap { hash, group, ..settings(1) });
        let body = async {
            let (_admin, mut io) = Queue::pair(&fixture, &keys(1)).await?;
            let challenge = io.exchange(&negotiate()).await?;
            assert_eq!(challenge[8..10], [hash as u8, group as u8]);
            io.answer(&challenge, &one_way(1)).await
        };
        fixture.case(&format!("{hash:?} with {group:?}"), body).await?;
    }
    assert_eq!(fixture.authentication_failures(), 0);
    Ok(())
}

const OFFERS: &[Row] = &[
    ("N23: one byte", |message| message.truncate(1), 6),
    ("N23: truncated", |message| message.truncate(71), 6),
    ("N23: HALEN 31", |message| message[10] = 31, 6),
    ("N23: HALEN 255", |message| message[10] = 255, 6),
    ("N23: DHLEN 255", |message| message[11] = 255, 6),
    ("N23: NAPD 0", |message| message[7] = 0, 6),
    ("N23: NAPD 255", |message| message[7] = 255, 6),
    ("another protocol", |message| message[8] = 2, 2),
    ("concatenation", |message| message[6] = 2, 3),
    ("downgrade to SHA-256", |message| message[10] = 1, 4),
    ("unknown hashes", |message| message[12..15].fill(9), 4),
    ("downgrade to the null group", |message| message[11] = 1, 5),
    ("N24b: Success2 first", |message| *message = SUCCESS2.to_vec(), 7),
    ("unknown message", |message| message[1] = 0x55, 7),
];

/// R1 is at byte 16, C2 at 64, and the Diffie-Hellman value at 112.
const REPLIES: &[Row] = &[
    ("wrong response", |message| message[63] ^= 1, 1),
    ("substituted value", |message| message[200] ^= 1, 1),
    ("N24a: HL 0", |message| message[6] = 0, 6),
    ("N24a: HL of SHA-256", |message| message[6] = 32, 6),
    ("N24a: DHVLEN beyond TL", |message| message[11] = 0xFF, 6),
    ("N24a: DHVLEN 0", |message| message[11] = 0, 6),
    ("N24a: value 0", |message| message[112..].fill(0), 6),
    ("N24a: value 1", |message| set_value(message, &[0; 256], 1), 6),
    ("N24a: value p - 1", |message| set_value(message, &DhGroup::Ffdhe2048.prime().unwrap(), 0xFE), 6),
    ("N24a: value above p", |message| message[112..].fill(0xFF), 6),
    ("N24b: stale T_ID", |message| message[4] -= 1, 6),
    ("N24b: Success2 without a reply", |message| *message = SUCCESS2.to_vec(), 7),
    ("N24d: a second Negotiate", |message| *message = negotiate(), 7),
];

fn set_value(reply: &mut [u8], value: &[u8], last_byte: u8) {
    reply[112..].copy_from_slice(value);
    reply[367] = last_byte;
}

pub async fn messages(fixture: Fixture) -> Outcome {
    configure(&fixture, settings(1));
    for (name, edit, explanation) in OFFERS {
        let mut message = negotiate();
        edit(&mut message);
        fixture.case(name, Queue::admin(&fixture).await?.expect_failure(&message, *explanation)).await?;
    }
    let mut seen = BTreeSet::new();
    for (name, edit, explanation) in REPLIES {
        let mut queue = Queue::admin(&fixture).await?;
        let challenge = queue.exchange(&negotiate()).await?;
        assert!(
            seen.insert(challenge[16..64].to_vec()) && seen.insert(challenge[64..].to_vec()),
            "not fresh"
        );
        let (mut message, _) = reply_to(&challenge, &keys(1));
        edit(&mut message);
        fixture.case(name, queue.expect_failure(&message, *explanation)).await?;
    }
    assert_eq!(fixture.authentication_failures(), (OFFERS.len() + REPLIES.len()) as u64);
    fixture.case("N24c: lengths", lengths(&fixture)).await?;
    configure(&fixture, Dhchap { group: DhGroup::Null, ..settings(1) });
    fixture.case("replay and reflection", replay_and_reflection(&fixture)).await?;
    configure(&fixture, Dhchap { current: one_way(1), ..settings(1) });
    assert_eq!(Queue::admin(&fixture).await?.authenticate(&keys(1)).await, failure(1), "no controller key");
    assert_eq!(Queue::admin(&fixture).await?.receive().await.map(drop), failure(7), "Receive first");
    Ok(())
}

async fn lengths(fixture: &Fixture) -> Outcome {
    let mut queue = Queue::admin(fixture).await?;
    queue.send(&negotiate()).await?;
    let receives = [0, 15, 319, u32::MAX].map(|len| command(fabrics::AUTHENTICATION_RECEIVE, len));
    let sends = [0, 4097, u32::MAX].map(|len| command(fabrics::AUTHENTICATION_SEND, len));
    let other_protocol = Sqe { cdw10: 0xEA01_0100.into(), ..command(fabrics::AUTHENTICATION_RECEIVE, 4096) };
    for sqe in receives.into_iter().chain(sends).chain([other_protocol]) {
        assert_eq!(queue.raw.command(&sqe, &[]).await?.status(), Status::INVALID_FIELD);
    }
    let challenge = queue.receive().await?;
    queue.answer(&challenge, &keys(1)).await
}

async fn replay_and_reflection(fixture: &Fixture) -> Outcome {
    let (mut host, mut intruder) = (Queue::admin(fixture).await?, Queue::admin(fixture).await?);
    let (recorded, _) = reply_to(&host.exchange(&negotiate()).await?, &keys(1));
    host.exchange(&recorded).await?;
    intruder.exchange(&negotiate()).await?;
    intruder.expect_failure(&recorded, 1).await?;

    let mut queue = Queue::admin(fixture).await?;
    let challenge = queue.exchange(&negotiate()).await?;
    let (mut reflected, _) = reply_to(&challenge, &keys(1));
    reflected[64..112].copy_from_slice(&challenge[16..64]);
    queue.expect_failure(&reflected, 6).await?;

    let swapped = DhchapKeys { host: keys(1).controller.unwrap(), controller: None };
    assert_eq!(Queue::admin(fixture).await?.authenticate(&swapped).await, failure(1));
    Ok(())
}

pub async fn intruders(fixture: Fixture) -> Outcome {
    configure(&fixture, settings(1));
    fixture.case("N25: an I/O queue that skips authentication", squatter(&fixture)).await?;
    fixture.case("a reset during authentication", reset(&fixture)).await?;
    fixture.case("N24d: stalls at each step", stalls(&fixture)).await?;
    let flood = async {
        for _ in 0..50 {
            let mut queue = Queue::admin(&fixture).await?;
            let mut sqe = command(fabrics::AUTHENTICATION_SEND, 72);
            sqe.sgl.identifier = SGL_IN_CAPSULE;
            queue.raw.send(&bytes::capsule(Digests::NONE, &sqe, &negotiate()).repeat(20)).await?;
        }
        Queue::pair(&fixture, &one_way(1)).await.map(drop)
    };
    fixture.case("N24d: floods and disconnects", flood).await
}

async fn squatter(fixture: &Fixture) -> Outcome {
    let (admin, mut first) = Queue::pair(fixture, &keys(1)).await?;
    let mut intruder = Queue::connect(fixture, &fixture.attackers, 2, admin.cntlid).await?;
    intruder.expect_commands_refused().await?;
    let mut second = Queue::connect(fixture, &fixture.env, 2, admin.cntlid).await?;
    second.authenticate(&keys(1)).await?;
    assert_eq!(intruder.authenticate(&keys(2)).await, failure(1));
    intruder.expect_commands_refused().await?;
    intruder.raw.expect_close(limits().handshake_timeout + RESPONSE_TIMEOUT).await?;
    fixture.sleep(RESPONSE_TIMEOUT).await;
    first.read().await?;
    second.read().await
}

async fn reset(fixture: &Fixture) -> Outcome {
    let (mut admin, _) = Queue::pair(fixture, &keys(1)).await?;
    let mut late = Queue::connect(fixture, &fixture.env, 2, admin.cntlid).await?;
    for configuration in [0, 0x46_0001] {
        admin.raw.command(&bytes::property_set(1, 0x14, configuration), &[]).await?.ok()?;
    }
    assert!(late.authenticate(&keys(1)).await.is_err());
    late.expect_close().await
}

async fn stalls(fixture: &Fixture) -> Outcome {
    let (controllers, mut stalled) = (fixture.controllers().len(), Vec::new());
    for number in 0..limits().unauthenticated_per_address_max {
        let mut queue = Queue::connect(fixture, &fixture.attackers, 0, ANY_CONTROLLER).await?;
        if number % 3 > 0 {
            let (reply, _) = reply_to(&queue.exchange(&negotiate()).await?, &keys(1));
            if number % 3 > 1 {
                queue.exchange(&reply).await?;
            }
        }
        stalled.push(queue);
    }
    assert!(Queue::connect(fixture, &fixture.attackers, 0, ANY_CONTROLLER).await.is_err());
    assert_eq!(fixture.controllers().len(), controllers);
    let (_admin, mut io) = Queue::pair(fixture, &keys(1)).await?;
    // Traffic does not extend the timeout.
    fixture.sleep(limits().handshake_timeout - Duration::from_secs(2)).await;
    for queue in &mut stalled {
        queue.expect_commands_refused().await?;
    }
    fixture.sleep(Duration::from_secs(3)).await;
    for queue in stalled {
        queue.expect_close().await?;
    }
    io.read().await
}

pub async fn key_changes(fixture: Fixture) -> Outcome {
    let (mut keyless, _) = admin_queue(&fixture.env, fixture.address, &identity(HOST), Digests::NONE).await?;
    configure(&fixture, settings(1));
    keyless.expect_close(RESPONSE_TIMEOUT).await?;
    fixture.case("rotation", rotation(&fixture)).await?;
    fixture.case("revocation", revocation(&fixture)).await
}

async fn rotation(fixture: &Fixture) -> Outcome {
    let outdated = || fixture.controllers().iter().filter(|it| it.uses_previous_key).count();
    let (mut admin, mut io) = Queue::pair(fixture, &keys(1)).await?;
    assert_eq!(admin.authenticate(&keys(2)).await, failure(1), "the host is ahead of this node");
    configure(fixture, Dhchap { previous: Some(keys(1)), ..settings(2) });
    let (mut other_admin, forgotten_io) = Queue::pair(fixture, &keys(1)).await?;
    other_admin.authenticate(&keys(2)).await?;

    // Linux authenticates after each of its two keys is replaced.
    let halfway = DhchapKeys { host: keys(2).host, ..keys(1) };
    assert_eq!(admin.authenticate(&halfway).await, Err(WRONG_CONTROLLER.to_owned()));
    assert_eq!(outdated(), 2);
    admin.authenticate(&keys(2)).await?;

    // A write is outstanding throughout the transaction, and a read runs in the middle of it.
    let data = fixture.media()[0][..4096].to_vec();
    io.raw.send(&bytes::capsule(Digests::BOTH, &bytes::io(opcode::WRITE, 5, 0, 8), &[])).await?;
    let r2t = io.raw.expect().await?;
    let challenge = io.exchange(&negotiate()).await?;
    io.read().await?;
    io.answer(&challenge, &keys(2)).await?;
    let tag = u16::from_le_bytes([r2t[10], r2t[11]]);
    io.raw.send(&bytes::h2c_data(Digests::BOTH, 5, tag, 0, &data, true)).await?;
    io.raw.finish(5, &[]).await?.ok()?;
    assert_eq!(outdated(), 1);

    configure(fixture, settings(2));
    forgotten_io.expect_close().await?;
    assert_eq!(Queue::admin(fixture).await?.authenticate(&keys(1)).await, failure(1));
    io.read().await
}

async fn revocation(fixture: &Fixture) -> Outcome {
    let (_admin, io) = Queue::pair(fixture, &keys(2)).await?;
    let mut almost = Queue::admin(fixture).await?;
    let (reply, _) = reply_to(&almost.exchange(&negotiate()).await?, &keys(2));
    almost.exchange(&reply).await?;
    configure(fixture, settings(3));
    io.expect_close().await?;
    almost.expect_failure(&SUCCESS2, 1).await?;

    let (_admin, mut io) = Queue::pair(fixture, &keys(3)).await?;
    fixture.set_credentials(HOST, HostCredentials::default());
    io.read().await?;
    fixture.set_credentials(HOST, HostCredentials { unavailable: true, ..HostCredentials::default() });
    io.expect_close().await?;
    let mut raw = Raw::open(&fixture.env, fixture.address).await?;
    raw.initialize(Digests::NONE).await?;
    assert_eq!(
        raw.connect(0, 31, &identity(HOST), ANY_CONTROLLER, 0).await?.status(),
        Status::INTERNAL_ERROR
    );
    Ok(())
}
