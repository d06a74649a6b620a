//! Calls from the control reactor to the engines on the data reactors.
//!
//! Every call is sent when its future is first polled, and then runs to completion even if the future is
//! dropped.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::ReactorId;
use ashlar_state::GroupId;

use super::placement::{GroupLane, LanePlacement};
use crate::data::calls::{Call, Reply, Task, concurrently, sequentially};
use crate::data::engine::LaneDirectory;
use crate::data::interface::{DynEngine, DynPool, DynReactor};
use crate::data::{Reactors, Stopped};

/// Routes calls to the reactor that has the pool, or to the reactors that run a group's lanes.
pub(super) struct Dispatcher {
    reactors: Reactors,
    placement: RefCell<LanePlacement>,
    directory: LaneDirectory,
}

impl Dispatcher {
    pub fn new(reactors: Reactors) -> Self {
        Self {
            placement: RefCell::new(LanePlacement::new(reactors.count())),
            reactors,
            directory: LaneDirectory::default(),
        }
    }

    pub fn reactors(&self) -> &Reactors {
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
        task: impl AsyncFnOnce(&dyn DynEngine) -> T + Send + 'static,
    ) -> Reply<T> {
        Reply::of(self.reactors.call_boxed(reactor, engine_task(task)))
    }

    /// Runs `task` on the reactor that has the pool.
    pub fn on_pool<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&dyn DynPool) -> T + Send + 'static,
    ) -> Reply<T> {
        let task: Task =
            Box::new(|it| Box::pin(async move { Box::new(task(it.engine().pool()).await) as _ }));
        Reply::of(self.reactors.call_boxed(self.device_reactor(), task))
    }

    /// Runs `task` on the reactor of the lane `key`.
    pub fn on_lane<T: Send + 'static>(
        &self,
        key: LaneKey,
        task: impl AsyncFnOnce(&dyn DynEngine) -> T + Send + 'static,
    ) -> Reply<T> {
        self.on_engine(self.place(key), task)
    }

    /// Runs `task` for all lanes of `group` concurrently. Returns the results in lane order.
    pub fn on_group<T: Send + 'static>(
        &self,
        group: GroupId,
        task: impl AsyncFnOnce(&dyn DynEngine, GroupLane) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        Reply::of_all(self.call_group(group, &|lane| {
            let task = task.clone();
            Box::new(move |it| Box::pin(async move { Box::new(task(it.engine(), lane).await) as _ }))
        }))
    }

    /// Like [`Self::on_group`], for tasks that need more of a reactor than its engine.
    pub fn on_group_reactors<T: Send + 'static>(
        &self,
        group: GroupId,
        task: impl AsyncFnOnce(&dyn DynReactor, GroupLane) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        Reply::of_all(self.call_group(group, &|lane| {
            let task = task.clone();
            Box::new(move |it| Box::pin(async move { Box::new(task(&*it, lane).await) as _ }))
        }))
    }

    fn call_group(&self, group: GroupId, task: &dyn Fn(GroupLane) -> Task) -> Call {
        let lanes = self.placement().lanes(group).into_iter();
        concurrently(lanes.map(|lane| self.reactors.call_boxed(self.place(lane.key), task(lane))).collect())
    }

    /// Runs `task` on every engine in turn, ending with the one that has the pool.
    pub fn on_all<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&dyn DynEngine) -> T + Clone + Send + 'static,
    ) -> Reply<Vec<T>> {
        Reply::of_all(self.call_all(&|| engine_task(task.clone())))
    }

    fn call_all(&self, task: &dyn Fn() -> Task) -> Call {
        sequentially(self.reactors.ids().map(|id| self.reactors.call_boxed(id, task())).collect())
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

fn engine_task<T: Send + 'static>(task: impl AsyncFnOnce(&dyn DynEngine) -> T + Send + 'static) -> Task {
    Box::new(|it| Box::pin(async move { Box::new(task(it.engine()).await) as _ }))
}
