//! Reservation notices for the hosts of other nodes. The node of the host that caused a notice finds it in the
//! outcome of the operation. The owner sends it to all other gateways, and the operation waits for their replies.
//!
//! Notices are rare, so a gateway and an owner need no connection for them in between.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::reservation::{HostId, Notice, NoticeKind};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Instant};
use ashlar_peer::{Client, NodeId, Outgoing, ReplySpace};

use crate::wire::{Cursor, Encoded, ITEMS_MAX, Request, encode};
use crate::{CONTROL, Hosts, Origin};

/// The maximum number of notices that an owner retains.
const RETAINED_MAX: usize = 1 << 16;
/// How long an owner keeps trying to deliver a notice.
const RETENTION: Duration = Duration::from_secs(60);
/// How long an operation waits for a gateway to acknowledge its notices. It is shorter than a failover.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the connection to a gateway outlasts a notice. That covers a burst, such as the fencing of a host on many volumes.
/// Each notice goes to all gateways, and an open connection costs keepalives and probes.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(2);

/// The other nodes whose hosts may use the volumes of an owner.
pub trait Gateways<E>: 'static {
    /// Returns the present gateways, without the owner's own node.
    fn nodes(&self) -> BTreeSet<NodeId>;

    /// Returns a client for one [`Owner`](crate::Owner) of `node`, which must be the same on every call.
    fn connect(&self, node: NodeId) -> Option<Rc<Client<E>>>;
}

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

/// The notices of one operation, on their way to the node's log.
#[derive(Clone, Debug)]
pub struct NoticeBatch {
    pub(crate) origin: Origin,
    pub(crate) notices: Vec<Notice>,
}

/// The notices of an owner, and the progress of their delivery to each gateway.
pub(crate) struct NoticeLog<E> {
    env: E,
    id: u64,
    gateways: OnceCell<Box<dyn Gateways<E>>>,
    /// Each notice with its time, and with the gateway that has it already.
    entries: RefCell<VecDeque<(Instant, Option<NodeId>, Notice)>>,
    /// The number of notices ever appended.
    end: Cell<u64>,
    recipients: RefCell<BTreeMap<NodeId, Rc<Recipient<E>>>>,
    advanced: WaitList,
}

/// One gateway. A task sends notices to it exactly while `position` is before the end of the log.
struct Recipient<E> {
    node: NodeId,
    client: Rc<Client<E>>,
    /// The gateway has acknowledged the notices before this position, unless they have expired or are not meant for it.
    position: Cell<u64>,
    /// True from a timeout of an operation until the gateway's next reply. No operation waits for a silent gateway.
    is_silent: Cell<bool>,
}

impl<E: Env> NoticeLog<E> {
    pub fn new(env: E) -> Rc<Self> {
        let (gateways, entries, end, recipients, advanced) = Default::default();
        Rc::new(Self { id: env.random_u64(), env, gateways, entries, end, recipients, advanced })
    }

    pub fn set_gateways(&self, gateways: impl Gateways<E>) {
        self.gateways.get_or_init(|| Box::new(gateways));
    }

    /// Sends `batch` to the gateways, and waits up to [`DELIVERY_TIMEOUT`] until those that `is_live` have delivered it.
    pub async fn publish(self: &Rc<Self>, batch: NoticeBatch, is_live: impl Fn(NodeId) -> bool) {
        let start = self.end.get();
        let origin = batch.origin.map(|(node, _)| node);
        let mut recipients = self.update_recipients();
        batch.notices.into_iter().for_each(|notice| self.append(origin, notice));
        let end = self.end.get();
        for recipient in recipients.iter().filter(|it| it.position.get() == start && start < end) {
            self.env.spawn(Rc::clone(self).send_backlog(Rc::clone(recipient)));
        }
        recipients.retain(|it| Some(it.node) != origin && is_live(it.node));
        let awaited = || recipients.iter().filter(|it| it.position.get() < end && !it.is_silent.get());
        let delivered = self.advanced.wait_until(|| awaited().next().is_none());
        if within(&self.env, DELIVERY_TIMEOUT, delivered).await.is_none() {
            awaited().for_each(|recipient| recipient.is_silent.set(true));
            self.advanced.notify();
        }
    }

