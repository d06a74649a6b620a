//! The socket of a queue, with or without TLS.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use ashlar_tls::Session;
use ashlar_tls::psk::{self, Derivation, Version};

use super::{ClientError, HostOptions, Result, dial, wait_readable};

/// A connection to a target. After a write has failed with `WouldBlock`, it must be given the same bytes again.
pub struct Socket {
    pub(super) tcp: TcpStream,
    session: Option<Box<Session>>,
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Self {
        Self { tcp, session: None }
    }
}

impl Socket {
    /// Connects, and performs the TLS handshake if `options` have a key.
    pub(super) fn connect(options: &HostOptions) -> Result<Self> {
        let mut tcp = dial(&options.addr, options.timeout)?;
        let Some(key) = &options.tls else { return Ok(tcp.into()) };
        // Every target supports version 0, but only version 1 can hold long names.
        let derive =
            |version| psk::derive(key, &options.hostnqn, &options.subnqn, version, Derivation::Standard);
        let psk = derive(Version::V0).or_else(|| derive(Version::V1));
        let psk = psk.ok_or_else(|| ClientError::Setup("the host NQN is too long".into()))?;
        let mut session = Box::new(Session::client(psk)?);
        let deadline = Instant::now() + options.timeout;
        tcp.set_nonblocking(true)?;
        while Instant::now() <= deadline {
            match session.handshake(&mut tcp) {
                Ok(true) => return Ok(Self { tcp, session: Some(session) }),
                Ok(false) => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    wait_readable([tcp.as_fd()], Duration::from_millis(10));
                }
                Err(error) => {
                    let advice = "check the host's TLS key and the target's TLS policy";
                    return Err(io::Error::new(error.kind(), format!("{error}; {advice}")).into());
                }
            }
        }
        Err(ClientError::Timeout("the TLS handshake"))
    }

    /// Returns true if there is input that waiting on the descriptor would miss.
    #[inline]
    pub(super) fn has_input(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.is_established() && session.has_input())
    }
}

impl Read for Socket {
    #[inline]
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            None => self.tcp.read(buf),
            Some(session) => session.read(&mut self.tcp, &mut [IoSliceMut::new(buf)]),
        }
    }
}

impl Write for Socket {
    #[inline]
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match &mut self.session {
            None => self.tcp.write(buf),
            Some(session) => session.write(&mut self.tcp, &[IoSlice::new(buf)]),
        }
    }

    #[inline]
    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.session {
            None => self.tcp.write_vectored(bufs),
            Some(session) => session.write(&mut self.tcp, bufs),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
