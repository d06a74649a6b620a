//! Fuzzes the target's end of TLS: hellos, identities, and the records of an established session.

use ashlar_nvmeof::view::TlsKey;
use ashlar_tls::psk::{self, Derivation, Psk, Version};
use ashlar_tls::{Acceptance, Session, accept};

use crate::script::{Script, push};
use crate::tunnel::Tunnel;

const HELLO: u8 = 0;
const IDENTITY: u8 = 1;
const DATA: u8 = 2;
const KEY_UPDATE: u8 = 3;
const FORGERY: u8 = 4;
const DELIVERY: u8 = 5;

fn key(byte: u8) -> TlsKey {
    TlsKey::new(None, &[byte; 32]).expect("a valid length")
}

fn psk(byte: u8) -> Psk {
    psk::derive(&key(byte), "nqn.host", "nqn.target", Version::V0, Derivation::Standard).expect("short names")
}

fn new_client(psk: Psk) -> (Tunnel, Vec<u8>) {
    let mut client = Tunnel::new(Session::client(psk).expect("libssl works"));
    let hello = client.handshake(&[]).unwrap_or_default();
    (client, hello)
}

/// Runs a script.
///
/// # Panics
/// If a hello without the key is accepted, or the server does not receive what the client has written.
pub fn run(input: &[u8]) {
    let keys = [key(1)];
    let examine = |hello: &[u8]| accept(hello, &|_, _| &keys);
    let (mut client, hello) = new_client(psk(1));
    let Acceptance::Accepted(server, _) = examine(&hello) else { panic!("the valid hello is refused") };
    let mut server = Tunnel::new(*server);
    let finished = server.handshake(&[]).and_then(|reply| client.handshake(&reply));
    finished.and_then(|finished| server.handshake(&finished)).expect("a valid handshake");

    let (mut written, mut in_transit, mut received) = (Vec::<u8>::new(), Vec::<u8>::new(), Vec::<u8>::new());
    let (mut script, mut is_forged, mut key_updates) = (Script::new(input), false, 0);
    for _ in 0..100 {
        if script.is_at_end() {
            break;
        }
        let (operation, bytes) = script.record();
        match operation % (DELIVERY + 1) {
            HELLO => assert!(!matches!(examine(bytes), Acceptance::Accepted(..))),
            IDENTITY => {
                let (_, hello) =
                    new_client(Psk { identity: String::from_utf8_lossy(bytes).into(), ..psk(2) });
                assert!(!matches!(examine(&hello), Acceptance::Accepted(..)));
            }
            DATA => {
                let data = bytes.repeat(usize::from(operation / 16) + 1);
                in_transit.extend(client.seal(&data));
                written.extend(data);
            }
            KEY_UPDATE => {
                client.session.update_keys();
                key_updates += 1;
            }
            FORGERY => {
                in_transit.extend(bytes);
                is_forged = true;
            }
            _ => {
                let len = usize::from(Script::new(bytes).short()).min(in_transit.len());
                received.extend(server.open(in_transit.drain(..len).as_slice()));
            }
        }
    }
    received.extend(server.open(&in_transit));
    assert!(written.starts_with(&received));
    assert!(is_forged || key_updates > 32 || received.len() == written.len());
}

/// Returns the seed corpus.
#[must_use]
pub fn seeds() -> Vec<(String, Vec<u8>)> {
    let seed = |name: &str, records: &[(u8, &[u8])]| {
        let mut script = Vec::new();
        records.iter().for_each(|(operation, bytes)| push(&mut script, *operation, bytes));
        (name.to_owned(), script)
    };
    vec![
        seed("hello", &[(HELLO, &new_client(psk(2)).1)]),
        seed("identities", &[(IDENTITY, b"NVMe0R01 a b"), (IDENTITY, b"NVMe1R02 a b AAAA")]),
        seed("records", &[(DATA + 240, &[7; 1100]), (DELIVERY, &[3]), (KEY_UPDATE, &[]), (DATA, b"data")]),
        seed("forgery", &[(DATA, b"data"), (FORGERY, &[21, 3, 3, 0, 2, 1, 0]), (DATA, b"data")]),
    ]
}
