//! Shared read handles, through which a reactor reads devices that another reactor owns.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::buf::BufMut;
use ashlar_env::disk::Disk;
use uuid::Uuid;

use crate::chunks::StoreError;

/// A device's UUID and this reactor's handle to it.
type Handle<D> = (Uuid, Rc<D>);

/// A reactor's shared read handles. Clones refer to the same set.
pub struct ReadHandles<D>(Rc<RefCell<Vec<Handle<D>>>>);

impl<D> Clone for ReadHandles<D> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<D> Default for ReadHandles<D> {
    fn default() -> Self {
        Self(Rc::default())
    }
}

impl<D: Disk> ReadHandles<D> {
    /// Registers `disk` as the read handle for `device`, replacing any previous one.
    pub fn insert(&self, device: Uuid, disk: D) {
        self.remove(device);
        self.0.borrow_mut().push((device, Rc::new(disk)));
    }

    /// Removes the read handle for `device`.
    pub fn remove(&self, device: Uuid) {
        self.0.borrow_mut().retain(|(id, _)| *id != device);
    }

    /// Starts filling `buf` from byte `start` of `device`. Returns the buffer as the error if there is no
    /// handle for it.
    pub(super) fn read(
        &self,
        device: Uuid,
        start: u64,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + 'static, BufMut> {
        let disk = self.0.borrow().iter().find(|(id, _)| *id == device).map(|(_, disk)| Rc::clone(disk));
        match disk {
            Some(disk) => Ok(async move { Ok(disk.read(start, buf).await?) }),
            None => Err(buf),
        }
    }
}
