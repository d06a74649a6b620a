//! Support for simulations and fuzzing. Nothing here may be used in production.

use std::cell::Cell;
use std::future::{Future, poll_fn, ready};
use std::io::{IoSlice, IoSliceMut, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};

use ashlar_codec::crc32c;
use ashlar_env::net::NetError;
use ashlar_env::{Env, Instant, Stream};
use rustls::NamedGroup;
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup,
};

use crate::calls::Calls;
pub use crate::config::Planted;
use crate::frame::{HEADER_BYTES, Header};
use crate::handshake::{Handshake, connect_socket, introduce};
use crate::hello::{Answer, Hello, Purpose, Terms, TunnelEnd, join_statement};
use crate::link::Link;
use crate::tunnel::Path;
use crate::{
    Certificate, ClusterCa, ClusterId, Config, ConnectionError, Credentials, Crypto, Encryption, Endpoint,
    Identity, JoinFuture, JoinRequest, JoinToken, Membership, NodeId, Outgoing, PrivateKey, PublicKey,
    Refusal, ReplySpace, Service, ServiceId, client, connection, tls,
};

/// Returns primitives without randomness, and therefore without secrecy. The simulator hashes every byte that
/// is sent, so two runs have the same event hash only with these. Message sizes are those of the real
/// primitives. The key exchange has a private group number, so a real node rejects it.
#[must_use]
pub fn insecure_crypto() -> Crypto {
    let real = CryptoProvider::clone(&Crypto::default().0);
    Crypto(Arc::new(CryptoProvider { kx_groups: vec![&Constant], secure_random: &Constant, ..real }))
}

#[derive(Debug)]
struct Constant;

impl SecureRandom for Constant {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        bytes.fill(1);
        Ok(())
    }
}

impl SupportedKxGroup for Constant {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        Ok(Box::new(Self))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::Unknown(0xFE00)
    }
}

impl ActiveKeyExchange for Constant {
    fn complete(self: Box<Self>, _: &[u8]) -> Result<SharedSecret, rustls::Error> {
        Ok(self.pub_key().into())
    }

    fn pub_key(&self) -> &[u8] {
        &[1; 32]
    }

    fn group(&self) -> NamedGroup {
        self.name()
    }
}

/// Enables `bug` in `endpoint`, and in the clients that it creates afterwards.
pub fn plant<E>(endpoint: &Endpoint<E>, bug: Option<Planted>) {
    endpoint.shared.planted.set(bug);
}

/// An authenticated connection that sends arbitrary bytes.
pub struct RawConnection<S>(Link<S>);

impl<S: Stream> RawConnection<S> {
    /// Connects to `server` with the certificate of `endpoint`, claiming to be node `claim`.
    ///
    /// # Errors
    /// The failure of the handshake.
    pub async fn open<E: Env<Stream = S>>(
        endpoint: &Endpoint<E>,
        (peer, address): (NodeId, SocketAddr),
        claim: NodeId,
        encryption: Encryption,
    ) -> Result<Self, ConnectionError> {
        let id = endpoint.shared.env.random_u64();
        Ok(Self(
            client::connect(&endpoint.shared, peer, (Path::Direct(address), None), claim, id, encryption)
                .await?
                .0,
        ))
    }

    /// Sends `bytes`.
    ///
    /// # Errors
    /// The failure of the connection.
    pub async fn send(&mut self, mut bytes: &[u8]) -> Result<(), ConnectionError> {
        while !bytes.is_empty() {
            bytes = &bytes[poll_fn(|cx| self.0.poll_send(cx, &[IoSlice::new(bytes)])).await?..];
        }
        poll_fn(|cx| self.0.poll_flush(cx)).await
    }

    /// Discards input until the connection ends.
    pub async fn closed(&mut self) {
        while poll_fn(|cx| self.0.poll_recv(cx, &mut [0; 256])).await.is_ok() {}
    }
}

/// Asks the token's first server for a connection as node `claim`, without a certificate.
///
/// # Errors
/// The server's refusal, or the failure of the handshake.
pub async fn connect_anonymously(
    env: &impl Env,
    config: &Config,
    token: &JoinToken,
    claim: NodeId,
) -> Result<(), ConnectionError> {
    let (server, address) = token.servers[0];
    let purpose =
        Purpose::Connect { node: claim, client: 0, allows_plaintext: false, endorsements: Vec::new() };
    let hello = Hello { versions: config.versions.clone(), purpose };
    let start_tls = || tls::connect_pinned(&config.crypto, token, server);
    let stream = connect_socket(env, config, address).await?;
    let (_, answer) = introduce(env, config, (stream, None), start_tls, &|_| true, &hello).await?;
    Terms::from_answer(answer, &config.versions, false).map(drop)
}

