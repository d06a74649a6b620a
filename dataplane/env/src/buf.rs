//! I/O buffers: reference-counted, 4 KiB aligned, from a bounded pool of their reactor.
//!
//! A [`BufMut`] is unique and writable; [`BufMut::freeze`] makes it a [`Buf`], which is shared and read-only
//! and may be narrowed to a window. Both may cross to another reactor; the memory returns to the pool it came
//! from when the last reference is dropped, wherever that happens, without a lock.
//!
//! Each size class has a limit, so a pool is bounded and does not fragment. Memory comes from one slab that
//! the runtime maps (from hugepages if available) and registers with io_uring, or from the heap in tests and
//! simulation. A recycled buffer keeps its old contents: code that sends one to a peer must overwrite it
//! completely, as [`Disk::read`](crate::Disk::read) does, or request a zeroed buffer.
//!
//! The node's internal I/O uses separate pools ([`Env::pool`](crate::Env::pool)), as many as are needed to
//! avoid deadlock. They share a second slab, from which a pool borrows memory while a buffer is in use.
//!
//! Buffers allocated for a host count against its quota until they are freed; see [`BufOwner`].

#[cfg(all(test, feature = "loom"))]
mod models;
mod quota;

use std::fmt;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::cross_thread::{Arc, ArrayQueue, AtomicBool, AtomicUsize, Mutex, SegQueue};
use crate::share::ProjectNumber;
pub use quota::BufOwner;
use quota::{Accounts, Charge, Payers};

/// The alignment of every buffer, in bytes.
pub const ALIGN_BYTES: usize = 4096;

/// The largest buffer, in bytes.
pub const MAX_BYTES: usize = 1 << 20;

/// The size classes, in bytes, ascending.
pub const CLASS_BYTES: [usize; 5] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, MAX_BYTES];

const _: () = assert!(CLASS_BYTES[0].is_multiple_of(ALIGN_BYTES));
const _: () = assert!(CLASS_BYTES[CLASS_BYTES.len() - 1] == MAX_BYTES);

/// A page of buffer memory; its alignment is what aligns the buffers.
#[derive(Clone, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
pub struct Page([u8; ALIGN_BYTES]);

impl Page {
    /// A page of zeros.
    pub const ZERO: Self = Self([0; ALIGN_BYTES]);
}

static ZEROES: [Page; MAX_BYTES / ALIGN_BYTES] = [Page::ZERO; MAX_BYTES / ALIGN_BYTES];

/// How many buffers of each class a pool may have, in the order of [`CLASS_BYTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolPlan {
    /// The limit per class.
    pub limits: [usize; CLASS_BYTES.len()],
}

impl PoolPlan {
    /// Divides `bytes` among the classes: 1/8 each to the two smallest and 1/4 each to the rest, with at
    /// least 2 buffers of the largest class and 16 of every other.
    #[must_use]
    pub fn for_bytes(bytes: usize) -> Self {
        let share = [8, 8, 4, 4, 4];
        let mut limits = [0; CLASS_BYTES.len()];
        for (class, limit) in limits.iter_mut().enumerate() {
            let min_count = if CLASS_BYTES[class] == MAX_BYTES { 2 } else { 16 };
            *limit = (bytes / share[class] / CLASS_BYTES[class]).max(min_count);
        }
        Self { limits }
    }

    /// Returns the plan's total memory in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> usize {
        self.limits.iter().zip(CLASS_BYTES).map(|(n, bytes)| n * bytes).sum()
    }
}

/// A reactor's pool of buffers. Cloning shares it.
#[derive(Clone)]
pub struct BufPool {
    inner: Arc<Pool>,
    owner: BufOwner,
}

struct Pool {
    classes: [Class; CLASS_BYTES.len()],
    /// The pool whose memory this one borrows, while any is available.
    parent: Option<Arc<Pool>>,
    /// Per-host accounting, created on the first allocation for a host.
    accounts: OnceLock<Accounts>,
    /// Tasks waiting for any buffer to be freed.
    waiting: WakerQueue,
    /// Tasks whose host is at its quota, waiting for one of that host's buffers to be freed.
    waiting_for_own: WakerQueue,
}

