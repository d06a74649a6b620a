//! The requests that a particular node must answer, and its responses. `peer` carries and answers them.

mod certificate;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::certificate::{Lifetime, Subject};
use super::outages::Outage;
use super::{
    ChangesQuery, CheckedGroup, DeviceSurvey, Diff, DiffQuery, DiskContents, DiskSurvey, ImportWrite, Live,
    PoolSpace, Scope, SnapshotRead, SnapshotSpace,
};
use crate::load_history::{LoadQuery, LoadSeries};
use ashlar_state::{Action, ApiError, ApiErrorKind, DeviceClass, GroupId, NodeId, Reason};

/// A request to one node's data plane.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Request {
    /// Waits until the data plane reflects the caller's state, and briefly until the devices have recorded it.
    Reconcile,
    /// Succeeds if the node is ready, has caught up with the caller, can write its control state, and its data
    /// plane reports no problem.
    Probe,
    /// Returns whether a probe would succeed.
    IsFit,
    Live(Scope),
    LoadSeries(LoadQuery),
    /// Measures the pool for data that needs a copy on each of this many devices of the class.
    PoolSpace {
        class: DeviceClass,
        devices: u8,
    },
    /// Returns the fullest pool of the cluster, as the node last found it while it was the leader.
    FullestPool,
    /// Returns for how long the node has seen others not working.
    Outages,
    /// Waits until a device has a copy of the state with this revision. Returns false if none can get one.
    Record {
        revision: u64,
    },
    /// Waits until the node serves a group under this epoch or a later one.
    AwaitGroup {
        group: GroupId,
        epoch: u64,
    },
    Diff(DiffQuery),
    /// Returns whether the node sees a file.
    FileExists {
        path: String,
    },
    /// Wraps the secrets of an action for a node without the master key.
    Wrap(#[serde(with = "encoded_action")] Box<Action>),
    /// Issues a certificate, in DER encoding.
    Certify {
        subject: Subject,
        lifetime: Lifetime,
    },
    Transfer {
        group: GroupId,
        transfer: Transfer,
    },
    SnapshotSpace {
        group: GroupId,
        snapshots: Vec<u64>,
    },
    PersistSnapshot {
        group: GroupId,
        snapshot: u64,
    },
    PrepareRestore {
        group: GroupId,
        snapshot: u64,
    },
    CheckResult {
        operation: u64,
    },
    AddDevice {
        path: String,
        size_bytes: Option<u64>,
        class: Option<DeviceClass>,
        force: bool,
    },
    SurveyDevice {
        device: Uuid,
    },
    SurveyDisk {
        path: String,
    },
    FailMissingDevice {
        device: Uuid,
    },
}

/// A request to the owner of a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Transfer {
    Changes(ChangesQuery),
    Read(SnapshotRead),
    Write(ImportWrite),
}

/// The successful result of a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response {
    Done,
    IsFit(bool),
    FileExists(bool),
    /// A certificate and its intermediates, in DER encoding.
    Chain(Vec<Vec<u8>>),
    Recorded(bool),
    Live(Box<Live>),
    LoadSeries(LoadSeries),
    PoolSpace(Option<PoolSpace>),
    Outages(Vec<(NodeId, Outage)>),
    Diff(Diff),
    Wrapped(#[serde(with = "encoded_action")] Box<Action>),
    #[serde(skip)]
    Data(Vec<u8>),
    SnapshotSpace(BTreeMap<u64, SnapshotSpace>),
    CheckResult(Option<Vec<CheckedGroup>>),
    DeviceSurvey(DeviceSurvey),
    DiskSurvey(DiskSurvey, DiskContents),
    /// The device that was added or failed, if any.
    Device(Result<Option<Uuid>, ApiError>),
}

/// Returns the error for a response of the wrong type.
pub(super) fn unexpected_response() -> Reason {
    Reason::new(ApiErrorKind::Failed, "another node sent an unexpected response")
        .hint("verify that all nodes run compatible releases")
}

/// Embeds an action as a string, so that its serde code is not compiled again in this crate.
mod encoded_action {
    use ashlar_state::Action;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(action: &Action, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&String::from_utf8_lossy(&action.encode()))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Box<Action>, D::Error> {
        Action::decode(String::deserialize(from)?.as_bytes()).map(Box::new).map_err(serde::de::Error::custom)
    }
}