/// Asks `relay` for a connection to `target`, with the certificate of `endpoint` and claiming to be node `claim`.
///
/// # Errors
/// The relay's refusal, or the failure of the handshake.
pub async fn open_tunnel<E: Env>(
    endpoint: &Endpoint<E>,
    (relay, address): (NodeId, SocketAddr),
    claim: NodeId,
    target: NodeId,
) -> Result<E::Stream, ConnectionError> {
    let shared = &*endpoint.shared;
    let end = TunnelEnd::Node { target, relays_left: 0 };
    let purpose = Purpose::Tunnel { node: claim, end, endorsements: Vec::new() };
    let hello = Hello { versions: shared.versions(), purpose };
    let to = (connect_socket(&shared.env, &shared.config, address).await?, None);
    match introduce(&shared.env, &shared.config, to, || shared.tls().connect(relay), &|_| true, &hello)
        .await?
    {
        (_, Answer::Refused(refusal)) => Err(refusal.into()),
        (handshake, _) => Ok(handshake.into_stream()),
    }
}

/// Asks the token's first server to certify `claim`, while holding only `key`.
///
/// # Errors
/// The server's refusal, or the failure of the handshake.
pub async fn join_as(
    env: &impl Env,
    config: &Config,
    token: &JoinToken,
    key: &PrivateKey,
    claim: PublicKey,
) -> Result<(), ConnectionError> {
    let (server, address) = token.servers[0];
    let signature = key.sign(&join_statement(&token.secret, &[]));
    let purpose = Purpose::Join { secret: token.secret.clone(), key: claim, signature, details: Vec::new() };
    let hello = Hello { versions: config.versions.clone(), purpose };
    let start_tls = || tls::connect_pinned(&config.crypto, token, server);
    let stream = connect_socket(env, config, address).await?;
    match introduce(env, config, (stream, None), start_tls, &|_| true, &hello).await?.1 {
        Answer::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Encodes a frame with the CRCs of an unencrypted one, whether or not it is valid. `sizes` are the header's
/// `args_bytes`, `payload_bytes` and `reply_bytes_max`.
#[must_use]
pub fn frame(kind: u8, service: u8, tag: u16, sizes: [u32; 3], body: &[u8]) -> Vec<u8> {
    let (args, payload) = body.split_at(body.len().min(sizes[0] as usize));
    let mut bytes = vec![kind, service];
    bytes.extend(tag.to_le_bytes());
    bytes.extend(sizes.into_iter().chain([crc32c(&[payload, args].concat())]).flat_map(u32::to_le_bytes));
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes.extend(body);
    bytes
}

/// A stream that delivers fixed input in pieces, pausing before each, and discards its output.
struct Script {
    input: Vec<u8>,
    position: Cell<usize>,
    piece_bytes: usize,
    is_paused: Cell<bool>,
}

impl Script {
    fn new(input: &[u8], piece_bytes: usize) -> Self {
        Self { input: input.into(), position: Cell::new(0), piece_bytes, is_paused: Cell::new(true) }
    }
}

impl Stream for Script {
    fn peer_addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 1).into()
    }

    fn local_addr(&self) -> SocketAddr {
        self.peer_addr()
    }

    fn poll_recv(&self, _: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        if self.is_paused.replace(!self.is_paused.get()) {
            return Poll::Pending;
        }
        let rest = &self.input[self.position.get()..];
        let len =
            (&rest[..rest.len().min(self.piece_bytes)]).read_vectored(bufs).expect("a slice is readable");
        self.position.update(|position| position + len);
        Poll::Ready(Ok(len))
    }

    fn poll_send(&self, _: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn shutdown(&self) {}
}

/// A membership that contains every node, and admits no new one.
pub struct Everyone;

impl Membership for Everyone {
    fn is_member(&self, _: NodeId) -> bool {
        true
    }

    fn is_key_of(&self, _: NodeId, _: &PublicKey) -> bool {
        true
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        Box::pin(ready(Err(Refusal::UnknownToken)))
    }
}

const SERVICE: ServiceId = ServiceId::new(0).unwrap();
const NODE: NodeId = NodeId(1);

static IDENTITY: LazyLock<Identity> = LazyLock::new(|| {
    let [ca_key, key] = [1, 2].map(|byte| PrivateKey::from_secret_bytes([byte; 32]));
    let credentials = ClusterCa::create(ClusterId(1), ca_key).issue(NODE, &key.public_key());
    Identity::new(credentials, key).expect("the parts belong together")
});

/// Returns an endpoint of node 1 that offers service 0 with a window of 64 KiB.
pub fn endpoint<E: Env>(env: E) -> Endpoint<E> {
    let services = vec![Service { id: SERVICE, window_bytes: 64 << 10, encryption: Encryption::Optional }];
    let config = Config { services, crypto: insecure_crypto(), ..Config::default() };
    Endpoint::new(env, &IDENTITY, Rc::new(Everyone), config)
}

fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls `future` to completion, and calls `between` after each poll.
fn spin<F: Future>(future: F, mut between: impl FnMut()) -> F::Output {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = poll_once(&mut future) {
            return output;
        }
        between();
    }
}

