//! Copies between a raw file and a volume over NVMe/TCP, and changes paths when one fails.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use ashlar_api::VolumeView;
use ashlar_client::{ClientError, Reply};
use ashlar_initiator::ClientError as PathError;
use ashlar_initiator::nvme::{Completion, Controller, Data, HostOptions, Queue, RX_BYTES, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::ApiErrorKind;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::Monitor;
use crate::access::NSID;
use crate::error::{check_cancelled, error, io_error};
use crate::extents::{Extents, PAGE_BYTES};
use crate::temporary::Registration;

const QUEUE_DEPTH: u32 = 16;
const COMMAND_BYTES_MAX: u64 = 256 << 10;
/// A path that completes no command for this long is abandoned.
const PATH_TIMEOUT: Duration = Duration::from_secs(30);
/// The copy fails once it has tried every path and made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The user is warned once the copy has made no progress for this long.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// The number of pages from which an import estimates the share of its image that is not zero.
const SAMPLE_PAGES: u64 = 1024;
/// An import asks for space in about this many steps, each of which costs an entry in the control log.
const ADMISSION_STEPS: u64 = 256;
const ADMISSION_STEP_BYTES_MIN: u64 = 16 << 20;

/// The space that the cluster has admitted for an import.
struct Admission<'a> {
    registration: &'a Registration<'a>,
    step_bytes: u64,
    /// The number of written bytes at which the import asks again.
    until_bytes: u64,
}

/// The direction of a copy. Zeros are skipped, so the destination must read as zeros.
#[derive(Clone, Copy)]
pub(crate) enum Direction {
    /// From a file of this length, whose last block is padded with zeros.
    ToVolume {
        file_bytes: u64,
    },
    ToFile,
}

enum Failure {
    /// A retry on this path or another may succeed.
    Path(PathError),
    Fatal(ClientError),
}

impl From<PathError> for Failure {
    fn from(error: PathError) -> Self {
        Self::Path(error)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Fatal(error)
    }
}

