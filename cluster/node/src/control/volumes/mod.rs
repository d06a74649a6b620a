//! The volumes that a node serves: opening, resizing and closing them on the data reactors.

mod images;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::DeviceBackend;
use ashlar_control::service::{ControlHandle, DataFault, DataFaultKind};
use ashlar_env::stripes::{STRIPE_BYTES, Stripes};
use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Clock, ReactorId};
use ashlar_state::{
    self as state, Action, ApiErrorKind, Backing, GroupId, NewVolume, NodeReport, Reason, State, Volume,
};
use ashlar_volume::striped::info_of;

use super::disks::{Backoff, Disks, POLL_INTERVAL};
use super::storage::NodeStorage;
use super::volumes::images::Images;
use crate::data::hangs::LOCAL_DATA_FACTOR;
use crate::data::interface::AnyDisk;
use crate::data::{Part, Reactors, VolumeSpec};
use crate::platform::{OpenDisk, Platform};

const OFFLINE: &str = "the volume is offline";

/// A volume that is open on all reactors.
#[derive(Clone)]
struct OpenVolume {
    /// The geometry that hosts see.
    info: VolumeInfo,
    /// One part per lane. A volume that is not striped has one.
    parts: Arc<[Part]>,
    is_log: bool,
}

impl OpenVolume {
    fn new(id: VolumeId, parts: Vec<Part>, is_log: bool) -> Self {
        let infos: Vec<_> = parts.iter().map(|(_, part)| *part).collect();
        let stripe_blocks = STRIPE_BYTES >> infos[0].block_size.shift();
        Self { info: info_of(id, stripe_blocks, &infos), parts: parts.into(), is_log }
    }

    fn size_bytes(&self) -> u64 {
        self.info.blocks << self.info.block_size.shift()
    }
}

/// The control reactor's record of the volumes, and the operations that change it. Callers serialize the
/// operations.
pub(crate) struct Volumes<P: Platform> {
    platform: Rc<P>,
    reactors: Reactors,
    storage: Rc<NodeStorage<P>>,
    images: Images<P>,
    /// How long the disk of a pass-through volume may hang.
    image_timeout: Duration,
    open: RefCell<BTreeMap<VolumeId, OpenVolume>>,
    /// Why a volume cannot be served.
    faults: RefCell<BTreeMap<VolumeId, DataFault>>,
    /// The open memory volumes.
    in_memory: RefCell<BTreeSet<VolumeId>>,
    /// The home reactor of the next volume that is not log-structured.
    next_home: Cell<u16>,
}

impl<P: Platform> Volumes<P> {
    pub fn new(
        platform: Rc<P>,
        reactors: Reactors,
        disks: Rc<Disks<P>>,
        storage: Rc<NodeStorage<P>>,
        device_timeout: Duration,
    ) -> Rc<Self> {
        Rc::new(Self {
            platform,
            reactors,
            storage,
            images: Images::new(disks),
            image_timeout: device_timeout * LOCAL_DATA_FACTOR,
            open: RefCell::default(),
            faults: RefCell::default(),
            in_memory: RefCell::default(),
            next_home: Cell::new(0),
        })
    }

    fn get(&self, id: VolumeId) -> Option<OpenVolume> {
        self.open.borrow().get(&id).cloned()
    }

    /// Returns the geometry that hosts see, if the volume is open.
    pub fn info(&self, id: state::VolumeId) -> Option<VolumeInfo> {
        self.open.borrow().get(&VolumeId(id.0)).map(|open| open.info)
    }

    /// Returns all open volumes.
    pub fn open_ids(&self) -> Vec<state::VolumeId> {
        self.open.borrow().keys().map(|id| state::VolumeId(id.0)).collect()
    }

    /// Returns true if the volume cannot be served.
    pub fn has_fault(&self, id: state::VolumeId) -> bool {
        self.faults.borrow().contains_key(&VolumeId(id.0))
    }

    /// Returns the cause for each volume that cannot be served.
    pub fn faults(&self) -> BTreeMap<state::VolumeId, DataFault> {
        self.faults.borrow().iter().map(|(id, cause)| (state::VolumeId(id.0), cause.clone())).collect()
    }

