//! The driver's configuration, requests, outcomes, events and errors.

use std::time::Duration;

use crate::identify::{IdentifyError, NamespaceInfo};
use crate::layout::Layout;
use crate::operation::Operation;
use crate::platform::DmaRun;
use crate::smart::Health;
use crate::status::Status;

/// Queue layout, timeouts and retry limits of a driver.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Number and depth of the I/O queues.
    pub layout: Layout,
    /// Whether completions raise interrupts; otherwise they are only found by polling. Vector 0 serves the
    /// admin queue and the first I/O queue, vector 1 the second I/O queue, and so on.
    pub interrupts: bool,
    /// How long a command may take before it is aborted.
    pub io_timeout: Duration,
    /// How long an abort may take before the queue is recreated.
    pub abort_timeout: Duration,
    /// How long an admin command may take before the controller is reset.
    pub admin_timeout: Duration,
    /// Maximum number of times a command is sent, including the first: 1 to 255.
    pub attempts_max: u8,
    /// Maximum number of consecutive controller resets without a successful I/O command.
    pub resets_max: u8,
    /// Interval at which the controller's status is polled.
    pub status_interval: Duration,
    /// A bug planted to test the test harness. Ignored without the feature `testing`.
    pub planted: Option<Planted>,
}

impl Config {
    /// Returns the default configuration: abort a command after 4 s, recreate its queue after 6 s, and reset
    /// the controller soon afterwards. This stays below the hosts' command timeout of 30 s.
    #[must_use]
    pub fn new(layout: Layout) -> Self {
        Self {
            layout,
            interrupts: false,
            io_timeout: Duration::from_secs(4),
            abort_timeout: Duration::from_secs(2),
            admin_timeout: Duration::from_secs(4),
            attempts_max: 3,
            resets_max: 3,
            status_interval: Duration::from_millis(100),
            planted: None,
        }
    }

    #[inline]
    pub(super) fn has_bug(&self, bug: Planted) -> bool {
        cfg!(feature = "testing") && self.planted == Some(bug)
    }
}

/// A deliberate bug that the simulator must detect. Never enabled in production.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Completion queue entries are consumed without checking their phase tag.
    SkipPhase,
    /// A timed-out command is abandoned and its identifier reused while the controller still owns it.
    ReuseCid,
    /// A flush interrupted by a reset is reported as successful.
    ForgetFlush,
    /// A command is completed twice: by its Abort's completion and by its own.
    CompleteAbortedTwice,
    /// Buffers are released when a reset begins, before the controller has confirmed it.
    ReleaseBeforeReset,
    /// A controller that lost power remains in use as if its cache had survived.
    TrustLostCache,
    /// A read queue releases its buffers as soon as the deletion of its queue pair begins.
    ReleaseReadQueueEarly,
}

/// A request for one I/O command.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// A value chosen by the caller and returned in the [`Outcome`].
    pub token: u64,
    /// The namespace ID.
    pub nsid: u32,
    /// The operation to perform.
    pub operation: Operation,
    /// The first block; 0 for a flush.
    pub lba: u64,
    /// The number of blocks; 0 for a flush.
    pub blocks: u32,
    /// The buffer, for operations that transfer data. Its total length must equal that of the blocks.
    pub runs: &'a [DmaRun],
}

/// The reason a request was rejected. Nothing was sent to the controller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The controller is being initialised or reset.
    #[error("the controller is not ready")]
    NotReady,
    /// Every command slot of the queue is in use.
    #[error("the queue is full")]
    Full,
    /// The namespace does not exist.
    #[error("the controller has no such namespace")]
    NoNamespace,
    /// The range extends past the end of the namespace or exceeds the per-command limit.
    #[error("the range is outside the namespace or too long for one command")]
    OutOfRange,
    /// The controller does not support the operation.
    #[error("the controller does not support this operation")]
    Unsupported,
    /// The controller cannot address the buffer.
    #[error("the buffer is misaligned or its length does not match the range")]
    Misaligned,
    /// The driver has ended.
    #[error("{0}")]
    Ended(EndReason),
}

