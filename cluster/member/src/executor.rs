//! Runs blocking storage operations and long computations away from the reactor.

use std::io;
use std::pin::Pin;
use std::sync::mpsc;

use ashlar_consensus::storage::Storage;
use futures_channel::oneshot;

/// An operation on the store. It may block.
pub type Job = Box<dyn FnOnce(&mut dyn Storage) + Send>;

/// Work that would occupy the reactor for too long. It performs no I/O.
pub type Computation = Box<dyn FnOnce() + Send>;

/// Owns a store, and runs jobs on it in the order of submission. A member has at most two jobs in flight.
pub trait Executor: 'static {
    /// Queues a job, without waiting.
    fn submit(&self, job: Job);

    /// Queues a computation, without waiting. Computations and jobs do not wait for each other.
    fn compute(&self, computation: Computation);

    /// Closes the store after the queued jobs, and drops later ones. The future completes once it is closed.
    fn close(&self) -> Pin<Box<dyn Future<Output = ()>>>;
}

/// Runs `work` on the store. Returns `None` if the executor has dropped it.
pub(crate) async fn run<T: Send + 'static>(
    executor: &dyn Executor,
    work: impl FnOnce(&mut dyn Storage) -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    executor.submit(Box::new(move |storage| drop(sender.send(work(storage)))));
    receiver.await.ok()
}

/// Runs `work` as a computation. Returns `None` if the executor has dropped it.
pub(crate) async fn compute<T: Send + 'static>(
    executor: &dyn Executor,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    executor.compute(Box::new(move || drop(sender.send(work()))));
    receiver.await.ok()
}

enum Message {
    Run(Job),
    /// The sender is dropped after the store.
    Close(oneshot::Sender<()>),
}

/// An executor with a thread for the store, and another for computations. Both end when it is dropped.
pub struct ThreadExecutor {
    store: mpsc::Sender<Message>,
    worker: mpsc::Sender<Computation>,
}

impl ThreadExecutor {
    /// Moves `storage` to a new thread.
    ///
    /// # Errors
    /// If a thread cannot be created.
    pub fn spawn(mut storage: impl Storage + Send + 'static) -> io::Result<Self> {
        let (worker, computations) = mpsc::channel::<Computation>();
        let compute = move || computations.into_iter().for_each(|computation| computation());
        // architecture: allows std::thread, because simulations use another executor
        std::thread::Builder::new().name("control-worker".to_owned()).spawn(compute)?;
        let (store, receiver) = mpsc::channel();
        // architecture: allows std::thread, because simulations use another executor
        std::thread::Builder::new().name("control-store".to_owned()).spawn(move || {
            let closed = loop {
                match receiver.recv() {
                    Ok(Message::Run(job)) => job(&mut storage),
                    Ok(Message::Close(closed)) => break Some(closed),
                    Err(mpsc::RecvError) => break None,
                }
            };
            drop(storage);
            drop(closed);
        })?;
        Ok(Self { store, worker })
    }
}

impl Executor for ThreadExecutor {
    fn submit(&self, job: Job) {
        let _ = self.store.send(Message::Run(job));
    }

    fn compute(&self, computation: Computation) {
        let _ = self.worker.send(computation);
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        let (sender, receiver) = oneshot::channel();
        let _ = self.store.send(Message::Close(sender));
        Box::pin(async move { _ = receiver.await })
    }
}

#[cfg(test)]
mod tests {
    use ashlar_consensus::storage::RedbStorage;
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn computations_and_jobs_do_not_wait_for_each_other() {
        let executor = ThreadExecutor::spawn(ashlar_consensus::storage::MemoryStorage::default()).unwrap();
        let (release, released) = mpsc::channel();
        executor.submit(Box::new(move |_| released.recv().unwrap()));
        assert_eq!(block_on(compute(&executor, move || release.send(()))), Some(Ok(())));
        let (release, released) = mpsc::channel();
        executor.compute(Box::new(move || released.recv().unwrap()));
        assert_eq!(block_on(run(&executor, move |_| release.send(()))), Some(Ok(())));
    }

    #[test]
    fn closing_completes_the_queued_jobs_and_releases_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control.redb");
        let executor = ThreadExecutor::spawn(RedbStorage::open(&path).unwrap()).unwrap();
        executor.submit(Box::new(|storage| storage.sync().unwrap()));
        block_on(executor.close());
        assert!(path.exists() && RedbStorage::open(&path).is_ok());
        assert_eq!(block_on(run(&executor, |_| ())), None);
    }
}
