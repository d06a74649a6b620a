//! A helper thread per reactor, for blocking system calls that io_uring does not support.

use std::rc::Rc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use ashlar_env::DiskError;
use ashlar_env::spawn::yield_now;

use crate::messaging::reply::reply;
use crate::reactor::Reactor;
use crate::sys;

/// Maximum number of queued calls.
const QUEUE_CAPACITY: usize = 64;

type Call = Box<dyn FnOnce() + Send>;

/// A reactor's helper thread. It exits when this handle is dropped.
pub(crate) struct BlockingThread {
    calls: SyncSender<Call>,
}

impl BlockingThread {
    pub(crate) fn start() -> std::io::Result<Self> {
        let (calls, waiting) = sync_channel::<Call>(QUEUE_CAPACITY);
        std::thread::Builder::new().name("disk-helper".into()).spawn(move || {
            sys::unpin_thread();
            for call in waiting {
                call();
            }
        })?;
        Ok(Self { calls })
    }
}

/// Runs `call` on the reactor's helper thread. The call continues if the future is dropped.
pub(crate) async fn run<T: Send + 'static>(
    reactor: &Rc<Reactor>,
    call: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> Result<T, DiskError> {
    let (sender, result) = reply();
    let mut call: Call = Box::new(move || sender.send(Ok(call())));
    loop {
        let sent = {
            let blocking_thread = reactor.blocking_thread().map_err(|error| {
                DiskError::Medium(format!("cannot start a thread for blocking calls: {error}"))
            })?;
            blocking_thread.calls.try_send(call)
        };
        match sent {
            Ok(()) => break,
            Err(TrySendError::Full(rejected)) => call = rejected,
            Err(TrySendError::Disconnected(_)) => return Err(DiskError::Gone),
        }
        yield_now().await;
    }
    result.await.unwrap_or(Err(DiskError::Gone))
}
