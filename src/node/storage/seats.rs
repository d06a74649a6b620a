//! Which reactor has which group, and how to get there.
//!
//! The last reactor has the devices. A new group goes to the one with the fewest, to that of the devices before others and to the
//! hub's last; that of the devices takes some more than others, since what reads there reads without a message; a start places the groups of the control state in the order of their numbers, so that they are where they were
//! unless some were deleted.

use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::sync::Mutex;

use ashlar_engine::ids::LaneKey;
use ashlar_runtime::ReactorHandle;
use ashlar_state::{ApiErrorKind, Reason};

use super::home::{Home, home};
use super::lanes::Lane;
use crate::node::busy::surely;
use crate::node::message::NodeMessage;

type Reactor = ReactorHandle<NodeMessage>;

/// Groups that the devices' reactor has before another gets one: a node with few of them has them beside their devices.
const AHEAD: usize = 2;

/// The reactors of the engine.
pub(super) struct Seats {
    reactors: Vec<Reactor>,
    places: Mutex<Places>,
}

/// Groups by their reactors.
struct Places {
    reactors: usize,
    all: BTreeMap<LaneKey, usize>,
    /// How many lanes volume groups have, where it is not one.
    lanes: BTreeMap<LaneKey, u8>,
}

impl Places {
    fn count(&self, reactor: usize) -> usize {
        self.all.values().filter(|at| **at == reactor).count()
    }

    /// Which lane of which volume group a group of the engine is.
    fn lane(&self, group: LaneKey) -> Lane {
        let before = self.lanes.range(..=group).next_back();
        match before.filter(|(of, lanes)| group.0 - of.0 < u64::from(**lanes)) {
            Some((of, lanes)) => Lane::new(*of, (group.0 - of.0) as usize, (*lanes).into()),
            None => Lane::new(group, 0, 1),
        }
    }

    fn lanes(&self, of: LaneKey) -> Vec<Lane> {
        let lanes = self.lanes.get(&of).copied().unwrap_or(1).into();
        (0..lanes).map(|number| Lane::new(of, number, lanes)).collect()
    }

    /// Where a group is, or is to be from now on: apart from other lanes of its volume group.
    fn place(&mut self, group: LaneKey) -> usize {
        if let Some(at) = self.all.get(&group) {
            return *at;
        }
        let load = |at: &usize| {
            let ahead = if at + 1 == self.reactors { AHEAD } else { 0 };
            self.count(*at).saturating_sub(ahead)
        };
        let others = self.lanes(self.lane(group).of);
        let beside = |at: usize| others.iter().filter(|lane| self.all.get(&lane.group) == Some(&at)).count();
        let best = (0..self.reactors).rev().min_by_key(|at| (beside(*at), load(at)));
        let best = best.expect("there is a reactor");
        self.all.insert(group, best);
        best
    }
}

impl Seats {
    pub fn new(reactors: Vec<Reactor>) -> Self {
        let places =
            Mutex::new(Places { reactors: reactors.len(), all: BTreeMap::new(), lanes: BTreeMap::new() });
        Self { reactors, places }
    }

    /// The reactor with the devices.
    pub fn pool(&self) -> &Reactor {
        self.reactors.last().expect("there is a reactor")
    }

    /// All, that with the devices last.
    pub fn reactors(&self) -> &[Reactor] {
        &self.reactors
    }

    /// The reactor of a group, which gets one if it has none.
    pub fn of(&self, group: LaneKey) -> &Reactor {
        &self.reactors[self.places.lock().expect("no panic while held").place(group)]
    }

    /// Whether no group is anywhere.
    pub fn is_empty(&self) -> bool {
        self.places.lock().expect("no panic while held").all.is_empty()
    }

    /// The group is gone.
    pub fn forget(&self, group: LaneKey) {
        let mut places = self.places.lock().expect("no panic while held");
        places.all.remove(&group);
        let of = places.lane(group).of;
        if places.lanes(of).iter().all(|lane| !places.all.contains_key(&lane.group)) {
            places.lanes.remove(&of);
        }
    }

    /// Takes note of how many lanes a volume group has.
    pub fn spread(&self, of: LaneKey, lanes: u8) {
        if lanes > 1 {
            self.places.lock().expect("no panic while held").lanes.insert(of, lanes);
        }
    }

