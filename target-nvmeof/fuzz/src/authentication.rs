//! Fuzzes DH-HMAC-CHAP: the messages, the state machine of a queue, and the text formats of keys.
//!
//! Checks that decoded values survive encoding, and that only a reply computed from the key authenticates.

use ashlar_crypto::dhchap::{Challenge, Role, Transcript};
use ashlar_nvmeof::authentication::{Authenticator, Step};
use ashlar_nvmeof::view::{DhGroup, Dhchap, DhchapKey, DhchapKeys, Hash, TlsKey};
use ashlar_nvmeof::wire::authentication::{HostReply, Message, transaction_of};

use crate::script::{Script, push};

/// Sends the record as a message.
const SEND: u8 = 0;
/// Receives a message, with a 16-bit allocation length.
const RECEIVE: u8 = 1;
/// Answers the latest challenge with the key; bidirectionally unless the record is empty.
const ANSWER: u8 = 2;
/// Parses the record as a key.
const KEY: u8 = 3;
/// Bounds the time spent on exponentiations.
const RECORDS_MAX: usize = 32;

fn key(byte: u8) -> DhchapKey {
    DhchapKey::new(Some(Hash::Sha256), &[byte; 32]).expect("a valid length")
}

/// Runs one input.
pub fn run(data: &[u8]) {
    let current = DhchapKeys { host: key(1), controller: Some(key(2)) };
    let settings = Dhchap { current, previous: None, hash: Hash::Sha256, group: DhGroup::Null };
    let mut authenticator = Authenticator::new("host", "subsystem");
    let (mut script, mut received, mut used_key) = (Script::new(data), Vec::new(), false);
    // The challenges depend on the whole input, so that the fuzzer cannot learn a response.
    let seed = ashlar_codec::crc32c(data).to_le_bytes();
    for _ in 0..RECORDS_MAX {
        let (operation, record) = script.record();
        let step = match operation % 4 {
            SEND => {
                if let Ok(message) = Message::decode(record) {
                    assert_eq!(Message::decode(&message.encode(0)), Ok(message));
                }
                authenticator.send(record, Some(&settings))
            }
            RECEIVE => {
                let len = Script::new(record).short();
                let Ok((message, step)) = authenticator.receive(len.into(), Some(&settings)) else {
                    continue;
                };
                assert!(message.len() <= usize::from(len) && Message::decode(&message).is_ok());
                received = message;
                step
            }
            ANSWER => {
                let Some(reply) = answer(&received, !record.is_empty()) else { continue };
                used_key = true;
                authenticator.send(&reply, Some(&settings))
            }
            _ => {
                parse_keys(&String::from_utf8_lossy(record));
                continue;
            }
        };
        if step == Step::Compute {
            let job = authenticator.start_job(&mut |bytes| bytes.as_chunks_mut::<4>().0.fill(seed));
            authenticator.finish_job(job.run(), Some(&settings));
        }
        assert!(used_key || authenticator.proven_key().is_none());
    }
}

fn answer(received: &[u8], is_bidirectional: bool) -> Option<Vec<u8>> {
    let Ok(Message::Challenge { hash, challenge, public_value, .. }) = Message::decode(received) else {
        return None;
    };
    // With the private exponent 1, the host's value is the generator and the secret is the controller's value.
    let mut generator = vec![0; public_value.len()];
    if let Some(last) = generator.last_mut() {
        *last = 2;
    }
    let transaction = transaction_of(received);
    let transcript = Transcript {
        hash,
        transaction,
        host_nqn: "host",
        subsystem_nqn: "subsystem",
        shared_secret: &public_value,
    };
    let reply = HostReply {
        response: transcript.response(Role::Host, &key(1), &challenge),
        challenge: is_bidirectional.then(|| Challenge::generate(hash, &mut |bytes| bytes.fill(7))),
        public_value: generator,
    };
    Some(Message::Reply(reply).encode(transaction))
}

fn parse_keys(text: &str) {
    if let Ok(key) = DhchapKey::parse(text) {
        assert_eq!(key.to_text().as_str(), text.trim_ascii());
    }
    if let Ok(key) = TlsKey::parse(text) {
        assert_eq!(key.to_text().as_str(), text.trim_ascii());
    }
}

/// Returns the seed corpus, by file name.
#[must_use]
pub fn seeds() -> Vec<(String, Vec<u8>)> {
    let transactions = |group| {
        let mut script = Vec::new();
        for direction in [&[][..], &[1]] {
            push(
                &mut script,
                SEND,
                &Message::Negotiate { hashes: Hash::ALL.into(), groups: vec![group] }.encode(1),
            );
            push(&mut script, RECEIVE, &[0, 16]);
            push(&mut script, ANSWER, direction);
            push(&mut script, RECEIVE, &[0, 16]);
        }
        push(&mut script, SEND, &Message::Success2.encode(1));
        script
    };
    let (text, mut keys) = (key(1).to_text(), Vec::new());
    push(&mut keys, KEY, text.as_bytes());
    push(&mut keys, KEY, text.replace("DHHC", "NVMeTLSkey").as_bytes());
    vec![
        ("null".into(), transactions(DhGroup::Null)),
        ("ffdhe2048".into(), transactions(DhGroup::Ffdhe2048)),
        ("keys".into(), keys),
    ]
}
