//! Shares the API's connections so that no group of clients can shut out the others.
//!
//! When all slots are taken, a new connection evicts one that waits for its client: the oldest of the address
//! that has the most. Requests in progress are never evicted. Those with a known token may take only 3/4 of the
//! slots, and all others a further 1/8; status and health checks are exempt. The tokens of a project
//! together get its [`share`] of those 3/4, whatever they ask for.
//!
//! An evicted connection gets an answer only if its request has begun, and a burst of busy clients looks like a flood at first. New connections
//! therefore wait in the listen backlog, and eviction begins only once an idle one has waited too long, or they have while
//! hardly any authenticated client was served.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::error::HttpError;
use ashlar_env::share;
use ashlar_state::{ApiError, ApiErrorKind, ProjectName};

/// How long a connection may wait for its client before it can be evicted.
const GRACE: Duration = Duration::from_millis(50);

/// How long connections may queue for a slot, or one may wait for its client, before any is evicted.
const EVICTION_DELAY: Duration = Duration::from_secs(2);

/// Paths that are answered within seconds, however busy the node is.
const ALWAYS_SERVED: [&str; 4] = ["/healthz", "/readyz", "/metrics", "/v1/status"];

/// The connections of one server.
pub(super) struct Slots {
    capacity: usize,
    table: Mutex<Table>,
    freed: Notify,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    next_id: u64,
    /// The authenticated connections that have ended since `turned_over_at`.
    served: usize,
    /// When authenticated clients had last freed a quarter of the slots. No flood can bring that about.
    turned_over_at: Option<Instant>,
}

impl Table {
    /// Returns the connection to evict next, and since when it has waited.
    fn victim(&self) -> Option<(Instant, &Entry)> {
        let waiting = self.entries.values().filter_map(|entry| Some((entry.waiting_since?, entry)));
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (_, entry) in waiting.clone() {
            *counts.entry(entry.address).or_default() += 1;
        }
        waiting.min_by_key(|(since, entry)| (Reverse(counts[&entry.address]), *since))
    }
}

/// The sender of a request. Each kind has its own share of the slots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Anonymous,
    Authenticated,
}

struct Entry {
    address: IpAddr,
    /// The sender of the latest request.
    sender: Sender,
    /// The project to which the token of that request is confined.
    project: Option<ProjectName>,
    /// Since when the connection has waited for its client; `None` while the node works on a request.
    waiting_since: Option<Instant>,
    evict: Arc<Notify>,
}

/// One connection's slot, freed on drop. Each request carries it as an `Arc<Slot>` extension.
pub(super) struct Slot {
    slots: Arc<Slots>,
    id: u64,
    evict: Arc<Notify>,
    closing: Notify,
}

impl Slots {
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, table: Mutex::default(), freed: Notify::new() })
    }

    /// Waits for a slot, and evicts a connection if none is free. `queued_since` is when the listen backlog was last
    /// empty. Only one task may call this at a time.
    pub async fn acquire(self: &Arc<Self>, address: IpAddr, queued_since: Instant) -> Slot {
        loop {
            let retry_at = {
                let mut table = self.lock();
                let now = Instant::now();
                if table.entries.len() < self.capacity {
                    let id = table.next_id;
                    let evict = Arc::new(Notify::new());
                    table.next_id += 1;
                    let sender = Sender::Anonymous;
                    let waiting_since = Some(now);
                    table.entries.insert(
                        id,
                        Entry { address, sender, project: None, waiting_since, evict: Arc::clone(&evict) },
                    );
                    return Slot { slots: Arc::clone(self), id, evict, closing: Notify::new() };
                }
                let queued_since = table.turned_over_at.map_or(queued_since, |at| at.max(queued_since));
                match table.victim() {
                    Some((since, _)) if now < since + GRACE => since + GRACE,
                    Some((since, _)) if now < since.min(queued_since) + EVICTION_DELAY => now + GRACE,
                    Some((_, entry)) => {
                        entry.evict.notify_one();
                        now + GRACE
                    }
                    None => now + GRACE,
                }
            };
            let _ = tokio::time::timeout_at(retry_at, self.freed.notified()).await;
        }
    }

    /// Waits until all connections have ended.
    pub async fn drained(&self) {
        while !self.lock().entries.is_empty() {
            self.freed.notified().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("no panic while held")
    }
}

