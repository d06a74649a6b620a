//! Event sources that are polled while they are busy, and raise interrupts otherwise.

use std::cell::RefCell;
use std::rc::Weak;

/// How long a source is polled after its last event.
const BUSY_NS: u64 = 200_000;

/// A queue in memory, which can also signal a descriptor in the reactor's epoll set.
pub(crate) trait Source {
    /// Wakes the source's task and returns true if there are new events.
    fn poll(&self) -> bool;

    /// Requests a signal for the next event, and then polls. The source is no longer listed.
    fn arm(&self) -> bool;
}

/// The sources that are being polled, each with the time of its last event.
#[derive(Default)]
pub(crate) struct PolledSources(RefCell<Vec<(Weak<dyn Source>, u64)>>);

impl PolledSources {
    /// Lists a source until it is armed or dropped.
    pub(crate) fn add(&self, source: Weak<dyn Source>, now_ns: u64) {
        self.0.borrow_mut().push((source, now_ns));
    }

    /// Polls all sources, and arms the idle ones. Returns true if there were events.
    #[inline]
    pub(crate) fn poll(&self, now_ns: u64) -> bool {
        let mut did_work = false;
        self.0.borrow_mut().retain_mut(|(source, active_ns)| {
            let Some(source) = source.upgrade() else { return false };
            if source.poll() {
                (did_work, *active_ns) = (true, now_ns);
            } else if now_ns >= *active_ns + BUSY_NS {
                did_work |= source.arm();
                return false;
            }
            true
        });
        did_work
    }

    /// Arms all sources before a sleep. Returns true if there were events.
    pub(crate) fn arm_all(&self) -> bool {
        let mut did_work = false;
        for (source, _) in self.0.borrow_mut().drain(..) {
            did_work |= source.upgrade().is_some_and(|source| source.arm());
        }
        did_work
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;

    #[derive(Default)]
    struct Queue {
        has_event: Cell<bool>,
        armed: Cell<u32>,
    }

    impl Source for Queue {
        fn poll(&self) -> bool {
            self.has_event.take()
        }

        fn arm(&self) -> bool {
            self.armed.set(self.armed.get() + 1);
            self.poll()
        }
    }

    #[test]
    fn a_source_is_armed_once_when_it_is_idle_or_the_reactor_sleeps() {
        let (sources, queue) = (PolledSources::default(), Rc::new(Queue::default()));
        let weak = Rc::downgrade(&queue);
        sources.add(weak.clone(), 0);
        queue.has_event.set(true);
        assert!(sources.poll(BUSY_NS) && !sources.poll(2 * BUSY_NS - 1));
        assert_eq!(queue.armed.get(), 0);
        assert!(!sources.poll(2 * BUSY_NS) && !sources.arm_all());
        assert_eq!(queue.armed.get(), 1);
        sources.add(weak, 0);
        queue.has_event.set(true);
        assert!(sources.arm_all(), "an event just before a sleep is not lost");
    }
}
