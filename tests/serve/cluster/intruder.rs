//! Attacks on the peer port, by strangers and with the data directory of a removed node.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use ashlar_consensus::storage::RedbStorage;
use ashlar_peer::{Certificate, ClusterCa, ClusterId, NodeId, PrivateKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::credentials::{add_keys, metric};
use super::*;

/// The preambles for the control reactor, the chunk service and the first data reactor.
const DESTINATIONS: [&[u8]; 3] = [b"", b"AR\x01\0\0", b"AR\x02\0\0"];
/// The first byte of a server's answer.
const ACCEPTED: u8 = 1;
const NOT_AUTHENTICATED: u8 = 4;
const NOT_MEMBER: u8 = 5;

type Connection = StreamOwned<ClientConnection, TcpStream>;

/// The secrets in the data directory of node 2, and the address of node 1.
pub(super) struct Intruder {
    pub ca: ClusterCa,
    pub key: PrivateKey,
    address: SocketAddr,
}

impl Intruder {
    pub fn new(stolen: &NodeDir, victim: &Node) -> Self {
        let path = stolen.data().join("control.redb");
        let state = ashlar_control::store::read_state(&path).unwrap();
        let cluster = state.membership().cluster().unwrap();
        let ca_key = PrivateKey::from_secret_bytes(*cluster.ca_key.plain().unwrap().expose());
        let record = ashlar_consensus::local_record(&RedbStorage::open(&path).unwrap()).unwrap().unwrap();
        Self {
            ca: ClusterCa::restore(
                ClusterId(cluster.id.as_u128()),
                ca_key,
                Certificate(cluster.ca_certificate.clone()),
            )
            .unwrap(),
            key: PrivateKey::from_secret_bytes(record[1..33].try_into().unwrap()),
            address: victim.client.node("a").unwrap().peer_address.unwrap(),
        }
    }

    /// Returns true if each reactor of `victim` admits node 2 with `key` and a certificate from `issuer`.
    pub fn is_admitted(&self, victim: &Node, issuer: &ClusterCa, key: &PrivateKey) -> [bool; 3] {
        let client = Self { ca: self.ca.clone(), key: key.clone(), address: self.address };
        let certificate = issuer.issue(NodeId(2), &key.public_key()).certificate;
        DESTINATIONS.map(|preamble| {
            let (answer, _) = client.greet(victim, preamble, Some(certificate.clone()), &connect_as(2, 0));
            answer.first() == Some(&ACCEPTED)
        })
    }

    /// Returns a certificate in the name of `node`. It expired in 1970, which peers ignore.
    fn mint(&self, node: u64) -> Option<Certificate> {
        Some(self.ca.issue_until(NodeId(node), &self.key.public_key(), 1000).certificate)
    }

    #[allow(deprecated, reason = "the provider of the peer transport")]
    fn attempt(
        &self,
        preamble: &[u8],
        certificate: Option<Certificate>,
        purpose: &[u8],
    ) -> io::Result<(Vec<u8>, Connection)> {
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.certificate().0.clone().into()).unwrap();
        let builder = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match certificate {
            Some(it) => builder.with_client_auth_cert(vec![it.0.into()], self.key.der()).unwrap(),
            None => builder.with_no_client_auth(),
        };
        let name = format!("n{:016x}.c{:032x}.ashlar.invalid", 1, self.ca.cluster().0);
        let mut socket = TcpStream::connect(self.address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(preamble)?;
        let mut stream = StreamOwned::new(
            ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap(),
            socket,
        );
        stream.write_all(&[&[8 + purpose.len() as u8, 0][..], b"ASHP\x01\0\xff\0", purpose].concat())?;
        // Unencrypted frames may follow, so rustls must get only the record with the answer.
        let mut record = vec![0; 5];
        stream.sock.read_exact(&mut record)?;
        record.resize(5 + usize::from(u16::from_be_bytes([record[3], record[4]])), 0);
        stream.sock.read_exact(&mut record[5..])?;
        stream.conn.read_tls(&mut &record[..])?;
        let mut answer =
            vec![0; stream.conn.process_new_packets().map_or(0, |it| it.plaintext_bytes_to_read())];
        stream.conn.reader().read_exact(&mut answer)?;
        Ok((answer.into_iter().skip(2).collect(), stream))
    }

    /// Returns the server's answer, which is empty after a TLS alert. Waits out the limit on failed handshakes.
    fn greet(
        &self,
        victim: &Node,
        preamble: &[u8],
        certificate: Option<Certificate>,
        purpose: &[u8],
    ) -> (Vec<u8>, Connection) {
        let mut result = None;
        victim.wait_until("the node answers", || {
            result = self.attempt(preamble, certificate.clone(), purpose).ok();
            result.is_some()
        });
        result.unwrap()
    }
}

/// Asks for an unencrypted connection as `node`.
fn connect_as(node: u64, client: usize) -> Vec<u8> {
    [&[1][..], &node.to_le_bytes(), &(client as u64).to_le_bytes(), &[1]].concat()
}

/// Returns an empty frame for service 0.
fn frame(kind: u8) -> Vec<u8> {
    let header = [&[kind][..], &[0; 19]].concat();
    [&header[..], &ashlar_codec::crc32c(&header).to_le_bytes()].concat()
}

#[track_caller]
fn assert_closed(mut socket: &TcpStream) {
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let end = socket.read(&mut [0]).map_err(|error| error.kind());
    assert!(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), "{end:?}");
}

