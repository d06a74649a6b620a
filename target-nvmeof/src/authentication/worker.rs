//! The Diffie-Hellman computations, which take too long for a reactor.

use std::pin::Pin;

use ashlar_crypto::dh::{DhError, PrivateKey};
use zeroize::Zeroizing;

/// One exponentiation.
#[derive(Debug)]
pub struct Job {
    pub(super) key: PrivateKey,
    /// The host's public value, for the shared secret. `None` computes the controller's public value.
    pub(super) peer_value: Option<Vec<u8>>,
}

/// The result of a [`Job`], which may be secret.
pub struct JobOutput(pub(super) Result<Zeroizing<Vec<u8>>, DhError>);

impl Job {
    /// Computes the result on the calling thread.
    #[must_use]
    pub fn run(self) -> JobOutput {
        JobOutput(match self.peer_value {
            Some(value) => self.key.shared_secret(&value),
            None => self.key.public_value().map(Zeroizing::new),
        })
    }
}

/// Runs jobs without blocking the reactor. The target submits one job at a time.
pub trait Worker: Send + Sync {
    /// Runs `job`.
    fn run(&self, job: Job) -> Pin<Box<dyn Future<Output = JobOutput>>>;
}

/// A worker for simulations: it computes on the calling thread, which is deterministic and takes no virtual
/// time.
#[derive(Clone, Copy, Debug)]
pub struct InlineWorker;

impl Worker for InlineWorker {
    fn run(&self, job: Job) -> Pin<Box<dyn Future<Output = JobOutput>>> {
        Box::pin(async move { job.run() })
    }
}
