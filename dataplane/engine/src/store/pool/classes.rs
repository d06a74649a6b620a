//! The classes of a pool's devices. A store of a lane takes its slots from the devices of [one class](Chunks::set_class).
//!
//! Suppose that the operator gives the only device of node B another class. The same commit changes the class of the stores
//! on B, but their owner A may learn of that commit a moment later than B. So for a short time a device also serves its former
//! class, if the pool has no other device of that class.

use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Disk, Env};
use smallvec::SmallVec;
use uuid::Uuid;

use super::{Pool, PoolDevice, PoolError, PoolInner};
#[cfg(doc)]
use crate::chunks::Chunks;
use crate::ids::{DeviceClass, LaneId};

/// The time for which a device may serve its former class.
const FORMER_CLASS_TIME: Duration = Duration::from_secs(30);

/// Some devices of a pool, in the order in which they were added.
pub(super) type Members<E, D> = SmallVec<Rc<PoolDevice<E, D>>, 16>;

impl<E: Env, D: Disk> Pool<E, D> {
    /// Changes the class of `device`. Its chunks are leaving from now on, unless the class of their store includes the new one.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn set_device_class(&self, device: Uuid, class: DeviceClass) -> Result<(), PoolError> {
        if self.inner.store(device)?.change_class(class, self.inner.env.now().plus(FORMER_CLASS_TIME)) {
            // Owners on other reactors and nodes then list their chunks again.
            self.inner.note_change();
        }
        Ok(())
    }

    /// Returns the narrowest class that includes all devices.
    pub(crate) fn common_class(&self) -> DeviceClass {
        let stores = self.inner.stores.borrow();
        stores.iter().map(|store| store.class()).reduce(DeviceClass::common).unwrap_or_default()
    }

    /// Returns the classes that have devices, except those that include [`Self::common_class`].
    pub(crate) fn partial_classes(&self) -> BTreeSet<DeviceClass> {
        let stores = self.inner.stores.borrow();
        let common = self.common_class();
        let own = stores.iter().flat_map(|store| [Some(store.class()), store.former_class()]).flatten();
        own.flat_map(|class| [class, class.parent()]).filter(|class| !class.includes(common)).collect()
    }

    /// Implements [`Chunks::request_gc`] for a store of `class`. A lane without a chunk on its devices could not help.
    pub(crate) fn request_gc_in(
        &self,
        class: DeviceClass,
        lane: LaneId,
    ) -> impl Future<Output = bool> + 'static {
        let members = self.inner.members(class);
        let locations = self.inner.locations.borrow();
        let has_all = members.len() == self.inner.stores.borrow().len();
        let may_help =
            |other: LaneId| has_all || members.iter().any(|it| locations.has_lane_on(other.key, it.device()));
        self.inner.gc_requests.request(lane, &may_help)
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Returns the devices of `class`, whether or not they accept chunks.
    pub(super) fn members(&self, class: DeviceClass) -> Members<E, D> {
        let having = |class_of: fn(&PoolDevice<E, D>) -> Option<DeviceClass>| -> Members<E, D> {
            let stores = self.stores.borrow();
            stores
                .iter()
                .filter(|store| class_of(store).is_some_and(|it| class.includes(it)))
                .cloned()
                .collect()
        };
        let members = having(|store| Some(store.class()));
        if members.is_empty() { having(PoolDevice::former_class) } else { members }
    }
}
