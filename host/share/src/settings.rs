//! The configuration of a machine, and the times that follow from it.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_attach::{Error, ErrorKind, Result, Transport};
use ashlar_state::SHARE_LEASE_MS;

/// How a machine takes part in shares.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The directory for one subdirectory per mounted share.
    pub directory: PathBuf,
    /// The protocol over which a server connects the volume.
    pub transport: Transport,
    /// The address at which other members reach this machine; by default the one that it uses to reach the cluster.
    pub address: Option<IpAddr>,
    /// The TCP ports for those connections. Each mounted share takes one.
    pub ports: RangeInclusive<u16>,
    /// The time for which this machine, as a server, may ignore a challenge before it loses the share. All other times of a
    /// failover are proportional to it.
    pub lease: Duration,
}

impl Settings {
    /// The default of [`Self::lease`].
    pub const DEFAULT_LEASE: Duration = Duration::from_secs(4);
    /// The default of [`Self::ports`].
    pub const DEFAULT_PORTS: RangeInclusive<u16> = 7100..=7599;

    /// Returns the default settings with this `directory`.
    pub fn new(directory: PathBuf) -> Self {
        let ports = Self::DEFAULT_PORTS;
        let lease = Self::DEFAULT_LEASE;
        Self { directory, transport: Transport::default(), address: None, ports, lease }
    }

    /// Returns the lease in milliseconds, if the cluster accepts it.
    pub(crate) fn lease_ms(&self) -> Result<u32> {
        u32::try_from(self.lease.as_millis()).ok().filter(|ms| SHARE_LEASE_MS.contains(ms)).ok_or_else(|| {
            let cause = format!("it must be from {} to {} ms", SHARE_LEASE_MS.start(), SHARE_LEASE_MS.end());
            Error::new(ErrorKind::Invalid, "use the lease of shares", cause)
        })
    }

    /// Returns the time after which the NFS server frees the locks of a client that has gone silent.
    pub(crate) fn nfs_lease(&self) -> Duration {
        2 * self.nfs_grace()
    }

    /// Returns the time in which the clients of a new NFS server must reclaim their locks. Ganesha looks twice per NFS lease
    /// whether that time is over, so a shorter one would not end sooner.
    pub(crate) fn nfs_grace(&self) -> Duration {
        Duration::from_secs((self.lease * 3 / 2).as_secs())
    }
}
