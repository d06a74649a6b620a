//! A node's part in a pull: it reads a chunk of any node, verifies the bytes, and appends them to a chunk of its own.
//!
//! The puller has no authority of its own. Its appends carry the epoch of the owner that has asked for them, so a fence stops a
//! pull like any other writer. Only that owner seals and lists the copy.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::DiskError;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use crate::chunks::{ChunkAddress, CopyError, LANE_ALIGN_BYTES, StoreError, timeout_error};
use crate::ids::SegmentKind;
use crate::lane::RebuildBudget;
use crate::lane::copy::stream::{Ends, copy_chunk};
use crate::protocol::{GONE, IoOperation, IoReply, IoRequest, PullRequest};
use crate::remote::{Link, PeerPools};
use crate::store::{Driver, Superseded};
use crate::timeout::pause_tolerant_sleep;

/// The time after which a read or an append ends its pull. A pull as a whole has no limit, because it yields to hosts.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// Executes the pulls that one reactor receives.
pub struct Puller<E, D> {
    /// The environment of that reactor.
    pub env: E,
    /// Its way to the devices of this node.
    pub driver: Rc<Driver<E, D>>,
    /// Its way to the other nodes.
    pub pools: Rc<dyn PeerPools>,
    /// The budget of the whole node.
    pub budget: RebuildBudget,
}

impl<E: Env, D: Disk> Puller<E, D> {
    /// Executes `request`. No append starts once it is `superseded`. The future may be dropped at any time.
    ///
    /// # Errors
    /// [`CopyError`].
    pub async fn pull(&self, request: PullRequest, superseded: Superseded) -> Result<(), CopyError> {
        if request.pull.spec.length > self.pools.chunk_bytes() {
            return Err(StoreError::OutOfRange.into());
        }
        let link = self.pools.link(request.pull.source_node);
        let ends = PullEnds { puller: self, request, link, superseded };
        copy_chunk(&self.env, &self.budget, &ends, request.pull.spec).await
    }
}

/// The chunks of a pull.
struct PullEnds<'a, E, D> {
    puller: &'a Puller<E, D>,
    request: PullRequest,
    /// `None` if the source is on this node.
    link: Option<Rc<Link>>,
    superseded: Superseded,
}

impl<E: Env, D: Disk> PullEnds<'_, E, D> {
    /// Executes an operation on a chunk of this node or, with a `link`, a read on another node. Returns `None` after the timeout.
    async fn execute(
        &self,
        link: Option<&Link>,
        ChunkAddress { id, place }: ChunkAddress,
        offset: u32,
        operation: IoOperation,
    ) -> Option<IoReply> {
        let request = IoRequest { id, place, offset, operation };
        let reply = async {
            match link {
                Some(link) => link.read(request).await,
                None => self.puller.driver.execute(request, Some(self.superseded.clone())).await,
            }
        };
        with_deadline(pause_tolerant_sleep(self.puller.env.clone(), IO_TIMEOUT), reply).await
    }

    async fn on_target(&self, offset: u32, operation: IoOperation) -> Result<Option<BufMut>, StoreError> {
        match self
            .execute(None, self.request.target, offset, operation)
            .await
            .ok_or_else(timeout_error)?
            .result
        {
            // As for an append of the owner: the node has restarted or lost the device since the chunk was created.
            Err(StoreError::Sealed | StoreError::NotFound | StoreError::NotAtEnd { .. }) => Err(GONE),
            result => result,
        }
    }
}

impl<E: Env, D: Disk> Ends for PullEnds<'_, E, D> {
    fn format(&self) -> (SegmentKind, u32) {
        (self.request.target.id.kind, LANE_ALIGN_BYTES)
    }

    fn devices(&self) -> (Option<Uuid>, Option<Uuid>) {
        (Some(self.request.pull.source.place.device), Some(self.request.target.place.device))
    }

    async fn read_source(&self, offset: u32, buf: BufMut) -> Result<BufMut, CopyError> {
        let read =
            self.execute(self.link.as_deref(), self.request.pull.source, offset, IoOperation::Read(buf));
        match read.await.map(|reply| reply.result) {
            Some(Ok(Some(piece))) => Ok(piece),
            None | Some(Err(StoreError::Disk(DiskError::Gone))) => Err(CopyError::SourceUnreachable),
            Some(Ok(None) | Err(_)) => Err(CopyError::NotIntact),
        }
    }

    async fn append(&self, offset: u32, piece: Buf) -> Result<(), StoreError> {
        let append = IoOperation::Append(self.request.epoch, [piece].into_iter().collect());
        self.on_target(offset, append).await.map(drop)
    }

    async fn read_back(&self, offset: u32, buf: BufMut) -> Result<BufMut, StoreError> {
        self.on_target(offset, IoOperation::Read(buf)).await?.ok_or(GONE)
    }
}
