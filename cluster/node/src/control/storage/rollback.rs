//! Rollback detection: recognises a control state that is older than the data on the devices, because its
//! file was restored from a backup. Data that such a state does not list is not garbage.
//!
//! The devices record the newest [`StateGeneration`] as the fences of two reserved lane keys, which a device
//! inherits when it joins the pool. A rolled-back state serves the volumes that it lists. Once it creates an
//! object, its history has diverged: neither it nor the lost state counts as current until an operator
//! decides.
//!
//! The survivor of a lost quorum may store data of entries that it never applied, so its devices record no newer
//! generation. Such a state counts as rolled back once that data is found.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_env::Spawn;
use ashlar_env::timeout::within;
use ashlar_state::{Action, ApiErrorKind, GroupId, ImportAction, Reason, StateGeneration, VolumeId};

use super::dispatch::Dispatcher;
use crate::data::engine::generation::{read_generation, write_generation};
use crate::platform::Platform;

/// Added to the recorded generation when histories diverge, which puts the devices ahead of both.
const DIVERGENCE_STEP: u64 = 1 << 32;

/// How long a change waits for the devices to record its generation.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

const ROLLBACK_WARNING: &str = "the control state is older than the data on the devices, probably because \
     it was restored from a backup, or rebuilt from a node that had missed changes. \
     Newer volumes, snapshots, replicas and shards are retained but offline. Stop the node and \
     restore the latest control.redb; if it is lost, start the node once with `ashlar serve --drop-newer`, \
     which deletes them";

/// Compares the generation of the control state with the one that the devices record.
pub(super) struct RollbackDetector<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher<P>>,
    control: ControlHandle,
    is_rolled_back: Cell<bool>,
    /// Whether unlisted data was found. It holds even if the devices could not record that.
    has_unlisted_data: Cell<bool>,
}

