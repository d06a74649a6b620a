//! The site rule: a lane with several replicas per site does not rely on one site while another is up.

use std::cell::{Cell, OnceCell, RefCell};

use crate::ids::StoreSet;

/// The sites of a lane's stores, as the coordinator knows them now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sites {
    /// The stores of each site.
    pub members: Vec<StoreSet>,
    /// The stores whose nodes are not declared down.
    pub live: StoreSet,
}

/// Decides whether a replica set is spread over enough sites.
#[derive(Default)]
pub(super) struct SiteRule {
    source: OnceCell<Box<dyn Fn() -> Option<Sites>>>,
    /// The last known [`Sites::members`], which are empty if the lane has no sites.
    members: RefCell<Vec<StoreSet>>,
    /// The stores that were declared down when the log left them, and that it has not readmitted. They are
    /// stale, so their site could not take over, and writes need not wait for it.
    departed: Cell<StoreSet>,
}

impl SiteRule {
    pub fn set_source(&self, source: impl Fn() -> Option<Sites> + 'static) {
        assert!(self.source.set(Box::new(source)).is_ok(), "a lane has one coordinator");
        self.query();
    }

    /// Asks for the sites again, because the stores have changed.
    pub fn refresh(&self) {
        self.query();
    }

    /// Returns the current sites, and caches their members.
    fn query(&self) -> Option<Sites> {
        let sites = self.source.get().and_then(|source| source());
        self.members.replace(sites.as_ref().map(|sites| sites.members.clone()).unwrap_or_default());
        sites
    }

    /// Records that the log of a lane with the stores `all` is now written to `current`.
    pub fn follow_log(&self, all: StoreSet, current: StoreSet) {
        let down = self.query().map_or(StoreSet::EMPTY, |sites| all.without(sites.live));
        self.departed.set(self.departed.get().with(down).without(current));
    }

    /// Returns true if the lane has sites, and `stores` are in several of them.
    pub fn spans_sites(&self, stores: StoreSet) -> bool {
        self.members.borrow().iter().filter(|site| !site.and(stores).is_empty()).count() > 1
    }

    /// Returns true if `replicas` are all in one site, although one of `all` in another site is up.
    pub fn is_violated_by(&self, all: StoreSet, replicas: StoreSet) -> bool {
        let site = self.members.borrow().iter().copied().find(|site| site.includes(replicas));
        let Some(site) = site.filter(|_| !replicas.is_empty()) else { return false };
        let elsewhere = all.without(site).without(self.departed.get());
        !elsewhere.is_empty() && self.query().is_some_and(|sites| !elsewhere.and(sites.live).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_site_is_required_until_it_is_down_and_again_once_the_log_has_readmitted_it() {
        let (all, east, west) = (StoreSet(0b1111), StoreSet(0b0101), StoreSet(0b1010));
        let (rule, live) = (SiteRule::default(), Rc::new(Cell::new(all)));
        assert!(!rule.is_violated_by(all, east), "the lane has no sites");
        let known = Rc::clone(&live);
        rule.set_source(move || Some(Sites { members: vec![east, west], live: known.get() }));
        assert!(rule.is_violated_by(all, east) && rule.is_violated_by(all, west));
        assert!(!rule.is_violated_by(all, StoreSet(0b0011)));

        // Store 1 lags, and store 3 then dies.
        rule.follow_log(all, StoreSet(0b1101));
        live.set(StoreSet(0b0111));
        assert!(rule.is_violated_by(all, east));
        live.set(east);
        assert!(!rule.is_violated_by(all, east));
        rule.follow_log(all, east);

        live.set(all);
        assert!(!rule.is_violated_by(all, east), "the site is stale");
        rule.follow_log(all, StoreSet(0b0111));
        assert!(rule.is_violated_by(all, east));
    }
}