    /// Checks that the node has the resources for a new volume, and opens its disk if it is a pass-through
    /// volume.
    pub async fn prepare(&self, new: &mut NewVolume) -> Result<(), Reason> {
        if new.backing == Backing::Memory {
            self.check_memory(VolumeId(new.id.0), new.size_bytes.unwrap_or(0))?;
        }
        self.images.prepare(new).await
    }

    /// Undoes [`Self::prepare`].
    pub fn discard_prepared(&self) {
        self.images.discard_prepared();
    }

    /// Checks that memory volume `id` can have `size_bytes`.
    fn check_memory(&self, id: VolumeId, size_bytes: u64) -> Result<(), Reason> {
        let open = self.open.borrow();
        let in_memory = self.in_memory.borrow();
        let others = in_memory.iter().filter(|other| **other != id).filter_map(|other| open.get(other));
        let used_bytes = others.map(OpenVolume::size_bytes).fold(0, u64::saturating_add);
        self.platform.check_memory_volume(size_bytes, used_bytes)
    }

    /// Opens `volume` on all reactors.
    ///
    /// # Errors
    /// The cause, which is also recorded as the volume's fault.
    pub async fn open(&self, state: &State, volume: &Volume) -> Result<(), String> {
        let id = VolumeId(volume.id.0);
        match self.open_parts(state, volume).await {
            Ok(parts) => {
                self.publish(OpenVolume::new(id, parts, matches!(volume.backing, Backing::Log { .. }))).await;
                self.faults.borrow_mut().remove(&id);
                if volume.backing == Backing::Memory {
                    self.in_memory.borrow_mut().insert(id);
                }
                Ok(())
            }
            Err(cause) => {
                self.mark_offline(volume, cause.clone());
                Err(cause.detail)
            }
        }
    }

    /// Records that `volume` was not opened.
    pub fn mark_offline(&self, volume: &Volume, cause: DataFault) {
        let id = VolumeId(volume.id.0);
        if matches!(volume.backing, Backing::Image { .. }) {
            self.images.set_closed(id, volume.failure.is_some());
        }
        self.faults.borrow_mut().insert(id, cause);
    }

    /// Opens `volume` on its home reactors.
    async fn open_parts(&self, state: &State, volume: &Volume) -> Result<Vec<Part>, DataFault> {
        let (home, info) = match &volume.backing {
            Backing::Log { .. } => {
                return Ok(self.storage.open_volume(state, volume).await?);
            }
            Backing::Null => {
                let (home, VolumeSpec { id, block_size, size_bytes, .. }) =
                    (self.next_home(), VolumeSpec::of(state, volume)?);
                (
                    home,
                    self.reactors
                        .run(home, move |it| it.volumes().open_null(id, block_size, size_bytes))
                        .await??,
                )
            }
            Backing::Memory => {
                let home = self.next_home();
                let spec = VolumeSpec::of(state, volume)?;
                // The node may have less memory than when the volume was created.
                self.check_memory(spec.id, spec.size_bytes)
                    .map_err(|reason| DataFaultKind::NoMemory.because(reason.cause))?;
                (home, self.reactors.run(home, move |it| it.volumes().open_memory(&spec)).await??)
            }
            Backing::Image { path } => {
                let disk = self.images.open(state, volume, path).await?;
                let spec = VolumeSpec::of(state, volume)?;
                // One reactor drives an NVMe controller, and its other namespaces may be pool devices.
                let is_vfio = disk.backend().backend == DeviceBackend::Vfio;
                let home = if is_vfio { self.storage.device_reactor() } else { self.next_home() };
                let attached = disk.clone();
                let timeout = self.image_timeout;
                let info = self
                    .reactors
                    .run(home, move |it| it.volumes().open_image(&spec, AnyDisk::new(attached), timeout))
                    .await?
                    .map_err(|cause| DataFaultKind::DiskUnusable.because(cause))?;
                self.images.set_open(info.id, disk);
                (home, info)
            }
        };
        Ok(vec![(home, info)])
    }

    fn next_home(&self) -> ReactorId {
        ReactorId(self.next_home.replace((self.next_home.get() + 1) % self.reactors.count()))
    }

