//! The rate limits of all volumes and hosts of the node, shared by all reactors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::share::ProjectNumber;
use ashlar_env::units::{BlockRange, BlockSize, VolumeId};
use ashlar_env::volume::{InitiatorKey, Operation};

use super::bucket::{Bucket, TokenGrant, Unit};

/// One rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// Units per second; must be positive.
    pub rate: u64,
    /// Units available immediately after an idle period.
    pub burst: u64,
}

/// The limits of one volume or host. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// The IOPS limit.
    pub ios: Option<RateLimit>,
    /// The throughput limit, in bytes.
    pub bytes: Option<RateLimit>,
}

/// Counters of throttled operations.
#[derive(Debug, Default)]
pub struct ThrottleStats {
    operations: AtomicU64,
    nanos: AtomicU64,
}

impl ThrottleStats {
    pub(super) fn record(&self, waited: Duration) {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.nanos.fetch_add(u64::try_from(waited.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the number of throttled operations and their total wait time.
    #[must_use]
    pub fn get(&self) -> (u64, Duration) {
        let nanos = self.nanos.load(Ordering::Relaxed);
        (self.operations.load(Ordering::Relaxed), Duration::from_nanos(nanos))
    }
}

/// The token buckets of one volume or host.
#[derive(Debug)]
pub struct Limiter {
    rates: RateLimits,
    ios: Option<Bucket>,
    bytes: Option<Bucket>,
    /// Throttling counters, preserved when the limits change.
    pub waits: Arc<ThrottleStats>,
}

impl Limiter {
    /// Returns the limiter that replaces `before` with `rates` at `now`; `before` itself if the rates are
    /// equal.
    #[must_use]
    pub fn updated(rates: RateLimits, before: Option<&Arc<Self>>, now: Instant) -> Arc<Self> {
        if let Some(before) = before.filter(|before| before.rates == rates) {
            return Arc::clone(before);
        }
        let make = |unit, limit: Option<RateLimit>, old: Option<&Bucket>| {
            let limit = limit?;
            let bucket = Bucket::new(unit, limit.rate, limit.burst, now);
            Some(match old {
                Some(old) => bucket.capped_at_level_of(old, now),
                None => bucket,
            })
        };
        Arc::new(Self {
            rates,
            ios: make(Unit::Ios, rates.ios, before.and_then(|before| before.ios.as_ref())),
            bytes: make(Unit::Bytes, rates.bytes, before.and_then(|before| before.bytes.as_ref())),
            waits: before.map(|before| Arc::clone(&before.waits)).unwrap_or_default(),
        })
    }

    pub(super) fn reserve(&self, cost: Cost, now: Instant) -> Grants {
        let ios = self.ios.as_ref().map(|bucket| bucket.reserve(cost.ios, now));
        let bytes =
            self.bytes.as_ref().filter(|_| cost.bytes > 0).map(|bucket| bucket.reserve(cost.bytes, now));
        let ready = ios.iter().chain(&bytes).map(|grant| grant.ready).max();
        Grants { ready: ready.unwrap_or(now), ios, bytes }
    }

    pub(super) fn refund(&self, grants: Grants, now: Instant) {
        let pairs = [(&self.ios, grants.ios), (&self.bytes, grants.bytes)];
        for (bucket, grant) in pairs {
            if let (Some(bucket), Some(grant)) = (bucket, grant) {
                bucket.refund(grant, now);
            }
        }
    }
}

/// One operation's grants in a limiter's buckets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grants {
    pub ready: Instant,
    ios: Option<TokenGrant>,
    bytes: Option<TokenGrant>,
}

/// All rate limits of the node.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// Per-volume limits.
    pub volumes: BTreeMap<VolumeId, Arc<Limiter>>,
    /// Per-host limits. A host with two names has two entries that share one limiter.
    pub hosts: BTreeMap<InitiatorKey, Arc<Limiter>>,
    /// The project of each entry of `hosts` that has one.
    pub projects: BTreeMap<InitiatorKey, ProjectNumber>,
    /// The volumes that any host can reach. May be empty if `projects` is.
    pub open_volumes: BTreeMap<VolumeId, OpenVolume>,
}

/// The hosts of projects whose limits apply to a volume that any host can reach. A project can register any unused
/// name, so its limit could otherwise throttle the real owner of that name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenVolume {
    /// The projects of the volume's targets.
    pub projects: BTreeSet<ProjectNumber>,
    /// The hosts that those targets list.
    pub listed: BTreeSet<InitiatorKey>,
}

impl Limits {
    /// Returns the limiter of the host `initiator`, unless it does not apply to `volume`.
    #[must_use]
    pub fn of_host(&self, initiator: InitiatorKey, volume: VolumeId) -> Option<&Arc<Limiter>> {
        let limiter = self.hosts.get(&initiator)?;
        let Some(project) = self.projects.get(&initiator) else { return Some(limiter) };
        let applies = |open: &OpenVolume| open.projects.contains(project) || open.listed.contains(&initiator);
        self.open_volumes.get(&volume).is_none_or(applies).then_some(limiter)
    }

    /// Returns true if no limit is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.hosts.is_empty()
    }
}

/// The cost of an operation: 1 I/O for each of its commands, plus its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub ios: u64,
    pub bytes: u64,
}

impl Cost {
    /// Returns the cost of `operation`, or `None` if it is never throttled (flushes, reservations and
    /// queries).
    pub(super) fn for_operation(operation: &Operation, block: BlockSize) -> Option<Self> {
        let bytes = match operation {
            // It passes a throttle only before it is divided among the parts.
            Operation::CompareAndWritePart { data, .. } => Some(data.len() as u64),
            _ => data_bytes(operation, block),
        };
        bytes.map(|bytes| Self { ios: operation.commands(), bytes })
    }
}

/// Returns the bytes that `operation` reads, writes or compares: 0 for an unmap, `None` if it accesses no
/// data.
pub(crate) fn data_bytes(operation: &Operation, block: BlockSize) -> Option<u64> {
    let of = |range: &BlockRange| range.blocks().saturating_mul(u64::from(block.bytes()));
    match operation {
        Operation::Read { range }
        | Operation::Write { range, .. }
        | Operation::WriteZeroes { range, .. }
        | Operation::Compare { range, .. }
        | Operation::CompareAndWrite { range, .. }
        | Operation::Verify { range } => Some(of(range)),
        Operation::WriteBatch { data, .. } => Some(data.len() as u64),
        Operation::Copy { sources, .. } => {
            Some(sources.iter().fold(0, |sum: u64, range| sum.saturating_add(of(range))))
        }
        // If a metadata-only copy is impossible, the fallback reads and writes are charged instead.
        Operation::Unmap { .. } | Operation::CopyFrom { .. } => Some(0),
        // Part of a command that was already charged. It must not queue behind other operations, which may be
        // waiting for a range that another part has locked.
        Operation::CompareAndWritePart { .. }
        | Operation::Flush
        | Operation::Allocation { .. }
        | Operation::Usage
        | Operation::Reserve(_)
        | Operation::ReserveNexus(_)
        | Operation::CheckAccess(_)
        | Operation::Barrier => None,
    }
}
