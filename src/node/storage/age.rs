//! Whether the control state is older than what is on the devices: its file was restored from a backup. What it does not know is
//! not garbage then.
//!
//! Devices remember how far the newest state had grown ([`StateGeneration`]), as the fences of two groups that there are not: each device
//! gets those of the others when it joins them. An older state serves what it knows. As soon as it makes something of its own,
//! there is no newest any more: neither it nor the one that the devices knew counts for that until somebody says so.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::store::ChunkStore;
use ashlar_runtime::{Device, ReactorEnv};
use ashlar_state::{Action, ApiErrorKind, Reason, StateGeneration};

use super::NodeStorage;
use super::home::Home;

/// The groups whose fences are [`StateGeneration::current`] and [`StateGeneration::at_last_device`].
const ALL: LaneKey = LaneKey(u64::MAX);
const DEVICES: LaneKey = LaneKey(u64::MAX - 1);

/// By how much devices are ahead of every state that there was, once an older one has gone another way.
const PARTED: u64 = 1 << 32;

/// What an operator is told.
const OLDER: &str = "the control state is older than the data on the devices, probably because it was \
     restored from a backup. Newer volumes and snapshots are retained but offline. Stop the node and \
     restore the latest control.redb; if it is lost, start the node once with `ashlar serve \
     --drop-newer`, which deletes them";

impl Home {
    /// How far the newest control state had grown, as far as the devices that are there know.
    fn remembered(&self) -> StateGeneration {
        let stores = self.groups.pool().stores();
        let highest = |group| stores.iter().map(|store| store.fence_of(group).0).max().unwrap_or(0);
        StateGeneration { current: highest(ALL), at_last_device: highest(DEVICES) }
    }

    /// Returns true if a returning device has chunks of `open` groups and has seen changes that the pool has
    /// not. Its chunks are then not obsolete, and only a restart may reconcile them.
    pub(super) fn knows_newer_history(
        &self,
        store: &ChunkStore<ReactorEnv, Device>,
        open: &BTreeSet<LaneKey>,
    ) -> bool {
        let pool = self.groups.pool();
        let (stores, in_pool) = (pool.stores(), pool.lane_keys());
        let is_ahead =
            |group: LaneKey| stores.iter().all(|other| other.fence_of(group) < store.fence_of(group));
        let on_store: BTreeSet<_> = store.list(None).iter().map(|stat| stat.id.lane.key).collect();
        // An open group without chunks in the pool is one that the control state records as never written.
        on_store.intersection(open).any(|group| is_ahead(ALL) || is_ahead(*group) || !in_pool.contains(group))
    }

    /// Has the devices remember `growth`. That a device is new goes first: a state that does not know it must not pass for one that
    /// knows all.
    async fn remember(&self, growth: StateGeneration) {
        let pool = self.groups.pool();
        let now = self.remembered();
        for (group, before, number) in
            [(DEVICES, now.at_last_device, growth.at_last_device), (ALL, now.current, growth.current)]
        {
            if number > before
                && !pool.stores().is_empty()
                && let Err(error) = pool.fence(group, Epoch(number)).await
            {
                tracing::warn!("cannot record the control state generation on the devices: {error}");
            }
        }
    }
}

impl NodeStorage {
    /// What an operator must know of the control state's age.
    pub(super) fn age_told(&self) -> Option<&'static str> {
        self.is_older().then_some(OLDER)
    }

    /// Whether devices know of a newer state.
    pub(super) fn is_older(&self) -> bool {
        self.is_older.load(Ordering::Relaxed)
    }

    async fn remembered(&self) -> StateGeneration {
        self.seats.run_surely(|home| async move { home.remembered() }).await.unwrap_or_default()
    }

    /// Finds out how old the control state is. False where it does not know all devices: what the others have may not be the newest
    /// of a group.
    pub(super) async fn look_at_age(&self) -> bool {
        let Some(control) = self.control.get() else { return true };
        let (remembered, growth) = (self.remembered().await, control.state().generation());
        let is_older = remembered.current > growth.current;
        let was_older = self.is_older.swap(is_older, Ordering::Relaxed);
        if !is_older {
            // They may have joined after it grew, or the node ended before they knew.
            let _ = self.seats.run_surely(move |home| async move { home.remember(growth).await }).await;
            return true;
        }
        let knows_all = remembered.at_last_device <= growth.at_last_device;
        if !was_older {
            tracing::error!("{OLDER}");
        }
        if !knows_all {
            tracing::error!(
                "the control state does not list all devices; all log-structured volumes are offline"
            );
        }
        knows_all
    }

    /// Has the control state count as the newest: what it does not know is deleted from now on.
    pub(super) async fn drop_newer(&self) {
        let Some(control) = self.control.get() else { return };
        let growth = self.remembered().await;
        if let Err(refusal) = control.submit(Action::AcceptRollback { generation: growth }).await {
            tracing::error!("cannot delete the data that is newer than the control state: {}", refusal.cause);
        }
    }

    /// See [`ashlar_control::service::Storage::expect_growth`].
    pub(super) async fn part(&self) {
        if !self.is_older() {
            return;
        }
        let part = |home: Rc<Home>| async move {
            let now = home.remembered();
            home.remember(StateGeneration { current: now.current.saturating_add(PARTED), ..now }).await;
        };
        let _ = self.seats.run_surely(part).await;
    }

    /// See [`ashlar_control::service::Storage::note_growth`].
    pub(super) async fn note(&self, growth: StateGeneration) {
        if !self.is_older() {
            let _ = self.seats.run_surely(move |home| async move { home.remember(growth).await }).await;
        }
    }

    /// Whether devices may be added.
    pub(super) fn check_age(&self) -> Result<(), Reason> {
        if self.is_older() {
            let why = "the control state is older than the data on the devices";
            return Err(
                Reason::new(ApiErrorKind::Conflict, why).hint("see `ashlar status` for the recovery steps")
            );
        }
        Ok(())
    }
}
