//! The limits of all volumes and hosts of the node, as all reactors share them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::units::{BlockRange, BlockSize, VolumeId};
use ashlar_env::volume::{InitiatorKey, Operation};

use super::bucket::{Booking, Bucket, Unit};

/// What one scale allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    /// A second; above 0.
    pub rate: u64,
    /// At once, after a pause.
    pub burst: u64,
}

/// The limits of one volume or host; what is absent is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// Operations.
    pub ios: Option<Scale>,
    /// Bytes.
    pub bytes: Option<Scale>,
}

/// What waited for a limit.
#[derive(Debug, Default)]
pub struct Waits {
    operations: AtomicU64,
    nanos: AtomicU64,
}

impl Waits {
    pub(super) fn note(&self, waited: Duration) {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.nanos.fetch_add(u64::try_from(waited.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// How many operations waited, and how long in all.
    #[must_use]
    pub fn get(&self) -> (u64, Duration) {
        let nanos = self.nanos.load(Ordering::Relaxed);
        (self.operations.load(Ordering::Relaxed), Duration::from_nanos(nanos))
    }
}

/// A volume or a host that has limits.
#[derive(Debug)]
pub struct Account {
    rates: Rates,
    ios: Option<Bucket>,
    bytes: Option<Bucket>,
    /// What waited for these limits, and for those that were here before.
    pub waits: Arc<Waits>,
}

impl Account {
    /// These limits from `now` on, in the place of `before`: that itself where nothing changed.
    #[must_use]
    pub fn follow(rates: Rates, before: Option<&Arc<Self>>, now: Instant) -> Arc<Self> {
        if let Some(before) = before.filter(|before| before.rates == rates) {
            return Arc::clone(before);
        }
        let make = |unit, scale: Option<Scale>, old: Option<&Bucket>| {
            let scale = scale?;
            let bucket = Bucket::new(unit, scale.rate, scale.burst, now);
            Some(match old {
                Some(old) => bucket.not_above(old, now),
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

    pub(super) fn book(&self, cost: Cost, now: Instant) -> Booked {
        let ios = self.ios.as_ref().map(|bucket| bucket.book(1, now));
        let bytes = self.bytes.as_ref().filter(|_| cost.bytes > 0).map(|bucket| bucket.book(cost.bytes, now));
        let ready = ios.iter().chain(&bytes).map(|booking| booking.ready).max();
        Booked { ready: ready.unwrap_or(now), ios, bytes }
    }

    pub(super) fn give_back(&self, booked: Booked, now: Instant) {
        let books = [(&self.ios, booked.ios), (&self.bytes, booked.bytes)];
        for (bucket, booking) in books {
            if let (Some(bucket), Some(booking)) = (bucket, booking) {
                bucket.give_back(booking, now);
            }
        }
    }
}

/// What was booked of an account.
#[derive(Clone, Copy, Debug)]
pub(super) struct Booked {
    pub ready: Instant,
    ios: Option<Booking>,
    bytes: Option<Booking>,
}

/// All limits there are.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// Those of volumes.
    pub volumes: BTreeMap<VolumeId, Arc<Account>>,
    /// Those of hosts; a host with two names is here twice, with one account.
    pub hosts: BTreeMap<InitiatorKey, Arc<Account>>,
}

impl Limits {
    /// Whether nothing is limited.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.hosts.is_empty()
    }
}

/// What an operation takes of limits: itself, and its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub bytes: u64,
}

impl Cost {
    /// What `operation` takes. `None` where it never waits: flushes, reservations and questions.
    pub(super) fn of(operation: &Operation, block: BlockSize) -> Option<Self> {
        data_bytes(operation, block).map(|bytes| Self { bytes })
    }
}

/// How many bytes `operation` reads, writes or compares; to free some takes none. `None` where it does none of these.
pub(crate) fn data_bytes(operation: &Operation, block: BlockSize) -> Option<u64> {
    let of = |range: &BlockRange| range.blocks().saturating_mul(u64::from(block.bytes()));
    match operation {
        Operation::Read { range }
        | Operation::Write { range, .. }
        | Operation::WriteZeroes { range, .. }
        | Operation::Compare { range, .. }
        | Operation::CompareAndWrite { range, .. }
        | Operation::Verify { range } => Some(of(range)),
        Operation::Copy { sources, .. } => {
            Some(sources.iter().fold(0, |sum: u64, range| sum.saturating_add(of(range))))
        }
        // Where it cannot be had from the map alone, it is read and written instead, which is counted then.
        Operation::Unmap { .. } | Operation::CopyFrom { .. } => Some(0),
        // A part of a command that was counted. It takes no place among others, which may wait for the range that another part has.
        Operation::CompareAndWriteWith { .. }
        | Operation::Flush
        | Operation::Allocation { .. }
        | Operation::Usage
        | Operation::Reserve(_)
        | Operation::ReserveNexus(_)
        | Operation::Permit(_)
        | Operation::Settle => None,
    }
}