    /// Tells every reactor where a volume is open.
    async fn publish(&self, volume: OpenVolume) {
        let OpenVolume { info, parts, is_log } = volume.clone();
        self.reactors
            .run_on_all(move |reactor| match is_log {
                true => reactor.volumes().link_log(info, &parts),
                false => reactor.volumes().link(parts[0]),
            })
            .await;
        self.open.borrow_mut().insert(info.id, volume);
    }

    /// Closes a volume that no target exports.
    pub async fn close(&self, id: state::VolumeId) {
        let id = VolumeId(id.0);
        // The striped volume is closed before its parts.
        let mut ids = vec![id];
        ids.extend(self.get(id).iter().flat_map(|open| open.parts.iter()).map(|(_, part)| part.id));
        self.reactors.run_on_all(move |reactor| ids.into_iter().for_each(|id| reactor.close(id))).await;
        self.images.remove(id);
        self.open.borrow_mut().remove(&id);
        self.faults.borrow_mut().remove(&id);
        self.in_memory.borrow_mut().remove(&id);
    }

    /// Grows the storage below `volume` to `size_bytes`. Hosts see the new size only after [`Self::resize`].
    pub async fn grow(&self, state: &State, volume: &Volume, size_bytes: u64) -> Result<(), Reason> {
        let id = VolumeId(volume.id.0);
        match volume.backing {
            Backing::Log { .. } => {
                let group = state.catalog().groups()[&volume.group()].id;
                return self.storage.grow_volume(group, volume.id, size_bytes).await;
            }
            Backing::Memory => self.check_memory(id, size_bytes)?,
            Backing::Image { .. } | Backing::Null => {}
        }
        let failed = |cause: String| Reason::new(ApiErrorKind::Failed, cause);
        let home = self.home(id).ok_or_else(|| failed(OFFLINE.into()))?;
        let grow = self.reactors.call(home, async move |it| it.volumes().grow_disk(id, size_bytes).await);
        grow.await?.map_err(failed)
    }

    /// Undoes [`Self::grow`], because a restart would otherwise serve the whole grown file.
    pub async fn cancel_growth(&self, volume: &Volume) {
        let id = VolumeId(volume.id.0);
        if !self.images.is_block_device(id)
            && let Some(open) = self.get(id)
            && let Err(cause) = self.resize(volume.id, open.size_bytes()).await
        {
            tracing::error!(
                volume = %volume.name,
                "cannot roll back a resize; the backing store remains larger than the volume: {cause}"
            );
        }
    }

    /// Sets the size that hosts see.
    pub async fn resize(&self, id: state::VolumeId, size_bytes: u64) -> Result<(), String> {
        let id = VolumeId(id.0);
        let open = self.get(id).ok_or(OFFLINE)?;
        let stripes = Stripes::of_bytes(open.parts.len());
        let mut parts = Vec::with_capacity(open.parts.len());
        for (index, &(home, part)) in open.parts.iter().enumerate() {
            let size_bytes = stripes.len_in_part(index, size_bytes);
            let resize =
                self.reactors.call(home, async move |it| it.volumes().resize(part.id, size_bytes).await);
            parts.push((home, resize.await??));
        }
        self.publish(OpenVolume::new(id, parts, open.is_log)).await;
        Ok(())
    }

    /// Returns the home reactor of an open volume that is not striped.
    fn home(&self, id: VolumeId) -> Option<ReactorId> {
        self.open.borrow().get(&id).map(|open| open.parts[0].0)
    }

    /// Releases the disk of a pass-through volume that was reported as hot-removed. Returns why the volume
    /// must stay offline until an operator reopens it, if it must.
    pub async fn lose_image(&self, id: state::VolumeId) -> Option<String> {
        let id = VolumeId(id.0);
        // The volume may have been reopened since the report.
        if self.images.is_present(id) { None } else { self.release_image(id).await }
    }

    async fn release_image(&self, id: VolumeId) -> Option<String> {
        let failure =
            self.reactors.run(self.home(id)?, move |it| it.volumes().remove_image(id)).await.ok().flatten();
        self.images.set_closed(id, failure.is_some());
        let fault = match &failure {
            Some(cause) => DataFaultKind::DiskFailed.because(cause),
            None => DataFaultKind::DiskMissing
                .because("its disk was hot-removed; the volume comes back online when the disk returns"),
        };
        tracing::error!(volume = %id.0, "pass-through volume is offline: {fault}");
        self.faults.borrow_mut().insert(id, fault);
        failure
    }

