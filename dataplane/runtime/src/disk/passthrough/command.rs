//! Splits an operation into sequential NVMe passthrough commands and interprets their results.

use std::rc::Rc;

use ashlar_env::disk::DiskError;
use ashlar_env::units::ByteRange;
use ashlar_nvme::{Operation, PASSTHROUGH_BLOCKS_MAX, PassthroughCommand, Status, StatusClass, pieces};
use io_uring::{cqueue, squeue};

use super::{Target, ioctl};
use crate::uring::{InFlight, OpBuffer, RingOp, Step};

/// The backoff before each retry. The kernel retries its own commands immediately, but a controller may need
/// time after a reset, and a hot-removal is detected only after some seconds.
const BACKOFF_MS: [u64; 6] = [10, 40, 160, 640, 2560, 5120];

/// Maximum number of retries after a medium error.
const MEDIUM_RETRIES_MAX: usize = 3;

/// The size of a physically contiguous page, in bytes.
pub(super) const PAGE_BYTES: usize = 4096;

/// Why an operation did not complete.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A transient failure; retry after the delay.
    Transient {
        wait_ns: u64,
    },
    Final(DiskError),
}

/// An operation on a namespace.
#[derive(Debug)]
pub(crate) struct Command {
    target: Rc<Target>,
    operation: Operation,
    range: ByteRange,
    /// Bytes completed so far.
    done: u64,
    /// Bytes in the command in flight.
    in_flight_bytes: u64,
    /// True if the command in flight uses a registered buffer.
    fixed: bool,
    /// The number of earlier attempts.
    attempt: usize,
    buffer: OpBuffer,
}

impl Command {
    pub(super) fn new(
        target: Rc<Target>,
        operation: Operation,
        range: ByteRange,
        buffer: OpBuffer,
        attempt: usize,
    ) -> Self {
        Self { target, operation, range, done: 0, in_flight_bytes: 0, fixed: false, attempt, buffer }
    }

    /// Returns the address, length and slab of the remaining data.
    fn memory(&mut self) -> Option<(usize, usize, Option<u16>)> {
        // The payload of a deallocation is its range table.
        let done = if self.operation.has_data() { self.done as usize } else { 0 };
        match &mut self.buffer {
            OpBuffer::None => None,
            OpBuffer::Read(buf) => {
                let slab = buf.slab();
                let rest = &mut buf[done..];
                Some((rest.as_mut_ptr().expose_provenance(), rest.len(), slab))
            }
            OpBuffer::Write(buf) => {
                let rest = &buf[done..];
                Some((rest.as_ptr().expose_provenance(), rest.len(), buf.slab()))
            }
        }
    }

    /// Returns the maximum number of blocks for the next command, whose data starts at `address`.
    fn blocks_max(&self, address: usize) -> u32 {
        let limits = &self.target.open.limits;
        let shift = self.target.open.info.block_shift;
        match self.operation {
            Operation::WriteZeroes { .. } => limits.zeroes_blocks.min(PASSTHROUGH_BLOCKS_MAX),
            operation if operation.has_data() => {
                let scatter_bytes = limits.segments.saturating_mul(PAGE_BYTES) - address % PAGE_BYTES;
                ((limits.transfer_bytes.min(scatter_bytes) >> shift) as u32).clamp(1, PASSTHROUGH_BLOCKS_MAX)
            }
            _ => u32::MAX,
        }
    }

    /// Fails a successful write or flush if the device is latched: a flush does not persist the data that an
    /// earlier failed one lost.
    fn succeeded(&self) -> Result<(), Failure> {
        let needs_writable = self.operation.modifies() || self.operation == Operation::Flush;
        if needs_writable { self.target.open.block.check_writable().map_err(Failure::Final) } else { Ok(()) }
    }

    /// Classifies an NVMe error status. After a failed write or flush, the device's contents are unknown.
    fn classify_status(&self, status: Status) -> Failure {
        // Retry medium errors unless the controller sets Do Not Retry, as the kernel's driver does. Never
        // retry a flush: it would succeed without the data that this one lost.
        let is_transient = status.class() == StatusClass::Medium
            && !status.do_not_retry()
            && self.attempt < MEDIUM_RETRIES_MAX
            && self.operation != Operation::Flush;
        if (self.operation.may_retry(status) || is_transient)
            && let Some(wait_ms) = BACKOFF_MS.get(self.attempt)
        {
            let requested = usize::from(status.retry_delay()).checked_sub(1);
            let requested = requested.map_or(0, |at| u64::from(self.target.open.limits.retry_delays_ms[at]));
            return Failure::Transient { wait_ns: requested.max(*wait_ms) * 1_000_000 };
        }
        // Status code type 3 is a path error: the command or its completion was lost in transit.
        if status.kind() == 3 {
            return Failure::Final(self.on_unreachable(&status.to_string()));
        }
        Failure::Final(match status.class() {
            StatusClass::NoSpace if self.operation.modifies() => DiskError::NoSpace,
            StatusClass::ReadOnly if self.operation != Operation::Flush => DiskError::ReadOnly,
            StatusClass::Unsupported if self.operation != Operation::Flush => DiskError::Unsupported,
            // Actual limits for these commands may differ from those advertised. The command had no effect.
            StatusClass::Invalid if self.operation.is_optional() => DiskError::Unsupported,
            _ => self.failed(&status.to_string()),
        })
    }

