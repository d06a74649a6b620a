//! The site rule: a lane with several replicas per site does not rely on one site while another is up.

use std::cell::{Cell, OnceCell};

use crate::ids::{REPLICAS_MAX, ReplicaSet};

/// The sites of a lane's stores, as the coordinator knows them now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sites {
    /// For each home, the homes in the same site.
    pub members: [ReplicaSet; REPLICAS_MAX],
    /// The stores whose nodes are not declared down.
    pub live: ReplicaSet,
}

/// Decides whether a replica set is spread over enough sites.
#[derive(Default)]
pub(super) struct SiteRule {
    source: OnceCell<Box<dyn Fn() -> Option<Sites>>>,
    /// The last known [`Sites::members`], or `None` if the lane has no sites.
    members: Cell<Option<[ReplicaSet; REPLICAS_MAX]>>,
    /// The stores that were declared down when the log left them, and that it has not readmitted. They are
    /// stale, so their site could not take over, and writes need not wait for it.
    departed: Cell<ReplicaSet>,
}

impl SiteRule {
    pub fn set_source(&self, source: impl Fn() -> Option<Sites> + 'static) {
        assert!(self.source.set(Box::new(source)).is_ok(), "a lane has one coordinator");
        self.query();
    }

    /// Returns the current sites, and caches their members.
    fn query(&self) -> Option<Sites> {
        let sites = self.source.get().and_then(|source| source());
        self.members.set(sites.map(|sites| sites.members));
        sites
    }

    /// Records that the log of a lane with the stores `all` is now written to `current`.
    pub fn follow_log(&self, all: ReplicaSet, current: ReplicaSet) {
        let down = self.query().map_or(ReplicaSet::EMPTY, |sites| all.without(sites.live));
        self.departed.set(self.departed.get().with(down).without(current));
    }

    /// Returns true if `replicas` are all in one site, although one of `all` in another site is up.
    pub fn is_violated_by(&self, all: ReplicaSet, replicas: ReplicaSet) -> bool {
        let Some((members, first)) = self.members.get().zip(replicas.iter().next()) else { return false };
        let site = members[usize::from(first)];
        let elsewhere = all.without(site).without(self.departed.get());
        replicas.without(site).is_empty()
            && !elsewhere.is_empty()
            && self.query().is_some_and(|sites| !elsewhere.and(sites.live).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_site_is_required_until_it_is_down_and_again_once_the_log_has_readmitted_it() {
        let (all, east, west) = (ReplicaSet(0b1111), ReplicaSet(0b0101), ReplicaSet(0b1010));
        let (rule, live) = (SiteRule::default(), Rc::new(Cell::new(all)));
        assert!(!rule.is_violated_by(all, east), "the lane has no sites");
        let known = Rc::clone(&live);
        rule.set_source(move || Some(Sites { members: [east, west, east, west], live: known.get() }));
        assert!(rule.is_violated_by(all, east) && rule.is_violated_by(all, west));
        assert!(!rule.is_violated_by(all, ReplicaSet(0b0011)));

        // Store 1 lags, and store 3 then dies.
        rule.follow_log(all, ReplicaSet(0b1101));
        live.set(ReplicaSet(0b0111));
        assert!(rule.is_violated_by(all, east));
        live.set(east);
        assert!(!rule.is_violated_by(all, east));
        rule.follow_log(all, east);

        live.set(all);
        assert!(!rule.is_violated_by(all, east), "the site is stale");
        rule.follow_log(all, ReplicaSet(0b0111));
        assert!(rule.is_violated_by(all, east));
    }
}
