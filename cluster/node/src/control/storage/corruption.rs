//! Reports corrupt data to the log and the event log: what scrubbing and checks find, and what hosts run into.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{GroupId, Severity, VolumeId};

use super::dispatch::Dispatcher;
use crate::data::Stopped;
use crate::platform::Platform;

const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The time for which further findings in a group or volume cause no event, so that they cannot flood the log.
const QUIET_TIME: Duration = Duration::from_secs(600);
/// Maximum number of names in one event.
const NAMES_MAX: usize = 5;

/// The objects that have been reported within [`QUIET_TIME`].
struct Reported<K>(BTreeMap<K, Instant>);

impl<K: Ord + Copy> Reported<K> {
    /// Returns those of `found` that are due for a report, and records it.
    fn due(&mut self, found: impl IntoIterator<Item = K>, now: Instant) -> Vec<K> {
        self.0.retain(|_, time| now.since(*time) < QUIET_TIME);
        let due: BTreeSet<_> = found.into_iter().filter(|key| !self.0.contains_key(key)).collect();
        self.0.extend(due.iter().map(|key| (*key, now)));
        due.into_iter().collect()
    }
}

/// Polls the reactors until they stop. Wakes none while the cluster has no log-structured volume.
pub(super) async fn watch<P: Platform>(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) {
    let mut groups = Reported(BTreeMap::new());
    let mut volumes = Reported(BTreeMap::new());
    // The number of corruptions in each group at its last report.
    let mut known = BTreeMap::<GroupId, u64>::new();
    loop {
        env.sleep_until(P::next_poll(env.now(), POLL_INTERVAL)).await;
        if control.state().catalog().total_usage().log_volumes == 0 {
            continue;
        }
        let Ok((corrupt, failing)) = poll(&dispatcher).await else { return };
        let state = control.state();
        known.retain(|id, _| corrupt.contains_key(id));
        let grown = corrupt.iter().filter(|(id, count)| known.get(*id).is_none_or(|before| before < *count));
        let due = groups.due(grown.map(|(id, _)| *id).collect::<Vec<_>>(), env.now());
        known.extend(due.iter().map(|id| (*id, corrupt[id])));
        let names = due.iter().filter_map(|id| Some(state.catalog().group_by_id(*id)?.0.to_string()));
        report(&env, &control, "corruption_found", "corrupt data was found in", "group", names.collect());
        let due = volumes.due(failing, env.now());
        let names = due.iter().filter_map(|id| Some(state.catalog().volumes().get(id)?.name.to_string()));
        report(&env, &control, "medium_error", "hosts got medium errors from", "volume", names.collect());
    }
}

/// Returns the number of unrepaired corruptions of each group that has any, and the volumes with new medium errors.
async fn poll(dispatcher: &Dispatcher) -> Result<(BTreeMap<GroupId, u64>, Vec<VolumeId>), Stopped> {
    let lanes = dispatcher.on_all(async |engine| {
        let count = |key: LaneKey| Some((key, engine.lanes().lane(key)?.scrub_totals().1));
        engine.lanes().open_lanes().into_iter().filter_map(count).filter(|it| it.1 > 0).collect::<Vec<_>>()
    });
    let mut corrupt = BTreeMap::new();
    for (key, count) in lanes.await?.into_iter().flatten() {
        *corrupt.entry(dispatcher.placement().lane(key).group).or_default() += count;
    }
    let mut failing = Vec::new();
    for id in dispatcher.reactors().ids() {
        let volumes = dispatcher.reactors().call(id, async |reactor| reactor.volumes().take_medium_errors());
        failing.extend(volumes.await?.into_iter().map(|id| VolumeId(id.0)));
    }
    Ok((corrupt, failing))
}

fn report(
    env: &impl Spawn,
    control: &ControlHandle,
    kind: &'static str,
    what: &str,
    noun: &str,
    names: Vec<String>,
) {
    let subject = match names.len() {
        0 => return,
        1 => format!("{noun} {}", names[0]),
        2..=NAMES_MAX => format!("{noun}s {}", names.join(", ")),
        count => format!("{noun}s {} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
    };
    let message = format!("{what} {subject}; `ashlar debug check` lists the corrupt blocks");
    tracing::warn!("{message}");
    let control = control.clone();
    env.spawn(async move { control.log_event(Severity::Error, kind, message).await });
}
