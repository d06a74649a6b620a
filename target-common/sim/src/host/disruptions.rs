//! The periods in which faults may cause path errors.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_sim::SimEnv;

/// How long path errors may outlast a fault: a gateway reports one after 10 s of attempts, and a takeover may wait
/// 5 s for a store.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

/// The faults of a run that may interrupt I/O.
#[derive(Default)]
pub struct Disruptions {
    active: Cell<u32>,
    /// The true time at which one last ended.
    last_end: Cell<Option<Instant>>,
}

/// A fault, which lasts until this is dropped.
#[must_use]
pub struct Disruption(Rc<Disruptions>, SimEnv);

impl Disruptions {
    /// Records the start of a fault.
    pub fn begin(self: &Rc<Self>, env: &SimEnv) -> Disruption {
        self.active.update(|count| count + 1);
        Disruption(Rc::clone(self), env.clone())
    }

    /// Returns why no fault explains a path error at the true time `now`, if none does.
    pub fn objection(&self, now: Instant) -> Option<String> {
        match self.last_end.get().map(|end| now.since(end)) {
            _ if self.active.get() > 0 => None,
            Some(calm) => (calm > RECOVERY_TIME).then(|| format!("{calm:?} after the last fault")),
            None => Some("before the first fault".into()),
        }
    }
}

impl Drop for Disruption {
    fn drop(&mut self) {
        self.0.active.update(|count| count - 1);
        self.0.last_end.set(Some(self.1.true_time()));
    }
}