#[derive(Default)]
struct WakerQueue {
    wakers: SegQueue<Waker>,
    count: AtomicUsize,
}

impl WakerQueue {
    fn add(&self, waker: &Waker) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.wakers.push(waker.clone());
    }

    fn wake(&self) {
        if self.count.load(Ordering::SeqCst) > 0 {
            while let Some(waker) = self.wakers.pop() {
                self.count.fetch_sub(1, Ordering::SeqCst);
                waker.wake();
            }
        }
    }
}

/// The free chunks of one size.
struct Class {
    /// LIFO, because the most recently freed chunk is still in the CPU cache. No thread blocks on this lock:
    /// on contention it uses `returned`.
    free: Mutex<Vec<Arc<Chunk>>>,
    /// Chunks freed while another thread held the lock.
    returned: ArrayQueue<Arc<Chunk>>,
    /// Chunks that may still be borrowed or allocated on the heap. 0 for a slab pool, unless chunks were
    /// leaked.
    unallocated: AtomicUsize,
    /// The number of chunks, free or not.
    limit: usize,
}

/// The memory of one buffer.
struct Chunk {
    memory: Memory,
    class: u8,
    slab: Option<u16>,
    charge: Charge,
    /// Set if the memory must never be reused.
    is_leaked: AtomicBool,
    /// The start, length and seed of the first [`Buf::checksum`] since the allocation, and its result.
    checksum: OnceLock<([u32; 3], u32)>,
}

enum Memory {
    Slab(&'static mut [Page]),
    Heap(Box<[Page]>),
}

impl Chunk {
    fn on_heap(class: usize) -> Self {
        let memory = vec![Page::ZERO; CLASS_BYTES[class] / ALIGN_BYTES].into_boxed_slice();
        Self {
            memory: Memory::Heap(memory),
            class: class as u8,
            slab: None,
            charge: Charge::none(),
            is_leaked: AtomicBool::new(false),
            checksum: OnceLock::new(),
        }
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        match &self.memory {
            Memory::Slab(pages) => pages.as_bytes(),
            Memory::Heap(pages) => pages.as_bytes(),
        }
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Slab(pages) => pages.as_mut_bytes(),
            Memory::Heap(pages) => pages.as_mut_bytes(),
        }
    }
}

impl Class {
    /// Takes a free chunk, if more than `reserved` are free or not yet allocated.
    fn pop(&self, reserved: usize) -> Option<Arc<Chunk>> {
        let mut free = self.free.try_lock().ok();
        let count = free.as_ref().map_or(0, |free| free.len());
        if count <= reserved
            && reserved > 0
            && count + self.returned.len() + self.unallocated.load(Ordering::SeqCst) <= reserved
        {
            return None;
        }
        let hot = free.as_mut().and_then(|free| free.pop());
        hot.or_else(|| self.returned.pop())
    }

    /// Obtains a chunk through `from`, if the class may still add more than `reserved`.
    fn add(&self, reserved: usize, from: impl FnOnce() -> Option<Arc<Chunk>>) -> Option<Arc<Chunk>> {
        if self.unallocated.load(Ordering::SeqCst) <= reserved {
            return None;
        }
        self.unallocated.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).ok()?;
        let chunk = from();
        if chunk.is_none() {
            self.unallocated.fetch_add(1, Ordering::SeqCst);
        }
        chunk
    }

    fn push(&self, chunk: Arc<Chunk>) {
        match self.free.try_lock() {
            Ok(mut free) => free.push(chunk),
            Err(_) => {
                assert!(self.returned.push(chunk).is_ok(), "a pool holds no more chunks than its limit");
            }
        }
    }

    fn len(&self) -> usize {
        self.free.lock().map_or(0, |free| free.len()) + self.returned.len()
    }
}

