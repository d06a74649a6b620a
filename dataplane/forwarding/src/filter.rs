//! The rule against late writes for a volume that no other gateway can reach.
//!
//! An [`Owner`](crate::Owner) has every new session confirmed, because an earlier owner may have run the retry of the
//! session's first write. Without other gateways there was no earlier owner: this process has run every write since the
//! oldest of its sessions began. The [`History`] therefore decides first, and a write enters the [`Order`] and needs a
//! confirmation only if the history cannot rule out that the write is late. A host with one session at a time is never
//! probed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::sync::PooledDetacher;
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Env, VolumeError};
use ashlar_volume::OperationFuture;

use crate::history::{History, Subject};
use crate::order::{Evidence, Order, Updated, updated};
use crate::{Hosts, Liveness, RETRY_TIMEOUT, confirm};

/// The sessions that have written to a volume. It must outlive a reopening of the volume, as the sessions do.
///
/// Its clock is [`Hosts::sessions_begun`], which tells exactly whether a write ran before a session began.
#[derive(Clone)]
pub struct WriteHistory(History<u64>);

impl Default for WriteHistory {
    /// Returns the history of a volume to which no session of this process has written.
    fn default() -> Self {
        Self(History::new(0))
    }
}

/// Keeps a volume from running a write which its host has replaced in another session.
///
/// The writes of all hosts must pass this one filter, and the volume must run overlapping writes in the order of
/// their arrival. A write that is refused fails with [`VolumeError::NotServed`], after its session has ended.
pub struct LateWriteFilter<E>(Rc<Shared<E>>);

struct Shared<E> {
    env: E,
    hosts: Rc<dyn Hosts>,
    history: RefCell<History<u64>>,
    order: Order,
    /// The session that wrote last, if no write of that session can be late and `order` is empty. Its writes need no
    /// search of the history.
    unrivalled_session: Cell<Option<u64>>,
    ordered_futures: PooledDetacher,
}

/// A write that cannot start at once.
pub struct Suspect {
    updated: Updated,
    /// The [`Hosts::session_ordinal`] of its session.
    began: u64,
}

impl<E> LateWriteFilter<E> {
    /// Creates the filter of a volume whose earlier writes are in `history`.
    pub fn new(env: E, hosts: Rc<dyn Hosts>, history: WriteHistory) -> Self {
        Self(Rc::new(Shared {
            env,
            hosts,
            history: RefCell::new(history.0),
            // The order's own history stays unused.
            order: Order::new(ashlar_env::Instant::default()),
            unrivalled_session: Cell::new(None),
            ordered_futures: PooledDetacher::default(),
        }))
    }

    /// Returns the history for the next filter of the volume. No further write may take effect through this one.
    #[must_use]
    pub fn history(&self) -> WriteHistory {
        WriteHistory(self.0.history.borrow().clone())
    }
}

impl<E: Env> LateWriteFilter<E> {
    /// Returns `None` if `operation` may start at once, and has then recorded it if it is a write. Otherwise the
    /// caller must use [`Self::run_unless_late`].
    #[inline]
    #[must_use]
    pub fn screen(&self, issuer: Issuer, operation: &Operation) -> Option<Suspect> {
        let updated = operation.is_write().then(|| updated(operation))??;
        let Shared { unrivalled_session, history, hosts, .. } = &*self.0;
        if unrivalled_session.get() == Some(issuer.session) {
            history.borrow_mut().extend_latest(updated.bounds(), hosts.sessions_begun());
            return None;
        }
        self.0.screen_by_history(issuer, updated)
    }

    /// Returns a future that calls `start` in the turn of a suspect write, or refuses the write.
    ///
    /// # Panics
    /// If an earlier call on this filter had another type of closure, because the futures share a pool.
    pub fn run_unless_late<F: OperationFuture, S: FnOnce() -> F + 'static>(
        &self,
        issuer: Issuer,
        suspect: Suspect,
        start: S,
    ) -> impl OperationFuture + use<E, F, S> {
        let shared = Rc::clone(&self.0);
        let run = || async move { shared.run_in_order(issuer, suspect, start).await };
        self.0.ordered_futures.start(&self.0.env, run, true)
    }
}

impl<E: Env> Shared<E> {
    fn screen_by_history(&self, issuer: Issuer, updated: Updated) -> Option<Suspect> {
        let began = self.hosts.session_ordinal(issuer.session)?;
        let has_rival = self.history.borrow().may_be_late(issuer, &Subject::Blocks(0..u64::MAX), began);
        // A write that is not late must still not overtake one that is being confirmed, whose retry it may be.
        if (has_rival && self.may_be_late(issuer, &updated, began))
            || !self.order.try_bypass(updated.ranges())
        {
            return Some(Suspect { updated, began });
        }
        self.record(issuer, &updated, began);
        self.unrivalled_session.set((!has_rival && self.order.is_empty()).then_some(issuer.session));
        None
    }

    fn may_be_late(&self, issuer: Issuer, updated: &Updated, began: u64) -> bool {
        updated.subjects().any(|subject| self.history.borrow().may_be_late(issuer, &subject, began))
    }

    fn record(&self, issuer: Issuer, updated: &Updated, began: u64) {
        let now = self.hosts.sessions_begun();
        self.history.borrow_mut().record(issuer, updated.bounding_subject(), began, now);
    }

    /// Runs a write in its turn, once the history or a confirmation shows that the write is not late.
    async fn run_in_order<F: OperationFuture>(
        &self,
        issuer: Issuer,
        Suspect { updated, began }: Suspect,
        start: impl FnOnce() -> F,
    ) -> Result<Outcome, VolumeError> {
        let deadline = self.env.now().plus(RETRY_TIMEOUT);
        let may_be_late = || self.may_be_late(issuer, &updated, began);
        loop {
            self.unrivalled_session.set(None);
            let mut place = self.order.enter_ranges((None, issuer.session), updated.clone());
            if place.needs_confirmation() && may_be_late() {
                match confirm(&self.env, &*self.hosts, issuer.session).await {
                    Some(Liveness::Proven) => place.confirm(Evidence::Proof),
                    Some(Liveness::Ended) => return Err(VolumeError::NotServed),
                    // The write gives up its place, so that the writes of the host's live session can run.
                    None if self.env.now() < deadline => continue,
                    Some(Liveness::Unprovable { .. }) | None => break,
                }
            }
            let is_confirmed = !place.needs_confirmation();
            let _turn = place.turn().await;
            // One of the writes before this one may have been its retry.
            if is_confirmed || !may_be_late() {
                self.record(issuer, &updated, began);
                return start().await;
            }
        }
        // A new session of the host is younger than the rival write, and so needs no confirmation.
        self.hosts.revoke(issuer.session);
        confirm(&self.env, &*self.hosts, issuer.session).await;
        Err(VolumeError::NotServed)
    }
}
