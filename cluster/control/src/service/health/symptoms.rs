//! Health as hosts experience it, whatever the cause.

use std::collections::BTreeMap;

use super::listing;
use crate::service::{IoSymptom, Live};
use ashlar_api::Finding;
use ashlar_api::codes::data;
use ashlar_state::{NodeId, State, Volume};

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

/// Describes the worst symptom of `volume`, if it has any.
pub(super) fn io_finding(state: &State, live: &Live, volume: &Volume) -> Option<Finding> {
    let (worst, _) = symptoms(state, live, volume).last()?;
    let nodes = symptoms(state, live, volume).filter(|(symptom, _)| *symptom == worst);
    let nodes = listing("node", nodes.map(|(_, node)| state.membership().node_name(node)));
    let subject = match state.catalog().is_listed(volume) {
        true => format!("volume {}", volume.name),
        false => format!("the shared blocks of group {}", volume.group()),
    };
    let (definition, observation) = match worst {
        IoSymptom::Slow => (&data::IO_DISTURBED, "took more than 3 s"),
        IoSymptom::Interrupted => (&data::IO_DISTURBED, "was interrupted by path errors"),
        IoSymptom::Stuck => (&data::IO_BLOCKED, "has been stuck for more than 3 s"),
        IoSymptom::PathErrors => (&data::IO_BLOCKED, "fails with path errors"),
        IoSymptom::NoSpace => (&data::IO_OUT_OF_SPACE, "fails for lack of space"),
        IoSymptom::MediumErrors => (&data::IO_MEDIUM_ERRORS, "fails with medium errors"),
    };
    Some(Finding::new(definition, &volume.name, format!("I/O to {subject} {observation} on {nodes}.")))
}

/// Returns the volumes whose I/O is disturbed, by their worst symptom and in the order of their names.
pub(super) fn volumes_by_symptom<'a>(
    state: &'a State,
    live: &'a Live,
) -> BTreeMap<IoSymptom, Vec<&'a Volume>> {
    let mut volumes = BTreeMap::<_, Vec<_>>::new();
    for volume in live.symptoms.keys().filter_map(|id| state.catalog().volumes().get(id)) {
        if let Some((worst, _)) = symptoms(state, live, volume).last() {
            volumes.entry(worst).or_default().push(volume);
        }
    }
    volumes.values_mut().for_each(|volumes| volumes.sort_by(|a, b| a.name.cmp(&b.name)));
    volumes
}
