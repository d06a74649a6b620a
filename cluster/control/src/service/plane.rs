//! The control task, which owns the state and the store.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_lite::FutureExt;
use uuid::Uuid;

use super::handle::{Job, NEXT_GENERATION, QueryContext, QueryEnv, Queues};
use super::{Applied, ControlHandle, ControlMetrics, DataPlane, storage};
use crate::api::Phase;
use crate::store::{MemoryDisk, MemoryStore, Persistence, Store};
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Backing, Command, DEVICE_BYTES_MIN, Event, Name, State, Target, VolumeId,
};

/// Opens the control state in `path`, and records the node's name and its iSCSI listen addresses `portals`.
/// A new node gets the id `new_id`. `time_ms` is the time since 1970 UTC. Blocks on file I/O.
///
/// # Errors
///
/// The error names the file. Nothing was overwritten.
pub fn open(
    path: &Path,
    name: &Name,
    portals: &[SocketAddr],
    new_id: Uuid,
    time_ms: u64,
) -> Result<(Store, State), ApiError> {
    let request = format!("open the control state in {}", path.display());
    let (mut store, mut state) = Store::open(path).map_err(|e| e.to_api_error(&request, true))?;
    for action in startup_actions(&state, name, portals, new_id) {
        let command = Command { time_ms, action };
        let (after, _) = apply_to_copy(&state, &command)?;
        store.append(&command, &state, &after).map_err(|e| e.to_api_error(&request, false))?;
        state = after;
    }
    Ok((store, state))
}

/// Opens the control state on a simulated `disk`, and initializes it as [`open`] does.
///
/// # Errors
///
/// Fails if the disk is full and the state has to change.
pub async fn open_in_memory<E: Clock + Rng + Clone + 'static>(
    env: &E,
    disk: &MemoryDisk,
    name: &Name,
    portals: &[SocketAddr],
) -> Result<(MemoryStore<E>, State), ApiError> {
    let (mut store, mut state) = disk.open(env.clone());
    for action in startup_actions(&state, name, portals, env.random_uuid()) {
        let command = Command { time_ms: env.wall_ms(), action };
        let (after, _) = apply_to_copy(&state, &command)?;
        let appended = store.append(command, Arc::new(state), Arc::new(after.clone())).await;
        appended.map_err(|e| e.to_api_error("open the control state", false))?;
        state = after;
    }
    Ok((store, state))
}

/// Returns the actions that bring `state` in line with the node's configuration.
fn startup_actions(state: &State, name: &Name, portals: &[SocketAddr], new_id: Uuid) -> Vec<Action> {
    let identity = match state.node() {
        None => Some(Action::InitNode { id: new_id, name: name.clone() }),
        Some(node) if node.name != *name => Some(Action::RenameNode { name: name.clone() }),
        Some(_) => None,
    };
    let portals = (!state.has_portals(portals)).then(|| Action::SetPortals { listen: portals.to_vec() });
    identity.into_iter().chain(portals).collect()
}

/// The control task.
pub struct ControlPlane<E> {
    env: E,
    handle: ControlHandle,
    queues: Queues,
    store: Box<dyn Persistence>,
}

impl<E> std::fmt::Debug for ControlPlane<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlPlane").finish_non_exhaustive()
    }
}