impl Pool {
    /// Returns a host's accounts, or `None` for the node itself.
    fn account(&self, owner: BufOwner) -> Option<(&Accounts, Payers)> {
        (owner != BufOwner::NODE).then(|| {
            let accounts = self.accounts.get_or_init(Accounts::new);
            (accounts, accounts.find(owner))
        })
    }

    fn take_for(&self, owner: BufOwner, class: usize) -> Option<Arc<Chunk>> {
        let Some((accounts, payers)) = self.account(owner) else { return self.take(class, |_| 0) };
        let chunk = self.take(class, |class| accounts.free_required(payers, owner, class))?;
        accounts.take(payers, chunk.class.into(), &chunk.charge);
        Some(chunk)
    }

    fn take(&self, class: usize, reserved: impl Fn(usize) -> usize) -> Option<Arc<Chunk>> {
        (class..CLASS_BYTES.len()).find_map(|at| {
            let class = &self.classes[at];
            let reserved = reserved(at);
            let borrowed =
                self.parent.as_ref().and_then(|parent| class.add(reserved, || parent.classes[at].pop(0)));
            borrowed
                .or_else(|| class.pop(reserved))
                .or_else(|| class.add(reserved, || Some(Arc::new(Chunk::on_heap(at)))))
        })
    }

    fn put(&self, chunk: Arc<Chunk>) {
        let class = usize::from(chunk.class);
        let accounts = self.accounts.get();
        let of = accounts.and_then(|accounts| Some((accounts, accounts.credit(class, &chunk.charge)?)));
        match &self.parent {
            _ if chunk.is_leaked.load(Ordering::Relaxed) => {
                std::mem::forget(chunk);
                self.classes[class].unallocated.fetch_add(1, Ordering::SeqCst);
            }
            // Keep a heap chunk only while the parent has no free chunk.
            Some(parent) if chunk.slab.is_some() || parent.classes[class].len() > 0 => {
                if chunk.slab.is_some() {
                    parent.classes[class].push(chunk);
                }
                self.classes[class].unallocated.fetch_add(1, Ordering::SeqCst);
            }
            _ => self.classes[class].push(chunk),
        }
        self.waiting.wake();
        if of.is_some_and(|(accounts, payers)| accounts.take_waiting(payers)) {
            self.waiting_for_own.wake();
        }
    }

    /// Registers `waker` to be woken when a buffer of this class or larger may be available for `owner`.
    fn register_waiter(&self, owner: BufOwner, class: usize, waker: &Waker) {
        // A larger buffer would do as well.
        let is_near_quotas = |(all, payers): &(&Accounts, Payers)| {
            let mut classes = self.classes.iter().enumerate().skip(class);
            classes.all(|(at, class)| all.is_near_quota(payers.host, at, class.limit))
        };
        match self.account(owner).filter(is_near_quotas) {
            Some((accounts, payers)) => {
                self.waiting_for_own.add(waker);
                accounts.wait(payers.host);
            }
            None => self.waiting.add(waker),
        }
    }
}

/// Drops a reference, and returns the chunk to the pool if it was the last.
fn release(pool: &Pool, mut chunk: Arc<Chunk>) {
    if let Some(unique) = Arc::get_mut(&mut chunk) {
        unique.checksum.take();
        pool.put(chunk);
    } else if let Some(chunk) = Arc::into_inner(chunk) {
        // Two threads dropped the last two references at once, and neither saw that it had the last.
        pool.put(Arc::new(Chunk { checksum: OnceLock::new(), ..chunk }));
    }
}

fn leak(chunk: Option<&Arc<Chunk>>) {
    if let Some(chunk) = chunk {
        chunk.is_leaked.store(true, Ordering::Relaxed);
    }
}

fn class_for(len: usize) -> Option<usize> {
    CLASS_BYTES.iter().position(|&bytes| len <= bytes)
}

impl BufPool {
    /// Creates a pool that allocates from the heap on demand, up to `plan`.
    #[must_use]
    pub fn on_heap(plan: PoolPlan) -> Self {
        Self::build(plan, true, None)
    }

