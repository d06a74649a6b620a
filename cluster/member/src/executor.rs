//! Runs blocking storage operations away from the reactor.

use std::io;
use std::pin::Pin;
use std::sync::mpsc;

use ashlar_consensus::storage::Storage;
use futures_channel::oneshot;

/// An operation on the store. It may block.
pub type Job = Box<dyn FnOnce(&mut dyn Storage) + Send>;

/// Owns a store, and runs jobs on it in the order of submission. A member has at most one job in flight.
pub trait Executor: 'static {
    /// Queues a job, without waiting.
    fn submit(&self, job: Job);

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

enum Message {
    Run(Job),
    /// The sender is dropped after the store.
    Close(oneshot::Sender<()>),
}

/// An executor with a thread of its own, which ends when the executor is closed or dropped.
pub struct ThreadExecutor(mpsc::Sender<Message>);

impl ThreadExecutor {
    /// Moves `storage` to a new thread.
    ///
    /// # Errors
    /// If the thread cannot be created.
    pub fn spawn(mut storage: impl Storage + Send + 'static) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel();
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
        Ok(Self(sender))
    }
}

impl Executor for ThreadExecutor {
    fn submit(&self, job: Job) {
        let _ = self.0.send(Message::Run(job));
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        let (sender, receiver) = oneshot::channel();
        let _ = self.0.send(Message::Close(sender));
        Box::pin(async move { _ = receiver.await })
    }
}

#[cfg(test)]
mod tests {
    use ashlar_consensus::storage::RedbStorage;
    use futures_lite::future::block_on;

    use super::*;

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
