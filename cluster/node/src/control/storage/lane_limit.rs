//! The limit on a node's lanes. Every lane has a fence on every device, and a device's fence table has the
//! size that it was formatted with. Each project gets its [`share`] of them.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::share;
use ashlar_state::{ApiErrorKind, Group, Name, NewVolume, Reason, State};

use super::devices::MissingDevices;
use super::dispatch::Dispatcher;
use crate::data::engine::FENCES_MIN;

/// Admission control for new lanes.
pub(super) struct LaneLimit {
    dispatcher: Rc<Dispatcher>,
    missing_devices: MissingDevices,
    /// The last exact number of lanes plus all lanes admitted since. Counting visits every group, so it is
    /// repeated only when this bound exceeds the limit.
    upper_bound: Cell<Option<usize>>,
}

impl LaneLimit {
    pub fn new(dispatcher: Rc<Dispatcher>, missing_devices: MissingDevices) -> Self {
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
        // While half of the fences are free, no project can have more than its share.
        let is_in_project = state.tenancy().project_of(new.name.as_str()).is_some();
        let factor = if is_in_project { 2 } else { 1 };
        let lanes_max = if factor * lanes > FENCES_MIN && all_open {
            self.dispatcher.on_pool(async |pool| pool.fences_max()).await?.max(FENCES_MIN)
        } else {
            FENCES_MIN
        };
        if factor * lanes > lanes_max {
            let existing = lane_count(state);
            check_share(state, &new.name.group(), added, lanes_max.saturating_sub(existing))?;
            lanes = existing + added;
        }
        if lanes <= lanes_max {
            self.upper_bound.set(Some(lanes));
            return Ok(());
        }
        let devices = if all_open { "its devices allow" } else { "with a device missing the limit is" };
        let cause = format!("the node's groups would have {lanes} lanes in total, and {devices} {lanes_max}");
        Err(limit_reached(cause))
    }
}

fn limit_reached(cause: String) -> Reason {
    Reason::new(ApiErrorKind::Limit, cause)
        .hint("put the volume into an existing group (GROUP/NAME), ask for fewer lanes, or delete a group")
}

/// Checks that the project of `group`, if there is one, may take `added` of the node's `free` lanes.
fn check_share(state: &State, group: &Name, added: usize, free: usize) -> Result<(), Reason> {
    let Some((project, _)) = state.tenancy().project_of(group.as_str()) else { return Ok(()) };
    let held = lanes_of(state, |name, group| project.contains(group.charged_name(name).as_str()));
    if share::fits(held, added, free) {
        return Ok(());
    }
    Err(limit_reached(format!(
        "project {project} would exceed its share of the node's lanes: its groups have {held}, and this adds {added}"
    )))
}

fn lane_count(state: &State) -> usize {
    lanes_of(state, |_, _| true)
}

/// Returns the number of lanes of those groups on this node for which `counts` returns true.
fn lanes_of(state: &State, counts: impl Fn(&Name, &Group) -> bool) -> usize {
    let groups = state
        .stored_groups()
        .filter(|(name, group)| counts(name, group) && state.catalog().has_log_volume(name));
    groups.map(|(_, group)| usize::from(group.policy.lanes)).sum()
}

/// Returns the number of lanes that creating `new` adds, or `None` if it adds none.
fn lanes_added(state: &State, new: &NewVolume) -> Option<usize> {
    let name = new.name.group();
    if !new.backing.is_log() || state.catalog().volumes_of(&name).any(|volume| volume.backing.is_log()) {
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
