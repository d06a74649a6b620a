//! The parts of the environment that copies and ROD tokens need.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::{Env, Instant};

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// A reactor's clock, random source and task spawner, type-erased because the device server is not generic
/// over [`Env`].
#[derive(Clone)]
pub struct CopyEnv {
    now: Rc<dyn Fn() -> Instant>,
    random: Rc<dyn Fn() -> u64>,
    spawn: Rc<dyn Fn(Task)>,
}

impl fmt::Debug for CopyEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CopyEnv")
    }
}

impl CopyEnv {
    /// Wraps `env`.
    #[must_use]
    pub fn from_env<E: Env>(env: &E) -> Self {
        let clock = env.clone();
        let rng = env.clone();
        let tasks = env.clone();
        Self::new(move || clock.now(), move || rng.random_u64(), move |task| tasks.spawn(task))
    }

    /// Builds an environment from a clock, a random source and a spawner.
    #[must_use]
    pub fn new(
        now: impl Fn() -> Instant + 'static,
        random: impl Fn() -> u64 + 'static,
        spawn: impl Fn(Task) + 'static,
    ) -> Self {
        Self { now: Rc::new(now), random: Rc::new(random), spawn: Rc::new(spawn) }
    }

    /// Returns the monotonic time.
    #[must_use]
    pub fn now(&self) -> Instant {
        (self.now)()
    }

    /// Fills `bytes` with random data that a peer cannot predict.
    pub fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let random = (self.random)().to_le_bytes();
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
    }

    /// Spawns a detached task, which runs to completion independently of its caller.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        (self.spawn)(Box::pin(task));
    }
}