/// Feeds `input` to a client that has sent requests 0 to 3, each with 100 bytes of reply space, and has
/// cancelled request 3. Returns the error that ends the connection.
///
/// # Panics
/// If a call is left without a result.
pub fn feed_client<E: Env>(endpoint: &Endpoint<E>, input: &[u8], piece_bytes: usize) -> ConnectionError {
    let (shared, calls) = (&endpoint.shared, Rc::new(Calls::default()));
    let request = Outgoing { service: SERVICE, args: &[], payload: &[], deadline: Instant::FAR_FUTURE };
    let buffer = ReplySpace::Buffer(shared.pool.try_alloc(100).expect("the pool is not exhausted"));
    let spaces = [buffer, ReplySpace::UpTo(100), ReplySpace::UpTo(100), ReplySpace::UpTo(100)];
    let mut pending =
        Vec::from(spaces.map(|space| calls.submit(request, space, Instant(0)).expect("it is valid")));
    calls.connected(&shared.config.windows(true));
    let link = Link::new(Script::new(input, piece_bytes), None);
    let error = spin(connection::run(shared, NODE, link, &*calls), || pending.truncate(3));
    calls.disconnected(&error);
    assert!(pending.into_iter().all(|call| poll_once(call).is_ready()), "every call has a result");
    error
}

/// Feeds `input` to a server whose service echoes, drops or holds each request, as its first argument says.
fn feed_server<E: Env>(endpoint: &Endpoint<E>, input: &[u8], piece_bytes: usize) {
    let registration =
        endpoint.register(NODE, 0, &endpoint.shared.config.windows(true)).expect("it is the first");
    let mut held = Vec::new();
    spin(endpoint.run_session(Link::new(Script::new(input, piece_bytes), None), registration), || {
        while let Poll::Ready(mut request) = poll_once(endpoint.receive(SERVICE)) {
            let message = std::mem::take(&mut request.message);
            let payload: Vec<_> = message.payload.into_iter().map(ashlar_env::BufMut::freeze).collect();
            match message.args.first() {
                Some(0) => request.reply(&message.args, &payload),
                Some(1) => drop(request),
                _ => held.push(request),
            }
        }
        assert!(held.len() <= 16, "the window bounds the requests");
    });
    assert!(held.iter().all(crate::Request::is_cancelled) && endpoint.stats().connections == 0);
}

/// Corrects the CRCs of the frames in `input`, which a fuzzer could not guess.
fn with_valid_crcs(mut input: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some((header, rest)) = input.split_first_chunk::<HEADER_BYTES>() {
        let sizes = [1, 2, 3].map(|word| u32::from_le_bytes(header.as_chunks().0[word]));
        let (body, rest) = rest.split_at(rest.len().min(sizes[0] as usize + sizes[1] as usize));
        let bytes = frame(header[0], header[1], u16::from_le_bytes([header[2], header[3]]), sizes, body);
        let header = bytes.first_chunk().expect("a frame has a header");
        assert!(Header::decode(header).ok().is_none_or(|decoded| decoded.encode() == *header));
        out.extend(bytes);
        input = rest;
    }
    out
}

