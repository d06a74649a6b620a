//! A disk operation on io_uring: its submission entry and the interpretation of its result.
//!
//! The kernel runs syncs and allocations on its worker threads, and also reads and writes that would block,
//! so none of them stalls the reactor.

use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;

use ashlar_env::buf::Buf;
use ashlar_env::disk::{DiskError, Durability};
use io_uring::{cqueue, opcode, squeue, types};

use crate::disk::kernel::{Shared, Target};
use crate::uring::{InFlight, OpBuffer, RingOp, Step};

/// The type of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write(Durability),
    Sync,
    /// `fallocate` of `len` bytes with this mode.
    Allocate {
        mode: i32,
        len: u64,
    },
}

/// An operation on an open file or device.
#[derive(Debug)]
pub(crate) struct Op {
    target: Rc<Target>,
    kind: Kind,
    start: u64,
    /// Bytes transferred so far.
    done: usize,
    buffer: OpBuffer,
    /// The data of a vectored write, which has no `buffer`.
    pieces: Option<Box<Pieces>>,
}

#[derive(Debug)]
struct Pieces {
    buffers: Vec<Buf>,
    /// The list that the current entry points to.
    iovecs: Vec<libc::iovec>,
}

impl Pieces {
    /// Lists the data after its first `done` bytes.
    fn after(&mut self, mut done: usize) -> &[libc::iovec] {
        self.iovecs.clear();
        for buffer in &self.buffers {
            let rest = &buffer[done.min(buffer.len())..];
            done = done.saturating_sub(buffer.len());
            if !rest.is_empty() {
                self.iovecs
                    .push(libc::iovec { iov_base: rest.as_ptr().cast_mut().cast(), iov_len: rest.len() });
            }
        }
        &self.iovecs
    }
}

impl Op {
    pub(crate) fn new(target: Rc<Target>, kind: Kind, start: u64, buffer: OpBuffer) -> Self {
        Self { target, kind, start, done: 0, buffer, pieces: None }
    }

    /// Creates a write of `buffers`, back to back.
    pub(crate) fn vectored(
        target: Rc<Target>,
        start: u64,
        buffers: Vec<Buf>,
        durability: Durability,
    ) -> Self {
        let pieces = Some(Box::new(Pieces { iovecs: Vec::with_capacity(buffers.len()), buffers }));
        Self { pieces, ..Self::new(target, Kind::Write(durability), start, OpBuffer::None) }
    }

    /// Handles a successful completion. A flush or write still fails if the device is latched, because the
    /// kernel reports a writeback error only once.
    fn on_success(&self) -> Step {
        Step::Done(if self.kind == Kind::Read { Ok(()) } else { self.target.check_writable() })
    }

    fn on_error(&self, errno: i32) -> Step {
        if matches!(errno, libc::EINTR | libc::EAGAIN) {
            return Step::Resubmit;
        }
        let target = &*self.target;
        // A removed device still has its data, so do not latch it.
        if target.is_gone() {
            return Step::Done(Err(DiskError::Gone));
        }
        let error = std::io::Error::from_raw_os_error(errno);
        let cause = |action: &str| format!("{action} {} at byte {}: {error}", target.name, self.start);
        Step::Done(Err(match (self.kind, errno) {
            (_, libc::ECANCELED | libc::EBADF) => DiskError::Gone,
            (Kind::Read, _) => DiskError::Medium(cause("reading")),
            // After a failed sync the device's contents are unknown, whatever the cause.
            (Kind::Sync, _) => target.latch(cause("flushing")),
            // Linux reports a write beyond the end like one to a full thin pool.
            (Kind::Write(_), libc::ENOSPC) if target.ends_before(self.start + self.done as u64) => target
                .latch(format!(
                    "{} has shrunk, and a write at byte {} has passed its end",
                    target.name, self.start
                )),
            // This may be the writeback error of earlier, acknowledged writes, which the next flush would not
            // report again.
            (Kind::Write(_), libc::ENOSPC | libc::EDQUOT | libc::EFBIG)
                if target.is_cached() && !target.reserves_on_write =>
            {
                target.latch(format!("{}; earlier writes may also be lost", cause("writing")))
            }
            (_, libc::ENOSPC | libc::EDQUOT | libc::EFBIG) => DiskError::NoSpace,
            (_, libc::EROFS | libc::EPERM) => DiskError::ReadOnly,
            (Kind::Allocate { .. }, libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL | libc::ENODEV) => {
                DiskError::Unsupported
            }
            (Kind::Allocate { .. }, _) => target.latch(cause("allocating or freeing space of")),
            (Kind::Write(_), _) => target.latch(cause("writing")),
        }))
    }
}

/// The flags of a write.
fn write_flags(target: &Shared, durability: Durability) -> i32 {
    if durability == Durability::Fua || target.writes_through() { libc::RWF_DSYNC } else { 0 }
}