impl<P: Platform> RollbackDetector<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher<P>>, control: ControlHandle) -> Self {
        Self {
            env,
            dispatcher,
            control,
            is_rolled_back: Cell::new(false),
            has_unlisted_data: Cell::new(false),
        }
    }

    /// Returns true if the last [`Self::detect`] found a newer generation on the devices, or an audit found
    /// unlisted data.
    pub fn is_rolled_back(&self) -> bool {
        self.is_rolled_back.get() || self.has_unlisted_data.get()
    }

    /// Returns the warning for the operator, if the control state is rolled back.
    pub fn warning(&self) -> Option<String> {
        self.is_rolled_back().then(|| ROLLBACK_WARNING.to_owned())
    }

    /// Fails if the control state is rolled back.
    pub fn check_current(&self) -> Result<(), Reason> {
        if self.is_rolled_back() {
            let cause = "the control state is older than the data on the devices";
            return Err(
                Reason::new(ApiErrorKind::Conflict, cause).hint("see `ashlar status` for the recovery steps")
            );
        }
        Ok(())
    }

    /// Updates [`Self::is_rolled_back`]. Returns false if no lane may be opened, because its newest data may
    /// be on a device that the control state does not list.
    pub async fn detect(&self) -> bool {
        let Some(recorded) = self.recorded().await else { return false };
        let generation = self.control.state().generation();
        let was_rolled_back = self.is_rolled_back.replace(recorded.current > generation.current);
        self.dispatcher.directory().set_rolled_back(self.is_rolled_back());
        if !self.is_rolled_back() {
            // The devices are behind if they were missing, or after a crash that followed a commit.
            self.record(generation).await;
            return true;
        }
        if !was_rolled_back {
            tracing::error!("{ROLLBACK_WARNING}");
            self.suspend_imports();
        }
        let lists_all_devices = recorded.at_last_device <= generation.at_last_device;
        if !lists_all_devices {
            tracing::error!(
                "the control state does not list all devices; all log-structured volumes are offline"
            );
        }
        lists_all_devices
    }

    /// Compares the open lanes of a group with the control state, if the group is unconfirmed. Must precede the
    /// deletion of its orphans and the opening of its volumes.
    pub async fn audit_group(&self, id: GroupId) {
        let is_unconfirmed = self.control.state().group_by_id(id).is_some_and(|(_, it)| it.is_unconfirmed);
        if !is_unconfirmed || self.is_rolled_back() {
            return;
        }
        let control = self.control.clone();
        let are_listed = self.dispatcher.on_group(id, async move |engine, part| {
            let Some(lane) = engine.lanes().lane(part.key) else {
                // A lane that was never written holds nothing, but a closed one is unknown.
                return engine.lanes().is_open(part.key).then_some(true);
            };
            let (report, state) = (lane.report(), control.state());
            let (_, group) = state.group_by_id(id)?;
            let has_volumes = report.volumes.iter().all(|stored| {
                let listed = state.volumes().get(&VolumeId(stored.id.0));
                listed.is_some_and(|listed| stored.size_bytes <= part.part_bytes(listed.size_bytes))
            });
            let mut snapshots = report.snapshots.iter().filter(|snapshot| !snapshot.deleted);
            let has_snapshots = snapshots.all(|it| group.snapshots.contains_key(&u64::from(it.number)));
            let has_domain =
                group.dedup.is_some() || report.volumes.iter().all(|it| it.deduplicated_bytes == 0);
            Some(has_volumes && has_snapshots && has_domain)
        });
        let Ok(are_listed) = are_listed.await else { return };
        if are_listed.contains(&Some(false)) {
            self.retain_unlisted().await;
        } else if !are_listed.contains(&None) {
            self.confirm(Some(id));
        }
    }

    /// Judges the `unlisted` lanes of a pool that has all its devices, if it is unconfirmed. Must precede their
    /// deletion.
    pub async fn audit_pool(&self, unlisted: &BTreeSet<LaneKey>) {
        if !self.control.state().is_pool_unconfirmed() {
            return;
        }
        if unlisted.is_empty() {
            self.confirm(None);
        } else {
            self.retain_unlisted().await;
        }
    }

    /// Makes the control state count as rolled back, also after a restart.
    async fn retain_unlisted(&self) {
        self.dispatcher.directory().set_rolled_back(true);
        if !self.has_unlisted_data.replace(true) {
            tracing::error!("{ROLLBACK_WARNING}");
            self.suspend_imports();
            self.before_generation_change().await;
        }
    }

    /// Suspends all imports, in the background like [`Self::confirm`]. If that fails, they still cannot write to this
    /// node, and accepting the rollback suspends them.
    fn suspend_imports(&self) {
        if self.control.state().imports().is_empty() {
            return;
        }
        let control = self.control.for_startup();
        self.env.spawn(async move {
            if let Err(error) = control.submit(Action::Import(ImportAction::SuspendAll)).await {
                tracing::warn!("cannot suspend the imports: {}", error.cause);
            }
        });
    }

    /// Commits a passed audit in the background, because the control plane may be waiting for the caller. After
    /// a failure, the next recovery repeats the audit.
    fn confirm(&self, group: Option<GroupId>) {
        let control = self.control.clone();
        self.env.spawn(async move {
            if let Err(error) = control.submit(Action::ConfirmListed { group }).await {
                tracing::warn!("cannot record that the control state lists the stored data: {}", error.cause);
            }
        });
    }

    /// Declares the control state current, so that recovery deletes the data that it does not list.
    pub async fn accept_rollback(&self) {
        let Some(generation) = self.recorded().await else { return };
        if let Err(error) = self.control.submit(Action::AcceptRollback { generation }).await {
            tracing::error!("cannot delete the data that is newer than the control state: {}", error.cause);
        }
    }

    /// Marks the histories as diverged if the control state, which is about to change, is rolled back.
    pub async fn before_generation_change(&self) {
        if !self.is_rolled_back() {
            return;
        }
        let diverge = self.dispatcher.on_pool(async |pool| {
            let recorded = read_generation(pool.chunks());
            let current = recorded.current.saturating_add(DIVERGENCE_STEP);
            write_generation(pool.chunks(), StateGeneration { current, ..recorded }).await;
        });
        let _ = diverge.await;
    }

    /// Records `generation` on the devices, unless the control state is rolled back. The write continues in the
    /// background if all devices are slow. They are then behind, as after a crash that followed the commit.
    pub async fn record(&self, generation: StateGeneration) {
        if !self.is_rolled_back() {
            let write =
                self.dispatcher.on_pool(async move |pool| write_generation(pool.chunks(), generation).await);
            within(&self.env, RECORD_TIMEOUT, write).await;
        }
    }

    async fn recorded(&self) -> Option<StateGeneration> {
        self.dispatcher.on_pool(async |pool| read_generation(pool.chunks())).await.ok()
    }
}
