//! Control messages to the data reactors.
//!
//! Each reactor has a queue of closures and a task that runs them in order. A closure receives the reactor's
//! state, which is reachable in no other way. Closures and their outputs are boxed, so that the code which carries them
//! is compiled only once.

use std::any::Any;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use ashlar_control::service::LocalBoxFuture;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::{ReactorId, Spawn};
use ashlar_state::{ApiErrorKind, Reason};
use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, Sender};
use event_listener::Event;
use futures_channel::oneshot;

use super::interface::{DynReactor, unbox};
use super::{Claims, Reactor};
use crate::platform::Platform;

/// The queue length at which a call waits before it is sent.
const CALLS_MAX: usize = 1024;

/// The queue length at which a notification is dropped. Only a hung reactor reaches it.
const NOTIFICATIONS_MAX: usize = 1 << 16;

/// The number of jobs that a reactor starts before it lets I/O run.
const BATCH_MAX: usize = 16;

/// The output of a call.
pub(crate) type Output = Box<dyn Any + Send>;
/// Takes the output of a call to its caller.
pub(crate) type Answer = oneshot::Sender<Output>;
/// Creates the future of a call, on the called reactor.
pub(crate) type Task = Box<dyn FnOnce(Rc<dyn DynReactor>) -> LocalBoxFuture<'static, Output> + Send>;
type Request = Box<dyn FnOnce(Rc<dyn DynReactor>, Answer) + Send>;
type Job = Box<dyn FnOnce(Rc<dyn DynReactor>) + Send>;

type Queue = (Sender<Job>, Arc<Signals>);

/// The reactor stopped before it replied, because the node is shutting down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the reactor has stopped")]
pub(crate) struct Stopped;

impl From<Stopped> for Reason {
    fn from(stopped: Stopped) -> Self {
        Self::new(ApiErrorKind::Unavailable, stopped.to_string())
    }
}

impl From<Stopped> for ashlar_control::service::DataFault {
    fn from(stopped: Stopped) -> Self {
        String::from(stopped).into()
    }
}

impl From<Stopped> for String {
    fn from(stopped: Stopped) -> Self {
        stopped.to_string()
    }
}

/// A call whose output has no type. It is sent when it is first polled.
pub(crate) type Call = LocalBoxFuture<'static, Result<Output, Stopped>>;

/// The result of a call, or [`Stopped`] if a reactor has stopped.
#[must_use = "a call is sent only when it is polled"]
pub(crate) struct Reply<T> {
    call: Call,
    unbox: fn(Box<dyn Any>) -> T,
}

impl<T: 'static> Reply<T> {
    /// Wraps a call whose output is a `T`.
    pub fn of(call: Call) -> Self {
        Self { call, unbox }
    }

    /// Wraps the result of [`concurrently`] or [`sequentially`], for calls whose outputs are each a `T`.
    pub fn of_all(calls: Call) -> Reply<Vec<T>> {
        let unbox = |outputs| {
            let mut values = Vec::new();
            for output in unbox::<Vec<Output>>(outputs) {
                values.push(unbox(output));
            }
            values
        };
        Reply { call: calls, unbox }
    }
}

impl<T> Future for Reply<T> {
    type Output = Result<T, Stopped>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let output = std::task::ready!(self.call.as_mut().poll(cx))?;
        Poll::Ready(Ok((self.unbox)(output)))
    }
}

/// Makes all `calls` at once.
pub(crate) fn concurrently(calls: Vec<Call>) -> Call {
    Box::pin(async move { Ok(Box::new(join(calls).await.into_iter().collect::<Result<Vec<_>, _>>()?) as _) })
}

/// Makes each of `calls` after the previous one has returned.
pub(crate) fn sequentially(calls: Vec<Call>) -> Call {
    Box::pin(async move {
        let mut outputs = Vec::with_capacity(calls.len());
        for call in calls {
            outputs.push(call.await?);
        }
        Ok(Box::new(outputs) as _)
    })
}

/// The wakeups of one queue.
#[derive(Default)]
struct Signals {
    receiver: AtomicWaker,
    has_space: Event,
    is_closed: AtomicBool,
    /// The number of batches of jobs that the reactor has run.
    batches: AtomicU64,
}

/// A handle to all data reactors of a node, for use on any reactor. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Reactors {
    queues: Arc<[Queue]>,
    claims: Claims,
}

impl Reactors {
    /// Creates the queues of `count` reactors, and returns their receiving ends in reactor order.
    pub fn new(count: u16) -> (Self, Vec<Inbox>) {
        let queue = |_| {
            // Unbounded only in that it allocates on demand: both kinds of sender check its length.
            let (sender, jobs) = crossbeam_channel::unbounded();
            let signals = Arc::<Signals>::default();
            ((sender, Arc::clone(&signals)), Inbox { jobs, signals })
        };
        let (queues, inboxes): (Vec<_>, _) = (0..count).map(queue).unzip();
        (Self { queues: queues.into(), claims: Claims::default() }, inboxes)
    }

    /// Returns the order of the writers of each volume, which all reactors share.
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the number of data reactors.
    pub fn count(&self) -> u16 {
        self.queues.len() as u16
    }