impl Slot {
    /// Records the project for which [`Self::begin_work`] counts the request that has arrived.
    pub fn set_project(&self, project: Option<ProjectName>) {
        self.slots.lock().entries.entry(self.id).and_modify(|entry| entry.project = project);
    }

    /// Protects the connection from eviction while the node works on the request `what` for `path`.
    ///
    /// # Errors
    /// 503 if too many requests are in progress.
    pub fn begin_work(&self, what: &str, path: &str, sender: Sender) -> Result<(), HttpError> {
        let mut table = self.slots.lock();
        let same_kind = table.entries.values().filter(|entry| entry.sender == sender);
        let working = same_kind.filter(|entry| entry.waiting_since.is_none()).count();
        let working_max = match sender {
            Sender::Anonymous => self.slots.capacity.div_ceil(8),
            Sender::Authenticated => self.slots.capacity * 3 / 4,
        };
        let project = &table.entries[&self.id].project;
        let of_project =
            table.entries.values().filter(|entry| project.is_some() && entry.project == *project);
        let held = of_project.filter(|entry| entry.waiting_since.is_none()).count();
        let cause = if working >= working_max && !ALWAYS_SERVED.contains(&path) {
            Some(format!("the API is overloaded: {working} requests are in progress"))
        } else if held > 0 && !share::fits(held, 1, working_max.saturating_sub(working)) {
            Some(format!(
                "the token's project has {held} requests in progress, which is its share of the API"
            ))
        } else {
            None
        };
        if let Some(cause) = cause {
            let error = ApiError::new(ApiErrorKind::Unavailable, what, cause);
            return Err(error.hint("retry later, with fewer requests at a time").into());
        }
        table.entries.entry(self.id).and_modify(|entry| (entry.waiting_since, entry.sender) = (None, sender));
        Ok(())
    }

    /// Marks the connection as waiting for its client, to send or to read.
    pub fn await_client(&self) {
        self.slots
            .lock()
            .entries
            .entry(self.id)
            .and_modify(|entry| entry.waiting_since = Some(Instant::now()));
    }

    /// Returns true if no slot is free.
    pub fn is_contended(&self) -> bool {
        self.slots.lock().entries.len() >= self.slots.capacity
    }

    /// Completes when the connection must be closed in favour of a new one. Poll the connection first.
    pub async fn evicted(&self) {
        loop {
            self.evict.notified().await;
            // On a busy server, the request may have arrived without having been read.
            tokio::task::yield_now().await;
            if self.slots.lock().entries[&self.id].waiting_since.is_some_and(|since| since.elapsed() >= GRACE)
            {
                return self.closing.notify_one();
            }
        }
    }