/// The reason a driver ended. This is permanent, but a new driver may reopen the controller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    /// The controller was removed: its registers read as all ones.
    #[error("the controller was removed")]
    Gone,
    /// The controller did not become ready, or did not stop, in time.
    #[error("the controller did not respond within its own timeout (CAP.TO)")]
    Unresponsive,
    /// Repeated resets did not recover the controller.
    #[error("the controller was reset {0} times without a successful I/O command")]
    TooManyResets(u8),
    /// The controller lost power or failed internally with writes in its volatile cache.
    #[error(
        "the controller failed or lost power with writes in its volatile cache: its contents are unknown"
    )]
    LostCache,
    /// The controller's serial number or model changed across a reset.
    #[error("the controller was replaced by a different one")]
    Replaced,
    /// The controller failed a mandatory initialisation command.
    #[error("controller initialisation failed: {0}")]
    Setup(Status),
    /// The controller's Identify data is unusable.
    #[error("{0}")]
    Identify(IdentifyError),
    /// The controller's capabilities do not meet this driver's requirements.
    #[error("the controller has {0}")]
    Unsupported(&'static str),
    /// The controller was shut down on request.
    #[error("the controller was shut down")]
    Closed,
}

/// The reason a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// The controller returned this status on the last attempt.
    #[error("{0}")]
    Status(Status),
    /// The command timed out. Holds the number of attempts.
    #[error("the command timed out (attempts: {0})")]
    TimedOut(u8),
    /// The driver ended.
    #[error("{0}")]
    Ended(EndReason),
}

/// Ownership of a command's buffer after its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BufferState {
    /// The host owns the buffer again.
    Free,
    /// The controller may still access the buffer, so it must never be freed or reused.
    Held,
}

/// The final result of a request. Every accepted request gets exactly one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The request's token.
    pub token: u64,
    /// Success, or the reason for the failure.
    pub result: Result<(), IoError>,
    /// Whether the buffer may be reused.
    pub memory: BufferState,
}

/// A notification for logs, metrics and the users of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Initialisation finished, at startup or after a reset.
    Ready,
    /// A controller reset began, for this reason.
    Reset(&'static str),
    /// The queue with this ID is being recreated because a command did not complete.
    QueueReset(u16),
    /// An asynchronous event: its type and information.
    Asynchronous {
        /// The event type: 0 error, 1 health, 2 notice, 6 command set, 7 vendor.
        kind: u8,
        /// The event within its type.
        information: u8,
    },
    /// The SMART log.
    Health(Box<Health>),
    /// The size or other properties of this namespace changed.
    NamespaceChanged(u32),
    /// This namespace is no longer usable.
    NamespaceGone(u32),
    /// A completion matched no command in flight.
    SpuriousCompletion,
    /// The driver ended.
    Ended(EndReason),
}

/// A namespace in use.
#[derive(Clone, Debug)]
pub struct Namespace {
    /// The namespace ID.
    pub nsid: u32,
    /// The Identify Namespace data.
    pub info: NamespaceInfo,
    pub(super) gone: bool,
    /// The reason the namespace is unusable, if Identify succeeded but its data was rejected.
    pub(super) unusable: Option<IdentifyError>,
    /// Number of writes acknowledged from the volatile cache. It starts at 1, which stands for the writes that an earlier
    /// driver may have left there.
    pub(super) cached: u64,
    /// Number of those writes that a flush has made durable.
    pub(super) flushed: u64,
}

impl Namespace {
    pub(super) const fn new(nsid: u32, info: NamespaceInfo) -> Self {
        Self { nsid, info, gone: false, unusable: None, cached: 1, flushed: 0 }
    }

    pub(super) const fn dirty(&self) -> bool {
        self.cached > self.flushed
    }
}

/// Cumulative counters since the driver was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Commands sent, including retries.
    pub sent: u64,
    /// Commands that received an outcome.
    pub completed: u64,
    /// Retries sent.
    pub retried: u64,
    /// Aborts sent.
    pub aborts: u64,
    /// Queue resets.
    pub queue_resets: u64,
    /// Controller resets.
    pub resets: u64,
    /// Completions that matched no command in flight.
    pub spurious_completions: u64,
}

impl Counters {
    /// Returns the sum of both sets of counters.
    #[must_use]
    pub const fn plus(self, other: &Self) -> Self {
        Self {
            sent: self.sent + other.sent,
            completed: self.completed + other.completed,
            retried: self.retried + other.retried,
            aborts: self.aborts + other.aborts,
            queue_resets: self.queue_resets + other.queue_resets,
            resets: self.resets + other.resets,
            spurious_completions: self.spurious_completions + other.spurious_completions,
        }
    }
}