    /// Returns the ids of the data reactors in ascending order.
    pub fn ids(&self) -> impl DoubleEndedIterator<Item = ReactorId> + use<> {
        (0..self.count()).map(ReactorId)
    }

    /// Runs `task` on reactor `id` and returns its output.
    ///
    /// The call is sent on the first poll, or as soon as the queue has space. From then on it runs to
    /// completion even if the returned future is dropped.
    pub fn call<T: Send + 'static>(
        &self,
        id: ReactorId,
        task: impl AsyncFnOnce(&dyn DynReactor) -> T + Send + 'static,
    ) -> Reply<T> {
        Reply::of(
            self.call_boxed(id, Box::new(|it| Box::pin(async move { Box::new(task(&*it).await) as _ }))),
        )
    }

    /// Like [`Self::call`], for a task that is already boxed.
    pub fn call_boxed(&self, id: ReactorId, task: Task) -> Call {
        self.request(id, Box::new(|reactor, answer| reactor.spawn_call(task(Rc::clone(&reactor)), answer)))
    }

    fn request(&self, id: ReactorId, request: Request) -> Call {
        let (answer, output) = oneshot::channel();
        let sent = self.clone().send(id, Box::new(|reactor| request(reactor, answer)));
        Box::pin(async move {
            sent.await;
            output.await.map_err(|_| Stopped)
        })
    }

    /// Like [`Self::call`], between data reactors. Host I/O may wait for it, so it boxes neither futures nor the output.
    pub(super) fn call_typed<P: Platform, T, F, C>(
        &self,
        id: ReactorId,
        task: C,
    ) -> impl Future<Output = Result<T, Stopped>> + use<P, T, F, C>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        C: FnOnce(Rc<Reactor<P>>) -> F + Send + 'static,
    {
        let (reply, output) = oneshot::channel();
        let job: Job = Box::new(move |reactor| {
            let reactor = Reactor::<P>::downcast(reactor);
            let env = reactor.env.clone();
            let task = task(reactor);
            env.spawn(async move { drop(reply.send(task.await)) });
        });
        let sent = self.clone().send(id, job);
        async move {
            sent.await;
            output.await.map_err(|_| Stopped)
        }
    }

    /// Runs the synchronous `task` on reactor `id` and returns its output. See [`Self::call`].
    pub fn run<T: Send + 'static>(
        &self,
        id: ReactorId,
        task: impl FnOnce(&dyn DynReactor) -> T + Send + 'static,
    ) -> Reply<T> {
        Reply::of(self.request(id, Box::new(|reactor, answer| drop(answer.send(Box::new(task(&*reactor)))))))
    }

    /// Runs the synchronous `task` on each reactor in turn, and returns the outputs of those that are still
    /// running. Reactor 0 is last, because it announces changes to hosts.
    pub async fn run_on_all<T: Send + 'static>(
        &self,
        task: impl FnOnce(&dyn DynReactor) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let mut outputs = Vec::new();
        for id in self.ids().rev() {
            outputs.extend(self.run(id, task.clone()).await);
        }
        outputs
    }

    /// Queues `task` for reactor `id` without waiting. Returns false if the reactor is hung or has stopped.
    pub fn notify(&self, id: ReactorId, task: impl FnOnce(Rc<dyn DynReactor>) + Send + 'static) -> bool {
        let (sender, signals) = &self.queues[usize::from(id.0)];
        let is_sent = sender.len() < NOTIFICATIONS_MAX && sender.send(Box::new(task)).is_ok();
        signals.receiver.wake();
        is_sent
    }

    /// Returns a number that a responsive reactor changes soon after this call, or `None` if it has stopped.
    pub fn ping(&self, id: ReactorId) -> Option<u64> {
        let (sender, signals) = &self.queues[usize::from(id.0)];
        let batches = signals.batches.load(Ordering::SeqCst);
        if sender.is_empty() {
            self.notify(id, drop);
        }
        (!signals.is_closed.load(Ordering::SeqCst)).then_some(batches)
    }

    /// Queues `job` once there is space. Drops it if the reactor has stopped.
    async fn send(self, id: ReactorId, job: Job) {
        let (sender, signals) = &self.queues[usize::from(id.0)];
        let is_full = || sender.len() >= CALLS_MAX && !signals.is_closed.load(Ordering::SeqCst);
        while is_full() {
            let has_space = signals.has_space.listen();
            if is_full() {
                has_space.await;
            }
        }
        let _ = sender.send(job);
        signals.receiver.wake();
    }
}

/// The receiving end of a reactor's queue. Dropping it fails all queued and future calls.
pub(crate) struct Inbox {
    jobs: Receiver<Job>,
    signals: Arc<Signals>,
}

impl Inbox {
    /// Runs jobs for as long as the reactor runs.
    pub async fn run(self, reactor: Rc<dyn DynReactor>) {
        loop {
            poll_fn(|cx| {
                self.signals.receiver.register(cx.waker());
                if self.jobs.is_empty() { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            self.jobs.try_iter().take(BATCH_MAX).for_each(|job| job(Rc::clone(&reactor)));
            self.signals.batches.fetch_add(1, Ordering::SeqCst);
            self.signals.has_space.notify(usize::MAX);
            yield_now().await;
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.signals.is_closed.store(true, Ordering::SeqCst);
        self.signals.has_space.notify(usize::MAX);
    }
}
