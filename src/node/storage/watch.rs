//! Watching over devices: one that fails is said to the control plane, and copies that are missing are made as soon as
//! there is a device for them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::api::Phase;
use ashlar_control::service::{ControlHandle, Progress};
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_engine::log::LogError;
use ashlar_env::{Clock, Spawn};
use ashlar_runtime::ReactorEnv;
use ashlar_state::{Action, DeviceState, State, Volume};
use uuid::Uuid;

use super::home::Home;
use crate::node::reactor::here;
use crate::node::reservations::Control;
use crate::node::returning::{LOOK, Tries};

/// How long after copies could not be made it is tried again.
const REBUILD_AGAIN: Duration = Duration::from_secs(60);

/// Watches for as long as the reactor runs.
pub(super) async fn watch(env: ReactorEnv, home: Rc<Home>, control: Control) {
    let mut tries_to_serve = Tries::default();
    let mut refused = BTreeSet::new();
    // How many devices took data, and which were missing, when all groups were last served that can be.
    let mut served_by = (home.groups.pool().writable_devices(), BTreeSet::new(), 0);
    loop {
        env.sleep_until(env.now().plus(LOOK)).await;
        here().set_space(home.look_at_space().await);
        let Some(control) = control.get() else { continue };
        if home.groups.pool().stores().is_empty() && control.state().devices().is_empty() {
            continue;
        }
        home.follow_devices(control).await;
        for (device, why) in home.failed_devices() {
            // One may be used again, and fail again.
            let known = control.state().devices().get(&device).is_none_or(|device| device.failure.is_some());
            if known {
                continue;
            }
            if let Err(refusal) = control.submit(Action::FailDevice { device, cause: why }).await {
                tracing::warn!(%device, "cannot record a device failure: {}", refusal.cause);
            }
        }
        for device in home.lost_devices() {
            if let Err(refusal) = control.submit(Action::LoseDevice { device }).await {
                tracing::warn!(
                    %device,
                    "cannot record the removal of a device, will retry: {}",
                    refusal.cause
                );
            }
        }
        for device in home.recovered_devices(&control.state()) {
            if let Err(refusal) = control.submit(Action::ReopenDevice { device, clear_failure: true }).await {
                tracing::warn!(%device, "cannot record that a device has recovered: {}", refusal.cause);
            }
        }
        let takes = home.groups.pool().writable_devices();
        // One that is given up is missed no more: groups were waiting for it.
        let missing: BTreeSet<_> =
            home.missing_devices(&control.state()).into_iter().map(|(device, _)| device).collect();
        // New space reopens groups that failed for lack of it, and restarts rebuilds.
        let now = (takes, missing, home.space_generation());
        if now.2 != served_by.2 {
            home.rebuild_from.set(env.now());
        }
        home.note_refused(&control.state(), &mut refused).await;
        if now == served_by && refused.is_empty() {
            tries_to_serve = Tries::default();
        } else if control.node().phase() == Phase::Ready
            && tries_to_serve.is_time(now.clone(), env.now())
            && home.serve_groups(control, &refused).await
        {
            served_by = now;
        }
        // Other reactors sleep where there is nothing to ask them.
        if control.state().groups().values().all(|group| group.policy.replicas < 2) {
            continue;
        }
        let others = home.groups.pool().writable_devices() != home.rebuilt_on.get();
        let is_time = (others || env.now() >= home.rebuild_from.get()) && !home.rebuilding.get();
        if is_time
            && home.misses_copies().await
            && let Err(refusal) = control.submit(Action::RebuildReplicas).await
        {
            tracing::warn!("cannot start rebuilding replicas, will retry: {}", refusal.cause);
        }
    }
}

/// Whether a log has failed since it could not have kept what it must.
pub(super) fn is_refusal(failure: &LaneError) -> bool {
    matches!(failure, LaneError::Log(LogError::Commit(_)))
}

impl Home {
    /// The devices that are not in use, and their paths.
    fn missing_devices(&self, state: &State) -> Vec<(Uuid, String)> {
        let used: BTreeSet<_> = self.groups.pool().stores().iter().map(|store| store.device()).collect();
        let missing =
            state.devices().values().filter(|device| device.is_open() && !used.contains(&device.id));
        missing.map(|device| (device.id, device.path.clone())).collect()
    }

    /// The devices that had failed and are used again.
    fn recovered_devices(&self, state: &State) -> Vec<Uuid> {
        let failed = state.devices().values().filter(|device| device.state == DeviceState::Failed);
        failed.map(|device| device.id).filter(|device| self.groups.pool().accepts_chunks(*device)).collect()
    }