/// A copy in progress.
pub(crate) struct Copier<'a> {
    direction: Direction,
    file: &'a File,
    block_bytes: u64,
    monitor: &'a dyn Monitor,
    pending: VecDeque<Range<u64>>,
    /// The byte ranges of the submitted commands, by queue slot.
    in_flight: BTreeMap<u16, Range<u64>>,
    done_bytes: u64,
    written_bytes: u64,
    progressed: Instant,
    /// The number of path failures since the last progress.
    failures: usize,
    admission: Option<Admission<'a>>,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(
        direction: Direction,
        file: &'a File,
        volume: &VolumeView,
        extents: Extents,
        monitor: &'a dyn Monitor,
    ) -> Self {
        monitor.begin("copying", extents.bytes());
        Self {
            direction,
            file,
            block_bytes: volume.block_size_bytes.into(),
            monitor,
            pending: extents.into_ranges().into(),
            in_flight: BTreeMap::new(),
            done_bytes: 0,
            written_bytes: 0,
            progressed: Instant::now(),
            failures: 0,
            admission: None,
        }
    }

    /// Fails unless the file's data fits into the cluster, and makes the copy fail once the pools become too full.
    pub(crate) fn respect_host_reserve(&mut self, registration: &'a Registration<'a>) -> Reply<()> {
        let data_bytes = self.estimate_data_bytes()?;
        let step_bytes = ADMISSION_STEP_BYTES_MIN.max(data_bytes / ADMISSION_STEPS);
        self.admission = Some(Admission { registration, step_bytes, until_bytes: step_bytes });
        registration.admit_copy(data_bytes)
    }

    /// Estimates the pending bytes of the file that are not zero. A block device reports no holes, however empty it is.
    fn estimate_data_bytes(&self) -> Reply<u64> {
        let total_bytes: u64 = self.pending.iter().map(|range| range.end - range.start).sum();
        // With an odd number of pages, the samples do not all hit the aligned metadata of a file system.
        let stride_bytes = ((total_bytes / PAGE_BYTES / SAMPLE_PAGES) | 1) * PAGE_BYTES;
        let mut page = [0; PAGE_BYTES as usize];
        let mut data_bytes = 0;
        let mut skipped_bytes = 0;
        for range in &self.pending {
            let mut offset = range.start + skipped_bytes;
            while offset < range.end {
                let length = self
                    .file
                    .read_at(&mut page, offset)
                    .map_err(|cause| io_error("read the image", cause))?;
                data_bytes += if is_zero(&page[..length]) { 0 } else { stride_bytes };
                offset += stride_bytes;
            }
            skipped_bytes = offset - range.end;
        }
        Ok(total_bytes.min(data_bytes))
    }

    /// Copies all extents, and returns the number of bytes written to the destination.
    pub(crate) fn run(mut self, paths: &[HostOptions]) -> Reply<u64> {
        let mut has_warned = false;
        for path in paths.iter().cycle() {
            check_cancelled(self.monitor)?;
            let cause = match self.run_on(path) {
                Ok(()) => return Ok(self.written_bytes),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Path(cause)) => format!("NVMe/TCP at {}: {cause}", path.addr),
            };
            // A repeated write has the same data, so it does not matter if the first one arrives late.
            for range in std::mem::take(&mut self.in_flight).into_values() {
                self.pending.push_front(range);
            }
            self.failures += 1;
            if self.failures >= paths.len() && self.progressed.elapsed() > STALL_TIMEOUT {
                let hint = "check `ashlar status`, and that this machine can reach the NVMe/TCP addresses";
                return Err(error(ApiErrorKind::Unavailable, cause, hint));
            }
            if !has_warned && self.progressed.elapsed() > WARNING_DELAY {
                self.monitor.warn(format!("{cause}; retrying"));
                has_warned = true;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        unreachable!("a volume has at least one path")
    }

    fn run_on(&mut self, path: &HostOptions) -> Result<(), Failure> {
        let mut controller = Controller::connect(path)?;
        // This gateway may not export the volume yet.
        controller.namespace(NSID)?;
        controller.request_io_queues(1)?;
        let command_bytes = controller.transfer_bytes_max().min(COMMAND_BYTES_MAX);
        let depth = controller.io_entries_max().min(QUEUE_DEPTH) as u16;
        let mut queue = controller.io_queue(1, depth, command_bytes as usize, true)?;
        let mut buffer = vec![0; RX_BYTES];
        let mut done = Vec::new();
        let connected = Instant::now();
        while !self.pending.is_empty() || !self.in_flight.is_empty() {
            check_cancelled(self.monitor)?;
            if let Some(admission) = &mut self.admission
                && self.written_bytes >= admission.until_bytes
            {
                admission.registration.admit_copy(0)?;
                admission.until_bytes = self.written_bytes + admission.step_bytes;
            }
            controller.poll_events(&mut buffer)?;
            let has_advanced = self.submit_next(&mut queue, command_bytes)?;
            let events = if queue.flush()? { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
            if queue.poll(&mut buffer, &mut done)? == 0 && !has_advanced {
                if self.progressed.max(connected).elapsed() > PATH_TIMEOUT {
                    return Err(PathError::Timeout("a command").into());
                }
                let mut sockets = [PollFd::new(&queue, events), PollFd::new(&controller, PollFlags::IN)];
                // A signal ends the wait early, which is harmless.
                let _ = poll(&mut sockets, Some(&POLL_INTERVAL));
            }
            done.drain(..).try_for_each(|completion| self.complete(&queue, completion))?;
        }
        Ok(())
    }

    /// Submits or skips up to `command_bytes`. Returns false if the queue is full or nothing is pending.
    fn submit_next(&mut self, queue: &mut Queue, command_bytes: u64) -> Reply<bool> {
        let (Some(slot), Some(next)) = (queue.next_slot(), self.pending.front_mut()) else {
            return Ok(false);
        };
        let offset = next.start;
        let bytes = command_bytes.min(next.end - next.start);
        next.start += bytes;
        if next.start == next.end {
            self.pending.pop_front();
        }
        let lba = offset / self.block_bytes;
        let blocks = (bytes / self.block_bytes) as u32;
        let (command, data) = match self.direction {
            Direction::ToFile => (io::read(NSID, lba, blocks), Data::FromController(bytes as u32)),
            Direction::ToVolume { file_bytes } => {
                let payload = &mut queue.payload_mut(slot)[..bytes as usize];
                let (data, padding) = payload.split_at_mut(bytes.min(file_bytes - offset) as usize);
                self.file.read_exact_at(data, offset).map_err(|cause| io_error("read the image", cause))?;
                padding.fill(0);
                // The engine detects the zero pages within a write.
                if is_zero(payload) {
                    self.advance(bytes);
                    return Ok(true);
                }
                (io::write(NSID, lba, blocks, true), Data::ToController(bytes as u32))
            }
        };
        queue.submit(command, data).expect("a slot is free");
        self.in_flight.insert(slot, offset..offset + bytes);
        Ok(true)
    }

    fn complete(&mut self, queue: &Queue, completion: Completion) -> Result<(), Failure> {
        let Range { start, end } = self.in_flight[&completion.slot];
        check_status(completion, start)?;
        self.written_bytes += match self.direction {
            Direction::ToVolume { .. } => end - start,
            Direction::ToFile => {
                let data = &queue.payload(completion.slot)[..(end - start) as usize];
                write_sparse(self.file, data, start).map_err(|cause| io_error("write the image", cause))?
            }
        };
        self.in_flight.remove(&completion.slot);
        self.advance(end - start);
        Ok(())
    }

    fn advance(&mut self, bytes: u64) {
        self.done_bytes += bytes;
        (self.progressed, self.failures) = (Instant::now(), 0);
        self.monitor.progress(self.done_bytes);
    }
}

fn check_status(Completion { status, dw0, .. }: Completion, offset: u64) -> Result<(), Failure> {
    if status.is_success() {
        return Ok(());
    }
    if status.more() == Status::CAPACITY_EXCEEDED.more() {
        let hint = "add a device or free space; `ashlar status` shows the capacity";
        return Err(error(ApiErrorKind::NoSpace, "the pool is full", hint).into());
    }
    let failure = PathError::Status { what: "I/O", status, dw0 };
    if failure.is_path_failure() {
        return Err(failure.into());
    }
    let cause = format!("{failure} at byte {offset} of the volume");
    Err(error(ApiErrorKind::Failed, cause, "check `ashlar status`").into())
}

fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; PAGE_BYTES as usize] = [0; _];
    data.chunks(ZEROS.len()).all(|page| *page == ZEROS[..page.len()])
}

/// Writes the non-zero pages of `data`, and returns their length in bytes.
fn write_sparse(file: &File, data: &[u8], offset: u64) -> std::io::Result<u64> {
    let mut start = 0;
    let mut written = 0;
    while start < data.len() {
        let pages = data[start..].chunks(PAGE_BYTES as usize);
        let run: usize = pages.take_while(|page| !is_zero(page)).map(<[u8]>::len).sum();
        file.write_all_at(&data[start..start + run], offset + start as u64)?;
        written += run as u64;
        start += run + PAGE_BYTES as usize;
    }
    Ok(written)
}