impl<E: Clock + Rng + Spawn + Clone + 'static> ControlPlane<E> {
    /// Creates the control task for `state`, which must be the contents of `store`.
    pub fn new(env: E, store: impl Persistence, state: State, metrics: ControlMetrics) -> Self {
        let (handle, queues) = ControlHandle::new(state, metrics);
        ControlPlane { env, handle, queues, store: Box::new(store) }
    }

    /// Returns a handle to the task. Requests are queued until the task runs.
    pub fn handle(&self) -> ControlHandle {
        self.handle.clone()
    }

    /// Performs actions in order and answers queries, until `stop` completes and the queues are empty. Drops
    /// the store on return.
    pub async fn run(mut self, data_plane: Rc<dyn DataPlane>, stop: impl Future<Output = ()>) {
        let (env, queries) = (self.env.clone(), self.queues.queries.clone());
        let (jobs, saves) = (self.queues.jobs.clone(), self.queues.saves.clone());
        let context = QueryContext { env: Rc::new(env.clone()), data_plane: data_plane.clone() };
        let answer_queries = async {
            while let Ok(query) = queries.recv().await {
                env.spawn(query(context.clone()));
            }
        };
        let close_queues = async {
            stop.await;
            jobs.close();
            std::future::pending().await
        };
        let perform_actions = async {
            while let Ok(Job { action, reply, for_startup }) = self.while_saving(jobs.recv()).await {
                let (request, label) = (action.describe(), action.label());
                let result = self.perform(&*data_plane, action, for_startup).await;
                self.answer(&request, label, reply, result);
            }
            // Closed last, because the data plane may wait for a save while it performs an action.
            saves.close();
            while let Ok(job) = saves.try_recv() {
                self.save(job).await;
            }
        };
        close_queues.or(answer_queries).or(perform_actions).await;
    }

    /// Records the result of an action in the metrics and the log, and sends it to the submitter.
    fn answer(
        &self,
        request: &str,
        label: &'static str,
        reply: oneshot::Sender<Result<Applied, ApiError>>,
        result: Result<Applied, ApiError>,
    ) {
        self.handle.metrics().count_action(label, result.as_ref().err().map(|error| error.kind));
        match &result {
            Ok(applied) if applied.events.is_empty() => tracing::debug!(request, "nothing to change"),
            // Every checkpoint submits one of these.
            Ok(applied) if label == "update_lane" => {
                tracing::debug!(request, change = applied.state.applied(), "control state changed");
            }
            Ok(applied) => tracing::info!(request, change = applied.state.applied(), "control state changed"),
            Err(error) => {
                tracing::warn!(request, kind = error.kind.as_str(), cause = error.cause, "request failed");
            }
        }
        // The action stands even if the submitter is gone.
        let _ = reply.send(result);
    }

    async fn perform(
        &mut self,
        data_plane: &dyn DataPlane,
        mut action: Action,
        for_startup: bool,
    ) -> Result<Applied, ApiError> {
        self.check_phase(&action, for_startup)?;
        let before = self.handle.state();
        // Validate first, so that an invalid action does not open or grow a file.
        let command = Command { time_ms: 0, action: provisional(&before, &action) };
        let (expected, events) = apply_to_copy(&before, &command)?;
        if events.is_empty() {
            return Ok(Applied { state: before, events: events.into() });
        }
        before.admit(&action).map_err(|reason| reason.into_error(action.describe()))?;
        if let Action::AttachVolume { target, nsid: nsid @ None, .. } = &mut action {
            *nsid = before.targets().get(target).and_then(Target::next_nsid);
        }
        if matches!(action, Action::ReopenDevice { .. }) {
            // This closes groups, and reopening them needs a writable store.
            let checked = self.store.check(before.clone()).await;
            checked.map_err(|e| e.to_api_error(action.describe(), false))?;
        }
        let engine = data_plane.storage();
        self.while_saving(data_plane.prepare(&before, &mut action)).await?;
        if let Err(error) = self.while_saving(storage::prepare(engine, &before, &expected, &mut action)).await
        {
            self.while_saving(data_plane.abandoned(&before, &action)).await;
            return Err(error);
        }
        let command = Command { time_ms: self.env.wall_ms(), action };
        match self.commit(&command).await {
            Ok(applied) => {
                self.while_saving(data_plane.changed(&applied.state, &applied.events)).await;
                self.while_saving(storage::apply_events(engine, &before, &applied.state, &applied.events))
                    .await;
                Ok(applied)
            }
            Err(error) => {
                self.while_saving(storage::undo(engine, &expected, &command.action)).await;
                self.while_saving(data_plane.abandoned(&before, &command.action)).await;
                Err(storage::with_impact(error, &command.action))
            }
        }
    }

    /// Waits for `work`, and processes saves in the meantime.
    async fn while_saving<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let save =
                async { Err(self.queues.saves.recv().await.expect("the queue is closed after all work")) };
            let next = save.or(async { Ok(work.as_mut().await) }).await;
            match next {
                Ok(output) => return output,
                Err(job) => self.save(job).await,
            }
        }
    }

    /// Commits a reservation save or a lane update. These come from the data plane, so it is not notified.
    async fn save(&mut self, Job { mut action, reply, .. }: Job) {
        if let Action::SetReservation { volume, generation, .. } = &mut action
            && *generation == NEXT_GENERATION
        {
            *generation = next_generation(&self.handle.state(), *volume);
        }
        let (request, label) = (action.describe(), action.label());
        let result = self.commit(&Command { time_ms: self.env.wall_ms(), action }).await;
        self.answer(&request, label, reply, result);
    }

    /// Refuses operators' actions during startup and shutdown. The node's own reports are always accepted.
    fn check_phase(&self, action: &Action, for_startup: bool) -> Result<(), ApiError> {
        let is_report = matches!(
            action,
            Action::AcceptRollback { .. }
                | Action::FailDevice { .. }
                | Action::GrowDevice { .. }
                | Action::FinishOperation { .. }
                | Action::RebuildReplicas
        );
        let cause = match self.handle.phase() {
            _ if is_report => return Ok(()),
            Phase::Ready => return Ok(()),
            Phase::Starting if for_startup => return Ok(()),
            Phase::Starting => "the node is starting",
            Phase::Draining => "the node is stopping",
        };
        Err(ApiError::new(ApiErrorKind::Unavailable, action.describe(), cause)
            .hint("retry when `ashlar status` reports that the node is ready"))
    }

    /// Applies `command` to a copy of the state, persists it, and publishes the copy.
    async fn commit(&mut self, command: &Command) -> Result<Applied, ApiError> {
        let before = self.handle.state();
        let (after, events) = apply_to_copy(&before, command)?;
        if events.is_empty() {
            return Ok(Applied { state: before, events: events.into() });
        }
        let after = Arc::new(after);
        let appended = self.store.append(command.clone(), before, after.clone()).await;
        appended.map_err(|e| e.to_api_error(command.action.describe(), false))?;
        self.handle.publish(after.clone());
        Ok(Applied { state: after, events: events.into() })
    }
}

