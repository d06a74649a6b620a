//! Deduplication across the lanes of a *dedup domain*. `docs/design/deduplication.md` has the design.
//!
//! A block that occurs more than once is stored in the domain's *block store*, which is a volume of a lane of
//! its own. The maps of the *participant* lanes refer to it by its block number in that volume. This module
//! is the store's side; `lane::dedup` and `lane::io::dedup_client` are the participants'.
//!
//! * `store`: lookups, insertions and the sweep of unreferenced blocks.
//! * `index`, `candidates`: bounded samples of the stored blocks, and of the participants' private blocks.
//! * `rounds`: the background task, which has the participants scan their blocks and report their references.
//! * [`message`]: the requests between the store and its participants.

mod block_set;
mod candidates;
mod index;
pub mod message;
mod rounds;
mod sample;
mod store;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::with_deadline;
use ashlar_env::units::VolumeId;
use ashlar_env::{Buf, Clock};

use self::message::{Reply, Request};
pub(crate) use self::rounds::Rounds;
pub(crate) use self::store::{BlockStore, fingerprints_of};
use crate::ids::LaneKey;
use crate::timeout::pause_tolerant_sleep;

/// The delay before a call to an unavailable lane is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The limits of a block store.
#[derive(Clone, Copy, Debug)]
pub struct DedupConfig {
    /// The memory of which the index and the candidates take half each, in bytes.
    pub index_bytes: usize,
    /// The minimum time between two background rounds.
    pub interval: Duration,
    /// Moves unique blocks to the store too, so that tests whose blocks are all distinct exercise it.
    #[doc(hidden)]
    pub shares_unique_blocks: bool,
}

impl Default for DedupConfig {
    fn default() -> Self {
        Self { index_bytes: 64 << 20, interval: Duration::from_secs(60), shares_unique_blocks: false }
    }
}

/// A lane's place in its domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participation {
    /// The lane of the block store.
    pub store: LaneKey,
    /// False while the lane must not add references, because the store tolerates fewer failures than it does.
    pub may_share: bool,
}

/// Why a call to another lane failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The lane is not open or cannot be reached. The request may have been executed.
    #[error("a group of the dedup domain is unavailable")]
    Unavailable,
    /// The lane could not execute the request.
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    pub(crate) fn invalid() -> Self {
        Self::Failed("invalid deduplication message".into())
    }
}

/// The future of [`Domains::call`].
pub type Call = Pin<Box<dyn Future<Output = Result<Buf, CallError>>>>;

/// The dedup domains as the control state describes them, and the way to their lanes.
pub trait Domains: 'static {
    /// Returns the participation of `lane`, if it is in a domain that has a store. Called for every write.
    fn participation(&self, lane: LaneKey) -> Option<Participation>;

    /// Returns the volume that holds the blocks, if `lane` is a block store.
    fn store_volume(&self, lane: LaneKey) -> Option<VolumeId>;

    /// Returns every existing lane for which [`Self::participation`] has ever named `store`, on this or an
    /// earlier owner of the store. Returns `None` if the control state may be incomplete.
    fn participants(&self, store: LaneKey) -> Option<Vec<LaneKey>>;

    /// Passes `request` to [`crate::lane::Lane::serve`] of `lane`, wherever that is open. A reply is returned
    /// only if no other owner had opened the lane when the reply was complete. The future may be dropped.
    fn call(&self, lane: LaneKey, request: Buf, reply_bytes_max: usize) -> Call;
}

/// Makes calls with deadlines and retries.
#[derive(Clone)]
pub(crate) struct Caller<E> {
    pub env: E,
    pub domains: Rc<dyn Domains>,
}

impl<E: Clock + Clone> Caller<E> {
    /// Calls `lane` once, and waits at most `timeout` for the reply.
    pub async fn call_once(
        &self,
        lane: LaneKey,
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, CallError> {
        let call = self.domains.call(lane, request.encode(), request.reply_bytes_max());
        let reply = with_deadline(pause_tolerant_sleep(self.env.clone(), timeout), call).await;
        Reply::decode(&reply.ok_or(CallError::Unavailable)??).ok_or_else(CallError::invalid)
    }

    /// Calls `lane` for at most `timeout`, repeatedly while it is unavailable. Returns the undecoded reply.
    pub async fn call_raw(
        &self,
        lane: LaneKey,
        request: &Request,
        timeout: Duration,
    ) -> Result<Buf, CallError> {
        let (request, reply_bytes_max) = (request.encode(), request.reply_bytes_max());
        let attempts = async {
            loop {
                match self.domains.call(lane, request.clone(), reply_bytes_max).await {
                    Err(CallError::Unavailable) => {
                        self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await
                    }
                    result => return result,
                }
            }
        };
        let deadline = pause_tolerant_sleep(self.env.clone(), timeout);
        with_deadline(deadline, attempts).await.ok_or(CallError::Unavailable)?
    }

    /// Calls `lane` like [`Self::call_raw`], and decodes the reply.
    pub async fn call(
        &self,
        lane: LaneKey,
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, CallError> {
        Reply::decode(&self.call_raw(lane, request, timeout).await?).ok_or_else(CallError::invalid)
    }
}
