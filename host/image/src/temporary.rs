//! The cluster objects that exist only during a transfer. The cluster deletes them if this process disappears.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use ashlar_client::{Client, Reply};
use ashlar_state::{ApiErrorKind, Name, Temporaries};
use uuid::Uuid;

use crate::Monitor;
use crate::error::{check_cancelled, io_error};

/// How long the deletion is retried, which covers a failover.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The number of renewals within one lifetime.
const RENEWALS_PER_LIFETIME: u32 = 6;

/// Returns a name that starts with `prefix` and that no other object has.
pub(crate) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{}", &Uuid::new_v4().simple().to_string()[..12])
}

/// A set of [`Temporaries`]. It is renewed in the background, and deleted when it is dropped.
pub(crate) struct Registration<'a> {
    client: &'a Client,
    monitor: &'a dyn Monitor,
    group: String,
    /// The name of the target and of the host, and a part of the names of the volume and of the snapshot.
    pub(crate) tag: String,
    /// True if the volume is to outlive the set.
    pub(crate) keeps_volume: bool,
    /// Stops the renewals when it is dropped.
    _renewals: mpsc::Sender<()>,
}

impl<'a> Registration<'a> {
    /// Registers a set for a transfer of `kind`, such as "import", in `group`.
    pub(crate) fn new(
        client: &'a Client,
        group: &Name,
        kind: &str,
        lifetime: Duration,
        monitor: &'a dyn Monitor,
    ) -> Reply<Self> {
        check_cancelled(monitor)?;
        let tag = unique_name(&format!("{}{kind}", Temporaries::tag_prefix(group)));
        let group = group.to_string();
        client.begin_temporaries(&group, &tag, lifetime.as_secs().try_into().unwrap_or(u32::MAX))?;
        let (sender, stopped) = mpsc::channel();
        let renew = {
            let client = client.clone();
            let group = group.clone();
            let tag = tag.clone();
            move || {
                while stopped.recv_timeout(lifetime / RENEWALS_PER_LIFETIME) == Err(RecvTimeoutError::Timeout)
                {
                    // If the set expires, the transfer loses its target and fails.
                    let _ = client.renew_temporaries(&group, &tag, None);
                }
            }
        };
        let registration = Self { client, monitor, group, tag, keeps_volume: false, _renewals: sender };
        std::thread::Builder::new().spawn(renew).map_err(|cause| io_error("start a thread", cause))?;
        Ok(registration)
    }

    /// Checks that a copy of `bytes` into the volume leaves the space that is reserved for hosts.
    pub(crate) fn admit_copy(&self, bytes: u64) -> Reply<()> {
        match self.client.renew_temporaries(&self.group, &self.tag, Some(bytes)) {
            Err(error) if matches!(error.detail.kind, ApiErrorKind::NoSpace | ApiErrorKind::Forbidden) => {
                Err(error)
            }
            // The copy survives an outage of the API, as during a failover.
            _ => Ok(()),
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        while let Err(error) = self.client.end_temporaries(&self.group, &self.tag, self.keeps_volume) {
            let is_transient =
                matches!(error.detail.kind, ApiErrorKind::Unavailable | ApiErrorKind::Conflict);
            if !is_transient || Instant::now() >= deadline {
                let tag = &self.tag;
                let cause = &error.detail.cause;
                return self
                    .monitor
                    .warn(format!("the cluster will delete the objects named after {tag} later ({cause})"));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}