    /// Returns a recipient for each present gateway. A new one starts at the end of the log.
    fn update_recipients(&self) -> Vec<Rc<Recipient<E>>> {
        let Some(gateways) = self.gateways.get() else { return Vec::new() };
        let mut recipients = self.recipients.borrow_mut();
        let mut former = std::mem::take(&mut *recipients);
        let connect = |node| {
            let position = self.end.clone();
            let is_silent = Cell::new(false);
            let client = gateways.connect(node)?;
            client.set_unused_timeout(UNUSED_TIMEOUT);
            Some(Rc::new(Recipient { node, client, position, is_silent }))
        };
        let present = |node| Some((node, former.remove(&node).or_else(|| connect(node))?));
        recipients.extend(gateways.nodes().into_iter().filter_map(present));
        recipients.values().cloned().collect()
    }

    fn append(&self, origin: Option<NodeId>, notice: Notice) {
        let mut entries = self.entries.borrow_mut();
        if entries.len() == RETAINED_MAX {
            entries.pop_front();
        }
        entries.push_back((self.env.now(), origin, notice));
        self.end.update(|end| end + 1);
    }

    /// Sends the notices that `recipient` lacks, in order, until it has reached the end of the log.
    async fn send_backlog(self: Rc<Self>, recipient: Rc<Recipient<E>>) {
        while recipient.position.get() < self.end.get() {
            let (cursor, notices) = self.read(recipient.node, recipient.position.get());
            if !notices.is_empty() {
                self.send(&recipient, &encode(&Request::Notify { cursor, notices })).await;
            }
            recipient.position.set(cursor.next);
            self.advanced.notify();
        }
    }

    /// Repeats `request` until the gateway has answered, for at most [`RETENTION`]. Every attempt has the same cursor, by
    /// which the gateway recognises a repetition.
    async fn send(&self, recipient: &Recipient<E>, request: &Encoded) {
        let deadline = self.env.now().plus(RETENTION);
        while self.env.now() < deadline {
            let outgoing =
                Outgoing { service: CONTROL, args: &request.args, payload: &request.payload, deadline };
            if recipient.client.call(outgoing, ReplySpace::UpTo(0)).await.is_ok() {
                return recipient.is_silent.set(false);
            }
            self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await;
        }
    }

    /// Returns the next notices for `gateway` from `position` on, and the position after them.
    fn read(&self, gateway: NodeId, position: u64) -> (Cursor, Box<[Notice]>) {
        let entries = self.entries.borrow();
        let now = self.env.now();
        let oldest = self.end.get() - entries.len() as u64;
        let first = position.max(oldest);
        let batch = entries.range((first - oldest) as usize..).take(ITEMS_MAX);
        let cursor = Cursor { log: self.id, next: first + batch.len() as u64 };
        let due = batch.filter(|(at, origin, _)| *origin != Some(gateway) && now.since(*at) < RETENTION);
        (cursor, due.map(|entry| entry.2).collect())
    }
}

/// A gateway's record of the latest notices that each owner has sent.
#[derive(Default)]
pub(crate) struct ReceivedNotices(RefCell<BTreeMap<NodeId, Cursor>>);

impl ReceivedNotices {
    /// Passes the `notices` of `owner`, which end at `cursor`, to `hosts`, unless the owner has sent them before.
    pub fn deliver_once(&self, hosts: &dyn Hosts, owner: NodeId, cursor: Cursor, notices: &[Notice]) {
        let is_repeated = |last: &Cursor| last.log == cursor.log && last.next >= cursor.next;
        if !self.0.borrow().get(&owner).is_some_and(is_repeated) {
            self.0.borrow_mut().insert(owner, cursor);
            notices.iter().for_each(|notice| deliver(hosts, *notice));
        }
    }
}
