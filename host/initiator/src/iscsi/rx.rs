//! The receive path of a session.
//!
//! PDUs are parsed in place in the receive buffer. Data-In payload is checked against its digest, then either
//! copied into the slot's payload buffer or discarded. Only the start of an incomplete PDU is carried over
//! between calls, so one receive buffer can serve any number of sessions.

use ashlar_codec::{crc32c, crc32c_append};
use zerocopy::FromBytes;

use super::wire::{BHS_BYTES, Response, answer, padding};
use crate::error::protocol;
use crate::{Digests, Result};

/// Maximum data length in bytes of any PDU other than Data-In. Linux drops the connection above this.
const SMALL_DATA_BYTES_MAX: u32 = 8192;
/// Maximum number of bytes carried over from an incomplete PDU: an entire non-Data-In PDU with both digests.
pub(super) const CARRY_BYTES_MAX: usize = BHS_BYTES + SMALL_DATA_BYTES_MAX as usize + 8;

/// Callbacks from the parser to its session.
pub(super) trait Sink {
    /// Handles a Data-In header. Returns the command's slot.
    fn data_begins(&mut self, header: &Response) -> Result<u16>;
    /// Handles data for `slot` at byte `offset` of its transfer.
    fn data(&mut self, slot: u16, offset: u32, bytes: &[u8]);
    /// Handles the end of a Data-In PDU.
    fn data_ends(&mut self, slot: u16, header: &Response) -> Result<()>;
    /// Handles any other PDU and its data.
    fn pdu(&mut self, header: &Response, data: &[u8]) -> Result<()>;
}

/// A Data-In PDU that is being received.
#[derive(Clone, Copy)]
struct Incoming {
    header: Response,
    slot: u16,
    offset: u32,
    left: u32,
    /// Padding and digest that follow the data, in bytes.
    trailer: usize,
    crc: u32,
}

/// The receive side of a session.
pub(super) struct Rx {
    digests: Digests,
    incoming: Option<Incoming>,
}

impl Rx {
    pub(super) const fn new(digests: Digests) -> Self {
        Self { digests, incoming: None }
    }

    /// Parses `bytes` and returns the number consumed. The rest is the start of an incomplete PDU.
    pub(super) fn parse(&mut self, bytes: &[u8], sink: &mut impl Sink) -> Result<usize> {
        let mut used = 0;
        loop {
            let rest = &bytes[used..];
            let step = match &mut self.incoming {
                Some(_) => self.data(rest, sink)?,
                None => self.header(rest, sink)?,
            };
            match step {
                Some(step) => used += step,
                None => return Ok(used),
            }
        }
    }

    /// Continues with a Data-In payload. Returns the bytes consumed, or `None` if more are needed.
    #[inline]
    fn data(&mut self, rest: &[u8], sink: &mut impl Sink) -> Result<Option<usize>> {
        let Some(now) = &mut self.incoming else { return Ok(None) };
        let mut used = 0;
        if now.left > 0 {
            if rest.is_empty() {
                return Ok(None);
            }
            let take = rest.len().min(now.left as usize);
            let piece = &rest[..take];
            if self.digests.data {
                now.crc = crc32c_append(now.crc, piece);
            }
            sink.data(now.slot, now.offset, piece);
            now.offset += take as u32;
            now.left -= take as u32;
            if now.left > 0 {
                return Ok(Some(take));
            }
            used = take;
        }
        let Some(trailer) = rest[used..].get(..now.trailer) else {
            return Ok((used > 0).then_some(used));
        };
        if self.digests.data {
            check_data_digest(now.crc, trailer)?;
        }
        used += trailer.len();
        sink.data_ends(now.slot, &now.header)?;
        self.incoming = None;
        Ok(Some(used))
    }

    /// Parses the next PDU, or only its header if it is a Data-In. Returns the bytes consumed, or `None` if
    /// more are needed.
    #[inline]
    fn header(&mut self, rest: &[u8], sink: &mut impl Sink) -> Result<Option<usize>> {
        let start = BHS_BYTES + self.digests.header_bytes();
        if rest.len() < start {
            return Ok(None);
        }
        let Ok((header, after)) = Response::ref_from_prefix(rest) else { return Ok(None) };
        if self.digests.header && after.first_chunk::<4>() != Some(&crc32c(&rest[..BHS_BYTES]).to_le_bytes())
        {
            return protocol(format!("opcode {:#04x} with a wrong header digest", header.opcode));
        }
        if header.ahs_words != 0 {
            return protocol(format!("opcode {:#04x} with additional header segments", header.opcode));
        }
        let length = header.data_bytes();
        let digest = if length > 0 { self.digests.data_bytes() } else { 0 };
        let trailer = padding(length) as usize + digest;
        if header.opcode == answer::DATA_IN {
            let slot = sink.data_begins(header)?;
            if length == 0 {
                sink.data_ends(slot, header)?;
            } else {
                let (header, offset) = (*header, header.offset.get());
                self.incoming =
                    Some(Incoming { header, slot, offset, left: length, trailer, crc: crc32c(&[]) });
            }
            return Ok(Some(start));
        }
        if length > SMALL_DATA_BYTES_MAX {
            return protocol(format!("opcode {:#04x} with {length} bytes of data", header.opcode));
        }
        let end = start + length as usize;
        let Some(trailer) = rest.get(end..end + trailer) else { return Ok(None) };
        let data = &rest[start..end];
        if digest > 0 {
            check_data_digest(crc32c(data), trailer)?;
        }
        sink.pdu(header, data)?;
        Ok(Some(end + trailer.len()))
    }
}

/// Checks the data digest at the end of `trailer`. The digest covers the data, whose CRC is `crc`, and the
/// padding.
fn check_data_digest(crc: u32, trailer: &[u8]) -> Result<()> {
    let Some((padding, digest)) = trailer.split_last_chunk::<4>() else { return Ok(()) };
    if crc32c_append(crc, padding).to_le_bytes() != *digest {
        return protocol("data with a wrong digest");
    }
    Ok(())
}