    /// Creates a pool, limited by `plan`, that borrows memory from `parent` while a buffer is in use. If the
    /// parent is exhausted it falls back to the heap, so it never waits for another pool.
    #[must_use]
    pub fn borrowing(plan: PoolPlan, parent: &Self) -> Self {
        Self::build(plan, true, Some(Arc::clone(&parent.inner)))
    }

    /// Creates a pool over `slab`, which must hold [`PoolPlan::total_bytes`]. `number` is the node-wide index
    /// under which reactors register the slab.
    ///
    /// # Panics
    /// If the slab is too small.
    #[must_use]
    pub fn on_slab(plan: PoolPlan, slab: &'static mut [Page], number: u16) -> Self {
        let pool = Self::build(plan, false, None);
        let mut rest = slab;
        for (class, limit) in plan.limits.iter().enumerate() {
            for _ in 0..*limit {
                let (pages, tail) = rest.split_at_mut(CLASS_BYTES[class] / ALIGN_BYTES);
                rest = tail;
                pool.inner.put(Arc::new(Chunk {
                    memory: Memory::Slab(pages),
                    class: class as u8,
                    slab: Some(number),
                    charge: Charge::none(),
                    is_leaked: AtomicBool::new(false),
                    checksum: OnceLock::new(),
                }));
            }
        }
        pool
    }

    fn build(plan: PoolPlan, on_demand: bool, parent: Option<Arc<Pool>>) -> Self {
        let classes = plan.limits.map(|limit| Class {
            free: Mutex::new(Vec::with_capacity(if on_demand { 0 } else { limit })),
            returned: ArrayQueue::new(limit.max(1)),
            unallocated: AtomicUsize::new(if on_demand { limit } else { 0 }),
            limit,
        });
        let (waiting, waiting_for_own) = Default::default();
        let inner = Pool { classes, parent, accounts: OnceLock::new(), waiting, waiting_for_own };
        Self { inner: Arc::new(inner), owner: BufOwner::NODE }
    }

    /// Returns a handle to this pool that charges allocations to `owner`.
    #[must_use]
    pub fn for_owner(&self, owner: BufOwner) -> Self {
        Self { inner: Arc::clone(&self.inner), owner }
    }

    /// Makes the later allocations through this handle count for `project` too.
    pub fn set_project(&mut self, project: Option<ProjectNumber>) {
        self.owner = self.owner.in_project(project);
    }

    /// Returns the owner to which allocations are charged.
    #[must_use]
    pub fn owner(&self) -> BufOwner {
        self.owner
    }

    /// Allocates `len` bytes with unspecified contents. Returns `None` if `len` exceeds [`MAX_BYTES`], the
    /// pool is exhausted or the host is at its quota.
    #[must_use]
    pub fn try_alloc(&self, len: usize) -> Option<BufMut> {
        self.try_alloc_for(self.owner, len)
    }

    /// Allocates like [`Self::try_alloc`], but charges the buffer to `owner`.
    #[must_use]
    pub fn try_alloc_for(&self, owner: BufOwner, len: usize) -> Option<BufMut> {
        let chunk = self.inner.take_for(owner, class_for(len)?)?;
        Some(BufMut { chunk: Some(chunk), pool: Arc::clone(&self.inner), len })
    }

    /// Allocates `len` zeroed bytes. Returns `None` in the same cases as [`Self::try_alloc`].
    #[must_use]
    pub fn try_zeroed(&self, len: usize) -> Option<BufMut> {
        let mut buf = self.try_alloc(len)?;
        buf.fill(0);
        Some(buf)
    }

    /// Allocates `len` bytes with unspecified contents, waiting while the pool is exhausted. The caller must
    /// not hold another buffer, or the pool's users may deadlock.
    ///
    /// # Panics
    /// If `len` is above [`MAX_BYTES`].
    pub fn alloc(&self, len: usize) -> impl Future<Output = BufMut> + use<> {
        assert!(len <= MAX_BYTES, "the length exceeds MAX_BYTES");
        Alloc { pool: self.clone(), len }
    }

