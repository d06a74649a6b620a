//! Detects reactors that have stopped running tasks. Probes are sent on demand, so an idle node stays asleep.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use ashlar_control::service::Unanswered;
use ashlar_runtime::ReactorHandle;

#[derive(Clone, Copy)]
enum Probe {
    /// The reactor last answered at this time, if ever.
    Answered(Option<Instant>),
    /// A probe has been in the reactor's inbox since this time.
    InFlight(Instant),
    /// The reactor's inbox has been full or closed at every attempt since this time.
    Rejected(Instant),
}

/// Keeps at most one probe in flight per reactor, so that health checks cannot fill a hung reactor's inbox.
pub struct Watchdog<M: Send + 'static> {
    reactors: Vec<(ReactorHandle<M>, Arc<Mutex<Probe>>)>,
}

impl<M: Send + 'static> Watchdog<M> {
    pub(crate) fn new(reactors: &[ReactorHandle<M>]) -> Self {
        let watched =
            |reactor: &ReactorHandle<M>| (reactor.clone(), Arc::new(Mutex::new(Probe::Answered(None))));
        Self { reactors: reactors.iter().map(watched).collect() }
    }

    /// Probes the reactors that have not answered since `since`, and returns the one that is furthest behind.
    /// Reactors are numbered by their position.
    pub fn probe(&self, since: Instant) -> Option<Unanswered> {
        let unanswered = self.reactors.iter().zip(0..).filter_map(|((reactor, probe), number)| {
            let waited = poll(reactor, probe, since)?.elapsed();
            Some(Unanswered { reactor: number, waited })
        });
        unanswered.max_by_key(|unanswered| unanswered.waited)
    }
}

/// Returns when the wait for `reactor` began, or `None` if it has answered at or after `since`.
fn poll<M: Send + 'static>(
    reactor: &ReactorHandle<M>,
    shared: &Arc<Mutex<Probe>>,
    since: Instant,
) -> Option<Instant> {
    let mut probe = shared.lock().expect("no panic while held");
    let now = Instant::now();
    let rejected_since = match *probe {
        Probe::Answered(Some(at)) if at >= since => return None,
        Probe::InFlight(at) => return Some(at),
        Probe::Answered(_) => now,
        Probe::Rejected(at) => at,
    };
    let shared = Arc::clone(shared);
    let answer = move |_, _| async move {
        *shared.lock().expect("no panic while held") = Probe::Answered(Some(Instant::now()));
    };
    if reactor.spawn(answer).is_err() {
        *probe = Probe::Rejected(rejected_since);
        return Some(rejected_since);
    }
    *probe = Probe::InFlight(now);
    Some(now)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use ashlar_runtime::{Runtime, RuntimeConfig};

    use super::*;

    #[test]
    fn a_blocked_reactor_is_reported_until_it_runs_again() {
        let config = RuntimeConfig {
            cores: vec![0, 0],
            inbox_capacity: 2,
            buffer_bytes: 1 << 20,
            ..Default::default()
        };
        let runtime = Runtime::<()>::start(config).unwrap();
        let (watchdog, reactor) = (Watchdog::new(runtime.reactors()), &runtime.reactors()[1]);
        let wait_for_answers = || {
            let since = Instant::now();
            while let Some(unanswered) = watchdog.probe(since) {
                assert!(unanswered.waited.as_secs() < 120);
                std::thread::yield_now();
            }
        };
        wait_for_answers();

        let ((blocked, is_blocked), (release, released)) = (channel(), channel());
        let call = reactor.call(move |_, _| async move {
            blocked.send(()).unwrap();
            released.recv().unwrap();
        });
        is_blocked.recv().unwrap();
        let since = Instant::now();
        while watchdog.probe(since).expect("reactor 1 is blocked").reactor != 1 {
            std::thread::yield_now();
        }
        // Later checks see the age of the first probe, and send no more.
        let first_sent = Instant::now();
        for _ in 0..10 {
            let at_least = first_sent.elapsed();
            assert!(watchdog.probe(Instant::now()).unwrap().waited >= at_least);
        }
        let queued = reactor.call(|_, _| async {});
        release.send(()).unwrap();
        assert_eq!((call.wait(), queued.wait()), (Ok(()), Ok(())));
        wait_for_answers();
    }
}
