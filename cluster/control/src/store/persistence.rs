//! The control task's interface to its store, and its implementation for a [`Store`] on another thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_channel::oneshot;

use super::{Store, StoreError};
use crate::service::LocalBoxFuture;
use ashlar_state::{Command, State};

/// Durable storage of the control state, which does not block the calling reactor.
pub trait Persistence: 'static {
    /// Makes `command` durable. `before` and `after` are the states before and after it. After an error,
    /// the command is not persisted, and the store remains usable.
    fn append(
        &mut self,
        command: Command,
        before: Arc<State>,
        after: Arc<State>,
    ) -> LocalBoxFuture<'_, Result<(), StoreError>>;

    /// Tests whether commands can be persisted. `published` is the current state.
    fn check(&mut self, published: Arc<State>) -> LocalBoxFuture<'_, Result<(), StoreError>>;
}

type Call = Box<dyn FnOnce(&mut Store) + Send>;

/// Forwards calls to a [`StoreWorker`].
#[derive(Debug)]
pub struct StoreClient {
    path: PathBuf,
    calls: async_channel::Sender<Call>,
}

/// Performs the blocking file I/O of a [`StoreClient`].
#[derive(Debug)]
pub struct StoreWorker {
    store: Store,
    calls: async_channel::Receiver<Call>,
}

impl Store {
    /// Splits the store into a client for the control task and a worker, which needs its own thread.
    pub fn split(self) -> (StoreClient, StoreWorker) {
        let (sender, receiver) = async_channel::bounded(1);
        (StoreClient { path: self.path.clone(), calls: sender }, StoreWorker { store: self, calls: receiver })
    }
}

impl StoreWorker {
    /// Serves calls until the client is dropped, and then closes the store.
    pub fn run(mut self) {
        while let Ok(call) = self.calls.recv_blocking() {
            call(&mut self.store);
        }
    }
}

impl StoreClient {
    async fn call(
        &self,
        work: impl FnOnce(&mut Store) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let (reply, answer) = oneshot::channel();
        let call: Call = Box::new(move |store| drop(reply.send(work(store))));
        // If the worker is gone, this drops `reply`.
        drop(self.calls.send(call).await);
        answer.await.unwrap_or_else(|_| {
            let source = io::Error::other("the store's thread has ended; restart the node");
            Err(StoreError::io(&self.path, "write to", source))
        })
    }
}

impl Persistence for StoreClient {
    fn append(
        &mut self,
        command: Command,
        before: Arc<State>,
        after: Arc<State>,
    ) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.call(move |store| store.append(&command, &before, &after)))
    }

    fn check(&mut self, published: Arc<State>) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.call(move |store| store.check(&published)))
    }
}