    /// Which lane of which volume group a group of the engine is.
    pub fn lane(&self, group: LaneKey) -> Lane {
        self.places.lock().expect("no panic while held").lane(group)
    }

    /// The lanes of a volume group, in their order.
    pub fn lanes(&self, of: LaneKey) -> Vec<Lane> {
        self.places.lock().expect("no panic while held").lanes(of)
    }

    /// Runs `act` where the devices are.
    pub async fn run<T, F>(&self, act: impl FnOnce(Rc<Home>) -> F + Send + 'static) -> Result<T, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        run_at(self.pool(), act).await
    }

    /// The same for what must not be missed: a reactor that is too busy is asked again.
    pub async fn run_surely<T, F>(
        &self,
        act: impl FnOnce(Rc<Home>) -> F + Clone + Send + 'static,
    ) -> Result<T, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        surely(self.pool(), move || act(home())).await.map_err(unavailable)
    }

    /// Runs `act` where a group is.
    pub async fn run_in<T, F>(
        &self,
        group: LaneKey,
        act: impl FnOnce(Rc<Home>) -> F + Send + 'static,
    ) -> Result<T, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        run_at(self.of(group), act).await
    }

    /// Runs `act` for each lane of a volume group where that is, all at once; what came of it, in their order.
    pub async fn run_in_lanes<T, F>(
        &self,
        of: LaneKey,
        act: impl FnOnce(Rc<Home>, Lane) -> F + Clone + Send + 'static,
    ) -> Result<Vec<T>, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let ask = |lane: Lane| {
            let act = act.clone();
            self.of(lane.group).call(move |_, _| async move { act(home(), lane).await })
        };
        let asked: Vec<_> = self.lanes(of).into_iter().map(ask).collect();
        let mut all = Vec::with_capacity(asked.len());
        for answer in asked {
            all.push(answer.await.map_err(unavailable)?);
        }
        Ok(all)
    }

    /// Runs `act` on all reactors, one after the other, that with the devices last.
    pub async fn run_on_all<T, F>(
        &self,
        act: impl FnOnce(Rc<Home>) -> F + Clone + Send + 'static,
    ) -> Result<Vec<T>, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let mut all = Vec::with_capacity(self.reactors.len());
        for reactor in &self.reactors {
            all.push(run_at(reactor, act.clone()).await?);
        }
        Ok(all)
    }

    /// Tells every reactor how many groups the others have.
    pub async fn tell(&self) {
        for (at, reactor) in self.reactors.iter().enumerate() {
            let elsewhere = {
                let places = self.places.lock().expect("no panic while held");
                places.all.len() - places.count(at)
            };
            // One that is too busy to hear it hears the next.
            let _ = run_at(reactor, move |home| async move { home.groups.set_remote_lane_count(elsewhere) })
                .await;
        }
    }
}

async fn run_at<T, F>(
    reactor: &Reactor,
    act: impl FnOnce(Rc<Home>) -> F + Send + 'static,
) -> Result<T, Reason>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let ran = reactor.call(move |_, _| async move { act(home()).await }).await;
    ran.map_err(unavailable)
}

fn unavailable(error: impl std::fmt::Display) -> Reason {
    Reason::new(ApiErrorKind::Unavailable, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_goes_where_the_fewest_are_and_stays() {
        let mut places = Places { reactors: 3, all: BTreeMap::new(), lanes: BTreeMap::new() };
        let placed: Vec<_> = (0..6).map(|group| places.place(LaneKey(group))).collect();
        assert_eq!(placed, [2, 2, 2, 1, 0, 2]);
        assert_eq!(places.place(LaneKey(1)), 2);
        places.all.remove(&LaneKey(4));
        assert_eq!(places.place(LaneKey(9)), 0);
    }

    #[test]
    fn lanes_of_a_group_keep_apart() {
        let lanes = BTreeMap::from([(LaneKey(100), 4)]);
        let mut places = Places { reactors: 3, all: BTreeMap::new(), lanes };
        let placed: Vec<_> = (100..104).map(|group| places.place(LaneKey(group))).collect();
        assert_eq!(placed, [2, 1, 0, 2]);
        let lane = places.lane(LaneKey(103));
        assert_eq!((lane.of, lane.number), (LaneKey(100), 3));
        for alone in [99, 104] {
            assert_eq!(places.lane(LaneKey(alone)), Lane::new(LaneKey(alone), 0, 1));
        }
    }
}
