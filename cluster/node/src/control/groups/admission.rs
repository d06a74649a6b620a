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

/// The groups that wait for their turn, each with the sender that admits it.
#[derive(Default)]
struct Queue {
    /// The groups that were awaited at the last poll.
    awaited: BTreeSet<GroupId>,
    /// The waiting groups among them.
    urgent: VecDeque<(GroupId, oneshot::Sender<()>)>,
    idle: VecDeque<(GroupId, oneshot::Sender<()>)>,
    running: usize,
    /// The end of the head start of each group that has had one since the queue was last empty.
    head_starts: BTreeMap<GroupId, Instant>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.idle.is_empty()
    }

    fn push(&mut self, id: GroupId, now: Instant) -> oneshot::Receiver<()> {
        let (admit, admitted) = oneshot::channel();
        let line = if self.awaited.contains(&id) { &mut self.urgent } else { &mut self.idle };
        line.push_back((id, admit));
        self.admit(now);
        admitted
    }

    fn set_awaited(&mut self, awaited: BTreeSet<GroupId>, now: Instant) {
        let all = self.urgent.drain(..).chain(self.idle.drain(..));
        (self.urgent, self.idle) = all.partition(|(id, _)| awaited.contains(id));
        self.awaited = awaited;
        self.admit(now);
    }

    fn finish(&mut self, id: GroupId, now: Instant) {
        self.head_starts.entry(id).and_modify(|end| *end = now);
        self.running -= 1;
        self.admit(now);
    }

    /// Starts as many recoveries as the limits allow.
    fn admit(&mut self, now: Instant) {
        while self.running < RECOVERIES_MAX
            && let Some((id, admit)) = self.urgent.pop_front()
        {
            self.head_starts.entry(id).or_insert(now.plus(HEAD_START));
            self.running += usize::from(admit.send(()).is_ok());
        }
        while self.running < IDLE_RECOVERIES_MAX
            && self.head_starts.values().all(|end| *end <= now)
            && let Some((_, admit)) = self.idle.pop_front()
        {
            self.running += usize::from(admit.send(()).is_ok());
        }
    }
}

/// Limits the number of concurrent recoveries.
pub(super) struct Admission<P: Platform> {
    env: P::Env,
    control: ControlHandle,
    reactors: Reactors,
    queue: RefCell<Queue>,
    is_polling: Cell<bool>,
}

impl<P: Platform> Admission<P> {
    pub fn new(env: P::Env, control: ControlHandle, reactors: Reactors) -> Rc<Self> {
        Rc::new(Self { env, control, reactors, queue: RefCell::default(), is_polling: Cell::new(false) })
    }

    /// Runs the `recovery` of a group in its turn. The future must not be dropped before it completes.
    pub async fn run<T>(self: &Rc<Self>, id: GroupId, recovery: impl Future<Output = T>) -> T {
        let admitted = self.queue.borrow_mut().push(id, self.env.now());
        if !self.queue.borrow().is_empty() && !self.is_polling.replace(true) {
            self.env.spawn(Rc::clone(self).poll());
        }
        // The sender is dropped only after it has sent.
        let _ = admitted.await;
        let output = recovery.await;
        self.queue.borrow_mut().finish(id, self.env.now());
        output
    }

    /// Keeps track of the awaited groups until the queue is empty.
    async fn poll(self: Rc<Self>) {
        while !self.queue.borrow().is_empty() {
            let volumes = self.reactors.awaited_volumes().await;
            let state = self.control.state();
            let names =
                volumes.iter().filter_map(|id| Some(state.catalog().volumes().get(&VolumeId(id.0))?.group()));
            let of_intent =
                state.intents().next_of(state.local_node()).and_then(|intent| intent.group.clone());
            let groups =
                names.chain(of_intent).filter_map(|name| Some(state.catalog().groups().get(&name)?.id));
            self.queue.borrow_mut().set_awaited(groups.collect(), self.env.now());
            drop(state);
            self.env.sleep_until(self.env.now().plus(POLL_INTERVAL)).await;
        }
        self.queue.replace_with(|queue| Queue { running: queue.running, ..Queue::default() });
        self.is_polling.set(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AWAITED: GroupId = GroupId(99);
    const START: Instant = Instant(0);

    /// Returns a queue in which only the awaited group is being recovered, and the receivers of all groups.
    fn during_head_start() -> (Queue, Vec<oneshot::Receiver<()>>) {
        let mut queue = Queue::default();
        let mut turns: Vec<_> = (0..=AWAITED.0).map(|id| queue.push(GroupId(id), START)).collect();
        queue.set_awaited([AWAITED].into(), START);
        assert_eq!(turns.last_mut().unwrap().try_recv(), Ok(Some(())));
        (0..IDLE_RECOVERIES_MAX as u64).for_each(|id| queue.finish(GroupId(id), START));
        assert_eq!(queue.running, 1);
        (queue, turns)
    }

    #[test]
    fn a_slow_recovery_delays_idle_groups_only_for_its_head_start() {
        let (mut queue, _turns) = during_head_start();
        let running = [HEAD_START - POLL_INTERVAL, HEAD_START].map(|time| {
            queue.set_awaited([AWAITED].into(), START.plus(time));
            queue.running
        });
        assert_eq!(running, [1, IDLE_RECOVERIES_MAX]);
    }

    #[test]
    fn a_head_start_ends_with_the_first_attempt() {
        let (mut queue, _turns) = during_head_start();
        queue.finish(AWAITED, START);
        assert_eq!(queue.running, IDLE_RECOVERIES_MAX);
        let _retry = queue.push(AWAITED, START);
        (IDLE_RECOVERIES_MAX as u64..).take(2).for_each(|id| queue.finish(GroupId(id), START));
        assert_eq!(queue.running, IDLE_RECOVERIES_MAX);
    }
}
