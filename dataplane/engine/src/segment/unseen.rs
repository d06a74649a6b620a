//! The stores that a takeover has not seen, and whose chunks may prove that the replica it has seen was rolled back.
//!
//! Node A is rolled back, and a takeover sees only A. It commits a [`Cut`] for B, which has the later writes. The owner
//! reads B before it uses B again. If a device of B is missing, B takes writes nevertheless, and the cut stays until the
//! owner has read that device too. `docs/design/disaster-recovery.md` has the design.

use std::future::Future;
use std::pin::Pin;

use super::Segments;
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::ids::{CreationNumber, Epoch, SegmentId, SegmentKind};
use crate::protocol::GONE;

/// The place at which a takeover has ended the log on the evidence of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The epoch of the takeover.
    pub epoch: Epoch,
    /// The last segment.
    pub segment: SegmentId,
    /// Its length, in bytes.
    pub length: u32,
    /// The sequence number of the first record that the log lacked.
    pub sequence: u64,
}

impl Cut {
    /// Returns true if `chunk` may have log records beyond the cut that were sent before the takeover.
    pub(crate) fn may_be_exceeded_by(&self, chunk: &ChunkStat) -> bool {
        chunk.id.kind == SegmentKind::Log && chunk.epoch < self.epoch && chunk.id.segment >= self.segment
    }
}

/// A store whose devices the owner has not all read since a [`Cut`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnseenStore {
    /// The store's number.
    pub store_number: u8,
    /// The cut.
    pub cut: Cut,
    /// Present once the cut is overdue, so that the store need not retain its history. Has the log chunks that the owner has
    /// read without finding a proof.
    pub examined: Option<Vec<(SegmentId, CreationNumber)>>,
}

impl UnseenStore {
    /// Returns true if `chunk`, which is in this store, may have a proof of a rollback that the owner has not looked for.
    #[must_use]
    pub fn may_have_proof_in(&self, chunk: &ChunkStat) -> bool {
        let is_examined = |all: &Vec<_>| all.contains(&(chunk.id.segment, chunk.id.creation));
        self.cut.may_be_exceeded_by(chunk) && !self.examined.as_ref().is_some_and(is_examined)
    }
}

/// Compares a store with its cuts. Returns true if the lane may use the store.
type ReadStore = Box<dyn Fn(u8) -> Pin<Box<dyn Future<Output = bool>>>>;

/// A writer's access to the cuts, which the coordinator stores.
pub(crate) struct Unseen {
    pub stores: Box<dyn Fn() -> Vec<UnseenStore>>,
    pub read: ReadStore,
}

impl<C: Chunks> Segments<C> {
    /// Returns true if `chunk` of the store `store_number` must not be deleted, because of a cut that is still unchecked.
    ///
    /// That applies to the log chunks that may have the proof. A leaving store needs no space for new chunks, so it
    /// retains everything from before the cut until the cut is overdue, and the operator can still choose its history.
    pub(crate) fn may_prove_rollback(&self, store_number: u8, chunk: &ChunkStat) -> bool {
        let needs_chunk = |unseen: &UnseenStore| {
            let retains_history = unseen.examined.is_none() && self.leaving_stores().contains(store_number);
            unseen.store_number == store_number
                && (unseen.may_have_proof_in(chunk) || (retains_history && chunk.epoch < unseen.cut.epoch))
        };
        let unseen = self.inner.fencing.unseen.as_ref().filter(|_| chunk.epoch < self.epoch());
        unseen.is_some_and(|unseen| (unseen.stores)().iter().any(needs_chunk))
    }

    /// Reads the devices that the store `store_number` has now, if it has a cut. Must precede the use of that store, which
    /// would destroy the history that it has.
    pub(super) async fn read_if_unseen(&self, store_number: u8) -> Result<(), StoreError> {
        match &self.inner.fencing.unseen {
            Some(unseen) => (unseen.read)(store_number).await.then_some(()).ok_or(GONE),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};
    use std::rc::Rc;

    use super::*;
    use crate::ids::{ChunkId, SecretGenerator, SegmentSecret};
    use crate::segment::{FenceMode, Fencing};
    use crate::store::testing::{EPOCH, LANE, TestStore, with_store};

    const CUT: Cut = Cut { epoch: Epoch(EPOCH.0 + 1), segment: SegmentId(2), length: 0, sequence: 9 };

    /// Returns the fenced segments of the writer that has committed [`CUT`] for `store`, which lasts while `has_cut` is set.
    async fn fenced(store: TestStore, has_cut: Rc<Cell<bool>>, is_readable: bool) -> Segments<TestStore> {
        let unseen = UnseenStore { store_number: 0, cut: CUT, examined: None };
        let mut fencing = Fencing::new(CUT.epoch, Box::new(|_| Box::pin(pending())), None, false);
        fencing.unseen = Some(Unseen {
            stores: Box::new(move || has_cut.get().then(|| unseen.clone()).into_iter().collect()),
            read: Box::new(move |_| Box::pin(ready(is_readable))),
        });
        let segments = Segments::new(LANE, vec![store], fencing, SecretGenerator::predictable(LANE.key));
        segments.fence(segments.all(), FenceMode::List, pending(), pending()).await.unwrap();
        segments
    }

    #[test]
    fn a_store_is_not_used_before_it_has_been_read() {
        let run = with_store(async |store| {
            assert!(fenced(store.clone(), Rc::default(), false).await.visible().is_empty());
            assert!(fenced(store, Rc::default(), true).await.visible().contains(0));
        });
        run.unwrap_or_else(|failure| panic!("{failure}"));
    }

    #[test]
    fn only_older_log_chunks_from_the_cut_on_outlast_their_segments() {
        let run = with_store(async |store| {
            let log = SegmentKind::Log;
            let chunks = [
                (1, log, EPOCH),
                (2, log, EPOCH),
                (3, SegmentKind::Map, EPOCH),
                (4, log, EPOCH),
                (5, log, CUT.epoch),
            ];
            let id = |segment, kind| ChunkId::original(LANE, SegmentId(segment), kind, 0);
            for (segment, kind, epoch) in chunks {
                Chunks::create(&store, id(segment, kind), epoch, SegmentSecret::NONE).await.unwrap();
            }
            let has_cut = Rc::new(Cell::new(true));
            let segments = fenced(store.clone(), Rc::clone(&has_cut), true).await;
            let is_garbage = || {
                chunks.map(|(segment, kind, _)| {
                    store.stat(id(segment, kind)).is_none_or(|stat| segments.is_garbage(0, &stat))
                })
            };
            assert_eq!(is_garbage(), [true, false, true, false, true]);
            for (segment, kind, _) in chunks {
                segments.open(SegmentId(segment), kind, segments.all());
                segments.delete(SegmentId(segment), CUT.epoch).await.unwrap();
            }
            let remaining = segments.list(|_, _| true).await.into_iter().map(|(_, stat)| stat.id.segment.0);
            assert_eq!(remaining.collect::<Vec<_>>(), [2, 4]);
            let examined = Some(vec![(SegmentId(2), CreationNumber::ORIGINAL)]);
            let overdue = UnseenStore { store_number: 0, cut: CUT, examined };
            let may_have_proof = |segment| overdue.may_have_proof_in(&store.stat(id(segment, log)).unwrap());
            assert_eq!([2, 4].map(may_have_proof), [false, true]);
            has_cut.set(false);
            assert_eq!(is_garbage(), [true; 5]);
        });
        run.unwrap_or_else(|failure| panic!("{failure}"));
    }
}
