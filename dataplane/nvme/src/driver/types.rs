//! What a driver is told and what it tells.

use std::time::Duration;

use crate::identify::{IdentifyError, NamespaceInfo};
use crate::layout::Layout;
use crate::platform::Run;
use crate::smart::Health;
use crate::status::Status;

/// How a driver behaves.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// How many I/O queues, how deep.
    pub layout: Layout,
    /// Whether completions raise an interrupt, 0 for those of the first I/O queue and of the admin queue, and so on; else they are only
    /// found by looking.
    pub interrupts: bool,
    /// How long a command may take before it is aborted.
    pub io_timeout: Duration,
    /// How long an abort may take before the queue is made anew.
    pub abort_timeout: Duration,
    /// How long an admin command may take before the controller is reset.
    pub admin_timeout: Duration,
    /// How often a command is sent at most, the first time included: 1 to 255.
    pub attempts_max: u8,
    /// How many resets may follow each other without any command that was done in between.
    pub resets_max: u8,
    /// How often the controller's status is looked at.
    pub watch_interval: Duration,
    /// Bugs planted for tests of tests; `None` outside them.
    pub planted: Option<Planted>,
}

impl Config {
    /// A command aborted after 4 s, its queue made anew after 6, the controller reset soon after: below the 30 s that
    /// hosts give a command.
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
            watch_interval: Duration::from_millis(100),
            planted: None,
        }
    }
}

/// A bug for the simulator to find. Production code never asks for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Entries of the completion queue are taken without a look at their phase tag.
    SkipPhase,
    /// A command that is late is given up, and its identifier used again, while the controller still has it.
    ReuseCid,
    /// A flush that a reset interrupted is called done.
    ForgetFlush,
    /// A command is completed when its abort is, and again when it is itself.
    CompleteAbortedTwice,
    /// Memory is given back when a reset begins, before the controller has confirmed it.
    ReleaseBeforeReset,
    /// A controller that lost its power and came back is used on as if nothing was lost.
    TrustLostCache,
    /// A branch takes its memory back as soon as its queue is being taken away.
    ReleaseReadQueueEarly,
}

/// What is asked of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Blocks into memory.
    Read,
    /// Memory into blocks.
    Write {
        /// Durable when it completes.
        fua: bool,
    },
    /// All that completed before is durable when it completes. No range.
    Flush,
    /// The blocks need not be kept (Dataset Management).
    Deallocate,
    /// The blocks read as zeros.
    WriteZeroes {
        /// Durable when it completes.
        fua: bool,
        /// They may be deallocated.
        deallocate: bool,
    },
    /// Memory with blocks.
    Compare,
    /// The blocks are read and checked, and not transferred.
    Verify,
}

impl Operation {
    /// Whether it moves data.
    #[must_use]
    pub const fn has_data(self) -> bool {
        matches!(self, Self::Read | Self::Write { .. } | Self::Compare)
    }

    /// Whether it changes blocks.
    #[must_use]
    pub const fn changes(self) -> bool {
        matches!(self, Self::Write { .. } | Self::WriteZeroes { .. } | Self::Deallocate)
    }

    /// Whether it can be had in another way (zeros can be written), or be left.
    #[must_use]
    pub const fn is_optional(self) -> bool {
        matches!(self, Self::WriteZeroes { .. } | Self::Deallocate)
    }
}

/// One command.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// What the outcome will be known by; the caller's own.
    pub token: u64,
    /// The namespace.
    pub nsid: u32,
    /// What to do.
    pub operation: Operation,
    /// The first block; 0 for a flush.
    pub lba: u64,
    /// How many blocks; 0 for a flush.
    pub blocks: u32,
    /// The memory, where there are data: as many bytes as the blocks have.
    pub runs: &'a [Run],
}

/// Why a command was not taken. Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// the controller is being brought up or reset
    #[error("the controller is not ready now")]
    NotReady,
    /// as many commands are under way as the queue holds
    #[error("the queue is full")]
    Full,
    /// no such namespace
    #[error("the controller has no such namespace")]
    NoNamespace,
    /// the range lies beyond the namespace, or is longer than a command may be
    #[error("the namespace does not have this range, or it is too long for a command")]
    OutOfRange,
    /// the controller does not know the operation
    #[error("the controller does not know this operation")]
    Unsupported,
    /// the memory cannot be addressed
    #[error("the memory is not aligned, or not as long as the range")]
    Misaligned,
    /// the driver has ended
    #[error("{0}")]
    Ended(EndReason),
}

