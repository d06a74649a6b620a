//! The configuration of rustls: TLS 1.3 with X25519, Ed25519 and AES-128-GCM, without resumption.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, ConfigBuilder, Connection, DigitallySignedStruct,
    Error, ServerConfig, ServerConnection, SignatureScheme, WantsVerifier,
};

use crate::identity::crypto::Crypto;
use crate::identity::{
    Certificate, ClusterId, NodeId, Parts, PublicKey, certified_key, node_name, roots, sha256, verify_node,
};
use crate::token::JoinToken;

/// The DER encoding of an Ed25519 SubjectPublicKeyInfo up to the key (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2A, 0x30, 5, 6, 3, 0x2B, 0x65, 0x70, 3, 0x21, 0];

/// A clock at which every certificate of the cluster is valid. A node renews its certificate over these
/// connections, so an expiry or a wrong clock must not prevent them.
#[derive(Debug)]
struct Epoch;

impl TimeProvider for Epoch {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::ZERO))
    }
}

/// The TLS settings of a member.
pub(crate) struct Tls {
    cluster: ClusterId,
    /// The state of the identity from which the settings were built.
    pub parts: Arc<Parts>,
    pub public_key: PublicKey,
    client: ClientConfig,
    server: ServerConfig,
}

impl Tls {
    pub fn new(crypto: &Crypto, parts: Arc<Parts>) -> Self {
        Self::try_new(crypto, parts).expect("the identity has been verified")
    }

    fn try_new(crypto: &Crypto, parts: Arc<Parts>) -> Result<Self, Error> {
        let Parts { credentials, key, authorities } = &*parts;
        let roots = Arc::new(roots(authorities.iter().map(Certificate::der))?);
        let own = Arc::new(SingleCertAndKey::from(certified_key(crypto, credentials, key)?));
        let client = client_builder(crypto)
            .with_root_certificates(Arc::clone(&roots))
            .with_client_cert_resolver(own.clone());
        // A joiner has no certificate yet. `is_node` keeps it from doing anything else.
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&crypto.0))
            .allow_unauthenticated()
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let mut server = ServerConfig::builder_with_details(Arc::clone(&crypto.0), Arc::new(Epoch))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(own);
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let cluster = credentials.cluster;
        let public_key = key.public_key();
        Ok(Self { cluster, parts, public_key, client, server })
    }

    /// Starts a handshake that succeeds only with `peer`.
    pub fn connect(&self, peer: NodeId) -> Result<Connection, Error> {
        let config = self.client.clone();
        start_client(config, node_name(self.cluster, peer))
    }

    /// Starts a handshake with a member or an anonymous client.
    pub fn accept(&self) -> Result<Connection, Error> {
        let config = self.server.clone();
        Ok(ServerConnection::new(Arc::new(config))?.into())
    }

    /// Returns true if `chain`, which a handshake has verified, belongs to `node`.
    pub fn is_node(&self, chain: &[CertificateDer<'_>], node: NodeId) -> bool {
        let certificate = chain.first().and_then(|first| ParsedCertificate::try_from(first).ok());
        certificate.is_some_and(|it| verify_server_name(&it, &node_name(self.cluster, node)).is_ok())
    }
}

/// Starts an anonymous handshake that succeeds only with node `server` of the token's cluster.
pub(crate) fn connect_pinned(
    crypto: &Crypto,
    token: &JoinToken,
    server: NodeId,
) -> Result<Connection, Error> {
    let verifier = PinnedCa { pin: token.ca_pin, algorithms: crypto.0.signature_verification_algorithms };
    let builder = client_builder(crypto).dangerous();
    let config = builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    start_client(config, node_name(token.cluster, server))
}

/// Returns the key that `certificate` certifies, if it is an Ed25519 key.
pub(crate) fn public_key(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
    let info = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    info.strip_prefix(&SPKI_PREFIX)?.try_into().ok().map(PublicKey)
}

