//! A connection that sends arbitrary bytes, to test how a target handles them.
//!
//! Outgoing bytes are not validated. Incoming PDUs are framed by PLEN only, so a test can inspect everything
//! the target sent.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use ashlar_codec::crc32c;
use ashlar_nvmeof::wire::fabrics::ConnectData;
use ashlar_nvmeof::wire::pdu::{CapsuleCmd, CapsuleResp, Header, IcReq, TermReq, flags, kind};
use ashlar_nvmeof::wire::{Cqe, Sqe};
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::fabrics::{self, sgl_in_capsule};
use super::{ClientError, Digests, Result, dial};

/// Maximum size of a received PDU, in bytes.
const PDU_BYTES_MAX: usize = 2 << 20;

/// A complete PDU, as received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawPdu {
    /// All its bytes, the common header first.
    pub bytes: Vec<u8>,
}

impl RawPdu {
    /// Returns the common header.
    ///
    /// # Panics
    /// Never: a PDU has at least 8 bytes.
    #[must_use]
    pub fn header(&self) -> Header {
        self.read::<Header>().expect("a PDU has 8 bytes")
    }

    /// Parses the start of the PDU as a `T`. Returns `None` if the PDU is too short.
    #[must_use]
    pub fn read<T: FromBytes>(&self) -> Option<T> {
        T::read_from_prefix(&self.bytes).ok().map(|(value, _)| value)
    }

    /// Returns the CQE if this is a response capsule.
    #[must_use]
    pub fn cqe(&self) -> Option<Cqe> {
        if self.header().kind != kind::CAPSULE_RESP {
            return None;
        }
        self.read::<CapsuleResp>().map(|pdu| pdu.cqe)
    }

    /// Returns FES and FEI if this is a C2HTermReq.
    #[must_use]
    pub fn terminated(&self) -> Option<(u16, u32)> {
        if self.header().kind != kind::C2H_TERM {
            return None;
        }
        self.read::<TermReq>().map(|pdu| (pdu.fes.get(), pdu.fei.get()))
    }
}

/// The result of waiting for a PDU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// A PDU.
    Pdu(RawPdu),
    /// The target closed the connection, or reset it.
    Closed,
    /// The wait timed out.
    Nothing,
}

/// A raw connection.
pub struct RawClient {
    stream: TcpStream,
    received: Vec<u8>,
}

impl RawClient {
    /// Connects to `addr`.
    ///
    /// # Errors
    /// If the target does not accept within `timeout`.
    pub fn dial(addr: &str, timeout: Duration) -> Result<Self> {
        Ok(Self { stream: dial(addr, timeout)?, received: Vec::new() })
    }

