//! The disks that volumes serve as they are, as far as they may be taken out of the machine: which are there, and a look at them
//! now and then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Spawn};
use ashlar_runtime::{OpenDevice, ReactorEnv};
use ashlar_state::{self as state, Action, GroupId, State, Volume};

use super::reservations::Control;
use super::returning::{LOOK, Tries};

/// The disks of the volumes that have one to themselves.
#[derive(Default)]
pub(super) struct Images(Mutex<BTreeMap<VolumeId, Image>>);

#[derive(Default)]
struct Image {
    /// None while it is out.
    device: Option<OpenDevice>,
    /// It is not to be served again before somebody says so.
    has_failed: bool,
}

impl Images {
    /// The volume's disk is in use.
    pub fn note(&self, volume: VolumeId, device: &OpenDevice) {
        let image = Image { device: Some(device.clone()), has_failed: false };
        self.0.lock().expect("no panic while held").insert(volume, image);
    }

    /// The volume cannot be served: its disk may come.
    pub fn miss(&self, volume: VolumeId, has_failed: bool) {
        let image = Image { has_failed, ..Image::default() };
        self.0.lock().expect("no panic while held").insert(volume, image);
    }

    /// Closes a disk that was hot-removed.
    pub fn let_go(&self, volume: VolumeId, has_failed: bool) {
        let device = match self.0.lock().expect("no panic while held").get_mut(&volume) {
            Some(image) => {
                image.has_failed = has_failed;
                image.device.take()
            }
            None => None,
        };
        drop(device);
    }

    /// The volume is gone.
    pub fn forget(&self, volume: VolumeId) {
        let image = self.0.lock().expect("no panic while held").remove(&volume);
        drop(image);
    }

    /// Whether the volume's disk is in use.
    pub fn is_in(&self, volume: VolumeId) -> bool {
        let images = self.0.lock().expect("no panic while held");
        images.get(&volume).is_some_and(|image| image.device.is_some())
    }

    /// Whether the volume's disk is in use, and was not taken out.
    pub fn is_there(&self, volume: VolumeId) -> bool {
        let images = self.0.lock().expect("no panic while held");
        let device = images.get(&volume).and_then(|image| image.device.as_ref());
        device.is_some_and(|device| !device.is_gone())
    }

    /// Returns the volumes whose disks are not open.
    pub fn missing(&self) -> Vec<VolumeId> {
        let images = self.0.lock().expect("no panic while held");
        images.iter().filter(|(_, image)| image.device.is_none()).map(|(id, _)| *id).collect()
    }

    /// Returns the volumes of `state` that are served from a disk whose identity it does not record.
    pub fn unidentified<'a>(&self, state: &'a State) -> Vec<(&'a Volume, OpenDevice)> {
        let images = self.0.lock().expect("no panic while held");
        let unidentified = |(id, image): (&VolumeId, &Image)| {
            let volume = state.volumes().get(&state::VolumeId(id.0)).filter(|it| it.identity.is_unknown())?;
            Some((volume, image.device.clone()?))
        };
        images.iter().filter_map(unidentified).collect()
    }

    /// The groups all of whose volumes have their disks out: no path reaches them.
    pub fn away(&self, state: &State) -> BTreeSet<GroupId> {
        let images = self.0.lock().expect("no panic while held");
        let is_out = |id: &state::VolumeId| {
            images.get(&VolumeId(id.0)).is_some_and(|image| image.device.is_none() && !image.has_failed)
        };
        // Most nodes have none.
        if !images.values().any(|image| image.device.is_none()) {
            return BTreeSet::new();
        }
        let groups = state.groups().iter();
        let away = groups.filter(|(name, _)| state.volumes_of(name).all(|volume| is_out(&volume.id)));
        away.map(|(_, group)| group.id).collect()
    }

    /// The volumes whose disks were taken out and are still held.
    fn taken_out(&self) -> Vec<VolumeId> {
        let images = self.0.lock().expect("no panic while held");
        let is_gone = |image: &Image| image.device.as_ref().is_some_and(OpenDevice::is_gone);
        images.iter().filter(|(_, image)| is_gone(image)).map(|(id, _)| *id).collect()
    }

    /// The volumes whose disks are not to be served again before somebody says so, which `state` does not know: a start would serve
    /// them.
    fn not_kept(&self, state: &State) -> Vec<VolumeId> {
        let images = self.0.lock().expect("no panic while held");
        let is_unknown = |id: &VolumeId| {
            state.volumes().get(&state::VolumeId(id.0)).is_some_and(|volume| volume.failure.is_none())
        };
        let failed = images.iter().filter(|(_, image)| image.has_failed).map(|(id, _)| *id);
        failed.filter(is_unknown).collect()
    }

    /// Returns true if the volume's disk is out and is served again as soon as it is back.
    pub fn is_awaited(&self, volume: VolumeId) -> bool {
        let images = self.0.lock().expect("no panic while held");
        images.get(&volume).is_some_and(|image| image.device.is_none() && !image.has_failed)
    }
}

/// Releases disks that were hot-removed, for as long as the reactor runs. The monitor takes them back.
pub(super) fn watch(env: &ReactorEnv, images: Arc<Images>, control: Control) {
    let own = env.clone();
    env.spawn(async move {
        let mut tries_to_keep = Tries::default();
        loop {
            own.sleep_until(own.now().plus(LOOK)).await;
            let Some(control) = control.get() else { continue };
            let mut lost = images.taken_out();
            let not_kept = images.not_kept(&control.state()).into_iter();
            lost.extend(not_kept.filter(|id| tries_to_keep.is_time(*id, own.now())));
            for id in lost {
                let lose = Action::LoseVolume { volume: state::VolumeId(id.0), failure: None };
                if let Err(refusal) = control.submit(lose).await {
                    tracing::warn!(
                        volume = %id.0,
                        "cannot record the removal of a disk, will retry: {}",
                        refusal.cause
                    );
                }
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use ashlar_state::{Backing, Command, NewVolume, QosLimits, VolumeName};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_disk_that_lost_writes_is_told_of_until_the_state_has_that() {
        let id = state::VolumeId(Uuid::from_u128(7));
        let mut state = State::default();
        let mut apply = |action| {
            state.apply(&Command { time_ms: 0, action }).unwrap();
            state.clone()
        };
        let new = NewVolume {
            id,
            name: VolumeName::parse("lab").unwrap(),
            backing: Backing::Image { path: "/dev/sdb".into() },
            size_bytes: Some(4096),
            block_size_bytes: Some(512),
            read_only: false,
            compression: None,
            replicas: None,
            lanes: None,
            limits: QosLimits::default(),
            lazy: false,
            force: false,
            identity: Default::default(),
        };
        let served = apply(Action::CreateVolume(new));
        let (images, own) = (Images::default(), VolumeId(id.0));
        images.miss(own, false);
        assert!(images.not_kept(&served).is_empty(), "it only was taken out");
        images.let_go(own, true);
        assert_eq!(images.not_kept(&served), [own]);
        let failure = Some("writes are lost".into());
        let known = apply(Action::LoseVolume { volume: id, failure });
        assert!(images.not_kept(&known).is_empty());
        assert!(!images.is_awaited(own));
    }
}
