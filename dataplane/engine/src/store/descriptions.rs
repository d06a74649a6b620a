//! The descriptions of groups, with which a recovery lists a group that its control state lacks.
//! `docs/design/disaster-recovery.md` has the design.
//!
//! A description is opaque to the store, which writes it into both header pages of each checkpoint chunk of the lane.
//! The description contains a wrapped data key. Unlike the data of a slot, the header pages are overwritten when the
//! chunk is deleted, and can be rewritten after a rotation of the master key.

use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::{Disk, Env};
use smallvec::SmallVec;

use super::chunk::{ChunkEntry, State};
use super::{ChunkStore, StoreInner};
use crate::chunks::StoreError;
use crate::format::store::{
    Content, DESCRIPTION_BYTES_MAX, SlotHeader, decode_description, encode_description,
};
use crate::ids::{LaneKey, SegmentKind};

/// The intact descriptions in the two header pages of a slot.
type PagePair = SmallVec<Arc<[u8]>, 2>;

/// The descriptions of the lanes of one store.
#[derive(Default)]
pub(super) struct Descriptions {
    /// The current description of each lane, with the sequence number of the header in which it was found, if it was.
    current: BTreeMap<LaneKey, (u64, Arc<[u8]>)>,
    /// The intact descriptions in the two header pages of each checkpoint chunk, by its lane and its slot.
    written: BTreeMap<(LaneKey, u32), PagePair>,
}

/// Returns the lane whose description belongs into a header with `content`.
fn described_lane(content: Content) -> Option<LaneKey> {
    let (Content::Open(label) | Content::Sealed(label, _)) = content else {
        return None;
    };
    (label.id.kind == SegmentKind::Checkpoint).then_some(label.id.lane.key)
}

impl Descriptions {
    /// Records one copy of a `header` that was read with its `page`, while the store is being opened.
    pub fn load(&mut self, header: &SlotHeader, page: &[u8]) {
        let Some(key) = described_lane(header.content) else { return };
        let written = self.written.entry((key, header.slot)).or_default();
        let Ok(found) = decode_description(page, key) else { return };
        let current = self.current.entry(key).or_insert_with(|| (0, found.into()));
        let found = if *current.1 == *found { Arc::clone(&current.1) } else { found.into() };
        if header.sequence > current.0 {
            *current = (header.sequence, Arc::clone(&found));
        }
        written.push(found);
    }

    /// Adds the current description to the `page` of a header with `content`, which is about to be written to `slot`.
    pub fn fill(&mut self, slot: u32, content: Content, page: &mut [u8]) {
        let Some(key) = described_lane(content) else { return };
        let current = self.current.get(&key).map(|(_, description)| description);
        current.inspect(|description| encode_description(page, key, description));
        self.written.insert((key, slot), current.into_iter().chain(current).cloned().collect());
    }

    /// Returns true if `slot`, whose header has `content`, lacks the current description in either page.
    pub fn is_outdated(&self, slot: u32, content: Content) -> bool {
        described_lane(content).is_some_and(|key| {
            let both = self.current.get(&key).zip(self.written.get(&(key, slot)));
            both.is_some_and(|((_, current), written)| written.iter().filter(|it| *it == current).count() < 2)
        })
    }

    /// Records that `slot` no longer has a chunk of lane `key`.
    pub fn release(&mut self, key: LaneKey, slot: u32) {
        self.written.remove(&(key, slot));
    }
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Returns the description of lane `key`: the last one that was set, or else the newest one on the device.
    #[must_use]
    pub fn description(&self, key: LaneKey) -> Option<Arc<[u8]>> {
        self.inner.descriptions.borrow().current.get(&key).map(|(_, description)| Arc::clone(description))
    }

    /// Sets the description of lane `key` for its future checkpoint chunks. The future writes it to the present ones,
    /// unless they have it.
    ///
    /// # Panics
    /// If the description is longer than [`DESCRIPTION_BYTES_MAX`].
    pub fn describe(
        &self,
        key: LaneKey,
        description: Arc<[u8]>,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        assert!(description.len() <= DESCRIPTION_BYTES_MAX, "the description of {key:?} is too long");
        let mut descriptions = self.inner.descriptions.borrow_mut();
        descriptions.current.insert(key, (0, description));
        let slots = descriptions.written.range((key, 0)..=(key, u32::MAX)).map(|((_, slot), _)| *slot);
        let entries: Vec<_> = slots.filter_map(|slot| self.inner.table.borrow().in_slot(slot)).collect();
        drop(descriptions);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            for entry in entries {
                rewrite_if_outdated(&inner, &entry).await?;
            }
            Ok(())
        })
    }

    /// Forgets the description of lane `key`, whose chunks are about to be deleted. Writes nothing.
    pub fn forget_description(&self, key: LaneKey) {
        self.inner.descriptions.borrow_mut().current.remove(&key);
    }
}

async fn rewrite_if_outdated<E: Env, D: Disk>(
    store: &StoreInner<E, D>,
    entry: &ChunkEntry,
) -> Result<(), StoreError> {
    let is_idle = || !entry.writing_header.get() && !entry.restoring_header.get();
    store.detacher.wait_until(&entry.changed, is_idle).await;
    let (content, guard) = match entry.state.get() {
        // The chunk may have its seal in the copy that was unreadable. Its next seal writes the description.
        State::Open if entry.is_found_open() && store.report.slots_degraded.contains(&entry.slot) => {
            return Ok(());
        }
        State::Open => (Content::Open(entry.label), &entry.restoring_header),
        State::Sealed(seal) => (Content::Sealed(entry.label, seal), &entry.writing_header),
        State::Sealing(_) | State::Deleting | State::Deleted => return Ok(()),
    };
    if !store.descriptions.borrow().is_outdated(entry.slot, content) {
        return Ok(());
    }
    guard.set(true);
    let written = store.write_header(entry.slot, content).await;
    guard.set(false);
    entry.changed.notify();
    written
}
