//! Keeps the [description](DescribedGroup) of each group that the node stores on its devices, and reads those of the
//! groups that a recovered state lacks. `docs/design/disaster-recovery.md` has the design.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_env::{Clock, ReactorId};
use ashlar_state::{DescribedGroup, GroupId, State};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use crate::control::slices;

const _: () =
    assert!(ashlar_state::DESCRIPTION_BYTES_MAX == ashlar_engine::format::store::DESCRIPTION_BYTES_MAX);

/// How long a change that is not urgent waits for further ones.
const BATCH_TIME: Duration = Duration::from_secs(5);

/// The pause after a comparison with the state, for each volume. It limits their share of the control reactor.
const PAUSE_PER_VOLUME: Duration = Duration::from_micros(250);

/// Maximum number of lanes whose descriptions a device gets in one call.
const LANES_PER_CALL: usize = 16;

/// The writer of the descriptions.
#[derive(Default)]
pub(super) struct Describer {
    /// The encoded description of each lane that the node stores.
    current: RefCell<BTreeMap<LaneKey, Arc<[u8]>>>,
    /// The lanes whose entry in `current` each open device has yet to get.
    pending: RefCell<BTreeMap<Uuid, BTreeSet<LaneKey>>>,
    changed: WaitList,
}

impl Describer {
    /// Follows the state. Never returns.
    pub async fn follow(self: Rc<Self>, clock: impl Clock, control: ControlHandle) {
        loop {
            let cursor = control.urgent_cursor();
            let state = control.state();
            let volumes = self.compare(&state).await;
            clock.sleep_until(clock.now().plus(PAUSE_PER_VOLUME * volumes)).await;
            let groups = state.catalog().groups();
            let volumes = state.catalog().volumes();
            let is_same = |it: &State| {
                it.catalog().groups().is_clone_of(groups) && it.catalog().volumes().is_clone_of(volumes)
            };
            control.wait_for_state(|state| (!is_same(state)).then_some(())).await;
            within(&clock, BATCH_TIME, control.state_changed(cursor, true)).await;
        }
    }

    /// Brings `current` up to `state`, and returns the number of volumes that it has described.
    async fn compare(&self, state: &State) -> u32 {
        let mut pacer = slices::pacer();
        let mut volumes = 0;
        for (name, group) in state.stored_groups() {
            pacer.step().await;
            let Some(description) = state.describe_group(name, group) else { continue };
            let encoded: Arc<[u8]> = description.encode().into();
            for key in group.lanes().map(|lane| LaneKey(lane.0)) {
                if self.current.borrow().get(&key) != Some(&encoded) {
                    self.current.borrow_mut().insert(key, Arc::clone(&encoded));
                    self.mark_pending(key);
                }
            }
            for _ in 0..description.described_volumes() {
                volumes += 1;
                pacer.step().await;
            }
        }
        let mut after = None;
        while let Some(key) = self.next_lane(after) {
            if !state.stores_lane(GroupId(key.0)) {
                self.current.borrow_mut().remove(&key);
                self.mark_pending(key);
            }
            after = Some(key);
            pacer.step().await;
        }
        volumes
    }

    /// Returns the lane in `current` that follows `after`, or else the first.
    fn next_lane(&self, after: Option<LaneKey>) -> Option<LaneKey> {
        let first = LaneKey(after.map_or(0, |key| key.0 + 1));
        self.current.borrow().range(first..).next().map(|(key, _)| *key)
    }

    fn mark_pending(&self, key: LaneKey) {
        self.pending.borrow_mut().values_mut().for_each(|lanes| _ = lanes.insert(key));
        self.changed.notify();
    }

    /// Keeps the descriptions on `device` up to date. Returns if its reactor `driver` has stopped.
    pub async fn write_all(&self, dispatcher: &Dispatcher, device: Uuid, driver: ReactorId) {
        self.pending.borrow_mut().insert(device, BTreeSet::new());
        let known: Vec<_> =
            slices::collect(std::iter::successors(self.next_lane(None), |key| self.next_lane(Some(*key))))
                .await;
        let mut known = known.into_iter();
        let next_pending = || self.pending.borrow_mut().get_mut(&device)?.pop_first();
        loop {
            let keys = known.by_ref().chain(std::iter::from_fn(next_pending)).take(LANES_PER_CALL);
            let batch: Vec<_> = keys.map(|key| (key, self.current.borrow().get(&key).cloned())).collect();
            if batch.is_empty() {
                let has_work = || self.pending.borrow().get(&device).is_some_and(|lanes| !lanes.is_empty());
                self.changed.wait_until(has_work).await;
                continue;
            }
            let written =
                dispatcher.on_engine(driver, async move |it| it.devices().describe(device, batch).await);
            if written.await.is_err() {
                return;
            }
        }
    }

    /// Stops collecting changes for `device`.
    pub fn detach(&self, device: Uuid) {
        self.pending.borrow_mut().remove(&device);
    }
}

/// Returns the distinct valid descriptions that the open devices have for `lane`, or `None` if a reactor has stopped.
pub(super) async fn read_descriptions(dispatcher: &Dispatcher, lane: GroupId) -> Option<Vec<DescribedGroup>> {
    let stored = dispatcher.on_all(async move |engine| engine.devices().descriptions(LaneKey(lane.0))).await;
    let distinct: BTreeSet<_> = stored.ok()?.into_iter().flatten().collect();
    Some(distinct.iter().filter_map(|encoded| DescribedGroup::decode(encoded, lane)).collect())
}
