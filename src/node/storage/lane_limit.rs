//! The limit on a node's lanes. Every lane has a fence on every device, and a device's fence table has the
//! size that it was formatted with.

use ashlar_state::{ApiErrorKind, NewVolume, Reason, State};

use super::NodeStorage;
use super::home::Home;

/// Fences that every device can hold.
const FENCES_MIN: usize = 4032;

impl Home {
    /// Returns the capacity of the smallest fence table among the open devices.
    pub(super) fn fences_max(&self) -> usize {
        let stores = self.groups.pool().stores();
        stores.iter().map(|store| store.fences_max()).min().unwrap_or(FENCES_MIN)
    }
}

impl NodeStorage {
    /// Refuses a volume whose group would need more lanes than the devices have fences for.
    pub async fn check_lane_limit(&self, state: &State, new: &NewVolume) -> Result<(), Reason> {
        let Some(lanes) = lanes_with(state, new).filter(|lanes| *lanes > FENCES_MIN) else { return Ok(()) };
        // A missing device may have the smallest table, and could not rejoin with more lanes than fences.
        let all_open = self.faults.lock().expect("no panic while held").is_empty();
        let lanes_max = match all_open {
            true => self.seats.run(|home| async move { home.fences_max() }).await?,
            false => FENCES_MIN,
        };
        if lanes <= lanes_max {
            return Ok(());
        }
        let devices = if all_open { "its devices allow" } else { "with a device missing the limit is" };
        let why = format!("the node's groups would have {lanes} lanes in total, and {devices} {lanes_max}");
        Err(Reason::new(ApiErrorKind::Limit, why).hint(
            "put the volume into an existing group (GROUP/NAME), ask for fewer lanes, or delete a group",
        ))
    }
}

/// Returns the node's number of lanes once `new` exists, or `None` if `new` adds no lane.
fn lanes_with(state: &State, new: &NewVolume) -> Option<usize> {
    let name = new.name.group();
    if !new.backing.is_log() || state.volumes_of(&name).any(|volume| volume.backing.is_log()) {
        return None;
    }
    let added = state.groups().get(&name).map(|group| group.policy.lanes).or(new.lanes).unwrap_or(1);
    let present: usize = state.log_groups().map(|(_, group)| usize::from(group.policy.lanes)).sum();
    Some(present + usize::from(added))
}

#[cfg(test)]
mod tests {
    use ashlar_engine::store::FormatOptions;
    use ashlar_state::{Action, Command};
    use serde_json::{from_value, json};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_first_log_volume_of_a_group_adds_lanes() {
        let mut state = State::default();
        let device =
            json!({ "do": "add_device", "id": Uuid::max(), "path": "/d", "size_bytes": 1_u64 << 40 });
        state.apply(&Command { time_ms: 0, action: from_value(device).unwrap() }).unwrap();
        let volumes = [
            ("a/1", "log", Some(16), Some(16)),
            ("a/2", "log", None, None),
            ("b/1", "null", None, None),
            ("b/2", "log", None, Some(17)),
            ("c", "log", Some(3), Some(20)),
        ];
        for (id, (name, backing, lanes, total)) in (1..).zip(volumes) {
            let new = json!({
                "id": Uuid::from_u128(id), "name": name, "backing": { "type": backing }, "size_bytes": 1 << 30,
                "read_only": false, "lanes": lanes,
            });
            let new: NewVolume = from_value(new).unwrap();
            assert_eq!(lanes_with(&state, &new), total, "{name}");
            state.apply(&Command { time_ms: 0, action: Action::CreateVolume(new) }).unwrap();
        }
    }

    #[test]
    fn every_device_has_the_minimum_of_fences() {
        assert_eq!(FormatOptions::new(Uuid::nil(), Uuid::nil()).fence_entries as usize, FENCES_MIN);
    }
}
