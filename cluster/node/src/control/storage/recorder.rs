//! Keeps a [copy of the control state](ashlar_control::state_copy) on each device, and tells who waits for one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_config::Bytes;
use ashlar_control::service::ControlHandle;
use ashlar_control::state_copy::Payload;
use ashlar_engine::store::StateError;

use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_env::{Clock, ReactorId, Spawn};
use ashlar_state::{Group, NodeId, Position, State};
use futures_lite::future::or;
use uuid::Uuid;

use super::describer::Describer;
use super::dispatch::Dispatcher;
use super::findings::describe_device;
use crate::platform::Platform;
use crate::recorded::{await_recorded, recording_nodes};

/// How long a change that is not urgent waits for further ones.
const BATCH_TIME: Duration = Duration::from_secs(5);

/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long the other devices get once the first has a revision.
const LAG_TIME: Duration = Duration::from_millis(150);

/// A new snapshot replaces the changes once they take this much, and as much as the last one. Startup reads them all.
const CHANGES_BYTES_MIN: usize = 256 << 10;

/// The copy on one device.
#[derive(Default)]
struct Copy {
    /// The revision that it has, if it is of the current history.
    revision: Cell<Option<u64>>,
    /// The cursor of its last payload, if this process has written one.
    cursor: Cell<Option<u64>>,
    /// Why the last write has failed.
    failure: RefCell<Option<StateError>>,
    is_closed: Cell<bool>,
}

/// The writer of the copies.
pub(crate) struct Recorder<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    copies: RefCell<BTreeMap<Uuid, Rc<Copy>>>,
    /// False until the devices were opened at startup.
    has_started: Cell<bool>,
    /// The last snapshot, which all devices share, and whether another is being taken.
    snapshot: RefCell<Option<Payload>>,
    is_taking_snapshot: Cell<bool>,
    /// The highest revision that each node is known to have recorded.
    recorded: RefCell<BTreeMap<NodeId, u64>>,
    changed: WaitList,
    describer: Rc<Describer>,
}

impl<P: Platform> Recorder<P> {
    pub(super) fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Self {
        let (copies, has_started, snapshot, is_taking_snapshot, recorded, changed) = Default::default();
        Self {
            env,
            dispatcher,
            control,
            copies,
            has_started,
            snapshot,
            is_taking_snapshot,
            recorded,
            changed,
            describer: Rc::default(),
        }
    }

    /// Starts to keep the descriptions of the groups on the attached devices too.
    pub(super) fn start_describing(&self) {
        self.env.spawn(Rc::clone(&self.describer).follow(self.env.clone(), self.control.clone()));
    }

    /// Starts to write to device `id` on the reactor `driver`. Its copy is at `position`.
    pub(super) fn attach(self: &Rc<Self>, id: Uuid, driver: ReactorId, position: Option<Position>) {
        self.detach(id);
        let history = self.control.state().position().history;
        let revision = position.filter(|it| it.history == history).map(|it| it.revision);
        let copy = Rc::new(Copy { revision: revision.into(), ..Copy::default() });
        self.copies.borrow_mut().insert(id, Rc::clone(&copy));
        let this = Rc::clone(self);
        self.env.spawn(async move {
            let writers =
                or(this.write_all(id, driver, &copy), this.describer.write_all(&this.dispatcher, id, driver));
            or(this.changed.wait_until(|| copy.is_closed.get()), writers).await;
        });
    }

    /// Stops writing to device `id`.
    pub(super) fn detach(&self, id: Uuid) {
        if let Some(copy) = self.copies.borrow_mut().remove(&id) {
            copy.is_closed.set(true);
        }
        self.describer.detach(id);
        self.changed.notify();
    }

    /// Records that all devices which the node has at startup are attached.
    pub(super) fn set_started(&self) {
        self.has_started.set(true);
        self.changed.notify();
    }

    /// Implements [`Storage::await_recorded`](ashlar_control::service::Storage::await_recorded).
    pub(super) async fn await_local(&self, revision: u64) -> bool {
        self.await_copies(|copy| copy.revision.get() >= Some(revision)).await
    }

    /// Implements [`Storage::record_state`](ashlar_control::service::Storage::record_state).
    pub(super) async fn flush(&self) -> bool {
        let cursor = self.control.urgent_cursor();
        self.has_started.get() && self.await_copies(|copy| copy.cursor.get() >= Some(cursor)).await
    }

    async fn await_copies(&self, has_it: impl Fn(&Copy) -> bool) -> bool {
        let any = || self.copies.borrow().values().any(|copy| has_it(copy));
        let is_settled = || {
            // A device gets no copy before its addition is committed, and that commit may be queued behind the caller.
            let state = self.control.state();
            let is_due = |(id, copy): (&Uuid, &Rc<Copy>)| {
                !has_it(copy) && copy.failure.borrow().is_none() && state.devices().all().contains_key(id)
            };
            self.has_started.get() && !self.copies.borrow().iter().any(is_due)
        };
        self.changed.wait_until(|| any() || is_settled()).await;
        if !is_settled() {
            within(&self.env, LAG_TIME, self.changed.wait_until(is_settled)).await;
        }
        any()
    }

