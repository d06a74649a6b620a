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
pub(super) struct GcRequests {
    lanes: RefCell<BTreeMap<LaneId, Listener>>,
    /// The last ID issued to a request or a listener.
    last: Cell<u64>,
    /// Number of times a lane has reclaimed space on request.
    reclaims: Cell<u64>,
    changed: WaitList,
}

/// A lane that reclaims space on request.
#[derive(Default)]
struct Listener {
    /// ID of the current listener. A listener from before the lane was reopened receives no requests.
    listener: u64,
    /// IDs of the last request made, the last one delivered, and the last one answered.
    requested: u64,
    delivered: u64,
    answered: u64,
}

impl GcRequests {
    /// See [`Chunks::request_gc`](crate::chunks::Chunks::request_gc). Only the lanes that `may_help` are asked.
    pub fn request(
        self: &Rc<Self>,
        lane: LaneId,
        may_help: &dyn Fn(LaneId) -> bool,
    ) -> impl Future<Output = bool> + use<> {
        let request_id = self.next_number();
        for (_, state) in
            self.lanes.borrow_mut().iter_mut().filter(|(other, _)| **other != lane && may_help(**other))
        {
            state.requested = request_id;
        }
        self.changed.notify();
        let gc_requests = Rc::clone(self);
        let reclaims = self.reclaims.get();
        async move {
            let has_reclaimed = || gc_requests.reclaims.get() > reclaims;
            gc_requests
                .changed
                .wait_until(|| has_reclaimed() || gc_requests.is_answered(request_id, lane))
                .await;
            has_reclaimed()
        }
    }

    /// Returns true if every lane that received request `request_id` from `lane` has answered it.
    fn is_answered(&self, request_id: u64, lane: LaneId) -> bool {
        let lanes = self.lanes.borrow();
        let mut others = lanes.iter().filter(|(other, _)| **other != lane).map(|(_, state)| state);
        others.all(|state| state.requested < request_id || state.answered >= request_id)
    }

    /// See [`Chunks::next_gc_request`](crate::chunks::Chunks::next_gc_request).
    pub fn next_request(
        self: &Rc<Self>,
        lane: LaneId,
        response: GcResponse,
    ) -> impl Future<Output = ()> + 'static {
        let listener = self.next_number();
        if response == GcResponse::Closed {
            self.lanes.borrow_mut().remove(&lane);
        } else {
            let mut lanes = self.lanes.borrow_mut();
            let state = lanes.entry(lane).or_default();
            state.answered = state.delivered;
            state.listener = listener;
        }
        if response == GcResponse::Reclaimed {
            self.reclaims.set(self.reclaims.get() + 1);
        }
        self.changed.notify();
        let gc_requests = Rc::clone(self);
        async move { gc_requests.changed.wait_until(|| gc_requests.deliver(lane, listener)).await }
    }

    /// Delivers a pending request to `listener`. Returns true if there was one or the listener has been
    /// superseded.
    fn deliver(&self, lane: LaneId, listener: u64) -> bool {
        match self.lanes.borrow_mut().get_mut(&lane) {
            Some(state) if state.listener == listener => {
                let is_requested = state.requested > state.delivered;
                state.delivered = state.requested;
                is_requested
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

    fn result(future: Pin<&mut impl Future<Output = bool>>) -> Option<bool> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            std::task::Poll::Ready(result) => Some(result),
            std::task::Poll::Pending => None,
        }
    }

    #[test]
    fn request_waits_for_the_first_reclaim_or_all_responses() {
        let gc_requests = Rc::<GcRequests>::default();
        assert_eq!(
            result(pin!(gc_requests.request(lane(1), &|_| true))),
            Some(false),
            "there is no other lane"
        );
        let mut first = Box::pin(gc_requests.next_request(lane(1), GcResponse::NoProgress));
        let mut second = Box::pin(gc_requests.next_request(lane(2), GcResponse::NoProgress));
        let mut third = Box::pin(gc_requests.next_request(lane(3), GcResponse::NoProgress));
        let mut request = pin!(gc_requests.request(lane(1), &|_| true));
        assert_eq!(result(request.as_mut()), None);
        assert!(!is_ready(first.as_mut()), "a lane must not receive its own request");
        assert!(is_ready(second.as_mut()) && is_ready(third.as_mut()));
        second = Box::pin(gc_requests.next_request(lane(2), GcResponse::NoProgress));
        assert_eq!(result(request.as_mut()), None);
        third = Box::pin(gc_requests.next_request(lane(3), GcResponse::NoProgress));
        assert_eq!(result(request.as_mut()), Some(false));
        let mut request = pin!(gc_requests.request(lane(1), &|_| true));
        assert!(is_ready(second.as_mut()) && is_ready(third.as_mut()));
        let _third = gc_requests.next_request(lane(3), GcResponse::Reclaimed);
        assert_eq!(result(request.as_mut()), Some(true));
    }

    #[test]
    fn mutual_requests_do_not_deadlock() {
        let gc_requests = Rc::<GcRequests>::default();
        let mut listeners =
            [1, 2].map(|at| Box::pin(gc_requests.next_request(lane(at), GcResponse::NoProgress)));
        let mut request = [1, 2].map(|at| Box::pin(gc_requests.request(lane(at), &|_| true)));
        for (at, listeners) in (1..).zip(&mut listeners) {
            assert!(is_ready(listeners.as_mut()));
            *listeners = Box::pin(gc_requests.next_request(lane(at), GcResponse::NoProgress));
        }
        assert_eq!(request.each_mut().map(|request| result(request.as_mut())), [Some(false); 2]);
    }

    #[test]
    fn request_does_not_wait_for_closed_or_superseded_listeners() {
        let gc_requests = Rc::<GcRequests>::default();
        let mut old = Box::pin(gc_requests.next_request(lane(2), GcResponse::NoProgress));
        let mut new = Box::pin(gc_requests.next_request(lane(2), GcResponse::NoProgress));
        let mut request = pin!(gc_requests.request(lane(1), &|_| true));
        assert!(is_ready(old.as_mut()), "the old listener is superseded");
        assert_eq!(result(request.as_mut()), None);
        assert!(is_ready(new.as_mut()), "the request goes to the new listener");
        assert!(is_ready(pin!(gc_requests.next_request(lane(2), GcResponse::Closed))));
        assert_eq!(result(request.as_mut()), Some(false));
    }
}
