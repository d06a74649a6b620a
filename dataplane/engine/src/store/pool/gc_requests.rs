//! Cross-lane GC requests: the lanes of a pool ask each other to reclaim space.
//!
//! Only a lane itself knows which of its data is live. A lane that finds no free slot and cannot reclaim one
//! therefore asks the other lanes. A write is rejected only if none of them can reclaim space either.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::sync::WaitList;

use crate::chunks::GcResponse;
use crate::ids::LaneId;

/// The lanes that accept GC requests, and their pending requests.
#[derive(Default)]
pub(super) struct Helpers {
    lanes: RefCell<BTreeMap<LaneId, Helper>>,
    /// The last ID issued to a request or a listener.
    last: Cell<u64>,
    /// Number of times a lane has reclaimed space on request.
    gains: Cell<u64>,
    changed: WaitList,
}

/// A lane that reclaims space on request.
#[derive(Default)]
struct Helper {
    /// ID of the current listener. A listener from before the lane was reopened receives no requests.
    listener: u64,
    /// IDs of the last request made, the last one delivered, and the last one answered.
    asked: u64,
    told: u64,
    answered: u64,
}

impl Helpers {
    /// See [`Chunks::request_gc`](crate::chunks::Chunks::request_gc).
    pub fn ask(self: &Rc<Self>, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let question = self.next_number();
        for (_, helper) in self.lanes.borrow_mut().iter_mut().filter(|(other, _)| **other != lane) {
            helper.asked = question;
        }
        self.changed.notify();
        let (helpers, gains) = (Rc::clone(self), self.gains.get());
        async move {
            let has_gained = || helpers.gains.get() > gains;
            helpers.changed.wait_until(|| has_gained() || helpers.is_answered(question, lane)).await;
            has_gained()
        }
    }

    /// Returns true if every lane that received request `question` from `lane` has answered it.
    fn is_answered(&self, question: u64, lane: LaneId) -> bool {
        let lanes = self.lanes.borrow();
        let mut others = lanes.iter().filter(|(other, _)| **other != lane).map(|(_, helper)| helper);
        others.all(|helper| helper.asked < question || helper.answered >= question)
    }

    /// See [`Chunks::next_gc_request`](crate::chunks::Chunks::next_gc_request).
    pub fn asked(self: &Rc<Self>, lane: LaneId, help: GcResponse) -> impl Future<Output = ()> + 'static {
        let listener = self.next_number();
        if help == GcResponse::Closed {
            self.lanes.borrow_mut().remove(&lane);
        } else {
            let mut lanes = self.lanes.borrow_mut();
            let helper = lanes.entry(lane).or_default();
            helper.answered = helper.told;
            helper.listener = listener;
        }
        if help == GcResponse::Reclaimed {
            self.gains.set(self.gains.get() + 1);
        }
        self.changed.notify();
        let helpers = Rc::clone(self);
        async move { helpers.changed.wait_until(|| helpers.tell(lane, listener)).await }
    }

    /// Delivers a pending request to `listener`. Returns true if there was one or the listener has been
    /// superseded.
    fn tell(&self, lane: LaneId, listener: u64) -> bool {
        match self.lanes.borrow_mut().get_mut(&lane) {
            Some(helper) if helper.listener == listener => {
                let is_asked = helper.asked > helper.told;
                helper.told = helper.asked;
                is_asked
            }
            _ => true,
        }
    }

    fn next_number(&self) -> u64 {
        self.last.set(self.last.get() + 1);
        self.last.get()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;
    use crate::ids::LaneKey;

    fn lane(at: u64) -> LaneId {
        LaneId { key: LaneKey(at), index: 0 }
    }

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    fn answer(future: Pin<&mut impl Future<Output = bool>>) -> Option<bool> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            std::task::Poll::Ready(answer) => Some(answer),
            std::task::Poll::Pending => None,
        }
    }

    #[test]
    fn who_asks_waits_for_the_first_gain_or_for_all_refusals() {
        let helpers = Rc::<Helpers>::default();
        assert_eq!(answer(pin!(helpers.ask(lane(1)))), Some(false), "there is nobody else");
        let mut first = Box::pin(helpers.asked(lane(1), GcResponse::NoProgress));
        let mut second = Box::pin(helpers.asked(lane(2), GcResponse::NoProgress));
        let mut third = Box::pin(helpers.asked(lane(3), GcResponse::NoProgress));
        let mut asks = pin!(helpers.ask(lane(1)));
        assert_eq!(answer(asks.as_mut()), None);
        assert!(!is_ready(first.as_mut()), "nobody is asked for what it asks itself");
        assert!(is_ready(second.as_mut()) && is_ready(third.as_mut()));
        second = Box::pin(helpers.asked(lane(2), GcResponse::NoProgress));
        assert_eq!(answer(asks.as_mut()), None);
        third = Box::pin(helpers.asked(lane(3), GcResponse::NoProgress));
        assert_eq!(answer(asks.as_mut()), Some(false));
        let mut asks = pin!(helpers.ask(lane(1)));
        assert!(is_ready(second.as_mut()) && is_ready(third.as_mut()));
        let _third = helpers.asked(lane(3), GcResponse::Reclaimed);
        assert_eq!(answer(asks.as_mut()), Some(true));
    }

    #[test]
    fn lanes_that_ask_each_other_do_not_wait_for_ever() {
        let helpers = Rc::<Helpers>::default();
        let mut listens = [1, 2].map(|at| Box::pin(helpers.asked(lane(at), GcResponse::NoProgress)));
        let mut asks = [1, 2].map(|at| Box::pin(helpers.ask(lane(at))));
        for (at, listens) in (1..).zip(&mut listens) {
            assert!(is_ready(listens.as_mut()));
            *listens = Box::pin(helpers.asked(lane(at), GcResponse::NoProgress));
        }
        assert_eq!(asks.each_mut().map(|asks| answer(asks.as_mut())), [Some(false); 2]);
    }

    #[test]
    fn nobody_waits_for_a_lane_that_is_closed_or_opened_anew() {
        let helpers = Rc::<Helpers>::default();
        let mut old = Box::pin(helpers.asked(lane(2), GcResponse::NoProgress));
        let mut new = Box::pin(helpers.asked(lane(2), GcResponse::NoProgress));
        let mut asks = pin!(helpers.ask(lane(1)));
        assert!(is_ready(old.as_mut()), "it is over");
        assert_eq!(answer(asks.as_mut()), None);
        assert!(is_ready(new.as_mut()), "what the old one was told does not count");
        assert!(is_ready(pin!(helpers.asked(lane(2), GcResponse::Closed))));
        assert_eq!(answer(asks.as_mut()), Some(false));
    }
}
