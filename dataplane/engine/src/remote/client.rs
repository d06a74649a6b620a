//! The client side: a reactor's cached view of a remote pool.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::Spawn;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::sync::{Call, CallTable};
use uuid::Uuid;

use super::sender::{Post, way};
use super::store::RemoteStore;
use super::{Answer, Facts, Message, Request, Shown, StoreMessage};
use crate::chunks::{ChunkStat, StoreError, StoreInfo};
use crate::ids::{ChunkId, LaneId, LaneKey};
use crate::segment::REPLICAS_MAX;

/// A pool on another reactor. Clones refer to the same pool.
#[derive(Clone)]
pub struct RemotePool(Rc<Client>);

pub(super) struct Client {
    post: Rc<dyn Post>,
    calls: Rc<CallTable<Answer>>,
    facts: Cell<Facts>,
    lanes: RefCell<BTreeMap<LaneId, Rc<Mirror>>>,
}

/// The cached state of a lane's chunks.
#[derive(Default)]
pub(super) struct Mirror(RefCell<BTreeMap<ChunkId, Rc<Known>>>);

/// The cached state of a chunk.
pub(super) struct Known {
    shown: Cell<Shown>,
    /// True if the chunk is being deleted or no longer exists.
    gone: Cell<bool>,
}

impl Known {
    pub fn id(&self) -> ChunkId {
        self.shown.get().stat.id
    }

    /// Returns the chunk's last known device and the device offset of its data, in bytes.
    pub fn at(&self) -> Option<(Uuid, u64)> {
        self.shown.get().at
    }

    pub fn is_failing(&self) -> bool {
        self.gone.get() || self.shown.get().is_failing
    }
}

impl Mirror {
    /// Returns the chunk unless it is unknown or being deleted.
    pub fn find(&self, id: ChunkId) -> Option<Rc<Known>> {
        self.0.borrow().get(&id).filter(|known| !known.gone.get()).cloned()
    }

    pub fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.find(id).map(|known| known.shown.get().stat)
    }

    pub fn list(&self) -> Vec<ChunkStat> {
        let all = self.0.borrow();
        all.values().filter(|known| !known.gone.get()).map(|known| known.shown.get().stat).collect()
    }

    /// Hides a chunk whose deletion is in flight.
    pub fn hide(&self, id: ChunkId) {
        if let Some(known) = self.0.borrow().get(&id) {
            known.gone.set(true);
        }
    }

    /// Updates the cached state of a chunk; `None` removes it.
    fn note(&self, id: ChunkId, now: Option<Shown>) {
        let mut all = self.0.borrow_mut();
        match (now, all.get(&id)) {
            (Some(shown), Some(known)) => {
                known.shown.set(shown);
                known.gone.set(false);
            }
            (Some(shown), None) => {
                let gone = Cell::new(false);
                all.insert(id, Rc::new(Known { shown: Cell::new(shown), gone }));
            }
            (None, _) => {
                if let Some(known) = all.remove(&id) {
                    known.gone.set(true);
                }
            }
        }
    }

    /// Replaces the cache with `chunks`, the lane's complete chunk list sorted by ID.
    fn renew(&self, chunks: Vec<Shown>) {
        let is_there = |id: &ChunkId| chunks.binary_search_by_key(id, |shown| shown.stat.id).is_ok();
        let lost: Vec<_> = self.0.borrow().keys().filter(|id| !is_there(id)).copied().collect();
        lost.into_iter().for_each(|id| self.note(id, None));
        for shown in chunks {
            // The list may predate a delete that is in flight.
            let is_going = self.0.borrow().get(&shown.stat.id).is_some_and(|known| known.gone.get());
            if !is_going {
                self.note(shown.stat.id, Some(shown));
            }
        }
    }
}

impl Client {
    /// Sends `request` immediately and returns the future of its response.
    pub fn ask(&self, request: Request) -> Call<Answer> {
        let call = self.calls.call();
        self.post.post(StoreMessage(Message::Ask(call.id(), request)));
        call
    }

    pub fn facts(&self) -> Facts {
        self.facts.get()
    }

    /// Sends a request whose response is only success or an error.
    pub async fn order(&self, request: Request) -> Result<(), StoreError> {
        done(self.ask(request).await)
    }
}

/// Extracts the success or error status from `answer`.
pub(super) fn done(answer: Answer) -> Result<(), StoreError> {
    match answer {
        Answer::Done(result) => result,
        Answer::Changed(changed) => changed.result,
        other => unreachable!("an answer of another kind: {other:?}"),
    }
}

impl RemotePool {
    /// Creates a client for the pool on reactor `at`, which must run a [`PoolServer`](super::PoolServer).
    #[must_use]
    pub fn new<X, M>(spawn: &impl Spawn, mesh: &X, at: ReactorId) -> Self
    where
        X: Mesh<M>,
        M: From<StoreMessage> + Send + 'static,
    {
        let info = StoreInfo {
            device: Uuid::nil(),
            chunk_bytes: 0,
            align_bytes: 0,
            slots: 0,
            free: 0,
            failed: false,
        };
        Self(Rc::new(Client {
            post: way(spawn, mesh, at),
            calls: Rc::default(),
            facts: Cell::new(Facts { infos: [info; REPLICAS_MAX], devices: 0 }),
            lanes: RefCell::default(),
        }))
    }

    /// Handles a message from the pool's reactor.
    pub fn handle_message(&self, message: StoreMessage) {
        match message.0 {
            Message::Answer(call, answer) => {
                if let Answer::Changed(changed) = &answer
                    && let Some(mirror) = self.0.lanes.borrow().get(&changed.id.lane)
                {
                    mirror.note(changed.id, changed.now);
                }
                let is_first = self.0.calls.complete(call, answer);
                assert!(is_first, "{call:?} received two responses");
            }
            Message::Notice(notice) => {
                self.0.facts.set(notice.facts);
                let lanes = self.0.lanes.borrow();
                for (lane, chunks) in notice.lanes {
                    if let Some(mirror) = lanes.get(&lane) {
                        mirror.renew(chunks);
                    }
                }
            }
            Message::Ask(..) => unreachable!("the pool asks nothing"),
        }
    }

    /// Returns one store per replica for a lane that is about to be created or opened. If `copies` is `None`,
    /// the replica count is inferred from the lane's chunks.
    pub(super) async fn enter(&self, lane: LaneId, copies: Option<usize>) -> Vec<RemoteStore> {
        let mirror = Rc::<Mirror>::default();
        // This supersedes any earlier instance of the lane, whose cache gets no more updates.
        self.0.lanes.borrow_mut().insert(lane, Rc::clone(&mirror));
        let Answer::Entered { copies, chunks } = self.0.ask(Request::Enter { lane, copies }).await else {
            unreachable!("an answer of another kind")
        };
        mirror.renew(chunks);
        let store = |replica_index| RemoteStore::new(&self.0, &mirror, lane, replica_index, copies);
        (0..copies as u8).map(store).collect()
    }

    pub(super) async fn delete_shadowed(&self, key: LaneKey) {
        let _ = self.0.order(Request::DeleteShadowed { key }).await;
    }

    pub(super) async fn discard(&self, lane: LaneId) -> Result<(), StoreError> {
        self.0.lanes.borrow_mut().remove(&lane);
        self.0.order(Request::Discard { lane }).await
    }

    pub(super) async fn look(&self) {
        let _ = self.0.order(Request::Look).await;
    }
}
