//! The queue of groups that wait to be recovered. Those for which hosts or intents are waiting go first.
//!
//! A node can inherit 1000 groups at once. Recovering them all together would delay the few that are in use by
//! the I/O and the commits of all others.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{GroupId, VolumeId};
use futures_channel::oneshot;

use crate::data::Reactors;
use crate::platform::Platform;

/// Maximum number of groups that are being recovered at a time.
const RECOVERIES_MAX: usize = 64;

/// An idle group starts only while fewer recoveries than this are in progress.
const IDLE_RECOVERIES_MAX: usize = 8;

/// No idle group starts for this long after the first recovery of an awaited group has, unless that has ended.
const HEAD_START: Duration = Duration::from_secs(1);

/// The interval at which the reactors are asked for waiting I/O, while groups are queued.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Limits the number of concurrent recoveries.
pub(super) struct Admission<P: Platform> {
    env: P::Env,
    control: ControlHandle,
    reactors: Reactors<P>,
    queue: RefCell<VecDeque<(GroupId, oneshot::Sender<()>)>>,
    running: Cell<usize>,
    /// The groups that were awaited at the last poll.
    awaited: RefCell<BTreeSet<GroupId>>,
    /// The end of the head start of each group that has had one since the queue was last empty.
    head_starts: RefCell<BTreeMap<GroupId, Instant>>,
    is_polling: Cell<bool>,
}

impl<P: Platform> Admission<P> {
    pub fn new(env: P::Env, control: ControlHandle, reactors: Reactors<P>) -> Rc<Self> {
        let (queue, running, awaited, head_starts, is_polling) = Default::default();
        Rc::new(Self { env, control, reactors, queue, running, awaited, head_starts, is_polling })
    }

    /// Runs the `recovery` of a group in its turn. The future must not be dropped before it completes.
    pub async fn run<T>(self: &Rc<Self>, id: GroupId, recovery: impl Future<Output = T>) -> T {
        let (admit, admitted) = oneshot::channel();
        self.queue.borrow_mut().push_back((id, admit));
        self.admit();
        if !self.queue.borrow().is_empty() && !self.is_polling.replace(true) {
            self.env.spawn(Rc::clone(self).poll());
        }
        // The sender is dropped only after it has sent.
        let _ = admitted.await;
        let output = recovery.await;
        self.head_starts.borrow_mut().entry(id).and_modify(|end| *end = self.env.now());
        self.running.update(|count| count - 1);
        self.admit();
        output
    }

    /// Starts as many recoveries as the limits allow.
    fn admit(&self) {
        let (mut queue, awaited) = (self.queue.borrow_mut(), self.awaited.borrow());
        let (mut head_starts, now) = (self.head_starts.borrow_mut(), self.env.now());
        while self.running.get() < RECOVERIES_MAX {
            let urgent = queue.iter().position(|(id, _)| awaited.contains(id));
            let admits_idle =
                || self.running.get() < IDLE_RECOVERIES_MAX && head_starts.values().all(|end| *end <= now);
            let next = urgent.or_else(|| admits_idle().then_some(0));
            let Some((id, admit)) = next.and_then(|at| queue.remove(at)) else { return };
            if urgent.is_some() {
                head_starts.entry(id).or_insert(now.plus(HEAD_START));
            }
            self.running.update(|count| count + usize::from(admit.send(()).is_ok()));
        }
    }

    /// Keeps track of the awaited groups until the queue is empty.
    async fn poll(self: Rc<Self>) {
        while !self.queue.borrow().is_empty() {
            let volumes = self.reactors.awaited_volumes().await;
            let state = self.control.state();
            let names = volumes.iter().filter_map(|id| Some(state.volumes().get(&VolumeId(id.0))?.group()));
            let of_intent = state.next_intent(state.local_node()).and_then(|intent| intent.group.clone());
            let groups = names.chain(of_intent).filter_map(|name| Some(state.groups().get(&name)?.id));
            self.awaited.replace(groups.collect());
            drop(state);
            self.admit();
            self.env.sleep_until(self.env.now().plus(POLL_INTERVAL)).await;
        }
        self.awaited.take();
        self.head_starts.take();
        self.is_polling.set(false);
    }
}
