//! Timing and size parameters.

use std::time::Duration;

use crate::wire::CHUNK_BYTES_MAX;

/// The period of the timer. All timeouts are rounded up to it.
pub const TICK: Duration = Duration::from_millis(50);
/// Ticks between heartbeats.
pub const HEARTBEAT_TICKS: usize = 2;
/// Ticks without a leader before a voter grants votes, and without a quorum before a leader steps down.
pub const ELECTION_TICKS: usize = 8;
/// The number of consecutive ticks over which the election timeouts of the voters are spread.
pub const ELECTION_TURNS: usize = 6;

// The lease parameters are constants, because safety requires that all nodes agree on them.

/// How long a voter honors a grant, on its own clock.
pub const LEASE_PERIOD: Duration = Duration::from_millis(1200);
/// How long a holder uses a grant, on its own clock. Each clock may run 5 % fast or slow, so this is at most
/// `LEASE_PERIOD` * 0.95 / 1.05.
pub const LEASE_VALIDITY: Duration = Duration::from_millis(1080);
/// Ticks between lease requests.
pub const RENEW_TICKS: u64 = 3;

const _: () = assert!(LEASE_VALIDITY.as_millis() * 105 <= LEASE_PERIOD.as_millis() * 95);

/// Parameters of one node. They may differ between nodes.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time after which a proposal or a read ends without a result. Default: 5 s.
    pub request_timeout: Duration,
    /// The minimum number of log bytes between snapshots. The interval is also at least the size of the last
    /// snapshot, which bounds write amplification. Default: 16 MiB.
    pub snapshot_interval_bytes: u64,
    /// The number of entries that compaction leaves in memory for slow followers. Default: 1024.
    pub retained_entries: u64,
    /// The size of a snapshot chunk, in frames and in the store. Default and maximum: 1 MiB.
    pub chunk_bytes: usize,
    /// The size of the largest snapshot that this node accepts from a leader. Default: 1 GiB.
    pub snapshot_bytes_max: u64,
    /// A deliberate bug, to test the simulation.
    #[cfg(feature = "testing")]
    pub planted: Option<Bug>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            request_timeout: Duration::from_secs(5),
            snapshot_interval_bytes: 16 << 20,
            retained_entries: 1024,
            chunk_bytes: CHUNK_BYTES_MAX,
            snapshot_bytes_max: 1 << 30,
            #[cfg(feature = "testing")]
            planted: None,
        }
    }
}

/// A parameter is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid consensus configuration: {0}")]
pub struct ConfigError(&'static str);

impl Config {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        if !(1..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes) {
            return Err(ConfigError("chunk_bytes must be between 1 byte and 1 MiB"));
        }
        if self.request_timeout < TICK {
            return Err(ConfigError("request_timeout must be at least 50 ms"));
        }
        Ok(())
    }

    pub(crate) fn planted(&self) -> Planted {
        #[cfg(feature = "testing")]
        return Planted(self.planted);
        #[cfg(not(feature = "testing"))]
        Planted(None)
    }
}

/// A deliberate bug that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Messages do not wait for the write that they depend on.
    SendBeforePersist,
    /// A retried proposal is applied again.
    NoDeduplication,
    /// A snapshot does not restore the deduplication table.
    SnapshotForgetsSessions,
    /// A leader answers reads without confirming its leadership.
    ReadWithoutQuorum,
    /// A lease is timed from the receipt of the grant.
    LeaseFromReceipt,
    /// A voter reports a revoked lease as expired without waiting for its last grant to expire.
    NoExpiryWait,
    /// A restarted voter does not wait one lease period.
    NoWaitAfterRestart,
    /// A voter does not wait one lease period after a change of voters.
    NoWaitAfterVoterChange,
    /// A candidate ignores the votes that arrive after its election timeout.
    LateVotesAreLost,
    /// A former sole member does not wait until its unlimited lease is out of use.
    UnlimitedLeaseIgnored,
    /// A leader follows a rejection that is older than the follower's latest acknowledgement.
    LateRejectionRewinds,
    /// A new leader replicates to a leaving node before it knows whether that node was removed.
    NewLeaderSendsToRemoved,
}

/// The enabled bug. Always none without the `testing` feature.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planted(Option<Bug>);

impl Planted {
    pub fn is(self, bug: Bug) -> bool {
        cfg!(feature = "testing") && self.0 == Some(bug)
    }
}
