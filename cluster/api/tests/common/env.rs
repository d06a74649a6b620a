//! A control reactor on tokio, so that the fake data plane can use tokio's timers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_env::{Clock, Instant, Rng, Spawn};

#[derive(Clone)]
pub struct TokioEnv {
    start: tokio::time::Instant,
}

/// Runs `task` on this thread.
pub fn run<F: Future>(task: impl FnOnce(TokioEnv) -> F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, task(TokioEnv { start: tokio::time::Instant::now() }))
}

impl Clock for TokioEnv {
    fn now(&self) -> Instant {
        Instant::default().plus(self.start.elapsed())
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        Box::pin(tokio::time::sleep_until(self.start + Duration::from_nanos(deadline.0)))
    }
}

impl Rng for TokioEnv {
    fn random_u64(&self) -> u64 {
        // The fixed bits of a UUID are at different positions in its halves.
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        high ^ low
    }
}

impl Spawn for TokioEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }
}
