//! Finds the parts of a file or a volume that may hold data.

use std::fs::File;
use std::ops::Range;
use std::time::{Duration, Instant};

use ashlar_api::VolumeView;
use ashlar_client::Reply;
use ashlar_initiator::ClientError;
use ashlar_initiator::iscsi::{Data, InitiatorOptions, Session, SessionOptions, cdb};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::Monitor;
use crate::error::{check_cancelled, io_error};

/// The unit of allocation of volumes and of most file systems.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// Shorter holes are treated as data, which bounds the number of extents.
const HOLE_BYTES_MIN: u64 = 256 << 10;
/// The allocation length of GET LBA STATUS: a header and 1024 descriptors.
const LBA_STATUS_BYTES: u32 = 8 + 16 * 1024;
/// How long allocation queries are retried without progress.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Ascending, disjoint, block-aligned byte ranges of a volume. Everything else reads as zeros.
pub(crate) struct Extents {
    ranges: Vec<Range<u64>>,
    volume_bytes: u64,
}

impl Extents {
    /// Returns the extents of the first `file_bytes` of `file`, which must fit into `volume`.
    pub(crate) fn of_file(file: &File, file_bytes: u64, volume: &VolumeView) -> Reply<Self> {
        let mut extents = Self { ranges: Vec::new(), volume_bytes: volume.size_bytes };
        let mut offset = 0;
        while offset < file_bytes {
            let found = seek(file, SeekFrom::Data(offset))
                .and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?));
            let data = match found {
                Ok(data) if data.end > offset => data.start..data.end.min(file_bytes),
                Err(Errno::NXIO) => break,
                // Block devices and some file systems do not report holes.
                Ok(_) | Err(Errno::INVAL | Errno::NOTSUP) => offset..file_bytes,
                Err(cause) => return Err(io_error("find the holes of the image", cause)),
            };
            offset = data.end;
            extents.push(data);
        }
        Ok(extents)
    }

    /// Returns the allocated extents of `volume`, which only iSCSI reports. Unknown parts count as allocated.
    pub(crate) fn of_volume(
        paths: &[InitiatorOptions],
        volume: &VolumeView,
        monitor: &dyn Monitor,
    ) -> Reply<Self> {
        let mut extents = Self { ranges: Vec::new(), volume_bytes: volume.size_bytes };
        let mut offset = 0;
        let mut progressed = Instant::now();
        let mut failure = "no node listens for it".to_owned();
        monitor.begin("scanning", volume.size_bytes);
        for path in paths.iter().cycle() {
            let options = SessionOptions {
                index: 0,
                depth: 1,
                payload_bytes: LBA_STATUS_BYTES as usize,
                keep_read_data: true,
            };
            let scanned = Session::log_in(path, options).and_then(|mut session| {
                while offset < volume.size_bytes && !monitor.is_cancelled() {
                    offset = extents.query(&mut session, offset, volume.block_size_bytes.into())?;
                    progressed = Instant::now();
                    monitor.progress(offset);
                }
                let _ = session.log_out();
                Ok(())
            });
            check_cancelled(monitor)?;
            let Err(cause) = scanned else { return Ok(extents) };
            failure = format!("{}: {cause}", path.addr);
            if progressed.elapsed() > QUERY_TIMEOUT {
                break;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        monitor.warn(format!("reading unallocated blocks too, because iSCSI is unavailable ({failure})"));
        extents.push(offset..volume.size_bytes);
        Ok(extents)
    }

    /// Adds the extents that one GET LBA STATUS reports (SBC-3, section 5.4.2), and returns the next offset.
    fn query(&mut self, session: &mut Session, offset: u64, block_bytes: u64) -> Result<u64, ClientError> {
        const DEALLOCATED: u8 = 1;
        let command = cdb::get_lba_status(offset / block_bytes, LBA_STATUS_BYTES);
        let reply = session.call(&command, Data::In(LBA_STATUS_BYTES), &[])?;
        if !reply.outcome.is_good() {
            return Err(ClientError::Scsi { what: "GET LBA STATUS", outcome: reply.outcome });
        }
        let mut next = offset;
        for &[lba @ .., a, b, c, d, status, _, _, _] in
            reply.data.get(8..).unwrap_or_default().as_chunks::<16>().0
        {
            if u64::from_be_bytes(lba) != next / block_bytes {
                break;
            }
            let end = self.volume_bytes.min(next + u64::from(u32::from_be_bytes([a, b, c, d])) * block_bytes);
            if status & 0xF != DEALLOCATED {
                self.push(next..end);
            }
            next = end;
        }
        if next == offset {
            return Err(ClientError::Protocol("GET LBA STATUS omitted the requested block".into()));
        }
        Ok(next)
    }

    fn push(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let start = range.start - range.start % PAGE_BYTES;
        let end = range.end.next_multiple_of(PAGE_BYTES).min(self.volume_bytes);
        match self.ranges.last_mut() {
            Some(last) if start < last.end + HOLE_BYTES_MIN => last.end = end,
            _ => self.ranges.push(start..end),
        }
    }

    /// Returns the total length in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }

    pub(crate) fn into_ranges(self) -> Vec<Range<u64>> {
        self.ranges
    }
}