#[test]
fn the_data_directory_of_a_removed_node_opens_no_service() {
    let dirs = ["a", "b", "c"].map(member);
    add_keys(&dirs[0], "cluster", "encrypt_data = false");
    let a = dirs[0].start();
    let (b, _c) = (join(&dirs[1], &a), join(&dirs[2], &a));
    wait_until_healthy(&a);
    b.stop();
    a.wait_until("there is a quorum", || a.client.nodes().is_ok());
    let intruder = Intruder::new(&dirs[1], &a);
    let with_its_token = format!("node list --token-file {}", dirs[1].data().join("admin.token").display());
    run(&a, &with_its_token);

    std::thread::scope(|scope| {
        for (client, preamble) in DESTINATIONS.into_iter().enumerate() {
            let (answer, mut stream) = intruder.greet(&a, preamble, intruder.mint(2), &connect_as(2, client));
            let is_encrypted = preamble.is_empty();
            assert_eq!(
                (answer[0], answer[3]),
                (ACCEPTED, u8::from(is_encrypted)),
                "Raft is never in the clear"
            );
            scope.spawn(move || {
                let (began, keepalive) = (Instant::now(), frame(1));
                let writer: &mut dyn Write = if is_encrypted { &mut stream } else { &mut stream.sock };
                while writer.write_all(&keepalive).and_then(|()| writer.flush()).is_ok() {
                    assert!(began.elapsed() < TIMEOUT, "connection {client} has survived the removal");
                    std::thread::sleep(Duration::from_millis(50));
                }
            });
        }
        assert!(run(&a, "node remove b --yes").contains("node b has the key of the CA"));
    });
    assert_fails(&a, &with_its_token, 4, "revoked");

    let public_key = intruder.key.public_key();
    let foreign =
        ClusterCa::create(intruder.ca.cluster(), intruder.key.clone()).issue(NodeId(3), &public_key);
    let for_api = intruder.ca.issue_server(["c"], &public_key, u64::MAX);
    let unsigned_join = [&[2][..], &[7; 128], &[0, 0]].concat();
    for preamble in DESTINATIONS {
        let unknown = if preamble.is_empty() { NOT_AUTHENTICATED } else { NOT_MEMBER };
        for (what, certificate, purpose, expected) in [
            ("its own name", intruder.mint(2), connect_as(2, 0), &[NOT_MEMBER][..]),
            ("a false claim", intruder.mint(2), connect_as(3, 0), &[NOT_AUTHENTICATED]),
            ("a member's name", intruder.mint(3), connect_as(3, 0), &[NOT_AUTHENTICATED]),
            ("the server's name", intruder.mint(1), connect_as(1, 0), &[NOT_AUTHENTICATED]),
            ("the next name", intruder.mint(4), connect_as(4, 0), &[unknown]),
            ("no certificate", None, connect_as(3, 0), &[NOT_AUTHENTICATED]),
            ("a join", None, unsigned_join.clone(), &[NOT_AUTHENTICATED]),
            ("a foreign CA", Some(foreign.certificate.clone()), connect_as(3, 0), &[]),
            ("an API certificate", Some(for_api.clone()), connect_as(3, 0), &[]),
        ] {
            let (answer, mut stream) = intruder.greet(&a, preamble, certificate, &purpose);
            assert_eq!(answer, expected, "{what}, {preamble:?}");
            let _ = stream.write_all(&frame(2));
            assert_closed(&stream.sock);
        }
    }
    assert!(metric(&a, "ashlar_refusals_total{interface=\"peer\",reason=\"not_member\"}") >= 5);
    assert!(dirs[1].expect_startup_error(1).contains("was removed"));
}

#[test]
fn floods_and_stalled_handshakes_leave_the_cluster_working() {
    let dirs = ["a", "b"].map(member);
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    let address = a.client.node("a").unwrap().peer_address.unwrap();
    // Nothing, part of a TLS record, a second preamble, and a frame without a handshake.
    let tails = [&[][..], &[22, 3, 1, 2, 0, 1], DESTINATIONS[2], &frame(2)];
    let open = |count: usize| {
        let mut socket = TcpStream::connect(address).unwrap();
        let _ = socket.write_all(&[DESTINATIONS[count % 3], tails[count % 4]].concat());
        socket
    };
    let sockets: Vec<_> = (0..240).map(open).collect();
    for mut socket in sockets {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let end = socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(end, Ok(0..=7) | Err(ErrorKind::ConnectionReset)), "at most an alert: {end:?}");
    }
    b.wait_until("the nodes communicate", || b.client.nodes().is_ok());
    let count =
        |reason| metric(&a, &format!("ashlar_refusals_total{{interface=\"peer\",reason=\"{reason}\"}}"));
    a.wait_until("the flood is counted", || {
        count("overloaded") + count("timeout") + count("malformed") >= 140
    });
    let before = count("abandoned");
    a.wait_until("an abandoned handshake is counted", || {
        drop(open(0));
        count("abandoned") > before
    });
    a.wait_until("a refusal is logged", || a.log().contains("refused a connection from 127.0.0.1"));
    assert!(a.log().matches("refused a connection").count() < 40, "{}", a.log());
}
