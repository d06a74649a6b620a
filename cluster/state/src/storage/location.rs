//! Where the disks of devices and pass-through volumes are, and how they are recognised.
//!
//! A path only says where a disk was seen last. Two disks of a node never claim the same path: when one is found at
//! the path of another, the other is marked as displaced until it is found, too.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::device::{disk_key, is_same_disk};
use super::volume::check_backing;
use crate::machine::apply::Outcome;
use crate::{ApiErrorKind, Backing, Device, Event, Reason, State, Volume, VolumeId};

/// Maximum number of former paths recorded per device.
const FORMER_PATHS_MAX: usize = 8;

/// The names under which a disk or file is recognised, independent of its path and its contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskIdentity {
    /// Names that survive a reboot, most specific first. The first word of each is its kind, as in
    /// `wwid naa.5000c500a1b2c3d4`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Identifies a block device until it is removed or the machine reboots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<String>,
}

impl DiskIdentity {
    /// Returns true if nothing is recorded, as for a PCI controller that has not been opened yet.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether `found` is the recorded disk; `None` if the recorded disk has no name to tell by.
    ///
    /// The most specific kind of name that both have decides, so that a kernel which reports more kinds
    /// than its predecessor does not turn every disk into another one.
    pub fn matches(&self, found: &Self) -> Option<bool> {
        fn kind(name: &str) -> Option<&str> {
            name.split(' ').next()
        }
        let compare =
            |name: &String| Some(name == found.names.iter().find(|other| kind(other) == kind(name))?);
        match self.names.iter().find_map(compare) {
            None if self.is_same_attachment(found) => Some(true),
            None if self.names.is_empty() => None,
            same => Some(same == Some(true)),
        }
    }

    /// Returns true if both describe one block device that has stayed attached in between.
    pub fn is_same_attachment(&self, found: &Self) -> bool {
        self.attachment.is_some() && self.attachment == found.attachment
    }
}

impl std::fmt::Display for DiskIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.names.first().map_or("no serial number or WWID", String::as_str))
    }
}

/// The fields that devices and pass-through volumes have in common.
struct Location<'a> {
    path: &'a mut String,
    identity: &'a mut DiskIdentity,
    displaced: &'a mut bool,
}

