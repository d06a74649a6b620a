//! The state generation, which advances with changes that the storage engine stores data for. Devices record
//! it, so that a rollback to a state restored from a backup can be detected.

use serde::{Deserialize, Serialize};

use super::machine::apply::Outcome;
use super::{Event, State};

/// Monotonic generation counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Growth {
    /// Advances when a log-structured volume, snapshot or device is added, or such a volume is resized or
    /// restored.
    pub all: u64,
    /// The value of `all` when the last device was added.
    pub devices: u64,
}

impl Growth {
    pub(super) fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl State {
    /// Returns the state generation.
    pub fn growth(&self) -> Growth {
        self.growth
    }

    /// Advances the generation if `events` require it.
    pub(super) fn grow(&mut self, events: &[Event]) {
        let has_device = events.iter().any(|event| matches!(event, Event::DeviceAdded { .. }));
        let grows = |event: &Event| {
            matches!(event, Event::SnapshotCreated { .. } | Event::SnapshotRestored { .. })
                || matches!(event, Event::VolumeResized { backing, .. } if backing.is_log())
                || matches!(event, Event::VolumeCreated { volume } if self.volumes[volume].backing.is_log())
        };
        if has_device || events.iter().any(grows) {
            // Earlier releases had no generation. Basing it on the command count also detects a rollback to
            // one of their states.
            self.growth.all = self.applied.max(self.growth.all + 1);
        }
        if has_device {
            self.growth.devices = self.growth.all;
        }
    }

    /// Advances the generation to `growth`, so that the state is accepted as current by the devices.
    pub(super) fn catch_up(&mut self, growth: Growth) -> Outcome {
        if self.growth.all >= growth.all {
            return Ok(Vec::new());
        }
        self.growth = growth;
        Ok(vec![Event::CaughtUp])
    }
}

#[cfg(test)]
mod tests {
    use crate::state::testing::*;
    use crate::state::*;

    #[test]
    fn it_grows_with_what_the_engine_keeps_data_for() {
        let mut state = State::default();
        let mut step = |action, all, devices| {
            run(&mut state, [action]);
            assert_eq!(state.growth(), Growth { all, devices });
            assert_eq!(State::decode(&state.encode()).unwrap(), state);
        };
        step(Action::AddDevice(new_device("/dev/x")), 1, 1);
        step(Action::CreateVolume(log_volume("db")), 2, 1);
        step(Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: Some(1) }, 3, 1);
        step(Action::CreateVolume(new_volume("memory")), 3, 1);
        step(Action::DeleteSnapshot { snapshot: snapshot_name("db@a") }, 3, 1);
        step(Action::AddDevice(new_device("/dev/y")), 6, 6);
        step(Action::CatchUp { growth: Growth { all: 3, devices: 1 } }, 6, 6);
        step(Action::CatchUp { growth: Growth { all: 9, devices: 6 } }, 9, 6);
    }
}
