//! An in-memory disk whose operations complete under script control.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn, ready};
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::units::ByteRange;

/// A pending operation: its result, once decided, and its waker.
#[derive(Default)]
struct PendingOp {
    result: RefCell<Option<Result<(), DiskError>>>,
    waker: RefCell<Option<Waker>>,
}

/// The scripted disk. Clones share the same state.
#[derive(Clone)]
pub struct ScriptDisk {
    bytes: Rc<RefCell<Vec<u8>>>,
    waiting: Rc<RefCell<VecDeque<Rc<PendingOp>>>>,
    held: Rc<Cell<bool>>,
}

impl ScriptDisk {
    /// Creates a zeroed disk of `len` bytes. If `held` is set, operations do not complete on their own.
    #[must_use]
    pub fn new(len: usize, held: bool) -> Self {
        Self {
            bytes: Rc::new(RefCell::new(vec![0; len])),
            waiting: Rc::default(),
            held: Rc::new(Cell::new(held)),
        }
    }

    /// Completes one pending operation with `result`.
    pub fn complete_one(&self, which: usize, result: Result<(), DiskError>) {
        let mut waiting = self.waiting.borrow_mut();
        let count = waiting.len();
        if let Some(op_state) = waiting.remove(which % count.max(1)) {
            *op_state.result.borrow_mut() = Some(result);
            op_state.waker.borrow_mut().take().into_iter().for_each(Waker::wake);
        }
    }

    /// Completes all pending operations successfully, and all later ones immediately.
    pub fn release(&self) {
        self.held.set(false);
        while !self.waiting.borrow().is_empty() {
            self.complete_one(0, Ok(()));
        }
    }

    /// Enqueues an operation immediately and returns a future for its result.
    fn enqueue(&self) -> impl Future<Output = Result<(), DiskError>> + 'static + use<> {
        let op_state = Rc::new(PendingOp::default());
        if self.held.get() {
            self.waiting.borrow_mut().push_back(Rc::clone(&op_state));
        } else {
            *op_state.result.borrow_mut() = Some(Ok(()));
        }
        poll_fn(move |cx| match op_state.result.borrow_mut().take() {
            Some(result) => Poll::Ready(result),
            None => {
                *op_state.waker.borrow_mut() = Some(cx.waker().clone());
                Poll::Pending
            }
        })
    }

    fn zero(&self, range: ByteRange) {
        self.bytes.borrow_mut()[range.start as usize..range.end() as usize].fill(0);
    }
}

impl Disk for ScriptDisk {
    fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: self.bytes.borrow().len() as u64,
            block_bytes: 512,
            physical_block_bytes: 4096,
            volatile_cache: true,
            read_only: false,
            discard_granularity_bytes: 4096,
            discard_zeroes: true,
            atomic_write_bytes: 0,
        }
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let (this, enqueue) = (self.clone(), self.enqueue());
        async move {
            enqueue.await?;
            let len = buf.len();
            buf.copy_from_slice(&this.bytes.borrow()[start as usize..][..len]);
            Ok(buf)
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let (this, enqueue) = (self.clone(), self.enqueue());
        async move {
            enqueue.await?;
            this.bytes.borrow_mut()[start as usize..][..data.len()].copy_from_slice(&data);
            Ok(())
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.enqueue()
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let (this, enqueue) = (self.clone(), self.enqueue());
        async move {
            enqueue.await?;
            this.zero(range);
            Ok(())
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let (this, enqueue) = (self.clone(), self.enqueue());
        async move {
            enqueue.await?;
            this.zero(range);
            Ok(())
        }
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}