fn next_generation(state: &State, volume: VolumeId) -> u64 {
    let saved = state.volumes().get(&volume).and_then(|volume| volume.reservation.as_ref());
    saved.map_or(0, |reservation| reservation.generation) + 1
}

fn apply_to_copy(state: &State, command: &Command) -> Result<(State, Vec<Event>), ApiError> {
    let mut copy = state.clone();
    let events = copy.apply(command)?;
    Ok((copy, events))
}

/// Returns `action` with placeholders for the values that the data plane fills in.
fn provisional(state: &State, action: &Action) -> Action {
    let mut action = action.clone();
    match &mut action {
        Action::CreateVolume(new) if matches!(new.backing, Backing::Image { .. }) => {
            let block_size_bytes = *new.block_size_bytes.get_or_insert(512);
            new.size_bytes.get_or_insert(u64::from(block_size_bytes));
        }
        Action::AddDevice(new) => {
            new.size_bytes.get_or_insert(DEVICE_BYTES_MIN);
        }
        Action::CreateSnapshot { snapshot, id } => {
            let group = state.groups().get(&snapshot.group);
            let last = group.and_then(|group| group.snapshots.last_key_value());
            *id = Some(last.map_or(0, |(last, _)| *last) + 1);
        }
        _ => {}
    }
    action
}

#[cfg(test)]
mod tests;
