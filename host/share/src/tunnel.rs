//! TLS 1.3 between the members of a share, with the raw public keys that the cluster lists for them (RFC 7250).
//!
//! A handshake only proves that the peer has the key that it presents. [`Tunnels`] returns a stream only together with a
//! check of that key.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_crypto::signing::SigningKey;
use ashlar_state::MemberKey;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use uuid::Uuid;

/// The DER encoding of an Ed25519 public key, up to its 32 bytes (RFC 8410, section 4).
const PUBLIC_KEY_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Both ends of the tunnels of one member.
#[derive(Clone)]
pub struct Tunnels {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl Tunnels {
    pub fn new(key: &SigningKey, volume_id: Uuid) -> Result<Self, rustls::Error> {
        #[allow(
            deprecated,
            reason = "the provider lacks post-quantum key exchange, as in the peer transport"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let private =
            provider.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.expose_pkcs8()).into())?;
        let public = [PUBLIC_KEY_PREFIX, &key.public_key()].concat();
        let own = Arc::new(CertifiedKey::new(vec![public.into()], private));
        let verifier = Arc::new(AnyKey(provider.signature_verification_algorithms));
        let versions = &[&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own.clone())));
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own)));
        // A machine uses one key for all shares, and may give the port of one share to another after a restart.
        client.alpn_protocols = vec![format!("ashlar-share/{volume_id}").into_bytes()];
        server.alpn_protocols.clone_from(&client.alpn_protocols);
        client.resumption = Resumption::disabled();
        (server.session_storage, server.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        Ok(Self { connector: Arc::new(client).into(), acceptor: Arc::new(server).into() })
    }

    /// Connects to the member that has `key`.
    pub async fn connect(
        &self,
        address: SocketAddr,
        key: MemberKey,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let stream = self.connector.connect(ServerName::from(address.ip()), socket).await?;
        check_peer(stream.get_ref().1, |presented| presented == key)?;
        Ok(stream)
    }

    /// Accepts a connection if its key satisfies `is_member`, and returns that key too.
    pub async fn accept(
        &self,
        socket: TcpStream,
        is_member: impl Fn(MemberKey) -> bool,
    ) -> io::Result<(server::TlsStream<TcpStream>, MemberKey)> {
        socket.set_nodelay(true)?;
        let stream = self.acceptor.accept(socket).await?;
        let key = check_peer(stream.get_ref().1, is_member)?;
        Ok((stream, key))
    }
}

fn check_peer(connection: &CommonState, is_accepted: impl Fn(MemberKey) -> bool) -> io::Result<MemberKey> {
    let presented =
        connection.peer_certificates().and_then(|keys| keys.first()?.strip_prefix(PUBLIC_KEY_PREFIX));
    let key = presented.and_then(|bytes| bytes.try_into().ok()).map(MemberKey);
    key.filter(|key| is_accepted(*key) && connection.alpn_protocol().is_some())
        .ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, "the peer is not the expected member"))
}

/// Verifies that the peer has the key that it presents.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

/// Implements the methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature_with_raw_key(
                message,
                &SubjectPublicKeyInfoDer::from(&key[..]),
                signature,
                &self.0,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn key(name: &str) -> MemberKey {
        MemberKey(SigningKey::new(name.as_bytes()).public_key())
    }

    /// Has the machine `client` connect to the machine `server` for a `volume`, expecting `b` there. The server has volume 1,
    /// whose other member is `a`. Returns which ends accept.
    async fn accepts(client: &str, server: &str, volume: u128) -> (bool, bool) {
        let tunnels =
            |name: &str, id| Tunnels::new(&SigningKey::new(name.as_bytes()), Uuid::from_u128(id)).unwrap();
        let (client, server) = (tunnels(client, volume), tunnels(server, 1));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let accept = async { server.accept(listener.accept().await.unwrap().0, |it| it == key("a")).await };
        let (connected, accepted) =
            tokio::join!(client.connect(listener.local_addr().unwrap(), key("b")), accept);
        (connected.is_ok(), accepted.is_ok())
    }

    #[tokio::test]
    async fn a_tunnel_needs_the_listed_keys_and_the_same_volume() {
        assert_eq!(accepts("a", "b", 1).await, (true, true));
        assert!(!accepts("outsider", "b", 1).await.1);
        assert!(!accepts("a", "impostor", 1).await.0);
        assert_eq!(accepts("a", "b", 2).await, (false, false));
    }
}