impl RingOp for Op {
    type Entry = squeue::Entry;
    type Completion = cqueue::Entry;
    type Error = DiskError;

    fn entry(&mut self, registered: u16, slot: u64) -> squeue::Entry {
        let fd: RawFd = self.target.file.as_raw_fd();
        let fd = types::Fd(fd);
        let offset = self.start + self.done as u64;
        let if_registered = |slab: Option<u16>| slab.filter(|&slab| slab < registered);
        let entry = match (self.kind, &mut self.buffer) {
            (Kind::Read, OpBuffer::Read(buf)) => {
                let slab = if_registered(buf.slab());
                let rest = &mut buf[self.done..];
                let at = rest.as_mut_ptr();
                let len = rest.len() as u32;
                match slab {
                    Some(slab) => opcode::ReadFixed::new(fd, at, len, slab).offset(offset).build(),
                    None => opcode::Read::new(fd, at, len).offset(offset).build(),
                }
            }
            (Kind::Write(durability), OpBuffer::Write(buf)) => {
                let flags = write_flags(&self.target, durability);
                let slab = if_registered(buf.slab());
                let rest = &buf[self.done..];
                let at = rest.as_ptr();
                let len = rest.len() as u32;
                match slab {
                    Some(slab) => {
                        opcode::WriteFixed::new(fd, at, len, slab).offset(offset).rw_flags(flags).build()
                    }
                    None => opcode::Write::new(fd, at, len).offset(offset).rw_flags(flags).build(),
                }
            }
            (Kind::Write(durability), OpBuffer::None) => {
                let flags = write_flags(&self.target, durability);
                let rest = self.pieces.as_mut().expect("a write has data").after(self.done);
                opcode::Writev::new(fd, rest.as_ptr(), rest.len() as u32)
                    .offset(offset)
                    .rw_flags(flags)
                    .build()
            }
            (Kind::Sync, _) => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
            (Kind::Allocate { mode, len }, _) => {
                opcode::Fallocate::new(fd, len).offset(self.start).mode(mode).build()
            }
            (kind, buffer) => panic!("{kind:?} cannot use the buffer {buffer:?}"),
        };
        entry.user_data(slot)
    }

    fn parse_completion(completion: &cqueue::Entry) -> (u64, i32) {
        (completion.user_data(), completion.result())
    }

    fn advance(&mut self, result: i32) -> Step {
        if result < 0 {
            return self.on_error(-result);
        }
        let len = match &self.buffer {
            OpBuffer::Read(buf) => buf.len(),
            OpBuffer::Write(buf) => buf.len(),
            OpBuffer::None => self.pieces.iter().flat_map(|pieces| &pieces.buffers).map(Buf::len).sum(),
        };
        self.done += result as usize;
        if self.done >= len {
            return self.on_success();
        }
        // A short transfer. It must end on a block boundary; otherwise the file has been truncated.
        if result > 0 && self.done.is_multiple_of(self.target.block_bytes as usize) {
            return Step::Resubmit;
        }
        if self.target.is_gone() {
            return Step::Done(Err(DiskError::Gone));
        }
        let at = self.start + self.done as u64;
        let cause = format!("unexpected end of {} at byte {at}: it was truncated", self.target.name);
        Step::Done(Err(match self.kind {
            Kind::Read => DiskError::Medium(cause),
            _ => self.target.latch(cause),
        }))
    }

    fn is_threaded(&self) -> bool {
        match self.kind {
            Kind::Read | Kind::Write(Durability::Cached) => false,
            // On a file, FUA also commits file system metadata; a block device handles FUA itself.
            Kind::Write(Durability::Fua) => !self.target.is_block,
            Kind::Sync | Kind::Allocate { .. } => true,
        }
    }

    fn in_flight(&self) -> &InFlight {
        self.target.in_flight()
    }

