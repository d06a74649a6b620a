//! Releases the objects of other processes away from the reactors.
//!
//! The last reference to the memory of a dead guest takes seconds to release, and a descriptor of unknown kind may take
//! any time. The account of each socket therefore has its own queue, and a thread while that is not empty.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::mpsc::{Sender, channel};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use ashlar_env::ipc::{Account, Charge};

use crate::sys;

/// The time between two attempts to start a thread.
const START_RETRY_DELAY: Duration = Duration::from_millis(10);

type Queues = BTreeMap<String, Vec<Box<dyn Send>>>;

/// The objects that wait, by the name of their account. An entry exists for as long as its thread is due or runs.
static QUEUES: Mutex<Queues> = Mutex::new(BTreeMap::new());

/// Takes the names of new queues to a thread that starts their threads.
static STARTER: LazyLock<Sender<String>> = LazyLock::new(|| {
    let (sender, names) = channel::<String>();
    // Without the thread, every send fails.
    let _ = thread::Builder::new().name("disposer".into()).spawn(move || {
        sys::unpin_thread();
        for name in names {
            while !start_thread(name.clone()) {
                thread::sleep(START_RETRY_DELAY);
            }
        }
    });
    sender
});

fn queues() -> MutexGuard<'static, Queues> {
    QUEUES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start_thread(name: String) -> bool {
    thread::Builder::new().name("disposer".into()).spawn(move || empty_queue(&name)).is_ok()
}

/// Drops the objects of a queue until it has none, and then removes it.
fn empty_queue(name: &str) {
    loop {
        let mut queues = queues();
        let objects = queues.get_mut(name).map(std::mem::take).unwrap_or_default();
        if objects.is_empty() {
            queues.remove(name);
            return;
        }
        drop(queues);
        drop(objects);
    }
}

/// An object that is dropped on another thread. Its charge ends only afterwards, which bounds the queues.
pub(super) struct Disposable<T: Send + 'static>(Option<(T, Charge)>);

impl<T: Send + 'static> Disposable<T> {
    pub(super) fn new(object: T, charge: Charge) -> Self {
        Self(Some((object, charge)))
    }

    pub(super) fn account(&self) -> &Account {
        self.parts().1.account()
    }

    #[inline]
    fn parts(&self) -> &(T, Charge) {
        self.0.as_ref().expect("it is present until it is dropped")
    }
}

impl<T: Send + 'static> Deref for Disposable<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.parts().0
    }
}

impl<T: Send + 'static> Drop for Disposable<T> {
    fn drop(&mut self) {
        let name = self.account().name().to_owned();
        let mut queues = queues();
        let is_new = !queues.contains_key(&name);
        queues.entry(name.clone()).or_default().push(Box::new(self.0.take()));
        drop(queues);
        if is_new && STARTER.send(name.clone()).is_err() {
            empty_queue(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::Receiver;

    use ashlar_env::ipc::Accounts;

    use super::*;

    /// An object whose release lasts until the sender is gone, like that of a lingering socket.
    struct Lingering(Receiver<()>);

    impl Drop for Lingering {
        fn drop(&mut self) {
            let _ = self.0.recv();
        }
    }

    fn dispose(object: impl Send + 'static, account: &Account) {
        drop(Disposable::new(object, account.charge_descriptors(1).unwrap()));
    }

    #[test]
    fn a_stalled_release_counts_against_its_account_and_delays_no_other() {
        let accounts = Accounts::new(16, u64::MAX);
        let (hostile, other) = (accounts.of("host", "hostile"), accounts.of("host", "other"));
        let ((stall, stalled), (last, ended)) = (channel::<()>(), channel::<()>());
        dispose(Lingering(stalled), &hostile);
        (0..4).for_each(|count| dispose(count, &hostile));
        dispose(last, &hostile);

        let (object, released) = channel::<()>();
        dispose(object, &other);
        assert!(released.recv().is_err() && hostile.charge_descriptors(1).is_err());
        drop(stall);
        assert!(ended.recv().is_err() && hostile.charge_descriptors(1).is_ok());
    }
}