impl State {
    /// Changes the location of a device or pass-through volume, and returns the result of `change`.
    fn update_location<T>(
        &mut self,
        disk: Uuid,
        change: impl FnOnce(Location<'_>) -> T,
    ) -> Result<T, Reason> {
        if let Some(Device { path, identity, displaced, .. }) = self.devices.get_mut(&disk) {
            return Ok(change(Location { path, identity, displaced }));
        }
        if !self.volumes.contains_key(&VolumeId(disk)) {
            let cause = format!("there is no device or volume with the UUID {disk}");
            return Err(Reason::new(ApiErrorKind::NotFound, cause));
        }
        self.find_image(VolumeId(disk))?;
        let mut volume = self.remove_volume(VolumeId(disk));
        let Volume { backing: Backing::Image { path }, identity, displaced, .. } = &mut volume else {
            unreachable!("it was found as an image");
        };
        let result = change(Location { path, identity, displaced });
        self.insert_volume(volume);
        Ok(result)
    }

    pub(crate) fn locate_disk(&mut self, disk: Uuid, path: &str, identity: Option<&DiskIdentity>) -> Outcome {
        check_backing(&Backing::Image { path: path.to_owned() })?;
        let former = self.update_location(disk, |own| {
            if own.path == path && identity == Some(&*own.identity) && !*own.displaced {
                return None;
            }
            (*own.identity, *own.displaced) = (identity.cloned().unwrap_or_default(), false);
            Some(std::mem::replace(own.path, path.to_owned()))
        })?;
        let Some(former) = former else { return Ok(Vec::new()) };
        let is_device = self.devices.contains_key(&disk);
        let devices =
            self.local_devices().filter(|other| other.id != disk && is_same_disk(&other.path, path));
        for other in devices.map(|other| other.id).collect::<Vec<_>>() {
            self.devices.get_mut(&other).expect("listed above").displaced = true;
        }
        let images = self.index.image_paths.get(&(self.local_node(), disk_key(path)));
        for other in images.copied().filter(|other| is_device || other.0 != disk).collect::<Vec<_>>() {
            self.update_volume(other, |volume| volume.displaced = true);
        }
        if let Some(device) = self.devices.get_mut(&disk)
            && former != path
            && !device.former_paths.contains(&former)
        {
            if device.former_paths.len() == FORMER_PATHS_MAX {
                // The first is the path at which it was added, which the configuration most likely has.
                device.former_paths.remove(1);
            }
            device.former_paths.push(former);
        }
        Ok(vec![Event::DiskLocated { disk }])
    }

    pub(crate) fn displace_disk(&mut self, disk: Uuid) -> Outcome {
        let was_displaced = self.update_location(disk, |own| std::mem::replace(own.displaced, true))?;
        Ok(if was_displaced { Vec::new() } else { vec![Event::DiskLocated { disk }] })
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    fn identity(names: &[&str], attachment: &str) -> DiskIdentity {
        DiskIdentity {
            names: names.iter().map(|&name| name.into()).collect(),
            attachment: Some(attachment.into()),
        }
    }

    fn locate(disk: &str, path: &str) -> Action {
        Action::LocateDisk { disk: id_of(disk), path: path.into(), identity: Some(identity(&[disk], "1")) }
    }

    #[test]
    fn the_most_specific_common_name_decides() {
        let recorded = identity(&["wwid a", "serial s"], "1");
        assert_eq!(recorded.matches(&identity(&["wwid a", "serial t"], "2")), Some(true));
        assert_eq!(recorded.matches(&identity(&["wwid b", "serial s"], "1")), Some(false));
        assert_eq!(recorded.matches(&identity(&["serial s"], "2")), Some(true));
        assert_eq!(recorded.matches(&identity(&[], "2")), Some(false));
        let nameless = identity(&[], "1");
        assert_eq!(nameless.matches(&identity(&[], "1")), Some(true));
        assert_eq!(nameless.matches(&identity(&[], "2")), None);
    }

    #[test]
    fn disks_can_swap_paths() {
        let mut state = State::default();
        let image = NewVolume { backing: Backing::Image { path: "/c".into() }, ..new_volume("img") };
        let [a, b] = ["/a", "/b"].map(|path| Action::AddDevice(new_device(path)));
        run(&mut state, [a, b, Action::CreateVolume(image)]);
        for (disk, path) in [("/a", "/b"), ("/b", "/c"), ("img", "/a")] {
            assert_eq!(run(&mut state, [locate(disk, path)]), [Event::DiskLocated { disk: id_of(disk) }]);
            assert_eq!(run(&mut state, [locate(disk, path)]), []);
            assert_eq!(state.check(), Ok(()));
            assert_eq!(State::decode(&state.encode()).unwrap(), state);
            assert_eq!(state.device_at("/b").unwrap().id, id_of("/a"));
        }
        assert_eq!(state.disks().count(), 3);
        assert_eq!(state.device_at("/c").unwrap().former_paths, ["/b"]);
    }

    #[test]
    fn a_new_device_can_take_the_path_of_a_displaced_one() {
        let mut state = State::default();
        let new = Action::AddDevice(NewDevice { id: id_of("new"), ..new_device("/a") });
        run(&mut state, [Action::AddDevice(new_device("/a"))]);
        assert_eq!(state.apply(&command(new.clone())).unwrap_err().kind, ApiErrorKind::Exists);
        run(&mut state, [Action::DisplaceDisk { disk: id_of("/a") }, new]);
        assert_eq!((state.devices().len(), state.device_at("/a").unwrap().id), (2, id_of("new")));
    }

    #[test]
    fn former_paths_are_bounded_and_include_the_first() {
        let mut state = State::default();
        run(&mut state, [Action::AddDevice(new_device("/a"))]);
        run(&mut state, (0..20).map(|number| locate("/a", &format!("/{number}"))));
        let former = &state.device_at("/19").unwrap().former_paths;
        assert_eq!((former.len(), &*former[0], &*former[7]), (8, "/a", "/18"));
    }
}
