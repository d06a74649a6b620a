//! One end of a TLS connection.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};

use openssl::ssl::{self, ErrorCode, Ssl, SslStream, SslVerifyMode};

use crate::libssl;
use crate::psk::Psk;
use crate::records::{PLAINTEXT_BYTES_MAX, Records, Wire};

/// Maximum size of the peer's part of a handshake, which may have two hellos.
const HANDSHAKE_BYTES_MAX: usize = 3 * HELLO_BYTES_MAX;
/// Maximum number of records that one read decrypts. The caller accounts only for the bytes.
const READ_RECORDS_MAX: usize = 32;
/// Maximum number of records that one write produces: 128 KiB of data, and its headers.
const WRITE_RECORDS_MAX: usize = 9;
/// A record with data earns one credit. Any other, such as a KeyUpdate, costs this many.
const CONTROL_RECORD_CREDITS: u32 = 64;
/// The initial and maximum credit.
const CREDITS_MAX: u32 = 32 * CONTROL_RECORD_CREDITS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Handshaking,
    Open,
    /// The peer has finished sending.
    Closed,
    Failed(&'static str),
}

/// A TLS connection. Its methods pass on the errors of the wire, and fail with `InvalidData` for good once the
/// peer has violated the protocol or sent a fatal alert.
pub struct Session {
    pub(crate) stream: SslStream<Records>,
    state: State,
    handshake_bytes: usize,
    credits: u32,
    /// The plaintext of a record that is gathered from several slices.
    gathered: Vec<u8>,
    /// Plaintext bytes that are encrypted, and not yet reported as written.
    sealed_bytes: usize,
}

fn failure(error: &ssl::Error) -> State {
    let reason = error.ssl_error().and_then(|stack| stack.errors().first()?.reason());
    State::Failed(reason.unwrap_or("unexpected end of the session"))
}

impl Session {
    /// Creates the client's end. Continue with [`Self::handshake`].
    ///
    /// # Errors
    /// If libssl cannot be initialized.
    pub fn client(psk: Psk) -> io::Result<Self> {
        let mut ssl = libssl::connection(Some(psk))?;
        // No authority is trusted, so every certificate fails.
        ssl.set_verify(SslVerifyMode::PEER);
        ssl.set_connect_state();
        Self::start(ssl, &[])
    }

    /// Creates the server's end, and processes the bytes `received` so far.
    pub(crate) fn server(psk: Option<Psk>, received: &[u8]) -> io::Result<Self> {
        let mut ssl = libssl::connection(psk)?;
        ssl.set_accept_state();
        Self::start(ssl, received)
    }

