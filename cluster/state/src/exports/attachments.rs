//! The index of the attached volumes.

use std::collections::BTreeMap;

use crate::map::Value;
use crate::{Map, Name, VolumeId};

/// The number of bits of a hash that each of the two levels of buckets uses.
const LEVEL_BITS: u32 = 6;

/// The namespace ids of one volume, by target.
type Namespaces = BTreeMap<Name, u32>;

/// The namespace ids of each attached volume.
///
/// Every data reactor compares this index with that of an earlier state after each attachment. The volumes are therefore hashed
/// into 4096 buckets on two levels, and the comparison skips the buckets that both states share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Attachments(Map<u8, Map<u8, Map<VolumeId, Namespaces>>>);

fn buckets_of(volume: VolumeId) -> (u8, u8) {
    let (high, low) = volume.0.as_u64_pair();
    let hash = (high ^ low).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - 2 * LEVEL_BITS);
    ((hash >> LEVEL_BITS) as u8, (hash % (1 << LEVEL_BITS)) as u8)
}

/// Returns both versions of each bucket that the two `levels` do not share.
fn unshared<K: Ord + Clone + Value, V: Value + Clone>(
    levels: [Map<u8, Map<K, V>>; 2],
) -> Vec<[Map<K, V>; 2]> {
    if levels[0].is_clone_of(&levels[1]) {
        return Vec::new();
    }
    let versions = |bucket| levels.each_ref().map(|level| level.get(&bucket).cloned().unwrap_or_default());
    (0..1 << LEVEL_BITS).map(versions).filter(|[one, other]| !one.is_clone_of(other)).collect()
}

impl Attachments {
    pub fn get(&self, volume: &VolumeId) -> Option<&Namespaces> {
        let (outer, inner) = buckets_of(*volume);
        self.0.get(&outer)?.get(&inner)?.get(volume)
    }

    /// Changes the namespace ids of `volume`. A volume without any is not stored.
    pub fn update(&mut self, volume: VolumeId, change: impl FnOnce(&mut Namespaces)) {
        let (outer, inner) = buckets_of(volume);
        self.0.update(outer, |level| level.update(inner, |bucket| bucket.update(volume, change)));
    }

    /// Returns the volumes that only one of the two indexes has.
    pub fn differing_volumes(&self, other: &Self) -> Vec<VolumeId> {
        let mut volumes = Vec::new();
        for [one, other] in unshared([self.0.clone(), other.0.clone()]).into_iter().flat_map(unshared) {
            volumes.extend(one.differing_keys(&other));
        }
        volumes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn a_comparison_finds_the_changes_without_visiting_the_other_volumes() {
        let id = |number| VolumeId(uuid::Uuid::from_u128(number));
        let attach =
            |index: &mut Attachments, number| index.update(id(number), |it| _ = it.insert(name("t"), 1));
        let mut before = Attachments::default();
        (1..=10_000).for_each(|number| attach(&mut before, number));
        let mut after = before.clone();
        attach(&mut after, 0);
        after.update(id(7), Namespaces::clear);
        after.update(id(8), |namespaces| _ = namespaces.insert(name("other"), 1));
        let mut differing = Vec::new();
        // Each step of an iteration allocates in this build.
        let cost = allocation_counter::measure(|| differing = after.differing_volumes(&before));
        differing.sort_unstable();
        assert_eq!(differing, [id(0), id(7)]);
        assert!(cost.count_total < 100, "{}", cost.count_total);
    }
}
