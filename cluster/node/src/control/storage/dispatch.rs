//! Calls from the control reactor to the engines on the data reactors.
//!
//! Every call is sent when its future is first polled, and then runs to completion even if the future is
//! dropped.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::service::LocalBoxFuture;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::ReactorId;
use ashlar_env::join::join;
use ashlar_state::GroupId;

use super::placement::{GroupLane, LanePlacement};
use crate::data::engine::{DevicePool, Engine, LaneDirectory};
use crate::data::{Reactor, Reactors, Stopped};
use crate::platform::Platform;

/// The result of a call, or [`Stopped`] if a reactor has stopped.
pub(super) type Reply<T> = LocalBoxFuture<'static, Result<T, Stopped>>;

type Task<P, T> = Box<dyn FnOnce(Rc<Reactor<P>>) -> LocalBoxFuture<'static, T> + Send>;

/// Runs `task` on `reactor`.
pub(super) fn call<P: Platform, T: Send + 'static>(
    reactors: &Reactors<P>,
    reactor: ReactorId,
    task: impl AsyncFnOnce(&Reactor<P>) -> T + Send + 'static,
) -> Reply<T> {
    // These calls are rare. Boxing instantiates the channel code once per result type, not per call site.
    let task: Task<P, T> = Box::new(move |reactor| Box::pin(async move { task(&reactor).await }));
    Box::pin(reactors.call(reactor, task))
}

/// Routes calls to the reactor that has the pool, or to the reactors that run a group's lanes.
pub(super) struct Dispatcher<P: Platform> {
    reactors: Reactors<P>,
    placement: RefCell<LanePlacement>,
    directory: LaneDirectory,
}

impl<P: Platform> Dispatcher<P> {
    pub fn new(reactors: Reactors<P>) -> Self {
        Self {
            placement: RefCell::new(LanePlacement::new(reactors.count())),
            reactors,
            directory: LaneDirectory::default(),
        }
    }

    pub fn reactors(&self) -> &Reactors<P> {
        &self.reactors
    }

    /// Returns the data reactors' view of the lanes.
    pub fn directory(&self) -> &LaneDirectory {
        &self.directory
    }

    /// Returns the reactor that has the pool.
    pub fn device_reactor(&self) -> ReactorId {
        ReactorId(self.reactors.count() - 1)
    }

    /// Borrows the lane placement. The borrow must not be held across an await.
    pub fn placement(&self) -> Ref<'_, LanePlacement> {
        self.placement.borrow()
    }

    /// Returns the reactor of a lane, and assigns one first if necessary.
    pub fn place(&self, key: LaneKey) -> ReactorId {
        let mut placement = self.placement.borrow_mut();
        placement.reactor_of(key).unwrap_or_else(|| {
            let reactor = placement.place(key);
            self.directory.set_reactor(key, Some(reactor));
            reactor
        })
    }

    /// Records the lane count of a group. Must precede the first call for its lanes.
    pub fn set_lane_count(&self, group: GroupId, lane_count: u8) {
        self.placement.borrow_mut().set_lane_count(group, lane_count);
    }

    /// Removes a lane that is not open from the placement.
    pub fn remove_lane(&self, key: LaneKey) {
        self.placement.borrow_mut().remove(key);
        self.directory.set_reactor(key, None);
    }

    /// Runs `task` on the engine of `reactor`.
    pub fn on_engine<T: Send + 'static>(
        &self,
        reactor: ReactorId,
        task: impl AsyncFnOnce(&Engine<P>) -> T + Send + 'static,
    ) -> Reply<T> {
        call(&self.reactors, reactor, async move |reactor: &Reactor<P>| task(reactor.engine()).await)
    }

    /// Runs `task` on the reactor that has the pool.
    pub fn on_pool<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&DevicePool<P>) -> T + Send + 'static,
    ) -> Reply<T> {
        let task = async move |reactor: &Reactor<P>| task(reactor.engine().pool()).await;
        call(&self.reactors, self.device_reactor(), task)
    }

    /// Runs `task` on the reactor of the lane `key`.
    pub fn on_lane<T: Send + 'static>(
        &self,
        key: LaneKey,
        task: impl AsyncFnOnce(&Engine<P>) -> T + Send + 'static,
    ) -> Reply<T> {
        self.on_engine(self.place(key), task)
    }

    /// Runs `task` for all lanes of `group` concurrently. Returns the results in lane order.
    pub fn on_group<T: Send + 'static>(
        &self,
        group: GroupId,
        task: impl AsyncFnOnce(&Engine<P>, GroupLane) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        self.on_group_reactors(group, async move |reactor: &Reactor<P>, lane| {
            task(reactor.engine(), lane).await
        })
    }

    /// Like [`Self::on_group`], for tasks that need more of a reactor than its engine.
    pub fn on_group_reactors<T: Send + 'static>(
        &self,
        group: GroupId,
        task: impl AsyncFnOnce(&Reactor<P>, GroupLane) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        let lanes = self.placement().lanes(group);
        let mut replies = Vec::with_capacity(lanes.len());
        for lane in lanes {
            let task = task.clone();
            let task = async move |reactor: &Reactor<P>| task(reactor, lane).await;
            replies.push(call(&self.reactors, self.place(lane.key), task));
        }
        concurrently(replies)
    }

    /// Runs `task` on every engine in turn, ending with the one that has the pool.
    pub fn on_all<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&Engine<P>) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        let mut replies = Vec::new();
        for reactor in self.reactors.ids() {
            replies.push(self.on_engine(reactor, task.clone()));
        }
        sequentially(replies)
    }

    /// Returns the replication status of all open lanes.
    pub async fn replication(&self) -> Result<BTreeMap<LaneKey, ReplicationStatus>, Stopped> {
        Ok(self
            .on_all(async |engine| engine.lanes().replication().await)
            .await?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Closes the lanes of an open group without a checkpoint. Its task then opens it again.
    pub async fn abandon(&self, group: GroupId) {
        let _ = self.on_group(group, async |engine, lane| engine.lanes().take_offline(lane.key).await).await;
    }

    /// Has every lane reclaim as much space as it can.
    pub fn reclaim_space(&self) -> Reply<Vec<()>> {
        self.on_all(async |engine| engine.lanes().reclaim_space(None).await)
    }

    /// Updates each reactor's count of lanes on the other reactors, with which it shares the map cache and
    /// the scrub rate.
    pub async fn publish_lane_counts(&self) {
        for reactor in self.reactors.ids() {
            let Some(count) = self.placement.borrow_mut().take_remote_count_update(reactor) else { continue };
            let _ = self
                .on_engine(reactor, async move |engine| engine.lanes().set_remote_lane_count(count))
                .await;
        }
    }
}

fn concurrently<T: 'static>(replies: Vec<Reply<T>>) -> Reply<Vec<T>> {
    Box::pin(async move { join(replies).await.into_iter().collect() })
}

fn sequentially<T: 'static>(replies: Vec<Reply<T>>) -> Reply<Vec<T>> {
    Box::pin(async move {
        let mut results = Vec::with_capacity(replies.len());
        for reply in replies {
            results.push(reply.await?);
        }
        Ok(results)
    })
}