    /// Classifies a kernel error. `None` means retry immediately.
    fn classify_errno(&self, errno: i32) -> Option<Failure> {
        match errno {
            libc::EAGAIN => None,
            // Some kernels reject all registered buffers in commands, others only some. Nothing was
            // submitted.
            libc::EINVAL if self.fixed => {
                if self.target.fixed.replace(false) {
                    let device = &self.target.open.block.name;
                    tracing::info!(device, "the kernel rejects registered buffers for NVMe passthrough");
                }
                None
            }
            // The driver cancelled the command (EINTR), for example for a controller reset, or could not
            // submit it (EIO), or could not access the memory of a deferred command (EFAULT, seen on Linux
            // 6.12). The controller's own errors arrive as a status, not as an errno.
            libc::EINTR | libc::EIO | libc::ENOMEM | libc::EFAULT if self.attempt < BACKOFF_MS.len() => {
                Some(Failure::Transient { wait_ns: BACKOFF_MS[self.attempt] * 1_000_000 })
            }
            libc::ECANCELED | libc::EBADF | libc::ENODEV | libc::ENXIO => {
                Some(Failure::Final(DiskError::Gone))
            }
            _ => {
                let reason = std::io::Error::from_raw_os_error(errno).to_string();
                let driver = matches!(errno, libc::EINTR | libc::EIO);
                Some(Failure::Final(if driver { self.on_unreachable(&reason) } else { self.failed(&reason) }))
            }
        }
    }

    /// Handles a controller that has stayed unreachable because it is being removed or hangs. The stored data
    /// is still trusted, unless the failed command was a flush.
    fn on_unreachable(&self, reason: &str) -> DiskError {
        if self.operation == Operation::Flush {
            return self.failed(reason);
        }
        tracing::warn!(device = self.target.open.block.name, reason, "NVMe device is unreachable");
        DiskError::Gone
    }

    fn failed(&self, reason: &str) -> DiskError {
        let block = &self.target.open.block;
        let at = self.range.start + self.done;
        let cause = format!("{:?} on {} at byte {at}: {reason}", self.operation, block.name);
        let changes = self.operation.modifies() && self.operation != Operation::Deallocate;
        let latches = changes || self.operation == Operation::Flush;
        if latches { block.latch(cause) } else { DiskError::Medium(cause) }
    }
}

impl RingOp for Command {
    type Entry = squeue::Entry128;
    type Completion = cqueue::Entry32;
    type Error = Failure;

    fn entry(&mut self, registered: u16, slot: u64) -> squeue::Entry128 {
        let memory = self.memory();
        let max = self.blocks_max(memory.map_or(0, |(address, ..)| address));
        let open = &self.target.open;
        let info = &open.info;
        let shift = open.info.block_shift;
        let lba = (self.range.start + self.done) >> shift;
        let left = (self.range.len - self.done) >> shift;
        let boundary = if self.operation.has_data() { info.boundary_blocks } else { 0 };
        let blocks = pieces(lba, left, max, boundary).next().map_or(0, |piece| piece.blocks);
        self.in_flight_bytes = u64::from(blocks) << shift;
        let command = PassthroughCommand::new(info, open.nsid, self.operation, lba, blocks);
        let Some((address, len, slab)) = memory else {
            self.fixed = false;
            return ioctl::entry(&open.generic, command, None, slot);
        };
        let len = if self.operation.has_data() { self.in_flight_bytes as usize } else { len };
        // The kernel copies data at a misaligned address, unless the buffer is registered.
        let is_usable =
            |slab: &u16| *slab < registered && address.is_multiple_of(4) && self.target.fixed.get();
        let slab = slab.filter(is_usable);
        self.fixed = slab.is_some();
        ioctl::entry(&open.generic, command.with_data(address as u64, len as u32), slab, slot)
    }

    fn parse_completion(completion: &cqueue::Entry32) -> (u64, i32) {
        (completion.user_data(), completion.result())
    }

