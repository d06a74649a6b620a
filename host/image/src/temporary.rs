//! The cluster objects that exist only during a transfer.

use std::time::{Duration, Instant};

use ashlar_client::{Client, Reply};
use ashlar_state::ApiErrorKind;
use uuid::Uuid;

use crate::Monitor;
use crate::error::check_cancelled;

/// How long deletions are retried, which covers a failover.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a name that starts with `prefix` and that no other object has.
pub(crate) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{}", &Uuid::new_v4().simple().to_string()[..12])
}

/// The type of a temporary object.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Host,
    Snapshot,
    Target,
    Volume,
}

struct Object {
    kind: Kind,
    name: String,
    /// False if the outcome of its creation is unknown, so that it may still appear.
    is_confirmed: bool,
}

impl Object {
    fn delete(&self, client: &Client) -> Reply<()> {
        match self.kind {
            Kind::Host => client.delete_host(&self.name),
            Kind::Snapshot => client.delete_snapshot(&self.name),
            Kind::Target => client.delete_target(&self.name, true),
            Kind::Volume => client.delete_volume(&self.name),
        }
    }

    fn delete_command(&self) -> String {
        let verb = match self.kind {
            Kind::Host => "host remove",
            Kind::Snapshot => "snapshot delete",
            Kind::Target => "target delete --force",
            Kind::Volume => "volume delete",
        };
        format!("ashlar {verb} {}", self.name)
    }
}

/// Deletes its objects in reverse order when dropped, and warns of those that remain.
pub(crate) struct Temporaries<'a> {
    client: &'a Client,
    monitor: &'a dyn Monitor,
    objects: Vec<Object>,
}

impl<'a> Temporaries<'a> {
    pub(crate) fn new(client: &'a Client, monitor: &'a dyn Monitor) -> Self {
        Self { client, monitor, objects: Vec::new() }
    }

    /// Creates an object with `request`, and takes ownership of it unless the request certainly failed.
    pub(crate) fn create<T>(
        &mut self,
        kind: Kind,
        name: &str,
        request: impl FnOnce() -> Reply<T>,
    ) -> Reply<T> {
        check_cancelled(self.monitor)?;
        let reply = request();
        if reply.as_ref().err().is_none_or(|error| error.outcome_unknown) {
            self.objects.push(Object { kind, name: name.into(), is_confirmed: reply.is_ok() });
        }
        reply
    }

    /// Leaves the objects in the cluster.
    pub(crate) fn persist(mut self) {
        self.objects.clear();
    }
}

impl Drop for Temporaries<'_> {
    fn drop(&mut self) {
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        for object in self.objects.iter().rev() {
            while let Err(error) = object.delete(self.client) {
                match error.detail.kind {
                    ApiErrorKind::NotFound if object.is_confirmed => break,
                    ApiErrorKind::NotFound | ApiErrorKind::Unavailable | ApiErrorKind::Conflict
                        if Instant::now() < deadline =>
                    {
                        std::thread::sleep(RETRY_INTERVAL)
                    }
                    _ => {
                        let (cause, command) = (&error.detail.cause, object.delete_command());
                        self.monitor
                            .warn(format!("a temporary object may remain ({cause}); run `{command}`"));
                        break;
                    }
                }
            }
        }
    }
}
