//! SET TARGET PORT GROUPS: hosts' requests to change the ALUA state of a target port group.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::{Clock, Instant};
use ashlar_iscsi::scsi::units::GroupChange;
use ashlar_iscsi::view::AluaState;
use ashlar_state::Action;

use crate::exports::port_group_change;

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
            && current.groups()[group].owner != current.local_node()
            && current.targets()[target].ana_state(group) == *state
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