fn client_builder(crypto: &Crypto) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_details(Arc::clone(&crypto.0), Arc::new(Epoch))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider supports TLS 1.3")
}

fn start_client(mut config: ClientConfig, name: ServerName<'static>) -> Result<Connection, Error> {
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(ClientConnection::new(Arc::new(config), name)?.into())
}

/// Trusts the certificate in the server's chain whose SHA-256 is `pin`, and nothing else.
#[derive(Debug)]
struct PinnedCa {
    pin: [u8; 32],
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedCa {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca = intermediates.iter().find(|ca| sha256(ca) == self.pin);
        let ca = ca.ok_or(CertificateError::UnknownIssuer)?;
        // The CA certificate is public, so presenting it proves nothing until the signature is verified.
        verify_node(end_entity, ca.clone(), name, now, &self.algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io::{self, IoSlice, IoSliceMut, Read, Write};
    use std::net::SocketAddr;
    use std::task::{Context, Poll, Waker};

    use ashlar_env::Stream;
    use ashlar_env::net::NetError;

    use super::*;
    use crate::error::ConnectionError;
    use crate::identity::{ClusterCa, Credentials, Identity, PrivateKey};
    use crate::link::Link;
    use crate::token::Secret;

    fn key(byte: u8) -> PrivateKey {
        PrivateKey::from_secret_bytes([byte; 32])
    }

    /// Returns the settings of a node whose key and credentials need not belong together.
    fn build(crypto: &Crypto, credentials: &Credentials, key: &PrivateKey) -> Result<Tls, Error> {
        let authorities = vec![credentials.ca_certificate.clone()];
        Tls::try_new(
            crypto,
            Arc::new(Parts { credentials: credentials.clone(), key: key.clone(), authorities }),
        )
    }

    fn shake(mut client: Connection, mut server: Connection) -> Result<[Connection; 2], Error> {
        fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), Error> {
            let mut bytes = Vec::new();
            while from.wants_write() {
                from.write_tls(&mut bytes).unwrap();
            }
            to.read_tls(&mut &bytes[..]).unwrap();
            to.process_new_packets().map(drop)
        }
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
        transfer(&mut client, &mut server)?;
        assert!(!client.is_handshaking() && !server.is_handshaking());
        Ok([client, server])
    }

    /// The socket of a peer that sends faster than this node reads.
    struct AlwaysReadable(RefCell<io::Cursor<Vec<u8>>>);

    impl Stream for AlwaysReadable {
        fn peer_addr(&self) -> SocketAddr {
            unreachable!()
        }

        fn local_addr(&self) -> SocketAddr {
            unreachable!()
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            bufs: &mut [IoSliceMut<'_>],
        ) -> Poll<Result<usize, NetError>> {
            Poll::Ready(Ok(self.0.borrow_mut().read_vectored(bufs).unwrap()))
        }

        fn poll_send(&self, _: &mut Context<'_>, _: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
            unreachable!()
        }

        fn shutdown(&self) {}
    }

    #[test]
    fn records_without_data_cannot_hold_the_reactor() {
        let credentials = ClusterCa::create(ClusterId(1), key(1)).issue(NodeId(1), &key(2).public_key());
        let mut tls = build(&Crypto::default(), &credentials, &key(2)).unwrap();
        tls.server.session_storage = rustls::server::ServerSessionMemoryCache::new(4);
        // One ticket per record, so that the limit of rustls on partial messages does not apply.
        tls.server.max_fragment_size = Some(5 + 81);
        for (tickets, expected) in
            [(2, Ok(1)), (2000, Err(ConnectionError::Protocol("TLS records without data")))]
        {
            tls.server.send_tls13_tickets = tickets;
            let [client, mut server] = shake(tls.connect(NodeId(1)).unwrap(), tls.accept().unwrap()).unwrap();
            server.set_buffer_limit(None);
            server.writer().write_all(b"a").unwrap();
            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            let mut link = Link::new(AlwaysReadable(io::Cursor::new(bytes).into()), Some(client));
            assert_eq!(
                link.poll_recv(&mut Context::from_waker(Waker::noop()), &mut [0]),
                Poll::Ready(expected)
            );
        }
    }

    #[test]
    fn an_https_certificate_is_no_peer_identity() {
        let (crypto, node) = (Crypto::default(), NodeId(1));
        let ca = ClusterCa::create(ClusterId(1), key(1));
        let real = ca.issue(node, &key(2).public_key());
        let honest = build(&crypto, &real, &key(2)).unwrap();
        let name = node_name(ClusterId(1), node).to_str().into_owned();
        let wildcard = format!("*.{}", name.split_once('.').unwrap().1);
        for name in [name.to_uppercase(), format!("{name}."), wildcard, name] {
            let certificate = ca.issue_server(["rack1", &name], &key(3).public_key(), 5000);
            assert!(!honest.is_node(&[certificate.der()], node), "{name}");
            let other = build(&crypto, &Credentials { certificate, ..real.clone() }, &key(3)).unwrap();
            assert!(shake(honest.connect(node).unwrap(), other.accept().unwrap()).is_err(), "{name}");
            assert!(shake(other.connect(node).unwrap(), honest.accept().unwrap()).is_err(), "{name}");
        }
    }

    #[test]
    fn a_node_accepts_exactly_the_authorities_that_it_trusts() {
        let cas =
            [ClusterCa::create(ClusterId(1), key(1)), ClusterCa::create_successor(ClusterId(1), key(2))];
        let (crypto, node) = (Crypto::default(), NodeId(1));
        let tls = |issuer: usize, trusted: &[usize]| {
            let identity = Identity::new(cas[issuer].issue(node, &key(3).public_key()), key(3)).unwrap();
            identity.trust(trusted.iter().map(|at| cas[*at].certificate().clone()).collect()).unwrap();
            Tls::new(&crypto, identity.parts())
        };
        for trusted in [&[0][..], &[0, 1], &[1, 0], &[1]] {
            for issuer in 0..2 {
                let (own, other) = (tls(trusted[0], trusted), tls(issuer, &[0, 1]));
                let results = [
                    shake(own.connect(node).unwrap(), other.accept().unwrap()),
                    shake(other.connect(node).unwrap(), own.accept().unwrap()),
                ];
                assert_eq!(results.map(|result| result.is_ok()), [trusted.contains(&issuer); 2]);
            }
        }
    }

    /// These impostors trust the real CA and present its certificate, so only the signatures expose them.
    #[test]
    fn forged_and_stolen_certificates_fail_in_every_role() {
        let (crypto, node) = (Crypto::default(), NodeId(1));
        let ca = ClusterCa::create(ClusterId(1), key(1));
        let real = ca.issue(node, &key(2).public_key());
        let forged = ClusterCa::create(ClusterId(1), key(9)).issue(node, &key(3).public_key());
        let forged = Credentials { ca_certificate: real.ca_certificate.clone(), ..forged };
        let ca_pin = sha256(&ca.certificate().0);
        let token = JoinToken {
            cluster: ClusterId(1),
            ca_pin,
            secret: Secret([0; 32]),
            servers: Vec::new(),
            keys: Default::default(),
        };
        let honest = build(&crypto, &real, &key(2)).unwrap();
        for (credentials, key, is_genuine) in
            [(&real, key(2), true), (&real, key(3), false), (&forged, key(3), false)]
        {
            let other = build(&crypto, credentials, &key).unwrap();
            let results = [
                shake(honest.connect(node).unwrap(), other.accept().unwrap()),
                shake(other.connect(node).unwrap(), honest.accept().unwrap()),
                shake(connect_pinned(&crypto, &token, node).unwrap(), other.accept().unwrap()),
            ];
            let expected = if is_genuine { Ok(()) } else { Err(CertificateError::BadSignature.into()) };
            assert_eq!(
                results.map(|result| result.map(drop)),
                [expected.clone(), expected.clone(), expected]
            );
        }
    }
}
