//! Applies the node's [`Budget`](super::budget::Budget) to requests for memory volumes and disks.

use ashlar_env::units::VolumeId;
use ashlar_state::{Action, Backing, Reason, State, Volume};

use super::RunningNode;

impl RunningNode {
    /// Checks that the memory and file descriptors that `action` needs are available.
    pub(super) fn check_capacity(&self, state: &State, action: &Action) -> Result<(), Reason> {
        match action {
            Action::AddDevice(_) => self.budget.check_disk(state.disks().count()),
            Action::CreateVolume(new) => match new.backing {
                Backing::Image { .. } => self.budget.check_disk(state.disks().count()),
                Backing::Memory => self
                    .budget
                    .check_memory_volume(new.size_bytes.unwrap_or(0), self.memory_volume_bytes(state)),
                _ => Ok(()),
            },
            Action::ResizeVolume { volume, size_bytes, .. } => match state.volume(volume) {
                Some(found) if found.backing == Backing::Memory && *size_bytes > found.size_bytes => {
                    let others = self.memory_volume_bytes(state).saturating_sub(found.size_bytes);
                    self.budget.check_memory_volume(*size_bytes, others)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Checks a volume that is about to be opened: the node may have less memory than when it was created.
    pub(super) fn check_capacity_to_open(&self, state: &State, volume: &Volume) -> Result<(), String> {
        if volume.backing != Backing::Memory {
            return Ok(());
        }
        let checked = self.budget.check_memory_volume(volume.size_bytes, self.memory_volume_bytes(state));
        checked.map_err(|reason| reason.cause)
    }

    /// Returns the total size of the open memory volumes, in bytes.
    fn memory_volume_bytes(&self, state: &State) -> u64 {
        let book = self.book.lock().expect("no panic while held");
        let is_open = |volume: &&Volume| book.open.contains_key(&VolumeId(volume.id.0));
        let volumes = state.volumes().values().filter(|volume| volume.backing == Backing::Memory);
        volumes.filter(is_open).fold(0, |sum, volume| volume.size_bytes.saturating_add(sum))
    }

    /// Returns a warning for each target that is at 90 % of its connection limit or above.
    pub(super) fn connection_warnings(&self, nvme: usize, iscsi: usize) -> impl Iterator<Item = String> {
        let limits = &self.budget.targets;
        let targets = [
            ("NVMe/TCP", "nvmeof", nvme as u64, limits.nvmeof.connections_max),
            ("iSCSI", "iscsi", iscsi as u64, limits.iscsi.connections_max),
        ];
        let nearly_full = targets.into_iter().filter(|(.., used, most)| used * 10 >= u64::from(*most) * 9);
        nearly_full.map(|(protocol, table, used, most)| {
            format!(
                "{protocol} uses {used} of at most {most} connections; connections beyond the limit are \
                 refused. Raise {table}.limits.max_connections, or the system limit that reduced it"
            )
        })
    }
}
