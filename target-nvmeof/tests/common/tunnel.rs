//! One end of a TLS session whose records a test carries. Shared by the tests and the fuzz targets.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};

use ashlar_tls::Session;

/// Records in memory.
#[derive(Default)]
pub struct Records {
    input: VecDeque<u8>,
    output: Vec<u8>,
}

impl Read for Records {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.input.is_empty() { Err(ErrorKind::WouldBlock.into()) } else { self.input.read(buf) }
    }
}

impl Write for Records {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.output.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A session and its records.
pub struct Tunnel {
    /// The session.
    pub session: Session,
    /// The session's wire.
    pub records: Records,
}

impl Tunnel {
    /// Wraps a session before its handshake.
    #[must_use]
    pub fn new(session: Session) -> Self {
        Self { session, records: Records::default() }
    }

    /// Continues the handshake with the bytes `received`, and returns those to send.
    ///
    /// # Errors
    /// If the handshake has failed.
    pub fn handshake(&mut self, received: &[u8]) -> Result<Vec<u8>, String> {
        self.records.input.extend(received);
        loop {
            match self.session.handshake(&mut self.records) {
                Ok(false) => {}
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error.to_string()),
                _ => return Ok(std::mem::take(&mut self.records.output)),
            }
        }
    }

    /// Encrypts `bytes`, unless the session has failed, and returns all unsent records.
    pub fn seal(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        while let Ok(len @ 1..) = self.session.write(&mut self.records, &[IoSlice::new(bytes)]) {
            bytes = &bytes[len..];
        }
        std::mem::take(&mut self.records.output)
    }

    /// Returns the data that the bytes `received` complete.
    pub fn open(&mut self, received: &[u8]) -> Vec<u8> {
        self.records.input.extend(received);
        let (mut data, mut chunk) = (Vec::new(), [0; 1000]);
        while let Ok(len @ 1..) = self.session.read(&mut self.records, &mut [IoSliceMut::new(&mut chunk)]) {
            data.extend(&chunk[..len]);
        }
        data
    }
}
