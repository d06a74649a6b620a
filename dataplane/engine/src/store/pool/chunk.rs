//! The pool's record of a chunk, and the handle through which the pool's own reactor uses it.

use std::cell::{Cell, Ref, RefCell};
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::sync::{Call, DetachOnDrop};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::PoolDevice;
use crate::chunks::{Chunk, ChunkAddress, ChunkStat, Seal, StoreError};
use crate::ids::{ChunkId, DeviceClass, Epoch, SegmentSecret};
use crate::protocol::{ChunkState, GONE, IoOperation, IoReply, IoRequest};
use crate::store::LocalChunk;
use crate::store::status::ChunkRecord;

/// The location of a chunk.
pub(super) struct ChunkLocation<E, D> {
    pub id: ChunkId,
    /// `None` until the chunk has been created, and after it has left the pool.
    stored: RefCell<Option<Stored<E, D>>>,
    /// The device that holds the chunk; nil until the chunk has been created.
    device: Cell<Uuid>,
    /// The secret of the segment, which a handle knows even after the chunk has left the pool.
    secret: Cell<SegmentSecret>,
    /// The device that the chunk is being created on. Only the table of locations, which counts it, may set it.
    pub pending_device: Cell<Option<Uuid>>,
    /// True while a deletion of the chunk runs. Another one waits for it.
    pub busy: Cell<bool>,
    /// True while its device is deleting it.
    pub is_deleting: Cell<bool>,
}

/// A chunk on a device.
struct Stored<E, D> {
    device: Rc<PoolDevice<E, D>>,
    record: ChunkRecord,
    /// The chunk itself, if the pool's reactor drives the device.
    local: Option<LocalChunk<E, D>>,
}

impl<E: Env, D: Disk> ChunkLocation<E, D> {
    pub fn new(id: ChunkId) -> Rc<Self> {
        let (stored, device, pending_device, busy, is_deleting) = Default::default();
        let secret = Cell::new(SegmentSecret::NONE);
        Rc::new(Self { id, stored, device, secret, pending_device, busy, is_deleting })
    }

    /// Records that the chunk is now on `device`. Once it is in the table of locations, only that may call this.
    pub fn set(&self, device: &Rc<PoolDevice<E, D>>, record: ChunkRecord) {
        let local = device.local().and_then(|store| store.chunk_at(record.slot, self.id));
        self.device.set(device.device());
        self.secret.set(record.stat.secret);
        self.stored.replace(Some(Stored { device: Rc::clone(device), record, local }));
    }

    /// Records that the chunk has left the pool. Its handles fail from now on.
    pub fn clear(&self) {
        self.stored.take();
    }

    /// Returns the UUID of the device that holds the chunk, or held it last.
    pub fn device(&self) -> Uuid {
        self.device.get()
    }

    /// Returns the device that holds the chunk, and its record there.
    pub fn get(&self) -> Option<(Rc<PoolDevice<E, D>>, ChunkRecord)> {
        self.stored().map(|stored| (Rc::clone(&stored.device), stored.record))
    }

    /// Returns the chunk's metadata, unless it is being created or deleted.
    pub fn stat(&self) -> Option<ChunkStat> {
        self.stored().map(|stored| stored.record.stat).filter(|_| !self.is_deleting.get())
    }

    pub fn is_sealed(&self) -> bool {
        self.stat().is_some_and(|stat| stat.sealed.is_some())
    }

    /// Returns true if the chunk's device has left the pool, and the record has not been cleared yet.
    pub fn is_orphan(&self) -> bool {
        self.stored.borrow().as_ref().is_some_and(|stored| stored.device.is_removed())
    }

    fn stored(&self) -> Option<Ref<'_, Stored<E, D>>> {
        Ref::filter_map(self.stored.borrow(), Option::as_ref).ok().filter(|it| !it.device.is_removed())
    }
}

/// A handle to a chunk of a pool.
pub struct PoolChunk<E, D> {
    pub(super) location: Rc<ChunkLocation<E, D>>,
    /// The class of the store through which the chunk was opened, if any.
    pub(super) store_class: Option<Rc<Cell<DeviceClass>>>,
}

impl<E, D> Clone for PoolChunk<E, D> {
    fn clone(&self) -> Self {
        Self { location: Rc::clone(&self.location), store_class: self.store_class.clone() }
    }
}

/// An append or a read that was sent to another reactor.
struct Sent<E, D>(Call<IoReply>, Rc<PoolDevice<E, D>>);