    /// Keeps in `refused` the groups whose logs took no more writes since the control state could not be written, until they are
    /// open again.
    async fn note_refused(&self, state: &State, refused: &mut BTreeSet<LaneKey>) {
        let copied = state.groups().values().filter(|group| group.policy.replicas > 1);
        let copied: BTreeSet<_> =
            copied.flat_map(|group| group.lanes().map(|lane| LaneKey(lane.0))).collect();
        refused.retain(|group| copied.contains(group));
        // Other reactors sleep where there is nothing to ask them.
        if copied.is_empty() {
            return;
        }
        let look = |home: Rc<Self>| async move {
            let failure = |group| Some((group, home.groups.lane(group)?.failure()));
            home.groups.open_lanes().into_iter().filter_map(failure).collect::<Vec<_>>()
        };
        for (group, failure) in self.seats.run_on_all(look).await.into_iter().flatten().flatten() {
            if failure.is_some_and(|failure| is_refusal(&failure)) {
                refused.insert(group);
            } else {
                refused.remove(&group);
            }
        }
    }

    /// Has groups opened that are not served, or take no writes: they failed with another device, or had no device to go on with, or
    /// the control state could not be written. False where that is to be tried again.
    async fn serve_groups(&self, control: &ControlHandle, refused: &BTreeSet<LaneKey>) -> bool {
        let Some(device) = self.one_to_serve_by(&control.state(), refused).await else { return true };
        let served = control.submit(Action::ReopenDevice { device, clear_failure: false }).await;
        if let Err(refusal) = &served {
            tracing::warn!("cannot bring groups back online, will retry: {}", refusal.cause);
        }
        served.is_ok()
    }

    /// A device that takes data, if there are groups that are not served or take no writes, as the `refused` ones.
    async fn one_to_serve_by(&self, state: &State, refused: &BTreeSet<LaneKey>) -> Option<Uuid> {
        let device = state.active_devices().find(|device| self.groups.pool().accepts_chunks(device.id))?.id;
        let sound = |home: Rc<Self>| async move {
            let open = home.groups.open_lanes().into_iter();
            let is_sound =
                |group: &LaneKey| home.groups.lane(*group).is_none_or(|lane| lane.failure().is_none());
            open.filter(is_sound).collect::<Vec<_>>()
        };
        let sound = self.seats.run_on_all(sound).await.ok()?.into_iter().flatten();
        // What lies on a device that takes no writes is served as far as it can be.
        let failing = self.groups_on_failed_devices().into_iter().filter(|group| !refused.contains(group));
        let served: BTreeSet<_> = sound.chain(failing).collect();
        let mut volumes = state.log_volumes();
        let is_served = |volume: &Volume| {
            state.groups()[&volume.group()].lanes().all(|lane| served.contains(&LaneKey(lane.0)))
        };
        volumes.any(|volume| !is_served(volume)).then_some(device)
    }

    /// The devices that take no more writes, and why.
    fn failed_devices(&self) -> Vec<(Uuid, String)> {
        let stores = self.groups.pool().stores();
        let there = stores.iter().filter(|store| !store.is_gone());
        there.filter_map(|store| Some((store.info().device, store.failure()?))).collect()
    }

    /// The devices that were taken away.
    fn lost_devices(&self) -> Vec<Uuid> {
        let stores = self.groups.pool().stores();
        stores.iter().filter(|store| store.is_gone()).map(|store| store.device()).collect()
    }

    /// Whether a group of any reactor has copies to make.
    async fn misses_copies(&self) -> bool {
        let misses = |home: Rc<Self>| async move {
            home.groups.replication().values().any(|copies| copies.rebuildable_segments > 0)
        };
        self.seats.run_on_all(misses).await.is_ok_and(|all| all.contains(&true))
    }

    /// Makes the copies that groups of this reactor miss. How many.
    async fn make_copies(self: Rc<Self>, operation: u64) -> Result<u64, String> {
        let note = |done_bytes, total_bytes| {
            self.drains.borrow_mut().insert(operation, Progress { done_bytes, total_bytes });
        };
        self.groups.rebuild(note).await.map_err(|error| error.to_string())
    }

    /// Says how much there is to be done for an operation that makes copies here.
    fn expect_copies(&self, operation: u64) {
        let total_bytes = self.groups.replication().values().map(|copies| copies.degraded_bytes).sum();
        self.drains.borrow_mut().insert(operation, Progress { done_bytes: 0, total_bytes });
    }

    /// Begins to make copies that are missing; says so to the control plane when it has ended.
    pub fn rebuild(self: Rc<Self>, operation: u64, control: Control) {
        if self.rebuilding.replace(true) {
            return;
        }
        self.rebuilt_on.set(self.groups.pool().writable_devices());
        let home = Rc::clone(&self);
        self.env().spawn(async move {
            let seats = &home.seats;
            let _ = seats.run_on_all(move |home| async move { home.expect_copies(operation) }).await;
            let rebuilt = seats.run_on_all(move |home| home.make_copies(operation)).await;
            let over = move |home: Rc<Self>| async move { home.drains.borrow_mut().remove(&operation) };
            let _ = seats.run_on_all(over).await;
            // One reactor's failure is told after all others have been tried.
            let rebuilt = rebuilt
                .map_err(|reason| reason.cause)
                .and_then(|all| all.into_iter().sum::<Result<u64, String>>());
            if !matches!(rebuilt, Ok(1..)) {
                home.rebuild_from.set(home.env().now().plus(REBUILD_AGAIN));
            }
            home.finish(operation, rebuilt.err(), &control).await;
            home.rebuilding.set(false);
        });
    }
}