    /// Allocates `len` bytes with unspecified contents, from the heap if the pool is exhausted. For callers that must
    /// not wait, and whose number is bounded by other means.
    ///
    /// # Panics
    /// If `len` is above [`MAX_BYTES`].
    #[must_use]
    pub fn alloc_now(&self, len: usize) -> BufMut {
        let overflow = || Self::on_heap(PoolPlan { limits: [1; _] }).try_alloc(len);
        self.try_alloc(len).or_else(overflow).expect("a new pool has a buffer of every size")
    }

    /// Returns the number of buffers that are free or not yet allocated, over all classes. For tests and
    /// metrics.
    #[must_use]
    pub fn free_count(&self) -> usize {
        self.inner.classes.iter().map(|c| c.len() + c.unallocated.load(Ordering::SeqCst)).sum()
    }
}

struct Alloc {
    pool: BufPool,
    len: usize,
}

impl Future for Alloc {
    type Output = BufMut;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<BufMut> {
        if let Some(buf) = self.pool.try_alloc(self.len) {
            return Poll::Ready(buf);
        }
        let class = class_for(self.len).expect("the length was checked in alloc");
        self.pool.inner.register_waiter(self.pool.owner, class, cx.waker());
        // Retry: a buffer freed before the waker was registered caused no wakeup.
        self.pool.try_alloc(self.len).map_or(Poll::Pending, Poll::Ready)
    }
}

/// A unique, writable buffer.
pub struct BufMut {
    /// `None` only while the buffer is being frozen or dropped.
    chunk: Option<Arc<Chunk>>,
    pool: Arc<Pool>,
    len: usize,
}

impl BufMut {
    /// Makes the buffer shared and read-only.
    #[must_use]
    pub fn freeze(mut self) -> Buf {
        let chunk = self.chunk.take().expect("a buffer has its memory until it is dropped");
        let len = self.len;
        Buf { inner: Inner::Pooled { chunk: Some(chunk), pool: Arc::clone(&self.pool) }, start: 0, len }
    }

    /// Shortens the buffer to `len` bytes; has no effect if it is already shorter.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Returns the index of the slab that contains the buffer, if any.
    #[must_use]
    pub fn slab(&self) -> Option<u16> {
        self.chunk.as_ref().and_then(|chunk| chunk.slab)
    }

    /// Leaks the buffer's memory because a device may still write to it at any time. The pool replaces it
    /// with heap memory.
    pub fn leak(&self) {
        leak(self.chunk.as_ref());
    }
}

impl Deref for BufMut {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        let chunk = self.chunk.as_ref().expect("a buffer has its memory until it is dropped");
        &chunk.bytes()[..self.len]
    }
}

impl DerefMut for BufMut {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        let chunk = self.chunk.as_mut().expect("a buffer has its memory until it is dropped");
        &mut Arc::get_mut(chunk).expect("a writable buffer is unique").bytes_mut()[..self.len]
    }
}

impl Drop for BufMut {
    fn drop(&mut self) {
        if let Some(chunk) = self.chunk.take() {
            release(&self.pool, chunk);
        }
    }
}

impl fmt::Debug for BufMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufMut({} bytes)", self.len)
    }
}

/// A shared, read-only slice of a pooled buffer, of heap memory or of static memory.
pub struct Buf {
    inner: Inner,
    start: usize,
    len: usize,
}

#[allow(unused_qualifications, reason = "with the feature `loom`, `Arc` is another type")]
type HeapBytes = std::sync::Arc<[u8]>;