    pub(crate) fn start(ssl: Ssl, received: &[u8]) -> io::Result<Self> {
        let mut session = Self {
            stream: SslStream::new(ssl, Records::new(received))?,
            state: State::Handshaking,
            handshake_bytes: 0,
            credits: CREDITS_MAX,
            gathered: Vec::new(),
            sealed_bytes: 0,
        };
        session.advance_handshake();
        Ok(session)
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state, State::Failed(_))
    }

    /// Returns true if the peer has proved that it has the key, and the session has not ended.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.state == State::Open
    }

    /// Takes one step of the handshake, with at most one receive. Returns true when the handshake is complete.
    ///
    /// # Errors
    /// See [`Session`].
    pub fn handshake(&mut self, wire: &mut dyn Wire) -> io::Result<bool> {
        self.check(wire)?;
        self.stream.get_mut().send(wire)?;
        if self.state == State::Handshaking {
            if self.stream.get_mut().receive(wire)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.advance_handshake();
            self.check(wire)?;
            self.stream.get_mut().send(wire)?;
        }
        Ok(self.state != State::Handshaking)
    }

    fn advance_handshake(&mut self) {
        while self.state == State::Handshaking {
            match self.stream.do_handshake() {
                // libssl reports a handshake with a PSK as a resumption.
                Ok(()) if self.stream.ssl().session_reused() => self.state = State::Open,
                Ok(()) => self.state = State::Failed("the peer did not use the pre-shared key"),
                Err(error) if error.code() == ErrorCode::WANT_READ => {
                    let Some(bytes) = self.stream.get_mut().release() else { return };
                    self.handshake_bytes += bytes;
                    if self.handshake_bytes > HANDSHAKE_BYTES_MAX {
                        self.state = State::Failed("the handshake is too long");
                    }
                }
                Err(error) => self.state = failure(&error),
            }
        }
    }

    /// Fails if the session has failed, after an attempt to send its alert.
    fn check(&mut self, wire: &mut dyn Wire) -> io::Result<()> {
        let State::Failed(reason) = self.state else { return Ok(()) };
        let _ = self.stream.get_mut().send(wire);
        Err(io::Error::new(ErrorKind::InvalidData, format!("TLS: {reason}")))
    }

    /// Returns true if [`Self::read`] can make progress even though the wire is not readable.
    #[must_use]
    pub fn has_input(&self) -> bool {
        self.stream.ssl().pending() > 0 || self.stream.get_ref().next_bytes().is_some()
    }

    /// Decrypts into `bufs`, in order. Returns 0 at the end of the stream, or if all `bufs` are empty.
    ///
    /// # Errors
    /// See [`Session`].
    ///
    /// # Panics
    /// During the handshake.
    pub fn read(&mut self, wire: &mut dyn Wire, bufs: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        assert_ne!(self.state, State::Handshaking);
        let mut total = 0;
        let mut records = 0;
        for buf in bufs {
            let mut filled = 0;
            while filled < buf.len() && self.state == State::Open {
                let is_new_record = self.stream.ssl().pending() == 0;
                if is_new_record {
                    if total > 0 && (records >= READ_RECORDS_MAX || !self.has_input()) {
                        return Ok(total);
                    }
                    if self.stream.get_mut().release().is_none() {
                        if self.stream.get_mut().receive(wire)? == 0 {
                            self.state = State::Closed;
                        }
                        continue;
                    }
                    records += 1;
                }
                let len = self.decrypt(&mut buf[filled..], is_new_record);
                filled += len;
                total += len;
            }
        }
        // The data before a failure is authentic. The next call reports the failure.
        if total == 0 {
            self.check(wire)?;
        }
        Ok(total)
    }

    fn decrypt(&mut self, buf: &mut [u8], is_new_record: bool) -> usize {
        match self.stream.ssl_read(buf) {
            Ok(len) => {
                self.credits = (self.credits + u32::from(is_new_record)).min(CREDITS_MAX);
                return len;
            }
            Err(error) if error.code() == ErrorCode::ZERO_RETURN => self.state = State::Closed,
            Err(error) if error.code() != ErrorCode::WANT_READ => self.state = failure(&error),
            Err(_) if self.credits >= CONTROL_RECORD_CREDITS => self.credits -= CONTROL_RECORD_CREDITS,
            Err(_) => self.state = State::Failed("too many records without data"),
        }
        0
    }

    /// Sends a prefix of `bufs` in records that are as full as possible, and returns its length.
    ///
    /// The prefix is reported only when the wire has taken all of its records, so the caller never needs to flush.
    /// After `WouldBlock`, the next call's `bufs` must therefore start with the same bytes.
    ///
    /// # Errors
    /// See [`Session`].
    ///
    /// # Panics
    /// During the handshake.
    pub fn write(&mut self, wire: &mut dyn Wire, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        assert_ne!(self.state, State::Handshaking);
        if self.sealed_bytes == 0
            && !self.has_failed()
            && let Err(error) = self.seal(bufs)
        {
            self.state = failure(&error);
        }
        self.check(wire)?;
        self.stream.get_mut().send(wire)?;
        Ok(std::mem::take(&mut self.sealed_bytes))
    }

    fn seal(&mut self, bufs: &[IoSlice<'_>]) -> Result<(), ssl::Error> {
        let mut bufs = bufs.iter();
        let mut rest: &[u8] = &[];
        for _ in 0..WRITE_RECORDS_MAX {
            if let Some((record, after)) = rest.split_at_checked(PLAINTEXT_BYTES_MAX) {
                self.sealed_bytes += self.stream.ssl_write(record)?;
                rest = after;
                continue;
            }
            self.gathered.clear();
            self.gathered.reserve_exact(PLAINTEXT_BYTES_MAX);
            while self.gathered.len() < PLAINTEXT_BYTES_MAX {
                if rest.is_empty() {
                    let Some(next) = bufs.next() else { break };
                    rest = next;
                }
                let (part, after) = rest.split_at(rest.len().min(PLAINTEXT_BYTES_MAX - self.gathered.len()));
                self.gathered.extend_from_slice(part);
                rest = after;
            }
            if self.gathered.is_empty() {
                break;
            }
            self.sealed_bytes += self.stream.ssl_write(&self.gathered)?;
        }
        Ok(())
    }

    /// Replaces the traffic keys of both directions, starting with the next write.
    pub fn update_keys(&mut self) {
        if !libssl::request_key_update(&mut self.stream) || self.stream.do_handshake().is_err() {
            self.state = State::Failed("the traffic keys cannot be updated");
        }
    }

    /// Sends `close_notify` if the wire takes it at once.
    pub fn close(&mut self, wire: &mut dyn Wire) {
        if matches!(self.state, State::Open | State::Closed) && self.sealed_bytes == 0 {
            let _ = self.stream.shutdown();
            let _ = self.stream.get_mut().send(wire);
        }
    }
}

/// Maximum size of a ClientHello, including its record headers.
pub const HELLO_BYTES_MAX: usize = 4096;