    /// Completes after [`Self::evicted`], with the answer to the request `what`, whose body has not arrived.
    pub async fn refusal(&self, what: &str) -> HttpError {
        self.closing.notified().await;
        let cause = "the API is overloaded, and the body of the request has not arrived";
        let error = ApiError::new(ApiErrorKind::Unavailable, what, cause);
        error.hint("retry later, with fewer requests at a time").into()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.slots.lock();
        if table.entries.remove(&self.id).is_some_and(|entry| entry.sender == Sender::Authenticated) {
            table.served += 1;
            if table.served * 4 >= self.slots.capacity {
                (table.served, table.turned_over_at) = (0, Some(Instant::now()));
            }
        }
        self.slots.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn acquire(slots: &Arc<Slots>, address: IpAddr) -> Slot {
        slots.acquire(address, Instant::now()).await
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_promptly_only_while_connections_have_queued_for_long() {
        let (slots, queued_since) = (Slots::new(1), Instant::now());
        for delay in [EVICTION_DELAY, GRACE, GRACE] {
            let (idle, began) = (acquire(&slots, CLIENT).await, Instant::now());
            tokio::select! {
                _ = slots.acquire(CLIENT, queued_since) => panic!("there are more connections than slots"),
                () = idle.evicted() => assert!((delay..=delay + GRACE).contains(&began.elapsed())),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_burst_of_authenticated_clients_is_no_flood() {
        let (slots, queued_since) = (Slots::new(1), Instant::now());
        tokio::time::sleep(2 * EVICTION_DELAY).await;
        acquire(&slots, CLIENT).await.begin_work("test", "/healthz", Sender::Authenticated).unwrap();
        let (slow, began) = (acquire(&slots, CLIENT).await, Instant::now());
        tokio::select! {
            _ = slots.acquire(CLIENT, queued_since) => panic!("there are more connections than slots"),
            () = slow.evicted() => assert!(began.elapsed() >= EVICTION_DELAY),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_the_longest_idle_connection_and_never_a_busy_one() {
        let slots = Slots::new(3);
        let (working, recent, idle) =
            (acquire(&slots, CLIENT).await, acquire(&slots, CLIENT).await, acquire(&slots, CLIENT).await);
        working.begin_work("test", "/v1/volumes", Sender::Authenticated).unwrap();
        tokio::time::sleep(GRACE / 2).await;
        recent.await_client();
        let start = Instant::now();
        tokio::select! {
            biased;
            () = working.evicted() => panic!("a request in progress was evicted"),
            () = recent.evicted() => panic!("a more recent connection was evicted"),
            _ = acquire(&slots, CLIENT) => panic!("there are more connections than slots"),
            () = idle.evicted() => assert!(start.elapsed() >= GRACE / 2),
        }
        drop(idle);
        assert!(acquire(&slots, CLIENT).await.is_contended());
    }

    #[tokio::test]
    async fn slow_requests_leave_slots_for_health_checks() {
        let slots = Slots::new(4);
        let mut taken = Vec::new();
        for _ in 0..3 {
            taken.push(acquire(&slots, CLIENT).await);
            taken.last().unwrap().begin_work("test", "/v1/volumes", Sender::Authenticated).unwrap();
        }
        let last = acquire(&slots, CLIENT).await;
        assert!(last.begin_work("test", "/v1/volumes", Sender::Authenticated).is_err());
        assert!(last.begin_work("test", "/healthz", Sender::Authenticated).is_ok());
    }

    #[tokio::test]
    async fn anonymous_requests_do_not_use_the_share_of_authenticated_ones() {
        let slots = Slots::new(8);
        let mut flood = Vec::new();
        for _ in 0..7 {
            flood.push(acquire(&slots, CLIENT).await);
            flood.last().unwrap().begin_work("test", "/healthz", Sender::Anonymous).unwrap();
        }
        let last = acquire(&slots, CLIENT).await;
        assert!(last.begin_work("test", "/v1/volumes", Sender::Anonymous).is_err());
        assert!(last.begin_work("test", "/v1/volumes", Sender::Authenticated).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_evicts_its_own_connections() {
        let (slots, attacker) = (Slots::new(3), IpAddr::from([127, 0, 0, 2]));
        let distant = acquire(&slots, CLIENT).await;
        tokio::time::sleep(GRACE).await;
        let flood = [acquire(&slots, attacker).await, acquire(&slots, attacker).await];
        tokio::select! {
            biased;
            () = distant.evicted() => panic!("a connection of another address was evicted"),
            _ = acquire(&slots, attacker) => panic!("there are more connections than slots"),
            () = flood[0].evicted() => {}
        }
    }
}
