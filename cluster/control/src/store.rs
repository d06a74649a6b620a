//! The control state on disk: the Raft log and snapshot of `ashlar-member`, in one redb file.

use std::path::Path;

use ashlar_member::{Executor, RedbStorage, StorageError, StorageErrorKind, ThreadExecutor};
use ashlar_state::{ApiError, ErrorCode, State};

use crate::machine::{ControlMachine, node_id};

/// Name of the file in the node's data directory.
pub const FILE_NAME: &str = "control.redb";

/// The impact of an error at startup.
pub(crate) const NOT_MODIFIED: &str = "the file was not modified";

/// The storage of a [`ControlPlane`](crate::service::ControlPlane).
pub struct Store {
    pub(crate) executor: Box<dyn Executor>,
    /// The place of the store, for messages.
    pub(crate) location: String,
}

impl Store {
    /// Wraps a simulated disk.
    pub fn in_memory(executor: Box<dyn Executor>) -> Self {
        Self { executor, location: "memory".to_owned() }
    }
}

/// A locked and verified file. Unlike a [`Store`], it can be sent to the control reactor.
pub struct StoreFile {
    executor: ThreadExecutor,
    location: String,
}

impl From<StoreFile> for Store {
    fn from(StoreFile { executor, location }: StoreFile) -> Self {
        Self { executor: Box::new(executor), location }
    }
}

/// Locks and verifies the file at `path`, and starts the thread that writes it. A missing file is an empty
/// store. Also returns the stored state, which may lag behind the cluster. Blocks, and writes nothing.
///
/// # Errors
///
/// Fails if the file is inaccessible, corrupt, of another format version, or open in another process.
pub fn open(path: &Path) -> Result<(StoreFile, State), ApiError> {
    let location = path.display().to_string();
    let request = format!("open the control state in {location}");
    let (storage, state) = load(path).map_err(|error| to_api_error(&error, &request).impact(NOT_MODIFIED))?;
    let executor = ThreadExecutor::spawn(storage).map_err(|error| {
        ApiError::new(ErrorCode::Failed, request, format!("cannot start a thread: {error}"))
            .hint("check pids.max and `ulimit -a`")
    })?;
    Ok((StoreFile { executor, location }, state))
}

/// Returns the state with which a node would start from the file at `path`. Locks the file while it reads.
///
/// # Errors
///
/// As [`open`].
pub fn read_state(path: &Path) -> Result<State, ApiError> {
    load(path).map(|(_, state)| state).map_err(|error| to_api_error(&error, "read the control state"))
}

fn load(path: &Path) -> Result<(RedbStorage, State), StorageError> {
    let storage = RedbStorage::open(path)?;
    let stored = ashlar_member::read_machine::<ControlMachine>(&storage)?;
    let state = stored.map_or_else(State::default, |(id, mut machine)| machine.collect(node_id(id)).0);
    Ok((storage, state))
}

/// Converts a failure of the store to an error for `request`.
pub(crate) fn to_api_error(error: &StorageError, request: impl Into<String>) -> ApiError {
    let (code, hint) = match error.kind {
        StorageErrorKind::NoSpace => (ErrorCode::NoSpaceForState, "free some space, then retry"),
        StorageErrorKind::Locked => {
            (ErrorCode::InUse, "stop the other node, or start this one with another --data directory")
        }
        StorageErrorKind::Corrupt => (
            ErrorCode::Failed,
            "the volumes remain on the devices, so do not format them. Move the data directory away, and keep it. If the rest of \
             the cluster is running, start this node with --join-file. Otherwise start it with --recover, which reads the \
             control state from the devices, or with --restore and a backup of the control state. See the manual's \
             chapter Recovery",
        ),
        StorageErrorKind::Version => (
            ErrorCode::Failed,
            "start the build that wrote it; the volumes on the devices depend on this file. To move them to this \
             release, back them up with that build (`ashlar backup create`), and restore them into a new cluster",
        ),
        StorageErrorKind::Io => (ErrorCode::Failed, "check the disk and the permissions, then try again"),
    };
    ApiError::new(code, request, error.to_string()).hint(hint)
}
