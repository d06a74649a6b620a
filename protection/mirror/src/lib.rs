//! Asynchronous replication of volume groups between clusters. `docs/design/mirror.md` has the design.
//!
//! Each node has one [`Mirror`]. It reaches the clock through a [`Runtime`] and other clusters through a [`Link`], so
//! the same code runs in a process and in the simulator.
//!
//! | Module | Contents |
//! |---|---|
//! | `wire` | the messages between clusters |
//! | `remotes` | calls to remotes, and their last known status |
//! | `server` | the answers to remotes |
//! | `pairing`, `commands` | the requests of operators |
//! | `supervisor`, `worker` | the background work |
//! | `views` | status, lag and warnings |

mod commands;
mod pairing;
mod remotes;
mod server;
mod supervisor;
mod views;
mod wire;
mod worker;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, LocalBoxFuture, TRANSFER_BYTES_MAX};
use ashlar_state::{Action, ApiError, MirrorAction, Name, Reason, ReplicationChange, SecretKey, State};
use uuid::Uuid;

pub use views::Overview;
pub use wire::{RESPONSE_BYTES_MAX, decode_any};

/// The clock and the source of randomness.
pub trait Runtime {
    /// Returns the time in milliseconds since 1970 UTC. It may jump.
    fn now_ms(&self) -> u64;

    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;

    /// Returns random bytes that are suitable as a secret.
    fn random(&self) -> [u8; 32];
}

/// A node of another cluster.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// Its API address, as `HOST:PORT`.
    pub address: String,
    /// The authority, in DER encoding, that must have certified the node before it receives anything.
    pub ca_certificate: Vec<u8>,
    /// Authenticates this cluster to it.
    pub secret: SecretKey,
}

/// A confidential and tamper-proof transport to other clusters.
pub trait Link {
    /// Passes `request` to [`Mirror::serve`] on the node `to`, and returns its response or the cause of the failure.
    /// The caller drops the future after `timeout` at the latest.
    fn call(
        &self,
        to: Endpoint,
        request: Vec<u8>,
        timeout: Duration,
    ) -> LocalBoxFuture<'_, Result<Vec<u8>, String>>;
}

/// A deliberate bug, with which a simulation proves that its checks work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A promotion exposes the data of an incomplete transfer.
    PromoteWithoutRollback,
    /// An interrupted transfer resumes after the data that it failed to copy.
    ResumeSkipsData,
    /// A demotion does not notice writes that the other side lacks.
    IgnoreSplitBrain,
}

/// One node's part in the replication with other clusters. Clones share their state.
#[derive(Clone)]
pub struct Mirror {
    control: ControlHandle,
    runtime: Rc<dyn Runtime>,
    remotes: Rc<remotes::Remotes>,
    windows: Rc<worker::Windows>,
    batch_bytes: u64,
    bug: Option<PlantedBug>,
}

impl Mirror {
    /// Creates the mirror of the node that `control` belongs to. It is idle until [`Mirror::run`].
    pub fn new(control: ControlHandle, runtime: Rc<dyn Runtime>, link: Rc<dyn Link>) -> Self {
        let remotes = Rc::new(remotes::Remotes::new(control.clone(), runtime.clone(), link));
        Self {
            control,
            runtime,
            remotes,
            windows: Rc::default(),
            batch_bytes: TRANSFER_BYTES_MAX as u64,
            bug: None,
        }
    }

    /// Submits changes through `control`, so that the event log attributes them to its actor.
    #[must_use]
    pub fn with_control(self, control: ControlHandle) -> Self {
        Self { control, ..self }
    }

    /// Limits the data of one request, so that a test can interrupt small transfers.
    #[must_use]
    pub fn with_batch_bytes(self, bytes: usize) -> Self {
        let bytes = bytes.clamp(1, TRANSFER_BYTES_MAX).next_multiple_of(wire::BLOCK_BYTES);
        Self { batch_bytes: bytes as u64, ..self }
    }

    /// Plants `bug`.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn with_planted_bug(self, bug: PlantedBug) -> Self {
        Self { bug: Some(bug), ..self }
    }

    fn has_bug(&self, bug: PlantedBug) -> bool {
        cfg!(feature = "testing") && self.bug == Some(bug)
    }

    async fn change(&self, group: &Name, change: ReplicationChange) -> Result<Arc<State>, ApiError> {
        let action = Action::Mirror(MirrorAction::Replication { group: group.clone(), change });
        Ok(self.control.submit(action).await?.state)
    }

    /// Returns a state that has every acknowledged change.
    async fn current_state(&self) -> Result<Arc<State>, Reason> {
        self.control.read_barrier().await?;
        Ok(self.control.state())
    }

    fn new_uuid(&self) -> Uuid {
        let bytes = *self.runtime.random().first_chunk().expect("32 bytes are enough");
        uuid::Builder::from_random_bytes(bytes).into_uuid()
    }
}

/// Returns the output of `future`, or `None` if it takes longer than `limit`.
async fn timeout<T>(runtime: &dyn Runtime, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let expiry = async {
        runtime.sleep(limit).await;
        None
    };
    futures_lite::future::or(async { Some(future.await) }, expiry).await
}

/// Converts the error of one step to the reason for the failure of a larger request.
fn failed_step(error: ApiError) -> Reason {
    Reason::new(error.kind, format!("cannot {error}")).hint(error.hint)
}