    /// Brings a pass-through volume back online after its disk was missing or has failed.
    pub async fn reopen_image(&self, state: &State, volume: &Volume) -> Result<(), Reason> {
        let Backing::Image { path } = &volume.backing else { return Ok(()) };
        let id = VolumeId(volume.id.0);
        let Some(home) = self.home(id) else {
            // The disk was missing at startup.
            let volume = Volume { failure: None, ..volume.clone() };
            return self.open(state, &volume).await.map_err(|cause| {
                Reason::new(ApiErrorKind::Failed, cause)
                    .hint("reconnect the volume's disk, or name another with `--image PATH`")
            });
        };
        if self.images.is_open(id) {
            if self.reactors.run(home, move |it| it.volumes().image_failure(id)).await?.is_none() {
                return Ok(());
            }
            self.release_image(id).await;
        }
        let reinsert = async {
            let disk = self.images.reopen(state, volume, path).await?;
            let attached = disk.clone();
            let reinserted = self
                .reactors
                .run(home, move |it| it.volumes().reinsert_image(id, AnyDisk::new(attached)))
                .await?;
            reinserted.map_err(|cause| {
                DataFaultKind::DiskUnusable
                    .because(format!("{path} does not match the volume's original disk: {cause}"))
            })?;
            Ok::<_, DataFault>(disk)
        };
        match reinsert.await {
            Ok(disk) => {
                self.images.set_open(id, disk);
                self.faults.borrow_mut().remove(&id);
                Ok(())
            }
            Err(cause) => {
                self.faults.borrow_mut().insert(id, cause.clone());
                Err(Reason::new(ApiErrorKind::Conflict, cause.detail).hint(
                    "reconnect the volume's disk; one with another size or block size needs `--image PATH` \
                     and a restart of the node",
                ))
            }
        }
    }

    /// Returns the groups in which every volume is a pass-through volume that waits for its disk.
    pub fn offline_groups(&self, state: &State) -> BTreeSet<GroupId> {
        let closed = self.images.closed().into_iter();
        let names =
            closed.filter_map(|id| state.catalog().volumes().get(&state::VolumeId(id.0))).map(Volume::group);
        let offline = names
            .filter(|name| state.catalog().volumes_of(name).all(|it| self.is_awaited(VolumeId(it.id.0))));
        offline.map(|name| state.catalog().groups()[&name].id).collect()
    }

    /// Returns the pass-through volumes whose disks are not open.
    pub fn missing_images(&self) -> Vec<VolumeId> {
        self.images.closed()
    }

    /// Returns true if the pass-through volume comes back online as soon as its disk returns.
    pub fn is_awaited(&self, id: VolumeId) -> bool {
        self.images.is_awaited(id)
    }

    /// Replaces the fault of a volume that waits for its disk.
    pub fn explain_fault(&self, id: VolumeId, cause: String) {
        if self.is_awaited(id) {
            self.faults.borrow_mut().insert(id, DataFaultKind::DiskMissing.because(cause));
        }
    }

    /// Returns the volumes of `state` that are served from a disk whose identity it does not record.
    pub fn unidentified_images<'a>(&self, state: &'a State) -> Vec<(&'a Volume, P::OpenDisk)> {
        self.images.unidentified(state)
    }

    /// Reports hot-removed disks of pass-through volumes to the control plane, for as long as the node runs.
    pub async fn watch_images(self: Rc<Self>, control: ControlHandle) {
        let env = self.platform.env();
        let mut backoff = Backoff::default();
        loop {
            env.sleep_until(P::next_poll(env.now(), POLL_INTERVAL)).await;
            let mut lost = self.images.unrecorded_failures(&control.state());
            lost.retain(|id| backoff.is_due(*id, env.now()));
            lost.extend(self.images.hot_removed());
            for id in lost {
                let action =
                    Action::Report(NodeReport::LoseVolume { volume: state::VolumeId(id.0), failure: None });
                if let Err(error) = control.submit(action).await {
                    tracing::warn!(
                        volume = %id.0,
                        "cannot record the removal of a disk, will retry: {}",
                        error.cause
                    );
                }
            }
        }
    }
}
