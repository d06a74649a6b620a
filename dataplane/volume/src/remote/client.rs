//! The client side of an exchange: pending calls, and cached properties of remote volumes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::rc::{Rc, Weak};

use ashlar_env::VolumeError;
use ashlar_env::mesh::Mesh;
use ashlar_env::sync::CallTable;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Outcome, VolumeInfo};

type InfoCell = std::cell::Cell<VolumeInfo>;

/// The state that all remote handles of one reactor share.
pub(super) struct Client<X, M> {
    mesh: X,
    pub calls: CallTable<Result<Outcome, VolumeError>>,
    /// The cached properties of each volume that has a remote handle on this reactor.
    infos: RefCell<BTreeMap<VolumeId, Weak<InfoCell>>>,
    message: PhantomData<fn() -> M>,
}

impl<X: Mesh<M>, M: Send + 'static> Client<X, M> {
    pub(super) fn new(mesh: X) -> Self {
        Self { mesh, calls: CallTable::default(), infos: RefCell::default(), message: PhantomData }
    }

    pub(super) fn mesh(&self) -> &X {
        &self.mesh
    }

    /// Stores `info` in the cell shared by all remote handles of the volume on this reactor, and returns the
    /// cell.
    pub(super) fn cache_info(&self, info: VolumeInfo) -> Rc<InfoCell> {
        let mut infos = self.infos.borrow_mut();
        infos.retain(|_, cell| cell.strong_count() > 0);
        if let Some(cell) = infos.get(&info.id).and_then(Weak::upgrade) {
            cell.set(info);
            return cell;
        }
        let cell = Rc::new(InfoCell::new(info));
        infos.insert(info.id, Rc::downgrade(&cell));
        cell
    }

    /// Updates a volume's cached properties. Returns true if this reactor has a remote handle for it.
    pub(super) fn update_info(&self, info: VolumeInfo) -> bool {
        let cell = self.infos.borrow().get(&info.id).and_then(Weak::upgrade);
        if let Some(cell) = &cell {
            cell.set(info);
        }
        cell.is_some()
    }
}