enum Inner {
    Pooled {
        /// `None` only while the buffer is being dropped.
        chunk: Option<Arc<Chunk>>,
        pool: Arc<Pool>,
    },
    Static(&'static [u8]),
    Heap(HeapBytes),
}

impl Buf {
    /// Returns `len` zero bytes without allocating from a pool.
    ///
    /// # Panics
    /// If `len` is above [`MAX_BYTES`].
    #[must_use]
    pub fn zeroes(len: usize) -> Self {
        assert!(len <= MAX_BYTES, "the length exceeds MAX_BYTES");
        Self { inner: Inner::Static(ZEROES.as_bytes()), start: 0, len }
    }

    /// Wraps static bytes.
    #[must_use]
    pub fn from_static(bytes: &'static [u8]) -> Self {
        Self { inner: Inner::Static(bytes), start: 0, len: bytes.len() }
    }

    /// Wraps heap bytes. For use outside the I/O path, such as responses to admin commands.
    #[must_use]
    pub fn from_heap(bytes: HeapBytes) -> Self {
        let len = bytes.len();
        Self { inner: Inner::Heap(bytes), start: 0, len }
    }

    /// Returns the length in bytes, without the cost of locating the memory.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the length is zero.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the `len` bytes at offset `start`, without copying.
    ///
    /// # Panics
    /// If the range extends beyond this buffer.
    #[must_use]
    pub fn slice(&self, start: usize, len: usize) -> Self {
        assert!(start <= self.len && len <= self.len - start, "the slice lies within the buffer");
        let mut window = self.clone();
        window.start += start;
        window.len = len;
        window
    }

    /// Returns `extend(seed, self)`. A pooled buffer caches the first result for its clones, so that data for several
    /// replicas is read once. All callers must pass the same function.
    pub fn checksum(&self, seed: u32, extend: impl Fn(u32, &[u8]) -> u32) -> u32 {
        let Inner::Pooled { chunk: Some(chunk), .. } = &self.inner else { return extend(seed, self) };
        let key = [self.start as u32, self.len as u32, seed];
        let (cached_key, cached) = *chunk.checksum.get_or_init(|| (key, extend(seed, self)));
        if cached_key == key { cached } else { extend(seed, self) }
    }

    /// Returns true if the address is a multiple of `align_bytes`, which is at most [`ALIGN_BYTES`]. Heap memory never
    /// counts as aligned: that would be up to the allocator, and make a simulation depend on earlier ones.
    #[inline]
    #[must_use]
    pub fn is_aligned(&self, align_bytes: usize) -> bool {
        !matches!(self.inner, Inner::Heap(_)) && self.as_ptr().addr().is_multiple_of(align_bytes)
    }

    /// Returns the index of the slab that contains the buffer, if any.
    #[must_use]
    pub fn slab(&self) -> Option<u16> {
        match &self.inner {
            Inner::Pooled { chunk, .. } => chunk.as_ref().and_then(|chunk| chunk.slab),
            Inner::Static(_) | Inner::Heap(_) => None,
        }
    }

    /// Leaks the buffer's memory because a device may still read it; see [`BufMut::leak`]. Heap memory
    /// outside any pool is leaked too.
    pub fn leak(&self) {
        match &self.inner {
            Inner::Pooled { chunk, .. } => leak(chunk.as_ref()),
            Inner::Heap(bytes) => std::mem::forget(HeapBytes::clone(bytes)),
            Inner::Static(_) => {}
        }
    }
}

impl Clone for Buf {
    fn clone(&self) -> Self {
        let inner = match &self.inner {
            Inner::Pooled { chunk, pool } => Inner::Pooled { chunk: chunk.clone(), pool: Arc::clone(pool) },
            Inner::Static(bytes) => Inner::Static(bytes),
            Inner::Heap(bytes) => Inner::Heap(HeapBytes::clone(bytes)),
        };
        Self { inner, start: self.start, len: self.len }
    }
}

impl Deref for Buf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        let all = match &self.inner {
            Inner::Pooled { chunk, .. } => {
                chunk.as_ref().expect("a buffer has its memory until it is dropped").bytes()
            }
            Inner::Static(bytes) => bytes,
            Inner::Heap(bytes) => bytes,
        };
        &all[self.start..self.start + self.len]
    }
}

