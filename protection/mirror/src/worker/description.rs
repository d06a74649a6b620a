//! Keeps a replica's copy of the labels, targets and hosts of its primary current.

use ashlar_state::{ApiErrorKind, ExportChange, GroupDescription, Labels, Reason};

use super::Worker;
use crate::service::failed_step;
use crate::wire::{Request, Response, invalid_response};

/// The longest time between two fetches. Every transfer starts with one too.
const REFRESH_INTERVAL_MS: u64 = 30_000;

impl Worker<'_> {
    /// Fetches the description if a transfer is about to start, or the last one is old.
    pub(super) async fn refresh_description(&mut self, is_transfer: bool) -> Result<(), Reason> {
        let now_ms = self.service.runtime.now_ms();
        if !is_transfer && self.described_ms.is_some_and(|then| then.abs_diff(now_ms) < REFRESH_INTERVAL_MS) {
            return Ok(());
        }
        self.described_ms = Some(now_ms);
        let mut labels = self.service.labels_of(self.group);
        match self.fetch_description(&mut labels).await {
            Ok(()) => Ok(()),
            // A point that arrives promises the targets and hosts of its time.
            Err(reason) if reason.kind == ApiErrorKind::Unavailable && is_transfer => Err(reason),
            Err(reason) if reason.kind == ApiErrorKind::Unavailable => Ok(()),
            // A lasting problem must not stop the data.
            Err(reason) => {
                self.store_description(GroupDescription { labels, exports: Err(reason.cause) }).await
            }
        }
    }

    /// Sets `labels` even if the rest cannot be stored.
    async fn fetch_description(&self, labels: &mut Labels) -> Result<(), Reason> {
        let request = Request::Description { id: self.own.id };
        let Response::Description(description) = self.service.remotes.call(&self.own.remote, request).await?
        else {
            return Err(invalid_response());
        };
        labels.clone_from(&description.labels);
        self.store_description(*description).await
    }

    /// Commits `description` if it changes anything.
    async fn store_description(&self, description: GroupDescription) -> Result<(), Reason> {
        let state = self.service.control.state();
        let record = state.mirrors().exports_of(self.group);
        let stored = record.and_then(|it| it.copy.as_ref());
        let failure = record.and_then(|it| it.failure.as_ref());
        let is_current = match &description.exports {
            Ok(copy) => {
                let stored = stored.map(|it| it.revealed(self.service.control.keys())).transpose();
                failure.is_none() && stored.is_ok_and(|stored| stored == *copy)
            }
            Err(cause) => failure == Some(cause),
        };
        if is_current && self.service.labels_of(self.group) == description.labels {
            return Ok(());
        }
        let change = ExportChange::Receive { epoch: self.own.epoch, description: Box::new(description) };
        self.service.change_exports(self.group, change).await.map_err(failed_step)
    }
}
