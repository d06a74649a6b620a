//! SET TARGET PORT GROUPS: hosts' requests to change the ALUA state of a target port group.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::{Clock, Instant};
use ashlar_iscsi::scsi::units::GroupChange;
use ashlar_iscsi::view::AluaState;
use ashlar_state::{self as state, Action, AnaState, NodeId, State};

/// The minimum interval between two changes of one target.
const CHANGE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// How long a change that never completes blocks its target, as when the host has disconnected.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Submits hosts' changes to the control plane. Each change is persisted and announced to all hosts, so
/// changes are rate-limited per target.
pub(super) struct PortGroupChanges<C> {
    clock: C,
    control: ControlHandle,
    /// The time until which each target rejects further changes.
    busy_until: RefCell<BTreeMap<String, Instant>>,
}

impl<C: Clock> PortGroupChanges<C> {
    pub fn new(clock: C, control: ControlHandle) -> Self {
        Self { clock, control, busy_until: RefCell::default() }
    }

    /// Sets port group `group` of the target with the IQN `target` to `state`.
    pub async fn submit(&self, target: String, group: u16, state: AluaState) -> GroupChange {
        let current = self.control.state();
        let Some(action) = port_group_change(&current, &target, group, state) else {
            return GroupChange::Failed;
        };
        // Linux asks to optimize a path whenever it fails over to one that forwards. Hosts cannot move a group, so
        // that changes nothing, and the failover must not wait for a commit.
        if let Action::SetAnaState { target, group, state } = &action
            && current.catalog().groups()[group].owner != current.local_node()
            && current.exports().targets()[target].ana_state(group) == *state
        {
            return GroupChange::Applied;
        }
        drop(current);
        let now = self.clock.now();
        self.busy_until.borrow_mut().retain(|_, until| now < *until);
        if self.busy_until.borrow().contains_key(&target) {
            return GroupChange::Busy;
        }
        self.busy_until.borrow_mut().insert(target.clone(), now.plus(CHANGE_TIMEOUT));
        let result = self.control.submit(action).await;
        self.busy_until.borrow_mut().insert(target, self.clock.now().plus(CHANGE_INTERVAL_MIN));
        if result.is_ok() { GroupChange::Applied } else { GroupChange::Failed }
    }
}

/// Returns the action for a host's SET TARGET PORT GROUPS command. Hosts may only switch between optimized
/// and non-optimized; whether a group is accessible at all is the operator's decision.
pub(crate) fn port_group_change(state: &State, iqn: &str, number: u16, to: AluaState) -> Option<Action> {
    let served = |state| matches!(state, AnaState::Optimized | AnaState::NonOptimized);
    let to = match to {
        AluaState::Optimized => AnaState::Optimized,
        AluaState::NonOptimized => AnaState::NonOptimized,
        AluaState::Unavailable | AluaState::Transitioning => return None,
    };
    let target = state.exports().targets().values().find(|target| target.iqn.to_string() == iqn)?;
    let numbers = port_group_numbers(state, target, state.local_node());
    let group = target.namespaces.values().find_map(|id| {
        let group = state.catalog().volumes().get(id)?.group();
        (numbers.get(&state.catalog().groups().get(&group)?.ana_group_id) == Some(&number)).then_some(group)
    })?;
    let target_name = target.name.clone();
    served(target.ana_state(&group)).then_some(Action::SetAnaState { target: target_name, group, state: to })
}

/// Returns the target port group (1 to 65535) on `node` of each volume group of `target`, by the volume group's
/// number.
fn port_group_numbers(state: &State, target: &state::Target, node: NodeId) -> BTreeMap<u32, u16> {
    let groups = target.namespaces.values().filter_map(|id| state.catalog().volumes().get(id));
    let ids = groups.filter_map(|volume| Some(state.catalog().groups().get(&volume.group())?.ana_group_id));
    number_port_groups(target, ids.collect::<BTreeSet<_>>(), node)
}

/// Returns the result of [`port_group_numbers`], given the numbers of the volume groups in ascending order.
pub(crate) fn number_port_groups(
    target: &state::Target,
    ids: impl IntoIterator<Item = u32>,
    node: NodeId,
) -> BTreeMap<u32, u16> {
    let offset = target.port_ids.as_ref().map_or(0, |numbers| numbers.port_group_offset_on(node));
    let mut numbers = BTreeMap::new();
    let mut taken = BTreeSet::new();
    for id in ids {
        let mut number = fold(u32::from(offset) + u32::from(fold(id)));
        // Numbers collide if there are more than 65535 groups.
        while !taken.insert(number) {
            number = fold(u32::from(number) + 1);
        }
        numbers.insert(id, number);
    }
    numbers
}

/// Maps `id`, which starts at 1, into the range from 1 to 65535.
pub(crate) fn fold(id: u32) -> u16 {
    (id.saturating_sub(1) % u32::from(u16::MAX)) as u16 + 1
}
