//! The start of a connection: the TLS handshake, then one message in each direction.

use std::future::poll_fn;
use std::io::{ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::task::{Context, Waker};

use ashlar_env::{Env, Stream};
use rustls::pki_types::CertificateDer;

use crate::config::Config;
use crate::destination::Destination;
use crate::error::ConnectionError;
use crate::hello::{Answer, Hello, put_blob};
use crate::identity::PublicKey;
use crate::link::{Link, poll_flush_tls};
use crate::timer::within;

/// The most that a peer may send before the connection is established, in bytes.
const RECEIVED_BYTES_MAX: usize = 16 << 10;
/// A TLS record's header: type, version, and big-endian length (RFC 8446, section 5.1).
const RECORD_HEADER_BYTES: usize = 5;
const OVERSIZED: ConnectionError = ConnectionError::Protocol("oversized handshake");

/// A connection whose TLS handshake is complete. It reads whole records and nothing beyond them, because the
/// bytes after the server's answer may not be TLS.
pub(crate) struct Handshake<S> {
    stream: S,
    tls: rustls::Connection,
    remaining_bytes: usize,
}

pub(crate) async fn connect_socket<E: Env>(
    env: &E,
    config: &Config,
    address: SocketAddr,
) -> Result<E::Stream, ConnectionError> {
    within(env, config.connect_timeout, async { Ok(env.connect(address).await?) }).await
}

/// Sends `hello` on a new connection, once the server has authenticated itself with a key that `is_trusted`
/// accepts.
pub(crate) async fn introduce<E: Env>(
    env: &E,
    config: &Config,
    (stream, destination): (E::Stream, Option<Destination>),
    start_tls: impl FnOnce() -> Result<rustls::Connection, rustls::Error>,
    is_trusted: &dyn Fn(&PublicKey) -> bool,
    hello: &Hello,
) -> Result<(Handshake<E::Stream>, Answer), ConnectionError> {
    within(env, config.handshake_timeout, async {
        if let Some(destination) = destination {
            write_socket(&stream, &destination.encode()).await?;
        }
        let mut handshake = Handshake::complete(stream, start_tls()?, None).await?;
        if !handshake.peer_key().is_some_and(|key| is_trusted(&key)) {
            return Err(ConnectionError::unknown_key());
        }
        handshake.send(&hello.encode()).await?;
        let answer = Answer::decode(&handshake.receive().await?);
        Ok((handshake, answer.ok_or(ConnectionError::Protocol("malformed answer"))?))
    })
    .await
}

/// Fills `out`, and reads nothing beyond it.
pub(crate) async fn read_socket(stream: &impl Stream, mut out: &mut [u8]) -> Result<(), ConnectionError> {
    while !out.is_empty() {
        match poll_fn(|cx| stream.poll_recv(cx, &mut [IoSliceMut::new(out)])).await? {
            0 => return Err(ConnectionError::ClosedByPeer),
            len => out = &mut out[len..],
        }
    }
    Ok(())
}

async fn write_socket(stream: &impl Stream, mut bytes: &[u8]) -> Result<(), ConnectionError> {
    while !bytes.is_empty() {
        bytes = &bytes[poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(bytes)])).await?..];
    }
    Ok(())
}

impl<S: Stream> Handshake<S> {
    /// Runs the TLS handshake. `header` is that of the first record, if the caller has read it.
    pub async fn complete(
        stream: S,
        tls: rustls::Connection,
        header: Option<[u8; RECORD_HEADER_BYTES]>,
    ) -> Result<Self, ConnectionError> {
        let mut this = Self { stream, tls, remaining_bytes: RECEIVED_BYTES_MAX };
        if let Some(header) = header {
            this.receive_body(header).await?;
        }
        while this.tls.is_handshaking() {
            this.flush().await?;
            this.receive_record().await?;
        }
        Ok(this)
    }

    /// Returns the peer's verified certificate chain, which is empty for an anonymous client.
    pub fn peer_chain(&self) -> &[CertificateDer<'static>] {
        self.tls.peer_certificates().unwrap_or_default()
    }

    /// Returns the key whose possession the peer has proved.
    pub fn peer_key(&self) -> Option<PublicKey> {
        crate::tls::public_key(self.peer_chain().first()?)
    }

    pub async fn send(&mut self, message: &[u8]) -> Result<(), ConnectionError> {
        let mut bytes = Vec::new();
        put_blob(&mut bytes, message);
        self.tls.writer().write_all(&bytes).map_err(|error| ConnectionError::Tls(error.to_string()))?;
        self.flush().await
    }

    pub async fn receive(&mut self) -> Result<Vec<u8>, ConnectionError> {
        let mut len = [0; 2];
        self.read_plaintext(&mut len).await?;
        let len = usize::from(u16::from_le_bytes(len));
        if len > RECEIVED_BYTES_MAX {
            return Err(OVERSIZED);
        }
        let mut message = vec![0; len];
        self.read_plaintext(&mut message).await?;
        Ok(message)
    }

    pub fn into_link(self, is_encrypted: bool) -> Link<S> {
        let peer_key = self.peer_key();
        let mut link = Link::new(self.stream, is_encrypted.then_some(self.tls));
        link.peer_key = peer_key;
        link
    }

    /// Ends TLS, and returns the socket.
    pub fn into_stream(self) -> S {
        self.stream
    }

    async fn flush(&mut self) -> Result<(), ConnectionError> {
        poll_fn(|cx| poll_flush_tls(&mut self.tls, &self.stream, cx)).await
    }

    async fn read_plaintext(&mut self, mut out: &mut [u8]) -> Result<(), ConnectionError> {
        while !out.is_empty() {
            match self.tls.reader().read(out) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.receive_record().await?,
                Ok(0) | Err(_) => return Err(ConnectionError::ClosedByPeer),
                Ok(len) => out = &mut out[len..],
            }
        }
        Ok(())
    }

    async fn receive_record(&mut self) -> Result<(), ConnectionError> {
        let mut header = [0; RECORD_HEADER_BYTES];
        read_socket(&self.stream, &mut header).await?;
        self.receive_body(header).await
    }

    async fn receive_body(&mut self, header: [u8; RECORD_HEADER_BYTES]) -> Result<(), ConnectionError> {
        // Passing the header first lets rustls reject other protocols at once.
        self.process(&header)?;
        let len = usize::from(u16::from_be_bytes([header[3], header[4]]));
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(RECORD_HEADER_BYTES + len).ok_or(OVERSIZED)?;
        let mut record = vec![0; len];
        read_socket(&self.stream, &mut record).await?;
        self.process(&record)
    }

    fn process(&mut self, mut bytes: &[u8]) -> Result<(), ConnectionError> {
        while !bytes.is_empty() {
            if !self.tls.read_tls(&mut bytes).is_ok_and(|len| len > 0) {
                return Err(ConnectionError::ClosedByPeer);
            }
            if let Err(error) = self.tls.process_new_packets() {
                // Send the alert if that needs no waiting, so that the peer can report the reason.
                let _ = poll_flush_tls(&mut self.tls, &self.stream, &mut Context::from_waker(Waker::noop()));
                return Err(error.into());
            }
        }
        Ok(())
    }
}
