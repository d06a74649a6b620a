//! Compare-and-swap on a store that offers none: a value as a directory of objects that are written only once.
//!
//! This is Paxos with the store as its only acceptor. The protocol needs neither conditional writes, nor deletions, nor
//! clocks. It does need listings that show every completed write. `docs/design/backup.md` explains why it is safe.

use std::time::Duration;

use futures_util::future::try_join_all;
use object_store::path::Path;
use tokio::time::Instant;
use uuid::Uuid;

use crate::error::{Error, Result, if_intact};
use crate::store::{CONCURRENT_DELETES, Store};

/// Maximum number of times that a reader or a writer starts again because of other writers.
pub(crate) const CONFLICTS_MAX: u32 = 32;
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Maximum number of obsolete objects that one change deletes.
const OBSOLETE_MAX: usize = 1 << 16;

/// The name of a claim or a version. The order of the values is also that of the names in a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    sequence: u64,
    writer: Uuid,
    is_version: bool,
}

impl Ballot {
    fn name(self) -> String {
        let extension = if self.is_version { "version" } else { "claim" };
        format!("{:020}-{}.{extension}", self.sequence, self.writer.simple())
    }

    /// Returns `None` for a foreign object.
    fn parse(name: &str) -> Option<Self> {
        let (sequence, rest) = name.split_once('-')?;
        let (writer, extension) = rest.split_once('.')?;
        let is_version = extension == "version";
        let ballot = Self { sequence: sequence.parse().ok()?, writer: writer.parse().ok()?, is_version };
        (ballot.name() == name).then_some(ballot)
    }
}

/// What one listing of a register has shown.
#[derive(Default)]
pub(crate) struct Observation {
    /// The highest claim or version.
    highest: Option<Ballot>,
    /// The highest version.
    version: Option<Ballot>,
    /// Up to [`OBSOLETE_MAX`] claims and versions.
    listed: Vec<Ballot>,
}

impl Observation {
    /// Returns true if the register had a value, even a corrupt one.
    pub fn has_version(&self) -> bool {
        self.version.is_some()
    }
}

/// A value that any number of processes can change atomically.
pub(crate) struct Register<'a> {
    pub store: &'a Store,
    pub directory: Path,
}

impl Register<'_> {
    /// Returns the newest value, or `None` if there is none or it is unreadable. The value includes every completed
    /// change. Until it is [confirmed](Self::confirm), it may also include a change that will never complete.
    pub async fn read(&self, bytes_max: u64) -> Result<(Option<Vec<u8>>, Observation)> {
        let mut unreadable = None;
        for _ in 0..CONFLICTS_MAX {
            let seen = self.observe().await?;
            let Some(version) = seen.version.filter(|it| Some(*it) != unreadable) else {
                return Ok((None, seen));
            };
            match if_intact(self.store.get(&self.path(version), bytes_max).await)?.flatten() {
                Some(bytes) => return Ok((Some(bytes), seen)),
                // The writer of a newer version may have deleted this one.
                None => unreadable = Some(version),
            }
        }
        Err(self.contended())
    }

    /// Returns true if the version of `seen` is still the newest, and all later versions will derive from it.
    pub async fn confirm(&self, seen: &Observation) -> Result<bool> {
        let Some(version) = seen.version.filter(|_| seen.version == seen.highest) else { return Ok(false) };
        let _lock = self.store.lock(&self.directory).await?;
        self.conclude(version).await
    }

    /// Stores `bytes` if the version of `seen` is still the newest. Returns false if another writer has interfered. That
    /// writer may or may not build on `bytes`.
    pub async fn swap(&self, seen: &Observation, bytes: Vec<u8>) -> Result<bool> {
        let sequence = seen.highest.map_or(0, |it| it.sequence).checked_add(1);
        let sequence =
            sequence.ok_or_else(|| Error::corrupt(&self.directory, "has a forged version number"))?;
        let claim = Ballot { sequence, writer: Uuid::new_v4(), is_version: false };
        self.store.put(&self.path(claim), Vec::new()).await?;
        let _lock = self.store.lock(&self.directory).await?;
        if self.observe_if_highest(claim).await?.is_none_or(|now| now.version != seen.version) {
            return Ok(false);
        }
        let version = Ballot { is_version: true, ..claim };
        self.store.put(&self.path(version), bytes).await?;
        self.conclude(version).await
    }

    /// Returns the error for a caller that has had [`CONFLICTS_MAX`] conflicts.
    pub fn contended(&self) -> Error {
        Error::Unavailable(format!("other jobs keep changing {}", self.directory))
    }

    /// Returns true if no writer has outbid the stored `version`, and then deletes its predecessors.
    async fn conclude(&self, version: Ballot) -> Result<bool> {
        let Some(seen) = self.observe_if_highest(version).await? else { return Ok(false) };
        let obsolete: Vec<Path> =
            seen.listed.into_iter().filter(|it| *it < version).map(|it| self.path(it)).collect();
        for paths in obsolete.chunks(CONCURRENT_DELETES) {
            let deletions: Vec<_> = paths.iter().map(|path| self.store.discard(path)).collect();
            // The next writer that can delete removes the rest.
            if try_join_all(deletions).await.is_err() {
                break;
            }
        }
        Ok(true)
    }

    /// Lists the register, which is known to have had `ballot`. Returns `None` if there is a higher ballot.
    async fn observe_if_highest(&self, ballot: Ballot) -> Result<Option<Observation>> {
        let seen = self.observe().await?;
        if seen.highest < Some(ballot) {
            return Err(Error::invalid(
                "the store does not list an object that it has just stored; backups need strongly consistent listings",
            ));
        }
        Ok((seen.highest == Some(ballot)).then_some(seen))
    }

    async fn observe(&self) -> Result<Observation> {
        let mut seen = Observation::default();
        let mut objects = self.store.list(&self.directory);
        while let Some(object) = objects.next().await? {
            let ballot = Ballot::parse(object.location.filename().unwrap_or_default());
            let ballot = ballot.filter(|it| self.path(*it) == object.location);
            seen.highest = seen.highest.max(ballot);
            seen.version = seen.version.max(ballot.filter(|it| it.is_version));
            if seen.listed.len() < OBSOLETE_MAX {
                seen.listed.extend(ballot);
            }
        }
        Ok(seen)
    }

    fn path(&self, ballot: Ballot) -> Path {
        self.directory.clone().join(ballot.name())
    }
}

/// Waits for a random time after a failed swap that `began` then. Writers that outbid each other all fail, so the time
/// grows with both the latency of the store and the number of earlier `conflicts`.
pub(crate) async fn back_off(began: Instant, conflicts: u32) {
    let longest = (began.elapsed() * 2 * (conflicts + 1)).min(BACKOFF_MAX);
    tokio::time::sleep(longest * u32::from(Uuid::new_v4().as_bytes()[0]) / 255).await;
}
