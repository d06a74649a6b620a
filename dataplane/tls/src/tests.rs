//! Derivations against libnvme, and sessions over an in-memory wire.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::rc::Rc;

use ashlar_crypto::interchange::{Hash, TlsKey};
use openssl::ssl::SslVersion;

use crate::psk::{self, Derivation, Psk, Suite, Version};
use crate::{Acceptance, HELLO_BYTES_MAX, Peer, Session, accept, libssl};

const HOST: &str = "nqn.host";
const TARGET: &str = "nqn.target";
const HASHES: [Option<Hash>; 3] = [None, Some(Hash::Sha256), Some(Hash::Sha384)];

fn key(hash: Option<Hash>, first: u8) -> TlsKey {
    TlsKey::new(hash, &(first..).take(hash.map_or(32, Hash::digest_bytes)).collect::<Vec<_>>()).unwrap()
}

fn standard(key: &TlsKey) -> Psk {
    psk::derive(key, HOST, TARGET, Version::V0, Derivation::Standard).unwrap()
}

/// One end of a wire, which holds at most `capacity_bytes` of its output.
struct End {
    input: Rc<RefCell<VecDeque<u8>>>,
    output: Rc<RefCell<VecDeque<u8>>>,
    capacity_bytes: usize,
}

fn wire() -> (End, End) {
    let near = End { input: Rc::default(), output: Rc::default(), capacity_bytes: usize::MAX };
    (End { input: Rc::clone(&near.output), output: Rc::clone(&near.input), capacity_bytes: usize::MAX }, near)
}

impl Read for End {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut input = self.input.borrow_mut();
        if input.is_empty() { Err(ErrorKind::WouldBlock.into()) } else { input.read(buf) }
    }
}

