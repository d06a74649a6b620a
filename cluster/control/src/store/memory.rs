//! A model of the store for simulations.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::{FILE_NAME, Persistence, StoreError};
use crate::service::LocalBoxFuture;
use ashlar_env::{Clock, Rng};
use ashlar_state::{Command, State};

/// Maximum duration of a sync, in microseconds.
const SYNC_US_MAX: u64 = 2000;

/// The simulated disk of a control state. It outlives crashes of its node. Clones share the contents.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk(Rc<RefCell<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    synced: Arc<State>,
    /// A write that a crash may or may not preserve.
    unsynced: Option<Arc<State>>,
    is_full: bool,
}

impl MemoryDisk {
    /// Opens the store and returns its state. A write that a crash interrupted survives or not, at random.
    pub fn open<E: Rng>(&self, env: E) -> (MemoryStore<E>, State) {
        let mut contents = self.0.borrow_mut();
        if let Some(state) = contents.unsynced.take()
            && env.random_below(2) == 0
        {
            contents.synced = state;
        }
        (MemoryStore { env, disk: self.clone() }, State::clone(&contents.synced))
    }

    /// Makes all writes fail for lack of space, or succeed again.
    pub fn set_full(&self, is_full: bool) {
        self.0.borrow_mut().is_full = is_full;
    }

    fn check_space(&self) -> Result<(), StoreError> {
        if self.0.borrow().is_full { Err(StoreError::NoSpace { path: FILE_NAME.into() }) } else { Ok(()) }
    }
}

/// An open store on a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryStore<E> {
    env: E,
    disk: MemoryDisk,
}

impl<E: Clock + Rng + 'static> Persistence for MemoryStore<E> {
    fn append(
        &mut self,
        _: Command,
        before: Arc<State>,
        after: Arc<State>,
    ) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            assert_eq!(
                before.applied(),
                self.disk.0.borrow().synced.applied(),
                "the store matches the state"
            );
            self.disk.check_space()?;
            self.disk.0.borrow_mut().unsynced = Some(after.clone());
            let sync = Duration::from_micros(1 + self.env.random_below(SYNC_US_MAX));
            self.env.sleep_until(self.env.now().plus(sync)).await;
            let mut contents = self.disk.0.borrow_mut();
            (contents.synced, contents.unsynced) = (after, None);
            Ok(())
        })
    }

    fn check(&mut self, _: Arc<State>) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async { self.disk.check_space() })
    }
}
