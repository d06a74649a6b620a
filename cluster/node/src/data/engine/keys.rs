//! The keys with which the engine encrypts lanes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use ashlar_control::service::{ControlHandle, LogVolume};
use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::LaneKey;
use ashlar_state::{DataKey, GroupId, Reason, Secret};

type Keys = BTreeMap<LaneKey, Option<XtsKey>>;

/// Provides the keys of lanes to all reactors. Clones share state.
#[derive(Clone)]
pub(crate) struct DataKeys {
    control: ControlHandle,
    /// The keys of the groups that are being created, which the control state does not list yet.
    uncommitted: Arc<Mutex<Keys>>,
}

/// Withdraws the key of a new group when it is dropped.
pub(crate) struct Creation<'a> {
    keys: &'a DataKeys,
    lanes: Vec<LaneKey>,
}

impl DataKeys {
    pub fn new(control: ControlHandle) -> Self {
        Self { control, uncommitted: Arc::default() }
    }

    /// Provides the key of the group of `new` while its lanes are created.
    pub fn begin_creation(&self, new: &LogVolume) -> Result<Creation<'_>, Reason> {
        let key = self.reveal(new.data_key.as_ref())?;
        let lanes: Vec<_> =
            (0..u64::from(new.policy.lanes)).map(|index| LaneKey(new.group.0 + index)).collect();
        self.uncommitted().extend(lanes.iter().map(|lane| (*lane, key.clone())));
        Ok(Creation { keys: self, lanes })
    }

    /// Returns the key of `lane`, or `None` if its group is known to be unencrypted.
    pub fn of_lane(&self, lane: LaneKey) -> Result<Option<XtsKey>, String> {
        if let Some(key) = self.uncommitted().get(&lane) {
            return Ok(key.clone());
        }
        let state = self.control.state();
        let (_, group) =
            state.group_of_lane(GroupId(lane.0)).ok_or("the control state does not list the group")?;
        self.reveal(group.data_key.as_ref()).map_err(|reason| {
            format!("it is encrypted, and {} (see `ashlar master-key status`)", reason.cause)
        })
    }

    fn reveal(&self, key: Option<&Secret<DataKey>>) -> Result<Option<XtsKey>, Reason> {
        let Some(key) = key else { return Ok(None) };
        Ok(Some(XtsKey::derive(self.control.keys().reveal(key)?.expose())))
    }

    fn uncommitted(&self) -> MutexGuard<'_, Keys> {
        self.uncommitted.lock().expect("no panic while held")
    }
}

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        self.keys.uncommitted().retain(|lane, _| !self.lanes.contains(lane));
    }
}