    /// Returns the socket, for direct use by tests.
    #[must_use]
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Sends `bytes` unmodified.
    ///
    /// # Errors
    /// If the connection fails, or sending stalls for 10 s.
    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.set_write_timeout(Some(Duration::from_secs(10)))?;
        Ok(self.stream.write_all(bytes)?)
    }

    /// Sends `bytes` one at a time, each in its own TCP segment as far as the kernel allows.
    ///
    /// # Errors
    /// As for [`send`](Self::send).
    pub fn send_bytewise(&mut self, bytes: &[u8]) -> Result<()> {
        bytes.iter().try_for_each(|byte| self.send(&[*byte]))
    }

    /// Closes the sending direction only.
    ///
    /// # Errors
    /// The connection is gone.
    pub fn half_close(&self) -> Result<()> {
        Ok(self.stream.shutdown(Shutdown::Write)?)
    }

    /// Waits up to `timeout` for a PDU.
    ///
    /// # Errors
    /// On a socket error other than a close, or if PLEN is above 2 MiB or below the common header's size.
    pub fn receive(&mut self, timeout: Duration) -> Result<Received> {
        let deadline = Instant::now() + timeout;
        let mut chunk = [0; 16 << 10];
        loop {
            if let Some(pdu) = self.split_off_pdu()? {
                return Ok(Received::Pdu(pdu));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(Received::Nothing);
            }
            self.stream.set_read_timeout(Some(left))?;
            match self.stream.read(&mut chunk) {
                Ok(0) => return Ok(Received::Closed),
                Ok(len) => self.received.extend_from_slice(&chunk[..len]),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::TimedOut => return Ok(Received::Nothing),
                    ErrorKind::Interrupted => {}
                    ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => return Ok(Received::Closed),
                    _ => return Err(error.into()),
                },
            }
        }
    }

    fn split_off_pdu(&mut self) -> Result<Option<RawPdu>> {
        let Ok((header, _)) = Header::ref_from_prefix(&self.received) else { return Ok(None) };
        let plen = header.plen.get() as usize;
        if !(size_of::<Header>()..=PDU_BYTES_MAX).contains(&plen) {
            return Err(ClientError::Protocol(format!("a PDU of {plen} bytes")));
        }
        if self.received.len() < plen {
            return Ok(None);
        }
        let rest = self.received.split_off(plen);
        Ok(Some(RawPdu { bytes: std::mem::replace(&mut self.received, rest) }))
    }

    /// Returns the next PDU.
    ///
    /// # Errors
    /// As for [`receive`](Self::hear), or if the connection closes or the wait times out.
    pub fn expect_pdu(&mut self, timeout: Duration) -> Result<RawPdu> {
        match self.receive(timeout)? {
            Received::Pdu(pdu) => Ok(pdu),
            Received::Closed => Err(ClientError::Closed),
            Received::Nothing => Err(ClientError::Timeout("a PDU")),
        }
    }

    /// Waits until the target closes the connection, discarding its PDUs. Returns FES and FEI of the last
    /// C2HTermReq, if any.
    ///
    /// # Errors
    /// As for [`receive`](Self::hear), or if the connection is still open after `timeout`.
    pub fn expect_close(&mut self, timeout: Duration) -> Result<Option<(u16, u32)>> {
        let deadline = Instant::now() + timeout;
        let mut terminated = None;
        loop {
            match self.receive(deadline.saturating_duration_since(Instant::now()))? {
                Received::Pdu(pdu) => terminated = pdu.terminated().or(terminated),
                Received::Closed => return Ok(terminated),
                Received::Nothing => return Err(ClientError::Timeout("the close of the connection")),
            }
        }
    }

    /// Sends an ICReq and returns the ICResp.
    ///
    /// # Errors
    /// If no ICResp arrives within `timeout`.
    pub fn negotiate(&mut self, digests: Digests, timeout: Duration) -> Result<RawPdu> {
        self.send(ic_req(digests).as_bytes())?;
        let pdu = self.expect_pdu(timeout)?;
        if pdu.header().kind == kind::IC_RESP { Ok(pdu) } else { Err(unexpected(&pdu)) }
    }

    /// Sends Connect for queue `qid` and waits for its completion.
    ///
    /// # Errors
    /// If another PDU arrives, or none within `timeout`.
    pub fn connect(&mut self, qid: u16, data: &ConnectData, timeout: Duration) -> Result<Cqe> {
        let mut sqe = fabrics::connect(qid, 32, 0, 0);
        sqe.sgl = sgl_in_capsule(1024);
        self.send(&capsule(sqe, data.as_bytes(), Digests::NONE))?;
        let pdu = self.expect_pdu(timeout)?;
        pdu.cqe().ok_or_else(|| unexpected(&pdu))
    }
}

fn unexpected(pdu: &RawPdu) -> ClientError {
    ClientError::Protocol(format!("an unexpected PDU: {:?}", pdu.header()))
}

/// Builds a well-formed ICReq, for tests to send or corrupt.
#[must_use]
pub fn ic_req(digests: Digests) -> IcReq {
    let mut request = IcReq::new_zeroed();
    request.header = Header { kind: kind::IC_REQ, flags: 0, hlen: 128, pdo: 0, plen: U32::new(128) };
    request.dgst = digests.field();
    request
}

/// Builds a well-formed command capsule with in-capsule `data`, for tests to send or corrupt. The SQE is not
/// modified.
#[must_use]
pub fn capsule(sqe: Sqe, data: &[u8], digests: Digests) -> Vec<u8> {
    let hlen = size_of::<CapsuleCmd>();
    let header =
        Header { kind: kind::CAPSULE_CMD, flags: 0, hlen: hlen as u8, pdo: 0, plen: U32::new(hlen as u32) };
    pdu(CapsuleCmd { header, sqe }.as_bytes(), data, digests)
}

/// Builds a PDU from `header` (of length HLEN), optional `data` and the requested digests. Sets the digest
/// flags, PDO and PLEN, and leaves all other fields unchanged.
///
/// # Panics
/// If `header` is shorter than the common header.
#[must_use]
pub fn pdu(header: &[u8], data: &[u8], digests: Digests) -> Vec<u8> {
    let mut bytes = header.to_vec();
    let pdo = header.len() + digests.header_bytes();
    let with_data = !data.is_empty();
    let plen = pdo + if with_data { data.len() + digests.data_bytes() } else { 0 };
    if let Ok((common, _)) = Header::mut_from_prefix(&mut bytes) {
        common.flags |= if digests.header { flags::HDGST } else { 0 };
        common.flags |= if with_data && digests.data { flags::DDGST } else { 0 };
        common.pdo = if with_data { pdo as u8 } else { 0 };
        common.plen = U32::new(plen as u32);
    }
    if digests.header {
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
    }
    bytes.extend_from_slice(data);
    if with_data && digests.data {
        bytes.extend_from_slice(&crc32c(data).to_le_bytes());
    }
    bytes
}