impl Write for End {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let mut output = self.output.borrow_mut();
        match buf.len().min(self.capacity_bytes - output.len()) {
            0 => Err(ErrorKind::WouldBlock.into()),
            len => output.write(&buf[..len]),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Side(Session, End);

impl Side {
    fn write(&mut self, bytes: &[u8]) {
        assert_eq!(self.0.write(&mut self.1, &[IoSlice::new(bytes)]).unwrap(), bytes.len());
    }

    fn read(&mut self) -> Result<Vec<u8>, ErrorKind> {
        let mut bytes = vec![0; 10_000];
        let (first, second) = bytes.split_at_mut(7);
        let len = self.0.read(&mut self.1, &mut [IoSliceMut::new(first), IoSliceMut::new(second)]);
        bytes.truncate(len.map_err(|error| error.kind())?);
        Ok(bytes)
    }
}

fn hello(client: &Session) -> Vec<u8> {
    client.stream.get_ref().unsent().to_vec()
}

fn connect(mut client: Session, keys: &[TlsKey]) -> (Side, Side, Peer) {
    let (mut near, mut far) = wire();
    client.handshake(&mut near).unwrap_err();
    let Acceptance::Accepted(mut server, peer) = accept(&Vec::from(far.input.take()), &|_, _| keys) else {
        panic!("the hello was not accepted")
    };
    for _ in 0..3 {
        let _ = (server.handshake(&mut far), client.handshake(&mut near));
    }
    assert!(client.is_established() && server.is_established());
    assert!(near.input.borrow().is_empty() && !client.has_input(), "Linux cannot handle tickets");
    (Side(client, near), Side(*server, far), peer)
}

fn pair() -> (Side, Side) {
    let keys = [key(None, 0)];
    let (client, server, _) = connect(Session::client(standard(&keys[0])).unwrap(), &keys);
    (client, server)
}

fn alert(hello: &[u8], keys: &[TlsKey]) -> Vec<u8> {
    let Acceptance::Refused { alert, .. } = accept(hello, &|_, _| keys) else { panic!("not refused") };
    assert_eq!((alert.len(), alert[0], alert[5]), (7, 21, 2), "one fatal alert");
    alert
}

/// The first bytes of what libnvme 1.13 (through `nvme check-tls-key --insert`) and 1.16.2 derive from these keys.
#[test]
fn derivations_match_libnvme() {
    let legacy = [[0x7e92_a115, 0xc8b3_2c63], [0xaabc_6c0b, 0xad4d_76d7], [0x67a2_d0cb, 0x6f82_d0e4_u32]];
    let current = [[0xd968_fe4a, 0x29ac_badd], [0xcb6d_0c93, 0x579f_481c], [0xadf3_f2f7, 0x99e8_1682]];
    for (derivation, expected) in [(Derivation::Legacy, legacy), (Derivation::Standard, current)] {
        for (hash, expected) in HASHES.into_iter().zip(expected) {
            for (version, expected) in [Version::V0, Version::V1].into_iter().zip(expected) {
                let psk = psk::derive(&key(hash, 0), HOST, TARGET, version, derivation).unwrap();
                assert_eq!(psk.secret[..4], expected.to_be_bytes(), "{derivation:?}, {}", psk.identity);
            }
        }
    }
    let psk = psk::derive(&key(HASHES[1], 0), HOST, TARGET, Version::V1, Derivation::Legacy).unwrap();
    assert_eq!(psk.identity, "NVMe1R01 nqn.host nqn.target vkP7KipljW8J9qiEc78cVP88LfAfL7tIRUTq1563X6U=");
}

#[test]
fn every_key_is_accepted_in_every_form() {
    for hash in HASHES {
        let keys = [key(hash, 0), key(hash, 1)];
        for version in [Version::V0, Version::V1] {
            for derivation in [Derivation::Standard, Derivation::Legacy] {
                for key in &keys {
                    let psk = psk::derive(key, HOST, TARGET, version, derivation).unwrap();
                    let (client, _, peer) = connect(Session::client(psk).unwrap(), &keys);
                    assert_eq!(
                        peer,
                        Peer { host_nqn: HOST.into(), subsystem_nqn: TARGET.into(), key: key.clone() }
                    );
                    let suite = client.0.stream.ssl().current_cipher().unwrap().name();
                    assert_eq!(suite.ends_with("SHA384"), hash == Some(Hash::Sha384));
                }
            }
        }
    }
}

#[test]
fn a_long_key_may_be_bound_to_sha_256() {
    let keys = [key(HASHES[2], 0)];
    connect(Session::client(Psk { suite: Suite::ChaCha20, ..standard(&keys[0]) }).unwrap(), &keys);
}

#[test]
fn the_longest_names_need_version_1() {
    let (keys, name) = ([key(HASHES[2], 0)], "n".repeat(223));
    let derive = |version| psk::derive(&keys[0], &name, &name, version, Derivation::Standard);
    assert!(derive(Version::V0).is_none());
    connect(Session::client(derive(Version::V1).unwrap()).unwrap(), &keys);
}

#[test]
fn a_wrong_key_looks_like_an_unknown_host() {
    let hello = hello(&Session::client(standard(&key(None, 0))).unwrap());
    assert_eq!(alert(&hello, &[key(None, 1)]), alert(&hello, &[]));
}

#[test]
fn downgrades_are_refused() {
    let keys = [key(HASHES[2], 0)];
    let mut old = libssl::connection(None).unwrap();
    old.set_connect_state();
    old.set_min_proto_version(Some(SslVersion::TLS1_2)).unwrap();
    old.set_max_proto_version(Some(SslVersion::TLS1_2)).unwrap();
    assert_eq!(alert(&hello(&Session::start(old, &[]).unwrap()), &keys)[6], 70, "protocol_version");

    let weaker = Psk { suite: Suite::Aes128, ..standard(&keys[0]) };
    alert(&hello(&Session::client(weaker).unwrap()), &keys);
}

#[test]
fn a_replayed_handshake_fails() {
    let (keys, (mut near, mut far)) = ([key(None, 0)], wire());
    let mut client = Session::client(standard(&keys[0])).unwrap();
    client.handshake(&mut near).unwrap_err();
    let hello = Vec::from(far.input.take());
    let server = || match accept(&hello, &|_, _| &keys) {
        Acceptance::Accepted(server, _) => server,
        _ => panic!("the hello was not accepted"),
    };
    server().handshake(&mut far).unwrap_err();
    assert!(client.handshake(&mut near).unwrap());
    assert_eq!(server().handshake(&mut far).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn a_hello_may_be_fragmented_but_not_endless() {
    let keys = [key(None, 0)];
    let hello = hello(&Session::client(standard(&keys[0])).unwrap());
    let records: Vec<u8> = hello[5..].iter().flat_map(|&byte| [22, 3, 1, 0, 1, byte]).collect();
    for len in (0..records.len()).step_by(37) {
        assert!(matches!(accept(&records[..len], &|_, _| &keys), Acceptance::Incomplete), "{len}");
    }
    assert!(matches!(accept(&records, &|_, _| &keys), Acceptance::Accepted(..)));
    let endless = [&[22, 3, 1, 0x3F, 0][..], &[1; HELLO_BYTES_MAX]].concat();
    assert!(matches!(accept(&endless, &|_, _| &keys), Acceptance::Refused { .. }));
}

#[test]
fn slices_share_full_records() {
    let (mut client, _server) = pair();
    let replies = [IoSlice::new(&[1; 24]), IoSlice::new(&[]), IoSlice::new(&[2; 4096])].repeat(16);
    assert_eq!(client.0.write(&mut client.1, &replies).unwrap(), 16 * 4120);
    assert_eq!(client.1.output.borrow().len(), 16 * 4120 + 5 * 22);
}

#[test]
fn data_survives_a_full_wire() {
    let data: Vec<u8> = (0..400_000_u32).map(|at| (at % 251) as u8).collect();
    for (capacity_bytes, slice_bytes) in [(999, 50_000), (70_000, 1234), (usize::MAX, 16_384)] {
        let (mut client, mut server) = pair();
        client.1.capacity_bytes = capacity_bytes;
        let (mut written, mut received) = (0, Vec::new());
        while written < data.len() {
            let slices: Vec<_> = data[written..].chunks(slice_bytes).map(IoSlice::new).collect();
            match client.0.write(&mut client.1, &slices) {
                Ok(len) => written += len,
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            while let Ok(bytes) = server.read() {
                received.extend(bytes);
            }
            assert!(received.len() >= written, "written bytes need no flush");
        }
        assert!(received == data);
    }
}

#[test]
fn a_forged_record_ends_the_session_after_the_authentic_data() {
    let (mut client, mut server) = pair();
    client.write(b"authentic");
    client.write(b"forged");
    *client.1.output.borrow_mut().back_mut().unwrap() ^= 1;
    client.write(b"later");
    assert_eq!(server.read().unwrap(), b"authentic");
    for result in [server.read(), server.read(), client.read()] {
        assert_eq!(result, Err(ErrorKind::InvalidData));
    }
}

#[test]
fn oversized_and_unencrypted_records_are_fatal() {
    for record in
        [&[23, 3, 3, 0xFF, 0xFF][..], &[23, 3, 3, 0x41, 1], &[20, 3, 3, 0, 1, 1], &[23, 3, 3, 0, 1, 1]]
    {
        let (mut client, mut server) = pair();
        client.1.write_all(record).unwrap();
        assert_eq!(server.read(), Err(ErrorKind::InvalidData), "{record:?}");
    }
}

#[test]
fn close_notify_ends_the_stream() {
    let (mut client, mut server) = pair();
    client.0.close(&mut client.1);
    assert_eq!(server.read(), Ok(Vec::new()));
}

#[test]
fn key_updates_must_be_earned_with_data() {
    let (mut client, mut server) = pair();
    for _ in 0..50 {
        client.0.update_keys();
        for _ in 0..64 {
            client.write(b"a");
            assert_eq!(server.read().unwrap(), b"a");
            server.write(b"b");
            assert_eq!(client.read().unwrap(), b"b");
        }
    }
    let accepted = (0..100).take_while(|_| {
        client.0.update_keys();
        client.write(b"a");
        server.read().is_ok()
    });
    assert_eq!(accepted.count(), 32);
}

#[test]
fn a_read_decrypts_a_bounded_number_of_records() {
    let (mut client, mut server) = pair();
    (0..1000).for_each(|_| client.write(b"a"));
    assert_eq!(server.read().unwrap().len(), 32);
    assert!(server.0.has_input());
}

/// The counter does not see libssl's own allocations.
#[test]
fn transfers_reuse_their_buffers() {
    let (mut client, mut server) = pair();
    let mut buf = [0; 20_000];
    let mut transfer = || {
        for _ in 0..10 {
            client.write(&buf);
            while server.0.read(&mut server.1, &mut [IoSliceMut::new(&mut buf)]).is_ok() {}
        }
    };
    transfer();
    assert_eq!(allocation_counter::measure(transfer).count_total, 0);
}
