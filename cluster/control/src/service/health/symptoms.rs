//! Health as hosts experience it, whatever the cause.

use std::collections::BTreeMap;

use super::listing;
use crate::service::{IoSymptom, Live};
use ashlar_api::Health;
use ashlar_state::{NodeId, State, Volume};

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
        move || !volume.limits.is_none() || state.exports().hosts().values().any(|it| !it.limits.is_none());
    let is_explained = move |(symptom, node): &(IoSymptom, NodeId)| match symptom {
        _ if *node == state.catalog().owner_of(volume) => false,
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
    live.symptoms.keys().filter_map(|id| state.catalog().volumes().get(id))
}

/// Describes the worst symptom of `volume`, if it has any.
pub(in crate::service) fn io_warning(state: &State, live: &Live, volume: &Volume) -> Option<String> {
    let (worst, _) = symptoms(state, live, volume).last()?;
    let nodes = symptoms(state, live, volume).filter(|(symptom, _)| *symptom == worst);
    let nodes = listing("node", nodes.map(|(_, node)| state.membership().node_name(node)));
    let subject = match state.catalog().is_listed(volume) {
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

/// Returns the volumes whose I/O is disturbed, by their worst symptom and in the order of their names.
pub(super) fn volumes_by_symptom<'a>(
    state: &'a State,
    live: &'a Live,
) -> BTreeMap<IoSymptom, Vec<&'a Volume>> {
    let mut volumes = BTreeMap::<_, Vec<_>>::new();
    for volume in suspects(state, live) {
        if let Some((worst, _)) = symptoms(state, live, volume).last() {
            volumes.entry(worst).or_default().push(volume);
        }
    }
    volumes.values_mut().for_each(|volumes| volumes.sort_by(|a, b| a.name.cmp(&b.name)));
    volumes
}
