//! The limit on a node's lanes. Every lane has a fence on every device, and a device's fence table has the
//! size that it was formatted with.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_state::{ApiErrorKind, NewVolume, Reason, State};

use super::devices::MissingDevices;
use super::dispatch::Dispatcher;
use crate::data::engine::FENCES_MIN;
use crate::platform::Platform;

/// Admission control for new lanes.
pub(super) struct LaneLimit<P: Platform> {
    dispatcher: Rc<Dispatcher<P>>,
    missing_devices: MissingDevices,
    /// The last exact number of lanes plus all lanes admitted since. Counting visits every group, so it is
    /// repeated only when this bound exceeds the limit.
    upper_bound: Cell<Option<usize>>,
}

impl<P: Platform> LaneLimit<P> {
    pub fn new(dispatcher: Rc<Dispatcher<P>>, missing_devices: MissingDevices) -> Self {
        Self { dispatcher, missing_devices, upper_bound: Cell::new(None) }
    }

    /// Accounts for `lanes` that another node may have created on this node's devices.
    pub fn add_replicas(&self, lanes: usize) {
        self.upper_bound.update(|bound| bound.map(|bound| bound + lanes));
    }

    /// Rejects a volume whose group would need more lanes than the devices have fences for. Must be called
    /// for every new volume.
    pub async fn admit(&self, state: &State, new: &NewVolume) -> Result<(), Reason> {
        let Some(added) = lanes_added(state, new) else { return Ok(()) };
        let mut lanes = self.upper_bound.get().unwrap_or_else(|| lane_count(state)) + added;
        // A missing device may have the smallest table, and could not rejoin with more lanes than fences.
        let all_open = self.missing_devices.is_empty();
        let lanes_max = if lanes > FENCES_MIN && all_open {
            self.dispatcher.on_pool(async |pool| pool.fences_max()).await?.max(FENCES_MIN)
        } else {
            FENCES_MIN
        };
        if lanes > lanes_max {
            lanes = lane_count(state) + added;
        }
        if lanes <= lanes_max {
            self.upper_bound.set(Some(lanes));
            return Ok(());
        }
        let devices = if all_open { "its devices allow" } else { "with a device missing the limit is" };
        let cause = format!("the node's groups would have {lanes} lanes in total, and {devices} {lanes_max}");
        Err(Reason::new(ApiErrorKind::Limit, cause).hint(
            "put the volume into an existing group (GROUP/NAME), ask for fewer lanes, or delete a group",
        ))
    }
}

fn lane_count(state: &State) -> usize {
    let groups = state.stored_groups();
    groups.filter(|(name, _)| state.has_log_volume(name)).map(|(_, it)| usize::from(it.policy.lanes)).sum()
}

/// Returns the number of lanes that creating `new` adds, or `None` if it adds none.
fn lanes_added(state: &State, new: &NewVolume) -> Option<usize> {
    let name = new.name.group();
    if !new.backing.is_log() || state.volumes_of(&name).any(|volume| volume.backing.is_log()) {
        return None;
    }
    Some(state.lanes_for(new).into())
}

#[cfg(test)]
mod tests {
    use ashlar_state::{Action, Command};
    use serde_json::{from_value, json};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_first_log_volume_of_a_group_adds_lanes() {
        let mut state = State::default();
        let action = Action::AddDevice(ashlar_state::testing::new_device("/d"));
        state.apply(&Command { time_ms: 0, action }).unwrap();
        let volumes = [
            ("a/1", "log", Some(16), Some(16)),
            ("a/2", "log", None, None),
            ("b/1", "null", None, None),
            ("d", "log", None, Some(20)),
            ("c", "log", Some(3), Some(23)),
        ];
        for (id, (name, backing, lanes, total)) in (1..).zip(volumes) {
            let new = json!({
                "id": Uuid::from_u128(id), "name": name, "backing": { "type": backing }, "size_bytes": 1_u64 << 40,
                "read_only": false, "lanes": lanes,
            });
            let new: NewVolume = from_value(new).unwrap();
            assert_eq!(lanes_added(&state, &new).map(|added| lane_count(&state) + added), total, "{name}");
            state.apply(&Command { time_ms: 0, action: Action::CreateVolume(new) }).unwrap();
        }
    }
}
