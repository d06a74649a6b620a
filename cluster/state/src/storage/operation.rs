//! Operations: numbered long-running tasks that report progress.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::device::truncate_failure;
use crate::machine::apply::Outcome;
use crate::{ApiErrorKind, Event, Name, Reason, State};

/// Maximum number of ended operations that are retained.
pub const OPERATIONS_ENDED_MAX: usize = 100;

/// The type of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum OperationKind {
    /// Migrates a device's data to other devices.
    DrainDevice {
        /// The device.
        device: Uuid,
        /// Its path, for display.
        path: String,
    },
    /// Rebuilds missing replicas.
    #[serde(rename = "rebuild_copies")]
    RebuildReplicas {},
    /// Reads and verifies the data of groups.
    CheckGroups {
        /// The group's name at the start of the check; `None` for all groups.
        group: Option<Name>,
    },
}

impl OperationKind {
    /// Returns the device being drained, if this is a drain.
    pub fn drained_device(&self) -> Option<Uuid> {
        match self {
            Self::DrainDevice { device, .. } => Some(*device),
            Self::RebuildReplicas {} | Self::CheckGroups { .. } => None,
        }
    }

    /// Returns true if the operation can be cancelled at any time.
    pub fn is_cancellable(&self) -> bool {
        matches!(self, Self::CheckGroups { .. })
    }
}

/// A long-running task. Its progress is not part of the state; the node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// Its type.
    pub kind: OperationKind,
    /// When it began, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// The cause, if the operation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl Operation {
    /// Returns true if the operation has not ended.
    pub fn is_running(&self) -> bool {
        self.ended_ms.is_none()
    }
}

impl State {
    /// Looks up an operation by number. The error tells the operator how to find an existing one.
    pub fn find_operation(&self, id: u64) -> Result<&Operation, Reason> {
        self.operations.get(&id).ok_or_else(|| {
            let cause = if (1..=self.last_operation).contains(&id) {
                format!("operation {id} has expired; only the last {OPERATIONS_ENDED_MAX} are retained")
            } else {
                format!("there is no operation {id}")
            };
            Reason::new(ApiErrorKind::NotFound, cause)
                .hint("run `ashlar operation list` to see the recent operations")
        })
    }

    /// Starts an operation and returns its number.
    pub(crate) fn start_operation(&mut self, kind: OperationKind, time_ms: u64) -> u64 {
        self.last_operation += 1;
        let id = self.last_operation;
        let operation = Operation { id, kind, started_ms: time_ms, ended_ms: None, failure: None };
        self.operations.insert(id, operation);
        id
    }

    /// Starts rebuilding missing replicas, unless a rebuild is already running.
    pub(crate) fn rebuild_replicas(&mut self, time_ms: u64) -> Outcome {
        let rebuilds = |operation: &Operation| {
            operation.is_running() && operation.kind == OperationKind::RebuildReplicas {}
        };
        if self.operations.values().any(rebuilds) {
            return Ok(Vec::new());
        }
        let operation = self.start_operation(OperationKind::RebuildReplicas {}, time_ms);
        Ok(vec![Event::RebuildStarted { operation }])
    }

    /// Starts a check of one group or all groups, unless it is already running. Only one check may run at a
    /// time, because concurrent checks would slow down each other and host I/O.
    pub(crate) fn start_check(&mut self, group: Option<&Name>, time_ms: u64) -> Outcome {
        let id = match group {
            Some(name) => Some(self.find_group(name)?.id),
            None => None,
        };
        if let Some(name) = group
            && !self.volumes_of(name).any(|volume| volume.backing.is_log())
        {
            let cause = "it has no log-structured volume, and other volumes have no checksums";
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        let kind = OperationKind::CheckGroups { group: group.cloned() };
        let mut running = self.operations.values().filter(|operation| operation.is_running());
        if let Some(other) =
            running.find(|operation| matches!(operation.kind, OperationKind::CheckGroups { .. }))
        {
            let hint =
                format!("wait for it to finish, or cancel it with `ashlar operation stop {}`", other.id);
            return match other.kind == kind {
                true => Ok(Vec::new()),
                false => Err(Reason::new(ApiErrorKind::Conflict, "another check is running").hint(hint)),
            };
        }
        let operation = self.start_operation(kind, time_ms);
        Ok(vec![Event::CheckStarted { operation, group: id }])
    }

    pub(crate) fn finish_operation(&mut self, id: u64, failure: Option<&str>, time_ms: u64) -> Outcome {
        let operation = self.find_operation(id)?;
        if !operation.is_running() {
            return Ok(Vec::new());
        }
        let kind = operation.kind.clone();
        let operation = self.operations.get_mut(&id).expect("found above");
        operation.ended_ms = Some(time_ms);
        operation.failure = failure.map(truncate_failure);
        let closed = kind.drained_device().and_then(|device| self.finish_drain(device, failure.is_some()));
        let mut events: Vec<Event> = closed.into_iter().collect();
        events.push(Event::OperationEnded { operation: id });
        let ended: Vec<u64> =
            self.operations.values().filter(|operation| !operation.is_running()).map(|o| o.id).collect();
        for old in ended.iter().rev().skip(OPERATIONS_ENDED_MAX) {
            self.operations.remove(old);
        }
        Ok(events)
    }
}