/// Why a driver ended. It never comes back; the controller may be opened anew.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    /// its registers read as all ones
    #[error("the controller is gone")]
    Gone,
    /// it did not become ready, or would not stop
    #[error("the controller did not answer within its own time-out")]
    NoAnswer,
    /// resets did not help
    #[error("the controller was reset {0} times and did nothing in between")]
    TooManyResets(u8),
    /// it lost power, or failed in itself, with writes in its volatile cache
    #[error(
        "the controller failed or lost power with writes in its volatile cache: what it holds is unknown"
    )]
    LostCache,
    /// another controller answers in its place
    #[error("another controller is there now")]
    Replaced,
    /// it refused a command without which it cannot be used
    #[error("the controller refused to be set up: {0}")]
    Setup(Status),
    /// what it says of itself cannot be used
    #[error("{0}")]
    Identify(IdentifyError),
    /// its registers do not fit this driver
    #[error("the controller has {0}")]
    Registers(&'static str),
    /// it was shut down
    #[error("the controller was shut down")]
    Closed,
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// the controller said so, the last time it was tried
    #[error("{0}")]
    Status(Status),
    /// it took too long, as often as it was tried
    #[error("no answer in time, {0} times")]
    TimedOut(u8),
    /// the driver ended
    #[error("{0}")]
    Ended(EndReason),
}

/// Whose a command's memory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// The host's again.
    Free,
    /// The controller may still use it: never to be given back.
    Held,
}

/// The end of a command: each token that was taken has exactly one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The request's.
    pub token: u64,
    /// How it went.
    pub result: Result<(), IoError>,
    /// Whose the memory is.
    pub memory: Memory,
}

/// What happened, for logs, metrics and whoever holds a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Set up, the first time or after a reset.
    Ready,
    /// A reset of the controller began; why.
    Reset(&'static str),
    /// A queue is made anew, because a command did not end.
    QueueReset(u16),
    /// An asynchronous event: its type and information.
    Asynchronous {
        /// 0 error, 1 health, 2 notice, 6 command set, 7 vendor.
        kind: u8,
        /// Which of its type.
        information: u8,
    },
    /// The SMART log.
    Health(Box<Health>),
    /// A namespace has another size or other properties.
    NamespaceChanged(u32),
    /// A namespace cannot be used any more.
    NamespaceGone(u32),
    /// A completion that fits no command.
    SpuriousCompletion,
    /// The end.
    Ended(EndReason),
}

/// A namespace in use.
#[derive(Clone, Debug)]
pub struct Namespace {
    /// Its number.
    pub nsid: u32,
    /// What it is.
    pub info: NamespaceInfo,
    pub(super) gone: bool,
    /// Why it cannot be used, where it says what it is.
    pub(super) unusable: Option<IdentifyError>,
    /// How many changes were acknowledged from the volatile cache.
    pub(super) cached: u64,
    /// How many of those a flush has made durable.
    pub(super) flushed: u64,
}

impl Namespace {
    pub(super) const fn new(nsid: u32, info: NamespaceInfo) -> Self {
        Self { nsid, info, gone: false, unusable: None, cached: 0, flushed: 0 }
    }

    pub(super) const fn dirty(&self) -> bool {
        self.cached > self.flushed
    }
}

/// What a driver did, since it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Commands sent, again included.
    pub sent: u64,
    /// Commands that ended.
    pub ended: u64,
    /// Commands sent again.
    pub retried: u64,
    /// Aborts sent.
    pub aborts: u64,
    /// Queues made anew.
    pub queue_resets: u64,
    /// Resets of the controller.
    pub resets: u64,
    /// Completions that fit no command.
    pub spurious_completions: u64,
}

impl Counters {
    /// Both together.
    #[must_use]
    pub const fn plus(self, other: &Self) -> Self {
        Self {
            sent: self.sent + other.sent,
            ended: self.ended + other.ended,
            retried: self.retried + other.retried,
            aborts: self.aborts + other.aborts,
            queue_resets: self.queue_resets + other.queue_resets,
            resets: self.resets + other.resets,
            spurious_completions: self.spurious_completions + other.spurious_completions,
        }
    }
}
