//! The ciphertext between libssl and the wire.
//!
//! libssl sees one complete record at a time. It would otherwise process any number of records without data in
//! one call, and the session could not bound that work.

use std::io::{self, ErrorKind, Read, Write};

/// Maximum plaintext size of a record.
pub(crate) const PLAINTEXT_BYTES_MAX: usize = 16 << 10;
const HEADER_BYTES: usize = 5;
/// Maximum size of a record (RFC 8446, section 5.2).
const RECORD_BYTES_MAX: usize = HEADER_BYTES + PLAINTEXT_BYTES_MAX + 256;
/// The input buffer doubles within these bounds whenever a receive fills it.
const INPUT_BYTES_MIN: usize = 2 << 10;
const INPUT_BYTES_MAX: usize = 64 << 10;
const _: () = assert!(INPUT_BYTES_MAX > RECORD_BYTES_MAX);

/// Received and unsent records. libssl reads and writes them.
pub(crate) struct Records {
    /// libssl may read `start..released`. The bytes from there to `end` are withheld.
    input: Vec<u8>,
    start: usize,
    released: usize,
    end: usize,
    output: Vec<u8>,
    /// Bytes of `output` that have been sent.
    sent: usize,
}

impl Records {
    pub fn new(received: &[u8]) -> Self {
        let input = received.to_vec();
        let end = received.len();
        Self { input, start: 0, released: 0, end, output: Vec::new(), sent: 0 }
    }

    /// Returns the size of the next record if it is complete. Of an oversized record only the header counts, which
    /// makes libssl fail.
    pub fn next_bytes(&self) -> Option<usize> {
        let withheld = &self.input[self.released..self.end];
        let [.., high, low] = *withheld.first_chunk::<HEADER_BYTES>()?;
        let bytes = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
        if bytes > RECORD_BYTES_MAX { Some(HEADER_BYTES) } else { (bytes <= withheld.len()).then_some(bytes) }
    }

    /// Lets libssl read the next record, if it is complete, and returns its size.
    pub fn release(&mut self) -> Option<usize> {
        self.next_bytes().inspect(|bytes| self.released += bytes)
    }

    /// Receives once, while no record is complete. Returns 0 at the end of the stream.
    pub fn receive(&mut self, wire: &mut dyn Wire) -> io::Result<usize> {
        if self.end == self.input.len() {
            self.input.resize((2 * self.end).next_power_of_two().clamp(INPUT_BYTES_MIN, INPUT_BYTES_MAX), 0);
        }
        if self.start > 0 {
            self.input.copy_within(self.start..self.end, 0);
            (self.start, self.released, self.end) = (0, self.released - self.start, self.end - self.start);
        }
        let received = wire.read(&mut self.input[self.end..])?;
        self.end += received;
        Ok(received)
    }

    pub fn unsent(&self) -> &[u8] {
        &self.output[self.sent..]
    }

    /// Sends all output, or fails with `WouldBlock` after sending a part.
    pub fn send(&mut self, wire: &mut dyn Wire) -> io::Result<()> {
        while !self.unsent().is_empty() {
            match wire.write(self.unsent())? {
                0 => return Err(ErrorKind::WriteZero.into()),
                sent => self.sent += sent,
            }
        }
        self.output.clear();
        self.sent = 0;
        Ok(())
    }
}

impl Read for Records {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.start == self.released {
            return Err(ErrorKind::WouldBlock.into());
        }
        let len = (&self.input[self.start..self.released]).read(buf)?;
        self.start += len;
        Ok(len)
    }
}

impl Write for Records {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        // Doubling could waste as much memory as a batch needs.
        self.output.reserve_exact(buf.len());
        self.output.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The byte stream that carries the records. An operation that fails with `WouldBlock` can be repeated.
pub trait Wire: Read + Write {}

impl<T: Read + Write> Wire for T {}
