//! A helper thread for the blocking system calls that io_uring does not support. Each disk has its own, so that one
//! that hangs delays no other.

use std::cell::OnceCell;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use ashlar_env::DiskError;
use ashlar_env::spawn::yield_now;

use crate::messaging::reply::reply;
use crate::sys;

/// Maximum number of queued calls.
const QUEUE_CAPACITY: usize = 64;

type Call = Box<dyn FnOnce() + Send>;

/// A disk's helper thread. It starts with the first call, and exits when this handle is dropped.
#[derive(Debug, Default)]
pub(crate) struct BlockingThread {
    calls: OnceCell<SyncSender<Call>>,
}

impl BlockingThread {
    fn calls(&self) -> Result<&SyncSender<Call>, DiskError> {
        if let Some(calls) = self.calls.get() {
            return Ok(calls);
        }
        let (calls, waiting) = sync_channel::<Call>(QUEUE_CAPACITY);
        let thread = std::thread::Builder::new().name("disk-helper".into()).spawn(move || {
            sys::unpin_thread();
            for call in waiting {
                call();
            }
        });
        thread.map_err(|error| {
            DiskError::Medium(format!("cannot start a thread for blocking calls: {error}"))
        })?;
        Ok(self.calls.get_or_init(|| calls))
    }

    /// Runs `call` on the thread. The call continues if the future is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (sender, result) = reply();
        let mut call: Call = Box::new(move || sender.send(Ok(call())));
        loop {
            match self.calls()?.try_send(call) {
                Ok(()) => break,
                Err(TrySendError::Full(rejected)) => call = rejected,
                Err(TrySendError::Disconnected(_)) => return Err(DiskError::Gone),
            }
            yield_now().await;
        }
        result.await.unwrap_or(Err(DiskError::Gone))
    }
}