/// Passes `data` to the decoder that its first byte selects. The second byte sets the size of socket reads.
/// The clock of the endpoint's environment must stand still.
///
/// # Panics
/// If the decoder panics, or an accepted value does not round-trip.
pub fn fuzz<E: Env>(endpoint: &Endpoint<E>, data: &[u8]) {
    let [selector, piece, input @ ..] = data else { return };
    let piece_bytes = 1 << (piece % 16);
    match selector % 8 {
        0 => feed_server(endpoint, &with_valid_crcs(input), piece_bytes),
        1 => drop(feed_client(endpoint, &with_valid_crcs(input), piece_bytes)),
        2 => feed_server(endpoint, input, piece_bytes),
        3 => {
            if let Some(&preamble) = input.first_chunk()
                && let Some(destination) = crate::Destination::decode(preamble)
            {
                assert_eq!(destination.encode(), preamble);
            }
            let tls = endpoint.shared.tls();
            let tls = if piece & 16 == 0 { tls.accept() } else { tls.connect(NODE) };
            let handshake =
                Handshake::complete(Script::new(input, piece_bytes), tls.expect("TLS starts"), None);
            drop(spin(async { handshake.await?.receive().await }, || {}));
        }
        4 => {
            if let Ok(decoded) = Hello::decode(input, &(1..=2)) {
                assert_eq!(Hello::decode(&decoded.0.encode(), &(1..=2)), Ok(decoded));
            }
        }
        5 => {
            if let Some(answer) = Answer::decode(input) {
                assert_eq!(Answer::decode(&answer.encode()), Some(answer));
            }
        }
        6 => {
            let checksummed =
                format!("ashlar1-{}{}", hex::encode(input), hex::encode(crc32c(input).to_le_bytes()));
            for text in [&*String::from_utf8_lossy(input), &checksummed] {
                if let Ok(token) = text.parse::<JoinToken>() {
                    assert_eq!(token.to_string().parse(), Ok(token));
                }
            }
        }
        _ => {
            let (valid, fuzzed) = (IDENTITY.credentials(), Certificate(input.into()));
            let credentials = match piece & 16 {
                0 => Credentials { certificate: fuzzed, ..valid },
                _ => Credentials { ca_certificate: fuzzed, ..valid },
            };
            drop(Identity::new(credentials, IDENTITY.parts().key.clone()));
        }
    }
}

/// Returns the named inputs of the fuzz corpus: a valid one for each decoder.
///
/// # Panics
/// Never: the inputs are fixed.
pub fn fuzz_seeds<E: Env>(endpoint: &Endpoint<E>) -> Vec<(&'static str, Vec<u8>)> {
    let requests = [
        frame(2, 0, 0, [1, 3, 100], b"\0abc"),
        frame(2, 0, 1, [1, 0, 0], b"\x01"),
        frame(2, 0, 2, [0, 0, 0], b""),
        frame(3, 0, 2, [0, 0, 0], b""),
        frame(1, 0, 0, [0, 0, 0], b""),
    ];
    let replies =
        [frame(4, 0, 0, [1, 3, 0], b"abcd"), frame(5, 0, 1, [0; 3], b""), frame(4, 0, 3, [0, 1, 0], b"a")];
    let Credentials { certificate, ca_certificate, .. } = IDENTITY.credentials();
    let mut client_hello = Vec::new();
    let mut tls = endpoint.shared.tls().connect(NODE).expect("TLS starts");
    tls.write_tls(&mut client_hello).expect("a vector is writable");
    let hello = |purpose| Hello { versions: 1..=1, purpose }.encode();
    let (secret, key) = (crate::token::Secret([1; 32]), IDENTITY.public_key());
    let terms = Terms { version: 1, is_encrypted: true, windows: [4096; _] };
    let joined = Answer::Joined { node: NODE, certificate: Certificate(vec![1; 8]), details: vec![2; 8] };
    let seeds = [
        ("requests", [0, 4], requests.concat()),
        ("replies", [1, 4], replies.concat()),
        ("raw_requests", [2, 9], requests.concat()),
        ("client_hello", [3, 9], client_hello),
        (
            "connect",
            [4, 0],
            hello(Purpose::Connect {
                node: NODE,
                client: 1,
                allows_plaintext: false,
                endorsements: Vec::new(),
            }),
        ),
        ("join", [4, 0], hello(Purpose::Join { secret, key, signature: [1; 64], details: vec![1; 8] })),
        ("accepted", [5, 0], Answer::Accepted(terms).encode()),
        ("joined", [5, 0], joined.encode()),
        ("token", [6, 0], vec![0x84; 127]),
        ("certificate", [7, 0], certificate.0),
        ("ca_certificate", [7, 16], ca_certificate.0),
    ];
    seeds.into_iter().map(|(name, prefix, input)| (name, [&prefix[..], &input].concat())).collect()
}