    fn advance(&mut self, result: i32) -> Step<Failure> {
        if result == 0 {
            self.done += self.in_flight_bytes;
            return if self.done < self.range.len { Step::Resubmit } else { Step::Done(self.succeeded()) };
        }
        let failure = match u16::try_from(result) {
            Ok(status) => Some(self.classify_status(Status::from_bits(status))),
            Err(_) => self.classify_errno(result.saturating_neg()),
        };
        failure.map_or(Step::Resubmit, |failure| Step::Done(Err(failure)))
    }

    fn is_threaded(&self) -> bool {
        false
    }

    fn in_flight(&self) -> &InFlight {
        &self.target.in_flight
    }

    fn into_buffer(self) -> OpBuffer {
        self.buffer
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use ashlar_env::BufPool;
    use ashlar_env::buf::{Buf, PoolPlan};
    use ashlar_nvme::NamespaceInfo;

    use super::super::{Limits, OpenGeneric};
    use super::*;
    use crate::disk::kernel::Shared;

    const BLOCK: u64 = 512;

    fn info() -> NamespaceInfo {
        let mut page = [0; 4096];
        page[..8].copy_from_slice(&(1_u64 << 20).to_le_bytes());
        page[130] = 9;
        NamespaceInfo::parse(&page).unwrap()
    }

    fn target() -> Rc<Target> {
        with_segments(64)
    }

    fn with_segments(segments: usize) -> Rc<Target> {
        let file = tempfile::tempfile().unwrap();
        let block = Shared { is_block: true, size_bytes: AtomicU64::new(1 << 29), ..Shared::for_test(file) };
        let limits = Limits {
            transfer_bytes: 128 << 10,
            segments,
            atomic_bytes: 0,
            zeroes_blocks: 100,
            deallocate_blocks: 1 << 16,
            retry_delays_ms: [0, 200, 0],
        };
        let generic = Arc::new(tempfile::tempfile().unwrap());
        let open = OpenGeneric { block: Arc::new(block), generic, nsid: 1, info: info(), limits };
        Rc::new(Target { open, fixed: Cell::new(true), in_flight: InFlight::default() })
    }

    fn command(target: &Rc<Target>, operation: Operation, len: u64, attempt: usize) -> Command {
        let buffer = match operation {
            Operation::Read => OpBuffer::Read(
                BufPool::on_heap(PoolPlan { limits: [0, 0, 0, 0, 1] }).try_alloc(1 << 20).unwrap(),
            ),
            Operation::Write { .. } => OpBuffer::Write(Buf::zeroes(len as usize)),
            _ => OpBuffer::None,
        };
        Command::new(Rc::clone(target), operation, ByteRange { start: 8 * BLOCK, len }, buffer, attempt)
    }

    /// Runs an operation to success and returns the size of each command, in blocks.
    fn command_sizes(mut command: Command) -> Vec<u64> {
        let mut sizes = Vec::new();
        loop {
            let _ = command.entry(0, 0);
            sizes.push(command.in_flight_bytes / BLOCK);
            match command.advance(0) {
                Step::Resubmit => {}
                Step::Done(result) => {
                    assert_eq!(result, Ok(()));
                    return sizes;
                }
            }
        }
    }

    #[test]
    fn operations_are_split_at_the_command_limits() {
        let target = target();
        assert_eq!(command_sizes(command(&target, Operation::Read, 300 << 10, 0)), [256, 256, 88]);
        let zeroes = Operation::WriteZeroes { fua: false, deallocate: true };
        assert_eq!(command_sizes(command(&target, zeroes, 250 * BLOCK, 0)), [100, 100, 50]);
        assert_eq!(command_sizes(command(&target, Operation::Deallocate, 1 << 20, 0)), [2048]);
        assert_eq!(command_sizes(command(&target, Operation::Flush, 0, 0)), [0]);
    }

    /// 17 segments hold less than 17 pages of data if the buffer starts within a page.
    #[test]
    fn an_unaligned_buffer_needs_an_extra_segment() {
        let target = with_segments(17);
        let mut write = command(&target, Operation::Write { fua: true }, 1 << 20, 0);
        assert_eq!(write.blocks_max(4096), 17 * 8);
        assert_eq!(write.blocks_max(4096 + 512), 17 * 8 - 1);
        let _ = write.entry(0, 7);
        assert_eq!(write.in_flight_bytes, 17 * 4096);
    }

    fn end(mut command: Command, result: i32) -> Failure {
        let _ = command.entry(0, 0);
        match command.advance(result) {
            Step::Done(Err(failure)) => failure,
            _ => panic!("the operation did not fail"),
        }
    }

    #[test]
    fn transient_errors_are_retried_and_then_fail() {
        let target = target();
        let write = |attempt| command(&target, Operation::Write { fua: false }, BLOCK, attempt);
        let wait = |failure| match failure {
            Failure::Transient { wait_ns } => wait_ns / 1_000_000,
            Failure::Final(error) => panic!("{error}"),
        };
        // Namespace not ready; not ready with a retry delay from the controller; cancelled by the driver.
        assert_eq!(wait(end(write(0), 0x82)), 10);
        assert_eq!(wait(end(write(1), 0x82 | 2 << 11)), 200);
        // A write fault without Do Not Retry.
        assert_eq!(wait(end(write(0), 0x280)), 10);
        assert_eq!(wait(end(write(4), -libc::EINTR)), 2560);
        assert_eq!(wait(end(write(5), -libc::EIO)), 5120);
        assert_eq!(wait(end(write(0), -libc::EFAULT)), 10);
        assert_eq!(target.open.block.check_writable(), Ok(()));
        assert!(matches!(end(write(6), 0x82), Failure::Final(DiskError::Medium(_))));
        assert!(matches!(target.open.block.check_writable(), Err(DiskError::Latched(_))));
    }

    #[test]
    fn an_unreachable_controller_latches_only_on_a_flush() {
        for result in [0x370, -libc::EINTR, -libc::EIO] {
            let target = target();
            let write = command(&target, Operation::Write { fua: true }, BLOCK, BACKOFF_MS.len());
            assert_eq!(end(write, result), Failure::Final(DiskError::Gone));
            assert_eq!(target.open.block.check_writable(), Ok(()));
            let flush = command(&target, Operation::Flush, 0, BACKOFF_MS.len());
            assert!(matches!(end(flush, result), Failure::Final(DiskError::Medium(_))));
            assert!(matches!(target.open.block.check_writable(), Err(DiskError::Latched(_))));
        }
    }

    #[test]
    fn a_failed_write_or_flush_latches_and_a_failed_read_does_not() {
        for operation in [Operation::Write { fua: false }, Operation::Flush] {
            let target = target();
            let read = end(command(&target, Operation::Read, BLOCK, 0), 0x4281);
            assert!(matches!(read, Failure::Final(DiskError::Medium(_))));
            assert_eq!(
                end(command(&target, operation, BLOCK, 0), -libc::ENODEV),
                Failure::Final(DiskError::Gone)
            );
            assert_eq!(target.open.block.check_writable(), Ok(()));
            assert!(matches!(end(command(&target, operation, BLOCK, 0), 0x4280), Failure::Final(_)));
            let Err(DiskError::Latched(cause)) = target.open.block.check_writable() else {
                panic!("not latched")
            };
            assert!(cause.contains("on disk at byte 4096: write fault"), "{cause}");
        }
    }

    #[test]
    fn a_failed_flush_is_not_retried() {
        // Write fault, internal error, namespace write protected: all without Do Not Retry.
        for result in [0x280, 0x06, 0x20] {
            let target = target();
            let flush = end(command(&target, Operation::Flush, 0, 0), result);
            assert!(matches!(flush, Failure::Final(DiskError::Medium(_))), "{flush:?}");
            assert!(matches!(target.open.block.check_writable(), Err(DiskError::Latched(_))));
        }
    }

    #[test]
    fn a_successful_flush_after_a_failed_one_fails() {
        let target = target();
        let mut later = command(&target, Operation::Flush, 0, 0);
        let _ = end(command(&target, Operation::Flush, 0, 0), 0x280);
        assert!(matches!(later.advance(0), Step::Done(Err(Failure::Final(DiskError::Latched(_))))));
    }

    #[test]
    fn a_rejected_optional_command_does_not_latch() {
        let target = target();
        for operation in [Operation::Deallocate, Operation::WriteZeroes { fua: true, deallocate: true }] {
            let failure = end(command(&target, operation, BLOCK, 0), 0x4002);
            assert_eq!(failure, Failure::Final(DiskError::Unsupported));
        }
        let _ = end(command(&target, Operation::Deallocate, BLOCK, 0), -libc::EACCES);
        assert_eq!(target.open.block.check_writable(), Ok(()));
    }

    #[test]
    fn a_rejected_registered_buffer_falls_back_to_an_unregistered_one() {
        let target = target();
        let mut read = command(&target, Operation::Read, BLOCK, 0);
        read.fixed = true;
        assert!(matches!(read.advance(-libc::EINVAL), Step::Resubmit));
        assert!(!target.fixed.get());
        assert!(matches!(end(read, -libc::EINVAL), Failure::Final(DiskError::Medium(_))));
    }
}
