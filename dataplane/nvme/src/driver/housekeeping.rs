//! Admin work that runs concurrently with I/O: asynchronous events, health, namespace changes and queue
//! resets.

use std::time::Duration;

use ashlar_env::Instant;

use super::Driver;
use super::admin::{Purpose, Query};
use super::types::Event;
use crate::PAGE_BYTES;
use crate::command::{Entry, admin, log};
use crate::completion::Completion;
use crate::layout::Layout;
use crate::platform::Platform;
use crate::smart::Health;
use crate::status::Status;

/// Minimum interval between asynchronous events, so that an event storm cannot monopolise the thread.
const EVENT_INTERVAL_MIN: Duration = Duration::from_millis(20);

impl Driver {
    /// Sends the next admin command that is due. Returns true if one was sent.
    pub(super) fn run_housekeeping<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        if self.recreate_queues(platform, now) {
            return true;
        }
        if self.queries.is_empty()
            && !self.events_unsupported
            && now >= self.next_event_at
            && !self.admin.awaits_event()
        {
            return self.admin.send(
                platform,
                Purpose::Event,
                Entry::new(admin::ASYNC_EVENT),
                Instant::FAR_FUTURE,
            );
        }
        if self.admin.is_busy() {
            return false;
        }
        let Some(query) = self.queries.pop_front() else { return false };
        let page = platform.control_bus(Layout::LOG);
        // The dword count is 0's based. Reading a log page unmasks its event type.
        let get_log = |page_id: u32, bytes: u32| {
            let dwords = bytes / 4 - 1;
            Entry::new(admin::GET_LOG).namespace(u32::MAX).prps(page, 0).dword(10, page_id | dwords << 16)
        };
        let entry = match query {
            Query::Smart => get_log(log::SMART, 512),
            Query::Errors => get_log(log::ERRORS, 64),
            Query::Changed => get_log(log::CHANGED_NAMESPACES, PAGE_BYTES as u32),
            Query::Namespace(index) => {
                let Some(namespace) = self.namespaces.get(index) else { return false };
                Entry::new(admin::IDENTIFY).namespace(namespace.nsid).prps(page, 0)
            }
        };
        let deadline = now.plus(self.config.admin_timeout);
        let sent = self.admin.send(platform, Purpose::Query(query), entry, deadline);
        self.deadline_check_at = self.deadline_check_at.min(deadline);
        sent
    }

    /// Schedules a read of the SMART log. The result arrives as an [`Event::Health`].
    pub fn request_health(&mut self) {
        self.enqueue_query(Query::Smart);
    }

    fn enqueue_query(&mut self, query: Query) {
        if !self.queries.contains(&query) {
            self.queries.push_back(query);
        }
    }

    pub(super) fn query_done<P: Platform>(&mut self, platform: &mut P, query: Query, status: Status) {
        match query {
            Query::Smart if status.is_success() => {
                let mut page = [0; PAGE_BYTES];
                platform.load(Layout::LOG, &mut page);
                self.emit(Event::Health(Box::new(Health::parse(&page))));
            }
            Query::Smart | Query::Errors => {}
            // There are few namespaces, so ignore the list's contents and identify them all again.
            Query::Changed => {
                (0..self.namespaces.len()).for_each(|index| self.enqueue_query(Query::Namespace(index)))
            }
            Query::Namespace(index) => {
                self.refresh_namespace(platform, index, status.is_success(), Layout::LOG)
            }
        }
    }

    /// Handles an asynchronous event (Base 2.0, 5.2) and schedules the log page read that unmasks the next.
    pub(super) fn async_event_done(&mut self, now: Instant, completion: Completion) {
        self.next_event_at = now.plus(EVENT_INTERVAL_MIN);
        if !completion.status.is_success() {
            self.events_unsupported = true;
            return;
        }
        let kind = (completion.result & 7) as u8;
        let information = (completion.result >> 8) as u8;
        self.emit(Event::Asynchronous { kind, information });
        match (kind, information) {
            (0, _) => self.enqueue_query(Query::Errors),
            (1, _) => self.enqueue_query(Query::Smart),
            (2, 0) => self.enqueue_query(Query::Changed),
            _ => {}
        }
    }
}