impl<E: Env, D: Disk> Sent<E, D> {
    async fn result(self) -> Result<Option<BufMut>, StoreError> {
        let reply = self.0.await;
        if reply.is_failing && !reply.has_moved {
            self.1.note_failure();
        }
        reply.result
    }
}

enum Appending<E, D> {
    Here(DetachOnDrop<Result<(), StoreError>>),
    Elsewhere(Option<Sent<E, D>>),
}

impl<E: Env, D: Disk> PoolChunk<E, D> {
    /// Returns the device that holds the chunk.
    #[must_use]
    pub fn device(&self) -> Uuid {
        self.location.device()
    }

    /// Returns the chunk's entry in a listing, unless it has left the pool.
    pub(crate) fn state(&self) -> Option<ChunkState> {
        let (device, ChunkRecord { stat, slot, device_offset }) = self.location.get()?;
        let place = device.place(slot);
        let is_failing = device.info().failed;
        Some(ChunkState {
            stat,
            place,
            device_offset,
            is_failing,
            is_leaving: device.is_leaving(),
            class: device.class(),
        })
    }

    /// Returns the chunk on its store, if this reactor drives that.
    pub(crate) fn local(&self) -> Option<LocalChunk<E, D>> {
        self.location.stored()?.local.clone()
    }

    /// Reads from a device that another reactor drives.
    pub(crate) async fn read_elsewhere(&self, offset: u32, buf: BufMut) -> Result<BufMut, StoreError> {
        self.send(offset, IoOperation::Read(buf)).ok_or(StoreError::NotFound)?.result().await?.ok_or(GONE)
    }

    /// Returns the chunk's device and the offset of its data there, unless this reactor drives the device.
    pub(crate) fn remote_offset(&self) -> Option<(Rc<PoolDevice<E, D>>, u64)> {
        let stored = self.location.stored().filter(|stored| stored.local.is_none())?;
        Some((Rc::clone(&stored.device), stored.record.device_offset))
    }

    fn send(&self, offset: u32, operation: IoOperation) -> Option<Sent<E, D>> {
        let (device, record) = self.location.get()?;
        let request = IoRequest { id: self.location.id, place: device.place(record.slot), offset, operation };
        Some(Sent(device.driver().call_io(request, None), device))
    }
}

impl<E: Env, D: Disk> Chunk for PoolChunk<E, D> {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let started = match self.local() {
            Some(chunk) => Appending::Here(chunk.append_now(epoch, offset, data)),
            None => Appending::Elsewhere(
                self.send(offset, IoOperation::Append(epoch, data.iter().cloned().collect())),
            ),
        };
        async move {
            match started {
                Appending::Here(started) => started.await,
                Appending::Elsewhere(sent) => sent.ok_or(StoreError::NotFound)?.result().await.map(drop),
            }
        }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let chunk = self.clone();
        async move {
            match chunk.local() {
                Some(local) => local.read(offset, buf).await,
                None => chunk.read_elsewhere(offset, buf).await,
            }
        }
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        let stored = self.location.stored();
        stored.as_ref().and_then(|it| it.local.as_ref()).is_some_and(|chunk| chunk.read_now(offset, out))
    }

    fn is_failing(&self) -> bool {
        let stored = self.location.stored();
        stored
            .as_ref()
            .is_none_or(|it| it.local.as_ref().map_or_else(|| it.device.info().failed, Chunk::is_failing))
    }

    fn is_leaving(&self) -> bool {
        let class = self.store_class.as_deref().map_or(DeviceClass::ANY, Cell::get);
        self.location.stored().is_some_and(|it| it.device.is_leaving() || !class.includes(it.device.class()))
    }

    fn secret(&self) -> SegmentSecret {
        self.location.secret.get()
    }

    fn device(&self) -> Option<Uuid> {
        Some(self.location.device())
    }

    fn address(&self) -> Option<ChunkAddress> {
        self.state().map(|state| ChunkAddress { id: state.stat.id, place: state.place })
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        ready(self.location.get().map(|(device, record)| (device.device(), record.slot)))
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let started = self.location.get().map(|(device, _)| {
            let location = Rc::clone(&self.location);
            let on = device.device();
            device.seal(self.location.id, epoch, seal, move || {
                // A duplicate on a device that has returned may have taken its place.
                if let Some(stored) =
                    location.stored.borrow_mut().as_mut().filter(|it| it.device.device() == on)
                {
                    stored.record.stat.sealed = Some(seal);
                }
            })
        });
        async move { started.ok_or(StoreError::NotFound)?.await }
    }
}
