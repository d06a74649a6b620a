//! Reservation notices for the hosts of other nodes. The node of the host that caused a notice finds it in the
//! outcome of the operation. All other gateways poll the owner's log.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use ashlar_env::reservation::{HostId, Notice, NoticeKind};
use ashlar_env::sync::WaitList;
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Instant};
use ashlar_peer::{Client, Outgoing, ReplySpace};

use crate::wire::{Cursor, ITEMS_MAX, LIST_REPLY_BYTES_MAX, Reply, Request, decode, encode};
use crate::{BootId, CONTROL, Hosts, Origin};

/// The maximum number of notices that an owner retains.
const RETAINED_MAX: usize = 1 << 16;
/// How long an owner retains a notice. A gateway that starts to watch receives all retained notices.
const RETENTION: Duration = Duration::from_secs(60);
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

/// A notice on its way to the log that gateways watch.
#[derive(Clone, Copy, Debug)]
pub struct LoggedNotice {
    pub(crate) origin: Origin,
    pub(crate) notice: Notice,
}

pub(crate) struct NoticeLog {
    id: u64,
    entries: RefCell<VecDeque<(Instant, Origin, Notice)>>,
    /// The number of notices ever appended.
    end: Cell<u64>,
    appended: WaitList,
}

impl NoticeLog {
    pub fn new(id: u64) -> Self {
        Self { id, entries: RefCell::default(), end: Cell::new(0), appended: WaitList::default() }
    }

    pub fn append(&self, now: Instant, origin: Origin, notice: Notice) {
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
