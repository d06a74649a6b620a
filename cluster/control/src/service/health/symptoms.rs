//! Health as hosts experience it, whatever the cause.

use serde::{Deserialize, Serialize};

use super::listing;
use crate::service::Live;
use ashlar_api::Health;
use ashlar_state::{NodeId, State, Volume};

/// Maximum number of volumes that get a warning of their own.
const WARNINGS_MAX: usize = 10;

/// A problem that a node has observed with the I/O on a volume, in the order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoSymptom {
    /// A command has just ended after it was stuck.
    Slow,
    /// Commands have just failed with path errors, and later ones have succeeded.
    Interrupted,
    /// A command has been outstanding for more than 3 s.
    Stuck,
    /// Commands fail with path errors.
    PathErrors,
    /// Commands fail for lack of space.
    NoSpace,
    /// Commands fail with medium errors.
    MediumErrors,
}

impl IoSymptom {
    fn health(self) -> Health {
        if self < Self::Stuck { Health::Degraded } else { Health::Unavailable }
    }
}

/// Returns the symptoms of `volume` in ascending order, without the delays that a rate limit explains. A node
/// observes below its own limits, but a gateway also waits for those of the owner.
fn symptoms<'a>(
    state: &'a State,
    live: &'a Live,
    volume: &'a Volume,
) -> impl Iterator<Item = (IoSymptom, NodeId)> + 'a {
    let has_limits =
        move || !volume.limits.is_none() || state.hosts().values().any(|it| !it.limits.is_none());
    let is_explained = move |(symptom, node): &(IoSymptom, NodeId)| match symptom {
        _ if *node == state.owner_of(volume) => false,
        IoSymptom::Stuck => live.throttled.contains(&volume.id),
        IoSymptom::Slow => has_limits(),
        _ => false,
    };
    live.symptoms.get(&volume.id).into_iter().flatten().copied().filter(move |it| !is_explained(it))
}

/// Returns the health that the I/O on `volume` shows.
pub(super) fn io_health(state: &State, live: &Live, volume: &Volume) -> Health {
    symptoms(state, live, volume).last().map_or(Health::Ok, |(symptom, _)| symptom.health())
}

/// Returns the volumes for which a node has reported a symptom.
pub(super) fn suspects<'a>(state: &'a State, live: &'a Live) -> impl Iterator<Item = &'a Volume> {
    live.symptoms.keys().filter_map(|id| state.volumes().get(id))
}

/// Describes the worst symptom of `volume`, if it has any.
pub(in crate::service) fn io_warning(state: &State, live: &Live, volume: &Volume) -> Option<String> {
    let (worst, _) = symptoms(state, live, volume).last()?;
    let nodes = symptoms(state, live, volume).filter(|(symptom, _)| *symptom == worst);
    let nodes = listing("node", nodes.map(|(_, node)| state.node_name(node)));
    let subject = match state.is_listed(volume) {
        true => format!("volume {}", volume.name),
        false => format!("the shared blocks of group {}", volume.group()),
    };
    Some(match worst {
        IoSymptom::Slow => format!("I/O on {subject} is slow: a command took more than 3 s on {nodes}"),
        IoSymptom::Interrupted => format!("I/O on {subject} was interrupted by path errors on {nodes}"),
        IoSymptom::Stuck => {
            format!("I/O on {subject} is stuck: a command has been waiting for more than 3 s on {nodes}")
        }
        IoSymptom::PathErrors => format!("I/O on {subject} fails with path errors on {nodes}"),
        IoSymptom::NoSpace => {
            format!("writes to {subject} fail for lack of space. Add a device, or delete data")
        }
        IoSymptom::MediumErrors => format!("I/O on {subject} fails with medium errors on {nodes}"),
    })
}

/// Returns the warnings about volumes whose I/O is stuck or fails, the worst first.
pub(in crate::service) fn io_warnings(state: &State, live: &Live) -> Vec<String> {
    let worst = |volume| Some((symptoms(state, live, volume).last()?.0, volume));
    let mut volumes: Vec<_> = suspects(state, live).filter_map(worst).collect();
    volumes.sort_by_key(|(symptom, volume)| (std::cmp::Reverse(*symptom), &volume.name));
    let listed = volumes.iter().take(WARNINGS_MAX).filter_map(|(_, volume)| io_warning(state, live, volume));
    let more = volumes.len().saturating_sub(WARNINGS_MAX);
    let rest = format!("the I/O of {more} more volumes is slow, stuck or failing; see `ashlar group list`");
    listed.chain((more > 0).then_some(rest)).collect()
}
