//! The space that deleting a snapshot or a volume would free.

use std::collections::BTreeMap;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::{Birth, GRANULE_BYTES, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::Difference;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::{Address, Entry, Tree};

/// Accumulates the space that one version owns exclusively.
#[derive(Default)]
struct ExclusiveSpace {
    granules: u64,
    /// For each reflinked block: the version's references to it, and its size in granules.
    shared: BTreeMap<Address, (i64, u64)>,
}

impl ExclusiveSpace {
    fn on_difference(&mut self, difference: Difference, floor: Birth, state: &LaneState) {
        let Difference::Block { this, .. } = difference else { return };
        if this.is_empty() || this.birth() <= floor {
            return;
        }
        let granules = u64::from(this.granules());
        if state.table().reflinks.contains(this.address()) {
            self.shared.entry(this.address()).or_insert((0, granules)).0 += 1;
        } else {
            self.granules += granules;
        }
    }

    /// Returns the exclusively owned bytes. A reflinked block counts only if the version holds all of its
    /// references.
    fn bytes(self, state: &LaneState) -> u64 {
        let all = |(address, (difference, _)): &(Address, (i64, u64))| {
            state.table().reflinks.reference_count(*address) <= *difference
        };
        let shared: u64 = self.shared.into_iter().filter(all).map(|(_, (_, granules))| granules).sum();
        (self.granules + shared) * GRANULE_BYTES as u64
    }
}

impl<E: Env, C: Chunks> Maps<E, C> {
    /// Returns the bytes that deleting snapshot `number` would free. See
    /// [`crate::lane::Lane::exclusive_bytes`].
    pub(crate) async fn snapshot_exclusive_bytes(&self, number: SnapshotNumber) -> Result<u64, LaneError> {
        let neighbours = self.base.state().neighbours_of(number).ok_or(LaneError::NoSnapshot)?;
        let mut exclusive = ExclusiveSpace::default();
        for (volume, this, next, floor) in neighbours {
            self.walk(volume, &this, &next, floor, |difference| {
                exclusive.on_difference(difference, floor, &self.base.state())
            })
            .await?;
        }
        Ok(exclusive.bytes(&self.base.state()))
    }

    /// Returns the bytes that deleting `volume` would free. See [`crate::lane::Lane::exclusive_bytes_of`].
    pub(crate) async fn volume_exclusive_bytes(&self, volume: VolumeNumber) -> Result<u64, LaneError> {
        let (this, before, floor) = {
            let state = self.base.state();
            let found = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?;
            let member = state.snapshots().iter().rev().filter_map(|(number, snapshot)| {
                let member = snapshot.volumes.get(&volume).filter(|_| !snapshot.is_released())?;
                Some((*number, member.tree.clone()))
            });
            let origin = found.origin.and_then(|(number, of)| {
                Some((number, state.snapshots().get(&number)?.volumes.get(&of)?.tree.clone()))
            });
            match member.chain(origin).next() {
                None if state.table().reflinks.len() == 0 => return Ok(found.space.bytes().1),
                None => (found.tree.clone(), Tree::at_level(state.shape(), 0, Entry::EMPTY), Birth::NONE),
                Some((floor, before)) => (found.tree.clone(), before, floor.birth()),
            }
        };
        let mut exclusive = ExclusiveSpace::default();
        self.walk(volume, &this, &before, floor, |difference| {
            exclusive.on_difference(difference, floor, &self.base.state())
        })
        .await?;
        Ok(exclusive.bytes(&self.base.state()))
    }
}
