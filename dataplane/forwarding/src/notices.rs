//! Reservation notices for the hosts of other nodes. The node of the host that caused a notice finds it in the
//! outcome of the operation. All other gateways poll the owner's log. A poll acknowledges the notices before its
//! cursor, and the operation waits for that.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ashlar_env::reservation::{HostId, Notice, NoticeKind};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::before;
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Env, Instant};
use ashlar_peer::{Client, NodeId, Outgoing, ReplySpace};

use crate::wire::{Cursor, ITEMS_MAX, LIST_REPLY_BYTES_MAX, Reply, Request, decode, encode};
use crate::{BootId, CONTROL, Hosts, Origin};

/// The maximum number of notices that an owner retains.
const RETAINED_MAX: usize = 1 << 16;
/// How long an owner retains a notice. A gateway that starts to watch receives all retained notices.
const RETENTION: Duration = Duration::from_secs(60);
/// How long an operation waits for a gateway to acknowledge its notices. It is shorter than a failover.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the notice that stands for a reset of a logical unit. It concerns all hosts, and names none.
pub(crate) fn reset_notice(volume: VolumeId) -> Notice {
    Notice { volume, host: HostId(*b"ASHLAR:unitreset"), kind: NoticeKind::ReservationPreempted }
}

/// Passes a notice from the log to the hosts of this node.
pub(crate) fn deliver(hosts: &dyn Hosts, notice: Notice) {
    if notice == reset_notice(notice.volume) {
        hosts.notify_reset(notice.volume);
    } else {
        hosts.notify(notice);
    }
}

/// The notices of one operation, on their way to the log that gateways watch.
#[derive(Clone, Debug)]
pub struct NoticeBatch {
    pub(crate) origin: Origin,
    pub(crate) notices: Vec<Notice>,
}

pub(crate) struct NoticeLog {
    id: u64,
    entries: RefCell<VecDeque<(Instant, Origin, Notice)>>,
    /// The number of notices ever appended.
    end: Cell<u64>,
    appended: WaitList,
    /// The position that each responsive gateway has acknowledged.
    readers: RefCell<BTreeMap<NodeId, u64>>,
    acknowledged: WaitList,
}

impl NoticeLog {
    pub fn new(id: u64) -> Self {
        let (entries, end, appended, readers, acknowledged) = Default::default();
        Self { id, entries, end, appended, readers, acknowledged }
    }

    /// Appends `batch`, and waits until the other gateways have delivered it. A gateway that takes too long is not
    /// waited for again until its next poll.
    pub async fn publish(&self, clock: &impl Clock, batch: NoticeBatch) {
        let NoticeBatch { origin, notices } = batch;
        notices.into_iter().for_each(|notice| self.append(clock.now(), origin, notice));
        let end = self.end.get();
        let is_current =
            |node: &NodeId, position: u64| position >= end || origin.is_some_and(|it| it.0 == *node);
        let delivered = self
            .acknowledged
            .wait_until(|| self.readers.borrow().iter().all(|(node, position)| is_current(node, *position)));
        if before(clock, clock.now().plus(DELIVERY_TIMEOUT), delivered).await.is_none() {
            self.readers.borrow_mut().retain(|node, position| is_current(node, *position));
            self.acknowledged.notify();
        }
    }

    /// Records that `reader` has delivered the notices before `cursor`.
    pub fn acknowledge(&self, reader: NodeId, cursor: Cursor) {
        self.readers.borrow_mut().insert(reader, self.position(cursor));
        self.acknowledged.notify();
    }

    fn append(&self, now: Instant, origin: Origin, notice: Notice) {
        let mut entries = self.entries.borrow_mut();
        if entries.len() == RETAINED_MAX {
            entries.pop_front();
        }
        entries.push_back((now, origin, notice));
        self.end.set(self.end.get() + 1);
        self.appended.notify();
    }

    fn position(&self, cursor: Cursor) -> u64 {
        if cursor.log == self.id { cursor.next.min(self.end.get()) } else { 0 }
    }

    /// Waits until there are entries from `cursor` on.
    pub async fn wait(&self, cursor: Cursor) {
        self.appended.wait_until(|| self.position(cursor) < self.end.get()).await;
    }

    /// Returns the next notices for `reader`.
    pub fn read(&self, now: Instant, reader: Origin, cursor: Cursor) -> Reply {
        let entries = self.entries.borrow();
        let oldest = self.end.get() - entries.len() as u64;
        let first = self.position(cursor).max(oldest);
        let batch = entries.range((first - oldest) as usize..).take(ITEMS_MAX);
        let cursor = Cursor { log: self.id, next: first + batch.len() as u64 };
        let due = batch.filter(|(at, origin, _)| *origin != reader && now.since(*at) < RETENTION);
        Reply::Notices { cursor, notices: due.map(|entry| entry.2).collect() }
    }
}

/// Passes the notices of the [`Owner`](crate::Owner) behind `client` to `hosts`, each once and in order, across
/// reconnections. Never completes. A gateway runs one per owner, on any one reactor.
pub async fn watch_notices<E: Env>(env: &E, client: &Client<E>, boot: BootId, hosts: &dyn Hosts) {
    let mut position = Cursor::default();
    loop {
        let args = encode(&Request::Watch { boot, cursor: position }).args;
        let request = Outgoing { service: CONTROL, args: &args, payload: &[], deadline: Instant::FAR_FUTURE };
        match client.call(request, ReplySpace::UpTo(LIST_REPLY_BYTES_MAX)).await.ok().and_then(decode) {
            Some(Reply::Notices { cursor, notices }) => {
                position = cursor;
                notices.into_iter().for_each(|notice| deliver(hosts, notice));
            }
            _ => env.sleep_until(env.now().plus(RETRY_INTERVAL)).await,
        }
    }
}
