//! The time for which each node has not been working, against which its grace period runs.
//!
//! Every node measures it, and the voters adopt each other's longer measurements. It therefore survives changes of
//! the leader and restarts, without depending on the wall clock. Only a restart of all voters at once resets it,
//! which can merely delay healing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::config::millis;
use crate::machine::member_id;
use ashlar_env::Instant;
use ashlar_member::Membership;
use ashlar_state::{NodeId, Observations, Observer, State};

/// A period in which a node is down, or has no working device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Outage {
    /// The number of the node's latest incarnation, and whether that lasts. Together they identify the outage.
    incarnation: u64,
    is_up: bool,
    elapsed_ms: u64,
}

impl Outage {
    fn is_same(self, other: Self) -> bool {
        (self.incarnation, self.is_up) == (other.incarnation, other.is_up)
    }

    fn after(self, elapsed_ms: u64) -> Self {
        Self { elapsed_ms: self.elapsed_ms.saturating_add(elapsed_ms), ..self }
    }
}

/// The current outages, each with the time at which it was measured.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<NodeId, (Outage, Instant)>);

impl Outages {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Begins and ends outages according to `state`.
    pub fn observe(&mut self, state: &State, members: &Membership, now: Instant) {
        let Observations { down_ms, deviceless_ms, .. } = Observer::default().observe(state, 0, 0);
        let nodes =
            down_ms.keys().map(|node| (*node, false)).chain(deviceless_ms.keys().map(|it| (*it, true)));
        let outages = nodes.map(|(node, is_up)| {
            let incarnation = members.get(member_id(node)).map(|member| member.incarnation);
            let new = Outage { incarnation: incarnation.unwrap_or(0), is_up, elapsed_ms: 0 };
            // The outage of a removed node continues.
            let known = self.0.get(&node).filter(|(it, _)| it.is_same(new) || incarnation.is_none());
            (node, known.map_or((new, now), |(it, at)| (new.after(it.elapsed_ms), *at)))
        });
        self.0 = outages.collect();
    }

    pub fn report(&self, now: Instant) -> Vec<(NodeId, Outage)> {
        self.0.iter().map(|(node, (outage, at))| (*node, outage.after(millis(now.since(*at))))).collect()
    }

    /// Adopts the measurements in another node's report that are longer.
    pub fn adopt(&mut self, report: &[(NodeId, Outage)], now: Instant) {
        for (node, other) in report {
            if let Some((own, at)) = self.0.get_mut(node)
                && own.is_same(*other)
                && own.after(millis(now.since(*at))).elapsed_ms < other.elapsed_ms
            {
                (*own, *at) = (*other, now);
            }
        }
    }

    /// Replaces the durations of the outages in `seen`, which begin with the leader's term.
    pub fn correct(&self, seen: &mut Observations, now: Instant) {
        for (node, outage) in self.report(now) {
            let durations = if outage.is_up { &mut seen.deviceless_ms } else { &mut seen.down_ms };
            durations.entry(node).and_modify(|elapsed_ms| *elapsed_ms = outage.elapsed_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_longer_measurement_of_the_same_outage_is_adopted() {
        let (node, own) = (NodeId(2), Outage { incarnation: 7, is_up: false, elapsed_ms: 0 });
        let (mut outages, now) = (Outages([(node, (own, Instant(0)))].into()), Instant(1_000_000_000));
        let earlier = Outage { incarnation: 6, ..own.after(9000) };
        outages.adopt(&[(node, earlier), (node, own.after(500)), (NodeId(3), own.after(9000))], now);
        assert_eq!(outages.report(now), [(node, own.after(1000))]);
        outages.adopt(&[(node, own.after(5000))], now);
        assert_eq!(outages.report(Instant(2 * now.0)), [(node, own.after(6000))]);
    }
}