impl Drop for Buf {
    fn drop(&mut self) {
        if let Inner::Pooled { chunk, pool } = &mut self.inner
            && let Some(chunk) = chunk.take()
        {
            release(pool, chunk);
        }
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tiny() -> BufPool {
        BufPool::on_heap(PoolPlan { limits: [2, 0, 0, 0, 1] })
    }

    #[test]
    fn buffers_are_aligned_and_bounded() {
        let pool = tiny();
        let a = pool.try_alloc(1).unwrap();
        let b = pool.try_alloc(4096).unwrap();
        let c = pool.try_alloc(4096).unwrap();
        assert!([&a, &b, &c].iter().all(|buf| buf.as_ptr().addr().is_multiple_of(ALIGN_BYTES)));
        assert!(pool.try_alloc(1).is_none());
        assert!(pool.try_alloc(MAX_BYTES + 1).is_none());
        drop(b);
        assert!(pool.try_alloc(4096).is_some());
    }

    #[test]
    fn alignment_does_not_depend_on_the_allocator() {
        let pooled = tiny().try_alloc(ALIGN_BYTES).unwrap().freeze();
        assert!(pooled.is_aligned(ALIGN_BYTES) && Buf::zeroes(1).is_aligned(ALIGN_BYTES));
        assert!(pooled.slice(512, 1).is_aligned(512) && !pooled.slice(512, 1).is_aligned(1024));
        let heap = Buf::from_heap(vec![0; 512].into());
        assert!((0..512).all(|start| !heap.slice(start, 1).is_aligned(512)));
    }

    #[test]
    fn a_checksum_is_cached_for_the_same_bytes_and_seed() {
        let (pool, passes) = (tiny(), std::cell::Cell::new(0));
        let sum = |seed, bytes: &[u8]| {
            passes.update(|count| count + 1);
            seed + u32::from(bytes.iter().sum::<u8>())
        };
        // The second round reuses the memory.
        for value in [1, 2] {
            let mut buf = pool.try_alloc(3).unwrap();
            buf.copy_from_slice(&[10, value as u8, 20]);
            let buf = buf.freeze();
            let calls = [(0, 2, 0), (0, 2, 0), (1, 2, 0), (0, 3, 0), (0, 2, 5)];
            let sums = calls.map(|(start, len, seed)| buf.slice(start, len).checksum(seed, sum) - value);
            assert_eq!((sums, passes.take()), ([10, 10, 20, 30, 15], 4));
        }
    }

    #[test]
    fn the_last_reference_frees_the_buffer_on_any_thread() {
        let pool = tiny();
        let mut buf = pool.try_alloc(4096).unwrap();
        buf.fill(7);
        let shared = buf.freeze();
        let window = shared.slice(100, 10);
        drop(shared);
        assert_eq!(pool.free_count(), 2);
        assert_eq!(&window[..], &[7; 10]);
        std::thread::spawn(move || drop(window)).join().unwrap();
        assert_eq!(pool.free_count(), 3);
    }

    #[test]
    fn concurrent_drops_of_the_last_two_references_leak_nothing() {
        let pool = tiny();
        for _ in 0..2000 {
            let a = pool.try_alloc(4096).unwrap().freeze();
            let b = a.clone();
            let other = std::thread::spawn(move || drop(b));
            drop(a);
            other.join().unwrap();
            assert_eq!(pool.free_count(), 3);
        }
    }

    #[test]
    fn a_pool_over_a_slab_uses_its_memory() {
        let plan = PoolPlan { limits: [4, 0, 0, 0, 0] };
        let slab: &'static mut [Page] = Box::leak(vec![Page::ZERO; 4].into_boxed_slice());
        let range = slab.as_ptr_range();
        let (low, high) = (range.start.addr(), range.end.addr());
        let pool = BufPool::on_slab(plan, slab, 3);
        let bufs: Vec<_> = (0..4).map(|_| pool.try_alloc(4096).unwrap()).collect();
        assert!(bufs.iter().all(|b| (low..high).contains(&b.as_ptr().addr()) && b.slab() == Some(3)));
        assert!(pool.try_alloc(1).is_none());
    }

    #[test]
    fn pools_return_borrowed_memory_after_use() {
        let slab: &'static mut [Page] = Box::leak(vec![Page::ZERO; 2].into_boxed_slice());
        let parent = BufPool::on_slab(PoolPlan { limits: [2, 0, 0, 0, 0] }, slab, 3);
        let pools = [3, 1].map(|limit| BufPool::borrowing(PoolPlan { limits: [limit, 0, 0, 0, 0] }, &parent));
        for _ in 0..2 {
            let held: Vec<_> = std::iter::from_fn(|| pools[0].try_alloc(4096)).collect();
            let slabs: Vec<_> = held.iter().map(BufMut::slab).collect();
            assert_eq!(
                slabs,
                [Some(3), Some(3), None],
                "falls back to the heap when the parent is exhausted"
            );
            let other = pools[1].try_alloc(1).unwrap();
            assert!(other.slab().is_none() && pools[1].try_alloc(1).is_none());
            drop(held);
            drop(other);
            assert_eq!(pools.each_ref().map(BufPool::free_count), [3, 1]);
            let other = pools[1].try_alloc(1).unwrap().freeze();
            assert_eq!(
                (other.slab(), parent.free_count()),
                (Some(3), 1),
                "borrows again once the parent has memory"
            );
        }
        drop(pools);
        assert_eq!(parent.free_count(), 2);
    }

    #[test]
    fn a_waiter_gets_a_freed_buffer() {
        let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
        let slab: &'static mut [Page] = Box::leak(vec![Page::ZERO].into_boxed_slice());
        let plan = PoolPlan { limits: [1, 0, 0, 0, 0] };
        for pool in [pool, BufPool::borrowing(plan, &BufPool::on_slab(plan, slab, 3))] {
            let held = pool.try_alloc(1).unwrap();
            let mut waiting = Box::pin(pool.alloc(1));
            let mut cx = Context::from_waker(Waker::noop());
            assert!(waiting.as_mut().poll(&mut cx).is_pending());
            drop(held);
            assert!(waiting.as_mut().poll(&mut cx).is_ready());
        }
    }

    #[test]
    fn leaked_memory_is_replaced_and_not_charged_to_its_host() {
        let slab = |pages| Box::leak(vec![Page::ZERO; pages].into_boxed_slice());
        let plan = |limit| PoolPlan { limits: [limit, 0, 0, 0, 0] };
        let parent = BufPool::on_slab(plan(1), slab(1), 3);
        let host = BufOwner::for_address([10, 0, 0, 1].into());
        for pool in [BufPool::on_slab(plan(2), slab(2), 3), BufPool::borrowing(plan(2), &parent)] {
            let pool = pool.for_owner(host);
            let held = pool.try_alloc(1).unwrap();
            let address = held.as_ptr().addr();
            let mut waiting = Box::pin(pool.alloc(1));
            let mut cx = Context::from_waker(Waker::noop());
            assert!(waiting.as_mut().poll(&mut cx).is_pending(), "the host is at its quota");
            held.leak();
            let held = held.freeze();
            let window = held.slice(0, 1);
            window.leak();
            drop((held, window));
            assert_eq!(pool.free_count(), 2);
            let Poll::Ready(first) = waiting.as_mut().poll(&mut cx) else {
                panic!("the leaked buffer still counts against the host")
            };
            let all = [first, pool.try_alloc_for(BufOwner::NODE, 1).unwrap()];
            assert!(all.iter().all(|buf| buf.as_ptr().addr() != address));
            assert!(pool.try_alloc_for(BufOwner::NODE, 1).is_none());
        }
    }

    #[test]
    fn a_zero_buffer_needs_no_pool() {
        let zeroes = Buf::zeroes(MAX_BYTES);
        assert!(zeroes.iter().all(|&b| b == 0));
    }
}