    fn into_buffer(self) -> OpBuffer {
        self.buffer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ashlar_env::BufPool;
    use ashlar_env::buf::PoolPlan;

    use super::*;

    fn target() -> Rc<Target> {
        Target::new(Arc::new(shared()))
    }

    fn shared() -> Shared {
        Shared::for_test(tempfile::tempfile().unwrap())
    }

    fn op(target: &Rc<Target>, kind: Kind) -> Op {
        let buf = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] }).try_alloc(4096).unwrap();
        let buffer = match kind {
            Kind::Read => OpBuffer::Read(buf),
            Kind::Write(_) => OpBuffer::Write(buf.freeze()),
            Kind::Sync | Kind::Allocate { .. } => OpBuffer::None,
        };
        Op::new(Rc::clone(target), kind, 8192, buffer)
    }

    fn end(target: &Rc<Target>, kind: Kind, errno: i32) -> Result<(), DiskError> {
        match op(target, kind).advance(-errno) {
            Step::Done(result) => result,
            Step::Resubmit => panic!("unexpected resubmission"),
        }
    }

    const WRITE: Kind = Kind::Write(Durability::Cached);
    const PUNCH: Kind = Kind::Allocate { mode: libc::FALLOC_FL_PUNCH_HOLE, len: 4096 };

    #[test]
    fn a_failed_write_or_flush_latches_and_a_failed_read_does_not() {
        for (kind, errno) in [(WRITE, libc::EIO), (Kind::Sync, libc::EIO), (Kind::Sync, libc::ENOSPC)] {
            let target = target();
            assert!(matches!(end(&target, Kind::Read, libc::EIO), Err(DiskError::Medium(_))));
            assert_eq!(target.check_writable(), Ok(()));
            assert!(matches!(end(&target, kind, errno), Err(DiskError::Medium(_))));
            let Err(DiskError::Latched(cause)) = target.check_writable() else { panic!("not latched") };
            assert!(cause.contains("disk at byte 8192"), "{cause}");
        }
    }

    #[test]
    fn success_after_a_failed_flush_is_not_reported_as_durable() {
        for kind in [Kind::Sync, Kind::Write(Durability::Fua)] {
            let target = target();
            let (mut later, mut read) = (op(&target, kind), op(&target, Kind::Read));
            assert!(end(&target, Kind::Sync, libc::EIO).is_err());
            assert!(matches!(later.advance(4096), Step::Done(Err(DiskError::Latched(_)))));
            assert!(matches!(read.advance(4096), Step::Done(Ok(()))));
        }
    }

    #[test]
    fn expected_errors_do_not_latch_the_device() {
        let target = target();
        assert_eq!(end(&target, WRITE, libc::ENOSPC), Err(DiskError::NoSpace));
        assert_eq!(end(&target, WRITE, libc::EROFS), Err(DiskError::ReadOnly));
        assert_eq!(end(&target, PUNCH, libc::EOPNOTSUPP), Err(DiskError::Unsupported));
        assert!(matches!(op(&target, WRITE).advance(-libc::EAGAIN), Step::Resubmit));
        assert_eq!(target.check_writable(), Ok(()));
    }

    #[test]
    fn enospc_on_a_buffered_write_latches_unless_space_was_reserved() {
        for errno in [libc::ENOSPC, libc::EDQUOT, libc::EFBIG] {
            let target = Target::new(Arc::new(Shared { memory_align_bytes: 1, ..shared() }));
            assert!(matches!(end(&target, WRITE, errno), Err(DiskError::Medium(_))));
            assert!(matches!(target.check_writable(), Err(DiskError::Latched(_))));
        }
        let local =
            Target::new(Arc::new(Shared { memory_align_bytes: 1, reserves_on_write: true, ..shared() }));
        for errno in [libc::ENOSPC, libc::EDQUOT] {
            assert_eq!(end(&local, WRITE, errno), Err(DiskError::NoSpace));
        }
        assert_eq!(local.check_writable(), Ok(()));
        let memory = Shared { memory_align_bytes: 1, is_memory: true, ..shared() };
        assert_eq!(end(&Target::new(Arc::new(memory)), WRITE, libc::ENOSPC), Err(DiskError::NoSpace));
    }

    #[test]
    fn a_device_that_is_never_flushed_uses_dsync_writes() {
        let flags = |is_block, volatile_cache, durability| {
            write_flags(&Shared { is_block, volatile_cache, ..shared() }, durability)
        };
        assert_eq!(flags(true, false, Durability::Cached), libc::RWF_DSYNC);
        assert_eq!(flags(true, true, Durability::Cached), 0);
        assert_eq!(flags(false, true, Durability::Cached), 0);
        assert_eq!(flags(true, true, Durability::Fua), libc::RWF_DSYNC);
    }

    #[test]
    fn a_short_vectored_write_resumes_within_a_piece() {
        let mut write = Op::vectored(target(), 0, [512, 2048, 1024].map(Buf::zeroes).into(), Durability::Fua);
        assert!(matches!(write.advance(1024), Step::Resubmit));
        let rest = write.pieces.as_mut().unwrap().after(write.done);
        assert!(rest.iter().map(|iovec| iovec.iov_len).eq([1536, 1024]));
        assert_eq!(rest[0].iov_base.addr(), rest[1].iov_base.addr() + 512);
        assert!(matches!(write.advance(2560), Step::Done(Ok(()))));
    }

    #[test]
    fn a_short_transfer_resumes_where_it_stopped() {
        let target = target();
        let mut read = op(&target, Kind::Read);
        assert!(matches!(read.advance(1024), Step::Resubmit));
        assert_eq!(read.done, 1024);
        assert!(matches!(read.advance(3072), Step::Done(Ok(()))));
        // A partial block or 0 bytes: the file was truncated.
        assert!(matches!(op(&target, Kind::Read).advance(100), Step::Done(Err(DiskError::Medium(_)))));
        assert!(matches!(op(&target, Kind::Read).advance(0), Step::Done(Err(DiskError::Medium(_)))));
    }
}
