//! How far scrubbing has come, for people and metrics.

use std::collections::BTreeMap;

use ashlar_control::api::ScrubView;
use ashlar_env::Clock;
use ashlar_state::GroupId;

use super::home::Home;

/// How far it has come, by volume group.
pub(super) type Scrubs = BTreeMap<GroupId, ScrubView>;

impl Home {
    /// That of this reactor's lanes; nothing where it is turned off.
    pub(super) fn scrubs(&self) -> Scrubs {
        let now = self.env().now();
        let mut all = Scrubs::new();
        for (group, scrub) in self.groups.scrubs() {
            let view = ScrubView {
                running: scrub.running,
                done_bytes: scrub.done_bytes,
                total_bytes: scrub.total_bytes,
                last_pass_age_ms: scrub.ended.map(|ended| now.since(ended).as_millis() as u64),
                corruptions: scrub.corruptions,
            };
            add(&mut all, Scrubs::from([(GroupId(self.seats.lane(group).of.0), view)]));
        }
        all
    }
}

/// Adds what another reactor, or another lane, tells.
pub(super) fn add(all: &mut Scrubs, one: Scrubs) {
    for (group, view) in one {
        all.entry(group).and_modify(|all| *all = all.with_lane(view)).or_insert(view);
    }
}