    /// Waits until a recovery would know the placement, the key and the volumes of `group`, whichever of its nodes it can
    /// afford to lose. Hosts must not write to it earlier.
    ///
    /// # Errors
    /// If none of its nodes answers. Nodes that cannot store a copy at all do not stop the group.
    pub async fn await_group(&self, state: &State, group: &Group) -> Result<(), String> {
        let (nodes, needed) = recording_nodes(state, group);
        let has_it = |node: &NodeId| self.recorded.borrow().get(node) >= Some(&group.revision);
        if nodes.iter().filter(|node| has_it(node)).count() >= needed {
            return Ok(());
        }
        let revision = state.history().revision();
        let ask = async |node: NodeId| {
            if has_it(&node) {
                return Some(true);
            }
            let is_recorded = match node == state.local_node() {
                true => self.await_local(revision).await,
                false => self.control.await_recorded(node, revision).await.ok()?,
            };
            if is_recorded {
                let mut recorded = self.recorded.borrow_mut();
                let known = recorded.entry(node).or_default();
                *known = revision.max(*known);
            }
            Some(is_recorded)
        };
        await_recorded(&self.env, (nodes, needed), ask).await
    }

    /// Returns a finding for each device that is too small for a copy.
    pub(super) fn findings(&self, state: &State) -> Vec<Finding> {
        let finding = |(id, copy): (&Uuid, &Rc<Copy>)| {
            // Other failures are those of the device, and are reported as such.
            let Some(StateError::NoRoom(area_bytes)) = *copy.failure.borrow() else { return None };
            let cause = format!(
                "The control state exceeds the {} that {} has for a copy.",
                Bytes::new(area_bytes.into()).rounded(),
                describe_device(state, *id)?
            );
            Some(Finding::new(&codes::node::STATE_COPY_TOO_LARGE, id, cause))
        };
        self.copies.borrow().iter().filter_map(finding).collect()
    }

    /// Keeps the copy on device `id` up to date.
    async fn write_all(&self, id: Uuid, driver: ReactorId, copy: &Copy) {
        self.control.wait_for_state(|state| state.devices().all().contains_key(&id).then_some(())).await;
        let write = async |payload: &Payload, is_first| {
            let bytes = payload.bytes.clone();
            let written = self
                .dispatcher
                .on_engine(driver, async move |it| it.devices().write_state(id, &bytes, is_first).await);
            let Ok(Some(written)) = written.await else { return std::future::pending().await };
            let Position { revision, applied, .. } = payload.position;
            tracing::trace!(device = %id, is_first, revision, applied, ?written, "copied the control state");
            if written.is_ok() {
                copy.revision.set(Some(revision));
                copy.cursor.set(Some(payload.cursor));
            }
            // Changes that do not fit are replaced by a snapshot.
            if is_first || !matches!(written, Err(StateError::NoRoom(_))) {
                copy.failure.replace(written.clone().err());
            }
            self.changed.notify();
            written.is_ok()
        };
        loop {
            let Some(first) = self.take_snapshot().await else { return };
            let mut cursor = first.cursor;
            let mut room_bytes = first.bytes.len().max(CHANGES_BYTES_MIN);
            let mut is_written = write(&first, true).await;
            while is_written && room_bytes > 0 {
                self.control.state_changed(cursor, false).await;
                within(&self.env, BATCH_TIME, self.control.state_changed(cursor, true)).await;
                let Some(changes) = self.control.state_changes(cursor) else { break };
                (cursor, room_bytes) =
                    (changes.cursor, room_bytes.saturating_sub(changes.bytes.len().max(4096)));
                is_written = write(&changes, false).await;
            }
            if copy.failure.borrow().is_some() {
                self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await;
            }
        }
    }

    /// Returns a snapshot of the latest state, or `None` if the control task has stopped.
    async fn take_snapshot(&self) -> Option<Payload> {
        struct Taking<'a>(&'a Cell<bool>, &'a WaitList);
        impl Drop for Taking<'_> {
            fn drop(&mut self) {
                self.0.set(false);
                self.1.notify();
            }
        }
        let wanted = self.control.urgent_cursor();
        self.changed.wait_until(|| !self.is_taking_snapshot.get()).await;
        let is_short = |changes: Payload| changes.bytes.len() < 4096;
        let last = self.snapshot.borrow().clone();
        if let Some(last) = last
            .filter(|it| it.cursor >= wanted && self.control.state_changes(it.cursor).is_some_and(is_short))
        {
            return Some(last);
        }
        self.is_taking_snapshot.set(true);
        let _taking = Taking(&self.is_taking_snapshot, &self.changed);
        let snapshot = self.control.state_snapshot().await;
        self.snapshot.replace(snapshot.clone());
        snapshot
    }
}
